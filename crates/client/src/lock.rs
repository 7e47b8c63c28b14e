//! Locks with leases and fencing tokens, on a key of a linearizable bucket.
//!
//! The key's write owner decides who holds the lock (`docs/design/linearizable.md`). The client
//! repeats its request until it is granted, and then renews its lease. It measures the lease from
//! just before it sent the last confirmed request, so the lease always expires on the client first.

use std::future::IntoFuture;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use quorate_notify::Target;
use quorate_protocol::{
    Action, KeyWrite, LOCK_LEASE_MS_DEFAULT, LockClient, LockOperation, LockOutcome, Rejection,
    Request, Response, Write,
};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::requests::{BoxFuture, duplicate_option, unexpected_response};

/// The fraction of the lease that the holder relies on. The rest is a margin for clock drift and
/// late timers.
const USABLE: f64 = 0.9;
/// The holder renews when the usable time left falls below this fraction of the lease, that is,
/// after a quarter of the lease has elapsed.
const RENEW_BELOW: f64 = USABLE - 0.25;

/// How often the holder checks its clocks, because timers do not advance during a system suspend.
const CLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// The mean pause after a failed request.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a release is retried.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

impl Bucket {
    /// Acquires a distributed lock on `key`. Resolves to a [`Lock`]. The bucket must be
    /// [linearizable](crate::Consistency::Linearizable).
    ///
    /// The client renews the lease in the background. If it cannot, [`Lock::lost`] resolves before
    /// another client can take over. A paused process cannot react in time, so external resources
    /// must check the [fencing token](Lock::fencing_token). Locks are not reentrant.
    ///
    /// ```no_run
    /// # async fn send_invoices(token: u64) {}
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// use quorate_client::Consistency;
    /// use std::time::Duration;
    ///
    /// let locks = client.ensure_bucket("locks").consistency(Consistency::Linearizable).await?;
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
    /// - [`Error::Locked`] if the lock is still held at the [timeout](LockRequest::timeout). If the
    ///   last attempt failed for another reason, its error is returned instead.
    /// - [`Error::Rejected`] if the bucket is not linearizable, or the key stores another value.
    /// - [`Error::InvalidRequest`] if the lease or name is invalid, or the client is in a session.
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

    /// Acquires a [lock](Self::lock) without waiting. Returns `None` if it is already held.
    ///
    /// To set a lease or name, use `lock` with a [timeout](LockRequest::timeout) of zero.
    ///
    /// # Errors
    ///
    /// The same as for `lock`, except [`Error::Locked`].
    pub async fn try_lock(&self, key: impl Into<String>) -> Result<Option<Lock>, Error> {
        match self.lock(key).timeout(Duration::ZERO).await {
            Err(Error::Locked { .. }) => Ok(None),
            result => result.map(Some),
        }
    }
}

/// A lock acquisition, created by [`Bucket::lock`]. Await it to get the [`Lock`].
///
/// Waiters are served in FIFO order, and dropping the future leaves the queue. After a failure or
/// cancellation, a delayed request may still take the lock, which then expires after one lease.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct LockRequest {
    bucket: Bucket,
    key: String,
    name: Option<String>,
    lease: Option<Duration>,
    timeout: Option<Duration>,
    /// The error message for the first invalid argument, if any.
    invalid: Option<String>,
}

impl LockRequest {
    /// Sets the lease duration, from 1 second to 1 day: how long others wait if the holder crashes.
    /// The holder survives outages of half this duration. The default is 15 seconds.
    pub fn lease(mut self, lease: Duration) -> Self {
        if self.lease.replace(lease).is_some() {
            self.invalid.get_or_insert(duplicate_option("lease"));
        }
        self
    }

    /// Sets the holder name that other clients see in [`Error::Locked`], from 1 to 128 bytes.
    /// Defaults to the host name and process id.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        if self.name.replace(name.into()).is_some() {
            self.invalid.get_or_insert(duplicate_option("name"));
        }
        self
    }

    /// Sets how long to wait for the lock. `Duration::ZERO` makes a single attempt (try-lock). The
    /// default is to wait forever, regardless of the client's timeout.
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        if self.timeout.is_some() {
            self.invalid.get_or_insert(duplicate_option("timeout"));
        }
        self.timeout = timeout.into();
        self
    }

    async fn run(self) -> Result<Lock, Error> {
        if let Some(reason) = self.invalid {
            return Err(Error::InvalidRequest { reason });
        }
        if self.bucket.client.is_in_session() {
            let reason = "locks do not support sessions; use a client without a session".to_owned();
            return Err(Error::InvalidRequest { reason });
        }
        let contender = LockContender {
            bucket: self.bucket,
            key: self.key,
            id: format!("{:032x}", rand::random::<u128>()),
            lease: self.lease.unwrap_or(Lock::LEASE_DEFAULT),
        };
        let max_wait = self.timeout.unwrap_or(Duration::MAX);
        let operation = LockOperation::Acquire {
            client: LockClient {
                id: contender.id.clone(),
                name: self.name.unwrap_or_else(default_name),
                lease_ms: contender.lease.as_millis().try_into().unwrap_or(u32::MAX),
            },
            waits: !max_wait.is_zero(),
        };
        operation
            .validate()
            .map_err(|reason| Error::InvalidRequest { reason })?;
        let mut guard = ReleaseOnDrop(Some(contender.clone()));
        let result = contender.acquire(&operation, max_wait).await;
        if result
            .as_ref()
            .is_err_and(|error| !max_wait.is_zero() || error.is_outcome_unknown())
        {
            // Leave the wait queue on a best-effort basis. If this fails, other waiters are delayed
            // by one lease duration.
            let _ = contender
                .send(LockOperation::Release(contender.id.clone()))
                .await;
        }
        guard.0 = None;
        Ok(Lock::start_renewing(contender, result?))
    }
}

impl IntoFuture for LockRequest {
    type Output = Result<Lock, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// A guard for a lock acquired with [`Bucket::lock`].
///
/// Dropping it releases the lock in the background. Call [`release`](Self::release) before the
/// runtime shuts down, or other clients wait for the lease to expire.
#[must_use = "dropping a lock releases it"]
#[derive(Debug)]
pub struct Lock {
    token: u64,
    lease: Arc<Lease>,
    /// Dropping this makes the background task release the lock.
    guard: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

impl Lock {
    /// The default lease duration.
    pub const LEASE_DEFAULT: Duration = Duration::from_millis(LOCK_LEASE_MS_DEFAULT as u64);

    fn start_renewing(contender: LockContender, grant: Grant) -> Lock {
        let lease = Arc::new(Lease {
            usable: contender.lease.mul_f64(USABLE),
            start: Mutex::new(Some(grant.requested_at)),
        });
        let (guard, mut dropped) = oneshot::channel::<()>();
        let renewed = lease.clone();
        let task = tokio::spawn(async move {
            let is_lost = tokio::select! {
                _ = &mut dropped => false,
                () = contender.keep_renewing(&renewed) => true,
            };
            if is_lost {
                // The application may still be stopping its work, so do not release the lock until
                // it drops the guard.
                let _ = dropped.await;
            }
            contender.release().await
        });
        Lock {
            token: grant.token,
            lease,
            guard,
            task,
        }
    }

    /// Returns the fencing token, which increases with each new holder. Renewals do not change it.
    ///
    /// # Protecting a write
    ///
    /// The protected resource must store the highest token it has seen, and atomically reject lower
    /// ones. For a value in Quorate, use [`Bucket::update_json`] in a linearizable bucket:
    ///
    /// ```no_run
    /// # use quorate_client::{Bucket, Error, Lock};
    /// # async fn example(reports: Bucket, lock: Lock) -> Result<(), Error> {
    /// let token = lock.fencing_token();
    /// let update = reports.update_json("daily", |stored: Vec<(u64, String)>| {
    ///     let is_current = stored.iter().all(|(highest, _)| *highest <= token);
    ///     is_current.then(|| (token, "sent".to_owned()))
    /// });
    /// if update.await?.is_none() {
    ///     eprintln!("not written: a newer lock holder has updated the report");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.token
    }

    /// Returns whether the lease is still valid. A lost lease is never regained.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.lease.remaining().is_zero()
    }

    /// Resolves when the lease is lost: no renewal was confirmed for 90% of the lease, or the key
    /// was deleted or overwritten. It is cancel safe, and works while the cluster is unreachable.
    pub async fn lost(&self) {
        self.expires_within(Duration::ZERO).await;
    }

    /// Like [`lost`](Lock::lost), but resolves `notice` earlier, for work that needs time to stop.
    /// `notice` should be at most a third of the lease, so that renewals have time to succeed.
    pub async fn expires_within(&self, notice: Duration) {
        self.lease.wait_until_remaining(notice).await;
    }

    /// Releases the lock. A later holder is not affected.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the lock was lost, so another client may have held it. Otherwise the
    /// last request error after 5 seconds of retries; the lock then expires within one lease.
    #[doc(alias = "unlock")]
    pub async fn release(self) -> Result<(), Error> {
        drop(self.guard);
        self.task.await.unwrap_or_else(|error| {
            Err(Error::Unreachable {
                tried: vec![error.to_string()],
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
    requested_at: DualClockInstant,
}

/// One client's claim on a lock. It sends the acquire, renew and release requests.
#[derive(Clone)]
struct LockContender {
    bucket: Bucket,
    key: String,
    id: String,
    lease: Duration,
}

impl LockContender {
    /// Returns a request timeout short enough to leave time for another renewal attempt if a node
    /// hangs.
    fn request_timeout(&self) -> Duration {
        (self.lease / 4).clamp(Duration::from_secs(1), Duration::from_secs(5))
    }

    async fn send(&self, operation: LockOperation) -> Result<LockOutcome, Error> {
        let write = KeyWrite::new(&*self.bucket.name, &self.key, Action::Lock(operation));
        let request = Request::Write(Write::one(write));
        let output = self
            .bucket
            .client
            .call_explained(request, self.request_timeout())
            .await;
        match output.result? {
            Response::Lock(outcome) => Ok(outcome),
            other => Err(unexpected_response(&other, true)),
        }
    }

    /// Repeats the request until it is granted, or until an attempt fails after `max_wait`.
    async fn acquire(&self, operation: &LockOperation, max_wait: Duration) -> Result<Grant, Error> {
        let began = Instant::now();
        let mut watch = None;
        loop {
            let requested_at = DualClockInstant::now();
            let outcome = self.send(operation.clone()).await;
            let time_left = max_wait.saturating_sub(began.elapsed());
            let error = match outcome {
                Ok(LockOutcome::Acquired { token }) if requested_at.elapsed() < self.lease / 2 => {
                    return Ok(Grant {
                        token,
                        requested_at,
                    });
                }
                // Treat a late grant as a timeout, because the lease could expire before it is
                // renewed.
                Ok(LockOutcome::Acquired { .. }) => Error::TimedOut {
                    after: self.lease / 2,
                    write: true,
                },
                Ok(LockOutcome::Busy(busy)) if time_left.is_zero() => Error::Locked {
                    key: self.key.clone(),
                    holder: busy.holder,
                },
                Ok(LockOutcome::Busy(busy)) => {
                    let watch = watch.get_or_insert_with(|| {
                        let target = Target::Key(self.key.clone());
                        self.bucket.client.lock_watch_registry().watch(
                            &self.bucket.name,
                            target,
                            || (),
                        )
                    });
                    let _ = timeout(time_left, watch.wait_for_lock(&self.id, &busy)).await;
                    continue;
                }
                Ok(other) => unexpected_response(&Response::Lock(other), true),
                Err(error) => error,
            };
            if time_left.is_zero() || !error.is_retryable() {
                return Err(error);
            }
            sleep_before_retry().await;
        }
    }

    /// Sends a renewal or a release. Returns whether this client still held the lock.
    async fn send_as_holder(&self, operation: LockOperation) -> Result<bool, Error> {
        match self.send(operation).await {
            // These rejections mean that the lock is lost, because its key was overwritten or its
            // bucket was dropped.
            Err(Error::Rejected {
                rejection:
                    Rejection::Conflict(_)
                    | Rejection::NotFound(_)
                    | Rejection::InvalidArgument(_)
                    | Rejection::BucketMismatch(_),
                ..
            }) => Ok(false),
            outcome => Ok(outcome? == LockOutcome::Done),
        }
    }

    /// Renews the lease periodically, and returns once it is lost.
    async fn keep_renewing(&self, lease: &Lease) {
        loop {
            lease
                .wait_until_remaining(self.lease.mul_f64(RENEW_BELOW))
                .await;
            if lease.remaining().is_zero() {
                return;
            }
            let requested_at = DualClockInstant::now();
            match self
                .send_as_holder(LockOperation::Renew(self.id.clone()))
                .await
            {
                Ok(true) => lease.extend(requested_at),
                Ok(false) => lease.end(),
                Err(error) => {
                    tracing::debug!(key = %self.key, %error, "failed to renew lock lease");
                    sleep_before_retry().await;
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
                    may_have_released |= error.is_outcome_unknown();
                    sleep_before_retry().await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Leaves the lock's wait queue in the background if an acquisition is cancelled.
struct ReleaseOnDrop(Option<LockContender>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        if let (Some(contender), Ok(runtime)) =
            (self.0.take(), tokio::runtime::Handle::try_current())
        {
            runtime.spawn(async move { contender.release().await });
        }
    }
}

/// A lease as its holder sees it.
#[derive(Debug)]
struct Lease {
    usable: Duration,
    /// When the last confirmed request was sent. `None` once the lease is lost.
    start: Mutex<Option<DualClockInstant>>,
}

impl Lease {
    /// Locks the start time, and clears it if the lease has expired.
    fn start(&self) -> MutexGuard<'_, Option<DualClockInstant>> {
        let mut start = self.start.lock().unwrap_or_else(PoisonError::into_inner);
        start.take_if(|start| start.elapsed() >= self.usable);
        start
    }

    fn remaining(&self) -> Duration {
        let start = *self.start();
        let used = start.map_or(self.usable, DualClockInstant::elapsed);
        self.usable.saturating_sub(used)
    }

    /// Restarts the lease from `requested_at`, unless it is already lost.
    fn extend(&self, requested_at: DualClockInstant) {
        let mut start = self.start();
        *start = start.and(Some(requested_at));
    }

    fn end(&self) {
        *self.start() = None;
    }

    /// Waits until at most `threshold` of the lease remains.
    async fn wait_until_remaining(&self, threshold: Duration) {
        loop {
            let wait = self.remaining().saturating_sub(threshold);
            if wait.is_zero() {
                return;
            }
            sleep(wait.min(CLOCK_INTERVAL)).await;
        }
    }
}

/// An instant on both the monotonic clock and the wall clock. The monotonic clock stops during a
/// system suspend, while the wall clock does not. A jump of the wall clock can only shorten a
/// lease.
#[derive(Clone, Copy, Debug)]
struct DualClockInstant {
    monotonic: Instant,
    wall: SystemTime,
}

impl DualClockInstant {
    fn now() -> DualClockInstant {
        DualClockInstant {
            monotonic: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    fn elapsed(self) -> Duration {
        let wall = self.wall.elapsed().unwrap_or_default();
        self.monotonic.elapsed().max(wall)
    }
}

/// Returns the default holder name: host name and process id. `std` has no API for the host name.
fn default_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .or_else(|_| std::env::var("HOSTNAME").or_else(|_| std::env::var("COMPUTERNAME")));
    let host = host.as_deref().map_or("unknown host", str::trim);
    format!("{host:.64} (pid {})", std::process::id())
}

/// Sleeps before a retry, with jitter so that clients do not retry in lockstep.
async fn sleep_before_retry() {
    let jitter = 0.5 + rand::random::<f64>();
    sleep(PAUSE.mul_f64(jitter)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_suspend_ends_a_lease_and_a_late_renewal_does_not_revive_it() {
        let start = DualClockInstant {
            wall: SystemTime::now() - 2 * MINUTE,
            ..DualClockInstant::now()
        };
        let lease = Lease {
            usable: MINUTE,
            start: Mutex::new(Some(start)),
        };
        lease.extend(DualClockInstant::now());
        assert_eq!(lease.remaining(), Duration::ZERO);
    }

    #[test]
    fn a_wall_clock_that_steps_back_does_not_extend_a_lease() {
        let start = DualClockInstant {
            monotonic: Instant::now() - Duration::from_secs(1),
            wall: SystemTime::now() + MINUTE,
        };
        assert!(start.elapsed() >= Duration::from_secs(1));
    }
}
