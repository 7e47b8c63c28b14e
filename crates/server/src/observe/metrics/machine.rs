//! The metrics of all nodes of a process as one scrape target, with a `node` label.
//!
//! OpenMetrics requires that each family appears once, with all of its series together. A registry
//! encodes only whole families, so this module merges the texts of the nodes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_protocol::Rejection;
use tokio::sync::oneshot;

use super::table::{PREFIX, encode_text};
use super::{Metrics, process};

/// The maximum number of waiting scrapes. Further ones are rejected, so that a flood of scrapes
/// cannot build up work.
const WAITING_MAX: usize = 8;

/// The only family that is exported for a node that is not running.
const READY: &str = "quorate_ready";

/// The state of one node at a scrape.
#[derive(Debug)]
pub(crate) struct ScrapedNode {
    pub(crate) name: String,
    /// `None` if the node has failed, hangs or has not started yet. Its values would be stale.
    pub(crate) metrics: Option<Arc<Metrics>>,
    pub(crate) is_ready: bool,
}

type Scrape = (Vec<ScrapedNode>, oneshot::Sender<String>);

/// Encodes one scrape at a time on its own thread, which exits when the encoder is dropped.
///
/// A semaphore in front of the nodes' blocking pools would not do: a node that hangs while it waits
/// for a permit is still given one, and would block the scrapes of all others.
#[derive(Clone, Debug)]
pub(crate) struct MachineEncoder(SyncSender<Scrape>);

impl MachineEncoder {
    pub(crate) fn start() -> io::Result<MachineEncoder> {
        let (sender, scrapes) = sync_channel::<Scrape>(WAITING_MAX);
        std::thread::Builder::new()
            .name("metrics".to_owned())
            .spawn(move || {
                for (nodes, response_to) in scrapes {
                    if !response_to.is_closed() {
                        let _ = response_to.send(encode(&nodes));
                    }
                }
            })?;
        Ok(MachineEncoder(sender))
    }

    /// Returns the metrics of the nodes as OpenMetrics text.
    ///
    /// # Errors
    ///
    /// [`Rejection::Overloaded`] if too many scrapes are waiting.
    pub(crate) async fn text(&self, nodes: Vec<ScrapedNode>) -> Result<String, Rejection> {
        let (response_to, response) = oneshot::channel();
        self.0
            .try_send((nodes, response_to))
            .map_err(|_| Rejection::Overloaded)?;
        response.await.map_err(|_| Rejection::Overloaded)
    }
}

fn encode(nodes: &[ScrapedNode]) -> String {
    let mut families = Families::default();
    for node in nodes {
        let name = node.name.replace('\\', r"\\").replace('"', r#"\""#);
        let label = format!("node=\"{name}\"");
        if let Some(metrics) = &node.metrics {
            families.add(
                &encode_text(&[&metrics.registry]),
                Some(&label),
                Some(READY),
            );
        }
        // A node updates its own gauge, which therefore stays 1 if the node stalls.
        families.add(&encode_readiness(node.is_ready), Some(&label), None);
    }
    // These have no `node` label, so that a sum counts the process once.
    families.add(&encode_text(&[&process::registry()]), None, None);
    families.into_text()
}

fn encode_readiness(is_ready: bool) -> String {
    let ready: Gauge = Gauge::default();
    ready.set(is_ready.into());
    let mut registry = Registry::with_prefix(PREFIX);
    let help = "1 if the node is ready to serve quorum requests in its region";
    registry.register("ready", help, ready);
    encode_text(&[&registry])
}

/// The text of each metric family, by name.
#[derive(Default)]
struct Families(BTreeMap<String, String>);

impl Families {
    /// Adds the families of an OpenMetrics text, except `excluded`, with `label` on each series.
    fn add(&mut self, text: &str, label: Option<&str>, excluded: Option<&str>) {
        let text = text.strip_suffix("# EOF\n").unwrap_or(text);
        let text = text.strip_prefix("# HELP ").unwrap_or(text);
        for family in text.split("\n# HELP ") {
            let mut lines = family.lines();
            let help = lines.next().unwrap_or_default();
            let name = help.split(' ').next().unwrap_or_default();
            if excluded == Some(name) {
                continue;
            }
            let merged = self.0.entry(name.to_owned()).or_default();
            let is_first = merged.is_empty();
            if is_first {
                merged.extend(["# HELP ", help, "\n"]);
            }
            for line in lines {
                if !line.starts_with('#') {
                    push_sample(merged, line, label);
                } else if is_first {
                    merged.extend([line, "\n"]);
                }
            }
        }
    }

    fn into_text(self) -> String {
        let mut text: String = self.0.into_values().collect();
        text.push_str("# EOF\n");
        text
    }
}

/// Appends a sample line, with `label` before its other labels.
fn push_sample(text: &mut String, line: &str, label: Option<&str>) {
    let (Some(label), Some(name_end)) = (label, line.find(['{', ' '])) else {
        text.extend([line, "\n"]);
        return;
    };
    let (name, rest) = line.split_at(name_end);
    let (separator, rest) = match rest.strip_prefix('{') {
        Some(labels) => (",", labels),
        None => ("}", rest),
    };
    text.extend([name, "{", label, separator, rest, "\n"]);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_ring::{NodeId, NodeSpec};

    use super::super::FrontendStats;
    use super::*;

    fn running(name: &str, is_ready: bool) -> ScrapedNode {
        let spec = NodeSpec {
            id: NodeId(1),
            name: name.to_owned(),
            region: "local".to_owned(),
            zone: "a".to_owned(),
            weight: 1,
            quic: String::new(),
            http: String::new(),
            machine: None,
        };
        let metrics = Metrics::new(&spec, &Arc::default(), &FrontendStats::default());
        metrics.health.ready.set(1);
        ScrapedNode {
            name: name.to_owned(),
            metrics: Some(Arc::new(metrics)),
            is_ready,
        }
    }

    fn failed(name: &str) -> ScrapedNode {
        ScrapedNode {
            name: name.to_owned(),
            metrics: None,
            is_ready: false,
        }
    }

    fn lines_with<'a>(text: &'a str, part: &str) -> Vec<&'a str> {
        text.lines().filter(|line| line.contains(part)).collect()
    }

    #[test]
    fn each_family_appears_once_with_the_series_of_all_nodes() {
        let nodes = [running("a", true), running("b", true)];
        let second = nodes[1].metrics.as_ref().unwrap();
        second.add_peers([&"a".to_owned()]);
        let text = encode(&nodes);

        let mut families = BTreeSet::new();
        let mut family = "";
        for line in text.strip_suffix("# EOF\n").unwrap().lines() {
            if let Some(declaration) = line.strip_prefix("# TYPE ") {
                family = declaration.split(' ').next().unwrap();
                assert!(families.insert(family), "{line}");
            } else if !line.starts_with("# HELP ") {
                assert!(line.starts_with(family), "{line}");
                let is_process = line.starts_with("quorate_process_");
                assert_eq!(line.matches("node=").count(), usize::from(!is_process));
            }
        }
        let own = second.text();
        assert_eq!(lines_with(&own, "# TYPE ").len(), families.len());
        let is_of_node = |line: &&str| !line.starts_with('#') && !line.contains("_process_");
        let series = own.lines().filter(is_of_node).count();
        assert_eq!(lines_with(&text, r#"{node="b""#).len(), series);
        assert!(text.contains("\nquorate_hints_pending{node=\"b\",peer=\"a\"} 0\n"));
        assert_eq!(lines_with(&text, "quorate_process_open_fds").len(), 3);
        assert_eq!(
            lines_with(&text, "# HELP quorate_ready "),
            lines_with(&own, "# HELP quorate_ready ")
        );
    }

    #[test]
    fn failed_and_stalled_nodes_are_not_ready() {
        let text = encode(&[failed("a"), running("b", true), running("c", false)]);
        let expected = [
            r#"quorate_ready{node="a"} 0"#,
            r#"quorate_ready{node="b"} 1"#,
            r#"quorate_ready{node="c"} 0"#,
        ];
        assert_eq!(lines_with(&text, "quorate_ready{"), expected);
        assert_eq!(lines_with(&text, r#"node="a""#).len(), 1);
    }

    #[test]
    fn node_name_is_escaped() {
        let text = encode(&[failed(r#"a"\"#)]);
        assert!(text.contains(r#"quorate_ready{node="a\"\\"} 0"#), "{text}");
    }

    #[tokio::test]
    async fn scrape_that_is_never_polled_again_does_not_block_others() {
        let encoder = MachineEncoder::start().unwrap();
        let mut hung = std::pin::pin!(encoder.text(vec![failed("a")]));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let _ = hung.as_mut().poll(&mut context);
        let text = encoder.text(vec![failed("b")]).await.unwrap();
        assert!(text.contains(r#"quorate_ready{node="b"} 0"#));
    }
}
