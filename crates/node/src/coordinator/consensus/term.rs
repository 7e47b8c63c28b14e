//! A proposer's term: a period during which one proposer knows the entire replicated log of a
//! vnode.
//!
//! Each `Accept` round merges the entries chosen by the previous round and proposes new ones. The
//! log therefore holds at most two rounds of entries, and a request waits at most two rounds.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{Ballot, BucketId, KeyChange, LogEntry, Phase, Proposal, RequestId};

use crate::time::Time;

/// How long an idle proposer waits before it announces a log truncation. Usually another request
/// arrives sooner, and its round carries the truncation.
const TRUNCATE_AFTER: Duration = Duration::from_millis(250);

/// The log size, in bytes, at which a round stops taking requests.
const LOG_BYTES_MAX: usize = 256 << 10;

/// A proposer's term: the period from a successful `Prepare` round during which it knows the
/// vnode's entire Paxos log.
#[derive(Debug)]
pub(super) struct Term {
    /// The term's first ballot, which identifies the term.
    id: Ballot,
    /// When the first ballot received a quorum of promises.
    began: Time,
    proposal: Proposal,
    /// The size of the log, in bytes.
    log_bytes: usize,
    /// The length of the log prefix that Paxos has chosen, in entries.
    chosen: usize,
    /// The requests whose responses wait for the next successful round, and for the one after it.
    waiting: [Vec<RequestId>; 2],
    /// The bucket generations that requests have used since the last successful round.
    used_buckets: BTreeSet<BucketId>,
    /// When to announce the last truncation to the acceptors. `None` if already announced.
    truncate_at: Option<Time>,
}

impl Term {
    /// Starts a term with the greatest proposal that the acceptors have returned for `ballot`. Its
    /// entries do not count as chosen (rule L8).
    pub(super) fn new(now: Time, ballot: Ballot, adopted: Proposal) -> Self {
        Term {
            id: ballot,
            began: now,
            log_bytes: adopted.bytes(),
            proposal: Proposal { ballot, ..adopted },
            chosen: 0,
            waiting: Default::default(),
            used_buckets: BTreeSet::new(),
            truncate_at: None,
        }
    }

    /// Continues the term under a new ballot, if no other proposer has had a proposal accepted in
    /// between (rule L3). `greatest` is the greatest proposal in the promises for that ballot.
    pub(super) fn try_continue_with_ballot(&mut self, ballot: Ballot, greatest: &Proposal) -> bool {
        let continues = greatest.ballot == self.proposal.ballot;
        if continues {
            self.proposal.ballot = ballot;
        }
        continues
    }

    pub(super) fn id(&self) -> Ballot {
        self.id
    }

    pub(super) fn began(&self) -> Time {
        self.began
    }

    pub(super) fn ballot(&self) -> Ballot {
        self.proposal.ballot
    }

    /// Returns the next sequence number, which is also the next fencing token (rule L14). It is
    /// never less than the wall-clock time, so that tokens keep increasing after a restore.
    pub(super) fn next_sequence(&self, now_ms: u64) -> u64 {
        (self.proposal.sequence + 1).max(now_ms * 1_000)
    }

    /// Returns the chosen log entries, which the next round merges into the records.
    pub(super) fn chosen(&self) -> &[LogEntry] {
        &self.proposal.log[..self.chosen]
    }

    /// Whether the log has entries that are not yet known to be chosen.
    pub(super) fn has_unchosen(&self) -> bool {
        self.chosen < self.proposal.log.len()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.log_bytes < LOG_BYTES_MAX
    }

    /// Allocates and returns the next sequence number. Appends a log entry unless `changes` is
    /// empty.
    pub(super) fn append(&mut self, changes: Vec<KeyChange>, now_ms: u64) -> u64 {
        self.proposal.sequence = self.next_sequence(now_ms);
        if !changes.is_empty() {
            let sizes = changes.iter().map(|c| c.key.len() + c.record.len());
            self.log_bytes += sizes.sum::<usize>();
            self.proposal.log.push(LogEntry { changes });
        }
        self.proposal.sequence
    }

    /// Holds back the response of a request until the next round succeeds (rule L7). A response
    /// that depends on entries that are not chosen yet also waits for the round that merges them.
    pub(super) fn defer_response(&mut self, request: RequestId, depends_on_unchosen: bool) {
        self.waiting[usize::from(depends_on_unchosen)].push(request);
    }

    /// Makes the next round confirm that this generation of a bucket is the latest (rule L7).
    pub(super) fn record_bucket_use(&mut self, bucket: BucketId) {
        self.used_buckets.insert(bucket);
    }

    /// The requests whose responses wait for a round.
    pub(super) fn waiting(&self) -> impl Iterator<Item = RequestId> {
        self.waiting.iter().flatten().copied()
    }

    /// Drops waiting requests that have completed.
    pub(super) fn retain_waiting(&mut self, is_alive: impl Fn(&RequestId) -> bool) {
        for waiting in &mut self.waiting {
            waiting.retain(&is_alive);
        }
    }

    /// Whether a round is needed now, even without further requests.
    pub(super) fn needs_round(&self, now: Time) -> bool {
        !self.proposal.log.is_empty()
            || self.waiting().next().is_some()
            || self.truncate_at.is_some_and(|at| at <= now)
    }

    /// When an idle term needs its next round.
    pub(super) fn wake_at(&self) -> Option<Time> {
        self.truncate_at
    }

    /// Builds the `Accept` message for the next round.
    pub(super) fn next_round(&mut self) -> Phase {
        self.truncate_at = None;
        Phase::Accept {
            proposal: self.proposal.clone(),
            chosen: self.chosen as u32,
            uses_reserve: false,
            buckets: self.used_buckets.iter().copied().collect(),
        }
    }

    /// Handles a successful round: previously chosen entries are now merged and leave the log (rule
    /// L9), and the rest become chosen. Returns the requests that can be completed.
    pub(super) fn on_accepted(&mut self, now: Time) -> Vec<RequestId> {
        if self.chosen > 0 {
            self.proposal.log.drain(..self.chosen);
            self.log_bytes = self.proposal.bytes();
            self.truncate_at = Some(now.after(TRUNCATE_AFTER));
        }
        self.chosen = self.proposal.log.len();
        self.used_buckets.clear();
        self.waiting.swap(0, 1);
        std::mem::take(&mut self.waiting[1])
    }
}
