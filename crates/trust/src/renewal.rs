//! Renews the certificates of all nodes from a node that has the CA's key, shortly before they are
//! due.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_protocol::{Backoff, CertificateValidity};
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::Endpoint;
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::manager::load_ca;
use crate::{CertificateClient, unix_seconds};

/// The maximum interval between checks of a node, whose certificate or disk may have been replaced
/// in the meantime.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3_600);

/// The minimum and maximum pause before a failed renewal is retried. The pause doubles after each
/// failure.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 600_000);

/// The number of successive failures after which a warning is logged.
const WARN_AFTER_FAILURES: u32 = 4;

/// Schedules the renewal and the retries for one certificate.
pub(crate) struct RenewalSchedule {
    /// How early to renew, as a fraction (up to one tenth) of the time between the certificate's
    /// due time and its expiry. Renewing early avoids the renewal reminder in the log. The fraction
    /// is random, so that nodes with the CA's key do not all renew at the same time.
    early: f64,
    failures: u32,
}

impl RenewalSchedule {
    pub(crate) fn new() -> Self {
        RenewalSchedule {
            early: rand::rng().random_range(0.0..0.1),
            failures: 0,
        }
    }

    /// Records the result of an attempt. Returns the minimum pause before the next one, regardless
    /// of the certificate's validity.
    pub(crate) fn record_attempt(&mut self, succeeded: bool) -> Duration {
        self.failures = if succeeded { 0 } else { self.failures + 1 };
        BACKOFF.delay(self.failures.saturating_sub(1))
    }

    /// The time until the certificate should be renewed, but at most [`CHECK_INTERVAL_MAX`]. 0 if
    /// it is due.
    pub(crate) fn time_until_renewal(&self, times: &CertificateValidity) -> Duration {
        let renewal_window_s = times.until_s.saturating_sub(times.renew_s);
        // Renew at least one second early, because certificate times are rounded to whole seconds.
        let early = 1 + (renewal_window_s as f64 * self.early) as u64;
        let at = times.renew_s.saturating_sub(early);
        let now = unix_seconds(SystemTime::now());
        Duration::from_secs(at.saturating_sub(now)).min(CHECK_INTERVAL_MAX)
    }
}

/// Renews the certificates of these nodes until the sender of `members` is dropped. A node renews
/// its own certificate itself ([`CertificateManager`](crate::CertificateManager)).
///
/// `members` must be the nodes of the live layouts, with the addresses from those layouts. Gossiped
/// addresses are unsafe: an attacker who stole a node's key and certificate could announce any
/// address, and have the certificate renewed forever. Nodes that `endpoint` knows to be revoked are
/// skipped. `ca_dir` is the CA's directory.
pub async fn renew_all(
    node: String,
    ca_dir: PathBuf,
    endpoint: Endpoint,
    mut members: watch::Receiver<Vec<NodeSpec>>,
) {
    let mut next: BTreeMap<NodeId, (Instant, RenewalSchedule)> = BTreeMap::new();
    loop {
        let nodes = members.borrow_and_update().clone();
        next.retain(|id, _| nodes.iter().any(|spec| spec.id == *id));
        for spec in &nodes {
            let now = Instant::now();
            let (at, schedule) = next
                .entry(spec.id)
                .or_insert_with(|| (now, RenewalSchedule::new()));
            if *at > now {
                continue;
            }
            let found = renew_if_due(&ca_dir, &endpoint, spec, schedule).await;
            let mut pause = schedule.record_attempt(found.is_ok());
            match found {
                Ok(times) => pause = pause.max(schedule.time_until_renewal(&times)),
                // The first failures are not logged, because nodes are unreachable while a cluster
                // starts.
                Err(why) if schedule.failures == WARN_AFTER_FAILURES => tracing::warn!(
                    node,
                    peer = spec.name,
                    why,
                    "failed to check or renew node certificate, retrying; if the node's address \
                     changed, run `quorate cluster move`"
                ),
                Err(_) => {}
            }
            *at = Instant::now() + pause;
        }
        let soonest = next
            .values()
            .map(|(at, _)| *at)
            .min()
            .unwrap_or_else(|| Instant::now() + CHECK_INTERVAL_MAX);
        tokio::select! {
            () = tokio::time::sleep_until(soonest) => {}
            changed = members.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

/// Renews a node's certificate if it is due. Returns the validity of the node's current
/// certificate.
async fn renew_if_due(
    dir: &Path,
    endpoint: &Endpoint,
    spec: &NodeSpec,
    schedule: &RenewalSchedule,
) -> Result<CertificateValidity, String> {
    let authority = load_ca(dir.to_owned()).await?;
    let client = CertificateClient::with_ca(&authority)?;
    client.revoke(&endpoint.revocations());
    let found = client.fetch_validity(spec).await?;
    if !schedule.time_until_renewal(&found).is_zero() {
        return Ok(found);
    }
    let renewed = client.renew(spec, &authority, authority.lifetime()).await?;
    let until = renewed.format_expiry();
    tracing::info!(peer = spec.name, until, "renewed certificate");
    Ok(renewed)
}
