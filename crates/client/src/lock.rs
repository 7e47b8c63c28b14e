//! Locks with leases and fencing tokens, on a key of a linearizable bucket.
//!
//! The key's owner decides who holds the lock (`docs/design/locks.md`). The client repeats its
//! request until it is granted, and then renews its lease. It counts the lease from before it sent
//! the last confirmed request, so the lease always ends here first.

use std::future::IntoFuture;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use quorate_notify::Target;
use quorate_protocol::{
    Action, Answer, KeyWrite, LOCK_LEASE_MS_DEFAULT, LockClient, LockOperation, LockOutcome,
    Refusal, Request, Write,
};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::requests::{Pending, given_twice, unexpected};

/// The holder uses this part of its lease. The rest is a margin for clock drift and late timers.
const USABLE: f64 = 0.9;
/// The holder renews after a quarter of its lease. This fraction is then still usable.
const RENEW_BELOW: f64 = USABLE - 0.25;

/// How often the holder reads its clocks. Timers do not count the time of a system suspend.
const CLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// The mean pause after a failed request.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a release is retried.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

impl Bucket {
    /// Acquires the lock with this key. The bucket must be linearizable.
    ///
    /// The client renews the lease in the background. If it cannot, [`Lock::lost`] resolves before
    /// another client can take the lock over. A paused process cannot react in time, so an outside
    /// resource must check the [fencing token](Lock::fencing_token).
    ///
    /// ```no_run
    /// # async fn send_invoices(token: u64) {}
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use std::time::Duration;
    ///
    /// let locks = client.bucket("locks");
    /// let lock = locks.lock("invoices").timeout(Duration::from_secs(60)).await?;
    /// tokio::select! {
    ///     () = send_invoices(lock.fencing_token()) => {}
    ///     () = lock.lost() => eprintln!("the lease is lost"),
    /// }
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if the lease or the name is invalid, or the client is in a
    /// session. [`Error::Refused`] if the bucket is not linearizable, or the key has another value.
    /// After the timeout, [`Error::Locked`], or the error of the last attempt if that has failed.
    pub fn lock(&self, key: impl Into<String>) -> LockRequest {
        LockRequest {
            bucket: self.clone(),
            key: key.into(),
            name: None,
            lease: None,
            timeout: None,
            invalid: None,
        }
    }
}

/// The acquisition of a lock under construction: await it to wait for the lock. Waiters get the
/// lock in arrival order. Dropping the future leaves the queue.
///
/// If it fails or is dropped, a delayed request may still take effect. Other clients then wait for
/// one lease.
#[must_use = "a lock is acquired when the request is awaited"]
#[derive(Clone, Debug)]
pub struct LockRequest {
    bucket: Bucket,
    key: String,
    name: Option<String>,
    lease: Option<Duration>,
    timeout: Option<Duration>,
    /// The first invalid argument.
    invalid: Option<String>,
}

impl LockRequest {
    /// How long others wait if this holder fails: from 1 second to 1 day. The default is
    /// [`Lock::LEASE_DEFAULT`]. The holder keeps the lock through outages of half this time.
    pub fn lease(mut self, lease: Duration) -> Self {
        if self.lease.replace(lease).is_some() {
            self.invalid.get_or_insert(given_twice("lease"));
        }
        self
    }

    /// The name that other clients see in [`Error::Locked`]: 1 to 128 bytes. The default is the
    /// host name and the process id.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        if self.name.replace(name.into()).is_some() {
            self.invalid.get_or_insert(given_twice("name"));
        }
        self
    }

    /// How long to wait for the lock. Zero makes one attempt. By default, there is no limit.
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        if self.timeout.is_some() {
            self.invalid.get_or_insert(given_twice("timeout"));
        }
        self.timeout = timeout.into();
        self
    }

    async fn run(self) -> Result<Lock, Error> {
        if let Some(reason) = self.invalid {
            return Err(Error::InvalidRequest { reason });
        }
        if self.bucket.client.is_in_session() {
            let reason = "locks do not support sessions: lock without the session".to_owned();
            return Err(Error::InvalidRequest { reason });
        }
        let claim = Claim {
            bucket: self.bucket,
            key: self.key,
            id: format!("{:032x}", rand::random::<u128>()),
            lease: self.lease.unwrap_or(Lock::LEASE_DEFAULT),
        };
        let patience = self.timeout.unwrap_or(Duration::MAX);
        let operation = LockOperation::Acquire {
            client: LockClient {
                id: claim.id.clone(),
                name: self.name.unwrap_or_else(default_name),
                lease_ms: claim.lease.as_millis().try_into().unwrap_or(u32::MAX),
            },
            waits: !patience.is_zero(),
        };
        operation
            .validate()
            .map_err(|reason| Error::InvalidRequest { reason })?;
        let mut guard = ReleaseOnDrop(Some(claim.clone()));
        let result = claim.acquire(&operation, patience).await;
        if result
            .as_ref()
            .is_err_and(|error| !patience.is_zero() || error.may_have_happened())
        {
            // Leaves the queue. If this fails, other clients wait for one lease.
            let _ = claim.send(LockOperation::Release(claim.id.clone())).await;
        }
        guard.0 = None;
        Ok(Lock::hold(claim, result?))
    }
}

impl IntoFuture for LockRequest {
    type Output = Result<Lock, Error>;
    type IntoFuture = Pending<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// An acquired lock. See [`Bucket::lock`].
///
/// Dropping it releases the lock in the background. If the runtime ends first, other clients wait
/// for one lease.
#[must_use = "dropping a lock releases it"]
#[derive(Debug)]
pub struct Lock {
    token: u64,
    lease: Arc<Lease>,
    /// The task releases the lock when this is dropped.
    guard: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

impl Lock {
    /// The lease of a lock whose request sets none.
    pub const LEASE_DEFAULT: Duration = Duration::from_millis(LOCK_LEASE_MS_DEFAULT as u64);

    fn hold(claim: Claim, grant: Grant) -> Lock {
        let lease = Arc::new(Lease {
            usable: claim.lease.mul_f64(USABLE),
            start: Mutex::new(Some(grant.asked)),
        });
        let (guard, mut dropped) = oneshot::channel::<()>();
        let renewed = lease.clone();
        let task = tokio::spawn(async move {
            let is_lost = tokio::select! {
                _ = &mut dropped => false,
                () = claim.keep_renewing(&renewed) => true,
            };
            if is_lost {
                // The program may still be stopping its work, so others must not start early.
                let _ = dropped.await;
            }
            claim.release().await
        });
        Lock {
            token: grant.token,
            lease,
            guard,
            task,
        }
    }

    /// A number that is greater than that of each earlier holder, and less than that of each later
    /// one. Renewals do not change it.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.token
    }

    /// Whether the lease still lasts. A lost lease never comes back.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.lease.remaining().is_zero()
    }

    /// Resolves when the lease is lost: no renewal was confirmed for nine tenths of the lease, or
    /// the key was deleted or overwritten. This waits for no request.
    pub async fn lost(&self) {
        self.expires_within(Duration::ZERO).await;
    }

    /// Like [`lost`](Lock::lost), but resolves `notice` earlier, for work that needs time to stop.
    /// `notice` should be at most a third of the lease, so that renewals have time to succeed.
    pub async fn expires_within(&self, notice: Duration) {
        self.lease.falls_to(notice).await;
    }

    /// Releases the lock. This leaves the key alone if another client holds it by now.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the key no longer names this holder, so that another client may have
    /// held the lock. The error of the last request, after five seconds of retries. Other clients
    /// then wait for at most one lease.
    pub async fn release(self) -> Result<(), Error> {
        drop(self.guard);
        self.task.await.unwrap_or_else(|ended| {
            Err(Error::Unreachable {
                tried: vec![ended.to_string()],
                revocation: None,
                is_retryable: false,
            })
        })
    }
}

/// A confirmed acquisition.
#[derive(Clone, Copy)]
struct Grant {
    token: u64,
    asked: Moment,
}

/// The requests of one client for a lock.
#[derive(Clone)]
struct Claim {
    bucket: Bucket,
    key: String,
    id: String,
    lease: Duration,
}

impl Claim {
    /// Short enough that a renewal gets another attempt if a node hangs.
    fn request_timeout(&self) -> Duration {
        (self.lease / 4).clamp(Duration::from_secs(1), Duration::from_secs(5))
    }

    async fn send(&self, operation: LockOperation) -> Result<LockOutcome, Error> {
        let write = KeyWrite::new(&*self.bucket.name, &self.key, Action::Lock(operation));
        let (request, limit) = (Request::Write(Write::one(write)), self.request_timeout());
        match self
            .bucket
            .client
            .call_explained(request, Some(limit))
            .await
            .result?
        {
            Answer::Lock(outcome) => Ok(outcome),
            other => Err(unexpected(&other, true)),
        }
    }

    /// Repeats the request until it is granted, or until an attempt fails after `patience`.
    async fn acquire(&self, operation: &LockOperation, patience: Duration) -> Result<Grant, Error> {
        let (began, mut watch) = (Instant::now(), None);
        loop {
            let asked = Moment::now();
            let outcome = self.send(operation.clone()).await;
            let left = patience.saturating_sub(began.elapsed());
            let error = match outcome {
                Ok(LockOutcome::Acquired { token }) if asked.elapsed() < self.lease / 2 => {
                    return Ok(Grant { token, asked });
                }
                // After a late response, too little of the lease remains for the first renewal.
                Ok(LockOutcome::Acquired { .. }) => Error::TimedOut {
                    after: self.lease / 2,
                    write: true,
                },
                Ok(LockOutcome::Busy(busy)) if left.is_zero() => Error::Locked {
                    key: self.key.clone(),
                    holder: busy.holder,
                },
                Ok(LockOutcome::Busy(busy)) => {
                    let watch = watch.get_or_insert_with(|| {
                        let target = Target::Key(self.key.clone());
                        self.bucket
                            .client
                            .lock_watches()
                            .watch(&self.bucket.name, target, || ())
                    });
                    let _ = timeout(left, watch.wait_for_lock(&self.id, &busy)).await;
                    continue;
                }
                Ok(other) => unexpected(&Answer::Lock(other), true),
                Err(error) => error,
            };
            if left.is_zero() || !error.is_retryable() {
                return Err(error);
            }
            pause().await;
        }
    }

    /// Sends a renewal or a release. Returns whether the lock still had this client.
    async fn send_as_holder(&self, operation: LockOperation) -> Result<bool, Error> {
        match self.send(operation).await {
            // The key was overwritten, or the bucket was dropped.
            Err(Error::Refused {
                refusal:
                    Refusal::Conflict(_)
                    | Refusal::NotFound(_)
                    | Refusal::Impossible(_)
                    | Refusal::BucketMismatch(_),
                ..
            }) => Ok(false),
            outcome => Ok(outcome? == LockOutcome::Done),
        }
    }

    /// Returns when the lease is lost.
    async fn keep_renewing(&self, lease: &Lease) {
        loop {
            lease.falls_to(self.lease.mul_f64(RENEW_BELOW)).await;
            if lease.remaining().is_zero() {
                return;
            }
            let asked = Moment::now();
            match self
                .send_as_holder(LockOperation::Renew(self.id.clone()))
                .await
            {
                Ok(true) => lease.extend(asked),
                Ok(false) => lease.end(),
                Err(error) => {
                    tracing::debug!(key = %self.key, %error, "cannot renew the lease of a lock");
                    pause().await;
                }
            }
        }
    }

    async fn release(&self) -> Result<(), Error> {
        let began = Instant::now();
        let mut may_have_released = false;
        loop {
            match self
                .send_as_holder(LockOperation::Release(self.id.clone()))
                .await
            {
                Ok(was_held) if was_held || may_have_released => return Ok(()),
                Ok(_) => {
                    return Err(Error::LockLost {
                        key: self.key.clone(),
                    });
                }
                Err(error) if error.is_retryable() && began.elapsed() < RELEASE_TIMEOUT => {
                    may_have_released |= error.may_have_happened();
                    pause().await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Leaves the queue in the background if an acquisition is cancelled.
struct ReleaseOnDrop(Option<Claim>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        if let (Some(claim), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(async move { claim.release().await });
        }
    }
}

/// A lease as its holder sees it.
#[derive(Debug)]
struct Lease {
    usable: Duration,
    /// When the last confirmed request was sent. `None` once the lease is lost.
    start: Mutex<Option<Moment>>,
}

impl Lease {
    /// Locks the start, and clears it if the lease has run out.
    fn start(&self) -> MutexGuard<'_, Option<Moment>> {
        let mut start = self.start.lock().unwrap_or_else(PoisonError::into_inner);
        start.take_if(|start| start.elapsed() >= self.usable);
        start
    }

    fn remaining(&self) -> Duration {
        let start = *self.start();
        let used = start.map_or(self.usable, Moment::elapsed);
        self.usable.saturating_sub(used)
    }

    /// Does nothing if the lease is lost.
    fn extend(&self, asked: Moment) {
        let mut start = self.start();
        *start = start.and(Some(asked));
    }

    fn end(&self) {
        *self.start() = None;
    }

    /// Waits until at most `rest` remains.
    async fn falls_to(&self, rest: Duration) {
        loop {
            let wait = self.remaining().saturating_sub(rest);
            if wait.is_zero() {
                return;
            }
            sleep(wait.min(CLOCK_INTERVAL)).await;
        }
    }
}

/// A point in time by two clocks. The monotonic clock stops during a system suspend, and the wall
/// clock does not. A step of the wall clock can only shorten a lease.
#[derive(Clone, Copy, Debug)]
struct Moment {
    monotonic: Instant,
    wall: SystemTime,
}

impl Moment {
    fn now() -> Moment {
        Moment {
            monotonic: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    fn elapsed(self) -> Duration {
        let wall = self.wall.elapsed().unwrap_or_default();
        self.monotonic.elapsed().max(wall)
    }
}

/// The host name and the process id. The standard library has no function for the former.
fn default_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
    let host =
        host.or_else(|_| std::env::var("HOSTNAME").or_else(|_| std::env::var("COMPUTERNAME")));
    let host = host.as_deref().map_or("unknown host", str::trim);
    format!("{host:.64} (pid {})", std::process::id())
}

/// The jitter keeps clients from retrying in step.
async fn pause() {
    let jitter = 0.5 + rand::random::<f64>();
    sleep(PAUSE.mul_f64(jitter)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_suspend_ends_a_lease_and_a_late_renewal_does_not_revive_it() {
        let start = Moment {
            wall: SystemTime::now() - 2 * MINUTE,
            ..Moment::now()
        };
        let lease = Lease {
            usable: MINUTE,
            start: Mutex::new(Some(start)),
        };
        lease.extend(Moment::now());
        assert_eq!(lease.remaining(), Duration::ZERO);
    }

    #[test]
    fn a_wall_clock_that_steps_back_does_not_extend_a_lease() {
        let start = Moment {
            monotonic: Instant::now() - Duration::from_secs(1),
            wall: SystemTime::now() + MINUTE,
        };
        assert!(start.elapsed() >= Duration::from_secs(1));
    }
}
