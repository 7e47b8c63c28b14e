//! Executes the requests of one Paxos round without storing anything. Each request sees a *view* of
//! its keys: the owner's records plus the deltas of earlier requests in the round (rule L6).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{
    Action, BucketId, Get, KeyChange, LockOperation, Rejection, Request, RequestId, Response, Write,
};

use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::coordinator::consensus::leases::{LeaseId, LeaseTable};
use crate::coordinator::consensus::lock::{Lock, decode_lock};
use crate::coordinator::consensus::request::{ConsensusState, ExecutionResult};
use crate::coordinator::consensus::term::Term;
use crate::coordinator::operations::{decode_operations, decode_read_purpose};
use crate::coordinator::write::checks::{check_space_and_clock, check_writable};
use crate::coordinator::write::plan::WritePlan;
use crate::coordinator::write::state::WriteState;
use crate::permissions::Permission;
use crate::replica::rows::corrupt;
use crate::replica::session::Session;
use crate::replica::units::{BatchSize, value_bytes};

/// The maximum number of requests per round. Executing them blocks the event loop.
const REQUESTS_MAX: usize = 128;

/// The maximum number of bytes that a round reads before it stops taking requests. This bounds the
/// memory for views and pending responses.
const READ_BYTES_MAX: usize = 4 << 20;

/// The client requests that one Paxos round executes.
pub(super) struct Batch<'a> {
    term: &'a mut Term,
    leases: LeaseTable,
    /// The records of the keys that the round changes, with its deltas so far applied.
    changed: BTreeMap<(BucketId, Bytes), Record>,
    read_bytes: usize,
    /// Whether the current request has a key in `changed`.
    has_changed_key: bool,
}

impl Batch<'_> {
    /// Executes requests from the front of `ready` until the round is full. All log entries must
    /// already be merged into the local records.
    pub(super) fn execute(
        cx: &mut NodeContext,
        requests: &mut Coordinator,
        term: &mut Term,
        ready: &mut VecDeque<RequestId>,
    ) {
        let mut batch = Batch {
            term,
            leases: std::mem::take(&mut requests.proposers.leases),
            changed: BTreeMap::new(),
            read_bytes: 0,
            has_changed_key: false,
        };
        let mut count = 0;
        while (count == 0 || batch.read_bytes < READ_BYTES_MAX)
            && count < REQUESTS_MAX
            && batch.term.has_capacity()
            && let Some(id) = ready.pop_front()
        {
            count += usize::from(batch.execute_request(cx, requests, id));
        }
        batch.leases.shrink_to(cx.config.limits.leases_max, cx.now);
        requests.proposers.leases = batch.leases;
    }

    /// Executes a request. Returns whether its response must wait for the Paxos round to succeed.
    fn execute_request(
        &mut self,
        cx: &mut NodeContext,
        requests: &mut Coordinator,
        id: RequestId,
    ) -> bool {
        let Some(state) = requests.consensus_state(id) else {
            return false;
        };
        self.has_changed_key = false;
        let outcome = match self.compute_result(cx, requests, state) {
            Ok(outcome) => outcome,
            // This rejection does not depend on the stored value, so it need not wait for the
            // round.
            Err(rejection) if rejection.may_succeed_elsewhere() => {
                requests.finish(cx, id, Response::Rejected(rejection));
                return false;
            }
            Err(rejection) => ExecutionResult::Response(Response::Rejected(rejection)),
        };
        self.term.defer_response(id, self.has_changed_key);
        if let Some(state) = requests.consensus_state_mut(id) {
            state.outcome = Some(outcome);
        }
        true
    }

    fn compute_result(
        &mut self,
        cx: &mut NodeContext,
        requests: &Coordinator,
        state: &ConsensusState,
    ) -> Result<ExecutionResult, Rejection> {
        if !state.is_last_resort {
            // The wall clock may have jumped while the request was queued, so check it again.
            cx.check_owner_clock(state.vnode())?;
        }
        let mut size = BatchSize::default();
        let mut views = Vec::with_capacity(state.targets.len());
        for target in &state.targets {
            let view = self.prepare_view(cx, target)?;
            size.add(&view, cx.config.limits.siblings_bytes_max)?;
            views.push(view);
        }
        let first = &state.targets[0];
        let target = cx.updated_target(first).unwrap_or_else(|| first.clone());
        let session = state.is_in_session.then(Arc::<Session>::default);
        match &state.request {
            Request::Get(get) => respond_to_get(cx, requests, &target, session, get, &views[0])
                .map(ExecutionResult::Response),
            Request::Write(write) => match &write.keys[0].action {
                Action::Lock(operation) => self.lock(cx, requests, target, operation, write, views),
                _ => self.write(cx, requests, target, session, write, views),
            },
            other => unreachable!("{} is not a key request", other.name()),
        }
    }

    /// Loads a key's record with the round's earlier deltas applied, and appends the removal of its
    /// expired values to the Paxos log.
    fn prepare_view(
        &mut self,
        cx: &mut NodeContext,
        target: &KeyTarget,
    ) -> Result<Record, Rejection> {
        let vnode = target.vnode;
        let bucket = target.id;
        let key = target.key_bytes();
        if let Some(rejection) = cx.buckets.stale_bucket_rejection(bucket, vnode.keyspace) {
            return Err(rejection);
        }
        self.term.record_bucket_use(bucket);
        let mut view = if let Some(changed) = self.changed.get(&(bucket, key.clone())) {
            self.has_changed_key = true;
            changed.clone()
        } else {
            cx.replica
                .check_key(Permission::ServeQuorumReads, vnode, bucket, &key)?;
            Arc::unwrap_or_clone(cx.replica.load_cached(vnode, bucket, &key)?)
        };
        self.read_bytes += value_bytes(&view);
        // Log the removal of an expired value, so that no later owner can return it, regardless of
        // its clock (rule L13).
        cx.replica.wall_clock().check_expiry_is_confirmed(&view)?;
        let now_ms = cx.replica.wall_clock().now_ms;
        if let Some(removal) = expiry_delta(target, &view, now_ms)? {
            view.merge(&removal);
            self.changed.insert((bucket, key.clone()), view.clone());
            self.has_changed_key = true;
            let record = removal.encode();
            self.term.append(
                vec![KeyChange {
                    bucket,
                    key,
                    record,
                }],
                now_ms,
            );
        }
        Ok(view)
    }

    /// Executes the lock operation in `write`, and stores the lock if it has changed.
    fn lock(
        &mut self,
        cx: &mut NodeContext,
        requests: &Coordinator,
        target: KeyTarget,
        operation: &LockOperation,
        write: &Write,
        views: Vec<Record>,
    ) -> Result<ExecutionResult, Rejection> {
        let lock = Lock {
            target: &target,
            record: decode_lock(&target, &views[0])?,
            leases: &mut self.leases,
            term_began: self.term.began(),
            now: cx.now,
        };
        let token = self.term.next_sequence(cx.replica.wall_clock().now_ms);
        let (result, action) = lock.execute(operation, token)?;
        let Some(action) = action else {
            return Ok(ExecutionResult::Response(Response::Lock(result)));
        };
        let mut write = write.clone();
        write.keys[0].action = action;
        let mut outcome = self.write(cx, requests, target.clone(), None, &write, views)?;
        // Remove the lease only after the write succeeds, because a holder may still rely on its
        // lease if the release is rejected.
        if let LockOperation::Release(id) = operation {
            self.leases.remove(LeaseId::new(&target, id));
        }
        if let ExecutionResult::Write { state, .. } = &mut outcome {
            state.lock_outcome = Some(Box::new(result));
        }
        Ok(outcome)
    }

    /// Computes a write and appends its deltas to the log. Once logged, the write can no longer be
    /// rejected (rule L10).
    fn write(
        &mut self,
        cx: &mut NodeContext,
        requests: &Coordinator,
        target: KeyTarget,
        session: Option<Arc<Session>>,
        write: &Write,
        views: Vec<Record>,
    ) -> Result<ExecutionResult, Rejection> {
        let operations = decode_operations(write)?;
        let mut write_plan = WritePlan::new(cx, target, None, write.clone(), operations)?;
        write_plan.session = session;
        let requirements = write_plan.requirements()?;
        let only_reads = write_plan.only_reads();
        check_writable(cx, write_plan.target(), &requirements)?;
        check_space_and_clock(cx, &write_plan, &requirements)?;
        let mut state = Box::new(WriteState::new(&write_plan, requirements));
        let write = write_plan.into_vnode_write(cx, &state.requirements);
        let written = cx.replica.compute_write(write, views)?;

        let mut changes = Vec::new();
        for (key, written) in state.keys.iter().zip(&written) {
            if written.has_effect {
                let bucket = key.target.id;
                let key = key.key.clone();
                let view = Record::clone(&written.record);
                self.changed.insert((bucket, key.clone()), view);
                // Unlike in a quorum write, a trimmed delta needs no dependency list, because Paxos
                // applies no operation twice.
                let record = written.delta.clone();
                changes.push(KeyChange {
                    bucket,
                    key,
                    record,
                });
            }
        }
        let now_ms = cx.replica.wall_clock().now_ms;
        let is_logged = !changes.is_empty();
        state.mark_written(written, now_ms);
        if only_reads && !is_logged {
            let response =
                requests.build_write_response(cx, &state, state.requirements.return_body);
            return Ok(ExecutionResult::Response(response));
        }
        state.fencing_token = Some(self.term.append(changes, now_ms));
        self.has_changed_key |= is_logged;
        Ok(ExecutionResult::Write { state, is_logged })
    }
}

/// Returns the delta that removes the expired values of `view`, or `None` if none has expired.
fn expiry_delta(
    target: &KeyTarget,
    view: &Record,
    now_ms: u64,
) -> Result<Option<Record>, Rejection> {
    let mut ranges: Vec<_> = view.expired(now_ms).collect();
    if ranges.is_empty() {
        return Ok(None);
    }
    // If the key has no visible value left, remove all its values. Otherwise, older values that the
    // expired one was hiding would reappear.
    if !target
        .policy
        .rules()
        .has_value(view, now_ms)
        .map_err(corrupt)?
    {
        ranges = view.live().iter().map(|value| value.range).collect();
    }
    // As with a delete, include the existing tombstones for replicas that missed earlier writes.
    let mut removed = view.tombstones().clone();
    for range in ranges {
        removed.insert_range(range);
    }
    Ok(Some(Record::from_parts(Vec::new(), removed)))
}

fn respond_to_get(
    cx: &NodeContext,
    requests: &Coordinator,
    target: &KeyTarget,
    session: Option<Arc<Session>>,
    get: &Get,
    view: &Record,
) -> Result<Response, Rejection> {
    let purpose = decode_read_purpose(get, target)?;
    let now_ms = cx.replica.wall_clock().now_ms;
    let key_response =
        requests.build_get_response(cx, target, &purpose, &get.options, view, now_ms)?;
    let response = Response::from(key_response);
    let Some(session) = session else {
        return Ok(response);
    };
    let session = session.read(target.policy.rules(), view, now_ms);
    Ok(requests.wrap_in_session(cx, target, &get.options, &session, &response))
}
