//! Certificate revocation and decommissioning, as a sans-I/O state machine.
//!
//! Nodes replicate a grow-only revocation list: they send it first on each connection, and then
//! each addition. All nodes revoke a dead node once its last layout has retired. A node that leaves
//! requests its own revocation, and learns the result from a peer's rejection, a *notice*.
//!
//! *Invariant:* a node requests its revocation only while it holds no hints, and accepts no request
//! that could create one. Once it is revoked, it cannot deliver them.
//!
//! *Invariant:* no request revokes a node of the live layouts, or a generation beyond them.
//!
//! *Invariant:* a node adopts announcements only from live members, and only revocations that
//! belong to a layout it knows. When its layouts change, it requests the ignored ones again.
//!
//! *Invariant:* a removed node serves no peer and sends no data, even after a restart, and even if
//! the peer accepts it. A peer with an empty disk could otherwise mistake it for an intact member
//! of an old layout. A notice counts only while its sender is a live member and not revoked.
//!
//! *Invariant:* an operator's revocation is confirmed only once it is on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_node::Caller;
use quorate_protocol::{LayoutHistoryEntry, LiveLayouts, RevocationNotice, Revocations};
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::{Identity, PeerName, revocation_message};

mod decommission;
#[cfg(test)]
mod tests;
mod validation;

pub(crate) use decommission::DecommissionState;
use validation::{check_capacity, limit_to_layout_version, validate};

/// How long a node that has left still forwards requests, so that load balancers notice that it is
/// not ready. The Kubernetes manifest needs 15 seconds.
const GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The retry interval of the revocation request.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What the driver must do after an input, before it handles the next event.
#[derive(PartialEq, Debug)]
pub(crate) enum Action {
    /// Reject these newly revoked certificates and tokens, and announce them on all connections.
    Enforce(Revocations),
    /// Request a peer's revocation list.
    RequestList(NodeId),
    /// Ask all dialled peers to revoke this node.
    RequestRevocation(Revocations),
    /// Respond to a revoke request with the revocations that it added, or with an error.
    Respond(Caller, Result<Revocations, String>),
    /// Report the new [state](Removal::state). With `reconnect`, also close all peer connections,
    /// so that both sides resend the requests that were blocked.
    ReportState { reconnect: bool },
}

/// The facts about this node on which its decommissioning depends.
pub(crate) struct LocalStatus {
    /// The name in the certificate in use. A reload may change its generation.
    pub(crate) certificate: PeerName,
    pub(crate) is_starting: bool,
    pub(crate) is_stopping: bool,
    /// Whether any request is queued or in flight.
    pub(crate) has_requests: bool,
    pub(crate) has_hints: bool,
}

/// A node's revocation list, and its progress in leaving the cluster.
#[derive(Default)]
pub(crate) struct Removal {
    revocations: Arc<Revocations>,
    /// The notices that this node is revoked. They are kept per sender, so that removing one sender
    /// from the cluster does not invalidate the others.
    notices: BTreeMap<u64, RevocationNotice>,
    state: DecommissionState,
    /// The latest layout version at the last [`Removal::on_layouts`].
    layout_version: u64,
    /// The live members at the last [`Removal::on_layouts`].
    members: BTreeSet<NodeId>,
    /// The peers that announced revocations which this node has not adopted yet.
    ignored_peers: BTreeSet<NodeId>,
    /// The current layout's version when the layout history was last read.
    history_version: u64,
    /// The nodes of all layouts in the history, each with the certificate generation that follows
    /// its last layout.
    past_members: BTreeMap<NodeId, (NodeSpec, u64)>,
    /// Whether the revocation list or the notices have changed since the last save began.
    needs_save: bool,
    is_save_running: bool,
    has_save_failed: bool,
    /// The revoke requests that are waiting for a save, each with the revocations that it added.
    unconfirmed: Vec<(Caller, Revocations)>,
    actions: Vec<Action>,
}

impl Removal {
    /// Restores the saved state. The caller must already enforce the `saved` revocations.
    pub(crate) fn new(saved: &Revocations, notices: &[RevocationNotice]) -> Self {
        let mut removal = Removal::default();
        Arc::make_mut(&mut removal.revocations).merge(saved);
        for notice in notices {
            removal.record_notice(*notice);
        }
        removal
    }

    /// Returns the actions that the inputs since the last call have caused, in order.
    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    pub(crate) fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    pub(crate) fn state(&self) -> &DecommissionState {
        &self.state
    }

    /// The nodes of all layouts in the history, up to the current one.
    pub(crate) fn past_members(&self) -> impl Iterator<Item = &NodeSpec> {
        self.past_members.values().map(|(spec, _)| spec)
    }

    /// For a former member, returns the generation below which its certificates must be revoked.
    pub(crate) fn generation_after_removal(
        &self,
        node: NodeId,
        layouts: &LiveLayouts,
    ) -> Option<u64> {
        if layouts.node(node).is_some() {
            return None;
        }
        Some(self.past_members.get(&node)?.1)
    }

    // ---- The revocation list ----

    /// Handles a possible change of the live layouts. Calls `read_history` if a layout has retired,
    /// and again next time if it fails.
    pub(crate) fn on_layouts(
        &mut self,
        layouts: &LiveLayouts,
        read_history: impl FnOnce() -> Option<Vec<LayoutHistoryEntry>>,
    ) {
        let version = layouts.newest().version();
        let members: BTreeSet<_> = layouts
            .all()
            .flat_map(|layout| layout.nodes())
            .map(|node| node.id)
            .filter(|node| !layouts.is_dead(*node))
            .collect();
        if version != self.layout_version || members != self.members {
            self.layout_version = version;
            self.members = members;
            for node in std::mem::take(&mut self.ignored_peers) {
                self.actions.push(Action::RequestList(node));
            }
        }
        if layouts.current.version() != self.history_version
            && let Some(history) = read_history()
        {
            self.history_version = layouts.current.version();
            self.apply_history(history);
        }
    }

    /// Records the past members, and revokes the dead ones, up to the current layout.
    fn apply_history(&mut self, history: Vec<LayoutHistoryEntry>) {
        let mut dead = Revocations::default();
        for past in history {
            if past.version > self.history_version {
                continue;
            }
            for node in past.dead {
                dead.revoke_node(node, Revocations::first_generation_for_layout(past.version));
            }
            let next = Revocations::first_generation_for_layout(past.version + 1);
            for spec in past.nodes {
                self.past_members.insert(spec.id, (spec, next));
            }
        }
        self.adopt(&dead);
    }

    /// Handles the revocations that another node has announced.
    pub(crate) fn on_announcement(
        &mut self,
        from: NodeId,
        revoked: &Revocations,
        layouts: &LiveLayouts,
    ) {
        if layouts.node(from).is_some() && !layouts.is_dead(from) {
            self.adopt(&limit_to_layout_version(
                revoked,
                layouts.newest().version(),
            ));
        }
        if !revoked.without(&self.revocations).is_empty() {
            self.ignored_peers.insert(from);
        }
    }

    /// Handles an operator's revoke request, and returns the revocations that it added. `layouts`
    /// is `None` if this node does not know the current members. An error changes nothing.
    pub(crate) fn revoke(
        &mut self,
        revoked: &Revocations,
        layouts: Option<&LiveLayouts>,
    ) -> Result<Revocations, String> {
        let new = revoked.without(&self.revocations);
        check_capacity(&new, &self.revocations)?;
        self.try_adopt(&new, layouts)?;
        Ok(new)
    }

    /// Handles the revocation request of a node that has left and delivered its hints. That node
    /// retries until it is rejected as revoked, because this node may not know yet that the old
    /// layout has retired.
    pub(crate) fn on_departure_request(
        &mut self,
        node: NodeId,
        revoked: &Revocations,
        layouts: Option<&LiveLayouts>,
    ) {
        let mut own = Revocations::default();
        own.revoke_node(node, revoked.node(node));
        // Either node's layout history may have gaps, so use the higher generation.
        let local = layouts.and_then(|layouts| self.generation_after_removal(node, layouts));
        own.revoke_node(node, local.unwrap_or(0));
        let _ = self.try_adopt(&own, layouts);
    }

    /// Revokes all generations of a client certificate below the one presented. Otherwise a
    /// certificate issued with too high a generation would escape the next revocation. Fails if the
    /// generation is far above the known one.
    pub(crate) fn revoke_earlier_generations(&mut self, peer: &PeerName) -> Result<(), String> {
        let Identity::Client(name) = &peer.identity else {
            return Ok(());
        };
        let mut earlier = Revocations::default();
        earlier.revoke_client(name, peer.generation);
        self.try_adopt(&earlier, None).map_err(|_| {
            format!(
                "invalid generation in certificate '{name}': got {}, expected {}; reissue it with \
                 `quorate certificates issue`",
                peer.generation,
                self.revocations.client(name)
            )
        })
    }

    fn try_adopt(
        &mut self,
        new: &Revocations,
        layouts: Option<&LiveLayouts>,
    ) -> Result<(), String> {
        validate(new, &self.revocations, layouts)?;
        self.adopt(new);
        Ok(())
    }

    /// Adds the revocations that are new to this node. Nothing else changes the list.
    fn adopt(&mut self, revoked: &Revocations) {
        let new = revoked.without(&self.revocations);
        if !new.is_empty() {
            Arc::make_mut(&mut self.revocations).merge(&new);
            self.needs_save = true;
            self.actions.push(Action::Enforce(new));
        }
    }

    // ---- Decommissioning ----

    /// Records that peers have rejected this node as revoked. Only live members count.
    pub(crate) fn on_notices(&mut self, notices: &[RevocationNotice]) {
        for notice in notices {
            if self.members.contains(&NodeId(notice.sender)) {
                self.needs_save |= self.record_notice(*notice);
            }
        }
    }

    /// Keeps each sender's notice about the highest generation. Returns whether it has changed.
    fn record_notice(&mut self, notice: RevocationNotice) -> bool {
        let known = self.notices.get(&notice.sender);
        if known.is_some_and(|known| known.own_generation > notice.own_generation) {
            return false;
        }
        self.notices.insert(notice.sender, notice) != Some(notice)
    }

    fn is_removed(&self, own: &PeerName) -> bool {
        own.is_revoked(&self.revocations)
            || self.notices.values().any(|notice| {
                self.members.contains(&NodeId(notice.sender))
                    && own.is_rejected_by(notice, &self.revocations)
            })
    }

    /// Advances the [`DecommissionState`], and requests this node's revocation when it is safe.
    pub(crate) fn advance(&mut self, now: Instant, local: &LocalStatus, layouts: &LiveLayouts) {
        let own = &local.certificate;
        let Identity::Node(id) = own.identity else {
            unreachable!("a node's certificate is validated at startup");
        };
        let revoke_below = self
            .generation_after_removal(NodeId(id), layouts)
            .filter(|below| own.generation < *below);
        let next = match self.state {
            _ if self.is_removed(own) => {
                DecommissionState::Removed(revocation_message(&own.identity))
            }
            _ if revoke_below.is_none() => DecommissionState::Enrolled,
            // A restarted node gets no grace period: it may have requested its revocation already.
            DecommissionState::Enrolled if !local.is_starting => DecommissionState::Forwarding {
                until: now + GRACE_PERIOD,
            },
            DecommissionState::Forwarding { until } if now < until && !local.is_stopping => return,
            DecommissionState::Draining { .. } => self.state.clone(),
            _ => DecommissionState::Draining { request_at: now },
        };
        if next != self.state {
            let reconnect = matches!(self.state, DecommissionState::Removed(_));
            self.actions.push(Action::ReportState { reconnect });
            self.state = next;
        }
        if let DecommissionState::Draining { request_at } = &mut self.state
            && let Some(below) = revoke_below
            && *request_at <= now
            && !local.has_requests
            && !local.has_hints
        {
            *request_at = now + RETRY_INTERVAL;
            let mut revoked = Revocations::default();
            revoked.revoke_node(NodeId(id), below);
            self.actions.push(Action::RequestRevocation(revoked));
        }
    }

    // ---- Persistence ----

    /// Whether a save is due or in progress.
    pub(crate) fn is_saving(&self) -> bool {
        self.needs_save || self.is_save_running
    }

    pub(crate) fn has_save_failed(&self) -> bool {
        self.has_save_failed
    }

    /// Returns the list and the notices if a save is due, and none is in progress. The caller
    /// reports the result to [`Removal::on_saved`].
    pub(crate) fn start_save(&mut self) -> Option<(Arc<Revocations>, Vec<RevocationNotice>)> {
        if !self.needs_save || self.is_save_running {
            return None;
        }
        self.needs_save = false;
        self.is_save_running = true;
        let notices = self.notices.values().copied().collect();
        Some((Arc::clone(&self.revocations), notices))
    }

    /// Responds to the waiting revoke requests, unless the list has changed meanwhile and needs
    /// another save.
    pub(crate) fn on_saved(&mut self, result: &Result<(), String>) {
        self.is_save_running = false;
        self.has_save_failed = result.is_err();
        if self.needs_save {
            return;
        }
        for (caller, new) in self.unconfirmed.drain(..) {
            self.actions
                .push(Action::Respond(caller, result.clone().map(|()| new)));
        }
    }

    pub(crate) fn retry_failed_save(&mut self) {
        self.needs_save |= self.has_save_failed && !self.is_save_running;
    }

    /// Responds with the result of [`Removal::revoke`]. A success waits until the whole list is on
    /// disk, even if the request has added nothing.
    pub(crate) fn respond_when_saved(
        &mut self,
        caller: Caller,
        result: Result<Revocations, String>,
    ) {
        if result.is_ok() {
            self.retry_failed_save();
        }
        match result {
            Ok(new) if self.is_saving() => self.unconfirmed.push((caller, new)),
            result => self.actions.push(Action::Respond(caller, result)),
        }
    }

    /// Forgets abandoned revoke requests, which would otherwise accumulate while the disk hangs.
    pub(crate) fn retain_callers(&mut self, is_waiting: impl Fn(Caller) -> bool) {
        self.unconfirmed.retain(|(caller, _)| is_waiting(*caller));
    }
}
