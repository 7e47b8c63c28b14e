//! The run queue of a frontend: fair, time-sliced scheduling of its connections' tasks, with CoDel.
//!
//! A frontend shares its thread with the node. Tokio runs ready tasks in FIFO order, so each step
//! of an admitted request would wait behind thousands of ready connections. Here, the tasks of a
//! frontend run for one time slice, and then all other tasks of the thread run. Tasks that do not
//! fit into a slice wait in a [`FairQueue`], which gives each flow an equal share of the time.
//!
//! If that queue stays non-empty, the frontend sheds the late requests of the busiest flows. It
//! then serves the newest requests, as the adaptive LIFO in Maurer's "Fail at Scale" (2015) does.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use quorate_protocol::{FairQueue, Flow};
use tokio::task::yield_now;

/// The length of a time slice. Once the frontend's tasks have run this long, further tasks wait for
/// the next slice.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// A request is late if its task has waited this long.
const WAIT_TARGET: Duration = Duration::from_millis(20);
/// Shedding starts when the queue has been non-empty for this long. Shorter bursts are only queued.
const BURST_TIME_MAX: Duration = Duration::from_millis(500);
/// Shedding stops when no request has been shed for this long.
const RECOVERY: Duration = Duration::from_secs(1);
/// Requests are shed only while more than this many tasks are queued.
const TASKS_WITHOUT_SHEDDING: usize = 64;
/// The in-flight threshold for LIFO order. While the queue is shedding and fewer than this many
/// [`InFlightGuard`]s exist (most requests hold two), it serves its newest tasks first. Rejections
/// then use only spare time, and served requests have waited only briefly.
const IN_FLIGHT_MIN: usize = 128;
/// One in this many turns always goes to the oldest task, so that every request gets a response.
const OLDEST_EVERY: u64 = 4;
/// A flow is shed only after this many late requests, which is enough to estimate its share of the
/// load.
const LATE_REQUESTS_MIN: usize = 8;

thread_local! {
    /// The task that this thread is polling.
    static CURRENT: RefCell<Option<Arc<Task>>> = const { RefCell::new(None) };
}

/// The key of a fair queue. Each flow has a separate queue for requests in flight, so that they do
/// not wait behind its new requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SchedulingClass {
    flow: Flow,
    has_begun: bool,
}

/// The run queue of one frontend.
#[derive(Default)]
pub(crate) struct RunQueue(Mutex<QueueState>);

#[derive(Default)]
struct QueueState {
    waiting: FairQueue<SchedulingClass, Waiter>,
    /// How long tasks have run in the current time slice.
    used: Duration,
    /// When the queue became non-empty. [`RunQueue::dispatch`] runs while this is set.
    waiting_since: Option<Instant>,
    /// The number of live [`InFlightGuard`]s, across all connections.
    begun: usize,
    /// The queue sheds late requests until this time.
    sheds_until: Option<Instant>,
    late: LateRequestCounts,
    /// Counts the turns in which the newest task is preferred.
    turns: u64,
}

struct Waiter {
    task: Arc<Task>,
    waker: Waker,
    since: Instant,
}

/// The recent late requests of each flow. The counts have a half-life of [`RECOVERY`].
#[derive(Default)]
struct LateRequestCounts {
    by_flow: BTreeMap<Flow, usize>,
    total: usize,
    halved_at: Option<Instant>,
}

impl LateRequestCounts {
    /// Counts a late request. Returns whether its flow is among the busiest, with at least the mean
    /// number of late requests. Lateness alone does not show this, because a proxy's connections
    /// carry both light and heavy flows.
    fn record_and_check_busiest(&mut self, now: Instant, flow: Flow) -> bool {
        if self.halved_at.is_none_or(|at| now - at > RECOVERY) {
            self.halved_at = Some(now);
            self.by_flow.values_mut().for_each(|count| *count /= 2);
            self.by_flow.retain(|_, count| *count > 0);
            self.total = self.by_flow.values().sum();
        }
        let count = self.by_flow.entry(flow).or_default();
        *count += 1;
        self.total += 1;
        *count >= LATE_REQUESTS_MIN && *count * self.by_flow.len() >= self.total
    }
}

struct Task {
    connection: Arc<ConnectionRunState>,
    turn: Mutex<TaskState>,
}

#[derive(Clone, Copy)]
enum TaskState {
    /// The task is running, or last ran, after this queueing delay.
    Running(Duration),
    Queued,
    /// The task has been granted a turn, after this queueing delay.
    Granted(Duration),
}

/// State shared by a connection's tasks.
struct ConnectionRunState {
    queue: Arc<RunQueue>,
    state: Mutex<ConnectionState>,
}

#[derive(Default)]
struct ConnectionState {
    /// The fair-queueing flow of the connection's latest request.
    flow: Flow,
    /// The number of the connection's live [`InFlightGuard`]s.
    begun: usize,
    /// The time that the connection's tasks have spent on admitted requests since the last
    /// [`take_response_time`].
    ran: Duration,
}

impl ConnectionRunState {
    fn class(&self) -> SchedulingClass {
        let state = lock(&self.state);
        SchedulingClass {
            flow: state.flow,
            has_begun: state.begun > 0,
        }
    }

    fn schedule<F>(self: Arc<Self>, future: F) -> ScheduledFuture<F> {
        let task = Task {
            connection: self,
            turn: Mutex::new(TaskState::Running(Duration::ZERO)),
        };
        ScheduledFuture {
            task: Some(Arc::new(task)),
            future: Box::pin(future),
        }
    }
}

/// Locks a mutex, ignoring poisoning, because nothing panics under this module's locks. Lock order:
/// the queue's mutex is always locked last.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RunQueue {
    /// Wraps a connection's future so that this queue schedules it. The connection belongs to
    /// `flow` until its first request.
    pub(crate) fn schedule<F>(self: &Arc<Self>, flow: Flow, future: F) -> ScheduledFuture<F> {
        let connection = ConnectionRunState {
            queue: Arc::clone(self),
            state: Mutex::new(ConnectionState {
                flow,
                ..ConnectionState::default()
            }),
        };
        Arc::new(connection).schedule(future)
    }

    /// Grants turns until no task waits.
    async fn dispatch(self: Arc<Self>) {
        loop {
            // Yield twice: the first yield lets the node on this thread receive messages, and the
            // second lets it send.
            yield_now().await;
            yield_now().await;
            lock(&self.0).used = Duration::ZERO;
            loop {
                let next = {
                    let mut queue = lock(&self.0);
                    let Some(class) = queue.waiting.next_key() else {
                        queue.waiting_since = None;
                        return;
                    };
                    let has_time = queue.used < TIME_SLICE;
                    has_time.then(|| queue.pop(Instant::now(), class)).flatten()
                };
                let Some(Waiter { task, waker, since }) = next else {
                    break;
                };
                *lock(&task.turn) = TaskState::Granted(since.elapsed());
                waker.wake();
                run_after_ready_tasks().await;
            }
        }
    }
}

/// Moves the task to the back of tokio's run queue. Unlike `yield_now`, this does not wait for the
/// I/O driver to be polled.
async fn run_after_ready_tasks() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl QueueState {
    fn is_shedding(&self, now: Instant) -> bool {
        self.sheds_until.is_some_and(|until| now < until)
    }

    /// Dequeues the next task of a class, normally the oldest. While the queue is shedding, most
    /// turns go to the newest task instead.
    fn pop(&mut self, now: Instant, class: SchedulingClass) -> Option<Waiter> {
        if !class.has_begun && self.is_shedding(now) && self.begun < IN_FLIGHT_MIN {
            self.turns += 1;
            if !self.turns.is_multiple_of(OLDEST_EVERY) {
                return self.waiting.pop_newest(class);
            }
        }
        self.waiting.pop(class)
    }

    /// Counts a late request, and decides whether it is shed.
    fn should_shed_late_request(&mut self, now: Instant, flow: Flow) -> bool {
        let is_busiest = self.late.record_and_check_busiest(now, flow);
        let is_standing = self
            .waiting_since
            .is_some_and(|at| now - at > BURST_TIME_MAX);
        let has_many = self.waiting.len() > TASKS_WITHOUT_SHEDDING;
        let sheds = is_busiest && has_many && (is_standing || self.is_shedding(now));
        if sheds {
            self.sheds_until = Some(now + RECOVERY);
        }
        sheds
    }
}

impl Task {
    /// Returns whether the task may run now. If not, queues it to be woken on its turn.
    fn try_take_turn(self: &Arc<Self>, class: SchedulingClass, waker: &Waker) -> bool {
        let mut turn = lock(&self.turn);
        match *turn {
            TaskState::Queued => return false,
            TaskState::Granted(waited) => {
                *turn = TaskState::Running(waited);
                return true;
            }
            TaskState::Running(_) => *turn = TaskState::Running(Duration::ZERO),
        }
        let mut queue = lock(&self.connection.queue.0);
        if queue.used < TIME_SLICE && queue.waiting.is_empty() {
            return true;
        }
        let task = Arc::clone(self);
        let waker = waker.clone();
        let since = Instant::now();
        queue.waiting.push(class, Waiter { task, waker, since });
        *turn = TaskState::Queued;
        let needs_dispatch = queue.waiting_since.is_none();
        queue.waiting_since.get_or_insert(since);
        drop((turn, queue));
        if needs_dispatch {
            tokio::spawn(Arc::clone(&self.connection.queue).dispatch());
        }
        false
    }
}

/// A future that is polled only when the run queue grants it a turn. It must be the top-level
/// future of its task.
pub(crate) struct ScheduledFuture<F> {
    /// The task's scheduling state. `None` if the future runs outside of a frontend.
    task: Option<Arc<Task>>,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for ScheduledFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let ScheduledFuture { task, future } = &mut *self;
        let Some(task) = task else {
            return future.as_mut().poll(cx);
        };
        let class = task.connection.class();
        if !task.try_take_turn(class, cx.waker()) {
            return Poll::Pending;
        }
        let began = Instant::now();
        let polled = {
            let _current = CurrentTaskGuard::enter(task);
            future.as_mut().poll(cx)
        };
        let elapsed = began.elapsed();
        if class.has_begun {
            lock(&task.connection.state).ran += elapsed;
        }
        let mut queue = lock(&task.connection.queue.0);
        queue.used += elapsed;
        queue.waiting.charge(class, elapsed);
        polled
    }
}

/// Sets [`CURRENT`], and clears it on drop, including during a panic.
struct CurrentTaskGuard;

impl CurrentTaskGuard {
    fn enter(task: &Arc<Task>) -> CurrentTaskGuard {
        CURRENT.set(Some(Arc::clone(task)));
        CurrentTaskGuard
    }
}

impl Drop for CurrentTaskGuard {
    fn drop(&mut self) {
        CURRENT.set(None);
    }
}

fn current_task() -> Option<Arc<Task>> {
    CURRENT.with_borrow(Clone::clone)
}

/// Wraps a new task's future so that it is scheduled as part of the current task's connection.
pub(crate) fn schedule_in_current_connection<F>(future: F) -> ScheduledFuture<F> {
    match current_task() {
        Some(parent) => Arc::clone(&parent.connection).schedule(future),
        None => ScheduledFuture {
            task: None,
            future: Box::pin(future),
        },
    }
}

/// Whether the request that the current task has just read must be shed.
pub(crate) fn should_shed(flow: Flow) -> bool {
    current_task().is_some_and(|task| {
        lock(&task.connection.state).flow = flow;
        let is_late =
            matches!(*lock(&task.turn), TaskState::Running(waited) if waited > WAIT_TARGET);
        is_late && lock(&task.connection.queue.0).should_shed_late_request(Instant::now(), flow)
    })
}

/// Marks the current connection as having a request of this flow in flight, until the guard is
/// dropped.
pub(crate) fn mark_in_flight(flow: Flow) -> InFlightGuard {
    let connection = current_task().map(|task| Arc::clone(&task.connection));
    InFlightGuard(connection.inspect(|connection| {
        let mut state = lock(&connection.state);
        state.flow = flow;
        state.begun += 1;
        lock(&connection.queue.0).begun += 1;
    }))
}

/// Marks a connection as having a request in flight, until dropped. Created by [`mark_in_flight`].
pub(crate) struct InFlightGuard(Option<Arc<ConnectionRunState>>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if let Some(connection) = &self.0 {
            lock(&connection.state).begun -= 1;
            lock(&connection.queue.0).begun -= 1;
        }
    }
}

/// The time that the current connection has spent on responses since the last call. Rejections do
/// not count, because shedding would otherwise make the client's other requests look expensive.
pub(crate) fn take_response_time() -> Duration {
    current_task().map_or(Duration::ZERO, |task| {
        std::mem::take(&mut lock(&task.connection.state).ran)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    /// Starts 300 tasks of one flow. Each spins for a full time slice, and then increments the
    /// returned counter.
    fn start_heavy_tasks(queue: &Arc<RunQueue>) -> Arc<AtomicUsize> {
        let done = Arc::new(AtomicUsize::new(0));
        for _ in 0..300 {
            let done = Arc::clone(&done);
            tokio::spawn(
                queue.schedule(Flow::for_client("heavy", false), async move {
                    let began = Instant::now();
                    while began.elapsed() < TIME_SLICE {}
                    done.fetch_add(1, Relaxed);
                }),
            );
        }
        done
    }

    #[tokio::test]
    async fn other_tasks_and_other_flows_do_not_wait_for_a_backlog() {
        let queue = Arc::default();
        let done = start_heavy_tasks(&queue);
        let count = || {
            let done = Arc::clone(&done);
            async move { done.load(Relaxed) }
        };
        let light = tokio::spawn(queue.schedule(Flow::for_client("light", false), count()));
        let unscheduled = tokio::spawn(count());
        let behind = tokio::spawn(queue.schedule(Flow::for_client("heavy", false), count()));
        assert!(unscheduled.await.unwrap() < 10);
        assert!(light.await.unwrap() < 10);
        assert_eq!(behind.await.unwrap(), 300);
    }

    #[tokio::test]
    async fn an_aborted_task_does_not_block_the_queue() {
        let queue = Arc::<RunQueue>::default();
        lock(&queue.0).used = TIME_SLICE;
        let spawn = || tokio::spawn(queue.schedule(Flow::default(), async {}));
        let aborted = spawn();
        let next = spawn();
        while lock(&queue.0).waiting.is_empty() {
            run_after_ready_tasks().await;
        }
        aborted.abort();
        next.await.unwrap();
    }

    #[test]
    fn a_standing_queue_sheds_only_its_busiest_flows() {
        let queue = Arc::<RunQueue>::default();
        let since = Instant::now();
        let [greedy, modest] = ["greedy", "modest"].map(|name| Flow::for_client(name, false));
        let task = queue.schedule(greedy, ()).task.unwrap();
        let class = task.connection.class();
        let mut state = QueueState {
            waiting_since: Some(since),
            ..QueueState::default()
        };
        let add_task = |state: &mut QueueState| {
            let task = Arc::clone(&task);
            let waker = Waker::noop().clone();
            state.waiting.push(class, Waiter { task, waker, since });
        };
        (0..TASKS_WITHOUT_SHEDDING).for_each(|_| add_task(&mut state));
        let later = since + 2 * BURST_TIME_MAX;
        assert!(
            (0..20).all(|_| !state.should_shed_late_request(later, greedy)),
            "a few clients"
        );
        add_task(&mut state);
        assert!(
            !state.should_shed_late_request(since + BURST_TIME_MAX, greedy),
            "a burst"
        );
        assert!((0..10).all(|_| state.should_shed_late_request(later, greedy)));
        assert!((0..10).all(|_| !state.should_shed_late_request(later, modest)));
        let task = Arc::clone(&task);
        let waker = Waker::noop().clone();
        let since = later;
        state.waiting.push(class, Waiter { task, waker, since });
        assert_eq!(state.pop(later, class).unwrap().since, later, "the newest");
        state.waiting_since = Some(later + RECOVERY);
        assert!(
            !state.should_shed_late_request(later + RECOVERY, greedy),
            "a new burst"
        );
    }
}
