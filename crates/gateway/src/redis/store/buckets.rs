//! Operations on the bucket of a database: lazy creation, `FLUSHDB`, `FLUSHALL` and `WAIT`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::{
    BucketAction, BucketKind, BucketRequest, Consistency, Quorum, Rejection, Request, Response,
    shell_word,
};
use quorate_redis::{Arguments, DATABASES, Error, Reply};

use super::client::Store;
use super::databases::{BUCKET_RETRY_DELAY, BUCKET_WAIT_MAX, CachedProperties, bucket_name};
use super::errors::error_from_response;

/// How long a bucket's properties are cached. Transactions and scripts see a change after at most
/// this time.
const PROPERTIES_AGE_MAX: Duration = Duration::from_secs(1);

fn build_bucket_request(database: u16, action: BucketAction) -> Request {
    let bucket = bucket_name(database);
    Request::Bucket(BucketRequest { bucket, action })
}

impl Store {
    fn created_flag(&self) -> &AtomicBool {
        &self.caller.context.databases.is_created[usize::from(self.caller.database)]
    }

    /// Forgets that the database's bucket exists, so that the next write checks again.
    pub(super) fn forget_bucket(&self) {
        self.created_flag().store(false, Ordering::Relaxed);
    }

    async fn send_request(&self, action: BucketAction) -> Response {
        self.call(build_bucket_request(self.caller.database, action))
            .await
    }

    /// Returns the bucket's generation, even if the bucket has not been created yet.
    pub(crate) async fn generation(&self) -> Result<u32, Error> {
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) => Ok(bucket.generation),
            response => Err(error_from_response(response, false)),
        }
    }

    /// Fails if the bucket is linearizable. Call this before splitting a multi-key read into
    /// single-key reads, because the separate reads would not be atomic.
    pub(super) async fn check_split_reads_allowed(&self) -> Result<(), Error> {
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) if bucket.consistency == Consistency::Linearizable => {
                let reason = "linearizable multi-key reads require a gateway certificate with the \
                           write role; read one key per command";
                Err(Error::NoPermission(reason.into()))
            }
            Response::Bucket(_) => Ok(()),
            response => Err(error_from_response(response, false)),
        }
    }

    /// Returns the bucket's default time to live for new values, in milliseconds.
    pub(super) async fn ttl_ms(&self) -> Result<Option<u64>, Error> {
        Ok(self.properties().await?.ttl_ms)
    }

    /// Fails unless the database accepts an `operation` that cannot be atomic.
    pub(crate) async fn check_non_atomic_allowed(&self, operation: &str) -> Result<(), Error> {
        if self.properties().await?.non_atomic_multi {
            return Ok(());
        }
        let bucket = self.caller.bucket();
        let message = format!(
            "{operation} is not confined to one hash tag, so it cannot be atomic; nothing was \
             applied; give its keys a common hash tag such as the prefix '{{shop}}:', send \
             separate commands without MULTI, or give up atomicity with `quorate bucket update \
             {} --non-atomic-multi true`",
            shell_word(&bucket)
        );
        Err(Error::CrossSlot(message.into()))
    }

    async fn properties(&self) -> Result<CachedProperties, Error> {
        let cached = &self.caller.context.databases.properties[usize::from(self.caller.database)];
        if let Some(properties) = *cached.lock().await
            && properties.fetched_at.elapsed() < PROPERTIES_AGE_MAX
        {
            return Ok(properties);
        }
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) => Ok(*cached.lock().await.insert(CachedProperties {
                ttl_ms: bucket.ttl_ms,
                non_atomic_multi: bucket.non_atomic_multi != Some(false),
                fetched_at: Instant::now(),
            })),
            response => Err(error_from_response(response, false)),
        }
    }

    /// Returns the error for a database whose bucket is not of kind `redis`.
    pub(super) fn kind_mismatch(&self) -> Error {
        let reason = format!(
            "wrong bucket kind: '{}' is not a Redis bucket; SELECT another database or drop the \
             bucket",
            self.caller.bucket()
        );
        Error::Unavailable(reason.into())
    }

    /// Creates the bucket for this database, unless it exists.
    pub(super) async fn create_bucket(&self) -> Result<(), Error> {
        if !self.created_flag().load(Ordering::Relaxed) {
            Box::pin(self.find_or_create_bucket()).await?;
            self.created_flag().store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn find_or_create_bucket(&self) -> Result<(), Error> {
        let bucket = self.caller.bucket();
        let kind = BucketKind::Redis;
        let shown = self.send_request(BucketAction::Show).await;
        if matches!(shown, Response::Bucket(info) if info.kind == kind.name()) {
            return Ok(());
        }
        let still_creating =
            || Error::Loading(format!("bucket '{bucket}' is being created").into());
        // Serialize creation, because an application often opens many connections at startup.
        let creating = self.caller.context.databases.creating.lock();
        let _guard = tokio::time::timeout(BUCKET_WAIT_MAX, creating)
            .await
            .map_err(|_| still_creating())?;
        // Check the cached flag again, because an earlier holder of the lock may have created the
        // bucket. Otherwise, each waiter would look up the bucket in turn and form a lock convoy.
        if self.created_flag().load(Ordering::Relaxed) {
            return Ok(());
        }
        let deadline = Instant::now() + BUCKET_WAIT_MAX;
        let response = loop {
            let mut response = self.send_request(BucketAction::Show).await;
            if matches!(&response, Response::Bucket(info) if !info.has_fixed_kind()) {
                // Use the auto-create action, so that an explicit creation that this node has
                // missed takes precedence.
                response = self.send_request(BucketAction::AutoCreateDatabase).await;
            }
            match response {
                // Retry: if two nodes create the bucket concurrently, neither knows whether it
                // succeeded, but the bucket exists shortly afterwards. The nodes may also have just
                // started and not be connected yet.
                Response::QuorumTimeout(_)
                | Response::Rejected(
                    Rejection::ConditionFailed(_) | Rejection::Unavailable { .. },
                ) if Instant::now() < deadline => {
                    tokio::time::sleep(BUCKET_RETRY_DELAY).await;
                }
                response => break response,
            }
        };
        Err(match response {
            Response::Bucket(info) if info.kind == kind.name() => return Ok(()),
            Response::Bucket(_) => self.kind_mismatch(),
            Response::QuorumTimeout(_) => still_creating(),
            Response::Rejected(Rejection::Unavailable { .. }) => {
                let reason = format!(
                    "cannot create bucket '{bucket}': all regions must be reachable; retry later"
                );
                Error::NoReplicas(reason.into())
            }
            Response::Rejected(Rejection::PermissionDenied(reason)) => {
                let reason = format!(
                    "failed to auto-create bucket '{bucket}': {reason}; run `quorate bucket create \
                     {} --kind redis`",
                    shell_word(&bucket)
                );
                Error::NoPermission(reason.into())
            }
            response => error_from_response(response, true),
        })
    }

    /// `FLUSHDB`, or `FLUSHALL` if `all` is set.
    pub(crate) async fn flush(
        &self,
        mut arguments: Arguments<'_>,
        all: bool,
    ) -> Result<Reply, Error> {
        let mode = arguments.option();
        if !matches!(mode.as_deref(), None | Some("sync" | "async")) || !arguments.rest().is_empty()
        {
            return Err(Error::SYNTAX);
        }
        let selected = self.caller.database;
        let databases = if all {
            0..DATABASES
        } else {
            selected..selected + 1
        };
        let clears = databases.map(|database| build_bucket_request(database, BucketAction::Clear));
        clears
            .clone()
            .try_for_each(|clear| self.caller.check_request(&clear))?;
        let mut flushed = 0;
        for clear in clears {
            let error = match self.call(clear).await {
                Response::Bucket(_) => {
                    flushed += 1;
                    continue;
                }
                // Skip a database that was never written to, and therefore has no bucket.
                Response::Rejected(Rejection::NotFound(_)) => continue,
                Response::Rejected(Rejection::Unavailable {
                    needed, responded, ..
                }) => {
                    let reason = format!(
                        "cannot flush the database: {needed} nodes required, {responded} \
                         reachable; check `quorate status`"
                    );
                    Error::NoReplicas(reason.into())
                }
                response => error_from_response(response, true),
            };
            let reason = format!("flush incomplete ({flushed} databases flushed): {error}");
            return Err(if flushed > 0 {
                Error::Unconfirmed(reason.into())
            } else {
                error
            });
        }
        Ok(Reply::ok())
    }

    /// `WAIT`: returns how many other replicas have acknowledged this client's writes. Does not
    /// block, because each write has already waited for the bucket's `w`.
    pub(crate) async fn acknowledged_replicas(&self) -> Result<Reply, Error> {
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) => {
                let acks = match bucket.w.parse() {
                    Ok(Quorum::Count(count)) => count,
                    Ok(Quorum::All) => bucket.n,
                    _ => bucket.n / 2 + 1,
                };
                Ok(Reply::Int(i64::from(acks.min(bucket.n)) - 1))
            }
            response => Err(error_from_response(response, false)),
        }
    }
}
