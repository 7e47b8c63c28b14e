//! Runs the operations of a batch concurrently, and returns their results in order.
//!
//! Operations start in request order, and a sliding window limits their concurrency. A slow
//! operation occupies only one slot: later operations continue, and their results wait in a reorder
//! buffer. The operations that start together are one task, and one call to the backend.
//!
//! Memory also limits the window. The client's *headroom* is the memory that it can reserve while
//! keeping half of its limit free. Result sizes are unknown in advance, so the batch estimates them
//! with a decaying maximum. For operations that return values, the window size is the headroom
//! divided by this estimate. If a get's result exceeds the headroom anyway, the batch discards the
//! result, narrows the window, and retries the get later. A get that the backend rejects is retried
//! once, because the backend also rejects reads when its own memory is exhausted.
//!
//! *Invariant:* results that are fetched ahead of the client use only the headroom. The remaining
//! memory is kept free for the next result in order, and for the client's other requests.

use std::collections::{BTreeMap, VecDeque};
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use axum::http::request::Parts;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_protocol::{Rejection, Request, Response};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinError, JoinSet, yield_now};

use super::deadline::Deadline;
use super::result::ResultWriter;
use crate::http::gateway::{Gateway, ResponseMetadata};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params::{Operation, Params};
use crate::http::response::memory::{MemoryGuard, ResponseMemory};
use crate::http::response::siblings::SegmentedBody;
use crate::shared::limits::Limits;
use crate::shared::resource_pool::ResourcePermit;
use crate::shared::run_queue;

/// The maximum number of concurrent operations per batch. With fewer, 1,000 writes to a distant
/// region would take most of the default timeout.
const RUNNING_MAX: usize = 64;

/// The number of concurrent batches that fit within a client's limit on backend requests.
const BATCHES_PER_CLIENT: usize = 4;

/// A result below the expected size reduces that estimate by `1 / DECAY_DIVISOR`. After a large
/// result or a rejection, the number of concurrent operations therefore doubles within 11 small
/// results.
const DECAY_DIVISOR: usize = 16;

/// A discarded result counts as this many times its size, which narrows the window. Otherwise the
/// batches of one client would each plan with the whole headroom, and keep discarding results.
const BACKOFF_FACTOR: usize = 3;

/// A task yields after rendering results of this total size, about a millisecond of work.
const SLICE_BYTES: usize = 256 << 10;

/// Returns how many operations of one request may run concurrently.
pub(crate) fn concurrency_max(limits: &Limits) -> usize {
    (limits.client_requests_max() / BATCHES_PER_CLIENT).clamp(1, RUNNING_MAX)
}

/// State shared by all operations in a batch.
pub(super) struct BatchContext {
    pub(super) gateway: Gateway,
    pub(super) parts: Parts,
    pub(super) params: Params,
    pub(super) memory: ResponseMemory,
    /// Reserves the memory that the parsed operations occupy.
    pub(super) _permit: ResourcePermit,
}

/// An operation that has no result yet.
struct PendingOperation {
    index: usize,
    operation: Operation,
    request: Request,
    /// Whether the backend has already rejected this operation once because of overload.
    was_rejected: bool,
}

/// How an operation has ended.
enum OperationOutcome {
    /// The result, with memory reserved until the client has read it.
    Done(SegmentedBody, MemoryGuard),
    /// The result of this get did not fit into memory.
    Deferred(PendingOperation),
}

/// What a task reports for each of its operations.
struct OperationCompletion {
    index: usize,
    /// The size with which the result counts towards the estimate, if it may contain values.
    result_bytes: Option<usize>,
    outcome: OperationOutcome,
}

/// A batch in progress. Dropping it cancels the running operations.
pub(super) struct BatchExecution {
    batch: Arc<BatchContext>,
    deadline: Deadline,
    /// Sorted by index.
    waiting: VecDeque<PendingOperation>,
    /// The number of operations whose completion has not been received.
    running: usize,
    /// Operations run in tasks, so that a result is charged to the client's memory even if the
    /// client is not reading.
    tasks: JoinSet<()>,
    report_to: UnboundedSender<OperationCompletion>,
    completions: UnboundedReceiver<OperationCompletion>,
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
        let numbered = operations
            .into_iter()
            .enumerate()
            .map(|(index, (operation, request))| PendingOperation {
                index,
                operation,
                request,
                was_rejected: false,
            });
        let (report_to, completions) = unbounded_channel();
        BatchExecution {
            deadline: Deadline::new(&batch.params),
            batch: Arc::new(batch),
            waiting: numbered.collect(),
            running: 0,
            tasks: JoinSet::new(),
            report_to,
            completions,
            done: BTreeMap::new(),
            next: 0,
            peak_bytes: None,
        }
    }

    /// Whether any result may contain values.
    pub(super) fn has_values(&self) -> bool {
        self.waiting
            .iter()
            .any(|pending| self.batch.returns_values(pending.operation))
    }

    /// Returns the next result with its memory reservation, or `None` after the last one.
    /// Operations start, and the deadline advances, only during this call.
    pub(super) async fn next(&mut self) -> Option<(SegmentedBody, MemoryGuard)> {
        loop {
            while let Ok(completion) = self.completions.try_recv() {
                self.record_completion(completion);
            }
            self.begin_operations();
            if let Some(result) = self.take_next() {
                self.next += 1;
                return Some(result);
            }
            if self.running == 0 {
                return None;
            }
            let started = Instant::now();
            tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next() => resume_panic(ended),
                Some(completion) = self.completions.recv() => self.record_completion(completion),
            }
            self.deadline.spend(started.elapsed());
        }
    }

    fn record_completion(&mut self, completion: OperationCompletion) {
        self.running -= 1;
        if let Some(bytes) = completion.result_bytes {
            let peak = self.peak_bytes.unwrap_or(0);
            self.peak_bytes = Some(bytes.max(peak - peak / DECAY_DIVISOR));
        }
        match completion.outcome {
            OperationOutcome::Done(result, memory) => {
                _ = self.done.insert(completion.index, (result, memory))
            }
            OperationOutcome::Deferred(pending) => {
                let position = self
                    .waiting
                    .partition_point(|other| other.index < pending.index);
                self.waiting.insert(position, pending);
            }
        }
    }

    /// Starts waiting operations until the window is full.
    fn begin_operations(&mut self) {
        let batch = &self.batch;
        let limits = &self.batch.gateway.limits;
        let concurrency_max = concurrency_max(limits);
        let result_bytes = self.peak_bytes.unwrap_or(limits.value_bytes_max);
        let mut starting = Vec::new();
        while !self.deadline.is_nearly_expired()
            && self.running < concurrency_max
            && let Some(first) = self.waiting.front()
        {
            let is_read_ahead = first.index != self.next;
            // Read-ahead operations may wait for memory. The operation whose result the client
            // needs next waits only if the backend rejected it earlier and other operations, which
            // may hold the memory, are still running.
            let may_wait = is_read_ahead || (first.was_rejected && self.running > 0);
            if may_wait
                && batch.returns_values(first.operation)
                && (self.running + 1) * result_bytes > batch.memory.headroom_bytes()
            {
                break;
            }
            starting.extend(self.waiting.pop_front());
            self.running += 1;
        }
        if !starting.is_empty() {
            let report_to = self.report_to.clone();
            let run = Arc::clone(batch).run_all(starting, self.deadline, self.next, report_to);
            self.tasks
                .spawn(run_queue::schedule_in_current_connection(run));
        }
    }

    /// Returns the next result if it is ready. If its operation has not started and the deadline is
    /// too close, fails the operation instead.
    fn take_next(&mut self) -> Option<(SegmentedBody, MemoryGuard)> {
        let is_next = |pending: &mut PendingOperation| pending.index == self.next;
        if !self.deadline.is_nearly_expired() || self.waiting.pop_front_if(is_next).is_none() {
            return self.done.remove(&self.next);
        }
        let problem = Problem::new(
            ProblemKind::BatchDeadlineExceeded,
            "batch deadline exceeded: the operation was not applied; retry or increase ?timeout=.",
        );
        let writer = ResultWriter {
            index: self.next,
            metadata: ResponseMetadata::default(),
        };
        Some((writer.render_problem(&problem).1, MemoryGuard::default()))
    }
}

fn resume_panic(ended: Result<(), JoinError>) {
    ended.unwrap_or_else(|error| resume_unwind(error.into_panic()));
}

impl BatchContext {
    fn returns_values(&self, operation: Operation) -> bool {
        operation == Operation::Get || self.params.options.return_body
    }

    /// Executes operations as one call, and reports each as soon as it ends. `next` is the index of
    /// the result that the client reads next.
    async fn run_all(
        self: Arc<Self>,
        operations: Vec<PendingOperation>,
        deadline: Deadline,
        next: usize,
        report_to: UnboundedSender<OperationCompletion>,
    ) {
        let mut running = FuturesUnordered::new();
        for pending in operations {
            let is_read_ahead = pending.index != next;
            running.push(self.run(pending, deadline, is_read_ahead));
        }
        let reporting = pin!(async {
            let mut rendered_bytes = 0;
            while let Some(completion) = running.next().await {
                rendered_bytes += completion.result_bytes.unwrap_or(0);
                // Ignore send errors, because a dropped batch also aborts this task.
                let _ = report_to.send(completion);
                if rendered_bytes >= SLICE_BYTES {
                    rendered_bytes = 0;
                    yield_now().await;
                }
            }
        });
        self.gateway.backend.combine_calls(reporting).await;
    }

    /// Executes an operation. `is_read_ahead` is true if the client must read earlier results
    /// first.
    async fn run(
        &self,
        pending: PendingOperation,
        deadline: Deadline,
        is_read_ahead: bool,
    ) -> OperationCompletion {
        let index = pending.index;
        let operation = pending.operation;
        let retryable = (operation == Operation::Get).then(|| PendingOperation {
            request: pending.request.clone(),
            ..pending
        });
        let sending =
            deadline.send_request(&self.gateway, &self.parts, &self.params, pending.request);
        let (response, metadata) = match sending.await {
            Ok((response, metadata)) => (Ok(response), metadata),
            Err(problem) => (Err(problem), ResponseMetadata::default()),
        };
        let is_rejected = matches!(response, Ok(Response::Rejected(Rejection::Overloaded)));
        let retryable = match retryable {
            Some(pending) if is_rejected && !pending.was_rejected => {
                return OperationCompletion {
                    index,
                    result_bytes: Some(self.gateway.limits.value_bytes_max),
                    outcome: OperationOutcome::Deferred(PendingOperation {
                        was_rejected: true,
                        ..pending
                    }),
                };
            }
            retry if is_read_ahead => retry,
            _ => None,
        };
        let writer = ResultWriter { index, metadata };
        let result = writer.render_result(operation, response);
        let mut bytes = result.size_bytes();
        let outcome = if let Some(pending) = retryable {
            match self.memory.reserve_headroom(bytes) {
                Some(memory) => OperationOutcome::Done(result.document, memory),
                None => {
                    bytes *= BACKOFF_FACTOR;
                    OperationOutcome::Deferred(pending)
                }
            }
        } else {
            let (document, memory) = writer.reserve_or_drop_body(operation, result, &self.memory);
            OperationOutcome::Done(document, memory)
        };
        OperationCompletion {
            index,
            result_bytes: self.returns_values(operation).then_some(bytes),
            outcome,
        }
    }
}
