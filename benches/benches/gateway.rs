//! Measures the time that the HTTP gateway adds to a request. Each request reads a value of 1 KiB.
//! There is no network, and the backend responds at once. With a token, the time includes the
//! checks of the token, its roles and its rate limits.
//!
//! ```text
//! cargo bench -p quorate-benches --bench gateway
//! ```

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request as HttpRequest;
use bytes::Bytes;
use criterion::{Criterion, criterion_group, criterion_main};
use quorate_access::{AccessTable, AuthError, Credential, Grant, Role};
use quorate_gateway::{AccessRules, Backend, BoxFuture, Limits, router};
use quorate_protocol::{Header, KeyContent, KeyResponse, LiveValue, Request, Response, Value};
use tower::ServiceExt as _;

const VALUE_BYTES: usize = 1024;

/// A backend that returns the same value for every key, and checks tokens with this table.
struct FixedBackend(Arc<AccessTable>);

impl Backend for FixedBackend {
    fn call(&self, _header: Header, _request: Request) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let found = LiveValue {
                dot: "0a1b2c3d:1".to_owned(),
                value: Value::new(Bytes::from_static(&[7; VALUE_BYTES])),
                expires_ms: None,
            };
            let content = KeyContent::Values {
                siblings: vec![found],
                context: Bytes::from_static(&[9; 40]),
            };
            KeyResponse::Found(content).into()
        })
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }

    fn credential(&self, token: &str) -> Result<Arc<Credential>, AuthError> {
        let credential = self.0.find_token_credential(token, 0)?;
        Ok(Arc::new(credential.clone()))
    }
}

async fn get(router: &Router, token: Option<&str>) {
    let mut request = HttpRequest::get("/v1/buckets/carts/keys/ada");
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let request = request.body(Body::empty()).expect("a valid request");
    let response = router.clone().oneshot(request).await;
    let body = response.expect("the router does not fail").into_body();
    let body = to_bytes(body, usize::MAX).await.expect("a whole body");
    assert_eq!(body.len(), VALUE_BYTES);
}

fn gets(criterion: &mut Criterion) {
    let mut table = AccessTable::default();
    let grant = Grant {
        roles: [Role::Write].into(),
        buckets: vec!["cart*".parse().expect("a pattern")],
    };
    let token = table
        .add_token("shop", grant, 0, None, [7; 32])
        .expect("a new name");
    let limits = Limits {
        requests_per_second_max: 1 << 30,
        bytes_per_second_max: 1 << 40,
        ..Limits::default()
    };
    let router = router(
        Arc::new(FixedBackend(Arc::new(table))),
        limits,
        AccessRules::default(),
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    for (name, token) in [("get", None), ("get with a token", Some(&*token))] {
        criterion.bench_function(name, |bencher| {
            bencher.iter(|| runtime.block_on(get(&router, token)));
        });
    }
}

criterion_group!(benches, gets);
criterion_main!(benches);
