//! Admission control: an adaptive concurrency limit, with fair queueing and CoDel in front of it
//! (Nichols and Jacobson, 2012; Maurer, "Fail at Scale", 2015).
//!
//! An overloaded cluster has queues in many places, on this node and on others: sockets, tasks,
//! QUIC streams and disks. Only request latency reflects all of them. If latency remains above its
//! target, the node limits the requests in flight, and further requests wait here before any work
//! is spent on them. Each [`Flow`] has its own queue, and all flows get equal shares of the
//! thread's time. A queue that does not drain sheds its requests.
//!
//! The limit is weighted: a request's weight is the average cost of its flow's recent requests.
//! Heavy requests are also paced while other flows send light ones.
//!
//! The unit of queueing is a *call*: requests of one flow that arrived together. A call is admitted
//! once, and weighs as much as its requests, which each end on their own. If the limit or the
//! driver's time runs out within a call, the rest returns to the head of its queue.
//!
//! CoDel on the driver's queue alone would see neither disks nor other nodes. The base latency is
//! not learned from requests, because each node would learn the queues that the others cause.
//!
//! # Limits
//!
//! - The base latency lacks the disks of other nodes. If most requests wait for a much slower
//!   replica, as with `w=all`, a node serves only 64 of them at a time.
//! - Failures give no samples, because a partition must not throttle the requests that still work.
//!   If all requests time out, only the fixed queue limits apply.
//! - All clients of a standalone gateway share that gateway's queue at the nodes.
//! - A replica does not know the credential of a request, so only the coordinator's time is shared.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_protocol::{FairQueue, Flow, Header, RESERVED_PREFIX, Request, Response};

use crate::time::Time;

/// The maximum by which the median request latency may exceed the base latency.
const LATENCY_TARGET: Duration = Duration::from_millis(50);
/// The interval at which the concurrency limit is adjusted.
const INTERVAL: Duration = Duration::from_millis(100);
/// The limit is lowered only after this many consecutive slow intervals.
const SLOW_INTERVALS_MIN: u32 = 2;
/// The lowest concurrency limit. Below it, group commits would be small and throughput would fall.
/// Queues shed only while the node has more requests than this.
const LIMIT_MIN: usize = 64;
/// The thread time that corresponds to one unit of weight. Every request weighs at least 1.
const TIME_PER_WEIGHT: Duration = Duration::from_micros(250);
/// The weight at which a request is considered heavy.
const HEAVY_WEIGHT: usize = 8;
/// While an overloaded node also serves light requests, a queue of heavy requests gets at most
/// 1/`HEAVY_SHARE` of the thread's time. Otherwise a light request would wait behind a heavy one on
/// every node that it passes through.
const HEAVY_SHARE: u32 = 2;
/// The half-life of the measured cost of a flow.
const USAGE_HALF_LIFE: Duration = Duration::from_secs(1);
/// A batch with more writes than this is large. A batch of this size costs about as much as ten
/// gets.
const SMALL_BATCH_WRITES: usize = 32;
/// The concurrency limit is lifted once it has not been needed for this long. A queue stops
/// shedding after the same time.
const RECOVERY: Duration = Duration::from_secs(1);
/// A request that is in flight for longer than this stops counting against the concurrency limit,
/// because it is probably waiting for a failed node.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(1);
/// A queue starts shedding once it has been non-empty for this long, so shorter bursts are
/// absorbed.
const BURST_TIME_MAX: Duration = Duration::from_millis(500);
/// A shedding queue rejects requests that have waited this long.
const QUEUE_TARGET: Duration = Duration::from_millis(20);
/// The maximum number of queues to search for an admissible request.
const CANDIDATES_MAX: usize = 8;
/// The length at which a shedding queue is considered full.
const FULL_QUEUE_REQUESTS: usize = 16;
/// The maximum queueing time, even with backpressure. A request also never waits for more than half
/// its timeout.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The memory limit for all queues. Above it, queued requests are admitted or shed immediately.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// The memory overhead of a queued request, excluding its keys and values.
const REQUEST_BYTES: usize = 1024;

/// Counts one request against the concurrency limit. Release it with
/// [`AdmissionController::finish`].
#[derive(PartialEq, Eq, Debug)]
pub struct Permit {
    number: u64,
    class: QueueKey,
    weight: usize,
}

/// The decision about a queued request.
#[derive(PartialEq, Eq, Debug)]
pub enum AdmissionDecision<T> {
    /// Pass the request to the node.
    Admitted(T, Permit),
    /// Reject the request because the node is overloaded.
    Shed(T),
}

/// A request that counts against the concurrency limit.
#[derive(Debug)]
struct InFlightRequest {
    began: Time,
    class: QueueKey,
    weight: usize,
}

/// The requests in flight, indexed by consecutive permit numbers.
#[derive(Debug, Default)]
struct InFlightTable {
    /// The number of the first slot. That slot is never empty.
    first: u64,
    slots: VecDeque<Option<InFlightRequest>>,
    len: usize,
    weight: usize,
}

impl InFlightTable {
    /// Adds a request, and returns its number.
    fn insert(&mut self, request: InFlightRequest) -> u64 {
        let number = self.first + self.slots.len() as u64;
        self.len += 1;
        self.weight += request.weight;
        self.slots.push_back(Some(request));
        number
    }

    fn remove(&mut self, number: u64) -> Option<InFlightRequest> {
        let index = usize::try_from(number.checked_sub(self.first)?).ok()?;
        let request = self.slots.get_mut(index)?.take()?;
        while self.slots.pop_front_if(|slot| slot.is_none()).is_some() {
            self.first += 1;
        }
        self.len -= 1;
        self.weight -= request.weight;
        debug_assert!(self.len > 0 || self.weight == 0);
        Some(request)
    }

    /// The number and the start of the oldest request.
    fn oldest(&self) -> Option<(u64, Time)> {
        Some((self.first, self.slots.front()?.as_ref()?.began))
    }
}

/// Identifies a queue. Large batches are queued separately, so that a flow's small requests do not
/// wait behind them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct QueueKey {
    flow: Flow,
    is_large_batch: bool,
}

/// Requests of one flow that arrived together, and have not started.
#[derive(Debug)]
pub struct QueuedCall<T> {
    arrived: Time,
    /// The total of `requests`.
    demand: RequestCost,
    /// Never empty while the call is queued.
    requests: VecDeque<T>,
}

impl<T> QueuedCall<T> {
    /// Creates a call with its first request.
    pub fn new(now: Time, demand: RequestCost, request: T) -> Self {
        QueuedCall {
            arrived: now,
            demand,
            requests: VecDeque::from([request]),
        }
    }

    /// Whether a request has the same queue and the same queueing deadline as this call.
    #[must_use]
    pub fn accepts(&self, demand: &RequestCost) -> bool {
        self.demand.class == demand.class && self.demand.wait_max == demand.wait_max
    }

    /// Adds a request that the call [accepts](QueuedCall::accepts).
    pub fn add(&mut self, demand: RequestCost, request: T) {
        debug_assert!(self.accepts(&demand));
        self.demand.bytes += demand.bytes;
        self.demand.frontend_time += demand.frontend_time;
        self.requests.push_back(request);
    }

    fn is_overdue(&self, now: Time) -> bool {
        now.since(self.arrived) > self.demand.wait_max
    }
}

/// The recent resource usage of one queue.
#[derive(Debug, Default)]
struct QueueUsage {
    queued_requests: usize,
    queued_bytes: usize,
    /// When the queue last became non-empty.
    queued_since: Time,
    /// The queue sheds requests until this time.
    sheds_until: Time,
    /// The earliest time at which the next request fits within [`HEAVY_SHARE`].
    paced_until: Time,
    /// The total weight of the queue's requests in flight.
    in_flight: usize,
    /// The number of finished requests. It decays with [`USAGE_HALF_LIFE`].
    requests: u32,
    /// The thread time spent on the queue's requests. It decays with [`USAGE_HALF_LIFE`].
    /// Unfinished requests count too, so a new queue looks expensive until its first requests
    /// finish.
    time: Duration,
}

impl QueueUsage {
    /// The weight of the next request.
    fn weight(&self) -> usize {
        let cost_us = self.time.as_micros() as u64 / u64::from(self.requests.max(1));
        ((cost_us / TIME_PER_WEIGHT.as_micros() as u64) as usize).clamp(1, LIMIT_MIN)
    }
}

/// Admission control for one node. The driver owns it, and `T` is the driver's request type.
///
/// The driver calls [`AdmissionController::poll`] until it returns `None`: after arrivals and
/// responses, at [`AdmissionController::wake_at`], and several times a second. It reports the time
/// spent on each request with [`AdmissionController::charge`].
#[derive(Debug)]
pub struct AdmissionController<T> {
    queues: FairQueue<QueueKey, QueuedCall<T>>,
    /// The rest of the call that is being admitted.
    starting: Option<QueuedCall<T>>,
    usages: BTreeMap<QueueKey, QueueUsage>,
    polled_at: Time,
    next_decay_at: Time,
    /// No queue has anything to shed before this time.
    next_check_at: Time,
    /// When a request last left its queue after a long wait.
    late_at: Option<Time>,
    /// The flow and arrival time of the latest light request.
    latest_light: Option<(Flow, Time)>,
    queued_requests: usize,
    queued_bytes: usize,
    in_flight: InFlightTable,
    limit: ConcurrencyLimit,
}

/// The concurrency limit, and the latency samples of the current interval. Each request counts with
/// its weight.
#[derive(Debug, Default)]
struct ConcurrencyLimit {
    weight: Option<usize>,
    expires_at: Time,
    base_latency: Duration,
    interval_began: Time,
    served: usize,
    slow: usize,
    slow_intervals: u32,
}

impl ConcurrencyLimit {
    fn sample(&mut self, now: Time, latency: Duration, weight: usize) {
        let target = self.base_latency + LATENCY_TARGET;
        self.served += weight;
        self.slow += weight * usize::from(latency > target);
        let elapsed = now.since(self.interval_began);
        if elapsed < INTERVAL {
            return;
        }
        if 2 * self.slow <= self.served {
            self.slow_intervals = 0;
            self.weight = self.weight.map(|limit| limit.saturating_add(limit / 8));
        } else if self.slow_intervals + 1 < SLOW_INTERVALS_MIN {
            self.slow_intervals += 1;
        } else {
            // Little's law: the concurrency that meets the latency target at this throughput.
            let concurrency = self.served as f64 * target.div_duration_f64(elapsed);
            self.weight = Some((concurrency as usize).max(LIMIT_MIN));
            self.expires_at = now.after(RECOVERY);
        }
        self.interval_began = now;
        self.served = 0;
        self.slow = 0;
    }
}

impl<T> Default for AdmissionController<T> {
    fn default() -> Self {
        AdmissionController {
            queues: FairQueue::default(),
            starting: None,
            usages: BTreeMap::new(),
            polled_at: Time::default(),
            next_decay_at: Time::default(),
            next_check_at: Time::default(),
            late_at: None,
            latest_light: None,
            queued_requests: 0,
            queued_bytes: 0,
            in_flight: InFlightTable::default(),
            limit: ConcurrencyLimit::default(),
        }
    }
}

/// The request properties that admission control uses.
#[derive(Clone, Copy, Debug)]
pub struct RequestCost {
    class: QueueKey,
    bytes: usize,
    wait_max: Duration,
    frontend_time: Duration,
}

impl RequestCost {
    /// Returns `None` if the request is exempt from admission control. Only reads and writes of
    /// client data need admission, so operators can still reach an overloaded node. Redis
    /// transactions with a reservation are also exempt, because admitted requests wait for them.
    #[must_use]
    pub fn for_request(flow: Flow, header: &Header, request: &Request) -> Option<RequestCost> {
        let keys = match request {
            Request::Write(write) => &write.keys[..],
            Request::Get(_) | Request::List(_) => &[],
            _ => return None,
        };
        let is_internal = request
            .buckets()
            .all(|name| name.starts_with(RESERVED_PREFIX));
        let reserves = request
            .options()
            .is_some_and(|options| options.reservation.is_some());
        if is_internal || (reserves && flow.prefers_backpressure) {
            return None;
        }
        let sizes = keys.iter().map(|write| {
            size_of_val(write)
                + write.key.len()
                + write.context.as_ref().map_or(0, |context| context.len())
        });
        Some(RequestCost {
            class: QueueKey {
                flow,
                is_large_batch: keys.len() > SMALL_BATCH_WRITES,
            },
            bytes: REQUEST_BYTES + request.bytes() + sizes.sum::<usize>(),
            wait_max: match header.timeout_ms {
                0 => WAIT_MAX,
                ms => WAIT_MAX.min(Duration::from_millis(ms.into()) / 2),
            },
            frontend_time: Duration::ZERO,
        })
    }

    /// Adds the time that a frontend has spent on the client's previous request. It raises the
    /// weight of the flow's requests.
    #[must_use]
    pub fn with_frontend_time(self, frontend_time: Duration) -> RequestCost {
        RequestCost {
            frontend_time,
            ..self
        }
    }
}

impl<T> AdmissionController<T> {
    /// Sets the expected latency without any queueing, due to network distance and disk syncs.
    pub fn set_base_latency(&mut self, latency: Duration) {
        self.limit.base_latency = latency;
    }

    /// The concurrency limit. `None` unless the node is overloaded.
    #[must_use]
    pub fn limit(&self) -> Option<usize> {
        self.limit.weight
    }

    /// Lifts all limits, so that the queued requests are admitted. Call this before a node drains.
    pub fn lift_limit(&mut self) {
        self.limit.weight = None;
        self.latest_light = None;
    }

    /// When the next paced heavy request may start, if one is waiting.
    #[must_use]
    pub fn wake_at(&self) -> Option<Time> {
        let next = self.queues.heads().take(CANDIDATES_MAX);
        let times = next.map(|(class, _)| self.usages[&class].paced_until);
        times.filter(|at| *at > self.polled_at).min()
    }

    /// Whether requests are queued.
    #[must_use]
    pub fn has_queued(&self) -> bool {
        self.queued_requests > 0
    }

    /// Whether a request was shed or dequeued after a long wait within the last interval.
    #[must_use]
    pub fn is_overloaded(&self, now: Time) -> bool {
        self.late_at.is_some_and(|at| now.since(at) < INTERVAL)
    }

    /// The flows whose queues are shedding and full. A frontend may shed their new requests itself.
    pub fn full_flows(&self, now: Time) -> impl Iterator<Item = Flow> {
        self.queues
            .heads()
            .map(|(class, _)| class)
            .filter(move |class| {
                let usage = &self.usages[class];
                usage.queued_requests >= FULL_QUEUE_REQUESTS
                    && now < usage.sheds_until
                    && !class.flow.prefers_backpressure
                    && !class.is_large_batch
            })
            .map(|class| class.flow)
    }

    /// The flow that has used the most time in the last few seconds, and its share in percent.
    #[must_use]
    pub fn busiest_flow(&self) -> Option<(Flow, u8)> {
        let mut times: BTreeMap<Flow, Duration> = BTreeMap::new();
        for (class, usage) in &self.usages {
            *times.entry(class.flow).or_default() += usage.time;
        }
        let total: Duration = times.values().sum();
        let (flow, time) = times.into_iter().max_by_key(|(_, time)| *time)?;
        Some((flow, (100.0 * time.div_duration_f64(total)) as u8))
    }

    /// Queues a call.
    pub fn push(&mut self, call: QueuedCall<T>) {
        let now = call.arrived;
        let RequestCost { class, bytes, .. } = call.demand;
        let usage = self.usages.entry(class).or_default();
        if usage.queued_requests == 0 {
            usage.queued_since = now;
        }
        if usage.requests > 0 && usage.weight() < HEAVY_WEIGHT {
            self.latest_light = Some((class.flow, now));
        }
        usage.queued_requests += call.requests.len();
        usage.queued_bytes += bytes;
        self.queued_requests += call.requests.len();
        self.queued_bytes += bytes;
        self.queues.push(class, call);
    }

    /// Admits or sheds the next request, or returns `None` if all must wait. `may_begin` says
    /// whether the driver currently has time for a new request.
    pub fn poll(&mut self, now: Time, may_begin: bool) -> Option<AdmissionDecision<T>> {
        if let Some(call) = self.starting.take() {
            if may_begin
                && self
                    .limit()
                    .is_none_or(|limit| self.in_flight.weight < limit)
            {
                return Some(self.start_next(now, call));
            }
            self.queues.push_front(call.demand.class, call);
        }
        self.expire(now);
        self.queues.next_key()?;
        self.polled_at = now;
        let next = self
            .queues
            .heads()
            .take(CANDIDATES_MAX)
            .find(|(class, head)| {
                // Admit an overdue request even above the concurrency limit if the node has too few
                // requests to shed any.
                self.may_admit(now, *class)
                    || (!self.has_enough_requests_to_shed() && head.is_overdue(now))
            })
            .map(|(class, _)| class);
        if next.is_none() {
            self.limit.expires_at = now.after(RECOVERY);
        }
        // If large values exceed the queues' memory limit, admit requests instead of shedding them,
        // as long as the concurrency limit allows it.
        let may_begin = may_begin || self.queued_bytes > QUEUED_BYTES_MAX;
        let admitted = if may_begin { next } else { None };
        let Some(class) = admitted else {
            let class = self.next_queue_to_shed(now)?;
            self.usages.get_mut(&class)?.sheds_until = now.after(RECOVERY);
            self.late_at = Some(now);
            let mut call = self.queues.pop(class)?;
            let request = self.take_request(now, &mut call);
            if !call.requests.is_empty() {
                self.queues.push_front(class, call);
            }
            return Some(AdmissionDecision::Shed(request));
        };
        let call = self.queues.pop(class)?;
        Some(self.start_next(now, call))
    }

    /// Starts the next request of an admitted call.
    fn start_next(&mut self, now: Time, mut call: QueuedCall<T>) -> AdmissionDecision<T> {
        let request = self.take_request(now, &mut call);
        let class = call.demand.class;
        let usage = self.usages.entry(class).or_default();
        let weight = usage.weight();
        usage.time += std::mem::take(&mut call.demand.frontend_time);
        usage.in_flight += weight;
        let is_heavy = weight >= HEAVY_WEIGHT;
        if is_heavy {
            usage.paced_until = now.after(TIME_PER_WEIGHT * weight as u32 * HEAVY_SHARE);
        }
        if !call.requests.is_empty() {
            // Heavy requests are paced, so each needs its own admission.
            if is_heavy {
                self.queues.push_front(class, call);
            } else {
                self.starting = Some(call);
            }
        }
        let number = self.in_flight.insert(InFlightRequest {
            began: now,
            class,
            weight,
        });
        let permit = Permit {
            number,
            class,
            weight,
        };
        AdmissionDecision::Admitted(request, permit)
    }

    /// Whether the next request of a queue may start. A queue within its share of the concurrency
    /// limit may start a request even if the node as a whole is over the limit.
    fn may_admit(&self, now: Time, class: QueueKey) -> bool {
        let usage = &self.usages[&class];
        let has_other_light_flow = self
            .latest_light
            .is_some_and(|(flow, arrived)| flow != class.flow && now.since(arrived) < RECOVERY);
        let is_paced = self.is_overloaded(now) && has_other_light_flow;
        if is_paced && now < usage.paced_until {
            return false;
        }
        self.limit().is_none_or(|limit| {
            self.in_flight.weight < limit
                || usage.in_flight + usage.weight() <= limit / self.usages.len()
        })
    }

    /// Charges the thread time spent on an admitted request to its queue.
    pub fn charge(&mut self, permit: &Permit, took: Duration) {
        self.queues.charge(permit.class, took);
        self.usages.entry(permit.class).or_default().time += took;
    }

    /// Releases the permit of a request whose client has disconnected.
    pub fn cancel(&mut self, permit: Permit) {
        self.release(permit.number);
    }

    /// Releases the permit of a completed request, and samples its latency.
    pub fn finish(&mut self, now: Time, permit: Permit, response: &Response) {
        let began = self.release(permit.number);
        // Do not sample the latency of a failure, which reflects its timeout or its cause, not the
        // load.
        if !matches!(response, Response::Rejected(_) | Response::QuorumTimeout(_)) {
            let latency = began.map_or(IN_FLIGHT_TIME_MAX, |began| now.since(began));
            self.limit.sample(now, latency, permit.weight);
        }
    }

    /// Stops counting a permit against the limit. Returns its issue time, unless it had already
    /// expired.
    fn release(&mut self, number: u64) -> Option<Time> {
        let request = self.in_flight.remove(number)?;
        let usage = self.usages.get_mut(&request.class)?;
        usage.in_flight -= request.weight;
        usage.requests += 1;
        Some(request.began)
    }

    /// Expires old permits and an unused limit, and decays the usage statistics.
    fn expire(&mut self, now: Time) {
        while let Some((number, began)) = self.in_flight.oldest()
            && now.since(began) > IN_FLIGHT_TIME_MAX
        {
            self.release(number);
        }
        self.limit.weight.take_if(|_| self.limit.expires_at <= now);
        if now >= self.next_decay_at {
            self.next_decay_at = now.after(USAGE_HALF_LIFE);
            self.usages.retain(|_, usage| {
                usage.requests /= 2;
                usage.time /= 2;
                let is_active = usage.requests > 0 || usage.in_flight > 0 || usage.queued_bytes > 0;
                is_active || now < usage.sheds_until
            });
            let usages = self.usages.values();
            debug_assert_eq!(
                self.queued_bytes,
                usages
                    .clone()
                    .map(|usage| usage.queued_bytes)
                    .sum::<usize>()
            );
            debug_assert_eq!(
                self.in_flight.weight,
                usages.map(|usage| usage.in_flight).sum::<usize>()
            );
        }
    }

    fn has_enough_requests_to_shed(&self) -> bool {
        self.queued_requests + self.in_flight.len > LIMIT_MIN
    }

    fn next_queue_to_shed(&mut self, now: Time) -> Option<QueueKey> {
        if self.queued_bytes > QUEUED_BYTES_MAX {
            let largest = self
                .usages
                .iter()
                .max_by_key(|(_, usage)| usage.queued_bytes);
            return largest.map(|(class, _)| *class);
        }
        if now < self.next_check_at || !self.has_enough_requests_to_shed() {
            return None;
        }
        // Allow a longer wait while there is no concurrency limit. Admitted requests are then fast,
        // so they can spend their latency budget in the queue.
        let target = match self.limit() {
            Some(_) => QUEUE_TARGET,
            None => QUEUE_TARGET + LATENCY_TARGET,
        };
        let late = self
            .queues
            .heads()
            .find(|(class, head)| {
                let usage = &self.usages[class];
                let waited = now.since(head.arrived);
                let sheds =
                    now.since(usage.queued_since) > BURST_TIME_MAX || now < usage.sheds_until;
                head.is_overdue(now)
                    || (sheds && !class.flow.prefers_backpressure && waited > target)
            })
            .map(|(class, _)| class);
        if late.is_none() {
            self.next_check_at = now.after(QUEUE_TARGET / 4);
        }
        late
    }

    /// Removes the next request from a call, with an equal share of the call's bytes.
    fn take_request(&mut self, now: Time, call: &mut QueuedCall<T>) -> T {
        let bytes = call.demand.bytes / call.requests.len();
        call.demand.bytes -= bytes;
        let usage = self.usages.entry(call.demand.class).or_default();
        usage.queued_requests -= 1;
        usage.queued_bytes -= bytes;
        self.queued_requests -= 1;
        self.queued_bytes -= bytes;
        if now.since(call.arrived) > QUEUE_TARGET {
            self.late_at = Some(now);
        }
        call.requests
            .pop_front()
            .expect("a queued call has a request")
    }
}
