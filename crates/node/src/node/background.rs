//! Runs the class of background work that `context::scheduler` selects. The work of a class is that
//! of its workers and of its queued jobs.

use std::time::Duration;

use quorate_protocol::{Rejection, ReplicaReply};

use crate::api::WorkClass;
use crate::context::NodeContext;
use crate::context::scheduler::Worker;
use crate::node::Node;
use crate::time::Time;

/// Borrows all workers of a node, each with its class, and with whether it may run.
macro_rules! workers {
    ($node:ident $(, $mut:tt)?) => {{
        let maintains = $node.cx.is_maintaining();
        let all: [(WorkClass, bool, &$($mut)? dyn Worker); 9] = [
            (WorkClass::Handoff, true, &$($mut)? $node.handoff),
            (WorkClass::Repair, maintains, &$($mut)? $node.checks),
            (WorkClass::Repair, maintains, &$($mut)? $node.record_repairs),
            (WorkClass::Repair, maintains, &$($mut)? $node.anti_entropy),
            (WorkClass::TombstoneGc, maintains, &$($mut)? $node.gc),
            (WorkClass::TombstoneGc, maintains, &$($mut)? $node.pruner),
            (WorkClass::Expiry, maintains, &$($mut)? $node.expired_data),
            (WorkClass::Expiry, true, &$($mut)? $node.sweeper),
            (WorkClass::Scrub, maintains, &$($mut)? $node.scrub),
        ];
        all.into_iter().filter_map(|(class, may_run, worker)| may_run.then_some((class, worker)))
    }};
}

impl NodeContext {
    pub(super) fn is_maintaining(&self) -> bool {
        self.config.maintenance && self.replica.disk_failure().is_none()
    }
}

impl Node {
    /// For each worker and job: its class, and when the scheduler allows its next step.
    pub(super) fn next_steps(&self) -> impl Iterator<Item = (WorkClass, Time)> {
        let cx = &self.cx;
        let workers = workers!(self).filter_map(|(class, one)| Some((class, one.due_at(cx)?)));
        let all = workers.chain(cx.jobs.due());
        all.map(|(class, at)| (class, at.max(cx.scheduler.ready_at(class))))
    }

    /// Does one step of one class, if any is due.
    pub(super) fn on_background(&mut self) {
        let now = self.cx.now;
        for waiter in self.cx.jobs.drop_expired(now) {
            self.cx
                .reply(waiter, ReplicaReply::Rejected(Rejection::Overloaded));
        }
        if self.cx.replica.check_backlog().is_err() {
            self.cx.jobs.back_off(now);
        }
        let due = self.next_steps().filter(|(_, at)| *at <= now);
        let due = due.map(|(class, _)| class).collect();
        let pause = self.cx.config.limits.slice_pause;
        let Some(class) = self.cx.scheduler.begin_step(now, due, pause) else {
            return;
        };
        self.run_slice(class);
        for (of, worker) in workers!(self, mut) {
            if of == class && worker.due_at(&self.cx).is_some_and(|at| at <= now) {
                worker.step(&mut self.cx);
            }
        }
    }

    /// Tells the node how long it took to handle the last [`Input::Wake`](crate::Input::Wake).
    /// Background work pauses in proportion. Without this call, the node assumes half a
    /// millisecond.
    pub fn wake_took(&mut self, took: Duration) {
        self.cx.scheduler.end_step(took);
    }

    /// Gives the node a sample of its queueing delay: the time from the arrival of an input until
    /// the end of its iteration. Background work slows down while the delay is high.
    pub fn note_queueing_delay(&mut self, delay: Duration) {
        self.cx.scheduler.note_delay(self.cx.now, delay);
    }

    /// Tells the node that requests wait in a queue, or are shed. For the next seconds, it defers
    /// the background work that [can wait](WorkClass::is_deferrable).
    pub fn note_overload(&mut self) {
        self.cx.scheduler.note_overload(self.cx.now);
    }

    /// Whether the node runs a backlog of such work although it is overloaded. That work has waited
    /// too long, or the disk is short of room.
    #[must_use]
    pub fn runs_deferred_work(&self) -> bool {
        self.cx.scheduler.runs_deferred_work(self.cx.now)
    }

    /// The share of the thread that background work may take while requests arrive, in percent.
    #[must_use]
    pub fn background_share_percent(&self) -> u32 {
        self.cx.scheduler.share_percent()
    }

    /// The time that a class of work has taken since the start, according to [`Node::wake_took`].
    #[must_use]
    pub fn background_time(&self, class: WorkClass) -> Duration {
        self.cx.scheduler.spent(class)
    }
}
