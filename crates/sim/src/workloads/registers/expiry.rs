//! Checks the expiry times of registers.
//!
//! Clocks stay within the allowed skew, except for those that jump by an hour or a year. Once any
//! clock has jumped, expiry times are not checked until the faults end. All other checks still
//! apply, and expired values must be gone after convergence.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{KeyContent, KeyResponse, Message, Request, RequestId, Response};

use crate::clients::SKEW_US;
use crate::formats::unwrap_response;
use crate::history::{Kind, Operation, Outcome};
use crate::workloads::{has_definitely_expired, response_age_ms};
use crate::world::World;
use crate::world::actors::{Checker, Observation};
use crate::world::host::EPOCH_MS;
use crate::world::rpc::{NodeResponse, OWN_CALLERS};

#[derive(Default)]
pub(crate) struct ExpiryChecker {
    /// The expiry times returned with each value.
    expiries: BTreeMap<u64, BTreeSet<Option<u64>>>,
    /// The time at which each write was forwarded, by forwarding node and request id.
    forwarded_writes: BTreeMap<(usize, RequestId), u64>,
}

impl Checker for ExpiryChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Sent { from, to, message } => match message {
                Message::Request(id, _, Request::Write(_)) => {
                    self.forwarded_writes.insert((from, *id), world.now);
                }
                Message::Response(id, response) => {
                    let since = self.forwarded_writes.remove(&(to, *id));
                    self.check_expiries(world, from, response, response_age_ms(world, since));
                }
                _ => {}
            },
            Observation::Responded(responded, _) if responded.caller >= OWN_CALLERS => {
                self.check_client_expiries(world, responded);
            }
            _ => {}
        }
    }
}

impl ExpiryChecker {
    /// Checks the expiry times in a client response. A forwarded request is served by another node,
    /// so its response may have been delayed.
    pub(super) fn check_client_expiries(&mut self, world: &mut World, responded: &NodeResponse) {
        let late_ms =
            world.faults.message_delay_ms_max() + response_age_ms(world, responded.written_at);
        self.check_expiries(world, responded.node, &responded.response, late_ms);
    }

    /// Checks that no response returns a value that has expired according to every clock. `late_ms`
    /// is the maximum age of the response.
    fn check_expiries(&mut self, world: &mut World, i: usize, response: &Response, late_ms: u64) {
        let inner = unwrap_response(response);
        let Response::Keys(keys) = inner.as_ref().unwrap_or(response) else {
            return;
        };
        let now_ms = EPOCH_MS + world.now / 1_000;
        let siblings = keys.iter().filter_map(|key| match key {
            KeyResponse::Found(KeyContent::Values { siblings, .. }) => Some(siblings),
            _ => None,
        });
        for shown in siblings.flatten() {
            let text = std::str::from_utf8(&shown.value.data).unwrap_or_default();
            let Ok(value) = text.parse::<u64>() else {
                continue;
            };
            let expiries = self.expiries.entry(value).or_default();
            expiries.insert(shown.expires_ms);
            if has_definitely_expired(world, shown.expires_ms, late_ms) {
                world.violations.push(format!(
                    "node {i} showed value {value} at {now_ms}, but it expired at {:?}",
                    shown.expires_ms
                ));
            }
        }
    }

    /// Checks that each expiry time matches the requested TTL within the allowed clock skew,
    /// skipping keys whose expiry times clients have changed. Then computes when each value may
    /// disappear.
    pub(super) fn check_ttls(&self, world: &mut World, history: &mut [Operation], n: usize) {
        let changes: Vec<Operation> = history
            .iter()
            .filter(|op| op.expire.is_some())
            .cloned()
            .collect();
        for op in history.iter() {
            if changes.iter().any(|change| change.key == op.key) {
                continue;
            }
            let Some(expiries) = self.expiries.get(&op.id) else {
                continue;
            };
            if expiries.len() > 1 {
                world.violations.push(format!(
                    "value {} was shown with different expiry times: {expiries:?}",
                    op.id
                ));
            }
            let expiry = expiries.first().copied().flatten();
            let expiry_us = expiry.map(|ms| ms.saturating_sub(EPOCH_MS) * 1_000);
            let is_right = match (expiry_us, op.ttl_us) {
                (None, None) => true,
                (Some(_), Some(_)) if !world.fault_log.clocks_jumped.is_empty() => true,
                (Some(expiry), Some(ttl)) => {
                    let latest = match op.outcome {
                        Outcome::Ok => op.end,
                        _ => u64::MAX / 2,
                    };
                    op.start + ttl <= expiry + SKEW_US && expiry <= latest + ttl + SKEW_US
                }
                _ => false,
            };
            if !is_right {
                world.violations.push(format!(
                    "put {} had a TTL of {:?} us from {}, but its expiry time is {expiry_us:?}",
                    op.id, op.ttl_us, op.start
                ));
            }
        }
        // If a disk has lost data, it may have lost the last expiry time.
        let no_data_loss = world.has_kept_all_data();
        let puts: Vec<Operation> = if changes.is_empty() {
            Vec::new()
        } else {
            history
                .iter()
                .filter(|op| op.kind == Kind::Put)
                .cloned()
                .collect()
        };
        for put in history.iter_mut().filter(|op| op.kind == Kind::Put) {
            let mut ends = expiry_window(put, &changes, no_data_loss);
            let unaware = puts.iter().filter(|other| {
                let mut extensions = changes
                    .iter()
                    .filter(|change| change.key == other.key)
                    .filter(|change| change.outcome == Outcome::Ok);
                !world.scope.is_calm
                    && extensions.any(|extension| {
                        world.scope.reads_may_fail || other.strict.1 + extension.strict.0 <= n
                    })
            });
            if let Some(at) = first_put_after_expiry(put, unaware) {
                let (absent, hidden) = ends.unwrap_or((u64::MAX, u64::MAX));
                ends = Some((absent.min(at), hidden));
            }
            // After a clock jump, allow any expiry time. A wrong clock may have expired the value
            // before its TTL was extended.
            let jumped = !world.fault_log.clocks_jumped.is_empty() && ends.or(put.ends).is_some();
            put.ends = if jumped { Some((0, u64::MAX)) } else { ends };
        }
    }
}

/// Returns when a put's value may first be absent and when it must be hidden, as in
/// [`Operation::ends`], given these expiry changes. `no_data_loss` is true if no disk lost data.
fn expiry_window(put: &Operation, changes: &[Operation], no_data_loss: bool) -> Option<(u64, u64)> {
    let (mut absent, mut hidden) = put.ends.unwrap_or((u64::MAX, u64::MAX));
    let is_later = |change: &Operation| change.outcome != Outcome::Ok || change.end > put.start;
    let changes = changes
        .iter()
        .filter(|c| c.key == put.key && is_later(c))
        .filter_map(|change| Some((change, change.expire?)));
    // An update that shortens the expiry time takes precedence over concurrent extensions.
    let mut expiries = changes.clone();
    let is_shortened = expiries.any(|(_, expire)| !expire.extend_only && expire.ttl_us.is_some());
    for (change, expire) in changes {
        let ttl = expire.ttl_us;
        let earliest = ttl.map_or(u64::MAX, |ttl| (change.start + ttl).saturating_sub(SKEW_US));
        let latest = ttl.map_or(u64::MAX, |ttl| change.end + ttl + SKEW_US);
        let is_done = change.outcome == Outcome::Ok;
        hidden = hidden.max(if is_done { latest } else { u64::MAX });
        let showed = matches!(&change.kind, Kind::Get(values) if values.contains(&put.id));
        if is_shortened && !expire.extend_only {
            absent = absent.min(earliest);
        } else if !is_shortened && is_done && showed && no_data_loss && change.end < absent {
            // The value was definitely extended before any clock considered it expired.
            absent = absent.max(earliest);
        }
    }
    (absent < u64::MAX || hidden < u64::MAX).then_some((absent, hidden))
}

/// Returns the earliest time at which a put in `unaware` may have treated the value of `put` as
/// expired and removed it. The reads of these puts failed or used too small a quorum, so they may
/// have missed a TTL extension. The guarantees page documents this exception.
fn first_put_after_expiry<'a>(
    put: &Operation,
    unaware: impl Iterator<Item = &'a Operation>,
) -> Option<u64> {
    let (expiry, _) = put.ends?;
    unaware
        .filter(|other| other.key == put.key && other.id != put.id && other.may_have_written())
        .filter(|other| other.outcome != Outcome::Ok || other.end >= expiry)
        .map(|other| other.start.max(expiry))
        .min()
}
