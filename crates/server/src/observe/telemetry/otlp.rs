//! The JSON encoding of OTLP, the protocol of OpenTelemetry.
//!
//! The [specification](https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding) requires
//! hexadecimal ids, numbers for enums, and strings for 64-bit integers.
//!
//! No library helps here. `opentelemetry-otlp` exports spans that follow a program's calls, whereas
//! ours follow messages. Filling the types of `opentelemetry-proto` takes as much code as writing
//! the JSON, and adds eight crates.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_ring::{ClusterId, NodeSpec};
use serde_json::{Value, json};

use super::span::Span;

/// OTLP's `STATUS_CODE_ERROR`.
const STATUS_ERROR: u8 = 2;

/// Encodes the OTLP resource that identifies a node as the source of spans.
pub(super) fn resource(cluster: ClusterId, node: &NodeSpec) -> Value {
    let instance = format!("{cluster}-{}", node.id.0);
    let pairs = [
        ("service.name", "quorate"),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.instance.id", &instance),
        ("quorate.node", &node.name),
        ("quorate.region", &node.region),
        ("quorate.zone", &node.zone),
    ];
    json!({ "attributes": attributes(pairs) })
}

/// The body of a request to `/v1/traces`.
pub(super) fn traces(resource: &Value, spans: &[Span]) -> Value {
    let spans: Vec<Value> = spans.iter().map(span).collect();
    json!({
        "resourceSpans": [{
            "resource": resource,
            "scopeSpans": [{ "scope": { "name": "quorate" }, "spans": spans }],
        }]
    })
}

fn span(span: &Span) -> Value {
    let pairs = span.attributes.iter();
    let mut encoded = json!({
        "traceId": format!("{:032x}", span.trace_id),
        "spanId": format!("{:016x}", span.id),
        "name": span.name,
        "kind": span.kind as u8,
        "startTimeUnixNano": unix_ns(span.began),
        "endTimeUnixNano": unix_ns(span.began + span.took),
        "attributes": attributes(pairs.map(|(name, value)| (*name, value.as_str()))),
    });
    if span.parent != 0 {
        encoded["parentSpanId"] = format!("{:016x}", span.parent).into();
    }
    if span.is_error {
        encoded["status"] = json!({ "code": STATUS_ERROR });
    }
    encoded
}

fn attributes<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Value {
    pairs
        .into_iter()
        .map(|(key, value)| json!({ "key": key, "value": { "stringValue": value } }))
        .collect()
}

fn unix_ns(time: SystemTime) -> String {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_nanos().to_string()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::span::SpanKind;
    use super::*;

    #[test]
    fn spans_are_encoded_as_the_specification_requires() {
        let put = Span {
            trace_id: 0xab,
            is_sampled: true,
            id: 0xcd,
            parent: 0,
            kind: SpanKind::Server,
            name: "put",
            began: UNIX_EPOCH + Duration::from_secs(2),
            took: Duration::from_micros(5),
            attributes: vec![("quorate.bucket", "cart".to_owned())],
            is_error: false,
        };
        let merge = Span {
            parent: put.id,
            kind: SpanKind::Client,
            is_error: true,
            ..put.clone()
        };
        let body = traces(&json!({ "attributes": [] }), &[put, merge]);
        let spans = &body["resourceSpans"][0]["scopeSpans"][0]["spans"];
        let expected = json!({
            "traceId": "000000000000000000000000000000ab",
            "spanId": "00000000000000cd",
            "name": "put",
            "kind": 2,
            "startTimeUnixNano": "2000000000",
            "endTimeUnixNano": "2000005000",
            "attributes": [{ "key": "quorate.bucket", "value": { "stringValue": "cart" } }],
        });
        assert_eq!(spans[0], expected);
        assert_eq!(spans[1]["parentSpanId"], "00000000000000cd");
        assert_eq!(spans[1]["kind"], 3);
        assert_eq!(spans[1]["status"]["code"], 2);
    }
}
