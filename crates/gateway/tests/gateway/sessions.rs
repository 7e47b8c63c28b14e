//! Tests the header `Quorate-Session` in requests and responses.

use bytes::Bytes;
use quorate_protocol::{
    ExplainResponse, Explanation, KeyResponse, Rejection, Response, SessionResponse,
};

use crate::common::{Reply, TestGateway};

const KEY: &str = "/v1/buckets/b/keys/k";

/// The session tokens that the backend got with the last request.
fn received_tokens(http: &TestGateway) -> Option<Vec<Bytes>> {
    http.store.last_call().0.session
}

fn text(reply: &Reply) -> String {
    String::from_utf8_lossy(&reply.body).into_owned()
}

#[tokio::test]
async fn session_tokens_are_passed_in_both_directions() {
    let http = TestGateway::new();
    http.get(KEY).await.is(404);
    assert_eq!(received_tokens(&http), None);

    // The header is present even if the key has no value, and together with an explanation.
    let seen = Bytes::from_static(&[0, 2, 255]);
    let absent = Response::InSession(SessionResponse::new(
        &KeyResponse::Absent.into(),
        seen.clone(),
    ));
    let explained = Response::Explained(ExplainResponse::new(&absent, Explanation::default()));
    for response in [absent, explained] {
        http.store.script(response);
        let begun = http.get_with(KEY, ("quorate-session", "new")).await;
        begun.is(404);
        assert_eq!(received_tokens(&http), Some(Vec::new()));
        assert_eq!(begun.header("quorate-session"), "AAL_");
    }
    http.store.script(Response::InSession(SessionResponse::new(
        &KeyResponse::Absent.into(),
        seen,
    )));
    let both = [("quorate-session", "AAL_, AAM"), ("quorate-session", "new")];
    http.send_request("DELETE", KEY, &both, "").await.is(204);
    let sent = [&[0, 2, 255][..], &[0, 3]].map(Bytes::copy_from_slice);
    assert_eq!(received_tokens(&http), Some(sent.to_vec()));
}

#[tokio::test]
async fn invalid_sessions_are_rejected_before_the_backend() {
    let http = TestGateway::new();
    for (value, says) in [("", "send 'new'"), ("AA,", "empty"), ("ä", "base64url")] {
        let reply = http.get_with(KEY, ("quorate-session", value)).await;
        reply.is(400);
        assert!(text(&reply).contains(says), "{value}: {reply:?}");
    }
    let session = [("quorate-session", "new")];
    let list = http
        .send_request("GET", "/v1/buckets/b/keys", &session, "")
        .await;
    list.is(422);
    assert!(http.store.calls().is_empty());

    http.store
        .script(Response::Rejected(Rejection::SessionNotSatisfied));
    let rejected = http.send_request("GET", KEY, &session, "").await;
    rejected.is(503);
    assert!(text(&rejected).contains("urn:quorate:problem:session-not-satisfied"));
    assert_eq!(rejected.header("retry-after"), "1");
}

/// Otherwise the response would omit the token, and the client would keep an older one.
#[tokio::test]
async fn the_node_is_told_how_large_a_token_fits_into_the_header() {
    let http = TestGateway::new();
    http.get_with(KEY, ("quorate-session", "new")).await;
    let (_, request) = http.store.last_call();
    let bytes_max = request
        .options()
        .and_then(|options| options.session_bytes_max);
    let largest = Bytes::from(vec![0; bytes_max.expect("it has a limit") as usize]);
    let absent = SessionResponse::new(&KeyResponse::Absent.into(), largest);
    http.store.script(Response::InSession(absent));
    let reply = http.get_with(KEY, ("quorate-session", "new")).await;
    assert_eq!(reply.header("quorate-session").len(), 16 * 1024);
}
