//! Prints the query trace of a request, for `--explain`.

use quorate_client::Error;
use quorate_protocol::Explanation;
use quorate_ring::DEFAULT_KEYSPACE_NAME;
use serde_json::{Value as Json, json};

use crate::failure::Failure;
use crate::hints::error_message;
use crate::output::{self, Format};

/// Returns a request's result together with its trace, for inclusion in JSON output. In table
/// format, also prints the trace to standard error. In JSON format, prints the trace as a separate
/// document if the request failed.
///
/// # Errors
/// Returns the request's own error.
pub(crate) fn report<T>(
    result: Result<T, Error>,
    explanation: Option<Explanation>,
    format: Format,
    bucket: &str,
    key: &str,
) -> Result<(T, Option<Explanation>), Failure> {
    if format == Format::Table
        && let Some(explanation) = &explanation
    {
        output::remark(&format_explanation(explanation));
    }
    match (result, explanation) {
        (Ok(result), explanation) => Ok((result, explanation)),
        (Err(error), Some(explanation)) if format == Format::Json => {
            output::json(&json!({
                "bucket": bucket,
                "key": key,
                "error": error_message(&error),
                "explain": explanation,
            }))?;
            Err(Failure::from_client_error(&error))
        }
        (Err(error), _) => Err(Failure::from_client_error(&error)),
    }
}

/// Adds the trace, if any, to a JSON result as the `explain` field.
pub(crate) fn with_explanation(mut document: Json, explanation: Option<&Explanation>) -> Json {
    if let (Some(members), Some(explanation)) = (document.as_object_mut(), explanation) {
        members.insert("explain".to_owned(), json!(explanation));
    }
    document
}

/// Formats an explanation as text.
fn format_explanation(explanation: &Explanation) -> String {
    let mut lines = vec![format!(
        "coordinated by {} in {}, partition {}, layout version {}; required: {}",
        explanation.coordinator,
        format_elapsed(explanation.elapsed_us),
        explanation.partition,
        explanation.layout_version,
        if explanation.needed.is_empty() {
            "none".to_owned()
        } else {
            explanation.needed.join(", ")
        }
    )];
    let keyspace = &explanation.keyspace;
    match &explanation.home {
        Some(home) => lines.push(format!("keyspace {keyspace}, home region {home}")),
        None if keyspace != DEFAULT_KEYSPACE_NAME => lines.push(format!("keyspace {keyspace}")),
        None => {}
    }
    let mut table = output::table(&[
        "NODE", "REGION", "STATE", "ELAPSED", "EVENT", "DOTS", "REMOVED",
    ]);
    for replica in &explanation.replicas {
        let name = match &replica.fallback_for {
            None => replica.node.clone(),
            Some(primary) => format!("{} for {primary}", replica.node),
        };
        let mut node_cells = [
            name.as_str(),
            replica.region.as_str(),
            if replica.up { "up" } else { "down" },
        ];
        let mut row = |elapsed: String, event: &str, dots: String, tombstone_intervals: u32| {
            let removed = match tombstone_intervals {
                0 => "-".to_owned(),
                1 => "1 range".to_owned(),
                intervals => format!("{intervals} ranges"),
            };
            let [node, region, state] = node_cells;
            table.add_row([node, region, state, &elapsed, event, &dots, &removed]);
            // Show the node's name only in its first row.
            node_cells = [""; 3];
        };
        for step in &replica.steps {
            row(
                format_elapsed(step.at_us),
                &step.description,
                format_dots(&step.dots),
                step.tombstone_intervals,
            );
        }
        match replica.steps.last() {
            None => row("-".to_owned(), "not contacted", "-".to_owned(), 0),
            Some(step) if step.kind.awaits_response() => {
                row("-".to_owned(), "response pending", "-".to_owned(), 0);
            }
            Some(_) => {}
        }
    }
    lines.push(table.trim_fmt());
    let siblings = explanation.siblings.iter();
    lines.extend(siblings.map(|cause| output::escape(cause).into_owned()));
    lines.join("\n")
}

fn format_dots(dots: &[String]) -> String {
    if dots.is_empty() {
        "-".to_owned()
    } else {
        dots.join(" ")
    }
}

/// Formats microseconds as milliseconds, such as `0.250 ms`.
fn format_elapsed(micros: u64) -> String {
    format!("{}.{:03} ms", micros / 1_000, micros % 1_000)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{ReplicaTrace, StepKind, TraceStep};

    use super::*;

    #[test]
    fn an_explanation_is_printed_as_a_table() {
        let step = |at_us: u64, kind: StepKind, dots: &[&str]| TraceStep {
            at_us,
            kind,
            description: "text".to_owned(),
            dots: dots.iter().map(|d| (*d).to_owned()).collect(),
            tombstone_intervals: 2,
        };
        let replica = |node: &str, up: bool, steps: Vec<TraceStep>| ReplicaTrace {
            node: node.to_owned(),
            region: "eu".to_owned(),
            fallback_for: None,
            up,
            steps,
        };
        let explanation = Explanation {
            coordinator: "node-1".to_owned(),
            partition: 17,
            layout_version: 3,
            needed: vec!["r=2 of 3".to_owned(), "w=2 of 3".to_owned()],
            replicas: vec![
                replica(
                    "node-1",
                    true,
                    vec![
                        step(0, StepKind::ReadSent, &[]),
                        step(1_250, StepKind::Record, &["a:1", "b:2"]),
                    ],
                ),
                replica("node-2", false, vec![step(30, StepKind::ReadSent, &[])]),
                replica("node-3", true, Vec::new()),
                ReplicaTrace {
                    fallback_for: Some("node-2".to_owned()),
                    ..replica("node-4", true, vec![step(40, StepKind::ReadSent, &[])])
                },
            ],
            siblings: vec!["a:1 stands: so it is".to_owned()],
            elapsed_us: 1_300,
            keyspace: DEFAULT_KEYSPACE_NAME.to_owned(),
            ..Explanation::default()
        };
        let text = format_explanation(&explanation);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "coordinated by node-1 in 1.300 ms, partition 17, layout version 3; required: r=2 of \
             3, w=2 of 3"
        );
        assert!(lines[1].starts_with("NODE"), "{text}");
        assert!(
            lines[3].contains("1.250 ms") && lines[3].contains("a:1 b:2"),
            "{text}"
        );
        assert!(
            lines[4].starts_with("node-2") && lines[4].contains("down"),
            "{text}"
        );
        assert!(lines[5].contains("response pending"), "{text}");
        assert!(lines[6].contains("not contacted"), "{text}");
        assert!(lines[7].starts_with("node-4 for node-2"), "{text}");
        assert!(lines[8].contains("response pending"), "{text}");
        assert_eq!(lines[9], "a:1 stands: so it is");
    }

    #[test]
    fn an_explanation_names_the_keyspace_and_its_home() {
        let text = format_explanation(&Explanation {
            keyspace: "shop".to_owned(),
            home: Some("eu".to_owned()),
            ..Explanation::default()
        });
        assert!(text.contains("\nkeyspace shop, home region eu\n"), "{text}");
    }
}
