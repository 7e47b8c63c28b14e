//! Tests edits of Redis values over HTTP.

use bytes::Bytes;
use quorate_access::Role;
use quorate_crdt::Operation;
use quorate_protocol::{Action, Change, Condition, KeyResponse, Response};
use quorate_redis::{Command, Error, Reply};

use crate::access::grant;
use crate::common::{TestGateway, VALUE_BYTES_MAX, quorum_timeout};

const KEY: &str = "/v1/buckets/redis-0/crdt/ada";
const SADD: &str = r#"{"redis": ["SADD", "tea"]}"#;

fn reply_with(http: &TestGateway, reply: Reply) {
    let response = KeyResponse::Replies(Reply::encode(&[reply]));
    http.store.script(response.into());
}

#[tokio::test]
async fn a_command_is_sent_with_decoded_arguments() {
    let http = TestGateway::new();
    reply_with(&http, Reply::Int(1));
    let body = r#"{"redis": ["hset", "full name", "\\xff00"]}"#;
    let headers = [("if-match", "*")];
    http.send_request("POST", KEY, &headers, body).await.is(204);

    let arguments = [
        Bytes::from_static(b"ada"),
        Bytes::from_static(b"full name"),
        Bytes::from_static(b"\xff\x00"),
    ];
    let hset = Command::find_by_name(b"hset").unwrap();
    let (_, command) = hset.split_by_key(&arguments).next().unwrap();
    let change = Change {
        operations: vec![Operation::Redis(command).encode()],
        ..Change::default()
    };
    let (write, _) = http.store.last_write();
    assert_eq!(write.bucket, "redis-0");
    assert_eq!(write.key, "ada");
    assert_eq!(write.action, Action::Change(change));
    assert_eq!(write.condition, Some(Condition::Present));
}

#[tokio::test]
async fn every_documented_command_is_accepted() {
    let http = TestGateway::new();
    for name in [
        "SET", "HSET", "HDEL", "SADD", "SREM", "LPUSH", "RPUSH", "LREM", "ZADD", "ZREM",
    ] {
        let body = format!(r#"{{"redis": ["{name}", "1", "a"]}}"#);
        http.post(KEY, &body).await.is(204);
    }
}

#[tokio::test]
async fn failures_are_problems() {
    let http = TestGateway::new();
    reply_with(&http, Reply::Error(Error::WrongType));
    let reply = http.post(KEY, SADD).await;
    reply.says("WRONGTYPE").problem(409, "conflict");

    reply_with(&http, Reply::Error(Error::TooLarge("too many".into())));
    http.post(KEY, SADD).await.problem(409, "limit-exceeded");

    let timeout = Response::QuorumTimeout(quorum_timeout(true));
    http.store.script(timeout);
    let reply = http.post(KEY, SADD).await;
    reply.says("read the key").problem(504, "quorum-timeout");
}

#[tokio::test]
async fn other_commands_are_rejected() {
    let http = TestGateway::new();
    for name in [
        "FLUSHALL", "EVAL", "RENAME", "MSET", "GET", "LPOP", "SETRANGE", "restore", "",
    ] {
        let body = format!(r#"{{"redis": ["{name}", "1"]}}"#);
        http.post(KEY, &body).await.problem(422, "not-supported");
    }
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn invalid_requests_are_rejected() {
    let http = TestGateway::new();
    for body in [
        r#"{"redis": []}"#,
        r#"{"redis": "SADD tea"}"#,
        r#"{"redis": ["HSET", "name"]}"#,
        r#"{"redis": ["ZADD", 1, "ada"]}"#,
        r#"{"redis": ["SADD", "tea"], "op_id": "1"}"#,
    ] {
        http.post(KEY, body).await.problem(400, "malformed");
    }
    let reply = http.post(&format!("{KEY}?ttl=1h"), SADD).await;
    reply.problem(422, "not-supported");
    let reply = http.post(&format!("{KEY}?return_body=true"), SADD).await;
    reply.problem(400, "bad-parameter");
    let reply = http.post("/v1/buckets/redis-0/crdt/%5Cx61", SADD).await;
    reply.says("use 'a'").problem(422, "invalid-argument");
    let large = SADD.replace("tea", &"a".repeat(VALUE_BYTES_MAX));
    http.post(KEY, &large).await.problem(413, "too-large");
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn a_command_needs_the_write_role_for_its_bucket() {
    let http = TestGateway::new();
    for (name, role, bucket, status) in [
        ("reader", Role::Read, "redis-0", 403),
        ("other", Role::Write, "redis-1", 403),
        ("writer", Role::Write, "redis-0", 204),
    ] {
        let token = http.store.token(name, grant(&[role], Some(bucket)));
        let authorization = format!("Bearer {token}");
        let headers = [("authorization", authorization.as_str())];
        let reply = http.send_request("POST", KEY, &headers, SADD).await;
        reply.is(status);
    }
    assert_eq!(http.store.calls().len(), 1);
}
