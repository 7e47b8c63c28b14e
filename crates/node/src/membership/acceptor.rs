//! The acceptor in the Paxos vote on the next ring layout. The proposer is in `paxos`.
//!
//! An acceptor that may have forgotten a vote still responds, but as [`VoterState::Unrecovered`].
//! It recovers by adopting the promises of all other nodes (see `context::lifecycle`).

use quorate_protocol::{Ballot, LayoutReply, Promise, ProposedLayout, VoterState};

use crate::cluster::layouts::check_successor;
use crate::context::NodeContext;
use crate::feature_levels::newest;
use crate::membership::Membership;
use crate::membership::paxos::ROUND_MAX;
use crate::permissions::Permission;

fn voter_state(cx: &NodeContext) -> VoterState {
    if cx.may(Permission::VoteOnLayouts) {
        VoterState::Recovered
    } else {
        VoterState::Unrecovered
    }
}

impl Membership {
    /// This acceptor's state for the next layout.
    pub(crate) fn next_promise(&self, cx: &NodeContext) -> Option<&Promise> {
        self.promise_for_version(cx.layouts.version() + 1)
    }

    /// Merges another acceptor's state into this one, to recover forgotten votes.
    ///
    /// # Errors
    /// Fails if the state is invalid or cannot be stored. The peer must then not count towards the
    /// recovery.
    pub(crate) fn adopt_promise(
        &mut self,
        cx: &mut NodeContext,
        mut remote: Promise,
    ) -> Result<(), ()> {
        if remote.version != cx.layouts.version() + 1 {
            return Ok(());
        }
        if let Some((_, proposed)) = &remote.accepted {
            check_successor(cx.layouts.newest(), proposed).map_err(drop)?;
            cx.mark_feature_level(&proposed.layout)?;
        }
        if let Some(local) = self.next_promise(cx) {
            let accepted_ballot =
                |promise: &Promise| promise.accepted.as_ref().map(|(ballot, _)| *ballot);
            remote.promised = remote.promised.max(local.promised);
            if accepted_ballot(local) >= accepted_ballot(&remote) {
                remote.accepted.clone_from(&local.accepted);
            }
            if remote == *local {
                return Ok(());
            }
        }
        self.store_promise(cx, remote)
    }

    /// This node's promise for this layout version.
    fn promise_for_version(&self, version: u64) -> Option<&Promise> {
        self.promised.as_ref().filter(|p| p.version == version)
    }

    /// Whether this node is an acceptor for a layout of this version. It must be in a live layout,
    /// and the previous version must be the latest one that it knows.
    fn is_acceptor_for(&self, cx: &NodeContext, version: u64) -> bool {
        self.awaiting_disk.is_none()
            && cx.layouts.version() + 1 == version
            && cx.layouts.node(cx.config.me).is_some()
    }

    /// Handles a proposer's `Prepare`.
    pub(crate) fn on_prepare(
        &mut self,
        cx: &mut NodeContext,
        version: u64,
        ballot: Ballot,
    ) -> LayoutReply {
        if !self.is_acceptor_for(cx, version) || ballot.round > ROUND_MAX {
            return LayoutReply::State(Box::new(self.latest_layouts(cx).known().clone()));
        }
        let known = self.promise_for_version(version);
        if let Some(known) = known.filter(|p| p.promised > ballot) {
            return LayoutReply::Rejected(known.promised);
        }
        let accepted = known.and_then(|p| p.accepted.clone());
        let promise = Promise {
            version,
            promised: ballot,
            accepted: accepted.clone(),
        };
        match self.store_promise(cx, promise) {
            Ok(()) => LayoutReply::Promised(
                ballot,
                newest(cx.config.feature_levels),
                accepted,
                voter_state(cx),
            ),
            Err(()) => LayoutReply::State(Box::new(self.latest_layouts(cx).known().clone())),
        }
    }

    /// Handles a proposer's `Accept`.
    pub(crate) fn accept_layout(
        &mut self,
        cx: &mut NodeContext,
        ballot: Ballot,
        proposed: ProposedLayout,
    ) -> LayoutReply {
        let version = proposed.layout.version();
        let is_valid = check_successor(cx.layouts.newest(), &proposed).is_ok();
        if !self.is_acceptor_for(cx, version) || !is_valid {
            return LayoutReply::State(Box::new(self.latest_layouts(cx).known().clone()));
        }
        if let Some(known) = self
            .promise_for_version(version)
            .filter(|p| p.promised > ballot)
        {
            return LayoutReply::Rejected(known.promised);
        }
        // The promise contains the layout, so storing it requires the layout's feature level.
        let marked = cx.mark_feature_level(&proposed.layout);
        let promise = Promise {
            version,
            promised: ballot,
            accepted: Some((ballot, Box::new(proposed))),
        };
        match marked.and_then(|()| self.store_promise(cx, promise)) {
            Ok(()) => LayoutReply::Accepted(ballot, voter_state(cx)),
            Err(()) => LayoutReply::State(Box::new(self.latest_layouts(cx).known().clone())),
        }
    }

    /// Writes a promise to disk. The reply to the proposer is held back until the write is durable.
    fn store_promise(&mut self, cx: &mut NodeContext, promise: Promise) -> Result<(), ()> {
        cx.replica
            .disk
            .store_layout_promise(&promise)
            .map_err(|_| ())?;
        self.promised = Some(promise);
        Ok(())
    }
}
