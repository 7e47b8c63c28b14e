//! Admission control: an adaptive concurrency limit, with fair queueing and CoDel in front of it
//! (Nichols and Jacobson, 2012; Maurer, "Fail at Scale", 2015).
//!
//! An overloaded cluster has queues in many places: sockets, tasks, QUIC streams and disks, also on
//! other nodes. Only the latency of requests shows all of them. If it stays above its target, the
//! node limits the requests in flight. Further requests then wait here, where they have not begun.
//! Each [`Flow`] has a queue, and the queues are served round-robin. A queue that stays non-empty
//! sheds its requests.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use quorate_protocol::{Answer, Flow, Header, RESERVED_PREFIX, Request};

use crate::time::Time;

/// How much longer than its base latency the median request may take.
const LATENCY_TARGET: Duration = Duration::from_millis(50);
/// The time between two changes of the limit.
const INTERVAL: Duration = Duration::from_millis(100);
/// The limit falls only after this many slow intervals in a row.
const SLOW_INTERVALS_MIN: u32 = 2;
/// With a lower limit, group commits would be small, and throughput would fall.
const LIMIT_MIN: usize = 64;
/// The limit is lifted, and a queue stops shedding, if this was not needed for so long.
const RECOVERY: Duration = Duration::from_secs(1);
/// An older request does not count against the limit, because it probably waits for a failed node.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(1);
/// A queue begins to shed if it has not been empty for this long. A shorter burst only waits.
const BURST_TIME_MAX: Duration = Duration::from_millis(500);
/// While a queue sheds, it refuses the requests that have waited this long.
const QUEUE_TARGET: Duration = Duration::from_millis(20);
/// The longest wait, also with backpressure. A request always keeps half of its timeout.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The memory of all queues. Beyond it, they shed at once.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// The memory of a queued request, besides its keys and values.
const REQUEST_BYTES: usize = 1024;

/// Counts one request against the concurrency limit. Return it by [`Admission::finish`].
#[derive(PartialEq, Eq, Debug)]
pub struct Permit(u64);

/// The decision about a queued request.
#[derive(PartialEq, Eq, Debug)]
pub enum Verdict<T> {
    /// Pass the request to the node.
    Admitted(T, Permit),
    /// Refuse it as overloaded.
    Shed(T),
}

#[derive(Debug)]
struct Queue<T> {
    /// The requests, each with its arrival. Never empty.
    requests: VecDeque<(Time, Demand, T)>,
    bytes: usize,
    since: Time,
}

/// The admission control of one node. Its driver owns it, and `T` is the driver's request.
///
/// The driver calls [`Admission::poll`] after each arrival and each answer, and several times a
/// second.
#[derive(Debug)]
pub struct Admission<T> {
    queues: BTreeMap<Flow, Queue<T>>,
    /// The flows that have shed lately, each with the time of its recovery.
    shedding: BTreeMap<Flow, Time>,
    /// No queue has anything to shed before this time.
    next_check_at: Time,
    queued_bytes: usize,
    last_flow: Flow,
    /// When each permit was given.
    in_flight: BTreeMap<u64, Time>,
    last_permit: u64,
    limit: Limit,
}

/// The concurrency limit, and the samples of the current interval.
#[derive(Debug, Default)]
struct Limit {
    requests: Option<usize>,
    expires_at: Time,
    base_latency: Duration,
    interval_began: Time,
    served: usize,
    slow: usize,
    slow_intervals: u32,
}

impl Limit {
    fn sample(&mut self, now: Time, latency: Duration) {
        let target = self.base_latency + LATENCY_TARGET;
        self.served += 1;
        self.slow += usize::from(latency > target);
        let elapsed = now.since(self.interval_began);
        if elapsed < INTERVAL {
            return;
        }
        if 2 * self.slow <= self.served {
            self.slow_intervals = 0;
            self.requests = self.requests.map(|limit| limit.saturating_add(limit / 8));
        } else if self.slow_intervals + 1 < SLOW_INTERVALS_MIN {
            self.slow_intervals += 1;
        } else {
            // Little's law: at this throughput, so many requests in flight meet the target.
            let fitting = self.served as f64 * target.div_duration_f64(elapsed);
            self.requests = Some((fitting as usize).max(LIMIT_MIN));
            self.expires_at = now.after(RECOVERY);
        }
        (self.interval_began, self.served, self.slow) = (now, 0, 0);
    }
}

impl<T> Default for Admission<T> {
    fn default() -> Self {
        Admission {
            queues: BTreeMap::new(),
            shedding: BTreeMap::new(),
            next_check_at: Time::default(),
            queued_bytes: 0,
            last_flow: Flow::default(),
            in_flight: BTreeMap::new(),
            last_permit: 0,
            limit: Limit::default(),
        }
    }
}

/// What admission control needs to know about a request.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    flow: Flow,
    bytes: usize,
    wait_max: Duration,
}

impl Demand {
    /// `None` if the request is exempt. Only reads and writes of the clients' data need admission,
    /// so operators reach an overloaded node. Redis transactions with a reservation are exempt
    /// too, because admitted requests wait for them.
    #[must_use]
    pub fn of(flow: Flow, header: &Header, request: &Request) -> Option<Demand> {
        let keys = match request {
            Request::Write(write) => &write.keys[..],
            Request::Get(_) | Request::List(_) => &[],
            _ => return None,
        };
        let is_own = request
            .buckets()
            .all(|name| name.starts_with(RESERVED_PREFIX));
        let reserves = request.options().is_some_and(|of| of.reservation.is_some());
        if is_own || (reserves && flow.prefers_backpressure) {
            return None;
        }
        let sizes = keys.iter().map(|one| {
            size_of_val(one) + one.key.len() + one.context.as_ref().map_or(0, |all| all.len())
        });
        Some(Demand {
            flow,
            bytes: REQUEST_BYTES + request.bytes() + sizes.sum::<usize>(),
            wait_max: match header.timeout_ms {
                0 => WAIT_MAX,
                ms => WAIT_MAX.min(Duration::from_millis(ms.into()) / 2),
            },
        })
    }
}

impl<T> Admission<T> {
    /// Sets the latency that requests may have without any queue, because of distance and syncs.
    pub fn set_base_latency(&mut self, latency: Duration) {
        self.limit.base_latency = latency;
    }

    /// The concurrency limit. `None` unless the node is overloaded.
    #[must_use]
    pub fn limit(&self) -> Option<usize> {
        self.limit.requests
    }

    /// Lifts the limit, so that all queued requests are admitted. Call this before a node drains.
    pub fn lift_limit(&mut self) {
        self.limit.requests = None;
    }

    /// Queues a request.
    pub fn push(&mut self, now: Time, demand: Demand, request: T) {
        let queue = self.queues.entry(demand.flow).or_insert_with(|| Queue {
            requests: VecDeque::with_capacity(1),
            bytes: 0,
            since: now,
        });
        queue.requests.push_back((now, demand, request));
        queue.bytes += demand.bytes;
        self.queued_bytes += demand.bytes;
    }

    /// Decides about the next request. `None` if all must wait. The requests of one flow leave in
    /// the order of their arrival.
    pub fn poll(&mut self, now: Time) -> Option<Verdict<T>> {
        while let Some(oldest) = self.in_flight.first_entry()
            && now.since(*oldest.get()) > IN_FLIGHT_TIME_MAX
        {
            oldest.remove();
        }
        self.limit
            .requests
            .take_if(|_| self.limit.expires_at <= now);
        let later = self.queues.range((Excluded(self.last_flow), Unbounded));
        let (&flow, _) = later.chain(&self.queues).next()?;
        if self
            .limit()
            .is_some_and(|limit| self.in_flight.len() >= limit)
        {
            self.limit.expires_at = now.after(RECOVERY);
            let flow = self.flow_to_shed(now)?;
            self.shedding.insert(flow, now.after(RECOVERY));
            return self.pop(flow).map(Verdict::Shed);
        }
        self.last_flow = flow;
        self.last_permit += 1;
        self.in_flight.insert(self.last_permit, now);
        Some(Verdict::Admitted(self.pop(flow)?, Permit(self.last_permit)))
    }

    /// Ends an admitted request whose client has left.
    pub fn cancel(&mut self, permit: Permit) {
        self.in_flight.remove(&permit.0);
    }

    /// Ends an admitted request with its answer.
    pub fn finish(&mut self, now: Time, permit: Permit, answer: &Answer) {
        let began = self.in_flight.remove(&permit.0);
        // The latency of a failure shows its timeout or its cause, and not the load.
        if !matches!(answer, Answer::Refused(_) | Answer::QuorumTimeout(_)) {
            let latency = began.map_or(IN_FLIGHT_TIME_MAX, |began| now.since(began));
            self.limit.sample(now, latency);
        }
    }

    fn flow_to_shed(&mut self, now: Time) -> Option<Flow> {
        if self.queued_bytes > QUEUED_BYTES_MAX {
            let largest = self.queues.iter().max_by_key(|(_, queue)| queue.bytes);
            return largest.map(|(flow, _)| *flow);
        }
        if now < self.next_check_at {
            return None;
        }
        self.shedding.retain(|_, until| now < *until);
        let late = self.queues.iter().find(|(flow, queue)| {
            let (arrived, demand, _) = &queue.requests[0];
            let waited = now.since(*arrived);
            let sheds = now.since(queue.since) > BURST_TIME_MAX || self.shedding.contains_key(flow);
            waited > demand.wait_max
                || (sheds && !flow.prefers_backpressure && waited > QUEUE_TARGET)
        });
        if late.is_none() {
            self.next_check_at = now.after(QUEUE_TARGET / 4);
        }
        late.map(|(flow, _)| *flow)
    }

    fn pop(&mut self, flow: Flow) -> Option<T> {
        let queue = self.queues.get_mut(&flow)?;
        let (_, Demand { bytes, .. }, request) = queue.requests.pop_front()?;
        queue.bytes -= bytes;
        if queue.requests.is_empty() {
            self.queues.remove(&flow);
        }
        self.queued_bytes -= bytes;
        Some(request)
    }
}
