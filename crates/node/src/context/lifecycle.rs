//! The lifecycle state machine of a node. `permissions` defines what each state allows, and
//! `docs/design/membership.md` has a diagram of the transitions.
//!
//! An empty directory is no evidence of a new cluster: its node may have lost its disk, and the
//! layout in its files may be long retired. So a node that starts empty or has lost state sends a
//! *handshake* to every peer, and uses the responses for two steps:
//!
//! 1. **Sync:** it learns the layouts and the bucket table from intact peers.
//! 2. **Vote recovery:** it adopts the promises of all peers, as in Viewstamped Replication (Liskov
//!    and Cowling, 2012). A joining node only needs proof that it has never voted.
//!
//! *Invariant:* a response counts only if this node's layout is at least as new as the peer's.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{
    BucketId, HandshakeRequest, HandshakeResponse, LifecycleState, MaintenanceRequest, Rejection,
};
use quorate_ring::NodeId;
use quorate_storage::CommitSeq;

use crate::api::{Event, StartCommand};
use crate::cluster::buckets::is_internal_bucket;
use crate::config::DataLossCause;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::permissions::{MemberState, Permission, Role};
use crate::replica::disk::metadata::{DataDirOrigin, LifecycleRow};
use crate::time::Time;

/// How long the first founder accepts further founders after accepting one. Waiting nodes send a
/// handshake every second, so they arrive in time. A node that arrives later may have stored data
/// without ever reaching the first founder.
const ADMISSION_TIME: Duration = Duration::from_secs(10);

/// The inputs that determine the lifecycle state, apart from rollback detection.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    row: LifecycleRow,
    /// The commit of the latest change to `row`.
    stored_at: Option<CommitSeq>,
    /// The peers that have sent a valid handshake response.
    responded: BTreeSet<NodeId>,
    /// The subset of `responded` that is intact.
    intact: BTreeSet<NodeId>,
    /// The newest layout version in any response.
    newest_version: u64,
    /// Until when this node admits empty members of layout 1 as founders.
    admits_until: Time,
}

impl Lifecycle {
    /// Restores the stored state. A new directory has none, and gets `random_id` as its id.
    pub(crate) fn new(stored: Option<LifecycleRow>, random_id: u64) -> Self {
        let row = stored.unwrap_or(LifecycleRow {
            directory: random_id,
            origin: DataDirOrigin::Empty,
            synced_after_losses: None,
            recovered_after_losses: None,
            amnesia_up_to: 0,
        });
        Lifecycle {
            row,
            stored_at: None,
            responded: BTreeSet::new(),
            intact: BTreeSet::new(),
            newest_version: 0,
            admits_until: Time::default(),
        }
    }

    fn is_intact(&self) -> bool {
        matches!(
            self.row.origin,
            DataDirOrigin::Intact | DataDirOrigin::FirstFounder
        )
    }
}

/// The permission that the coordinator of a request for this bucket needs.
pub(crate) fn permission_to_coordinate(bucket: BucketId) -> Permission {
    if is_internal_bucket(bucket) {
        Permission::Administer
    } else {
        Permission::Coordinate
    }
}

impl NodeContext {
    // ---- The current state ----

    pub(crate) fn state(&self) -> LifecycleState {
        self.replica.vnodes.member_state().state
    }

    /// Whether this node has a node-wide permission.
    pub(crate) fn may(&self, permission: Permission) -> bool {
        self.replica.vnodes.member_state().allows(permission)
    }

    /// Like [`NodeContext::may`], but returns the reason for a denial.
    pub(crate) fn check(&self, permission: Permission) -> Result<(), Rejection> {
        self.replica.vnodes.member_state().check(permission)
    }

    /// Whether this node has learned the layouts and the bucket table since it last lost state.
    fn has_learned_cluster(&self) -> bool {
        let losses = Some(self.replica.disk.rollback().losses());
        self.lifecycle.row.synced_after_losses == losses
    }

    /// The newest layout version under which this node may have cast a vote that it has since lost.
    /// `None` until vote recovery has ended, at which point the node has also seen every peer's
    /// bucket table.
    pub(crate) fn amnesia_up_to(&self) -> Option<u64> {
        let row = &self.lifecycle.row;
        let losses = Some(self.replica.disk.rollback().losses());
        let has_recovered = row.recovered_after_losses == losses;
        has_recovered.then_some(row.amnesia_up_to)
    }

    fn role(&self) -> Role {
        let me = self.config.me;
        let changes = &self.layouts.known().changes;
        let is_bootstrapped = changes.iter().any(|c| c.bootstrapped.contains(&me));
        if self.layouts.node(me).is_none() {
            Role::NonMember
        } else if self.layouts.is_dead(me) {
            Role::Dead
        } else if self.layouts.current().node(me).is_some() || is_bootstrapped {
            Role::Member
        } else {
            Role::Joining
        }
    }

    /// Whether this node or a live peer is intact, and no peer is known to have a newer layout.
    fn knows_layout(&self) -> bool {
        let intact = &self.lifecycle.intact;
        let has_intact_peer = self
            .layouts
            .nodes()
            .iter()
            .any(|node| intact.contains(node));
        (self.lifecycle.is_intact() || has_intact_peer)
            && self.lifecycle.newest_version <= self.layouts.version()
    }

    /// Recomputes the lifecycle state and the role. Call this whenever one of their inputs changes.
    pub(crate) fn update_member_state(&mut self) {
        let state = if self.has_learned_cluster() {
            let limit = self
                .amnesia_up_to()
                .map_or(LifecycleState::Learner, |_| LifecycleState::Active);
            self.replica.disk.rollback().state().min(limit)
        } else if self.knows_layout() {
            LifecycleState::Syncing
        } else {
            LifecycleState::Waiting
        };
        let role = self.role();
        self.replica
            .vnodes
            .set_member_state(MemberState { state, role });
    }

    /// Whether the latest transition is on disk.
    pub(crate) fn is_lifecycle_durable(&self) -> bool {
        self.lifecycle
            .stored_at
            .is_none_or(|seq| self.replica.disk.is_synced(seq))
    }

    /// Updates and persists the lifecycle row. If the disk has failed, the update is lost at the
    /// next start.
    fn update_lifecycle_row(&mut self, change: impl FnOnce(&mut LifecycleRow)) {
        change(&mut self.lifecycle.row);
        self.lifecycle.stored_at = Some(self.replica.disk.store_lifecycle(&self.lifecycle.row));
        self.update_member_state();
    }

    // ---- Starts and operator commands ----

    /// Applies what the driver knows about the data directory. Returns whether state was lost.
    pub(crate) fn begin_lifecycle(&mut self) -> bool {
        let is_empty = self.lifecycle.row.origin == DataDirOrigin::Empty;
        if self.config.loss == Some(DataLossCause::Restored) {
            self.update_lifecycle_row(|row| row.origin = DataDirOrigin::Restored);
        } else if is_empty && self.config.is_founder {
            self.become_founder(DataDirOrigin::Intact);
        } else if is_empty {
            // Persists the directory id. A crash needs no handling here, because peers report any
            // loss.
            self.update_lifecycle_row(|_| {});
            return false;
        }
        self.config.loss.is_some()
    }

    fn become_founder(&mut self, origin: DataDirOrigin) {
        self.update_lifecycle_row(|row| {
            row.origin = origin;
            row.recovered_after_losses = Some(0);
        });
    }

    /// Whether this node is an empty member of the first layout, with no evidence that it ever had
    /// another data directory.
    fn may_be_founder(&self) -> bool {
        self.lifecycle.row.origin == DataDirOrigin::Empty
            && self.replica.disk.rollback().losses() == 0
            && self.layouts.version().max(self.lifecycle.newest_version) == 1
            && self.role() == Role::Member
    }

    /// See [`Node::awaited_command`](crate::Node::awaited_command).
    pub(crate) fn awaited_command(&self) -> Option<StartCommand> {
        let is_behind = self.lifecycle.newest_version > self.layouts.version();
        if self.state() != LifecycleState::Waiting || is_behind || self.role() == Role::NonMember {
            None
        } else if self.may_be_founder() {
            Some(StartCommand::FoundCluster)
        } else {
            Some(StartCommand::ForceStart)
        }
    }

    /// Carries out an operator's command, if it is the awaited one.
    pub(crate) fn on_start_command(&mut self, command: StartCommand) {
        if self.awaited_command() != Some(command) {
            return;
        }
        match command {
            StartCommand::FoundCluster => self.become_founder(DataDirOrigin::FirstFounder),
            StartCommand::ForceStart => {
                if self.replica.disk.rollback().losses() == 0 {
                    self.record_loss(0);
                }
                self.update_lifecycle_row(|row| row.origin = DataDirOrigin::Intact);
            }
        }
    }

    // ---- Handshakes ----

    /// Sends a handshake to each reachable peer that has not yet responded that it is intact.
    pub(crate) fn send_handshakes(&mut self) {
        if self.has_learned_cluster() && self.amnesia_up_to().is_some() {
            return;
        }
        let mut done = self.lifecycle.intact.clone();
        done.extend(self.peers_with_pending(&RequestPurpose::Handshake));
        let may_be_new =
            self.replica.disk.rollback().losses() == 0 && self.amnesia_up_to().is_none();
        let request = HandshakeRequest {
            directory: may_be_new.then_some(self.lifecycle.row.directory),
            buckets_digest: self.buckets.digest(),
        };
        for node in self
            .up_peers()
            .into_iter()
            .filter(|node| !done.contains(node))
        {
            let request = MaintenanceRequest::Handshake(request.clone());
            self.request_maintenance(node, request, RequestPurpose::Handshake);
        }
    }

    /// Builds the response to a handshake, except for the layout Paxos promise. Also returns
    /// whether the sender's directory id was just recorded, in which case the response must wait
    /// for a sync.
    pub(crate) fn build_handshake_response(
        &mut self,
        from: NodeId,
        request: &HandshakeRequest,
    ) -> Result<(HandshakeResponse, bool), Rejection> {
        let known = self
            .replica
            .disk
            .first_directory(from)
            .map_err(|error| crate::replica::unreadable(&error))?;
        let mut needs_sync = false;
        if let (None, Some(directory)) = (known, request.directory) {
            needs_sync = self
                .replica
                .disk
                .store_first_directory(from, directory)
                .is_ok();
        }
        let may_found = request.directory.is_some() && self.layouts.node(from).is_some();
        if self.lifecycle.row.origin == DataDirOrigin::FirstFounder && may_found {
            self.lifecycle.admits_until = self.now.after(ADMISSION_TIME);
            self.update_lifecycle_row(|row| row.origin = DataDirOrigin::Intact);
        }
        let layout_version = self.layouts.version();
        let buckets = &self.buckets;
        let response = HandshakeResponse {
            layout_version,
            is_intact: self.lifecycle.is_intact(),
            buckets: (request.buckets_digest != buckets.digest()).then(|| buckets.entries()),
            first_directory: known.or(request.directory),
            admits_founders: self.now < self.lifecycle.admits_until && layout_version == 1,
            promise: None,
        };
        Ok((response, needs_sync))
    }

    /// Handles a peer's handshake response. The caller has already adopted the promise in it.
    pub(crate) fn on_handshake_response(&mut self, from: NodeId, response: HandshakeResponse) {
        let lifecycle = &mut self.lifecycle;
        lifecycle.newest_version = lifecycle.newest_version.max(response.layout_version);
        let own = lifecycle.row.directory;
        if self.replica.disk.rollback().losses() == 0
            && response.first_directory.is_some_and(|id| id != own)
        {
            self.emit(Event::LossDetected);
            self.record_loss(0);
        }
        if response.layout_version > self.layouts.version() {
            // The handshake is repeated once this node uses that layout.
            return self.announce_layouts(from);
        }
        if response.admits_founders && self.may_be_founder() {
            self.become_founder(DataDirOrigin::Intact);
        }
        self.merge_bucket_table(&response.buckets.unwrap_or_default());
        self.lifecycle.responded.insert(from);
        if response.is_intact {
            self.lifecycle.intact.insert(from);
        }
    }

    // ---- Transitions ----

    /// Performs the lifecycle transitions that the handshake responses so far allow.
    pub(crate) fn advance_lifecycle(&mut self) {
        // A potential founder waits for all pending handshakes, because one of the responses may
        // come from the first founder and admit it.
        let may_be_admitted = self.may_be_founder()
            && self
                .peers_with_pending(&RequestPurpose::Handshake)
                .next()
                .is_some();
        if !self.has_learned_cluster()
            && !may_be_admitted
            && self.knows_layout()
            && self.has_enough_tables()
        {
            // Record a state loss for a member with an empty directory. It has either lost its
            // data, or has never run and so has missed writes.
            let is_member = matches!(self.role(), Role::Member | Role::Dead);
            if self.lifecycle.row.origin == DataDirOrigin::Empty
                && is_member
                && self.replica.disk.rollback().losses() == 0
            {
                self.emit(Event::LossDetected);
                self.record_loss(0);
            }
            let losses = self.replica.disk.rollback().losses();
            let was_intact = self.lifecycle.is_intact();
            self.update_lifecycle_row(|row| {
                row.synced_after_losses = Some(losses);
                if !was_intact {
                    row.origin = DataDirOrigin::Intact;
                }
            });
            self.complete_recovered_vnodes();
        }
        if self.has_learned_cluster()
            && self.amnesia_up_to().is_none()
            && self.has_recovered_votes()
        {
            let losses = self.replica.disk.rollback().losses();
            let amnesia_up_to = if losses > 0 {
                self.layouts.version()
            } else {
                0
            };
            self.update_lifecycle_row(|row| {
                row.recovered_after_losses = Some(losses);
                row.amnesia_up_to = amnesia_up_to;
            });
        }
        self.update_member_state();
    }

    /// Whether enough peers have sent their bucket tables: half of the other nodes, all of them
    /// intact. Once every reachable node has responded, peers that are not intact count too,
    /// because they might otherwise never become intact. In a partitioned region, half of the
    /// region's other nodes suffice.
    fn has_enough_tables(&self) -> bool {
        let responded = &self.lifecycle.responded;
        let intact = &self.lifecycle.intact;
        let has_half_of = |subset: &BTreeSet<NodeId>, all: &BTreeSet<NodeId>| {
            subset.intersection(all).count() >= all.len().div_ceil(2)
        };
        let mut others: BTreeSet<_> = self
            .layouts
            .current()
            .nodes()
            .iter()
            .map(|n| n.id)
            .collect();
        others.retain(|node| *node != self.config.me && !self.layouts.is_dead(*node));
        if has_half_of(intact, &others) || others.is_subset(responded) {
            return true;
        }
        // Use the weaker conditions below only once every reachable node has responded, and not
        // during startup, when other regions may still be connecting.
        if self.is_starting() || !(&others & &self.reachable).is_subset(responded) {
            return false;
        }
        let mut in_region = others.clone();
        in_region.retain(|node| self.is_in_own_region(*node));
        has_half_of(responded, &others)
            || (!in_region.is_empty() && has_half_of(intact, &in_region))
    }

    /// Whether this node has adopted every vote that it may have forgotten. That needs all peers,
    /// because any of them may be a proposer that has counted such a vote.
    fn has_recovered_votes(&self) -> bool {
        let me = self.config.me;
        if self.replica.disk.rollback().losses() == 0 {
            // A joining node needs only a majority of the current layout to confirm that it is new.
            // Each member records only the first directory id that the node reports, so a second
            // data directory cannot get such a majority.
            let current = self.layouts.current();
            let intact = &self.lifecycle.intact;
            let confirmed = current.nodes().iter().filter(|n| intact.contains(&n.id));
            if self.role() == Role::NonMember {
                return false;
            }
            if current.node(me).is_none() && confirmed.count() > current.nodes().len() / 2 {
                return true;
            }
        }
        let responded = &self.lifecycle.responded;
        self.layouts
            .nodes()
            .iter()
            .all(|node| *node == me || responded.contains(node))
    }
}
