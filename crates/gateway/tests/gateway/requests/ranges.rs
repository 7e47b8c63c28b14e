//! Range requests.

use super::KEY;
use crate::common::TestGateway;

#[tokio::test]
async fn a_range_returns_a_part_of_a_value() {
    let http = TestGateway::new();
    let described = [("content-type", "text/plain"), ("quorate-meta-by", "ada")];
    http.send_request("PUT", KEY, &described, "0123456789")
        .await
        .is(204);
    let whole = http.get(KEY).await;
    assert_eq!(whole.header("accept-ranges"), "bytes");

    let part = http.get_with(KEY, ("range", "bytes=2-4")).await;
    assert_eq!(part.is(206).body, "234");
    assert_eq!(part.header("content-range"), "bytes 2-4/10");
    assert_eq!(part.header("content-length"), "3");
    for same in ["etag", "content-type", "quorate-meta-by", "quorate-context"] {
        assert_eq!(part.header(same), whole.header(same));
    }

    let beyond = http.get_with(KEY, ("range", "bytes=10-")).await;
    let problem = beyond.problem(416, "range-not-satisfiable");
    assert_eq!(problem["size"], 10);
    assert_eq!(beyond.header("content-range"), "bytes */10");

    let head = http
        .send_request("HEAD", KEY, &[("range", "bytes=2-4")], "")
        .await;
    assert_eq!(head.is(200).header("content-length"), "10");
    for ignored in [
        ("range", "bytes=0-1,4-5"),
        ("range", "items=0-1"),
        ("if-range", whole.header("etag")),
    ] {
        assert_eq!(http.get_with(KEY, ignored).await.is(200).body, whole.body);
    }
    let reversed = http.get_with(KEY, ("range", "bytes=5-4")).await;
    reversed.problem(400, "malformed");
}

#[tokio::test]
async fn a_download_continues_only_if_the_value_is_the_same() {
    let http = TestGateway::new();
    http.put(KEY, "0123456789").await.is(204);
    let get = http.get(KEY).await;
    let rest = [("range", "bytes=8-"), ("if-range", get.header("etag"))];
    assert_eq!(
        &http.send_request("GET", KEY, &rest, "").await.is(206).body[..],
        b"89"
    );

    let seen = [("quorate-context", get.header("quorate-context"))];
    http.send_request("PUT", KEY, &seen, "other").await.is(204);
    assert_eq!(
        &http.send_request("GET", KEY, &rest, "").await.is(200).body[..],
        b"other"
    );
    // Siblings have no ranges.
    http.put(KEY, "another").await.is(204);
    http.send_request("GET", KEY, &rest[..1], "").await.is(300);
}
