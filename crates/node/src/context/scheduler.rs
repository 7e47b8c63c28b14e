//! The scheduler of background work, with feedback control as in Dynamo (section 6.5).
//!
//! Background work runs in short steps on the thread that serves requests. The classes of work are
//! served round-robin. An idle node does not pause between steps. While requests arrive, each step
//! is charged its measured time:
//!
//! - All classes together get a *share* of the thread. It follows the queueing delay, with additive
//!   increase and multiplicative decrease (AIMD).
//! - Each class also has a guaranteed *floor*, which rises with the age of its backlog. So no class
//!   starves.

use std::time::Duration;

use crate::api::WorkClass;
use crate::context::NodeContext;
use crate::time::Time;

/// The share is halved if more than one sample in [`LATE_RATIO`] exceeds this queueing delay. One
/// step alone stays below it.
const DELAY_TARGET: Duration = Duration::from_millis(2);
const LATE_RATIO: u32 = 50;
/// The time between two changes of the share.
const INTERVAL: Duration = Duration::from_millis(100);
/// The upper limit of the share. With less, a node with a terabyte could not be replaced within
/// eight hours.
const SHARE_PERCENT_MAX: u32 = 50;
/// An unused share returns to this, as TCP's congestion window does (RFC 2861). Otherwise new work
/// would begin with the highest share.
const SHARE_PERCENT_INITIAL: u32 = 10;
/// A floor reaches its maximum when the scheduler has held back its class for this long.
const FLOOR_RAMP: Duration = Duration::from_secs(30);
/// A node is idle this long after its last request. Requests arrive in bursts, so one step without
/// a request is not enough.
const IDLE_AFTER: Duration = Duration::from_millis(20);
/// The share may catch up on this much time, because timers are late.
const SHARE_CREDIT: Duration = Duration::from_millis(2);
/// The same for a floor. It covers the longest iteration of an overloaded event loop.
const FLOOR_CREDIT: Duration = Duration::from_millis(30);
/// The longest pause after a step. A step that seems to need more was probably suspended with its
/// process.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The cost of a step, unless the driver measures it.
const STEP_TIME: Duration = Duration::from_micros(500);

/// A component that does background work in steps, like Garage's trait of the same name.
pub(crate) trait Worker {
    /// When the next step is due. `None` if the worker has no work, or waits for a reply or for the
    /// disk. The driver asks after every input, so this must be cheap.
    fn due_at(&self, cx: &NodeContext) -> Option<Time>;

    /// Does a bounded amount of work.
    fn step(&mut self, cx: &mut NodeContext);
}

/// The lowest and the highest floor of a class, in percent of the thread.
fn floors(class: WorkClass) -> (u32, u32) {
    match class {
        WorkClass::Listing => (100, 100),
        WorkClass::AntiEntropy => (5, 25),
        WorkClass::TombstoneGc => (3, 15),
        // A page must be read within the timeout of its client.
        WorkClass::BulkScan => (8, 25),
        WorkClass::Handoff | WorkClass::Expiry | WorkClass::Deletion => (2, 10),
        WorkClass::Scrub => (1, 5),
    }
}

/// A token bucket for the time of the thread. It is empty until `ready_at`.
#[derive(Clone, Copy, Debug, Default)]
struct TimeBudget {
    /// The time from which the latest step is charged.
    from: Time,
    ready_at: Time,
}

impl TimeBudget {
    /// Begins a step. If this budget is empty, another one allows the step, so no debt is kept.
    fn begin(&mut self, now: Time, credit: Duration) {
        self.from = self.ready_at.clamp(now.before(credit), now);
    }

    /// Sets the cost of the latest step.
    fn charge(&mut self, took: Duration, percent: u32) {
        self.ready_at = self.from.after((took * 100 / percent).min(PAUSE_MAX));
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct ClassState {
    floor: TimeBudget,
    floor_percent: u32,
    /// Grows while the class uses its whole floor, and shrinks otherwise.
    backlog: Duration,
    last_step_at: Time,
    /// The number of its latest step, among those of all classes.
    last_step: u64,
    paused_until: Time,
    /// When its bytes so far are within `background_bytes_per_second`.
    rate_limited_until: Time,
    /// The measured time of all its steps.
    spent: Duration,
}

/// Decides when each class may take its next step.
#[derive(Debug)]
pub(crate) struct Scheduler {
    classes: [ClassState; WorkClass::ALL.len()],
    shared: TimeBudget,
    share_percent: u32,
    idle_at: Time,
    steps: u64,
    /// The class that has run in the latest wake.
    running: Option<WorkClass>,
    /// The samples of the queueing delay in the current interval, and how many were late.
    samples: (u32, u32),
    interval_ends: Time,
}

impl Scheduler {
    pub(crate) fn new() -> Self {
        Scheduler {
            classes: Default::default(),
            shared: TimeBudget::default(),
            share_percent: SHARE_PERCENT_INITIAL,
            idle_at: Time::default(),
            steps: 0,
            running: None,
            samples: (0, 0),
            interval_ends: Time::default(),
        }
    }

    /// Notes a request, of a client or of its coordinator.
    pub(crate) fn note_request(&mut self, now: Time) {
        self.idle_at = now.after(IDLE_AFTER);
    }

    /// Whether requests arrive.
    pub(crate) fn is_busy(&self, now: Time) -> bool {
        now < self.idle_at
    }

    /// Takes a sample of the queueing delay, and adapts the share at the end of an interval.
    pub(crate) fn note_delay(&mut self, now: Time, delay: Duration) {
        self.samples.0 += 1;
        self.samples.1 += u32::from(delay > DELAY_TARGET && self.is_busy(now));
        if now >= self.interval_ends {
            self.interval_ends = now.after(INTERVAL);
            let (all, late) = std::mem::take(&mut self.samples);
            let is_unused = now.since(self.shared.ready_at) > INTERVAL;
            self.share_percent = match late * LATE_RATIO > all {
                true => self.share_percent.div_ceil(2),
                false if is_unused => (self.share_percent + 1).min(SHARE_PERCENT_INITIAL),
                false => (self.share_percent + 1).min(SHARE_PERCENT_MAX),
            };
        }
    }

    /// When a class may take its next step.
    pub(crate) fn ready_at(&self, class: WorkClass) -> Time {
        let state = &self.classes[class as usize];
        let budget = state.floor.ready_at.min(self.shared.ready_at);
        budget.min(self.idle_at).max(state.paused_until)
    }

    /// Begins a step of the `due` class that has waited longest. That class then pauses for at
    /// least `pause`.
    pub(crate) fn begin_step(
        &mut self,
        now: Time,
        due: Vec<WorkClass>,
        pause: Duration,
    ) -> Option<WorkClass> {
        let last_step = |class: &WorkClass| self.classes[*class as usize].last_step;
        self.running = due.into_iter().min_by_key(last_step);
        let class = self.running?;
        self.steps += 1;
        let state = &mut self.classes[class as usize];
        let elapsed = now.since(std::mem::replace(&mut state.last_step_at, now));
        state.backlog = match now < self.idle_at && now.since(state.floor.ready_at) <= FLOOR_CREDIT
        {
            true => (state.backlog + elapsed).min(FLOOR_RAMP),
            false => state.backlog.saturating_sub(elapsed),
        };
        let (lowest, highest) = floors(class);
        let rise = (state.backlog * (highest - lowest)).as_secs() / FLOOR_RAMP.as_secs();
        state.floor_percent = lowest + rise as u32;
        (state.last_step, state.paused_until) = (self.steps, now.after(pause));
        state.floor.begin(now, FLOOR_CREDIT);
        self.shared.begin(now, SHARE_CREDIT);
        self.charge(class, STEP_TIME);
        Some(class)
    }

    /// Pauses a class, even on an idle node.
    pub(crate) fn pause(&mut self, class: WorkClass, until: Time) {
        self.classes[class as usize].paused_until = until;
    }

    /// Replaces the assumed cost of the latest step by its measured time.
    pub(crate) fn end_step(&mut self, took: Duration) {
        if let Some(class) = self.running.take() {
            self.classes[class as usize].spent += took;
            self.charge(class, took);
        }
    }

    fn charge(&mut self, class: WorkClass, took: Duration) {
        let state = &mut self.classes[class as usize];
        state.floor.charge(took, state.floor_percent);
        if class != WorkClass::Listing {
            self.shared.charge(took, self.share_percent);
        }
    }

    /// Until when a class must not begin more reads. See [`NodeContext::charge_bytes`].
    pub(crate) fn rate_limited_until(&self, class: WorkClass) -> Time {
        self.classes[class as usize].rate_limited_until
    }

    pub(crate) fn share_percent(&self) -> u32 {
        self.share_percent
    }

    pub(crate) fn spent(&self, class: WorkClass) -> Duration {
        self.classes[class as usize].spent
    }
}

impl NodeContext {
    /// Counts bytes against `background_bytes_per_second`. Returns when the class may go on.
    pub(crate) fn charge_bytes(&mut self, class: WorkClass, bytes: u64) -> Time {
        let rate = self.config.limits.background_bytes_per_second.max(1);
        let took = Duration::from_micros(bytes * 1_000_000 / rate);
        let until = &mut self.scheduler.classes[class as usize].rate_limited_until;
        *until = self.now.max(*until).after(took);
        *until
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use WorkClass::{AntiEntropy, Scrub};

    const LOW: Option<Duration> = Some(Duration::ZERO);
    const HIGH: Option<Duration> = Some(Duration::from_millis(10));

    /// Runs two classes with endless work. Requests arrive if they have a `delay`. Returns the
    /// percent of the thread that each class gets in the last second.
    fn run(
        scheduler: &mut Scheduler,
        seconds: std::ops::Range<u64>,
        delay: Option<Duration>,
    ) -> [u32; 2] {
        let mut steps = [0, 0];
        for now in (seconds.start * 2_000..seconds.end * 2_000).map(|tick| Time(tick * 500)) {
            if now.0.is_multiple_of(1_000_000) {
                steps = [0, 0];
            }
            if let Some(delay) = delay {
                scheduler.note_request(now);
                scheduler.note_delay(now, delay);
            }
            let mut due = vec![AntiEntropy, Scrub];
            due.retain(|class| scheduler.ready_at(*class) <= now);
            if let Some(class) = scheduler.begin_step(now, due, Duration::ZERO) {
                steps[usize::from(class == Scrub)] += 1;
            }
        }
        steps.map(|steps| (steps + 10) / 20)
    }

    #[test]
    fn a_floor_holds_if_wakes_are_rare() {
        let (mut scheduler, mut spent) = (Scheduler::new(), Duration::ZERO);
        for now in (0..3_000).map(|tick| Time(tick * 20_000)) {
            scheduler.note_request(now);
            scheduler.note_delay(now, Duration::from_millis(20));
            while scheduler.ready_at(AntiEntropy) <= now {
                scheduler.begin_step(now, vec![AntiEntropy], Duration::ZERO);
                spent += STEP_TIME * u32::from(now.0 >= 50_000_000);
            }
        }
        assert_eq!(spent.as_millis(), 2_500);
    }

    #[test]
    fn the_share_follows_the_delay_and_the_floors_rise_with_the_backlog() {
        let scheduler = &mut Scheduler::new();
        assert_eq!(run(scheduler, 1..3, HIGH), [6, 1]);
        assert_eq!(run(scheduler, 3..40, HIGH), [25, 5]);
        assert_eq!(run(scheduler, 80..81, HIGH), [5, 1], "a new backlog");
        assert_eq!(run(scheduler, 81..90, LOW), [25, 25]);
        assert_eq!(run(scheduler, 90..92, None), [50, 50]);
        assert_eq!(run(scheduler, 99..100, LOW), [7, 7], "after a pause");
    }
}
