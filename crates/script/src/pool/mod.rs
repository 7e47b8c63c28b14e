//! The pool of sandboxed child processes of one frontend.

mod fair_queue;
mod process;

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_redis::Reply;
use tokio::sync::SemaphorePermit;

use self::fair_queue::FairQueue;
use self::process::{Call, Process};
use crate::{Failure, Script};

/// The limits of a [`Pool`].
#[derive(Clone, Debug)]
pub struct Settings {
    /// The program of a child. It must call [`run_if_child`](crate::run_if_child). The default is
    /// `/proc/self/exe`, which stays the same program if a package replaces the file.
    pub program: PathBuf,
    /// The maximum number of children, and so of scripts that run at the same time.
    pub children_max: usize,
    /// How long a script may take, with its calls. Waiting for a child does not count.
    pub time_max: Duration,
    /// A child ends after it was idle for this time, or for twice as long at the latest.
    pub idle_max: Duration,
    /// The maximum memory of Lua in a child, in bytes.
    pub memory_bytes_max: usize,
    /// The maximum size of a script's text, of its keys and arguments, and of each of its commands,
    /// in bytes.
    pub call_bytes_max: usize,
    /// The maximum size of what a script returns, in bytes.
    pub reply_bytes_max: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            program: PathBuf::from("/proc/self/exe"),
            children_max: 8,
            time_max: Duration::from_secs(1),
            idle_max: Duration::from_secs(60),
            // These hold several values of the largest size, 8 MiB.
            memory_bytes_max: 64 << 20,
            call_bytes_max: 32 << 20,
            reply_bytes_max: 32 << 20,
        }
    }
}

/// Whose scripts a child runs. A script that takes over its child sees only later scripts of the
/// same owner.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Owner {
    /// The name of the client's credential. `None` if the frontend needs none.
    pub credential: Option<Arc<str>>,
    /// The bucket that the scripts use.
    pub bucket: Arc<str>,
}

/// Starts children when scripts need them, and keeps them for the next scripts. All children end
/// when the pool is dropped.
pub struct Pool {
    settings: Settings,
    queue: FairQueue,
    children: Arc<PoolState>,
}

#[derive(Default)]
struct PoolState {
    /// The child that has been idle for the longest time is the first.
    idle: Mutex<Vec<IdleWorker>>,
    /// Each child holds a clone from before it starts until it is signalled to exit.
    census: Arc<()>,
}

struct IdleWorker {
    owner: Owner,
    process: Box<Process>,
    since: Instant,
}

impl PoolState {
    fn idle(&self) -> MutexGuard<'_, Vec<IdleWorker>> {
        // Nothing panics under this lock.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pool {
    /// A pool without children.
    #[must_use]
    pub fn new(settings: Settings) -> Pool {
        Pool {
            queue: FairQueue::new(settings.children_max),
            children: Arc::default(),
            settings,
        }
    }

    /// The number of children.
    #[must_use]
    pub fn children(&self) -> usize {
        Arc::strong_count(&self.children.census) - 1
    }

    /// Waits for a permit, and takes a child. The credentials that wait are served round-robin. The
    /// future can be dropped at any time.
    ///
    /// # Errors
    /// [`Failure::CannotConfine`] if no child can be started.
    pub async fn runner(&self, owner: &Owner) -> Result<Runner<'_>, Failure> {
        let mut runner = Runner {
            pool: self,
            owner: owner.clone(),
            held: None,
        };
        runner.held = Some(runner.take().await?);
        Ok(runner)
    }

    /// An idle child of this owner, or a new one. The caller has a permit.
    async fn process(&self, owner: &Owner) -> Result<Box<Process>, Failure> {
        let counted = {
            let mut idle = self.children.idle();
            while let Some(place) = idle.iter().rposition(|idle| idle.owner == *owner) {
                let process = idle.remove(place).process;
                if process.is_waiting() {
                    return Ok(process);
                }
            }
            if self.children() >= self.settings.children_max && !idle.is_empty() {
                idle.remove(0);
            }
            Arc::clone(&self.children.census)
        };
        let (children, idle_max) = (Arc::downgrade(&self.children), self.settings.idle_max);
        let end_idle = move || {
            if let Some(children) = children.upgrade() {
                children
                    .idle()
                    .retain(|idle| idle.since.elapsed() < idle_max);
            }
        };
        // Starts are rare, and their future is large.
        Box::pin(Process::start(&self.settings, counted, end_idle)).await
    }
}

/// Responds to each `redis.call` and `redis.pcall` of a script. A function from arguments to a
/// reply is a host, too.
pub trait Host: Send {
    /// Receives at least one argument, and must validate the arguments as client input. The call
    /// counts towards the script's time limit.
    fn call(&mut self, argv: Vec<Bytes>) -> Pin<Box<dyn Future<Output = Reply> + Send + '_>>;
}

impl<F: FnMut(Vec<Bytes>) -> Reply + Send> Host for F {
    fn call(&mut self, argv: Vec<Bytes>) -> Pin<Box<dyn Future<Output = Reply> + Send + '_>> {
        Box::pin(std::future::ready(self(argv)))
    }
}

/// Runs the scripts of one owner, one after the other. It holds a child until it is dropped, so
/// drop it after some milliseconds. If a failure ends the child, the next script waits for a
/// permit.
pub struct Runner<'a> {
    pool: &'a Pool,
    owner: Owner,
    held: Option<WorkerLease<'a>>,
}

/// The child is dropped before the permit, so that there are never more children than permits.
struct WorkerLease<'a> {
    process: Box<Process>,
    permit: SemaphorePermit<'a>,
}

impl<'a> Runner<'a> {
    /// Compiles a script without running it.
    ///
    /// # Errors
    /// [`Failure::DoesNotCompile`], or a limit.
    pub async fn compile(&mut self, script: &Script) -> Result<(), Failure> {
        self.request(script, None).await.map(drop)
    }

    /// Runs a script with fresh globals. Dropping the future kills the child.
    ///
    /// An error of the script is `Ok(Reply::Error(_))`. As in Redis, its earlier writes stay. The
    /// script chooses the code of this error, so the caller must not act on it.
    ///
    /// # Errors
    /// If the script does not compile, reaches a limit or crashes its child. The caller must
    /// discard its writes. The runner remains usable.
    pub async fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        host: &mut dyn Host,
    ) -> Result<Reply, Failure> {
        let call = Call {
            keys,
            arguments,
            host,
        };
        self.request(script, Some(call)).await
    }

    /// The process ID of the child, if the runner holds one.
    #[must_use]
    pub fn process_id(&self) -> Option<u32> {
        self.held.as_ref().map(|held| held.process.id())
    }

    async fn request(&mut self, script: &Script, call: Option<Call<'_>>) -> Result<Reply, Failure> {
        let Pool {
            settings, queue, ..
        } = self.pool;
        // The child belongs to this future until it has responded.
        let mut held = self.take().await?;
        let result = held.process.request(script, call, settings, queue).await;
        if held.process.is_waiting() {
            self.held = Some(held);
        }
        result
    }

    async fn take(&mut self) -> Result<WorkerLease<'a>, Failure> {
        if let Some(held) = self.held.take() {
            return Ok(held);
        }
        let permit = self.pool.queue.next(&self.owner.credential).await;
        let process = self.pool.process(&self.owner).await?;
        Ok(WorkerLease { process, permit })
    }
}

impl Drop for Runner<'_> {
    fn drop(&mut self) {
        if let Some(WorkerLease { process, permit }) = self.held.take() {
            self.pool.children.idle().push(IdleWorker {
                owner: self.owner.clone(),
                process,
                since: Instant::now(),
            });
            drop(permit);
        }
    }
}
