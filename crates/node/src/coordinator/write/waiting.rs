//! Writes that wait before they begin: first for the disk (`context::parked`), and then for the
//! lead (`leads`).
//!
//! *Invariant:* nothing was done for a write that waits. Afterwards it is routed again, because the
//! layouts or the nodes that are up may have changed.

use std::time::Duration;

use quorate_protocol::{Answer, Header, LeadId, QuorumTimeout, Refusal, Request, RequestId};

use crate::api::Event;
use crate::cluster::target::Target;
use crate::context::parked::{Wait, Work};
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::{Accepted, Coordinator, RequestKind};
use crate::replica::warming::hint_rows;
use crate::time::Time;

/// A write that waits.
pub(crate) struct WaitingWrite {
    /// The lead for which it waits. `None` if it waits for the disk.
    pub(crate) lead: Option<LeadId>,
    pub(crate) header: Header,
    pub(crate) request: Request,
}

impl WaitingWrite {
    /// The answer if the write still waits at its deadline.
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

/// What a write has to wait for before this node reads its keys. `None` for other requests, and if
/// it may go on now. `target` is that of its first key.
pub(crate) fn wait_for_disk(cx: &NodeContext, target: &Target, request: &Request) -> Option<Wait> {
    let Request::Write(write) = request else {
        return None;
    };
    cx.wait_for_rows(write.keys.len(), || {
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

impl Coordinator {
    /// Parks a write until its rows are warm.
    pub(crate) fn park_write(
        &mut self,
        cx: &mut NodeContext,
        accepted: Accepted,
        (header, request): (Header, Request),
        wait: Wait,
    ) -> Result<(), Refusal> {
        cx.check_room_to_park()
            .inspect_err(|_| cx.emit(Event::ParkedRefused))?;
        let (bytes, deadline) = (request.bytes(), accepted.deadline);
        let write = WaitingWrite {
            lead: None,
            header,
            request,
        };
        let id = self.start(cx, accepted, RequestKind::Waiting(Box::new(write)));
        cx.park(Work::Write(id), wait, bytes, deadline);
        Ok(())
    }

    /// Routes a write that has waited. Another node may be its coordinator by now.
    pub(crate) fn resume(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let (mut accepted, RequestKind::Waiting(write)) = (state.accepted, state.kind) else {
            return;
        };
        let reply_to = accepted.reply_to;
        accepted.lead = write.lead;
        if let Err(refusal) = self.route(cx, accepted, write.header, write.request) {
            Self::refuse(cx, reply_to, refusal);
        }
    }

    /// Passes the parked writes on to other replicas, because the disk hangs. If another node has
    /// forwarded a write, that node chooses the next coordinator.
    pub(crate) fn pass_on_parked_writes(&mut self, cx: &mut NodeContext) {
        for id in cx.parked.take_writes() {
            match self.requests.get(&id).map(|state| state.accepted.reply_to) {
                Some(ReplyTo::Node(..)) => {
                    let refusal = Refusal::ReadFailed("reads of the disk hang".to_owned());
                    self.finish(cx, id, Answer::Refused(refusal));
                }
                _ => self.resume(cx, id),
            }
        }
    }

    /// A request has waited this long for this node's disk.
    pub(crate) fn note_disk_wait(&mut self, cx: &NodeContext, id: RequestId, waited: Duration) {
        if let Some(state) = self.requests.get_mut(&id) {
            state.accepted.disk_wait = Some(waited);
            if let Some(log) = &mut state.accepted.explain_log {
                log.waited_for_disk(cx.now, cx.config.me, waited);
            }
        }
    }

    /// Whether a request was parked, or belongs to a write that was.
    pub(crate) fn has_waited_for_disk(&self, id: RequestId) -> bool {
        self.requests
            .get(&id)
            .is_some_and(|state| state.accepted.disk_wait.is_some())
    }

    /// The deadline of a request under way.
    pub(crate) fn deadline_of(&self, id: RequestId) -> Option<Time> {
        self.requests.get(&id).map(|state| state.accepted.deadline)
    }
}
