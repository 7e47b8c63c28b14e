//! Operations on the bucket of a database: lazy creation, `FLUSHDB`, `FLUSHALL` and `WAIT`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::{
    BucketAction, BucketKind, BucketRequest, Consistency, Quorum, Rejection, Request, Response,
};
use quorate_redis::{Arguments, DATABASES, Error, Reply};

use super::client::Store;
use super::databases::{BUCKET_MAX, BUCKET_PAUSE, bucket_of};
use super::errors::error_of;

/// Scripts see a new `ttl` of their bucket after this time.
const TTL_AGE_MAX: Duration = Duration::from_secs(1);

fn request(database: u16, action: BucketAction) -> Request {
    let bucket = bucket_of(database);
    Request::Bucket(BucketRequest { bucket, action })
}

impl Store {
    fn is_created(&self) -> &AtomicBool {
        &self.caller.context.databases.is_created[usize::from(self.caller.database)]
    }

    /// The next write checks again whether the bucket exists.
    pub(super) fn forget_bucket(&self) {
        self.is_created().store(false, Ordering::Relaxed);
    }

    async fn send_request(&self, action: BucketAction) -> Response {
        self.call(request(self.caller.database, action)).await
    }

    /// The generation of the bucket, also if it was not created yet.
    pub(crate) async fn generation(&self) -> Result<u32, Error> {
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) => Ok(bucket.generation),
            response => Err(error_of(response, false)),
        }
    }

    /// Checks that the keys of a hash tag may be read one by one, which is not linearizable.
    pub(super) async fn check_split_reads(&self) -> Result<(), Error> {
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) if bucket.consistency == Consistency::Linearizable => {
                let why = "linearizable multi-key reads require a gateway certificate with the \
                           write role; read one key per command";
                Err(Error::NoPermission(why.into()))
            }
            Response::Bucket(_) => Ok(()),
            response => Err(error_of(response, false)),
        }
    }

    /// The time to live that the bucket gives to new values, in milliseconds.
    pub(super) async fn ttl_ms(&self) -> Result<Option<u64>, Error> {
        let known = &self.caller.context.databases.ttls[usize::from(self.caller.database)];
        if let Some((ttl_ms, _)) = known
            .lock()
            .await
            .filter(|(_, at)| at.elapsed() < TTL_AGE_MAX)
        {
            return Ok(ttl_ms);
        }
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) => {
                *known.lock().await = Some((bucket.ttl_ms, Instant::now()));
                Ok(bucket.ttl_ms)
            }
            response => Err(error_of(response, false)),
        }
    }

    /// The error for a database whose bucket is not for Redis clients.
    pub(super) fn kind_mismatch(&self) -> Error {
        let why = format!(
            "wrong bucket kind: '{}' is not a Redis bucket; SELECT another database or drop the \
             bucket",
            self.caller.bucket()
        );
        Error::Unavailable(why.into())
    }

    /// Creates the bucket for this database, unless it exists.
    pub(super) async fn create_bucket(&self) -> Result<(), Error> {
        if !self.is_created().load(Ordering::Relaxed) {
            Box::pin(self.find_or_create_bucket()).await?;
            self.is_created().store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn find_or_create_bucket(&self) -> Result<(), Error> {
        let (bucket, kind) = (self.caller.bucket(), BucketKind::Redis);
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(shown) if !shown.accepts_writes => {
                let why = format!(
                    "bucket not found: '{bucket}' (dropped, or auto_create_buckets is false); \
                     run `quorate bucket create {bucket} --kind redis`"
                );
                return Err(Error::Unavailable(why.into()));
            }
            Response::Bucket(shown) if shown.kind == kind.name() => return Ok(()),
            _ => {}
        }
        let not_yet = || Error::Loading(format!("bucket '{bucket}' is being created").into());
        // An application begins with many connections.
        let creating = self.caller.context.databases.creating.lock();
        let _guard = tokio::time::timeout(BUCKET_MAX, creating)
            .await
            .map_err(|_| not_yet())?;
        // An earlier holder of the lock may have created the bucket. A lookup by each waiter in
        // turn would form a lock convoy.
        if self.is_created().load(Ordering::Relaxed) {
            return Ok(());
        }
        let until = Instant::now() + BUCKET_MAX;
        let response = loop {
            let mut response = self.send_request(BucketAction::Show).await;
            if matches!(&response, Response::Bucket(shown) if !shown.has_fixed_kind()) {
                // This node may have missed an explicit creation, which must take precedence.
                response = self.send_request(BucketAction::AutoCreateDatabase).await;
            }
            match response {
                // If another node creates the bucket at the same time, neither of them knows
                // whether it has succeeded. A moment later, the bucket exists. Also, the nodes may
                // have just started, and not be connected yet.
                Response::QuorumTimeout(_)
                | Response::Rejected(
                    Rejection::ConditionFailed(_) | Rejection::Unavailable { .. },
                ) if Instant::now() < until => {
                    tokio::time::sleep(BUCKET_PAUSE).await;
                }
                response => break response,
            }
        };
        Err(match response {
            Response::Bucket(shown) if shown.kind == kind.name() => return Ok(()),
            Response::Bucket(_) => self.kind_mismatch(),
            Response::QuorumTimeout(_) => not_yet(),
            Response::Rejected(Rejection::Unavailable { .. }) => {
                let why = format!(
                    "cannot create bucket '{bucket}': all regions must be reachable; retry later"
                );
                Error::NoReplicas(why.into())
            }
            Response::Rejected(Rejection::PermissionDenied(why)) => {
                let why = format!(
                    "failed to auto-create bucket '{bucket}': {why}; run `quorate bucket create \
                     {bucket} --kind redis`"
                );
                Error::NoPermission(why.into())
            }
            response => error_of(response, true),
        })
    }

    /// `FLUSHDB`, or `FLUSHALL` with `all`.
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
        let own = self.caller.database;
        let databases = if all { 0..DATABASES } else { own..own + 1 };
        let clears = databases.map(|database| request(database, BucketAction::Clear));
        clears
            .clone()
            .try_for_each(|clear| self.caller.check(&clear))?;
        let mut emptied = 0;
        for clear in clears {
            let error = match self.call(clear).await {
                Response::Bucket(_) => {
                    emptied += 1;
                    continue;
                }
                // The bucket is created with the first write.
                Response::Rejected(Rejection::NotFound(_)) => continue,
                Response::Rejected(Rejection::Unavailable {
                    needed, responded, ..
                }) => {
                    let why = format!(
                        "cannot flush the database: {needed} nodes required, {responded} \
                         reachable; check `quorate status`"
                    );
                    Error::NoReplicas(why.into())
                }
                response => error_of(response, true),
            };
            let why = format!("flush incomplete ({emptied} databases flushed): {error}");
            return Err(if emptied > 0 {
                Error::Unconfirmed(why.into())
            } else {
                error
            });
        }
        Ok(Reply::ok())
    }

    /// `WAIT`: how many other replicas have confirmed the writes of this client. Each write has
    /// already waited for the bucket's `w`.
    pub(crate) async fn replication_mismatch(&self) -> Result<Reply, Error> {
        match self.send_request(BucketAction::Show).await {
            Response::Bucket(bucket) => {
                let copies = match bucket.w.parse() {
                    Ok(Quorum::Count(count)) => count,
                    Ok(Quorum::All) => bucket.n,
                    _ => bucket.n / 2 + 1,
                };
                Ok(Reply::Int(i64::from(copies.min(bucket.n)) - 1))
            }
            response => Err(error_of(response, false)),
        }
    }
}
