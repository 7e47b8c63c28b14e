//! Query tracing (`explain=true`): the steps of a request as JSON. Every response can carry them in
//! a header. JSON documents also contain them in full.

use std::fmt::Write as _;
use std::io;

use axum::http::header::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response as HttpResponse};
use quorate_protocol::Explanation;
use serde::Serialize;
use serde_json::ser::Formatter;

use crate::http::problem::Problem;

/// The header that carries the explanation (the execution trace).
pub(crate) const EXPLAIN: HeaderName = HeaderName::from_static("quorate-explain");

/// The maximum length of the header. By default, nginx limits all response headers together to 4
/// KiB, and returns 502 above that even though the request was executed.
const HEADER_BYTES_MAX: usize = 2 * 1024;

/// How many entries the lists of an explanation may keep. These limits are tried in turn until the
/// explanation is short enough.
const LIST_LENGTHS: [usize; 4] = [16, 4, 1, 0];

/// A truncated explanation, with a note that describes the truncation.
#[derive(Serialize)]
struct TruncatedExplanation<'a> {
    #[serde(flatten)]
    explanation: Option<&'a Explanation>,
    truncated: String,
}

/// Adds the explanation, if there is one, to a response or an error.
pub(crate) fn attach(
    response: Result<HttpResponse, Problem>,
    explanation: Option<&Explanation>,
) -> Result<HttpResponse, Problem> {
    let Some(explanation) = explanation else {
        return response;
    };
    let mut response = response.unwrap_or_else(|problem| {
        let problem = problem.with_member("explain", to_json(explanation));
        problem.into_response()
    });
    response
        .headers_mut()
        .insert(EXPLAIN, to_header_value(explanation));
    Ok(response)
}

/// Encodes the explanation as a header value, truncated if it is too long.
pub(crate) fn to_header_value(explanation: &Explanation) -> HeaderValue {
    let whole = to_ascii_json(explanation);
    let mut text = whole.clone();
    for list_length in LIST_LENGTHS {
        if text.len() <= HEADER_BYTES_MAX {
            break;
        }
        text = to_ascii_json(&TruncatedExplanation {
            explanation: Some(&truncate_lists(explanation, list_length)),
            truncated: format!(
                "Trace truncated to {list_length} entries per list and {TEXT_CHARS_MAX} \
                 characters per string (full size {} bytes, header limit {HEADER_BYTES_MAX}).",
                whole.len()
            ),
        });
    }
    if text.len() > HEADER_BYTES_MAX {
        text = to_ascii_json(&TruncatedExplanation {
            explanation: None,
            truncated: format!(
                "Trace too large: {} bytes (header limit {HEADER_BYTES_MAX}).",
                whole.len()
            ),
        });
    }
    // The text is printable ASCII, so it is always a valid header value.
    HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static("{}"))
}

const TEXT_CHARS_MAX: usize = 200;

fn truncate_text(text: &mut String) {
    if let Some((end, _)) = text.char_indices().nth(TEXT_CHARS_MAX) {
        text.truncate(end);
    }
}

/// Shortens the lists of an explanation. The required quorums and some replicas are always kept.
fn truncate_lists(explanation: &Explanation, list_length: usize) -> Explanation {
    let mut explanation = explanation.clone();
    explanation.siblings.truncate(list_length);
    explanation.siblings.iter_mut().for_each(truncate_text);
    explanation.replicas.truncate(list_length * 4 + 3);
    for replica in &mut explanation.replicas {
        replica.steps.truncate(list_length * 4);
        for step in &mut replica.steps {
            step.dots.truncate(list_length);
            truncate_text(&mut step.description);
        }
    }
    explanation
}

/// Converts the explanation for embedding in a JSON document.
pub(crate) fn to_json(explanation: &Explanation) -> serde_json::Value {
    // Serialisation cannot fail: the explanation has only strings, numbers and lists.
    serde_json::to_value(explanation).unwrap_or_default()
}

/// Serialises to JSON in printable ASCII, escaping all other characters as `\uXXXX`.
fn to_ascii_json(value: &impl Serialize) -> String {
    let mut out = Vec::new();
    let mut serializer = serde_json::Serializer::with_formatter(&mut out, AsciiFormatter);
    let written = value.serialize(&mut serializer);
    match written.map(|()| String::from_utf8(out)) {
        Ok(Ok(text)) => text,
        _ => "{}".to_owned(),
    }
}

struct AsciiFormatter;

impl Formatter for AsciiFormatter {
    fn write_string_fragment<W>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()>
    where
        W: ?Sized + io::Write,
    {
        let mut text = String::with_capacity(fragment.len());
        for c in fragment.chars() {
            if (' '..='~').contains(&c) {
                text.push(c);
                continue;
            }
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(text, "\\u{unit:04x}");
            }
        }
        writer.write_all(text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{ReplicaTrace, StepKind, TraceStep};

    use super::*;

    fn explanation(replicas: usize, dots: usize, text: &str) -> Explanation {
        let dots: Vec<String> = (0..dots).map(|i| format!("0a1b2c3d:{i}")).collect();
        let step = |description: &str| TraceStep {
            at_us: 12,
            kind: StepKind::Record,
            description: description.to_owned(),
            dots: dots.clone(),
            tombstone_intervals: 3,
        };
        let replica = |i: usize| ReplicaTrace {
            node: format!("node-{i}"),
            region: "\u{d6}sterreich".to_owned(),
            fallback_for: None,
            up: true,
            steps: vec![step("asked for the record"), step(text)],
        };
        Explanation {
            coordinator: "node-1".to_owned(),
            needed: vec!["r=2 of 3".to_owned()],
            replicas: (0..replicas).map(replica).collect(),
            siblings: dots.iter().map(|d| format!("{d} stands: {text}")).collect(),
            ..Explanation::default()
        }
    }

    fn parse_header(explanation: &Explanation) -> serde_json::Value {
        let header = to_header_value(explanation);
        assert!(header.len() <= HEADER_BYTES_MAX);
        serde_json::from_str(header.to_str().expect("ASCII")).expect("JSON")
    }

    #[test]
    fn a_short_explanation_is_complete_and_ascii() {
        let explanation = explanation(3, 4, "rejected: \u{1f98a}\u{7f}\n\"");
        assert_eq!(parse_header(&explanation), to_json(&explanation));
        assert!(to_json(&explanation).get("truncated").is_none());
    }

    #[test]
    fn a_long_explanation_is_truncated() {
        for (replicas, dots, text) in [
            (3, 256, "record".to_owned()),
            (3, 256, "\u{1f98a}".repeat(500)),
            (200, 256, "rejected: ".repeat(1000)),
        ] {
            let explanation = explanation(replicas, dots, &text);
            let truncated = parse_header(&explanation);
            let note = truncated["truncated"]
                .as_str()
                .expect("a sentence about the truncation");
            assert!(note.contains("header limit 2048"), "{note}");
            assert_eq!(truncated["coordinator"], "node-1");
            let kept_replicas = truncated["replicas"].as_array().expect("a list");
            assert!(kept_replicas.len() >= 3, "{truncated}");
        }
        // No real name is this long, but the response must be sent even with an oversized name.
        let mut explanation = explanation(1, 1, "");
        explanation.coordinator = "x".repeat(20_000);
        assert!(parse_header(&explanation)["truncated"].is_string());
    }
}
