//! The work that many streams of one key cause.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::ready_node;
use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use quorate_gateway::{AccessRules, Backend, BoxFuture, Call, Limits, router};
use quorate_protocol::{
    KeyContent, KeyResponse, LiveValue, Rejection, Request, Response, SessionResponse, Value,
};
use tokio::task::JoinSet;
use tower::ServiceExt as _;

const VALUE_BYTES: usize = 150_000;
const STREAMS: usize = 200;

/// Serves only gets, always with the same value.
struct ConstantStore;

impl Backend for ConstantStore {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|header, request| {
            let value = LiveValue {
                dot: "1".to_owned(),
                value: Value::new(vec![0; VALUE_BYTES]),
                expires_ms: None,
            };
            let siblings = vec![value];
            let context = Bytes::new();
            let found = KeyResponse::Found(KeyContent::Values { siblings, context }).into();
            std::future::ready(match (request, header.session) {
                (Request::Get(_), None) => found,
                (Request::Get(_), _) => {
                    Response::InSession(SessionResponse::new(&found, Bytes::new()))
                }
                _ => Response::Rejected(Rejection::NO_NODE),
            })
        })
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test]
async fn a_value_is_encoded_once_and_sent_in_time_slices() {
    let router = router(
        Arc::new(ConstantStore),
        ready_node(),
        Limits::default(),
        AccessRules::default(),
    );
    let mut bodies = Vec::new();
    for _ in 0..STREAMS {
        let request =
            axum::http::Request::get("/v1/buckets/b/keys/k").header("accept", "text/event-stream");
        let response = router.clone().oneshot(request.body(Body::empty()).unwrap());
        bodies.push(response.await.unwrap().into_body());
    }
    let mut clients = JoinSet::new();
    let served = Arc::new(AtomicUsize::new(0));
    for mut body in bodies {
        let served = Arc::clone(&served);
        clients.spawn(async move {
            loop {
                let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
                if data.len() > VALUE_BYTES {
                    served.fetch_add(1, Ordering::Relaxed);
                    return (data, body);
                }
            }
        });
    }
    let bystander = tokio::spawn(async move {
        let mut before = 0;
        while before < STREAMS {
            let now = served.load(Ordering::Relaxed);
            assert!(now - before < 10, "{before} to {now} in one round");
            before = now;
            tokio::task::yield_now().await;
        }
    });
    let all = clients.join_all().await;
    let copies: BTreeSet<_> = all.iter().map(|(data, _)| data.as_ptr().addr()).collect();
    assert_eq!(copies.len(), 1);
    bystander.await.unwrap();
}
