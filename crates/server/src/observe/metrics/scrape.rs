//! Merges and encodes the metrics of the nodes that serve an address.

use std::collections::BTreeMap;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::{fmt, io};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text, text};
use prometheus_client::metrics::gauge::ConstGauge;
use quorate_gateway::MetricsFormat;
use quorate_protocol::Rejection;
use tokio::sync::oneshot;

use super::registry::{Registry, Series};
use super::{Metrics, process};

/// The maximum number of waiting scrapes per node. Further ones are rejected, so that a flood of
/// scrapes cannot build up work.
const WAITING_PER_NODE_MAX: usize = 8;

/// The registries of one scrape, each with the value of its `node` label, if it gets one.
#[derive(Debug, Default)]
pub(crate) struct Scrape(Vec<(Option<String>, Registry)>);

impl Scrape {
    /// Adds a node. It has no `metrics` if it has failed, hangs or has not started yet, because
    /// their values would be stale.
    pub(crate) fn add_node(
        &mut self,
        label: Option<&str>,
        metrics: Option<&Metrics>,
        is_ready: bool,
    ) {
        let mut registry = metrics.map_or_default(|metrics| metrics.registry.clone());
        // The node cannot update this gauge itself, because it must also show a stall.
        let help = "1 if the node is ready to serve quorum requests in its region";
        registry.register("ready", help, ConstGauge::new(i64::from(is_ready)));
        self.add(label, registry);
    }

    pub(super) fn add(&mut self, label: Option<&str>, registry: Registry) {
        self.0.push((label.map(str::to_owned), registry));
    }

    /// Encodes the added metrics, and those of the process.
    pub(crate) fn encode(mut self, format: MetricsFormat) -> String {
        // These have no `node` label, so that a sum counts the process once.
        self.add(None, process::registry());
        let mut registry = prometheus_client::registry::Registry::with_prefix("quorate");
        registry.register_collector(Box::new(self));
        let mut encoded = String::new();
        let result = match format {
            MetricsFormat::OpenMetrics => text::encode(&mut encoded, &registry),
            MetricsFormat::Prometheus => prometheus_text::encode(&mut encoded, &registry),
        };
        result.expect("writing to memory succeeds");
        encoded
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut families: BTreeMap<(&str, &str), Vec<Series>> = BTreeMap::new();
        for (node, registry) in &self.0 {
            for entry in &registry.entries {
                for mut series in entry.metric.clone().series() {
                    if let Some(node) = node {
                        series.labels.insert(0, ("node", node.clone()));
                    }
                    let family = families.entry((entry.name, entry.help)).or_default();
                    family.push(series);
                }
            }
        }
        for ((name, help), all_series) in families {
            let kind = all_series[0].value.metric_type();
            let mut family = encoder.encode_descriptor(name, &format!("{help}."), None, kind)?;
            for series in all_series {
                series.value.encode(family.encode_family(&series.labels)?)?;
            }
        }
        Ok(())
    }
}

type Job = (Scrape, MetricsFormat, oneshot::Sender<String>);

/// Encodes one scrape at a time on its own thread, because the text of a large machine has
/// megabytes. The thread exits when the encoder is dropped.
///
/// A semaphore in front of the nodes' blocking pools would not do: a node that hangs while it waits
/// for a permit is still given one, and would block the scrapes of all others.
#[derive(Clone, Debug)]
pub(crate) struct ScrapeEncoder(SyncSender<Job>);

impl ScrapeEncoder {
    /// Starts the thread for a process with this many nodes.
    pub(crate) fn start(nodes: usize) -> io::Result<ScrapeEncoder> {
        let (sender, jobs) = sync_channel::<Job>(WAITING_PER_NODE_MAX * nodes);
        std::thread::Builder::new()
            .name("metrics".to_owned())
            .spawn(move || {
                for (scrape, format, response_to) in jobs {
                    if !response_to.is_closed() {
                        let _ = response_to.send(scrape.encode(format));
                    }
                }
            })?;
        Ok(ScrapeEncoder(sender))
    }

    /// # Errors
    ///
    /// [`Rejection::Overloaded`] if too many scrapes are waiting.
    pub(crate) async fn encode(
        &self,
        scrape: Scrape,
        format: MetricsFormat,
    ) -> Result<String, Rejection> {
        let (response_to, response) = oneshot::channel();
        self.0
            .try_send((scrape, format, response_to))
            .map_err(|_| Rejection::Overloaded)?;
        response.await.map_err(|_| Rejection::Overloaded)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use quorate_gateway::MetricsFormat::{OpenMetrics, Prometheus};
    use quorate_ring::{NodeId, NodeSpec};

    use super::*;

    fn metrics() -> Metrics {
        let spec = NodeSpec {
            id: NodeId(1),
            name: "name".to_owned(),
            region: "local".to_owned(),
            zone: "a".to_owned(),
            weight: 1,
            quic: String::new(),
            http: String::new(),
            machine: None,
        };
        Metrics::new(&spec, &Arc::default(), &Arc::default())
    }

    /// Takes the label, the metrics and the readiness of each node.
    fn scrape(nodes: &[(Option<&str>, Option<&Metrics>, bool)]) -> Scrape {
        let mut scrape = Scrape::default();
        for (label, metrics, is_ready) in nodes {
            scrape.add_node(*label, *metrics, *is_ready);
        }
        scrape
    }

    fn failed(name: &str) -> Scrape {
        scrape(&[(Some(name), None, false)])
    }

    fn lines_with<'a>(text: &'a str, part: &str) -> Vec<&'a str> {
        text.lines().filter(|line| line.contains(part)).collect()
    }

    #[test]
    fn each_family_appears_once_with_the_series_of_all_nodes() {
        let first = metrics();
        let second = metrics();
        second.add_peers([&"a".to_owned()]);
        let nodes = [
            (Some("a"), Some(&first), true),
            (Some("b"), Some(&second), true),
        ];
        let text = scrape(&nodes).encode(OpenMetrics);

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
        let own = scrape(&[(None, Some(&second), true)]).encode(OpenMetrics);
        assert!(own.contains("\nquorate_ready 1\n") && !own.contains("node="));
        assert_eq!(lines_with(&own, "# TYPE ").len(), families.len());
        let is_of_node = |line: &&str| !line.starts_with('#') && !line.contains("_process_");
        let series = own.lines().filter(is_of_node).count();
        assert_eq!(lines_with(&text, r#"node="b""#).len(), series);
        assert!(text.contains("\nquorate_hints_pending{node=\"b\",peer=\"a\"} 0\n"));
        assert_eq!(lines_with(&text, "quorate_process_open_fds").len(), 3);
        assert_eq!(
            lines_with(&text, "# HELP quorate_ready "),
            lines_with(&own, "# HELP quorate_ready ")
        );
    }

    #[test]
    fn failed_and_stalled_nodes_are_not_ready() {
        let metrics = metrics();
        let nodes = [
            (Some("a"), None, false),
            (Some("b"), Some(&metrics), true),
            (Some("c"), Some(&metrics), false),
        ];
        let text = scrape(&nodes).encode(OpenMetrics);
        let expected = [
            r#"quorate_ready{node="a"} 0"#,
            r#"quorate_ready{node="b"} 1"#,
            r#"quorate_ready{node="c"} 0"#,
        ];
        assert_eq!(lines_with(&text, "quorate_ready{"), expected);
        assert_eq!(lines_with(&text, r#"node="a""#).len(), 1);
    }

    #[test]
    fn prometheus_format_declares_full_names() {
        let text = scrape(&[(None, Some(&metrics()), true)]).encode(Prometheus);
        assert!(text.contains("# TYPE quorate_requests_total counter\n"));
        assert!(text.contains("# TYPE quorate_build_info gauge\n"));
        assert!(!text.contains("# EOF"));
    }

    #[test]
    fn node_name_is_escaped() {
        let text = failed(r#"a"\"#).encode(OpenMetrics);
        assert!(text.contains(r#"quorate_ready{node="a\"\\"} 0"#), "{text}");
    }

    #[tokio::test]
    async fn scrape_that_is_never_polled_again_does_not_block_others() {
        let encoder = ScrapeEncoder::start(1).unwrap();
        let mut hung = std::pin::pin!(encoder.encode(failed("a"), OpenMetrics));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let _ = hung.as_mut().poll(&mut context);
        let text = encoder.encode(failed("b"), OpenMetrics).await.unwrap();
        assert!(text.contains(r#"quorate_ready{node="b"} 0"#));
    }
}
