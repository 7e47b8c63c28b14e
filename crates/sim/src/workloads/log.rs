//! The request log of an open-loop client.

use quorate_protocol::{Header, Request, Response};

use crate::history::Outcome;
use crate::requests::{client_timeout_us, header_with_timeout};
use crate::world::World;

/// A request sent by an open-loop client. `op` is the workload's description of it.
#[derive(Debug)]
pub(crate) struct LoggedRequest<T> {
    /// The request's key. Empty if the request creates a bucket.
    pub(super) key: String,
    pub(super) op: T,
    pub(super) start: u64,
    /// The latest time at which a node may have applied the write.
    pub(super) end: u64,
    pub(super) outcome: Outcome,
}

/// All requests of an open-loop client. A request's index is its id.
pub(crate) struct Log<T> {
    callers: u64,
    pub(super) sent: Vec<LoggedRequest<T>>,
}

impl<T> Log<T> {
    pub(super) fn new(callers: u64) -> Self {
        let sent = Vec::new();
        Log { callers, sent }
    }

    /// Sends a request to a node and logs it. Returns the latest time at which it can take effect.
    pub(super) fn send(
        &mut self,
        world: &mut World,
        node: usize,
        timeout_ms: u32,
        key: String,
        op: T,
        request: Request,
    ) -> u64 {
        self.send_with_header(
            world,
            node,
            header_with_timeout(timeout_ms),
            key,
            op,
            request,
        )
    }

    /// Like [`Log::send`], but takes a full header instead of a timeout.
    pub(super) fn send_with_header(
        &mut self,
        world: &mut World,
        node: usize,
        header: Header,
        key: String,
        op: T,
        request: Request,
    ) -> u64 {
        let caller = self.callers + self.sent.len() as u64;
        let end = world.now + client_timeout_us(header.timeout_ms) + 2 * world.scope.late_us;
        self.sent.push(LoggedRequest {
            key,
            op,
            start: world.now,
            end,
            outcome: match world.cluster.running_epoch(node) {
                Some(_) => Outcome::Unknown,
                None => Outcome::Fail,
            },
        });
        world.submit(node, caller, header, request);
        end
    }

    /// Records the outcome of a request, and returns the request.
    pub(super) fn record_response(
        &mut self,
        now: u64,
        caller: u64,
        response: &Response,
    ) -> &mut LoggedRequest<T> {
        let sent = &mut self.sent[(caller - self.callers) as usize];
        sent.outcome = response.into();
        if sent.outcome != Outcome::Unknown {
            sent.end = now;
        }
        sent
    }

    /// Returns the requests for `key`, excluding those that definitely failed.
    pub(super) fn requests_for_key<'a>(
        &'a self,
        key: &'a str,
    ) -> impl Iterator<Item = &'a LoggedRequest<T>> {
        self.sent
            .iter()
            .filter(move |sent| sent.key == key && sent.outcome != Outcome::Fail)
    }

    pub(super) fn count(&self, outcome: Outcome) -> u64 {
        self.sent.iter().filter(|s| s.outcome == outcome).count() as u64
    }
}

impl<T> LoggedRequest<T> {
    pub(super) fn is_acknowledged(&self) -> bool {
        self.outcome == Outcome::Ok
    }
}
