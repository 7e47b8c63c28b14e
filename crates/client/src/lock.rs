//! Locks with leases and fencing tokens, on a key of a linearizable bucket.
//!
//! The value is `{"holder":"ID","lease_ms":15000}`, as in the Python client. Each write of a lock
//! is a compare-and-set on what a read has just returned. So the next read resolves an unknown
//! outcome, and a late write cannot replace the value of another holder.
//!
//! No clocks are compared. The holder counts its lease from before its last confirmed write. A
//! waiter counts the same lease from after it has first read that write, or a later one.

use std::future::IntoFuture;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::bucket::Bucket;
use crate::entry::parse;
use crate::error::Error;
use crate::refusal::Refusal;
use crate::requests::{Pending, given_twice};
use crate::writes::ms;

const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The holder uses this part of its lease. The rest is a margin for clock drift and late timers.
const USABLE: f64 = 0.9;
/// The holder renews after a quarter of its lease. This fraction is then still usable.
const RENEW_BELOW: f64 = USABLE - 0.25;

/// The key expires this long after its lease. Expiry depends on the clocks of the nodes, so it only
/// cleans up.
const CLEANUP_AFTER: Duration = Duration::from_secs(3600);

/// How often the holder reads its clocks. Timers do not count the time of a system suspend.
const CLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// The mean pause between two attempts.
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
    /// [`Error::InvalidRequest`] if the bucket is not linearizable. [`Error::Unreadable`] if the
    /// key has a value that is not a lock. After the timeout, [`Error::Locked`], or the error of
    /// the last attempt if that has failed. [`Error::LockLost`] if the bucket was dropped just
    /// before the write.
    pub fn lock(&self, key: impl Into<String>) -> LockRequest {
        LockRequest {
            bucket: self.clone(),
            key: key.into(),
            lease: None,
            timeout: None,
            invalid: None,
        }
    }
}

/// The acquisition of a lock under construction: await it to wait for the lock. Waiters poll, and
/// get the lock in no particular order.
///
/// If it fails, or if the future is dropped, its write may still take effect. Other clients then
/// wait for one lease.
#[must_use = "a lock is acquired when the request is awaited"]
#[derive(Clone, Debug)]
pub struct LockRequest {
    bucket: Bucket,
    key: String,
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
        if !(LEASE_MIN..=LEASE_MAX).contains(&lease) {
            let reason = "a lease must be from 1 second to 1 day";
            self.invalid.get_or_insert(reason.to_owned());
        }
        self
    }

    /// No attempt begins after this time, so zero means one attempt. By default, there is no limit.
    /// Only a request that waits for a whole lease takes the lock over from a failed holder.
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
        let began = Instant::now();
        let mut waiter = Waiter::new(self.bucket, self.key, self.lease);
        loop {
            let error = match waiter.try_acquire().await {
                Ok(grant) => return Ok(Lock::hold(waiter.claim, grant)),
                Err(error) if is_conflict(&error) => waiter.claim.locked(),
                Err(error) => error,
            };
            let is_over = self.timeout.is_some_and(|most| began.elapsed() >= most);
            if is_over || !error.is_retryable() {
                return Err(error);
            }
            pause().await;
        }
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
    pub const LEASE_DEFAULT: Duration = Duration::from_secs(15);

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
    /// held the lock. The errors of any read or write, after five seconds of retries. Other clients
    /// then wait for at most one lease.
    pub async fn release(self) -> Result<(), Error> {
        drop(self.guard);
        self.task.await.unwrap_or_else(|ended| {
            Err(Error::Unreachable {
                tried: vec![ended.to_string()],
                is_retryable: false,
            })
        })
    }
}

/// The value of the key.
#[derive(Serialize, Deserialize)]
struct Record {
    holder: String,
    lease_ms: u64,
}

/// The value that a read has returned.
struct Current {
    record: Record,
    dot: String,
}

/// A confirmed write of the lock.
#[derive(Clone, Copy)]
struct Grant {
    token: u64,
    asked: Moment,
}

/// The requests of one client for a lock.
struct Claim {
    bucket: Bucket,
    key: String,
    holder: String,
    lease: Duration,
}

impl Claim {
    /// Short enough that a renewal gets another attempt if a node hangs.
    fn request_timeout(&self) -> Duration {
        (self.lease / 4).clamp(Duration::from_secs(1), Duration::from_secs(5))
    }

    async fn read(&self) -> Result<Option<Current>, Error> {
        let get = self.bucket.get(&self.key).timeout(self.request_timeout());
        let Some(found) = get.await? else {
            return Ok(None);
        };
        let record = found.one().and_then(|value| parse(&self.key, value));
        let record = record.map_err(|_| Error::Unreadable {
            key: self.key.clone(),
            reason: "this key is not a lock".to_owned(),
        })?;
        let dot = found.siblings[0].dot.clone();
        Ok(Some(Current { record, dot }))
    }

    /// The dot of the value, if that names this holder.
    async fn own_dot(&self) -> Result<Option<String>, Error> {
        match self.read().await {
            Ok(Some(current)) if current.record.holder == self.holder => Ok(Some(current.dot)),
            Ok(_) | Err(Error::Unreadable { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the value with this dot. Without a dot, the key must be absent.
    async fn write(&self, dot: Option<String>) -> Result<Grant, Error> {
        let record = Record {
            holder: self.holder.clone(),
            lease_ms: ms(self.lease),
        };
        let put = self.bucket.put_json(&self.key, &record);
        let put = put.ttl(self.lease + CLEANUP_AFTER);
        let put = match dot {
            Some(dot) => put.if_match(dot),
            None => put.if_absent(),
        };
        let asked = Moment::now();
        let written = put.timeout(self.request_timeout()).fenced().await?;
        let token = written.fencing_token();
        let token = token.ok_or_else(|| Error::LockLost {
            key: self.key.clone(),
            write: true,
        })?;
        Ok(Grant { token, asked })
    }

    /// Returns when the lease is lost.
    async fn keep_renewing(&self, lease: &Lease) {
        loop {
            lease.falls_to(self.lease.mul_f64(RENEW_BELOW)).await;
            if lease.remaining().is_zero() {
                return;
            }
            if let Err(error) = self.renew(lease).await {
                tracing::debug!(key = %self.key, %error, "cannot renew the lease of a lock");
                pause().await;
            }
        }
    }

    async fn renew(&self, lease: &Lease) -> Result<(), Error> {
        match self.own_dot().await? {
            Some(dot) => lease.extend(self.write(Some(dot)).await?.asked),
            None => lease.end(),
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), Error> {
        let began = Instant::now();
        let mut may_have_deleted = false;
        // A renewal that is still in flight can make the condition fail.
        while let Err(error) = self.delete(may_have_deleted).await {
            may_have_deleted |= error.may_have_happened();
            let may_succeed = error.is_retryable() || is_conflict(&error);
            if !may_succeed || began.elapsed() >= RELEASE_TIMEOUT {
                return Err(error);
            }
            pause().await;
        }
        Ok(())
    }

    /// A key that does not name this holder means a loss, unless an earlier delete may explain it.
    async fn delete(&self, may_have_deleted: bool) -> Result<(), Error> {
        if let Some(dot) = self.own_dot().await? {
            let delete = self.bucket.delete(&self.key).if_match(dot);
            delete.timeout(self.request_timeout()).await?;
        } else if !may_have_deleted {
            let key = self.key.clone();
            return Err(Error::LockLost { key, write: false });
        }
        Ok(())
    }

    fn locked(&self) -> Error {
        let key = self.key.clone();
        Error::Locked { key }
    }

    async fn check_bucket(&self) -> Result<(), Error> {
        let bucket = self.bucket.properties().await?;
        if bucket.0.consistency.is_linearizable() {
            return Ok(());
        }
        let name = &self.bucket.name;
        let reason = if bucket.0.created {
            format!(
                "locks need a linearizable bucket, and '{name}' is not one: create another with \
                 `quorate bucket create NAME --consistency linearizable`"
            )
        } else {
            format!(
                "locks need a linearizable bucket, and '{name}' was never created: create it with \
                 `quorate bucket create {name} --consistency linearizable`"
            )
        };
        Err(Error::InvalidRequest { reason })
    }
}

/// A client that waits for a lock.
struct Waiter {
    claim: Claim,
    /// The holder id of each attempt begins with this. The ids differ, so that the holder cannot
    /// take the late write of an earlier attempt for its own lease.
    id: String,
    attempts: u64,
    is_bucket_checked: bool,
    /// The dot of another holder's value, and when a read first returned it.
    seen: Option<(String, Instant)>,
}

impl Waiter {
    fn new(bucket: Bucket, key: String, lease: Option<Duration>) -> Waiter {
        Waiter {
            claim: Claim {
                bucket,
                key,
                holder: String::new(),
                lease: lease.unwrap_or(Lock::LEASE_DEFAULT),
            },
            id: format!("{:032x}", rand::random::<u128>()),
            attempts: 0,
            is_bucket_checked: false,
            seen: None,
        }
    }

    async fn try_acquire(&mut self) -> Result<Grant, Error> {
        let is_first = !self.is_bucket_checked;
        if is_first {
            self.claim.check_bucket().await?;
            self.is_bucket_checked = true;
        }
        let current = self.claim.read().await?;
        if current.as_ref().is_some_and(|now| !self.may_replace(now)) {
            return Err(self.claim.locked());
        }
        // The bucket may have been dropped during the wait. A write would create an eventual one.
        if !is_first {
            self.claim.check_bucket().await?;
        }
        self.attempts += 1;
        self.claim.holder = format!("{}-{}", self.id, self.attempts);
        let grant = self.claim.write(current.map(|now| now.dot)).await?;
        // After a late answer, too little of the lease remains for the first renewal.
        let after = self.claim.lease / 2;
        if grant.asked.elapsed() >= after {
            return Err(Error::TimedOut { after, write: true });
        }
        Ok(grant)
    }

    /// Whether the value is unchanged for its holder's lease, or is from an earlier attempt. Such
    /// an attempt has returned no fencing token, so the waiter has to write again.
    fn may_replace(&mut self, current: &Current) -> bool {
        self.seen.take_if(|seen| seen.0 != current.dot);
        let first_read = || (current.dot.clone(), Instant::now());
        let since = self.seen.get_or_insert_with(first_read).1;
        let lease = Duration::from_millis(current.record.lease_ms);
        since.elapsed() >= lease || current.record.holder.starts_with(&self.id)
    }
}

/// A lease as its holder sees it.
#[derive(Debug)]
struct Lease {
    usable: Duration,
    /// When the last confirmed write was sent. `None` once the lease is lost.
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

fn is_conflict(error: &Error) -> bool {
    error.refusal() == Some(Refusal::ConditionFailed)
}

/// The jitter keeps waiters from polling in step.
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
