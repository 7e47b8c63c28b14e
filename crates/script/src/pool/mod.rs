//! The pool of sandboxed child processes of one frontend.

mod fair_queue;
mod process;

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use quorate_redis::Reply;
use tokio::sync::SemaphorePermit;

use self::fair_queue::FairQueue;
use self::process::{Call, Process};
use crate::{Failure, Script, Settings};

/// The unit of isolation: a child runs the scripts of only one owner. A script that compromises its
/// child can see only later scripts of the same owner.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Owner {
    /// The name of the client's credential. `None` if the frontend needs none.
    pub credential: Option<Arc<str>>,
    /// The bucket that the scripts use.
    pub bucket: Arc<str>,
}

/// Starts child processes on demand, and reuses them for later scripts. Dropping the pool kills all
/// children.
pub struct Pool {
    settings: Settings,
    queue: FairQueue,
    children: Arc<PoolState>,
}

#[derive(Default)]
struct PoolState {
    /// The idle children, longest idle first.
    idle: Mutex<Vec<IdleWorker>>,
    /// Counts the child processes through its reference count, which is the number of children plus
    /// one. Each child holds a clone from before it starts until it is signalled to exit.
    census: Arc<()>,
}

struct IdleWorker {
    owner: Owner,
    process: Box<Process>,
    since: Instant,
}

impl PoolState {
    fn lock_idle_children(&self) -> MutexGuard<'_, Vec<IdleWorker>> {
        // Nothing panics under this lock.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pool {
    /// Creates an empty pool.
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

    /// Waits for a permit, and acquires a child process. Waiting credentials are served
    /// round-robin. This method is cancel safe.
    ///
    /// # Errors
    /// [`Failure::CannotConfine`] if no child can be started.
    pub async fn runner(&self, owner: &Owner) -> Result<Runner<'_>, Failure> {
        let mut runner = Runner {
            pool: self,
            owner: owner.clone(),
            held: None,
        };
        runner.held = Some(runner.take_or_acquire_lease().await?);
        Ok(runner)
    }

    /// Returns an idle child of this owner, or starts a new one. The caller must hold a permit.
    async fn reuse_or_start_child(&self, owner: &Owner) -> Result<Box<Process>, Failure> {
        let census = {
            let mut idle = self.children.lock_idle_children();
            while let Some(index) = idle.iter().rposition(|idle| idle.owner == *owner) {
                let process = idle.remove(index).process;
                if process.is_ready() {
                    return Ok(process);
                }
            }
            if self.children() >= self.settings.children_max && !idle.is_empty() {
                idle.remove(0);
            }
            Arc::clone(&self.children.census)
        };
        let children = Arc::downgrade(&self.children);
        let idle_max = self.settings.idle_max;
        let reap_idle = move || {
            if let Some(children) = children.upgrade() {
                children
                    .lock_idle_children()
                    .retain(|idle| idle.since.elapsed() < idle_max);
            }
        };
        // Boxed because the future is large and rarely needed.
        Box::pin(Process::start(&self.settings, census, reap_idle)).await
    }
}

/// Executes each `redis.call` and `redis.pcall` of a script. Also implemented for closures from
/// arguments to a reply.
pub trait Host: Send {
    /// Executes one command. `argv` has at least one element, and must be validated like client
    /// input. The call counts towards the script's time limit.
    fn call(&mut self, argv: Vec<Bytes>) -> Pin<Box<dyn Future<Output = Reply> + Send + '_>>;
}

impl<F: FnMut(Vec<Bytes>) -> Reply + Send> Host for F {
    fn call(&mut self, argv: Vec<Bytes>) -> Pin<Box<dyn Future<Output = Reply> + Send + '_>> {
        Box::pin(std::future::ready(self(argv)))
    }
}

/// Runs one owner's scripts sequentially. A runner occupies a child process until it is dropped, so
/// keep it for only a few milliseconds. If a failure kills the child, the next script waits for a
/// new permit.
pub struct Runner<'a> {
    pool: &'a Pool,
    owner: Owner,
    held: Option<WorkerLease<'a>>,
}

/// A child process with its pool permit. The child is dropped first, so that there are never more
/// children than permits.
struct WorkerLease<'a> {
    process: Box<Process>,
    permit: SemaphorePermit<'a>,
}

impl<'a> Runner<'a> {
    /// Compiles a script without running it.
    ///
    /// # Errors
    /// [`Failure::DoesNotCompile`], or an exceeded limit.
    pub async fn compile(&mut self, script: &Script) -> Result<(), Failure> {
        self.send_script(script, None).await.map(drop)
    }

    /// Runs a script with fresh globals. Dropping the future kills the child.
    ///
    /// An error raised by the script is returned as `Ok(Reply::Error(_))`. As in Redis, the
    /// script's earlier writes are kept. The script controls the error code, so the caller must not
    /// act on it.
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
        self.send_script(script, Some(call)).await
    }

    /// The process ID of the child, if the runner holds one.
    #[must_use]
    pub fn process_id(&self) -> Option<u32> {
        self.held.as_ref().map(|held| held.process.id())
    }

    async fn send_script(
        &mut self,
        script: &Script,
        call: Option<Call<'_>>,
    ) -> Result<Reply, Failure> {
        let Pool {
            settings, queue, ..
        } = self.pool;
        // Move the child into this future until it responds, so that cancelling the future kills
        // the child.
        let mut held = self.take_or_acquire_lease().await?;
        let result = held
            .process
            .send_script(script, call, settings, queue)
            .await;
        if held.process.is_ready() {
            self.held = Some(held);
        }
        result
    }

    async fn take_or_acquire_lease(&mut self) -> Result<WorkerLease<'a>, Failure> {
        if let Some(held) = self.held.take() {
            return Ok(held);
        }
        let permit = self.pool.queue.acquire(&self.owner.credential).await;
        let process = self.pool.reuse_or_start_child(&self.owner).await?;
        Ok(WorkerLease { process, permit })
    }
}

impl Drop for Runner<'_> {
    fn drop(&mut self) {
        if let Some(WorkerLease { process, permit }) = self.held.take() {
            self.pool.children.lock_idle_children().push(IdleWorker {
                owner: self.owner.clone(),
                process,
                since: Instant::now(),
            });
            drop(permit);
        }
    }
}
