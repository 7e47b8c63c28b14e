//! The events of the simulation, and their queue.

use std::any::TypeId;
use std::collections::BTreeMap;

use quorate_node::Caller;
use quorate_protocol::{Header, Message, Request, Response};
use quorate_storage::CommitSeq;

/// A simulation event. An event with an epoch is dropped if its node has restarted since.
pub(crate) enum Event {
    Deliver {
        from: usize,
        to: usize,
        /// The receiver's epoch when the message was sent. If the receiver has restarted since, the
        /// message is lost, because its connection broke.
        epoch: u64,
        message: Message,
    },
    /// A client's request arrives at a node.
    ClientRequest {
        node: usize,
        epoch: u64,
        caller: Caller,
        header: Header,
        request: Box<Request>,
    },
    /// A node (in the given epoch) learns that a request's client has disconnected.
    Leave(usize, u64, Caller),
    /// A client begins its next operation. The first number identifies its workload.
    Begin(u64, usize),
    /// The client with this caller id receives its response, or times out if it is `None`.
    Return(u64, Option<Response>),
    /// A node's disk has finished writing or syncing all commits up to `seq`.
    DiskDone {
        node: usize,
        epoch: u64,
        seq: CommitSeq,
    },
    /// A node's disk has completed the prefetch with this ticket.
    Prefetched {
        node: usize,
        epoch: u64,
        ticket: u64,
    },
    Wake {
        node: usize,
        epoch: u64,
    },
    /// A node's CPU has finished handling an event.
    CpuFree(usize),
    CheckConnections,
    /// A timer of the fault with this type.
    Timer(TypeId),
    /// A crashed node starts.
    Start(usize),
    /// An operator replaces the disk of a node that stopped acknowledging writes after a disk
    /// failure, and restarts the node.
    ReplaceDisk {
        node: usize,
        epoch: u64,
    },
    /// A paused node resumes.
    Resume(usize),
    /// All links work again.
    Heal,
    DiskSpaceFreed {
        node: usize,
        epoch: u64,
    },
    /// Reads from the disk of a node succeed again.
    Readable(usize),
    Poll,
    /// Every node receives its host statistics and the wall-clock time.
    HostStats,
    /// The clock of a node's machine is corrected.
    SetClock(usize),
    /// Completes a node's graceful shutdown, if it has responded to all requests.
    Drained(PendingShutdown),
}

/// A graceful shutdown in progress.
pub(crate) struct PendingShutdown {
    pub(super) node: usize,
    pub(super) epoch: u64,
    pub(super) since: u64,
    pub(super) restart_at: u64,
}

/// Scheduled events, ordered by time and then by insertion.
#[derive(Default)]
pub(crate) struct EventQueue {
    sequence: u64,
    /// The events by time and insertion number. They are boxed, because the map moves its entries.
    events: BTreeMap<(u64, u64), Box<Event>>,
}

impl EventQueue {
    /// The number of events that were scheduled so far.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    pub(super) fn push(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), Box::new(event));
    }

    pub(super) fn next_at(&self) -> Option<u64> {
        self.events.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) fn pop(&mut self) -> Option<(u64, Event)> {
        self.events.pop_first().map(|((at, _), event)| (at, *event))
    }

    /// Removes all matching events.
    pub(crate) fn cancel(&mut self, matches: impl Fn(&Event) -> bool) {
        self.events.retain(|_, event| !matches(event));
    }
}
