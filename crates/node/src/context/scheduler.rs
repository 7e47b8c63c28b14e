//! The scheduler of background work, with feedback control as in Dynamo (section 6.5).
//!
//! Background work runs in short steps on the thread that serves requests. The classes of work are
//! served round-robin. An idle node does not pause between steps. While requests arrive, each step
//! is charged its measured time:
//!
//! - All classes together get a *share* of the thread. It follows the queueing delay, with additive
//!   increase and multiplicative decrease (AIMD).
//! - Each class also has a guaranteed *floor*, which rises with the age of its backlog, so that no
//!   class starves.
//!
//! An overloaded node *defers* the classes that neither serve clients nor restore redundancy. These
//! then share one percent of the thread until they are overdue.

use std::time::Duration;

use crate::api::WorkClass;
use crate::context::NodeContext;
use crate::time::Time;

/// The share of the thread for background work is halved if more than one sample in [`LATE_RATIO`]
/// exceeds this queueing delay. A single step of background work is shorter than this.
const DELAY_TARGET: Duration = Duration::from_millis(2);
const LATE_RATIO: u32 = 50;
/// The interval at which the background work's share of the thread is adjusted.
const INTERVAL: Duration = Duration::from_millis(100);
/// The maximum share of the thread for background work. With less, a node with a terabyte could not
/// be replaced within eight hours.
const SHARE_PERCENT_MAX: u32 = 50;
/// While background work does not use its share of the thread, the share is reset to this value,
/// like TCP's congestion window (RFC 2861). Otherwise new work would start at the maximum share.
const SHARE_PERCENT_INITIAL: u32 = 10;
/// A work class's guaranteed share of the thread (its *floor*) reaches its maximum once the
/// scheduler has throttled the class for this long.
const FLOOR_RAMP: Duration = Duration::from_secs(30);
/// A node is considered idle this long after its last request. Requests arrive in bursts, so a
/// single step without a request is not enough.
const IDLE_AFTER: Duration = Duration::from_millis(20);
/// How much unused thread time background work may carry over, to compensate for late timers.
const SHARE_CREDIT: Duration = Duration::from_millis(2);
/// Like [`SHARE_CREDIT`], for the guaranteed share of one work class. It covers the longest
/// iteration of an overloaded event loop.
const FLOOR_CREDIT: Duration = Duration::from_millis(30);
/// The longest pause after a step of background work. If a step's measured time calls for a longer
/// pause, the process was probably suspended during the step.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The cap on each queueing delay sample, so that a single stall does not count as overload. A node
/// is overloaded if the samples above the delay target add up to half an interval, for example
/// because of requests from other nodes.
const LATE_SAMPLE_MAX: Duration = Duration::from_millis(10);
/// The share of the thread that all deferred work classes get together.
const DEFERRED_PERCENT: u32 = 1;
/// How long a node is considered overloaded after the last overload signal. Some signals arrive
/// only once a second.
const OVERLOAD_HOLD: Duration = Duration::from_secs(2);
/// Hysteresis for overdue background work: it is deferred again once its accumulated deferral time
/// has fallen by 1/`OVERDUE_HYSTERESIS` of the maximum.
const OVERDUE_HYSTERESIS: u32 = 12;
/// The assumed duration of a step of background work, unless the driver measures it.
const STEP_TIME: Duration = Duration::from_micros(500);

/// A component that does background work in steps, like Garage's trait of the same name.
pub(crate) trait Worker {
    /// When the next step is due. `None` if the worker has no work, or is waiting for a reply or
    /// for the disk. The driver calls this after every input, so it must be cheap.
    fn due_at(&self, cx: &NodeContext) -> Option<Time>;

    /// Does a bounded amount of work.
    fn step(&mut self, cx: &mut NodeContext);
}

/// Returns the range of a work class's guaranteed share (its *floor*), in percent of the thread's
/// time.
fn floor_percent_range(class: WorkClass, is_overloaded: bool) -> (u32, u32) {
    match class {
        WorkClass::Listing => (100, 100),
        WorkClass::Repair if is_overloaded => (5, 25),
        // On shared cores, other threads delay iterations and keep the common share low, although
        // this thread is mostly idle. A floor of 50 % more than doubled the p99 of requests.
        WorkClass::Repair => (10, 35),
        WorkClass::TombstoneGc => (3, 15),
        // Bulk scans need a high floor, because each page must be read within the client's timeout.
        WorkClass::BulkScan => (8, 25),
        WorkClass::Handoff | WorkClass::AntiEntropy | WorkClass::Expiry | WorkClass::Deletion => {
            (2, 10)
        }
        WorkClass::Scrub => (1, 5),
    }
}

/// A token bucket for thread time. It is empty until `ready_at`.
#[derive(Clone, Copy, Debug, Default)]
struct TimeBudget {
    /// The time from which the latest step is charged.
    from: Time,
    ready_at: Time,
}

impl TimeBudget {
    /// Starts a step of background work. The step may run although this budget is empty, if another
    /// budget allows it. In that case, this budget carries over no debt.
    fn begin(&mut self, now: Time, credit: Duration) {
        self.from = self.ready_at.clamp(now.before(credit), now);
    }

    /// Charges the latest step of background work, which ran for `took`, to a budget of `percent`
    /// percent of the thread.
    fn charge(&mut self, took: Duration, percent: u32) {
        self.ready_at = self.from.after((took * 100 / percent).min(PAUSE_MAX));
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct ClassState {
    floor: TimeBudget,
    floor_percent: u32,
    /// The age of the class's backlog. It grows while the class uses its whole guaranteed share,
    /// and shrinks otherwise.
    backlog: Duration,
    last_step_at: Time,
    /// The sequence number of the class's latest step, counted across all classes.
    last_step: u64,
    paused_until: Time,
    /// When the class's disk traffic is back within `background_bytes_per_second`.
    rate_limited_until: Time,
    /// The total measured time of the class's steps.
    spent: Duration,
}

/// The deferral of background work on an overloaded node.
#[derive(Debug, Default)]
struct DeferralState {
    overloaded_until: Time,
    /// Every step of a deferrable class is charged here.
    budget: TimeBudget,
    /// How long work has been deferred. It grows while the node is overloaded and `budget` is used
    /// up, and shrinks otherwise.
    age: Duration,
    age_max: Duration,
    is_overdue: bool,
    is_low_on_space: bool,
}

impl DeferralState {
    fn is_suspended(&self) -> bool {
        self.is_overdue || self.is_low_on_space
    }

    /// Whether an overloaded node has more deferrable work than the budget allows.
    fn has_backlog(&self, now: Time) -> bool {
        now < self.overloaded_until && now.since(self.budget.ready_at) <= INTERVAL
    }

    fn advance(&mut self, now: Time, elapsed: Duration) {
        self.age = if self.has_backlog(now) && elapsed <= OVERLOAD_HOLD {
            self.age_max.min(self.age + elapsed)
        } else {
            self.age.saturating_sub(elapsed)
        };
        let margin = self.age_max / OVERDUE_HYSTERESIS * u32::from(self.is_overdue);
        self.is_overdue = self.age + margin >= self.age_max;
    }
}

/// Decides when each class of background work may run its next step.
#[derive(Debug)]
pub(crate) struct Scheduler {
    classes: [ClassState; WorkClass::ALL.len()],
    shared: TimeBudget,
    share_percent: u32,
    idle_at: Time,
    steps: u64,
    /// The class that ran in the latest wake-up.
    running: Option<WorkClass>,
    /// The number of queueing delay samples in the current interval, and how many of them were
    /// late.
    samples: (u32, u32),
    /// The sum of the queueing delay samples that were late in the current interval.
    late_time: Duration,
    interval_began: Time,
    deferral: DeferralState,
}

impl Scheduler {
    /// `deferral_max` is [`Limits::deferral_max`](crate::Limits::deferral_max).
    pub(crate) fn new(deferral_max: Duration) -> Self {
        Scheduler {
            classes: Default::default(),
            shared: TimeBudget::default(),
            share_percent: SHARE_PERCENT_INITIAL,
            idle_at: Time::default(),
            steps: 0,
            running: None,
            samples: (0, 0),
            late_time: Duration::ZERO,
            interval_began: Time::default(),
            deferral: DeferralState {
                age_max: deferral_max,
                ..DeferralState::default()
            },
        }
    }

    /// Records the arrival of a client request, directly or through its coordinator.
    pub(crate) fn note_request(&mut self, now: Time) {
        self.idle_at = now.after(IDLE_AFTER);
    }

    /// Whether a request has arrived recently.
    pub(crate) fn is_busy(&self, now: Time) -> bool {
        now < self.idle_at
    }

    /// Records that requests are being queued or shed.
    pub(crate) fn note_overload(&mut self, now: Time) {
        self.deferral.overloaded_until = now.after(OVERLOAD_HOLD);
    }

    /// Suspends deferral while disk space is low, because the deferrable work frees space.
    pub(crate) fn set_low_on_space(&mut self, is_low: bool) {
        self.deferral.is_low_on_space = is_low;
    }

    /// Whether deferrable work is currently being deferred.
    pub(crate) fn is_deferring(&self, now: Time) -> bool {
        now < self.deferral.overloaded_until && !self.deferral.is_suspended()
    }

    /// Whether a backlog of deferrable work is running although the node is overloaded.
    pub(crate) fn runs_deferred_work(&self, now: Time) -> bool {
        self.deferral.is_suspended() && self.deferral.has_backlog(now)
    }

    /// Records a sample of the queueing delay. At the end of an interval, also adjusts the
    /// background work's share of the thread.
    pub(crate) fn note_delay(&mut self, now: Time, delay: Duration) {
        self.samples.0 += 1;
        if delay > DELAY_TARGET && self.is_busy(now) {
            self.samples.1 += 1;
            self.late_time += delay.min(LATE_SAMPLE_MAX);
        }
        let elapsed = now.since(self.interval_began);
        if elapsed >= INTERVAL {
            self.interval_began = now;
            if std::mem::take(&mut self.late_time) > elapsed / 2 {
                self.note_overload(now);
            }
            self.deferral.advance(now, elapsed);
            let (total, late) = std::mem::take(&mut self.samples);
            let is_unused = now.since(self.shared.ready_at) > INTERVAL;
            self.share_percent = if late * LATE_RATIO > total {
                self.share_percent.div_ceil(2)
            } else if is_unused {
                (self.share_percent + 1).min(SHARE_PERCENT_INITIAL)
            } else {
                (self.share_percent + 1).min(SHARE_PERCENT_MAX)
            };
        }
    }

    /// Returns when a class of background work may run its next step.
    pub(crate) fn ready_at(&self, class: WorkClass) -> Time {
        let state = &self.classes[class as usize];
        let deferral = &self.deferral;
        let mut ready_at = state.floor.ready_at.min(self.shared.ready_at);
        ready_at = ready_at.min(self.idle_at).max(state.paused_until);
        if class.is_deferrable() && !deferral.is_suspended() {
            ready_at = ready_at.max(deferral.budget.ready_at.min(deferral.overloaded_until));
        }
        ready_at
    }

    /// Selects the `due` class that has waited longest, and starts a step for it. That class then
    /// pauses for at least `pause`.
    pub(crate) fn begin_step(
        &mut self,
        now: Time,
        due: Vec<WorkClass>,
        pause: Duration,
    ) -> Option<WorkClass> {
        self.running = due
            .into_iter()
            .min_by_key(|class| self.classes[*class as usize].last_step);
        let class = self.running?;
        self.steps += 1;
        let state = &mut self.classes[class as usize];
        let elapsed = now.since(std::mem::replace(&mut state.last_step_at, now));
        state.backlog = if now < self.idle_at && now.since(state.floor.ready_at) <= FLOOR_CREDIT {
            (state.backlog + elapsed).min(FLOOR_RAMP)
        } else {
            state.backlog.saturating_sub(elapsed)
        };
        let is_overloaded = now < self.deferral.overloaded_until;
        let (lowest, highest) = floor_percent_range(class, is_overloaded);
        let rise = (state.backlog * (highest - lowest)).as_secs() / FLOOR_RAMP.as_secs();
        state.floor_percent = lowest + rise as u32;
        state.last_step = self.steps;
        state.paused_until = now.after(pause);
        state.floor.begin(now, FLOOR_CREDIT);
        self.shared.begin(now, SHARE_CREDIT);
        if class.is_deferrable() {
            self.deferral.budget.begin(now, FLOOR_CREDIT);
        }
        self.charge(class, STEP_TIME);
        Some(class)
    }

    /// Pauses a class, even on an idle node.
    pub(crate) fn pause(&mut self, class: WorkClass, until: Time) {
        self.classes[class as usize].paused_until = until;
    }

    /// Replaces the assumed duration of the latest step of background work with its measured one.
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
        if class.is_deferrable() {
            self.deferral.budget.charge(took, DEFERRED_PERCENT);
        }
    }

    /// Returns the time before which a class must not start more reads. See
    /// [`NodeContext::charge_bytes`].
    pub(crate) fn rate_limited_until(&self, class: WorkClass) -> Time {
        self.classes[class as usize].rate_limited_until
    }

    pub(crate) fn share_percent(&self) -> u32 {
        self.share_percent
    }

    pub(crate) fn time_spent(&self, class: WorkClass) -> Duration {
        self.classes[class as usize].spent
    }
}

impl NodeContext {
    /// Counts bytes against `background_bytes_per_second`. Returns when the class may continue.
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
    use WorkClass::{Repair, TombstoneGc};

    const HOUR: Duration = Duration::from_secs(3_600);
    const LOW: Option<Duration> = Some(Duration::ZERO);
    /// A queueing delay above the target. The tests apply it to one sample in twenty.
    const HIGH: Option<Duration> = Some(Duration::from_millis(3));
    /// Like `HIGH`, but long enough that the late samples take most of the time.
    const OVERLOAD: Option<Duration> = Some(Duration::from_millis(10));

    /// Runs two classes that always have work, with requests arriving if `delay` is set. Returns
    /// each class's percentage of the thread's time in the last second.
    fn run_and_measure_shares(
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
                scheduler.note_delay(now, delay * u32::from(now.0.is_multiple_of(10_000)));
            }
            let mut due = vec![Repair, TombstoneGc];
            due.retain(|class| scheduler.ready_at(*class) <= now);
            if let Some(class) = scheduler.begin_step(now, due, Duration::ZERO) {
                steps[usize::from(class == TombstoneGc)] += 1;
            }
        }
        steps.map(|steps| (steps + 10) / 20)
    }

    #[test]
    fn floor_is_met_despite_infrequent_wakeups() {
        let mut scheduler = Scheduler::new(HOUR);
        let mut spent = Duration::ZERO;
        for now in (0..3_000).map(|tick| Time(tick * 20_000)) {
            scheduler.note_request(now);
            scheduler.note_delay(now, Duration::from_millis(20));
            while scheduler.ready_at(Repair) <= now {
                scheduler.begin_step(now, vec![Repair], Duration::ZERO);
                spent += STEP_TIME * u32::from(now.0 >= 50_000_000);
            }
        }
        assert_eq!(spent.as_millis() / 100, 35);
    }

    #[test]
    fn the_share_follows_the_delay_and_the_floors_rise_with_the_backlog() {
        let scheduler = &mut Scheduler::new(HOUR);
        assert_eq!(run_and_measure_shares(scheduler, 1..3, HIGH), [11, 3]);
        assert_eq!(run_and_measure_shares(scheduler, 3..40, HIGH), [35, 15]);
        assert_eq!(
            run_and_measure_shares(scheduler, 80..81, HIGH),
            [10, 3],
            "a new backlog"
        );
        assert_eq!(run_and_measure_shares(scheduler, 81..90, LOW), [25, 25]);
        assert_eq!(run_and_measure_shares(scheduler, 90..92, None), [50, 50]);
        assert_eq!(
            run_and_measure_shares(scheduler, 99..100, LOW),
            [11, 9],
            "after a pause"
        );
    }

    #[test]
    fn overload_postpones_only_deferrable_work_until_it_is_overdue() {
        let scheduler = &mut Scheduler::new(Duration::from_secs(60));
        assert_eq!(run_and_measure_shares(scheduler, 1..50, OVERLOAD), [25, 1]);
        assert!(!scheduler.runs_deferred_work(Time(50_000_000)));
        assert_eq!(
            run_and_measure_shares(scheduler, 50..100, OVERLOAD),
            [25, 15]
        );
        assert!(scheduler.runs_deferred_work(Time(100_000_000)));
        assert_eq!(run_and_measure_shares(scheduler, 100..120, LOW), [35, 33]);
        assert_eq!(
            run_and_measure_shares(scheduler, 120..125, OVERLOAD),
            [25, 1]
        );
    }

    #[test]
    fn low_disk_space_disables_deferral() {
        let scheduler = &mut Scheduler::new(HOUR);
        scheduler.set_low_on_space(true);
        assert_eq!(run_and_measure_shares(scheduler, 1..40, OVERLOAD), [25, 15]);
        assert!(scheduler.runs_deferred_work(Time(40_000_000)));
    }
}
