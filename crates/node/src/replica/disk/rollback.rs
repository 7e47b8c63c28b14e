//! Detects whether this node's disk was rolled back to an earlier state (rule R2).
//!
//! A data directory that was restored from a copy looks cleanly closed. To detect this, every
//! commit that changes data is numbered, and peers remember the latest number that each node has
//! reported. A node that starts with fewer commits than a peer remembers has lost state, and all
//! its vnodes must recover (see `context::completeness`). Commit numbers then continue above the
//! highest remembered one, so that each loss is detected only once.
//!
//! A node reports its number to its *witnesses* once a second, and to all nodes when they connect
//! and when a layout retires. After startup, a node is *unverified* until half of its witnesses and
//! half of all other nodes, rounded up, have reported the number that they remember for it. Waiting
//! for all of them would block reads whenever one is down.
//!
//! A receiver piggybacks reports on its next data commit, or else batches them into one commit.
//!
//! A partitioned region cannot reach half of all nodes. There, a node may serve reads once the same
//! halves within its region and all reachable nodes have responded, and a second has passed. It
//! still does not vote on missing values: if it has lost state after all, its votes could make
//! other nodes delete values that only it lacks.
//!
//! A node remains verified until it restarts.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_protocol::{CommitReport, Hello, LifecycleState};
use quorate_ring::NodeId;
use quorate_storage::{Batch, CommitSeq, DurabilityLevel, Storage, StorageError};
use rand::Rng;

use crate::replica::disk::Disk;
use crate::replica::rows::meta::{self, PeerCommitState};
use crate::small_map::SmallMap;
use crate::time::Time;

/// How long a report may wait to be piggybacked on a commit. Together with the one-second report
/// interval and the sync, this must remain below two seconds, the shortest rollback that is
/// guaranteed to be detected.
const STORE_WITHIN: Duration = Duration::from_millis(500);

/// How many commit numbers are kept per peer. The latest one would not do: a reverted node keeps
/// reporting on a dead connection for a few seconds, and may pass the number that the peer has.
const REPORTS_KEPT: usize = 16;

/// The peers that may remember this node's commit number.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct VerifierSet {
    /// The nodes of the oldest live layout on other machines.
    pub(crate) members: BTreeSet<NodeId>,
    /// The nodes that receive a report every second. Empty if all members do.
    pub(crate) witnesses: BTreeSet<NodeId>,
    /// All nodes of this node's region.
    pub(crate) near: BTreeSet<NodeId>,
}

/// Tracks this node's commit numbers, the numbers that its peers have reported, and which peers
/// have responded since startup.
#[derive(Debug)]
pub(crate) struct RollbackDetector {
    /// A random id for this run of the node.
    open: u128,
    /// The number above which this run's commits are numbered. It is the last commit on disk at
    /// startup, and is raised when a state loss is detected.
    base: u64,
    /// The number of the last commit.
    last: u64,
    /// The number of the last commit that is durable enough to be acknowledged.
    durable: u64,
    /// Commits that are not durable yet, in ascending order.
    not_durable: VecDeque<(CommitSeq, u64)>,
    /// How often this node has lost state.
    losses: u64,
    /// The peers to verify against. `None` until the node has loaded its layouts.
    verifiers: Option<VerifierSet>,
    /// The peers that have reported the commit number that they remember for this node.
    responders: BTreeSet<NodeId>,
    /// The latest commit numbers that this run has sent to each peer, in ascending order.
    reported: SmallMap<NodeId, VecDeque<u64>>,
    /// See [`RollbackDetector::state`]. It never regresses, because nodes that join later know
    /// nothing about earlier commits.
    state: LifecycleState,
    peer_commits: SmallMap<NodeId, PeerCommitState>,
    /// The nodes whose latest reports are not committed yet.
    unstored: BTreeSet<NodeId>,
    store_at: Option<Time>,
}

impl RollbackDetector {
    pub(super) fn load(
        storage: &dyn Storage,
        rng: &mut impl Rng,
    ) -> Result<RollbackDetector, StorageError> {
        let commits = meta::last_commit(storage)?;
        let losses = meta::losses(storage)?;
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
            reported: SmallMap::new(),
            state: LifecycleState::Verifying,
            peer_commits,
            unstored: BTreeSet::new(),
            store_at: None,
        })
    }

    /// Assigns the next commit number, and stores it in `batch`.
    pub(super) fn number_commit(&mut self, batch: &mut Batch) {
        self.last += 1;
        meta::put_last_commit(self.last, batch);
        self.add_reports(batch);
    }

    /// Adds the uncommitted peer reports to `batch`.
    fn add_reports(&mut self, batch: &mut Batch) {
        self.store_at = None;
        while let Some(node) = self.unstored.pop_first() {
            meta::put_peer_commits(node, self.peer_commits[&node], batch);
        }
    }

    /// When to call [`Disk::store_commit_reports`].
    pub(crate) fn store_reports_at(&self) -> Option<Time> {
        self.store_at
    }

    /// Notes the sequence number of the last commit, to learn when it is durable.
    pub(super) fn track_commit(&mut self, seq: CommitSeq) {
        self.not_durable.push_back((seq, self.last));
    }

    /// Records that everything up to this commit is durable enough to be acknowledged.
    pub(super) fn advance(&mut self, written: CommitSeq) {
        while let Some((seq, number)) = self.not_durable.front()
            && *seq <= written
        {
            self.durable = *number;
            self.not_durable.pop_front();
        }
    }

    /// Returns this node's commit report. The caller fills in the zeroed fields.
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

    /// Records that [`RollbackDetector::commit_report`] is sent to a peer.
    pub(crate) fn record_report_to(&mut self, peer: NodeId) {
        let reported = self.reported.entry(peer).or_default();
        if reported.back() != Some(&self.durable) {
            reported.push_back(self.durable);
        }
        if reported.len() > REPORTS_KEPT {
            reported.pop_front();
        }
    }

    /// Returns the commit numbers that this node remembers for a peer. The caller adds the request.
    pub(crate) fn hello_for(&self, peer: NodeId) -> Hello {
        let known = self.peer_commits.get(&peer).copied().unwrap_or_default();
        Hello {
            last_request: None,
            run: known.open,
            commit: known.number,
        }
    }

    /// Whether a peer that has verified this run now remembers a commit that this run never
    /// reported. Then the process has gone back in time (rule R20). Unlike its memory of requests,
    /// this evidence outlasts restarts of both nodes.
    pub(crate) fn has_forgotten_commit(&self, peer: NodeId, hello: &Hello) -> bool {
        let may_have_been_reported = hello.run == self.open
            && self.reported.get(&peer).is_some_and(|reported| {
                Some(&hello.commit) < reported.front() || reported.contains(&hello.commit)
            });
        self.responders.contains(&peer) && hello.commit > self.base && !may_have_been_reported
    }

    /// The highest commit number that this node remembers for a peer.
    pub(crate) fn highest_known_commit(&self, node: NodeId) -> u64 {
        let known = self.peer_commits.get(&node);
        known.map_or(0, |k| k.before.max(k.number))
    }

    /// The id of this run.
    pub(crate) fn run_id(&self) -> u128 {
        self.open
    }

    /// The id of a peer's latest run. It is 0 for this node, and for a peer that has not reported
    /// yet.
    pub(crate) fn peer_run_id(&self, node: NodeId) -> u128 {
        self.peer_commits.get(&node).map_or(0, |known| known.open)
    }

    /// How often this node has lost state.
    pub(crate) fn losses(&self) -> u64 {
        self.losses
    }

    /// Records a peer's commit report. Returns the highest commit number known from that peer's
    /// earlier runs.
    pub(crate) fn record_peer_report(
        &mut self,
        now: Time,
        node: NodeId,
        report: &CommitReport,
    ) -> u64 {
        let known = self.peer_commits.entry(node).or_default();
        let previous = *known;
        if known.open != report.open {
            known.before = known.before.max(known.number);
            known.open = report.open;
            known.number = 0;
        }
        known.number = known.number.max(report.number);
        if *known != previous {
            self.unstored.insert(node);
            self.store_at.get_or_insert(now.after(STORE_WITHIN));
        }
        known.before
    }

    /// Compares this node's commit number at startup with `before`, the highest that a peer
    /// remembers from earlier runs. Returns true if this node has lost state, in which case the
    /// caller must record the loss.
    pub(crate) fn check_for_loss(&mut self, peer: NodeId, before: u64) -> bool {
        self.responders.insert(peer);
        self.update_verification_state(true);
        before > self.base
    }

    /// Records a loss of state. Commit numbers continue above `before`.
    pub(super) fn record_loss(&mut self, before: u64, batch: &mut Batch) {
        self.losses += 1;
        meta::put_losses(self.losses, batch);
        self.last = self.last.max(before);
        self.base = self.last;
        // Without this row, the same loss would be found again after a restart.
        meta::put_last_commit(self.last, batch);
    }

    /// Sets the peers against which this node verifies its commit number.
    pub(crate) fn set_verifiers(&mut self, verifiers: VerifierSet) {
        self.verifiers = Some(verifiers);
        self.update_verification_state(true);
    }

    /// Marks the node as verified if enough peers have responded. With `awaits_all`, every witness
    /// must have responded, because the fastest ones may have missed reports.
    fn update_verification_state(&mut self, awaits_all: bool) {
        if self.state != LifecycleState::Active
            && let Some(verifiers) = &self.verifiers
            && (!awaits_all || verifiers.witnesses.is_subset(&self.responders))
            && self.has_half_responded(&verifiers.witnesses)
            && self.has_half_responded(&verifiers.members)
        {
            self.state = LifecycleState::Active;
        }
    }

    /// Stops waiting for all witnesses. Call this once the running nodes have had time to respond.
    ///
    /// This also lets a node in a partitioned region serve reads, given responses from half of the
    /// region's other nodes, half of its witnesses there, and all reachable nodes.
    pub(crate) fn verify_after_timeout(&mut self, reachable: &BTreeSet<NodeId>) {
        self.update_verification_state(false);
        if self.state == LifecycleState::Verifying
            && let Some(verifiers) = &self.verifiers
        {
            let members = &verifiers.members & &verifiers.near;
            let witnesses = &verifiers.witnesses & &verifiers.near;
            if !members.is_empty()
                && (&verifiers.members & reachable).is_subset(&self.responders)
                && self.has_half_responded(&members)
                && self.has_half_responded(&witnesses)
            {
                self.state = LifecycleState::Isolated;
            }
        }
    }

    fn has_half_responded(&self, nodes: &BTreeSet<NodeId>) -> bool {
        nodes.intersection(&self.responders).count() >= nodes.len().div_ceil(2)
    }

    /// The highest node state that rollback detection allows: `Verifying`, `Isolated` or `Active`.
    pub(crate) fn state(&self) -> LifecycleState {
        self.state
    }
}

impl<W> Disk<W> {
    /// The commit numbers of this node and its peers.
    pub(crate) fn rollback(&self) -> &RollbackDetector {
        &self.rollback
    }

    /// The mutable version of [`Disk::rollback`].
    pub(crate) fn rollback_mut(&mut self) -> &mut RollbackDetector {
        &mut self.rollback
    }

    /// Records a loss of state. See `RollbackDetector::record_loss`.
    pub(crate) fn record_loss(&mut self, before: u64) {
        let mut batch = Batch::new();
        self.rollback.record_loss(before, &mut batch);
        // Sync, because the driver may stop reporting the loss at startup once this commit is on
        // disk.
        self.loss_at = Some(self.commit_unchecked(batch, DurabilityLevel::Synced));
    }

    /// Whether the state loss that the driver reported at startup is recorded on disk. True if
    /// there was none.
    pub(crate) fn is_loss_recorded(&self) -> bool {
        self.loss_at.is_none_or(|seq| self.is_synced(seq))
    }

    /// Commits the peer reports that have not been piggybacked on another commit.
    pub(crate) fn store_commit_reports(&mut self) {
        let mut batch = Batch::new();
        self.rollback.add_reports(&mut batch);
        if !batch.is_empty() {
            // After a disk failure, this node still responds from memory.
            let _ = self.commit(batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::memory::MemoryDisk;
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
        rollback.track_commit(seq);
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
        let serves_reads = |responders: &[u64], near: &[u64], reachable: &[u64]| {
            let (_, mut rollback) = open(&MemoryDisk::new(), 1);
            rollback.set_verifiers(verifiers(near, &[2, 3, 4, 5, 6, 7]));
            for node in responders {
                rollback.check_for_loss(NodeId(*node), 0);
            }
            let reachable = reachable.iter().copied().map(NodeId).collect();
            rollback.verify_after_timeout(&reachable);
            rollback.state().serves_quorum_reads()
        };
        assert!(!serves_reads(&[], &[2, 3], &[]));
        assert!(serves_reads(&[2], &[2, 3], &[2]));
        // Node 4 is reachable and has not responded. It may remember more commits.
        assert!(!serves_reads(&[2], &[2, 3], &[2, 4]));
        assert!(!serves_reads(&[4, 5], &[2, 3], &[4, 5]));
        assert!(serves_reads(&[4, 5, 6], &[2, 3], &[2, 4, 5, 6]));
        // The only node of its region needs half of all others.
        assert!(!serves_reads(&[4, 5], &[], &[4, 5]));
    }

    /// A rollback is detected through any peer that remembers a higher commit number. A plain
    /// restart is not mistaken for a loss, and each loss is detected only once.
    #[test]
    fn a_rollback_is_detected_once() {
        let disk = MemoryDisk::new();
        let me = NodeId(1);
        let peer = NodeId(2);
        let (_, mut witness) = open(&MemoryDisk::new(), 9);
        let mut detects_rollback = |rollback: &mut RollbackDetector, batch: &mut Batch| {
            let before = witness.record_peer_report(Time(0), me, &rollback.commit_report());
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
        // Nodes that join later do not make this node unverified again.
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
        // The loss is detected no matter how much the node has written since.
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
