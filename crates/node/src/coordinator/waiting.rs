//! The stages of a validated request before its coordination begins.
//!
//! *Invariant:* a waiting request has had no effect. It counts against the limits of the node, and
//! ends with its deadline or its client. The queue of each stage holds only its id.

use std::time::Duration;

use quorate_crdt::Operation;
use quorate_protocol::{
    Action, Answer, Header, KeyWrite, OwnershipId, QuorumTimeout, Refusal, Request, RequestId,
};

use crate::api::Event;
use crate::cluster::target::Target;
use crate::context::NodeContext;
use crate::context::parked::{Wait, Work};
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::replica::rows::prefetch::hint_rows;
use crate::replica::rows::{KeyRef, leaves};
use crate::time::Time;

/// The stages in the order in which a request passes them. Most requests wait in none. A request
/// returns to an earlier stage only if its coordinator or owner has changed meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// The request is checked against all limits (`validation`).
    Validation,
    /// Other nodes are asked to coordinate (`forward`). The request returns if they refuse.
    Forwarding,
    /// A write waits until its rows are in memory (`context::parked`).
    Prefetch,
    /// An exclusive write waits for this ownership (`ownership`).
    Ownership(OwnershipId),
    /// An exclusive request waits for the end of another client's reservation (`reservations`).
    Reservation,
}

/// A request that waits in a stage.
pub(crate) struct WaitingRequest {
    pub(crate) stage: Stage,
    pub(crate) header: Header,
    pub(crate) request: Request,
}

impl WaitingRequest {
    /// The answer if the request still waits at its deadline.
    pub(crate) fn timeout() -> Answer {
        Answer::QuorumTimeout(QuorumTimeout {
            needed: 1,
            answered: 0,
            timed_out: true,
            may_have_written: false,
            regions: Vec::new(),
            refused_for: None,
        })
    }
}

/// What a write or a linearizable get has to wait for before this node reads its keys. `None` for
/// other requests, and if it may go on now.
///
/// `target` is that of its first key, and `operations` are those of each key.
pub(crate) fn wait_for_disk(
    cx: &NodeContext,
    target: &Target,
    request: &Request,
    operations: &[Vec<Operation>],
) -> Option<Wait> {
    let is_linearizable = target.policy.is_linearizable();
    let Request::Write(write) = request else {
        let rows = || {
            cx.replica
                .rows_of(target.vnode, [(target.id, target.key.as_bytes())])
        };
        return is_linearizable.then(|| cx.wait_for_rows(1, || None, rows))?;
    };
    let shortcut = || match (&write.keys[..], operations) {
        ([key], [operations]) if cx.is_replica(target.vnode) && !is_linearizable => {
            let at = KeyRef::new(target.vnode, target.id, key.key.as_bytes());
            tries_header(cx, key, operations).then(|| leaves::shortcut(at))
        }
        _ => None,
    };
    cx.wait_for_rows(write.keys.len(), shortcut, || {
        let keys = write.keys.iter();
        let keys = keys.map(|key| (cx.buckets.resolve(&key.bucket).0, key.key.as_bytes()));
        if cx.is_replica(target.vnode) {
            return cx.replica.rows_of(target.vnode, keys);
        }
        let mut targets = cx.replica.hint_targets();
        targets.extend(cx.primaries(target.vnode));
        hint_rows(&targets, target.vnode, keys)
    })
}

/// Whether a write probably needs only the header of its record: it stores a large value, whatever
/// the key has now. `operations` are its decoded operations.
pub(crate) fn tries_header(
    cx: &NodeContext,
    key_write: &KeyWrite,
    operations: &[Operation],
) -> bool {
    let is_blind_command = |one: &Operation| one.kind_of_command().is_some() && one.is_blind();
    let bytes = match &key_write.action {
        Action::Put(values) => values.iter().map(|new| new.value.data.len()).sum(),
        Action::Change(change) if operations.iter().all(is_blind_command) => {
            change.operations.iter().map(|one| one.len()).sum()
        }
        _ => 0,
    };
    // A put with an empty context keeps all values.
    let keeps_values = (key_write.context.as_ref()).is_some_and(|context| context.is_empty());
    bytes >= cx.config.limits.header_value_bytes_min
        && key_write.condition.is_none()
        && !keeps_values
}

impl Coordinator {
    /// Lets a request wait in a stage. Returns the id for [`Coordinator::resume`]. The id is the
    /// same in all stages, so it gives the order of arrival.
    pub(crate) fn wait(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        header: Header,
        request: Request,
        stage: Stage,
    ) -> RequestId {
        let waiting = WaitingRequest {
            stage,
            header,
            request,
        };
        let id = *request_cx.waiting_id.get_or_insert_with(|| cx.fresh_id());
        self.insert(id, request_cx, RequestKind::Waiting(Box::new(waiting)));
        id
    }

    /// Parks a write until its rows are cached.
    pub(crate) fn park_write(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        header: Header,
        request: Request,
        wait: Wait,
    ) -> Result<(), Refusal> {
        cx.check_room_to_park()
            .inspect_err(|_| cx.emit(Event::ParkedRefused))?;
        let (bytes, deadline) = (request.bytes(), request_cx.deadline);
        let id = self.wait(cx, request_cx, header, request, Stage::Prefetch);
        cx.park(Work::Write(id), wait, bytes, deadline);
        Ok(())
    }

    /// A request has waited this long for this node's disk.
    pub(crate) fn note_disk_wait(&mut self, cx: &NodeContext, id: RequestId, waited: Duration) {
        if let Some(state) = self.requests.get_mut(&id) {
            state.request_cx.disk_wait = Some(waited);
            if let Some(log) = &mut state.request_cx.explain_log {
                log.waited_for_disk(cx.now, cx.config.me, waited);
            }
        }
    }

    /// Whether a request was parked, or belongs to a write that was.
    pub(crate) fn has_waited_for_disk(&self, id: RequestId) -> bool {
        self.requests
            .get(&id)
            .is_some_and(|state| state.request_cx.disk_wait.is_some())
    }

    /// The deadline of a request under way.
    pub(crate) fn deadline_of(&self, id: RequestId) -> Option<Time> {
        self.requests
            .get(&id)
            .map(|state| state.request_cx.deadline)
    }
}
