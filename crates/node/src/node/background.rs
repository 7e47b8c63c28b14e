//! Runs the class of background work that `context::scheduler` selects. A class's work consists of
//! its workers and its queued jobs.

use std::time::Duration;

use quorate_protocol::{Rejection, ReplicaReply};

use crate::api::WorkClass;
use crate::context::NodeContext;
use crate::context::scheduler::Worker;
use crate::node::Node;
use crate::time::Time;

/// Borrows the node's workers that may currently run, each paired with its class.
macro_rules! workers {
    ($node:ident $(, $mut:tt)?) => {{
        let maintains = $node.cx.can_run_maintenance();
        let all: [(WorkClass, bool, &$($mut)? dyn Worker); 10] = [
            (WorkClass::Handoff, true, &$($mut)? $node.handoff),
            (WorkClass::Repair, maintains, &$($mut)? $node.checks),
            (WorkClass::Repair, maintains, &$($mut)? $node.record_repairs),
            (WorkClass::Repair, maintains, &$($mut)? $node.anti_entropy),
            (WorkClass::TombstoneGc, maintains, &$($mut)? $node.gc),
            (WorkClass::TombstoneGc, maintains, &$($mut)? $node.pruner),
            (WorkClass::Expiry, maintains, &$($mut)? $node.expired_data),
            (WorkClass::Expiry, true, &$($mut)? $node.sweeper),
            (WorkClass::Scrub, maintains, &$($mut)? $node.scrub),
            (WorkClass::Scrub, maintains, &$($mut)? $node.erasure.scan),
        ];
        all.into_iter().filter_map(|(class, may_run, worker)| may_run.then_some((class, worker)))
    }};
}

impl NodeContext {
    pub(super) fn can_run_maintenance(&self) -> bool {
        self.replica.disk.disk_failure().is_none()
    }
}

impl Node {
    /// Returns the class of each worker and job, and the time at which the scheduler allows its
    /// next step.
    pub(super) fn next_steps(&self) -> impl Iterator<Item = (WorkClass, Time)> {
        let cx = &self.cx;
        let workers =
            workers!(self).filter_map(|(class, worker)| Some((class, worker.due_at(cx)?)));
        let all = workers.chain(cx.jobs.due_times(&cx.replica));
        all.map(|(class, due_at)| (class, due_at.max(cx.scheduler.ready_at(class))))
    }

    /// Runs one step of background work for the class that the scheduler selects, if any is due.
    pub(super) fn run_background_step(&mut self) {
        let now = self.cx.now;
        for waiter in self.cx.jobs.drop_expired(now) {
            self.cx
                .reply(waiter, ReplicaReply::Rejected(Rejection::Overloaded));
        }
        if self.cx.replica.disk.check_backlog().is_err() {
            self.cx.jobs.back_off(now);
        }
        let due = self
            .next_steps()
            .filter(|(_, at)| *at <= now)
            .map(|(class, _)| class)
            .collect();
        let pause = self.cx.config.limits.slice_pause;
        let Some(class) = self.cx.scheduler.begin_step(now, due, pause) else {
            return;
        };
        self.run_slice(class);
        for (worker_class, worker) in workers!(self, mut) {
            if worker_class == class && worker.due_at(&self.cx).is_some_and(|at| at <= now) {
                worker.step(&mut self.cx);
            }
        }
        for key in self.erasure.scan.take_keys_to_prune() {
            self.pruner.queue(key);
        }
    }

    /// Reports how long the last [`Input::Wake`](crate::Input::Wake) took to handle. Background
    /// work pauses in proportion. Without this call, the node assumes half a millisecond.
    pub fn record_wake_duration(&mut self, took: Duration) {
        self.cx.scheduler.end_step(took);
    }

    /// Reports a sample of the queueing delay: the time from an input's arrival to the end of its
    /// event loop iteration. Background work slows down while the delay is high.
    pub fn note_queueing_delay(&mut self, delay: Duration) {
        self.cx.scheduler.note_delay(self.cx.now, delay);
    }

    /// Reports that requests are being queued or shed. For the next few seconds, the node postpones
    /// [deferrable](WorkClass::is_deferrable) background work.
    pub fn note_overload(&mut self) {
        self.cx.scheduler.note_overload(self.cx.now);
    }

    /// Whether the node is running a backlog of deferrable work despite being overloaded, because
    /// that work is overdue or disk space is low.
    #[must_use]
    pub fn runs_deferred_work(&self) -> bool {
        self.cx.scheduler.runs_deferred_work(self.cx.now)
    }

    /// The share of the thread that background work may take while requests arrive, in percent.
    #[must_use]
    pub fn background_share_percent(&self) -> u32 {
        self.cx.scheduler.share_percent()
    }

    /// The total time spent on a class of work since startup, as reported by
    /// [`Node::record_wake_duration`].
    #[must_use]
    pub fn background_time(&self, class: WorkClass) -> Duration {
        self.cx.scheduler.time_spent(class)
    }
}
