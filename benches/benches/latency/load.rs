//! The load generator, on a thread of its own.
//!
//! In an open loop, requests arrive as a Poisson process. Latency counts from the time when a
//! request was due, so there is no coordinated omission.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_benches::client::runtime;
use quorate_tests::RedisClient;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::unix::AsyncFd;
use tokio::task::{LocalSet, spawn_local};

use crate::nodes::{BUCKET, LARGE_SET, SETS, VALUE_BYTES, key};
use crate::pool::Pool;
use crate::samples::{Sample, Samples, Summary};

/// Values are slices of this many random bytes. So the values in one block rarely overlap, and do
/// not compress.
const NOISE_BYTES: usize = 4 << 20;
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(crate) enum OperationMix {
    Overwrites,
    /// Overwrites and gets in equal shares.
    HalfGets,
    /// Puts of 4 KiB to new keys. Half of them are conditional.
    HalfConditional,
    /// Gets of the large set.
    LargeSet,
    /// `SMEMBERS` of the large set.
    RedisLargeSet,
    /// `SET` and `GET` in equal shares.
    RedisHalfGets,
}

#[derive(Clone, Copy)]
pub(crate) enum LoadMode {
    /// This number of requests is in flight.
    Closed(usize),
    /// This number of requests is due in a second.
    Open(f64),
}

/// A credential, and the address from which it connects.
#[derive(Clone)]
pub(crate) struct Tenant {
    pub(crate) name: &'static str,
    pub(crate) token: String,
    pub(crate) source: Ipv4Addr,
}

struct LoadSpec {
    /// `None` ends the load.
    pace: Option<LoadMode>,
    nodes: Vec<SocketAddr>,
}

fn lock(plan: &Mutex<LoadSpec>) -> MutexGuard<'_, LoadSpec> {
    plan.lock().expect("no thread panics with the lock")
}

/// A running load.
pub(crate) struct LoadHandle {
    plan: Arc<Mutex<LoadSpec>>,
    thread: JoinHandle<Samples>,
    events: Vec<(Instant, &'static str)>,
}

/// The requests of a load, and the events meanwhile.
pub(crate) struct Timeline {
    pub(crate) samples: Samples,
    pub(crate) events: Vec<(Instant, &'static str)>,
}

impl LoadHandle {
    pub(crate) fn start(
        tenant: Tenant,
        nodes: Vec<SocketAddr>,
        mix: OperationMix,
        pace: LoadMode,
    ) -> LoadHandle {
        let plan = Arc::new(Mutex::new(LoadSpec {
            pace: Some(pace),
            nodes,
        }));
        let shared = plan.clone();
        let thread = thread::spawn(move || Generator::new(tenant, mix, shared).run(pace));
        LoadHandle {
            plan,
            thread,
            events: Vec::new(),
        }
    }

    /// Changes the rate of an open loop.
    pub(crate) fn set_rate(&self, rate: f64) {
        lock(&self.plan).pace = Some(LoadMode::Open(rate));
    }

    /// Sends new requests to these nodes, as a load balancer would.
    pub(crate) fn route_to(&self, nodes: Vec<SocketAddr>) {
        lock(&self.plan).nodes = nodes;
    }

    /// Records an event for the plot, and returns its time.
    pub(crate) fn mark(&mut self, event: &'static str) -> Instant {
        eprintln!("  {event}");
        let now = Instant::now();
        self.events.push((now, event));
        now
    }

    /// Ends the load, and waits for the requests in flight.
    pub(crate) fn finish(self) -> Timeline {
        lock(&self.plan).pace = None;
        Timeline {
            samples: self.thread.join().expect("the load runs"),
            events: self.events,
        }
    }
}

struct Generator {
    tenant: Tenant,
    mix: OperationMix,
    plan: Arc<Mutex<LoadSpec>>,
    keys: u64,
    noise: Vec<u8>,
    rng: RefCell<ChaCha8Rng>,
    pools: RefCell<BTreeMap<SocketAddr, Rc<Pool>>>,
    /// In the order in which the requests ended.
    samples: RefCell<Vec<Sample>>,
}

impl Generator {
    fn new(tenant: Tenant, mix: OperationMix, plan: Arc<Mutex<LoadSpec>>) -> Rc<Generator> {
        // With a fixed seed, each run would find its keys in the caches.
        let seed = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut noise = vec![0; NOISE_BYTES];
        rng.fill_bytes(&mut noise);
        Rc::new(Generator {
            tenant,
            mix,
            plan,
            keys: crate::keys(),
            noise,
            rng: rng.into(),
            pools: RefCell::default(),
            samples: RefCell::default(),
        })
    }

    fn run(self: Rc<Self>, pace: LoadMode) -> Samples {
        let tasks = LocalSet::new();
        if let LoadMode::Closed(in_flight) = pace {
            for _ in 0..in_flight {
                tasks.spawn_local(self.clone().closed_loop());
            }
        } else {
            tasks.spawn_local(self.clone().open_loop());
        }
        runtime().block_on(async {
            tokio::select! {
                () = tasks => {}
                () = self.show_progress() => {}
            }
        });
        Samples::new(self.samples.take())
    }

    fn pace(&self) -> Option<LoadMode> {
        lock(&self.plan).pace
    }

    async fn closed_loop(self: Rc<Self>) {
        while self.pace().is_some() {
            self.clone().send(Instant::now()).await;
        }
    }

    async fn open_loop(self: Rc<Self>) {
        let timer = Timer::new();
        let mut due = Instant::now();
        while let Some(LoadMode::Open(rate)) = self.pace() {
            spawn_local(self.clone().send(due));
            let uniform: f64 = self.rng.borrow_mut().random();
            due += Duration::from_secs_f64(-(1.0 - uniform).ln() / rate);
            timer.sleep_until(due).await;
        }
    }

    async fn send(self: Rc<Self>, due: Instant) {
        let (request, is_put) = self.next_request();
        let failure = self.next_pool().send(request).await.err();
        let ms = due.elapsed().as_secs_f32() * 1e3;
        self.samples.borrow_mut().push(Sample {
            due,
            ms,
            is_put,
            failure,
        });
    }

    fn next_pool(&self) -> Rc<Pool> {
        let nodes = &lock(&self.plan).nodes;
        let node = nodes[self.rng.borrow_mut().random_range(0..nodes.len())];
        let is_redis = matches!(
            self.mix,
            OperationMix::RedisLargeSet | OperationMix::RedisHalfGets
        );
        let auth = || RedisClient::encoded(&["AUTH", &self.tenant.token]);
        let new = || Rc::new(Pool::new(self.tenant.source, node, is_redis.then(auth)));
        self.pools
            .borrow_mut()
            .entry(node)
            .or_insert_with(new)
            .clone()
    }

    /// A random request, and whether it is a put.
    fn next_request(&self) -> (Vec<u8>, bool) {
        let mut rng = self.rng.borrow_mut();
        let old = rng.random_range(0..self.keys);
        let new = rng.next_u64();
        let path = |number| format!("{BUCKET}/keys/{}", key(number));
        let redis = |words: &[&str]| (RedisClient::encoded(words), words[0] == "SET");
        let (method, path, condition, bytes) = match (self.mix, rng.random()) {
            (OperationMix::HalfGets, true) => ("GET", path(old), "", 0),
            (OperationMix::HalfGets | OperationMix::Overwrites, _) => {
                ("PUT", path(old), "", VALUE_BYTES)
            }
            (OperationMix::HalfConditional, true) => {
                ("PUT", path(new), "if-none-match: *\r\n", 4096)
            }
            (OperationMix::HalfConditional, false) => ("PUT", path(new), "", 4096),
            (OperationMix::LargeSet, _) => ("GET", format!("{SETS}/crdt/{LARGE_SET}"), "", 0),
            (OperationMix::RedisLargeSet, _) => return redis(&["SMEMBERS", LARGE_SET]),
            (OperationMix::RedisHalfGets, true) => return redis(&["GET", &key(old)]),
            (OperationMix::RedisHalfGets, false) => return redis(&["SET", &key(old), "value"]),
        };
        let token = &self.tenant.token;
        // The buffer also takes the response.
        let mut request = Vec::with_capacity(2 * VALUE_BYTES);
        write!(
            request,
            "{method} /v1/buckets/{path} HTTP/1.1\r\nhost: localhost\r\n\
             authorization: Bearer {token}\r\n{condition}content-length: {bytes}\r\n\r\n"
        )
        .expect("memory");
        request.extend(&self.noise[rng.random_range(0..NOISE_BYTES - bytes)..][..bytes]);
        (request, method == "PUT")
    }

    async fn show_progress(&self) {
        let began = Instant::now();
        loop {
            let reported = self.samples.borrow().len();
            let since = Instant::now();
            tokio::time::sleep(PROGRESS_EVERY).await;
            let summary = Summary::of(&self.samples.borrow()[reported..]);
            let rate = summary.served() / since.elapsed().as_secs_f64();
            let name = self.tenant.name;
            let seconds = began.elapsed().as_secs();
            eprintln!("  {seconds:4} s, {name}: {rate:.0} served a second, {summary}");
        }
    }
}

/// A timerfd, because tokio's timers round up to the next millisecond.
struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    #[allow(deprecated, reason = "`AsyncFd::new` is sound with an `OwnedFd`")]
    fn new() -> Timer {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC);
        Timer(AsyncFd::new(timer.expect("a timer")).expect("a runtime"))
    }

    async fn sleep_until(&self, due: Instant) {
        let left = due.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return;
        }
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: left.try_into().expect("a short time"),
        };
        // This also resets the count of expirations, so the timer needs no read.
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once).expect("a valid time");
        self.0.readable().await.expect("a runtime").clear_ready();
    }
}
