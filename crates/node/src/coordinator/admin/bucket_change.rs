//! Schema changes: coordinates requests that show, create, change or drop a bucket.
//!
//! Only an empty bucket can be created with a non-default kind or placement, so the coordinator
//! lists it first. It then proposes the new entry to every node, and responds once enough nodes
//! have persisted it. If a node has a greater entry, the coordinator rebases the change on that
//! entry and proposes the result.
//!
//! `bucket_proposal` tracks a proposal, and `cluster::buckets` applies a change to an entry.
//!
//! This module also restarts reads that encounter a newer generation of their bucket.

use std::sync::Arc;

use quorate_protocol::{
    BucketAction, BucketEntry, BucketKind, BucketRequest, ChangeBlocker, KeyspaceCoverage,
    ListRequest, Listing, Message, Options, PropertyChanges, Quorum, Rejection, ReplicaReply,
    ReplicaRequest, RequestId, Response, SupersededGenerations,
};
use quorate_ring::NodeId;
use quorate_storage::FeatureLevel;

use crate::api::Event;
use crate::cluster::buckets::Proposal;
use crate::cluster::quorum::{QuorumFailure, QuorumState};
use crate::cluster::target::KeyTarget;
use crate::context::{LocalMessage, NodeContext};
use crate::coordinator::admin::bucket_proposal::BucketChangeState;
use crate::coordinator::{
    ATTEMPTS_MAX, BucketCheck, Coordinator, RequestContext, RequestKind, validation,
};
use crate::feature_levels::required_level;
use crate::kinds::DATABASE_KIND;

impl Coordinator {
    /// Handles a client's bucket request.
    pub(crate) fn on_bucket_request(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        request: BucketRequest,
    ) -> Result<(), Rejection> {
        validation::check_bucket_name(&request.bucket)?;
        cx.buckets.check_superseded_exists(&request.bucket)?;
        if request.action == BucketAction::Show {
            let entry = cx.buckets.entry(&request.bucket);
            let description = cx.buckets.describe(&entry, &cx.layouts);
            cx.respond(request_cx.reply_to, Response::Bucket(Box::new(description)));
            return Ok(());
        }
        if let Some((bucket, generation)) = SupersededGenerations::parse_name(&request.bucket) {
            // This request is a drop, the only change that validation allows for a superseded
            // generation. It leaves the bucket's properties unchanged.
            let proposal = Proposal {
                entry: cx.buckets.build_superseded_drop_entry(bucket, generation)?,
                must_be_empty: false,
                may_skip_regions: false,
            };
            let request = BucketRequest {
                bucket: bucket.to_owned(),
                action: BucketAction::Update(PropertyChanges::default()),
            };
            return self.propose_change(cx, request_cx, request, proposal);
        }
        if let BucketAction::Create(changes)
        | BucketAction::Restore(changes)
        | BucketAction::Update(changes)
        | BucketAction::Set(changes)
        | BucketAction::Close { changes, .. } = &request.action
        {
            if let Some(kind) = changes.kind {
                check_kind_supported(cx, kind)?;
            }
            if changes.non_atomic_multi.is_some() {
                check_feature_level(cx, FeatureLevel::SECOND, "non_atomic_multi")?;
            }
            if let Some(keyspace) = &changes.keyspace {
                cx.buckets
                    .check_may_create_keyspace(keyspace, &request_cx.principals)?;
            }
        }
        if request.action == BucketAction::AutoCreateDatabase {
            check_kind_supported(cx, DATABASE_KIND)?;
        }
        if matches!(request.action, BucketAction::Close { .. }) {
            check_feature_level(cx, FeatureLevel::SECOND, "a restore")?;
        }
        let current = cx.buckets.entry(&request.bucket);
        let generation = current.generation;
        let proposal = cx.buckets.propose(current, &request.action, &cx.layouts)?;
        if proposal.must_be_empty {
            // Check the quota first, to avoid a needless listing. It is checked again after the
            // listing, because other creations may exhaust it in the meantime.
            cx.check_quotas(&proposal.entry, &request_cx.principals)?;
            return self.check_for_keys(cx, request_cx, request, generation, None);
        }
        self.propose_change(cx, request_cx, request, proposal)
    }

    /// Proposes a new bucket table entry to all nodes.
    fn propose_change(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        request: BucketRequest,
        proposal: Proposal,
    ) -> Result<(), Rejection> {
        cx.check_quotas(&proposal.entry, &request_cx.principals)?;
        let up = cx.nodes_up();
        let needed = cx.buckets.schema_change_quorums(
            &request.bucket,
            &request.action,
            &proposal.entry,
            proposal.may_skip_regions,
            &cx.layouts,
            &up,
        );
        for spec in &needed {
            cx.check_reachable(spec)?;
        }
        let state = BucketChangeState::new(request, proposal, needed);
        let id = self.start(cx, request_cx, RequestKind::Change(Box::new(state)));
        self.send_change(cx, id);
        Ok(())
    }

    /// Lists the bucket to find out whether it has keys.
    fn check_for_keys(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        request: BucketRequest,
        generation: u32,
        after: Option<String>,
    ) -> Result<(), Rejection> {
        let list = ListRequest {
            bucket: request.bucket.clone(),
            after,
            limit: 1,
            options: Options {
                // Query a majority per region, so that the listing finds every acknowledged write,
                // even one with a local quorum in another region.
                r: Some(Quorum::Each),
                allow_missing_bucket: true,
                ..Options::default()
            },
            ..ListRequest::default()
        };
        self.begin_list(cx, request_cx, list, Some((request, generation)))
    }

    /// Continues a bucket creation after the emptiness check. A put that arrives before all nodes
    /// learn of the new bucket is stored in the superseded generation.
    pub(crate) fn on_bucket_checked(&mut self, cx: &mut NodeContext, check: BucketCheck) {
        let BucketCheck {
            mut request_cx,
            request: (request, generation),
            found,
        } = check;
        let reply_to = request_cx.reply_to;
        let current = cx.buckets.entry(&request.bucket);
        if current.generation != generation {
            // The bucket was dropped or changed during the listing, so the result does not apply to
            // its new generation. The request has had no effect.
            let changed = Rejection::BucketChanged(Box::new(current));
            return cx.respond(reply_to, Response::Rejected(changed));
        }
        let proposal = cx.buckets.propose(current, &request.action, &cx.layouts);
        let proposal = match proposal {
            Ok(proposal) => proposal,
            Err(rejection) => return cx.respond(reply_to, Response::Rejected(rejection)),
        };
        let next_step = match found {
            Response::Listed(page) if !page.keys.is_empty() && proposal.must_be_empty => Err(
                Response::Rejected(cx.buckets.not_empty_error(&proposal.entry)),
            ),
            Response::Listed(Listing {
                next: next @ Some(_),
                keys,
                ..
            }) if keys.is_empty() => {
                request_cx.began = cx.now;
                self.check_for_keys(cx, request_cx, request, generation, next)
                    .map_err(Response::Rejected)
            }
            Response::Listed(_) => self
                .propose_change(cx, request_cx, request, proposal)
                .map_err(Response::Rejected),
            other => Err(other),
        };
        if let Err(rejected) = next_step {
            cx.respond(reply_to, rejected);
        }
    }

    /// Sends a proposal to every reachable node, beginning with this one.
    fn send_change(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(change) = self.change_state_mut(id) else {
            return;
        };
        let entry = change.proposed.clone();
        for (node, peer) in &cx.peers {
            if !peer.up {
                change.mark_failed(*node);
            }
        }
        // Store the entry locally before the next creation checks its quotas.
        cx.enqueue_first(LocalMessage::Request(
            id,
            ReplicaRequest::Bucket(Box::new(entry.clone())),
        ));
        let header = self.requests[&id].request_cx.replica_header(cx);
        for node in cx.up_peers() {
            let request = ReplicaRequest::Bucket(Box::new(entry.clone()));
            let message = Message::Replica(id, header.clone(), request);
            cx.send(node, message);
        }
    }

    /// Resends a proposal to a node that rejected it because of a layout mismatch.
    pub(crate) fn resend_proposal_to(&mut self, cx: &mut NodeContext, id: RequestId, node: NodeId) {
        let Some(change) = self.change_state(id) else {
            return;
        };
        let header = self.requests[&id].request_cx.replica_header(cx);
        let request = ReplicaRequest::Bucket(Box::new(change.proposed.clone()));
        cx.send(node, Message::Replica(id, header, request));
    }

    /// Resends a proposal after a layout change, which may require other nodes to confirm it.
    ///
    /// A creation fails if the bucket has lost its last region in the meantime. The outcome is
    /// unknown, because this node has already stored the proposal.
    pub(crate) fn retarget_change(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(change) = self.change_state_mut(id) else {
            return;
        };
        let placement = cx.buckets.resolve(&change.bucket).1.placement.clone();
        if change.proposed.version == 0 && placement.coverage() != KeyspaceCoverage::Covered {
            let response = change.quorum_failure(QuorumFailure::Unreachable);
            return self.finish(cx, id, response);
        }
        let up = cx.nodes_up();
        let needed = cx.buckets.schema_change_quorums(
            &change.bucket,
            &change.action,
            &change.proposed,
            change.may_skip_regions,
            &cx.layouts,
            &up,
        );
        change.set_quorums(needed);
        self.send_change(cx, id);
        self.advance_change(cx, id);
    }

    /// Handles a node's reply to a proposal.
    pub(crate) fn on_change_reply(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: RequestId,
        reply: ReplicaReply,
    ) {
        // The node has a bucket entry that wins over the proposal. Merge that entry and rebase the
        // change on it.
        if let ReplicaReply::Bucket(entry) = reply {
            cx.merge_returned_entry(from, &entry);
            return self.retry_proposal(cx, id, *entry);
        }
        let Some(change) = self.change_state_mut(id) else {
            return;
        };
        match reply {
            ReplicaReply::Merged { synced: true } => change.mark_stored(from),
            ReplicaReply::Rejected(Rejection::LayoutMismatch { .. }) => {
                change.on_wrong_layout(from, ATTEMPTS_MAX);
                cx.on_wrong_layout(from);
            }
            _ => change.mark_failed(from),
        }
        self.advance_change(cx, id);
    }

    /// Rebases the change on the entry that another node returned, and proposes the result. That
    /// entry may have been acknowledged to a client, so it takes precedence over a local creation
    /// with the same version. Local updates are kept if the immutable properties match.
    fn retry_proposal(&mut self, cx: &mut NodeContext, id: RequestId, received: BucketEntry) {
        let Some(change) = self.change_state(id) else {
            return;
        };
        let response = change.quorum_failure(QuorumFailure::Unreachable);
        let begins_generation = change.proposed.version == 0;
        // Give up after the last attempt. Also give up if a concurrent change has started a new
        // generation that this change would supersede, because that generation may contain data. In
        // both cases the outcome is unknown, because some nodes may have accepted the last
        // proposal.
        if change.is_last_attempt() || (begins_generation && !change.action.drops_data()) {
            return self.finish(cx, id, response);
        }
        let request = BucketRequest {
            bucket: change.bucket.clone(),
            action: change.action.clone(),
        };
        let local = cx.buckets.entry(&request.bucket);
        let base = if (received.generation, received.version) >= (local.generation, local.version) {
            let joined = local.join(&received);
            BucketEntry {
                superseded: joined.superseded,
                is_explicit: joined.is_explicit,
                restore: joined.restore,
                updates: received.merged_updates(&local),
                ..received
            }
        } else {
            local
        };
        let proposal = match cx.buckets.propose(base, &request.action, &cx.layouts) {
            // The change would now supersede a generation that was not checked for keys.
            Ok(proposal) if proposal.must_be_empty => {
                return self.finish(cx, id, response);
            }
            Ok(proposal) if begins_generation || proposal.entry > change.proposed => proposal,
            // The other node is merely stale, and will catch up when bucket tables are compared.
            Ok(_) => return,
            // The outcome is unknown: some nodes have accepted the last proposal, and it may still
            // win when bucket tables are merged. A rejection would imply that it had no effect.
            Err(
                Rejection::Conflict(_)
                | Rejection::ChangeBlocked(_)
                | Rejection::BucketClosed(_)
                | Rejection::BucketChanged(_)
                | Rejection::ConditionFailed(_),
            ) => {
                return self.finish(cx, id, response);
            }
            Err(rejection) => return self.finish(cx, id, Response::Rejected(rejection)),
        };
        let up = cx.nodes_up();
        let needed = cx.buckets.schema_change_quorums(
            &request.bucket,
            &request.action,
            &proposal.entry,
            proposal.may_skip_regions,
            &cx.layouts,
            &up,
        );
        // Use a new request id, so that a late confirmation of the last proposal does not count for
        // this one.
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let RequestKind::Change(change) = state.kind else {
            return;
        };
        cx.emit(Event::BucketChangeRetried);
        let change = Box::new(change.retry(proposal, needed));
        let id = self.start(cx, state.request_cx, RequestKind::Change(change));
        self.send_change(cx, id);
    }

    /// Responds to the client once the change has reached its quorums, or can no longer reach them.
    pub(crate) fn advance_change(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(change) = self.change_state(id) else {
            return;
        };
        let response = match change.quorum_state() {
            QuorumState::Pending => return,
            QuorumState::Reached => {
                let described = cx.buckets.describe(&change.proposed, &cx.layouts);
                Response::Bucket(Box::new(described))
            }
            QuorumState::Unreachable => change.quorum_failure(QuorumFailure::Unreachable),
        };
        self.finish(cx, id, response);
    }

    // ---- Requests that encounter a newer bucket generation ----

    /// Handles a rejection from a replica that knows a newer bucket generation.
    pub(crate) fn on_bucket_changed(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        entry: &BucketEntry,
    ) {
        match self.requests.get_mut(&id).map(|state| &mut state.kind) {
            Some(RequestKind::Read(read)) => read.dropped_bucket = Some(entry.name.clone()),
            // A write is not retried in the new generation, so its outcome is unknown. Another
            // client may have read and deleted the value in the old generation, and a retry would
            // resurrect it.
            Some(RequestKind::Write(_)) => {}
            _ => return,
        }
        cx.emit(Event::BucketChanged);
    }

    /// Restarts or rejects a read that has encountered a newer generation of its bucket. Returns
    /// false if this node knows no newer generation.
    pub(crate) fn try_handle_newer_generation(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
    ) -> bool {
        let Some(read) = self.read_state(id) else {
            return false;
        };
        let Some(name) = &read.dropped_bucket else {
            return false;
        };
        let old = &read.target;
        let target = KeyTarget {
            origin: old.origin,
            ..cx.target(name, &old.key)
        };
        let options = &read.requirements.options;
        if let Err(rejection) = cx.buckets.check_access(name, &target.policy, options) {
            self.finish(cx, id, Response::Rejected(rejection));
            return true;
        }
        // Reject a pre-read, because its write may depend on what the client read in the old
        // generation. Reject a get if the kind or keyspace has changed, because it was validated
        // against the old ones. The client can retry in both cases.
        let is_different =
            target.policy.kind != old.policy.kind || target.vnode.keyspace != old.vnode.keyspace;
        if read.purpose.parent_write().is_some() || is_different {
            let changed = Rejection::BucketChanged(Box::new(cx.buckets.entry(name)));
            self.finish(cx, id, Response::Rejected(changed));
            return true;
        }
        if target.id == old.id {
            return false;
        }
        let Some(state) = self.remove_request(cx, id) else {
            return false;
        };
        let RequestKind::Read(mut read) = state.kind else {
            return false;
        };
        // Reset the session history, which belongs to the old generation.
        if let Some(session) = &mut read.requirements.session {
            *session = Arc::default();
        }
        let mut request_cx = state.request_cx;
        request_cx.began = cx.now;
        if let Err(rejection) = self.begin_read(
            cx,
            request_cx.clone(),
            target,
            read.requirements,
            read.purpose,
        ) {
            self.send_response(cx, request_cx, Response::Rejected(rejection));
        }
        true
    }
}

/// Checks that the cluster's feature level supports this bucket kind.
fn check_kind_supported(cx: &NodeContext, kind: BucketKind) -> Result<(), Rejection> {
    let needed = required_level(cx.config.feature_levels, kind);
    check_feature_level(cx, needed, &format!("bucket kind {kind}"))
}

/// Checks that the cluster has the feature level that `feature` needs.
fn check_feature_level(
    cx: &NodeContext,
    needed: FeatureLevel,
    feature: &str,
) -> Result<(), Rejection> {
    let current = cx.layouts.usable_feature_level();
    if needed.number <= current {
        return Ok(());
    }
    let blocker = if cx.layouts.newest().feature_level() >= needed.number {
        ChangeBlocker::ChangeInProgress
    } else {
        ChangeBlocker::FeatureLevel
    };
    let message = format!(
        "feature level too low: {feature} requires level {} (version {} or later), \
         cluster has feature level {current}",
        needed.number, needed.since
    );
    Err(Rejection::blocked(blocker, message))
}
