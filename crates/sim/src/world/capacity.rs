//! The cost model of the profile `overload`: CPUs, disks and links have a limited capacity.
//!
//! Events wait in one queue for the CPU of their node. Like a server, the simulator runs admission
//! control in front of the node, and reports the queueing delay to it.
//!
//! Faults cause much longer queues, so `overload-faults` also models how a server handles a
//! backlog: it drops expired peer requests, admits few new requests, and reports saturation.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_node::{AdmissionController, Caller, Input, Permit, Time};
use quorate_protocol::{Header, Message, Request, Response};
use quorate_storage::memory::MemoryDisk;

use super::events::Event;

/// The CPU time for any event, including the rejection of a request.
pub(crate) const EVENT_US: u64 = 20;
/// The additional CPU time for a client or peer request, or for a step of background work.
pub(crate) const WORK_US: u64 = 300;
/// The maximum duration of a server's event loop iteration. Events that wait longer form a backlog.
pub(crate) const ITERATION_US: u64 = 5_000;
const DISK_BYTES_PER_US: u64 = 20;
const LINK_BYTES_PER_US: u64 = 10;

/// The queues of one node.
#[derive(Default)]
pub(crate) struct NodeQueues {
    /// The events waiting for the CPU, each with its arrival time.
    pub(super) events: VecDeque<(u64, Event)>,
    pub(super) is_running: bool,
    /// The CPU time of the current event so far.
    pub(super) cost_us: u64,
    pub(super) admitted_at: u64,
    link_free_at: u64,
    /// The committed bytes that the disk has begun to write.
    disk_bytes: u64,
    pub(super) admission: AdmissionController<(Caller, Header, Request)>,
    /// The open requests under admission control. Queued ones have no permit.
    pub(super) permits: BTreeMap<Caller, Option<Permit>>,
}

impl NodeQueues {
    /// Discards the queues of a crashed process. `missed` holds the events deferred during a pause.
    pub(super) fn crash(&mut self, missed: &[Event]) {
        self.is_running &= !missed
            .iter()
            .any(|event| matches!(event, Event::CpuFree(_)));
        self.events.clear();
        self.admission = AdmissionController::default();
        self.permits.clear();
    }

    /// Charges the CPU time of an input that the node has handled.
    pub(super) fn charge(&mut self, cost: Duration) {
        self.cost_us += cost.as_micros() as u64;
    }

    /// Queues a message on the outgoing link, and returns the microseconds until it is fully sent.
    pub(super) fn transmit(&mut self, now: u64, message: &Message) -> u64 {
        let duration_us = message.encode().len() as u64 / LINK_BYTES_PER_US;
        self.link_free_at = self.link_free_at.max(now) + duration_us;
        self.link_free_at - now
    }

    /// Returns the time needed to write the new commits to disk, in microseconds.
    pub(super) fn write(&mut self, disk: &MemoryDisk) -> u64 {
        let before = std::mem::replace(&mut self.disk_bytes, disk.committed_bytes());
        // A replaced disk restarts its byte count, so the difference must not underflow.
        self.disk_bytes.saturating_sub(before) / DISK_BYTES_PER_US
    }

    /// Releases a request's admission permit. `response` is `None` if its client has disconnected.
    pub(super) fn finish(&mut self, now: u64, caller: Caller, response: Option<&Response>) {
        match (self.permits.remove(&caller).flatten(), response) {
            (Some(permit), Some(response)) => self.admission.finish(Time(now), permit, response),
            (Some(permit), None) => self.admission.cancel(permit),
            (None, _) => {}
        }
    }
}

/// Returns the CPU time that handling an input takes.
pub(crate) fn input_cpu_cost(input: &Input) -> Duration {
    Duration::from_micros(match input {
        Input::Message(_, Message::Reply(..) | Message::Response(..)) => 0,
        Input::Request(..) | Input::Message(..) | Input::Wake => WORK_US,
        _ => 0,
    })
}

/// Deducts the queueing delay from the timeout of a peer's request. Returns whether time is left.
pub(crate) fn deduct_queue_time(message: &mut Message, waited_us: u64) -> bool {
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
