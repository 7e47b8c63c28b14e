//! The cost model of the profile `overload`: CPUs, disks and links have a limited capacity.
//!
//! Events wait in one queue for the CPU of their node. Like a server, the simulator runs admission
//! control in front of the node, and reports the queueing delay to it.
//!
//! Faults cause much longer queues. So `overload-faults` also models how a server handles a
//! backlog: it drops overdue requests of peers, begins few new requests, and reports saturation.

use std::collections::VecDeque;

use quorate_node::{Admission, Demand, Permit, Verdict};
use quorate_protocol::Flow;

use super::*;

/// The CPU time for any event, including the refusal of a request.
const EVENT_US: u64 = 20;
/// The further CPU time for a request of a client or of a node, or for a step of background work.
const WORK_US: u64 = 300;
/// The longest iteration of a server's event loop. Events that wait longer are a backlog.
const ITERATION_US: u64 = 5_000;
const DISK_BYTES_PER_US: u64 = 20;
const LINK_BYTES_PER_US: u64 = 10;

/// The queues of one node.
#[derive(Default)]
pub(super) struct Capacity {
    /// The events that wait for the CPU, each with its arrival.
    events: VecDeque<(u64, Event)>,
    is_running: bool,
    /// The CPU time of the current event so far.
    cost_us: u64,
    admitted_at: u64,
    link_free_at: u64,
    /// The committed bytes that the disk has begun to write.
    disk_bytes: u64,
    admission: Admission<(Caller, Header, Request)>,
    /// The open requests under admission control. Queued ones have no permit.
    permits: BTreeMap<Caller, Option<Permit>>,
}

impl Capacity {
    /// Discards the queues of a crashed process. `missed` has the events of its pause, if any.
    pub(super) fn crash(&mut self, missed: &[Event]) {
        self.is_running &= !missed.iter().any(|one| matches!(one, Event::CpuFree(_)));
        self.events.clear();
        self.admission = Admission::default();
        self.permits.clear();
    }

    /// Charges the CPU time of an input that the node has handled.
    pub(super) fn charge(&mut self, cost: Duration) {
        self.cost_us += cost.as_micros() as u64;
    }

    /// The time until a message has left the node, in microseconds.
    pub(super) fn transmit(&mut self, now: u64, message: &Message) -> u64 {
        let took = message.encode().len() as u64 / LINK_BYTES_PER_US;
        self.link_free_at = self.link_free_at.max(now) + took;
        self.link_free_at - now
    }

    /// The time to write the new commits, in microseconds.
    pub(super) fn write(&mut self, disk: &MemoryDisk) -> u64 {
        let before = std::mem::replace(&mut self.disk_bytes, disk.committed_bytes());
        // A replaced disk starts a new count.
        self.disk_bytes.saturating_sub(before) / DISK_BYTES_PER_US
    }

    /// Ends a request. `answer` is `None` if its client has left.
    pub(super) fn finish(&mut self, now: u64, caller: Caller, answer: Option<&Answer>) {
        match (self.permits.remove(&caller).flatten(), answer) {
            (Some(permit), Some(answer)) => self.admission.finish(Time(now), permit, answer),
            (Some(permit), None) => self.admission.cancel(permit),
            (None, _) => {}
        }
    }
}

/// The CPU time of an input.
pub(super) fn cost_of(input: &Input) -> Duration {
    Duration::from_micros(match input {
        Input::Message(_, Message::Reply(..) | Message::Answer(..)) => 0,
        Input::Request(..) | Input::Message(..) | Input::Wake => WORK_US,
        _ => 0,
    })
}

/// Deducts the queueing delay from the timeout of a peer's request. Returns whether time is left.
fn deduct_queue_time(message: &mut Message, waited_us: u64) -> bool {
    match message {
        Message::Replica(_, header, _) | Message::Request(_, header, _)
            if header.timeout_ms > 0 =>
        {
            header.timeout_ms = header.timeout_ms.saturating_sub((waited_us / 1_000) as u32);
            header.timeout_ms > 0
        }
        _ => true,
    }
}

impl World {
    /// Whether a node has more events than one iteration handles. Always false without faults.
    pub(super) fn has_backlog(&self, i: usize) -> bool {
        let mut events = self.capacities.get(i).into_iter().flat_map(|of| &of.events);
        let oldest = events.find(|(_, event)| !matches!(event, Event::Wake { .. }));
        self.profile.faults && oldest.is_some_and(|(arrived, _)| arrived + ITERATION_US < self.now)
    }

    /// Queues an event for the CPU of a node. Without the cost model, it happens at once.
    pub(super) fn wait_for_cpu(&mut self, i: usize, event: Event) {
        let Some(capacity) = self.capacities.get_mut(i) else {
            return self.execute(event);
        };
        match event {
            Event::CpuFree(_) => return self.execute(event),
            // A server checks its timers in each iteration of its event loop.
            Event::Wake { .. } => capacity.events.push_front((self.now, event)),
            _ => capacity.events.push_back((self.now, event)),
        }
        if !capacity.is_running {
            self.on_cpu_free(i);
        }
    }

    /// Handles the next event of a node, and keeps its CPU busy for the cost.
    pub(super) fn on_cpu_free(&mut self, i: usize) {
        let next = self.capacities[i].events.pop_front();
        self.capacities[i].is_running = next.is_some();
        let Some((arrived, mut event)) = next else {
            return;
        };
        if self.profile.faults
            && let Event::Deliver { message, .. } = &mut event
            && !deduct_queue_time(message, self.now - arrived)
        {
            if let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = message {
                self.input(i, Input::MergeDropped(merge.clone()));
            }
        } else {
            self.execute(event);
        }
        self.poll_admission(i);
        let cost_us = EVENT_US + std::mem::take(&mut self.capacities[i].cost_us);
        if let Some(node) = &mut self.hosts[i].node {
            node.note_queueing_delay(Duration::from_micros(self.now + cost_us - arrived));
            if self.capacities[i].admission.is_overloaded(Time(self.now)) {
                node.note_overload();
            }
        }
        self.schedule(cost_us, Event::CpuFree(i));
    }

    /// Passes a request to a node, through admission control. Each workload is a flow.
    pub(super) fn admit(&mut self, i: usize, caller: Caller, header: Header, request: Request) {
        let flow = Flow::of(&(caller.0 >> CALLER_BITS), false);
        let is_limited = caller.0 < OWN_CALLERS && self.profile.mutant != Some(Mutant::AdmitAll);
        if let Some(capacity) = self.capacities.get_mut(i).filter(|_| is_limited)
            && let Some(demand) = Demand::of(flow, &header, &request)
        {
            capacity.permits.insert(caller, None);
            capacity
                .admission
                .push(Time(self.now), demand, (caller, header, request));
        } else {
            self.input(i, Input::Request(caller, header, request));
        }
    }

    fn poll_admission(&mut self, i: usize) {
        let has_backlog = self.has_backlog(i);
        loop {
            let capacity = &mut self.capacities[i];
            let may_begin = !has_backlog || capacity.admitted_at + ITERATION_US <= self.now;
            let Some(verdict) = capacity.admission.poll(Time(self.now), may_begin) else {
                return;
            };
            match verdict {
                Verdict::Admitted((caller, header, request), permit) => {
                    let Some(open) = capacity.permits.get_mut(&caller) else {
                        capacity.admission.cancel(permit);
                        continue;
                    };
                    capacity
                        .admission
                        .charge(&permit, Duration::from_micros(WORK_US));
                    *open = Some(permit);
                    capacity.admitted_at = self.now;
                    self.input(i, Input::Request(caller, header, request));
                }
                Verdict::Shed((caller, ..)) => {
                    *self.counts.entry("request shed").or_default() += 1;
                    self.output(
                        i,
                        Output::Answer(caller, Answer::Refused(Refusal::Overloaded)),
                    );
                }
            }
        }
    }
}
