//! Reads a single node's local replica over HTTP.
//!
//! HTTP bypasses the simulated links, so a response shows the node's current state. With `r=one`,
//! the node responds from its own replica, whereas a quorum read would trigger read repair and
//! erase the differences that the check looks for. If the local replica rejects the read or is
//! slow, the node falls back to another replica. Such a response is discarded.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use quorate_tests::Cluster;
use serde_json::Value as Json;

use crate::record::{DataType, Key, Value};

struct Response {
    status: u16,
    /// The `quorate-explain` header, if the request had `explain=true`.
    explanation: Option<Json>,
    body: String,
}

/// Sends a GET request. Returns `None` if the node did not respond.
fn get(url: &str, token: Option<&str>) -> Option<Response> {
    static AGENT: OnceLock<ureq::Agent> = OnceLock::new();
    let mut request = AGENT.get_or_init(quorate_tests::http).get(url);
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let mut response = request.call().ok()?;
    let body = response.body_mut().read_to_vec().ok()?;
    // The write history converts invalid UTF-8 in the same way.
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
    let response = tokio::task::spawn_blocking(move || get(&url, None)).await;
    matches!(response, Ok(Some(Response { status: 200, .. })))
}

/// A node's HTTP API, with a token for it.
pub(crate) struct Endpoint {
    pub(crate) node: u16,
    address: String,
    token: String,
}

impl Endpoint {
    pub(crate) fn new(cluster: &Cluster, node: u16) -> Endpoint {
        Endpoint {
            node,
            address: cluster.address(node),
            token: cluster.first_token(),
        }
    }

    /// The value that the node's own replica stores for a key. `None` if it did not respond.
    pub(crate) async fn read_local_value(&self, key: &Key) -> Option<Value> {
        let path = key.path();
        let options = "r=one&sloppy=false&timeout=2s&explain=true";
        let url = format!("http://{}/v1/buckets/{path}?{options}", self.address);
        let token = self.token.clone();
        let response = tokio::task::spawn_blocking(move || get(&url, Some(&token)))
            .await
            .ok()??;
        if !is_from_local_replica(&response.explanation?, &format!("node-{}", self.node)) {
            return None;
        }
        parse_value(key.kind, response.status, &response.body)
    }
}

/// Whether this node's replica returned the record, and no other replica did.
fn is_from_local_replica(explanation: &Json, node: &str) -> bool {
    let list = |json: &Json| json.as_array().cloned().unwrap_or_default();
    let mut replicas = list(&explanation["replicas"]);
    replicas.retain(|replica| {
        let steps = list(&replica["steps"]);
        steps.iter().any(|step| step["kind"] == "record")
    });
    matches!(&replicas[..], [only] if only["node"] == node)
}

fn parse_value(kind: DataType, status: u16, body: &str) -> Option<Value> {
    match (kind, status) {
        (_, 404) => Some(kind.empty_value()),
        (DataType::MultiValue, 200) => Some(Value::Texts(BTreeSet::from([body.to_owned()]))),
        (DataType::MultiValue, 300) => {
            let document: Json = serde_json::from_str(body).ok()?;
            let texts = document["siblings"]
                .as_array()?
                .iter()
                .map(|sibling| sibling["value"].as_str().map(str::to_owned));
            Some(Value::Texts(texts.collect::<Option<_>>()?))
        }
        (DataType::Set, 200) => {
            let document: Json = serde_json::from_str(body).ok()?;
            let texts = document["value"]
                .as_array()?
                .iter()
                .map(|element| element.as_str().map(str::to_owned));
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
        let replica = |node: &str, kind: &str| {
            let steps = [json!({"kind": "read_sent"}), json!({"kind": kind})];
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
            assert_eq!(
                is_from_local_replica(&explanation, "node-1"),
                expected,
                "{explanation}"
            );
        }
    }

    #[test]
    fn responses_are_parsed() {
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
            assert_eq!(parse_value(kind, status, body), expected, "{status} {body}");
        }
    }
}
