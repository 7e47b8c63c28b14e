//! Admission control: an adaptive concurrency limit, with fair queueing and CoDel in front of it
//! (Nichols and Jacobson, 2012; Maurer, "Fail at Scale", 2015).
//!
//! An overloaded cluster has queues in many places: sockets, tasks, QUIC streams and disks, also on
//! other nodes. Only the latency of requests shows all of them. If it stays above its target, the
//! node limits the requests in flight. Further requests then wait here, where they have not begun.
//! Each [`Flow`] has a queue, and the flows get equal shares of the thread's time. A queue that
//! stays non-empty sheds its requests.
//!
//! The limit counts work: a request weighs as much as the recent requests of its flow have cost.
//! Heavy requests are also paced while other flows send light ones.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::{FairQueue, Flow, Header, RESERVED_PREFIX, Request, Response};

use crate::time::Time;

/// How much longer than its base latency the median request may take.
const LATENCY_TARGET: Duration = Duration::from_millis(50);
/// The time between two changes of the limit.
const INTERVAL: Duration = Duration::from_millis(100);
/// The limit falls only after this many slow intervals in a row.
const SLOW_INTERVALS_MIN: u32 = 2;
/// With a lower limit, group commits would be small, and throughput would fall. Queues shed only
/// while the node has more requests than this.
const LIMIT_MIN: usize = 64;
/// A request weighs 1 for each such time that it costs, and at least 1.
const TIME_PER_WEIGHT: Duration = Duration::from_micros(250);
/// A request is heavy from this weight on.
const HEAVY_WEIGHT: usize = 8;
/// Beside light requests, an overloaded node gives a heavy class one part in this many of its time.
/// Each step of a light request would otherwise wait for a heavy step, on every node.
const HEAVY_SHARE: u32 = 2;
/// The half-life of the measured cost of a flow.
const USAGE_HALF_LIFE: Duration = Duration::from_secs(1);
/// A batch with more writes is large. The core needs about as long for it as for ten gets.
const SMALL_BATCH_WRITES: usize = 32;
/// The limit is lifted, and a queue stops shedding, if this was not needed for so long.
const RECOVERY: Duration = Duration::from_secs(1);
/// An older request does not count against the limit, because it probably waits for a failed node.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(1);
/// A queue begins to shed if it has not been empty for this long. A shorter burst only waits.
const BURST_TIME_MAX: Duration = Duration::from_millis(500);
/// While a queue sheds, it rejects the requests that have waited this long.
const QUEUE_TARGET: Duration = Duration::from_millis(20);
/// Only the first so many queues are searched for a request that may begin.
const CANDIDATES_MAX: usize = 8;
/// A queue that sheds is full with this many requests.
const FULL_QUEUE_REQUESTS: usize = 16;
/// The longest wait, also with backpressure. A request waits here for half of its timeout at most.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The memory of all queues. Beyond it, requests leave them at once.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// The memory of a queued request, besides its keys and values.
const REQUEST_BYTES: usize = 1024;

/// Counts one request against the concurrency limit. Return it by [`AdmissionController::finish`].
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
    /// Reject it as overloaded.
    Shed(T),
}

/// The requests that share a queue. Small requests do not wait behind the large batches of their
/// flow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct QueueKey {
    flow: Flow,
    is_large_batch: bool,
}

#[derive(Debug)]
struct QueuedRequest<T> {
    arrived: Time,
    demand: RequestCost,
    request: T,
}

impl<T> QueuedRequest<T> {
    fn is_overdue(&self, now: Time) -> bool {
        now.since(self.arrived) > self.demand.wait_max
    }
}

/// The recent requests of a class.
#[derive(Debug, Default)]
struct QueueUsage {
    queued_bytes: usize,
    /// Since when its queue is not empty.
    queued_since: Time,
    /// Its queue sheds until this time.
    sheds_until: Time,
    /// When its next request is within [`HEAVY_SHARE`].
    paced_until: Time,
    /// The weight of its requests in flight.
    in_flight: usize,
    /// Its ended requests, and the time of all its requests. Both decay with [`USAGE_HALF_LIFE`].
    /// So a new class looks expensive until its first requests have ended.
    requests: u32,
    time: Duration,
}

impl QueueUsage {
    /// The weight of the next request.
    fn weight(&self) -> usize {
        let cost = self.time / self.requests.max(1);
        (cost.div_duration_f64(TIME_PER_WEIGHT) as usize).clamp(1, LIMIT_MIN)
    }
}

/// The admission control of one node. Its driver owns it, and `T` is the driver's request.
///
/// The driver calls [`AdmissionController::poll`] after arrivals and responses, at
/// [`AdmissionController::wake_at`], and several times a second. It reports the time of each
/// request by [`AdmissionController::charge`].
#[derive(Debug)]
pub struct AdmissionController<T> {
    queues: FairQueue<QueueKey, QueuedRequest<T>>,
    usages: BTreeMap<QueueKey, QueueUsage>,
    polled_at: Time,
    next_decay_at: Time,
    /// No queue has anything to shed before this time.
    next_check_at: Time,
    /// When a request has last left its queue after a long wait.
    late_at: Option<Time>,
    /// The flow of the latest light request, and its arrival.
    latest_light: Option<(Flow, Time)>,
    queued_bytes: usize,
    /// The permits that count, by their numbers, each with the time when it was given.
    in_flight: BTreeMap<u64, (Time, Permit)>,
    in_flight_weight: usize,
    last_permit: u64,
    limit: ConcurrencyLimit,
}

/// The concurrency limit, and the samples of the current interval. All counts are weights.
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
            // Little's law: at this throughput, so many requests in flight meet the target.
            let fitting = self.served as f64 * target.div_duration_f64(elapsed);
            self.weight = Some((fitting as usize).max(LIMIT_MIN));
            self.expires_at = now.after(RECOVERY);
        }
        (self.interval_began, self.served, self.slow) = (now, 0, 0);
    }
}

impl<T> Default for AdmissionController<T> {
    fn default() -> Self {
        AdmissionController {
            queues: FairQueue::default(),
            usages: BTreeMap::new(),
            polled_at: Time::default(),
            next_decay_at: Time::default(),
            next_check_at: Time::default(),
            late_at: None,
            latest_light: None,
            queued_bytes: 0,
            in_flight: BTreeMap::new(),
            in_flight_weight: 0,
            last_permit: 0,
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
    /// `None` if the request is exempt. Only reads and writes of the clients' data need admission,
    /// so operators reach an overloaded node. Redis transactions with a reservation are exempt
    /// too, because admitted requests wait for them.
    #[must_use]
    pub fn of(flow: Flow, header: &Header, request: &Request) -> Option<RequestCost> {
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
    /// Sets the latency that requests may have without any queue, because of distance and syncs.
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
        (self.limit.weight, self.latest_light) = (None, None);
    }

    /// When the next heavy request may begin, if one waits for that.
    #[must_use]
    pub fn wake_at(&self) -> Option<Time> {
        let next = self.queues.heads().take(CANDIDATES_MAX);
        let times = next.map(|(class, _)| self.usages[&class].paced_until);
        times.filter(|at| *at > self.polled_at).min()
    }

    /// Whether requests are queued.
    #[must_use]
    pub fn has_queued(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Whether a request was shed, or has waited long, just now.
    #[must_use]
    pub fn is_overloaded(&self, now: Time) -> bool {
        self.late_at.is_some_and(|at| now.since(at) < INTERVAL)
    }

    /// The flows whose queues shed and are full. A frontend may shed their new requests itself.
    pub fn full_flows(&self, now: Time) -> impl Iterator<Item = Flow> {
        let is_full = move |class: &QueueKey| {
            self.queues.len_of(*class) >= FULL_QUEUE_REQUESTS
                && now < self.usages[class].sheds_until
                && !class.flow.prefers_backpressure
                && !class.is_large_batch
        };
        let classes = self.queues.heads().map(|(class, _)| class);
        classes.filter(is_full).map(|class| class.flow)
    }

    /// The flow that has taken the most time in the last seconds, and its share in percent.
    #[must_use]
    pub fn busiest_flow(&self) -> Option<(Flow, u8)> {
        let mut times: BTreeMap<Flow, Duration> = BTreeMap::new();
        for (class, usage) in &self.usages {
            *times.entry(class.flow).or_default() += usage.time;
        }
        let all: Duration = times.values().sum();
        let (flow, time) = times.into_iter().max_by_key(|(_, time)| *time)?;
        Some((flow, (100.0 * time.div_duration_f64(all)) as u8))
    }

    /// Queues a request.
    pub fn push(&mut self, now: Time, demand: RequestCost, request: T) {
        let usage = self.usages.entry(demand.class).or_default();
        if usage.queued_bytes == 0 {
            usage.queued_since = now;
        }
        if usage.requests > 0 && usage.weight() < HEAVY_WEIGHT {
            self.latest_light = Some((demand.class.flow, now));
        }
        usage.queued_bytes += demand.bytes;
        self.queued_bytes += demand.bytes;
        let queued = QueuedRequest {
            arrived: now,
            demand,
            request,
        };
        self.queues.push(demand.class, queued);
    }

    /// Decides about the next request. `None` if all must wait. `may_begin` says whether the driver
    /// has time for a new request now.
    pub fn poll(&mut self, now: Time, may_begin: bool) -> Option<AdmissionDecision<T>> {
        self.expire(now);
        self.queues.next_key()?;
        self.polled_at = now;
        let mut heads = self.queues.heads().take(CANDIDATES_MAX);
        let next = heads.find(|(class, head)| {
            // A few requests are never shed, so they exceed the limit when their time is up.
            self.fits(now, *class) || (!self.has_many() && head.is_overdue(now))
        });
        let next = next.map(|(class, _)| class);
        drop(heads);
        if next.is_none() {
            self.limit.expires_at = now.after(RECOVERY);
        }
        // A burst of large values is no reason to shed while the limit has room.
        let may_begin = may_begin || self.queued_bytes > QUEUED_BYTES_MAX;
        let Some(class) = next.filter(|_| may_begin) else {
            let class = self.class_to_shed(now)?;
            self.usages.get_mut(&class)?.sheds_until = now.after(RECOVERY);
            self.late_at = Some(now);
            return Some(AdmissionDecision::Shed(self.pop(now, class)?.request));
        };
        let queued = self.pop(now, class)?;
        let usage = self.usages.get_mut(&class)?;
        let weight = usage.weight();
        usage.time += queued.demand.frontend_time;
        usage.in_flight += weight;
        if weight >= HEAVY_WEIGHT {
            usage.paced_until = now.after(TIME_PER_WEIGHT * weight as u32 * HEAVY_SHARE);
        }
        self.in_flight_weight += weight;
        self.last_permit += 1;
        let permit = || Permit {
            number: self.last_permit,
            class,
            weight,
        };
        let (kept, given) = (permit(), permit());
        self.in_flight.insert(kept.number, (now, kept));
        Some(AdmissionDecision::Admitted(queued.request, given))
    }

    /// Whether a request of a class may begin. A class within its share of the limit does not wait
    /// until the others are back within the limit.
    fn fits(&self, now: Time, class: QueueKey) -> bool {
        let usage = &self.usages[&class];
        let is_of_other = |(flow, at): (Flow, Time)| flow != class.flow && now.since(at) < RECOVERY;
        let is_paced = self.is_overloaded(now) && self.latest_light.is_some_and(is_of_other);
        if is_paced && now < usage.paced_until {
            return false;
        }
        self.limit().is_none_or(|limit| {
            self.in_flight_weight < limit
                || usage.in_flight + usage.weight() <= limit / self.usages.len()
        })
    }

    /// Counts time that the thread has spent on an admitted request.
    pub fn charge(&mut self, permit: &Permit, took: Duration) {
        self.queues.charge(permit.class, took);
        self.usages.entry(permit.class).or_default().time += took;
    }

    /// Ends an admitted request whose client has left.
    pub fn cancel(&mut self, permit: Permit) {
        self.release(permit.number);
    }

    /// Ends an admitted request with its response.
    pub fn finish(&mut self, now: Time, permit: Permit, response: &Response) {
        let began = self.release(permit.number);
        // The latency of a failure shows its timeout or its cause, and not the load.
        if !matches!(response, Response::Rejected(_) | Response::QuorumTimeout(_)) {
            let latency = began.map_or(IN_FLIGHT_TIME_MAX, |began| now.since(began));
            self.limit.sample(now, latency, permit.weight);
        }
    }

    /// Stops counting a permit. Returns when it was given, if it still counted.
    fn release(&mut self, number: u64) -> Option<Time> {
        let (began, permit) = self.in_flight.remove(&number)?;
        self.in_flight_weight -= permit.weight;
        let usage = self.usages.get_mut(&permit.class)?;
        usage.in_flight -= permit.weight;
        usage.requests += 1;
        Some(began)
    }

    /// Ends old permits and an unused limit, and lets the usages decay.
    fn expire(&mut self, now: Time) {
        while let Some((&number, (began, _))) = self.in_flight.first_key_value()
            && now.since(*began) > IN_FLIGHT_TIME_MAX
        {
            self.release(number);
        }
        self.limit.weight.take_if(|_| self.limit.expires_at <= now);
        if now >= self.next_decay_at {
            self.next_decay_at = now.after(USAGE_HALF_LIFE);
            self.usages.retain(|_, usage| {
                (usage.requests, usage.time) = (usage.requests / 2, usage.time / 2);
                let is_active = usage.requests > 0 || usage.in_flight > 0 || usage.queued_bytes > 0;
                is_active || now < usage.sheds_until
            });
        }
    }

    fn has_many(&self) -> bool {
        self.queues.len() + self.in_flight.len() > LIMIT_MIN
    }

    fn class_to_shed(&mut self, now: Time) -> Option<QueueKey> {
        if self.queued_bytes > QUEUED_BYTES_MAX {
            let usages = self.usages.iter();
            let largest = usages.max_by_key(|(_, usage)| usage.queued_bytes);
            return largest.map(|(class, _)| *class);
        }
        if now < self.next_check_at || !self.has_many() {
            return None;
        }
        // Without a limit, admitted requests are fast. So they may spend their latency here.
        let target = match self.limit() {
            Some(_) => QUEUE_TARGET,
            None => QUEUE_TARGET + LATENCY_TARGET,
        };
        let late = self.queues.heads().find(|(class, head)| {
            let (usage, waited) = (&self.usages[class], now.since(head.arrived));
            let sheds = now.since(usage.queued_since) > BURST_TIME_MAX || now < usage.sheds_until;
            head.is_overdue(now) || (sheds && !class.flow.prefers_backpressure && waited > target)
        });
        let late = late.map(|(class, _)| class);
        if late.is_none() {
            self.next_check_at = now.after(QUEUE_TARGET / 4);
        }
        late
    }

    fn pop(&mut self, now: Time, class: QueueKey) -> Option<QueuedRequest<T>> {
        let queued = self.queues.pop(class)?;
        self.usages.get_mut(&class)?.queued_bytes -= queued.demand.bytes;
        self.queued_bytes -= queued.demand.bytes;
        if now.since(queued.arrived) > QUEUE_TARGET {
            self.late_at = Some(now);
        }
        Some(queued)
    }
}
