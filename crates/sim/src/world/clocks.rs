//! Clocks: the time of day that nodes get, and checks of expiry times.
//!
//! Clocks differ by no more than the allowed skew, except for clocks that jump by an hour or a
//! year. After any clock has jumped, the expiry times of values are not checked while faults
//! happen. But all other checks are made, and after convergence expired values must be gone.

use quorate_crdt::{lww, redis};
use quorate_protocol::CLOCK_OFF_MAX;

use super::requests::plain;
use super::*;
use crate::history::Outcome;

/// The time of day when a run begins, in milliseconds since the Unix epoch.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// How far a clock may jump, in milliseconds: an hour or a year.
pub(super) const JUMPS_MS: [i64; 4] = [HOUR_MS, -HOUR_MS, 8_760 * HOUR_MS, -8_760 * HOUR_MS];
const HOUR_MS: i64 = 3_600_000;

/// The time in which all nodes notice a jump, a cut or a restart, in microseconds.
const NOTICE_US: u64 = 4_000_000;

impl World {
    /// The time of day according to a node's clock, in milliseconds since the Unix epoch.
    pub(super) fn clock_ms(&self, i: usize) -> u64 {
        let host = &self.hosts[i];
        (EPOCH_MS + self.now / 1_000).saturating_add_signed(host.offset_ms + host.jump_ms)
    }

    /// Gives a node its host statistics and the time of day.
    pub(super) fn send_host_stats(&mut self, i: usize) {
        if self.hosts[i].paused {
            return;
        }
        let host_stats = HostStats {
            disk_free_bytes: Some(self.disk_free_bytes(i)),
            disk_reserve_bytes: injection::DISK_RESERVE_BYTES,
            is_saturated: self.has_backlog(i),
            reads_hang: self.reads_hang(i),
            clock_ms: self.clock_ms(i),
            ..HostStats::default()
        };
        self.input(i, Input::HostStats(Box::new(host_stats)));
        // Deferred background work must be safe under all other faults.
        let is_overloaded =
            self.hosts[i].seed[1].is_multiple_of(8) && !self.is_calm && !self.healing;
        if let Some(node) = self.hosts[i]
            .node
            .as_mut()
            .filter(|_| is_overloaded && !self.profile.overload)
        {
            node.note_overload();
        }
        if let Some(symptom) = self.hosts[i].node.as_ref().and_then(Node::symptom) {
            *self.counts.entry(symptom.text()).or_default() += 1;
        }
    }

    pub(super) fn send_host_stats_to_all(&mut self) {
        self.schedule(HOST_STATS_US, Event::HostStats);
        for i in 0..self.hosts.len() {
            self.send_host_stats(i);
        }
    }

    /// Whether an expiry time may have passed according to any clock.
    pub(super) fn may_have_expired(&self, expires_ms: u64) -> bool {
        let now_ms = EPOCH_MS + self.now / 1_000;
        !self.clocks_jumped.is_empty() || expires_ms <= now_ms + SKEW_US / 1_000
    }

    /// Checks that no node sends a timestamp from the future, which would win over later
    /// acknowledged writes. This is not checked if several clocks jumped, because their nodes may
    /// have considered each other's clocks right.
    pub(super) fn check_timestamps(&mut self, from: usize, message: &Message) {
        let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = message else {
            return;
        };
        if self.clocks_jumped.len() != 1 {
            return;
        }
        let limit_ms = EPOCH_MS + self.now / 1_000 + CLOCK_OFF_MAX.as_millis() as u64;
        for change in &merge.changes {
            let record = Record::decode(&change.record).unwrap_or_default();
            let timestamp_ms = match lww::latest(&record) {
                Ok(latest) => latest.map_or(0, |latest| latest.timestamp.ms),
                Err(_) => redis::latest_epoch_ms(&record).unwrap_or(0),
            };
            if timestamp_ms > limit_ms {
                self.violations.push(format!(
                    "node {from} sent a write whose timestamp is from a wrong clock"
                ));
            }
        }
    }

    /// One round of [`Focus::WrongRegion`]. The clocks of a region jump together. The region is cut
    /// off, and some of its nodes crash. Then only an outvoted minority may refuse to store times,
    /// and it must. After the correction, no node may refuse.
    pub(super) fn run_wrong_region(&mut self) {
        self.run_for(NOTICE_US);
        self.check_clock_faults("all clocks are right", |_| Some(false));
        let is_wrong = self.one_region();
        let wrong = Vec::from_iter((0..is_wrong.len()).filter(|i| is_wrong[*i]));
        let jump_ms = JUMPS_MS[self.rng.random_range(0..JUMPS_MS.len())];
        for i in &wrong {
            self.set_jump(*i, jump_ms);
        }
        self.run_for(NOTICE_US);
        self.network.split(&is_wrong);
        let mut has_crashed = false;
        for i in &wrong {
            if self.rng.random_bool(0.5) {
                has_crashed = true;
                self.crash(*i, true);
                self.start(*i);
            }
        }
        self.run_for(NOTICE_US);
        let is_minority = |i: usize| {
            let side = is_wrong
                .iter()
                .filter(|other| **other == is_wrong[i])
                .count();
            // A half was a minority if one of its nodes went down before the cut was noticed.
            let is_open = is_wrong[i] && has_crashed && 2 * side == is_wrong.len();
            (!is_open).then_some(2 * side < is_wrong.len())
        };
        self.check_clock_faults("the regions disagree and are cut apart", is_minority);
        for i in &wrong {
            self.set_jump(*i, 0);
        }
        self.network.heal();
    }

    /// Checks which nodes refuse to store times. `must_refuse` returns `None` if both are right.
    fn check_clock_faults(&mut self, when: &str, must_refuse: impl Fn(usize) -> Option<bool>) {
        for (i, host) in self.hosts.iter().enumerate() {
            let fault = host
                .node
                .as_ref()
                .and_then(|node| node.inspect().clock_fault());
            if must_refuse(i).is_some_and(|must| must != fault.is_some()) {
                self.violations.push(format!(
                    "{when}, but node {i} has the clock fault {fault:?}"
                ));
            }
        }
    }

    /// Makes a node's clock wrong by so many milliseconds, or right with 0.
    pub(super) fn set_jump(&mut self, i: usize, jump_ms: i64) {
        self.hosts[i].jump_ms = jump_ms;
        if jump_ms != 0 {
            self.clocks_jumped.insert(i);
        }
        self.send_host_stats(i);
    }

    /// Whether this expiry time had passed according to every clock `late_ms` ago. Also false if a
    /// clock may be wrong.
    pub(super) fn is_long_over(&self, expires_ms: Option<u64>, late_ms: u64) -> bool {
        let now_ms = EPOCH_MS + self.now / 1_000;
        let jumped = !self.clocks_jumped.is_empty() && self.now < self.clocks_right_from;
        expires_ms.is_some_and(|e| e + SKEW_US / 1_000 + late_ms < now_ms) && !jumped
    }

    /// Whether no disk lost data that it had acknowledged.
    pub(super) fn keeps_all_data(&self) -> bool {
        !self.faults.os_durability
            && self.lost_disks.is_empty()
            && self.losses.is_empty()
            && self.disaster.is_none()
    }

    /// The maximum age of what an answer shows, if it answers a write from this time: it shows what
    /// the key had when the write was made, although the write may wait for other replicas.
    pub(super) fn age_ms(&self, written_at: Option<u64>) -> u64 {
        written_at.map_or(0, |at| (self.now - at) / 1_000 + 1)
    }

    /// Checks the expiry times in an answer to a client. If the request was forwarded, another node
    /// made the answer, and the answer may have taken long to arrive.
    pub(super) fn check_client_expiries(&mut self, answered: &NodeAnswer) {
        let late_ms = self.faults.late_ms() + self.age_ms(answered.written_at);
        self.check_expiries(answered.node, &answered.answer, late_ms);
    }

    /// Checks that no answer shows a value that has expired according to every clock. `late_ms` is
    /// the maximum age of the answer.
    pub(super) fn check_expiries(&mut self, i: usize, answer: &Answer, late_ms: u64) {
        let inner = plain(answer);
        let Answer::Keys(keys) = inner.as_ref().unwrap_or(answer) else {
            return;
        };
        let now_ms = EPOCH_MS + self.now / 1_000;
        let siblings = keys.iter().filter_map(|key| match key {
            KeyAnswer::Found(KeyContent::Values { siblings, .. }) => Some(siblings),
            _ => None,
        });
        for shown in siblings.flatten() {
            let text = std::str::from_utf8(&shown.value.data).unwrap_or_default();
            let Ok(value) = text.parse::<u64>() else {
                continue;
            };
            let expiries = self.expiries.entry(value).or_default();
            expiries.insert(shown.expires_ms);
            if self.is_long_over(shown.expires_ms, late_ms) {
                self.violations.push(format!(
                    "node {i} showed value {value} at {now_ms}, but it expired at {:?}",
                    shown.expires_ms
                ));
            }
        }
    }

    /// Checks that each expiry time matches the TTL that the client asked for, within the allowed
    /// clock skew. Then finds out when each value may be gone. Keys whose expiry times clients have
    /// changed are left out of the check.
    pub(super) fn check_lifetimes(&mut self) {
        let changes = self.history.iter().filter(|op| op.expire.is_some());
        let changes: Vec<Operation> = changes.cloned().collect();
        for op in &mut self.history {
            if changes.iter().any(|change| change.key == op.key) {
                continue;
            }
            let Some(expiries) = self.expiries.get(&op.id) else {
                continue;
            };
            if expiries.len() > 1 {
                self.violations.push(format!(
                    "value {} was shown with different expiry times: {expiries:?}",
                    op.id
                ));
            }
            let expiry = expiries.first().copied().flatten();
            let expiry_us = expiry.map(|ms| ms.saturating_sub(EPOCH_MS) * 1_000);
            let is_right = match (expiry_us, op.ttl_us) {
                (None, None) => true,
                (Some(_), Some(_)) if !self.clocks_jumped.is_empty() => true,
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
                self.violations.push(format!(
                    "put {} had a TTL of {:?} us from {}, but its expiry time is {expiry_us:?}",
                    op.id, op.ttl_us, op.start
                ));
            }
        }
        // If a disk has lost data, it may have lost the last expiry time.
        let (is_kept, n) = (self.keeps_all_data(), self.n());
        let puts = self.history.iter().filter(|op| op.kind == Kind::Put);
        let puts: Vec<Operation> = puts.filter(|_| !changes.is_empty()).cloned().collect();
        for put in self.history.iter_mut().filter(|op| op.kind == Kind::Put) {
            let mut ends = ends_after(put, &changes, is_kept);
            let unaware = puts.iter().filter(|other| {
                let extensions = changes.iter().filter(|change| change.key == other.key);
                let mut extensions = extensions.filter(|change| change.outcome == Outcome::Ok);
                !self.is_calm
                    && extensions
                        .any(|one| self.reads_may_fail || other.strict.1 + one.strict.0 <= n)
            });
            if let Some(at) = first_put_after_expiry(put, unaware) {
                let (absent, hidden) = ends.unwrap_or((u64::MAX, u64::MAX));
                ends = Some((absent.min(at), hidden));
            }
            // A wrong clock may have ended the value before it was extended.
            let jumped = !self.clocks_jumped.is_empty() && ends.or(put.ends).is_some();
            put.ends = if jumped { Some((0, u64::MAX)) } else { ends };
        }
    }
}

/// When the value of a put may be gone and when it must be hidden, as in [`Operation::ends`], if
/// clients have made these changes of expiry times. `is_kept` says whether no disk lost data.
fn ends_after(put: &Operation, changes: &[Operation], is_kept: bool) -> Option<(u64, u64)> {
    let (mut absent, mut hidden) = put.ends.unwrap_or((u64::MAX, u64::MAX));
    let is_later = |change: &Operation| change.outcome != Outcome::Ok || change.end > put.start;
    let changes = changes.iter().filter(|c| c.key == put.key && is_later(c));
    let changes = changes.filter_map(|change| Some((change, change.expire?)));
    // A shortening counts before all extensions at the same time.
    let mut asked = changes.clone();
    let is_shortened = asked.any(|(_, expire)| !expire.only_later && expire.ttl_us.is_some());
    for (change, expire) in changes {
        let ttl = expire.ttl_us;
        let earliest = ttl.map_or(u64::MAX, |ttl| (change.start + ttl).saturating_sub(SKEW_US));
        let latest = ttl.map_or(u64::MAX, |ttl| change.end + ttl + SKEW_US);
        let is_done = change.outcome == Outcome::Ok;
        hidden = hidden.max(if is_done { latest } else { u64::MAX });
        let showed = matches!(&change.kind, Kind::Get(values) if values.contains(&put.id));
        if is_shortened && !expire.only_later {
            absent = absent.min(earliest);
        } else if !is_shortened && is_done && showed && is_kept && change.end < absent {
            // The value was extended for certain, before it had expired according to any clock.
            absent = absent.max(earliest);
        }
    }
    (absent < u64::MAX || hidden < u64::MAX).then_some((absent, hidden))
}

/// When one of the `unaware` puts may first have removed the value of `put` as expired. Their reads
/// may have missed an extension, because they failed or their quorums were too small. The page of
/// guarantees lists this exception.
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
