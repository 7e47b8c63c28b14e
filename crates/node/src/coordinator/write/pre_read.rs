//! Read-before-write: a quorum read of the keys, if the write depends on their values. Most writes
//! skip this.
//!
//! Each module in `paths` has the rule that selects these writes. The local replica also requests a
//! read if a write would remove or restart an expired value (`replica/write/extensions.rs`). A
//! replica that may be behind looks for a missed first TTL before it adds to a counter, set or map.
//!
//! Other clients may write between the read and the write, so the local replica checks conditions
//! atomically with the write (`replica/write/condition.rs`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_crdt::{KeyGrouping, has_ttl};
use quorate_protocol::{KeyResponse, MergeRequest, Options, Rejection, RequestId, Response};

use crate::context::NodeContext;
use crate::coordinator::read::state::ReadPurpose;
use crate::coordinator::requirements::{QuorumRequirements, ReadRequirements};
use crate::coordinator::write::checks::check_writable;
use crate::coordinator::write::plan::{KeyWritePlan, ReadBeforeWrite, WritePlan};
use crate::coordinator::{Coordinator, KeyRead, KeyReadResult, RequestContext, RequestKind};
use crate::replica::units::BatchSize;
use crate::replica::write::extensions::ExpiryReadState;
use crate::replica::{VnodeWrite, corrupt};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of concurrent pre-reads per write, enough to hide network latency.
pub(crate) const READS_MAX: usize = 16;

/// The timeout for optional pre-reads. Healthy replicas respond much sooner.
const OPTIONAL_READ_MAX: Duration = Duration::from_millis(500);

/// The state of a write that reads some of its keys first.
#[derive(Debug)]
pub(crate) struct PreReadState {
    pub(crate) write_plan: WritePlan,
    /// When the write starts, even if optional reads are still in flight.
    reads_until: Time,
    /// The size of the values that the reads have found.
    found: BatchSize,
    /// The index of the first key not yet considered for a read.
    next: usize,
    /// The in-flight reads, each with its key index.
    reads: SmallMap<RequestId, usize>,
}

impl PreReadState {
    /// The reads that are in flight for this write.
    pub(crate) fn reads(&self) -> impl Iterator<Item = RequestId> + '_ {
        self.reads.keys().copied()
    }

    /// Replaces a read that was restarted after a layout change.
    pub(crate) fn replace_read(&mut self, from: RequestId, to: RequestId) {
        if let Some(index) = self.reads.remove(&from) {
            self.reads.insert(to, index);
        }
    }

    /// Returns the index of the next key to read, or `None` if none remains or the concurrency
    /// limit is reached.
    fn take_next_key_index(&mut self) -> Option<usize> {
        if self.reads.len() >= READS_MAX {
            return None;
        }
        let keys = &self.write_plan.keys;
        let next = (self.next..keys.len())
            .find(|index| keys[*index].read_before_write != ReadBeforeWrite::Skip);
        self.next = next.map_or(keys.len(), |index| index + 1);
        next
    }
}

/// Returns the quorums of a key's pre-read.
fn read_requirements(
    write_plan: &WritePlan,
    key: &KeyWritePlan,
) -> Result<ReadRequirements, Rejection> {
    if key.read_before_write == ReadBeforeWrite::FirstTtl {
        // Use neither fallbacks nor the session, because both would transfer whole records.
        let options = Options {
            sloppy: Some(false),
            ..write_plan.options
        };
        return QuorumRequirements::new(&key.target, &options, None).read();
    }
    let session = write_plan.session.as_ref();
    QuorumRequirements::new(&key.target, &write_plan.options, session).read()
}

/// Returns the repairs that give the local replica the first TTLs that the pre-reads have found, so
/// that later additions need no read.
fn first_ttl_repairs(write_plan: &WritePlan) -> Vec<MergeRequest> {
    let mut repairs = Vec::new();
    for KeyWritePlan { target, plan, .. } in &write_plan.keys {
        if plan.expiry_read == ExpiryReadState::FoundFirstTtl
            && let Some(read) = &plan.read
        {
            let key = target.key_bytes();
            repairs.push(MergeRequest::new(
                target.vnode,
                target.id,
                key,
                read.encode(),
            ));
        }
    }
    repairs
}

impl Coordinator {
    /// Starts the pre-reads of a write.
    pub(crate) fn begin_pre_read(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        write_plan: WritePlan,
    ) -> Result<(), Rejection> {
        // If the write cannot meet its quorums, reject it before the reads.
        for key in &write_plan.keys {
            if key.read_before_write == ReadBeforeWrite::Required {
                read_requirements(&write_plan, key)?;
            }
        }
        if !write_plan.only_reads() {
            check_writable(cx, write_plan.target(), &write_plan.requirements()?)?;
        }
        let remaining = request_cx.deadline.since(cx.now);
        let state = PreReadState {
            write_plan,
            reads_until: cx.now.after((remaining / 2).min(OPTIONAL_READ_MAX)),
            found: BatchSize::default(),
            next: 0,
            reads: SmallMap::new(),
        };
        let id = self.start(cx, request_cx, RequestKind::PreRead(Box::new(state)));
        self.advance_pre_reads(cx, id);
        Ok(())
    }

    /// Handles a write that the local replica deferred because the keys at the indexes in `expired`
    /// have expired values. Reads these keys, then restarts the write.
    pub(crate) fn pre_read_expired_keys(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        write: VnodeWrite,
        expired: &[usize],
    ) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let request_cx = state.request_cx;
        let RequestKind::Write(deferred) = state.kind else {
            unreachable!("only a write is passed to the replica");
        };
        let mut keys: Vec<_> = deferred
            .keys
            .into_iter()
            .zip(write.keys)
            .map(|(key, plan)| KeyWritePlan {
                target: key.target,
                plan,
                read_before_write: ReadBeforeWrite::Skip,
                read_holders: Vec::new(),
            })
            .collect();
        for index in expired {
            keys[*index].read_before_write = ReadBeforeWrite::BestEffort;
            keys[*index].plan.expiry_read = ExpiryReadState::Tried;
        }
        let write_plan = WritePlan {
            keys,
            options: deferred.requirements.options,
            session: write.session,
            operation: deferred.operation,
            bytes: deferred.bytes,
            has_only_plain_puts: deferred.has_only_plain_puts,
        };
        if let Err(rejection) = self.begin_pre_read(cx, request_cx.clone(), write_plan) {
            self.send_response(cx, request_cx, Response::Rejected(rejection));
        }
    }

    /// Starts the reads that a write needs now. Starts the write once all keys are read.
    fn advance_pre_reads(&mut self, cx: &mut NodeContext, id: RequestId) {
        loop {
            let Some(state) = self.pre_read_state_mut(id) else {
                return;
            };
            let Some(index) = state.take_next_key_index() else {
                break;
            };
            let reads_until = state.reads_until;
            let write_plan = &state.write_plan;
            let key = &write_plan.keys[index];
            let target = key.target.clone();
            let must_read = key.read_before_write == ReadBeforeWrite::Required;
            if !must_read && reads_until <= cx.now {
                continue;
            }
            let requirements = read_requirements(write_plan, key);
            let is_single_key = write_plan.keys.len() == 1;
            let plan = &key.plan;
            let purpose = if key.read_before_write == ReadBeforeWrite::FirstTtl {
                ReadPurpose::FirstTtl(id)
            } else if plan.write.reads_only_for_bounds() {
                ReadPurpose::Bounds(id)
            } else if is_single_key && plan.needs_only_freshness_check() {
                // Limit freshness checks to single-key writes. With several keys, the local replica
                // could become incomplete while the other keys are read.
                ReadPurpose::FreshnessCheck(id)
            } else {
                ReadPurpose::Write(id)
            };
            let mut request_cx = self.requests[&id].request_cx.clone();
            request_cx.began = cx.now;
            // Trace the pre-read only for single-key writes, because an explanation cannot hold the
            // reads of several keys.
            if !is_single_key {
                request_cx.explain_log = None;
            }
            if !must_read {
                request_cx.deadline = reads_until;
            }
            let started = requirements.and_then(|requirements| {
                self.begin_read(cx, request_cx, target, requirements, purpose)
            });
            match started {
                Ok(read) => {
                    if let Some(state) = self.pre_read_state_mut(id) {
                        state.reads.insert(read, index);
                    }
                }
                Err(_) if !must_read => {}
                Err(rejection) => return self.finish(cx, id, Response::Rejected(rejection)),
            }
        }
        let Some(state) = self
            .pre_read_state(id)
            .filter(|state| state.reads.is_empty())
        else {
            return;
        };
        if Self::has_outlived_layouts(cx, state.write_plan.target()) {
            return self.restart_exclusive_write(cx, id);
        }
        match self.build_response_if_no_op(cx, &state.write_plan) {
            Ok(None) => {}
            Ok(Some(response)) => return self.finish(cx, id, response),
            Err(rejection) => return self.finish(cx, id, Response::Rejected(rejection)),
        }
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let mut request_cx = state.request_cx;
        let RequestKind::PreRead(prepared) = state.kind else {
            return;
        };
        request_cx.began = cx.now;
        let mut write_plan = prepared.write_plan;
        for key in &mut write_plan.keys {
            // Refresh the target, because the layouts may have changed during the reads.
            if let Some(target) = cx.updated_target(&key.target) {
                key.target = target;
            }
        }
        let repairs = first_ttl_repairs(&write_plan);
        let is_grouped = write_plan.target().policy.grouping != KeyGrouping::None;
        let trace = request_cx.trace;
        if let Err(rejection) = self.write_locally(cx, request_cx.clone(), write_plan) {
            self.send_response(cx, request_cx, Response::Rejected(rejection));
        }
        for repair in repairs {
            self.send_read_repair(cx, cx.config.me, repair, is_grouped, trace);
        }
    }

    /// Handles a completed pre-read.
    pub(crate) fn on_key_read(&mut self, cx: &mut NodeContext, read: KeyRead) {
        let KeyRead {
            parent: id,
            read,
            found,
            log,
        } = read;
        if log.is_some()
            && let Some(state) = self.requests.get_mut(&id)
        {
            state.request_cx.explain_log = log;
        }
        if found.is_err() && self.has_lost_permission(id) {
            return self.restart_exclusive_write(cx, id);
        }
        let Some(state) = self.pre_read_state_mut(id) else {
            return;
        };
        let Some(index) = state.reads.remove(&read) else {
            return;
        };
        let key = &mut state.write_plan.keys[index];
        let needs_primary =
            key.plan.needs_primary || key.read_before_write == ReadBeforeWrite::Required;
        let limit = cx.config.limits.siblings_bytes_max;
        match found {
            Ok(found) if key.read_before_write == ReadBeforeWrite::FirstTtl => {
                if has_ttl(&found.record) && state.found.add(&found.record, limit).is_ok() {
                    key.plan.read = Some(found.record);
                    key.plan.expiry_read = ExpiryReadState::FoundFirstTtl;
                }
            }
            Ok(found) if needs_primary && !found.has_primary => {
                let rejection = cx.no_primary_rejection(&key.target);
                return self.finish(cx, id, Response::Rejected(rejection));
            }
            Ok(KeyReadResult {
                record,
                holders,
                replicas_agree,
                hint_holders,
                ..
            }) => {
                if let Err(rejection) = state.found.add(&record, limit) {
                    return self.finish(cx, id, Response::Rejected(rejection));
                }
                key.plan.read = Some(record);
                key.read_holders = holders;
                key.plan.replicas_agree = replicas_agree;
                if let Some(session) = &mut state.write_plan.session {
                    Arc::make_mut(session).add_hint_holders(hint_holders);
                }
            }
            Err(response) if key.read_before_write == ReadBeforeWrite::Required => {
                return self.finish(cx, id, response);
            }
            Err(_) => {}
        }
        self.advance_pre_reads(cx, id);
    }

    /// Returns the response if the pre-reads show that the write is a no-op, and `None` otherwise.
    ///
    /// # Errors
    /// Fails if the pre-reads show that a condition does not hold. This is checked before the write
    /// starts, because starting it would create its bucket.
    fn build_response_if_no_op(
        &self,
        cx: &NodeContext,
        write_plan: &WritePlan,
    ) -> Result<Option<Response>, Rejection> {
        let now_ms = cx.replica.wall_clock().now_ms;
        let session = write_plan.session.as_deref();
        let mut is_no_op = true;
        for KeyWritePlan { target, plan, .. } in &write_plan.keys {
            let Some(read) = &plan.read else {
                is_no_op = false;
                continue;
            };
            let checked = plan.check_condition(&Record::new(), session, now_ms);
            checked.map_err(|rejection| match write_plan.keys.len() {
                1 => rejection,
                _ => rejection.with_key_prefix(&target.bucket, &target.key),
            })?;
            is_no_op &= plan
                .rules
                .is_noop_write(&plan.write, read, plan.replicas_agree, now_ms)
                .map_err(corrupt)?;
        }
        if !is_no_op {
            return Ok(None);
        }
        let responses = write_plan
            .keys
            .iter()
            .map(|key| self.build_no_op_key_response(cx, write_plan, key));
        let response = Response::Keys(responses.collect::<Result<_, Rejection>>()?);
        let Some(session) = &write_plan.session else {
            return Ok(Some(response));
        };
        let KeyWritePlan { target, plan, .. } = &write_plan.keys[0];
        let read = plan.read.as_ref().expect("the key was read");
        let session = session.read(plan.rules, &session.without_removed(read), now_ms);
        Ok(Some(self.wrap_in_session(
            cx,
            target,
            &write_plan.options,
            &session,
            &response,
        )))
    }

    /// The response to a write that is a no-op for this key.
    fn build_no_op_key_response(
        &self,
        cx: &NodeContext,
        write_plan: &WritePlan,
        key: &KeyWritePlan,
    ) -> Result<KeyResponse, Rejection> {
        let is_delete = key.plan.write.action == quorate_crdt::Action::Delete;
        let read = key.plan.read.as_ref().expect("the key was read");
        let read = match &write_plan.session {
            Some(session) => &session.without_removed(read),
            None => read,
        };
        let written = KeyResponse::Written {
            context: Bytes::new(),
        };
        if is_delete {
            return Ok(written);
        }
        let now_ms = cx.replica.wall_clock().now_ms;
        let response = self.visible_state(cx, &key.target, &write_plan.options, read, now_ms)?;
        Ok(match response {
            KeyResponse::Found(_) if !write_plan.options.return_body => written,
            response => response,
        })
    }
}
