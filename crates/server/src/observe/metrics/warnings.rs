//! The metrics behind the warnings of `quorate status`: the warnings that a node derives by itself,
//! and its own values for the alerts that compare nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use prometheus_client::metrics::gauge::Gauge;
use quorate_report::{LocalChecks, WarningCode};

use super::registry::{Family, Registry};
use super::table::{SetMetric, metrics, scraped};

type GaugeByTwoLabels = Family<Gauge, String, 2>;

metrics! {
    /// The results and inputs of health checks.
    Warnings {
        warning: GaugeByTwoLabels,
            "1 if the node's own state or layouts cause this warning of `quorate status`";
        cluster_setting: GaugeByTwoLabels,
            "Always 1; the labels hold a setting that must match on all nodes";
        secret_mismatch_peers: Gauge, "Reachable peers with a different cluster secret";
    }
}

impl Warnings {
    pub(super) fn new(registry: &mut Registry) -> Warnings {
        // Read the clock during the scrape, so that it is comparable with the scrape's timestamp.
        scraped!(registry, {
            clock_timestamp_seconds: Gauge = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs()),
                "Uncorrected system time at the scrape, in seconds since the Unix epoch";
        });
        let metrics = Warnings::register(registry);
        metrics.update_warnings(&BTreeSet::new());
        metrics
    }

    /// Sets the series of the `active` codes to 1, and those of all other exported codes to 0.
    pub(crate) fn update_warnings(&self, active: &BTreeSet<WarningCode>) {
        for code in LocalChecks::codes() {
            let labels = [
                ("code", code.to_string()),
                ("severity", code.severity().to_string()),
            ];
            let gauge = self.warning.get_or_create(&labels);
            gauge.report(active.contains(&code));
        }
    }

    /// Exports the settings. They change only with a restart, so no series becomes stale.
    pub(crate) fn update_settings(&self, settings: &BTreeMap<String, String>) {
        for (setting, value) in settings {
            let labels = [("setting", setting.clone()), ("value", value.clone())];
            self.cluster_setting.get_or_create(&labels).set(1);
        }
    }
}
