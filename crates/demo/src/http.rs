//! Reads the copy of a single node over HTTP.
//!
//! HTTP does not pass through the simulated links, so a response shows the current state. With
//! `r=one` the node responds from its own replica. A quorum read would trigger read repair, and so
//! remove the differences that this check looks for. If the node's own replica rejects or is slow,
//! the node asks another replica. Such a response does not count.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use serde_json::Value as Json;

use crate::record::{DataType, Key, Value};

struct Response {
    status: u16,
    /// The explanation of the request, if the request asked for one.
    explanation: Option<Json>,
    body: String,
}

/// `None` if the node did not respond.
fn get(url: &str) -> Option<Response> {
    static AGENT: OnceLock<ureq::Agent> = OnceLock::new();
    let mut response = AGENT
        .get_or_init(quorate_tests::http)
        .get(url)
        .call()
        .ok()?;
    let body = response.body_mut().read_to_vec().ok()?;
    // The record converts values that are not UTF-8 in the same way.
    let body = String::from_utf8_lossy(&body).into_owned();
    let explanation = response.headers().get("quorate-explain");
    Some(Response {
        status: response.status().as_u16(),
        explanation: explanation.and_then(|json| serde_json::from_slice(json.as_bytes()).ok()),
        body,
    })
}

/// Whether a URL responds with status 200.
pub(crate) async fn is_ok(url: String) -> bool {
    let response = tokio::task::spawn_blocking(move || get(&url)).await;
    matches!(response, Ok(Some(Response { status: 200, .. })))
}

/// The value that a node's own replica stores for a key. `None` if that replica did not respond.
pub(crate) async fn held(node: u16, address: &str, key: &Key) -> Option<Value> {
    let (path, kind) = (key.path(), key.kind);
    let options = "r=one&sloppy=false&timeout=2s&explain=true";
    let url = format!("http://{address}/v1/buckets/{path}?{options}");
    let response = tokio::task::spawn_blocking(move || get(&url)).await;
    let response = response.ok()??;
    if !is_own(&response.explanation?, &format!("node-{node}")) {
        return None;
    }
    value(kind, response.status, &response.body)
}

/// Whether this node's replica returned the record, and no other replica did.
fn is_own(explanation: &Json, node: &str) -> bool {
    let list = |json: &Json| json.as_array().cloned().unwrap_or_default();
    let mut replicas = list(&explanation["replicas"]);
    replicas.retain(|replica| {
        let steps = list(&replica["steps"]);
        steps.iter().any(|step| step["kind"] == "record")
    });
    matches!(&replicas[..], [only] if only["node"] == node)
}

fn value(kind: DataType, status: u16, body: &str) -> Option<Value> {
    match (kind, status) {
        (_, 404) => Some(kind.nothing()),
        (DataType::MultiValue, 200) => Some(Value::Texts(BTreeSet::from([body.to_owned()]))),
        (DataType::MultiValue, 300) => {
            let document: Json = serde_json::from_str(body).ok()?;
            let siblings = document["siblings"].as_array()?.iter();
            let texts = siblings.map(|sibling| sibling["value"].as_str().map(str::to_owned));
            Some(Value::Texts(texts.collect::<Option<_>>()?))
        }
        (DataType::Set, 200) => {
            let document: Json = serde_json::from_str(body).ok()?;
            let elements = document["value"].as_array()?.iter();
            let texts = elements.map(|element| element.as_str().map(str::to_owned));
            Some(Value::Texts(texts.collect::<Option<_>>()?))
        }
        (DataType::Counter, 200) => {
            let document: Json = serde_json::from_str(body).ok()?;
            Some(Value::Count(document["value"].as_i64()?))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_nodes_own_replica_counts() {
        let replica = |node: &str, said: &str| {
            let steps = [json!({"kind": "read_sent"}), json!({"kind": said})];
            json!({"node": node, "steps": steps})
        };
        let cases = [
            (("record", "unreachable"), true),
            (("record", "record"), false),
            (("rejected", "record"), false),
        ];
        for ((first, second), expected) in cases {
            let replicas = [replica("node-1", first), replica("node-2", second)];
            let explanation = json!({ "replicas": replicas });
            assert_eq!(is_own(&explanation, "node-1"), expected, "{explanation}");
        }
    }

    #[test]
    fn responses_are_read() {
        let texts = |all: &[&str]| Value::Texts(all.iter().map(|text| (*text).into()).collect());
        let siblings = r#"{"siblings": [{"value": "a"}, {"value": "b"}]}"#;
        let cases = [
            (DataType::MultiValue, 200, "a", Some(texts(&["a"]))),
            (
                DataType::MultiValue,
                300,
                siblings,
                Some(texts(&["a", "b"])),
            ),
            (
                DataType::Set,
                200,
                r#"{"value": ["a"]}"#,
                Some(texts(&["a"])),
            ),
            (
                DataType::Counter,
                200,
                r#"{"value": -2}"#,
                Some(Value::Count(-2)),
            ),
            (DataType::Counter, 404, "", Some(Value::Count(0))),
            (DataType::Set, 503, "", None),
        ];
        for (kind, status, body, expected) in cases {
            assert_eq!(value(kind, status, body), expected, "{status} {body}");
        }
    }
}
