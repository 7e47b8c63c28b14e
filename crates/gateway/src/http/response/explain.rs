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

/// The header with the explanation.
pub(crate) const EXPLAIN: HeaderName = HeaderName::from_static("quorate-explain");

/// The maximum length of the header. By default, nginx accepts 4 KiB for all headers of a response
/// together. It responds with 502 if there is more, although the request was carried out.
const HEADER_BYTES_MAX: usize = 2 * 1024;

/// How many entries the lists of an explanation may keep. These limits are tried in turn until the
/// explanation is short enough.
const LIST_LENGTHS: [usize; 4] = [16, 4, 1, 0];

/// A shortened explanation, and a sentence that says how it was shortened.
#[derive(Serialize)]
struct TruncatedExplanation<'a> {
    #[serde(flatten)]
    explanation: Option<&'a Explanation>,
    truncated: String,
}

/// Adds the explanation to the response, if there is one. Errors are explained, too.
pub(crate) fn attach(
    response: Result<HttpResponse, Problem>,
    explanation: Option<&Explanation>,
) -> Result<HttpResponse, Problem> {
    let Some(explanation) = explanation else {
        return response;
    };
    let mut response = response.unwrap_or_else(|problem| {
        let problem = problem.with("explain", member(explanation));
        problem.into_response()
    });
    response.headers_mut().insert(EXPLAIN, header(explanation));
    Ok(response)
}

/// The explanation as a header, shortened if it is too long.
pub(crate) fn header(explanation: &Explanation) -> HeaderValue {
    let whole = ascii(explanation);
    let mut text = whole.clone();
    for list_length in LIST_LENGTHS {
        if text.len() <= HEADER_BYTES_MAX {
            break;
        }
        text = ascii(&TruncatedExplanation {
            explanation: Some(&shorten(explanation, list_length)),
            truncated: format!(
                "Trace truncated to {list_length} entries per list and {TEXT_CHARS_MAX} \
                 characters per string (full size {} bytes, header limit {HEADER_BYTES_MAX}).",
                whole.len()
            ),
        });
    }
    if text.len() > HEADER_BYTES_MAX {
        text = ascii(&TruncatedExplanation {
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

/// Shortens the lists of an explanation. The required quorums and some replicas are always kept.
fn shorten(explanation: &Explanation, list_length: usize) -> Explanation {
    let mut explanation = explanation.clone();
    let cut = |text: &mut String| {
        if let Some((end, _)) = text.char_indices().nth(TEXT_CHARS_MAX) {
            text.truncate(end);
        }
    };
    explanation.siblings.truncate(list_length);
    explanation.siblings.iter_mut().for_each(cut);
    explanation.replicas.truncate(list_length * 4 + 3);
    for replica in &mut explanation.replicas {
        replica.steps.truncate(list_length * 4);
        for step in &mut replica.steps {
            step.dots.truncate(list_length);
            cut(&mut step.description);
        }
    }
    explanation
}

/// The explanation as a member of a JSON document.
pub(crate) fn member(explanation: &Explanation) -> serde_json::Value {
    // Strings, numbers and lists always serialise.
    serde_json::to_value(explanation).unwrap_or_default()
}

/// JSON in printable ASCII: everything else as `\uXXXX`.
fn ascii(value: &impl Serialize) -> String {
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
        let step = |what: &str| TraceStep {
            at_us: 12,
            kind: StepKind::Record,
            description: what.to_owned(),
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

    fn parsed(explanation: &Explanation) -> serde_json::Value {
        let header = header(explanation);
        assert!(header.len() <= HEADER_BYTES_MAX);
        serde_json::from_str(header.to_str().expect("ASCII")).expect("JSON")
    }

    #[test]
    fn a_short_explanation_is_complete_and_ascii() {
        let explanation = explanation(3, 4, "rejected: \u{1f98a}\u{7f}\n\"");
        assert_eq!(parsed(&explanation), member(&explanation));
        assert!(member(&explanation).get("truncated").is_none());
    }

    #[test]
    fn a_long_explanation_is_truncated() {
        for (replicas, dots, text) in [
            (3, 256, "record".to_owned()),
            (3, 256, "\u{1f98a}".repeat(500)),
            (200, 256, "rejected: ".repeat(1000)),
        ] {
            let explanation = explanation(replicas, dots, &text);
            let cut = parsed(&explanation);
            let said = cut["truncated"]
                .as_str()
                .expect("a sentence about the truncation");
            assert!(said.contains("header limit 2048"), "{said}");
            assert_eq!(cut["coordinator"], "node-1");
            let shown = cut["replicas"].as_array().expect("a list");
            assert!(shown.len() >= 3, "{cut}");
        }
        // No real name is this long, but if there were one, the response must still be sent.
        let mut explanation = explanation(1, 1, "");
        explanation.coordinator = "x".repeat(20_000);
        assert!(parsed(&explanation)["truncated"].is_string());
    }
}
