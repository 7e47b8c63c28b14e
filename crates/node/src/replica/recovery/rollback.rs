//! Detects whether this node's disk was rolled back to an earlier state (rule R2).
//!
//! A directory that was restored from a copy looks cleanly closed. But every commit that changes
//! data has a number, and the other nodes remember the latest number that each node has reported.
//! If a node starts with fewer commits than another node remembers, it has lost state. All its
//! vnodes must then recover (see `context::completeness`). After a loss, commit numbers continue
//! above the highest number that is remembered, so that each loss is found only once.
//!
//! A node reports its number to its *witnesses* once a second, and to all nodes when they connect
//! and when a layout retires. After a start, a node is *unverified* until half of its witnesses and
//! half of all other nodes, rounded up, have reported what they remember of it. If it had to wait
//! for all of them, it could not respond to reads while one is down.
//!
//! A receiver adds reports to its next commit of data, or else commits them together.
//!
//! A region that is cut off cannot reach half of all nodes. There, these halves within the
//! region are enough for a node to respond to reads, once every node reachable has responded and a
//! second has passed. The node still does not vote on missing values. If it has lost state after
//! all, its votes could make other nodes delete values that only this node lacks.
//!
//! A verified node stays verified until its next start.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_protocol::{CommitReport, LifecycleState};
use quorate_ring::NodeId;
use quorate_storage::{Batch, CommitSeq, Storage, StorageError};
use rand::RngCore;

use crate::replica::Replica;
use crate::replica::rows::meta::{self, PeerCommitState};
use crate::small_map::SmallMap;
use crate::time::Time;

/// How long a report waits for a commit. With the second between two reports and the sync, this
/// must stay below the two seconds from which a rollback is detected.
const STORE_WITHIN: Duration = Duration::from_millis(500);

/// The other nodes that may remember this one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct VerifierSet {
    /// The nodes of the oldest live layout on other machines.
    pub(crate) members: BTreeSet<NodeId>,
    /// The nodes that get a report each second. Empty if all members do.
    pub(crate) witnesses: BTreeSet<NodeId>,
    /// All nodes of this node's region.
    pub(crate) near: BTreeSet<NodeId>,
}

/// The numbers of this node's commits, and what this node remembers of the commits of other nodes.
/// Also the nodes that have reported what they remember of this node's commits.
#[derive(Debug)]
pub(crate) struct RollbackDetector {
    /// A random number that identifies this start.
    open: u128,
    /// The number of the last commit that was on disk at this start. After a loss was found, the
    /// number above which new commits continue.
    base: u64,
    /// The number of the last commit.
    last: u64,
    /// The number of the last commit that is durable enough to be acknowledged.
    durable: u64,
    /// Commits that are not durable yet, in ascending order.
    not_durable: VecDeque<(CommitSeq, u64)>,
    /// How often this node has lost state.
    losses: u64,
    /// The nodes that are asked what they remember. `None` if no node is asked.
    verifiers: Option<VerifierSet>,
    /// The nodes that have reported what they remember.
    responders: BTreeSet<NodeId>,
    /// See [`RollbackDetector::state`]. It never falls, because nodes that join later know nothing
    /// about the time before.
    state: LifecycleState,
    peer_commits: SmallMap<NodeId, PeerCommitState>,
    /// The nodes whose latest reports are not committed yet.
    unstored: BTreeSet<NodeId>,
    store_at: Option<Time>,
}

impl RollbackDetector {
    pub(crate) fn load(
        storage: &dyn Storage,
        rng: &mut impl RngCore,
    ) -> Result<RollbackDetector, StorageError> {
        let (commits, losses) = (meta::last_commit(storage)?, meta::losses(storage)?);
        let peer_commits = meta::peer_commits(storage)?;
        Ok(RollbackDetector {
            open: (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64()),
            base: commits,
            last: commits,
            durable: commits,
            not_durable: VecDeque::new(),
            losses,
            verifiers: None,
            responders: BTreeSet::new(),
            state: LifecycleState::Active,
            peer_commits,
            unstored: BTreeSet::new(),
            store_at: None,
        })
    }

    /// Gives the next commit its number.
    pub(crate) fn number_commit(&mut self, batch: &mut Batch) {
        self.last += 1;
        meta::put_last_commit(self.last, batch);
        self.add_reports(batch);
    }

    /// Adds the reports that are not committed yet.
    fn add_reports(&mut self, batch: &mut Batch) {
        self.store_at = None;
        while let Some(node) = self.unstored.pop_first() {
            meta::put_peer_commits(node, self.peer_commits[&node], batch);
        }
    }

    /// Notes the sequence number of the last commit, to learn when it is durable.
    pub(crate) fn committed(&mut self, seq: CommitSeq) {
        self.not_durable.push_back((seq, self.last));
    }

    /// Records that everything up to this commit is durable enough to be acknowledged.
    pub(crate) fn advance(&mut self, written: CommitSeq) {
        while let Some((seq, number)) = self.not_durable.front()
            && *seq <= written
        {
            self.durable = *number;
            self.not_durable.pop_front();
        }
    }

    /// This node's report about its commits. The caller fills in the fields that are 0.
    pub(crate) fn commit_report(&self) -> CommitReport {
        CommitReport {
            open: self.open,
            base: self.base,
            number: self.durable,
            layouts: 0,
            clock_ms: 0,
            secret: 0,
            full: None,
            health: None,
            disconnects: 0,
            is_outvoted: false,
        }
    }

    /// The highest commit number that this node remembers of another node.
    pub(crate) fn known_of(&self, node: NodeId) -> u64 {
        let known = self.peer_commits.get(&node);
        known.map_or(0, |k| k.before.max(k.number))
    }

    /// The number that identifies the last start of another node. 0 for this node itself, and for a
    /// node that has not reported yet.
    pub(crate) fn start_of(&self, node: NodeId) -> u128 {
        self.peer_commits.get(&node).map_or(0, |known| known.open)
    }

    /// How often this node has lost state.
    pub(crate) fn losses(&self) -> u64 {
        self.losses
    }

    /// Takes another node's report about its commits. Returns the highest number that this node
    /// remembers from earlier starts of the other node.
    pub(crate) fn witness(&mut self, now: Time, node: NodeId, report: &CommitReport) -> u64 {
        let known = self.peer_commits.entry(node).or_default();
        let was = *known;
        if known.open != report.open {
            known.before = known.before.max(known.number);
            known.open = report.open;
            known.number = 0;
        }
        known.number = known.number.max(report.number);
        if *known != was {
            self.unstored.insert(node);
            self.store_at.get_or_insert(now.after(STORE_WITHIN));
        }
        known.before
    }

    /// Compares this node's commits with the highest number that another node remembers from
    /// earlier starts. If this node started with fewer commits, it has lost state. Then this
    /// function returns true, and the caller must record the loss.
    pub(crate) fn check_for_loss(&mut self, by: NodeId, before: u64) -> bool {
        self.responders.insert(by);
        self.verify(true);
        before > self.base
    }

    /// Notes a loss of state. Commit numbers continue above `before`.
    pub(crate) fn record_loss(&mut self, before: u64, batch: &mut Batch) {
        self.losses += 1;
        meta::put_losses(self.losses, batch);
        self.last = self.last.max(before);
        self.base = self.last;
        // Without this row, the same loss would be found again after a restart.
        meta::put_last_commit(self.last, batch);
    }

    /// Sets the nodes that are asked what they remember of this node.
    pub(crate) fn set_verifiers(&mut self, verifiers: VerifierSet) {
        if self.verifiers.is_none() {
            self.state = LifecycleState::Verifying;
        }
        self.verifiers = Some(verifiers);
        self.verify(true);
    }

    /// With `awaits_all`, half of the witnesses are not enough. The fastest witnesses may
    /// have missed reports.
    fn verify(&mut self, awaits_all: bool) {
        if self.state != LifecycleState::Active
            && let Some(all) = &self.verifiers
            && (!awaits_all || all.witnesses.is_subset(&self.responders))
            && self.has_half_responded(&all.witnesses)
            && self.has_half_responded(&all.members)
        {
            self.state = LifecycleState::Active;
        }
    }

    /// Stops waiting for all witnesses. Call this once the running nodes had time to respond.
    ///
    /// It also lets a node of a region that is cut off respond to reads. This requires responses
    /// from half of the region's other nodes, from half of its witnesses there, and from all
    /// reachable nodes.
    pub(crate) fn verify_without_the_rest(&mut self, reachable: &BTreeSet<NodeId>) {
        self.verify(false);
        if let Some(all) = self
            .verifiers
            .as_ref()
            .filter(|_| self.state == LifecycleState::Verifying)
        {
            let (members, witnesses) = (&all.members & &all.near, &all.witnesses & &all.near);
            if !members.is_empty()
                && (&all.members & reachable).is_subset(&self.responders)
                && self.has_half_responded(&members)
                && self.has_half_responded(&witnesses)
            {
                self.state = LifecycleState::Isolated;
            }
        }
    }

    fn has_half_responded(&self, these: &BTreeSet<NodeId>) -> bool {
        these.intersection(&self.responders).count() >= these.len().div_ceil(2)
    }

    /// The highest node state that rollback detection allows: `Verifying`, `Isolated` or `Active`.
    pub(crate) fn state(&self) -> LifecycleState {
        self.state
    }
}

impl<W> Replica<W> {
    /// See [`RollbackDetector::commit_report`].
    pub(crate) fn commit_report(&self) -> CommitReport {
        self.rollback.commit_report()
    }

    /// See [`RollbackDetector::state`].
    pub(crate) fn verified_state(&self) -> LifecycleState {
        self.rollback.state()
    }

    /// See [`RollbackDetector::known_of`].
    pub(crate) fn commits_known_of(&self, node: NodeId) -> u64 {
        self.rollback.known_of(node)
    }

    /// See [`RollbackDetector::start_of`].
    pub(crate) fn start_of(&self, node: NodeId) -> u128 {
        self.rollback.start_of(node)
    }

    /// How often this node has lost state.
    pub(crate) fn losses(&self) -> u64 {
        self.rollback.losses()
    }

    /// See [`RollbackDetector::witness`].
    pub(crate) fn witness(&mut self, now: Time, node: NodeId, report: &CommitReport) -> u64 {
        self.rollback.witness(now, node, report)
    }

    /// See [`RollbackDetector::check_for_loss`].
    pub(crate) fn check_for_loss(&mut self, by: NodeId, before: u64) -> bool {
        self.rollback.check_for_loss(by, before)
    }

    /// See [`RollbackDetector::set_verifiers`].
    pub(crate) fn set_verifiers(&mut self, verifiers: VerifierSet) {
        self.rollback.set_verifiers(verifiers);
    }

    /// See [`RollbackDetector::verify_without_the_rest`].
    pub(crate) fn verify_without_the_rest(&mut self, reachable: &BTreeSet<NodeId>) {
        self.rollback.verify_without_the_rest(reachable);
    }

    /// When to call [`Replica::store_commit_reports`].
    pub(crate) fn store_commit_reports_at(&self) -> Option<Time> {
        self.rollback.store_at
    }

    /// Commits the reports that no other commit has taken along.
    pub(crate) fn store_commit_reports(&mut self) {
        let mut batch = Batch::new();
        self.rollback.add_reports(&mut batch);
        if !batch.is_empty() {
            // After a failure of the disk, this node still responds from its memory.
            let _ = self.commit(batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::memory::MemoryDisk;
    use quorate_storage::{CommitSeq, DurabilityLevel};
    use rand::SeedableRng;
    use rand_chacha::ChaCha12Rng;

    use super::*;

    fn open(
        disk: &MemoryDisk,
        seed: u64,
    ) -> (quorate_storage::memory::MemoryStorage, RollbackDetector) {
        let storage = disk.open();
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        let rollback = RollbackDetector::load(&storage, &mut rng).expect("readable");
        (storage, rollback)
    }

    fn write(storage: &mut dyn Storage, disk: &MemoryDisk, rollback: &mut RollbackDetector) {
        let mut batch = Batch::new();
        rollback.number_commit(&mut batch);
        let seq = storage.commit(batch, DurabilityLevel::Synced);
        rollback.committed(seq);
        let _ = disk.sync_up_to(seq);
        rollback.advance(seq);
    }

    fn verifiers(near: &[u64], all: &[u64]) -> VerifierSet {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        VerifierSet {
            near: nodes(near),
            members: nodes(all),
            witnesses: BTreeSet::new(),
        }
    }

    #[test]
    fn reads_need_reports_from_half_the_nodes_or_the_own_region() {
        let responses_by = |responders: &[u64], near: &[u64], reachable: &[u64]| {
            let (_, mut rollback) = open(&MemoryDisk::new(), 1);
            rollback.set_verifiers(verifiers(near, &[2, 3, 4, 5, 6, 7]));
            for node in responders {
                rollback.check_for_loss(NodeId(*node), 0);
            }
            let reachable = reachable.iter().copied().map(NodeId).collect();
            rollback.verify_without_the_rest(&reachable);
            rollback.state().serves_quorum_reads()
        };
        assert!(!responses_by(&[], &[2, 3], &[]));
        assert!(responses_by(&[2], &[2, 3], &[2]));
        // Node 4 is reachable and has not responded. It may remember more commits.
        assert!(!responses_by(&[2], &[2, 3], &[2, 4]));
        assert!(!responses_by(&[4, 5], &[2, 3], &[4, 5]));
        assert!(responses_by(&[4, 5, 6], &[2, 3], &[2, 4, 5, 6]));
        // The only node of its region needs half of all others.
        assert!(!responses_by(&[4, 5], &[], &[4, 5]));
    }

    /// A node whose disk was rolled back hears of it from any node that remembers more. A mere
    /// restart is not taken for a loss, and each loss is found once.
    #[test]
    fn a_rollback_is_detected_once() {
        let (disk, me, peer) = (MemoryDisk::new(), NodeId(1), NodeId(2));
        let (_, mut witness) = open(&MemoryDisk::new(), 9);
        let mut detects_rollback = |rollback: &mut RollbackDetector, batch: &mut Batch| {
            let before = witness.witness(Time(0), me, &rollback.commit_report());
            let is_lost = rollback.check_for_loss(peer, before);
            if is_lost {
                rollback.record_loss(before, batch);
            }
            is_lost
        };
        let (mut storage, mut rollback) = open(&disk, 1);
        rollback.set_verifiers(verifiers(&[], &[2, 3]));
        assert_eq!(rollback.state(), LifecycleState::Verifying);
        for _ in 0..5 {
            write(&mut storage, &disk, &mut rollback);
        }
        assert!(!detects_rollback(&mut rollback, &mut Batch::new()));
        assert_eq!(rollback.state(), LifecycleState::Active);
        // Nodes that join do not make it unverified again.
        rollback.set_verifiers(verifiers(&[], &[2, 3, 4, 5, 6, 7, 8]));
        assert_eq!(rollback.state(), LifecycleState::Active);
        let copy = disk.copy();
        for _ in 0..5 {
            write(&mut storage, &disk, &mut rollback);
        }
        assert!(!detects_rollback(&mut rollback, &mut Batch::new()));
        storage.close().expect("closed");

        let (_, mut restarted) = open(&disk, 2);
        assert!(!detects_rollback(&mut restarted, &mut Batch::new()));

        let (mut storage, mut restored) = open(&copy, 3);
        // The loss is found however much the node has written since.
        for _ in 0..20 {
            write(&mut storage, &copy, &mut restored);
        }
        let mut batch = Batch::new();
        assert!(detects_rollback(&mut restored, &mut batch));
        assert_eq!(restored.losses(), 1);
        let seq: CommitSeq = storage.commit(batch, DurabilityLevel::Synced);
        let _ = copy.sync_up_to(seq);
        write(&mut storage, &copy, &mut restored);
        assert!(!detects_rollback(&mut restored, &mut Batch::new()));
        storage.close().expect("closed");
        let (_, mut again) = open(&copy, 4);
        assert_eq!(again.losses(), 1);
        assert!(!detects_rollback(&mut again, &mut Batch::new()));
    }
}
