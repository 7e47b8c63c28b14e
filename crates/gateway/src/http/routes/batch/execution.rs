//! Runs the operations of a batch concurrently, and returns their results in order.
//!
//! Operations begin in order, in a sliding window. A slow operation takes one slot in the window,
//! and the results of later ones wait for it in a reorder buffer.
//!
//! The size of a result is unknown until it arrives. So the window for operations that return
//! values is the client's headroom, divided by a decaying maximum of the results' sizes. If the
//! result of a get still does not fit, the batch drops it, and repeats the get later. The backend
//! rejects reads whose values do not fit into its own memory, so a rejected get is repeated once.
//!
//! *Invariant:* read-ahead uses only the headroom. The rest of the memory stays free for the result
//! that the client reads next, and for its other requests.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Instant;

use axum::http::request::Parts;
use quorate_protocol::{Rejection, Request, Response};
use tokio::task::{JoinError, JoinSet};

use super::deadline::Deadline;
use super::result::ResultWriter;
use crate::http::gateway::{Gateway, ResponseMetadata};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params::{Operation, Params};
use crate::http::response::memory::{MemoryGuard, ResponseMemory};
use crate::http::response::siblings::SegmentedBody;
use crate::shared::resource_pool::ResourcePermit;
use crate::shared::run_queue;

/// How many operations of one batch run at the same time. With fewer, 1,000 writes to a distant
/// region would take most of the default timeout.
const RUNNING_MAX: usize = 64;

/// This many batches of one client fit into its share of the backend's requests.
const BATCHES_PER_CLIENT: usize = 4;

/// Each smaller result lowers the expected size by itself divided by this number. So the window
/// doubles within 11 small results after a large one, or after a rejection.
const DECAY_DIVISOR: usize = 16;

/// State shared by all operations in a batch.
pub(super) struct BatchContext {
    pub(super) gateway: Gateway,
    pub(super) parts: Parts,
    pub(super) params: Params,
    pub(super) memory: ResponseMemory,
    /// The memory of the operations.
    pub(super) _share: ResourcePermit,
}

/// An operation that has no result yet.
struct PendingOperation {
    index: usize,
    operation: Operation,
    request: Request,
    /// Whether the backend has rejected it as overloaded.
    was_rejected: bool,
}

/// How an operation has ended.
enum OperationOutcome {
    /// The result has its memory, until the client has read it.
    Done(SegmentedBody, MemoryGuard),
    /// The result of this get did not fit into memory.
    Deferred(PendingOperation),
}

/// The end of an operation.
struct OperationCompletion {
    index: usize,
    /// The size of its result, if that may contain values.
    result_bytes: Option<usize>,
    ended: OperationOutcome,
}

/// A batch in progress. Dropping it cancels the running operations.
pub(super) struct BatchExecution {
    batch: Arc<BatchContext>,
    deadline: Deadline,
    waiting: BTreeMap<usize, PendingOperation>,
    /// Each operation has a task. So its result takes its memory even if the client reads nothing.
    running: JoinSet<OperationCompletion>,
    done: BTreeMap<usize, (SegmentedBody, MemoryGuard)>,
    /// The index of the result that the client reads next.
    next: usize,
    /// The decaying maximum of the sizes of results that may contain values, in bytes.
    peak_bytes: Option<usize>,
}

impl BatchExecution {
    pub(super) fn new(
        batch: BatchContext,
        operations: Vec<(Operation, Request)>,
    ) -> BatchExecution {
        let steps = operations.into_iter().enumerate();
        let steps = steps.map(|(index, (operation, request))| PendingOperation {
            index,
            operation,
            request,
            was_rejected: false,
        });
        BatchExecution {
            deadline: Deadline::new(&batch.params),
            batch: Arc::new(batch),
            waiting: steps.map(|step| (step.index, step)).collect(),
            running: JoinSet::new(),
            done: BTreeMap::new(),
            next: 0,
            peak_bytes: None,
        }
    }

    /// Whether any result may contain values.
    pub(super) fn has_values(&self) -> bool {
        let mut steps = self.waiting.values();
        steps.any(|step| self.batch.returns_values(step.operation))
    }

    /// The next result with its memory. `None` after the last one. Operations begin, and the time
    /// of the batch passes, only during this call.
    pub(super) async fn next(&mut self) -> Option<(SegmentedBody, MemoryGuard)> {
        loop {
            let began = Instant::now();
            while let Some(report) = self.running.try_join_next() {
                self.record(report);
            }
            self.begin_operations();
            if let Some(result) = self.take_next() {
                self.deadline.spend(began.elapsed());
                self.next += 1;
                return Some(result);
            }
            let report = self.running.join_next().await?;
            self.record(report);
            self.deadline.spend(began.elapsed());
        }
    }

    fn record(&mut self, report: Result<OperationCompletion, JoinError>) {
        let report = report.unwrap_or_else(|error| resume_unwind(error.into_panic()));
        if let Some(bytes) = report.result_bytes {
            let peak = self.peak_bytes.unwrap_or(0);
            self.peak_bytes = Some(bytes.max(peak - peak / DECAY_DIVISOR));
        }
        match report.ended {
            OperationOutcome::Done(result, memory) => {
                _ = self.done.insert(report.index, (result, memory))
            }
            OperationOutcome::Deferred(step) => _ = self.waiting.insert(report.index, step),
        }
    }

    /// Fills the window.
    fn begin_operations(&mut self) {
        let (batch, limits) = (&self.batch, &self.batch.gateway.limits);
        let concurrency_max =
            (limits.client_requests_max() / BATCHES_PER_CLIENT).clamp(1, RUNNING_MAX);
        let result_bytes = self.peak_bytes.unwrap_or(limits.value_bytes_max);
        while !self.deadline.is_near()
            && self.running.len() < concurrency_max
            && let Some(first) = self.waiting.first_entry()
        {
            let is_read_ahead = *first.key() != self.next;
            // The next result does not wait for memory, unless the running operations may have it.
            let may_wait = is_read_ahead || (first.get().was_rejected && !self.running.is_empty());
            if may_wait
                && batch.returns_values(first.get().operation)
                && (self.running.len() + 1) * result_bytes > batch.memory.headroom_bytes()
            {
                return;
            }
            let run = Arc::clone(batch).run(first.remove(), self.deadline, is_read_ahead);
            self.running.spawn(run_queue::inherit(run));
        }
    }

    /// The next result, if it is known.
    fn take_next(&mut self) -> Option<(SegmentedBody, MemoryGuard)> {
        if !self.deadline.is_near() || self.waiting.remove(&self.next).is_none() {
            return self.done.remove(&self.next);
        }
        let problem = Problem::new(
            ProblemKind::BatchDeadlineExceeded,
            "batch deadline exceeded: the operation was not applied; retry or increase ?timeout=.",
        );
        let writer = ResultWriter {
            index: self.next,
            extras: ResponseMetadata::default(),
        };
        Some((writer.problem(&problem).1, MemoryGuard::default()))
    }
}

impl BatchContext {
    fn returns_values(&self, operation: Operation) -> bool {
        operation == Operation::Get || self.params.options.return_body
    }

    /// Executes an operation. `is_read_ahead` says that the client reads other results first.
    async fn run(
        self: Arc<Self>,
        step: PendingOperation,
        deadline: Deadline,
        is_read_ahead: bool,
    ) -> OperationCompletion {
        let (index, operation) = (step.index, step.operation);
        let repeatable = (operation == Operation::Get).then(|| PendingOperation {
            request: step.request.clone(),
            ..step
        });
        let pending = deadline.send_request(&self.gateway, &self.parts, &self.params, step.request);
        let (response, extras) = match pending.await {
            Ok((response, extras)) => (Ok(response), extras),
            Err(problem) => (Err(problem), ResponseMetadata::default()),
        };
        let is_rejected = matches!(response, Ok(Response::Rejected(Rejection::Overloaded)));
        let repeatable = match repeatable {
            Some(step) if is_rejected && !step.was_rejected => {
                return OperationCompletion {
                    index,
                    result_bytes: Some(self.gateway.limits.value_bytes_max),
                    ended: OperationOutcome::Deferred(PendingOperation {
                        was_rejected: true,
                        ..step
                    }),
                };
            }
            other => other.filter(|_| is_read_ahead),
        };
        let writer = ResultWriter { index, extras };
        let result = writer.result(operation, response);
        let bytes = result.bytes();
        let ended = if let Some(step) = repeatable {
            match self.memory.reserve_headroom(bytes) {
                Some(memory) => OperationOutcome::Done(result.document, memory),
                None => OperationOutcome::Deferred(step),
            }
        } else {
            let (document, memory) = writer.within_memory(operation, result, &self.memory);
            OperationOutcome::Done(document, memory)
        };
        OperationCompletion {
            index,
            result_bytes: self.returns_values(operation).then_some(bytes),
            ended,
        }
    }
}
