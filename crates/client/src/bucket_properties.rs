//! Managing buckets: creating them, changing their properties, and dropping them.

use std::collections::BTreeSet;
use std::fmt;

use quorate_protocol::{
    BucketAction, BucketKind, MissingResource, PropertyChanges, Rejection, Request, Response,
};

use crate::bucket::Bucket;
use crate::client::Client;
use crate::error::Error;
use crate::quorum::IntoQuorum;
use crate::requests::{BoxFuture, RequestBuilder, unexpected_response};
use crate::ttl::Ttl;

/// The data type of a bucket's values.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Kind {
    /// Bytes or JSON. Concurrent writes are kept as siblings.
    #[default]
    MultiValue,
    /// Bytes or JSON. The last write wins, by the nodes' clocks.
    Lww,
    /// A [`Counter`](crate::Counter).
    Counter,
    /// A [`Set`](crate::Set) of strings.
    Set,
    /// A [`Map`](crate::Map) of counters, sets, maps, registers and flags.
    Map,
    /// Redis strings, hashes, sets, sorted sets and lists.
    Redis,
}

#[doc(hidden)]
impl From<Kind> for BucketKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::MultiValue => BucketKind::MultiValue,
            Kind::Lww => BucketKind::Lww,
            Kind::Counter => BucketKind::Counter,
            Kind::Set => BucketKind::Set,
            Kind::Map => BucketKind::Map,
            Kind::Redis => BucketKind::Redis,
        }
    }
}

#[doc(hidden)]
impl From<BucketKind> for Kind {
    fn from(kind: BucketKind) -> Self {
        match kind {
            BucketKind::MultiValue => Kind::MultiValue,
            BucketKind::Lww => Kind::Lww,
            BucketKind::Counter => Kind::Counter,
            BucketKind::Set => Kind::Set,
            BucketKind::Map => Kind::Map,
            BucketKind::Redis => Kind::Redis,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        BucketKind::from(*self).fmt(f)
    }
}

/// A bucket's consistency model.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Consistency {
    /// Writes succeed on each side of a network partition that can form a sloppy quorum. Except for
    /// unconditional puts to a multi-value bucket, it must include a primary. The replicas converge
    /// afterwards. This is the default.
    #[default]
    Eventual,
    /// Gets and writes are linearizable per key or key group, and fail without a majority of the
    /// primaries. Required for [locks](Bucket::lock).
    Linearizable,
}

#[doc(hidden)]
impl From<Consistency> for quorate_protocol::Consistency {
    fn from(consistency: Consistency) -> Self {
        match consistency {
            Consistency::Eventual => Self::Eventual,
            Consistency::Linearizable => Self::Linearizable,
        }
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(quorate_protocol::Consistency::from(*self).name())
    }
}

/// A bucket and its properties.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketDescription(pub(crate) quorate_protocol::BucketDescription);

impl BucketDescription {
    /// Returns the bucket name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns whether the bucket was created explicitly. If not, it has the cluster's default
    /// properties, except that a bucket backing a Redis database has the Redis kind.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.0.created
    }

    /// Returns the bucket kind, or `None` if this client version does not know it.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        let kind: BucketKind = self.0.kind.parse().ok()?;
        Some(kind.into())
    }

    /// Returns the consistency model.
    #[must_use]
    pub fn consistency(&self) -> Consistency {
        match self.0.consistency {
            quorate_protocol::Consistency::Eventual => Consistency::Eventual,
            quorate_protocol::Consistency::Linearizable => Consistency::Linearizable,
        }
    }

    /// Returns the name of the keyspace, whose buckets share `n`, regions and home region.
    #[must_use]
    pub fn keyspace(&self) -> &str {
        &self.0.keyspace
    }

    /// Returns the home region, which hosts the write owners. `None` if the bucket has no replicas.
    #[must_use]
    pub fn home(&self) -> Option<&str> {
        self.0.home.as_deref()
    }

    /// Returns name-value pairs as `quorate bucket show` prints them, omitting unset properties.
    #[must_use]
    pub fn properties(&self) -> Vec<(&'static str, String)> {
        self.0.properties()
    }
}

/// A request to create or reconfigure a bucket, created by [`Client::ensure_bucket`]. Await it to
/// get the [`Bucket`].
///
/// The properties are stored in the cluster and affect **all clients**.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct EnsureBucketRequest {
    builder: RequestBuilder<PropertyChanges>,
    name: String,
}

macro_rules! properties {
    ($($(#[$doc:meta])* $name:ident($value:ident: $type:ty) => $field:ident = $new:expr;)*) => {$(
        $(#[$doc])*
        pub fn $name(mut self, $value: $type) -> Self {
            self.builder.mark_set(stringify!($name));
            self.builder.request.$field = Some($new);
            self
        }
    )*};
}

macro_rules! default_quorums {
    ($($name:ident => $field:ident),*) => {$(
        #[doc = concat!("Sets `", stringify!($field), "` for requests that do not specify it.")]
        pub fn $name(mut self, quorum: impl IntoQuorum) -> Self {
            self.builder.request.$field = self.builder.quorum(stringify!($name), quorum);
            self
        }
    )*};
}

impl EnsureBucketRequest {
    properties! {
        /// Sets the data type of the values. Fixed at creation.
        kind(kind: Kind) => kind = kind.into();

        /// Sets the consistency model. Fixed at creation. A linearizable bucket rejects properties
        /// that would weaken it, and is replicated in one region by default.
        consistency(consistency: Consistency) => consistency = consistency.into();

        /// Sets the key group separator, such as `/`. Fixed at creation; empty disables groups.
        ///
        /// The text before the first separator is the partition key. Keys that share it are stored
        /// together, which allows single-partition [scans](Bucket::range) and atomic
        /// [batches](Bucket::batch).
        group_by(separator: impl Into<String>) => group_by = separator.into();

        /// Sets the keyspace, whose buckets share `n` and regions. Fixed at creation. The first
        /// bucket that names a keyspace creates it.
        keyspace(name: impl Into<String>) => keyspace = name.into();

        /// Sets the replication factor per region.
        ///
        /// After creation, only `quorate keyspace alter` changes it, and a request with the old
        /// value then fails. Omit it if the keyspace exists.
        #[doc(alias = "replication_factor")]
        n(replicas: u8) => n = replicas;

        /// Sets the regions that store replicas. Defaults to the regions of the `default` keyspace.
        /// As with [`n`](Self::n), only an operator can change them after creation.
        regions(regions: impl IntoIterator<Item = impl Into<String>>) => regions = {
            let sorted: BTreeSet<String> = regions.into_iter().map(Into::into).collect();
            sorted.into_iter().collect()
        };

        /// Sets the maximum number of siblings that a put may leave.
        max_siblings(siblings: u32) => max_siblings = siblings;

        /// Sets whether conditions are checked per region. Conditional writes then avoid
        /// cross-region round trips, but one competing write can succeed in each region.
        local_conditions(are_local: bool) => local_conditions = are_local;

        /// Sets whether a Redis database accepts `MULTI` and `RENAME` across hash tags, although
        /// they are not atomic.
        non_atomic_multi(is_allowed: bool) => non_atomic_multi = is_allowed;

        /// Sets the TTL for new values whose write does not specify one.
        default_ttl(ttl: impl Into<Ttl>) => ttl = ttl.into().0;

        /// Sets whether requests use a sloppy quorum if they do not set the `sloppy` option.
        default_sloppy(is_sloppy: bool) => sloppy = is_sloppy;
    }

    default_quorums!(default_r => r, default_pr => pr);
    default_quorums!(default_w => w, default_pw => pw, default_dw => dw);

    /// Sets whether an update may succeed while other regions are unreachable. Defaults to `false`,
    /// because a concurrent change in such a region can undo the update.
    ///
    /// An update always requires all regions if the bucket was ever dropped, or if it has a
    /// non-default kind, consistency, group separator or keyspace.
    pub fn skip_unreachable_regions(mut self, skip: bool) -> Self {
        self.builder.mark_set("skip_unreachable_regions");
        self.builder.request.skip_unreachable_regions = skip;
        self
    }

    async fn run(self) -> Result<Bucket, Error> {
        self.builder.validate()?;
        let client = self.builder.client;
        let changes = self.builder.request;
        let bucket = client.bucket(self.name);
        let current = bucket.manage(BucketAction::Show).await?;
        if !is_up_to_date(&current, &changes) {
            bucket.manage(BucketAction::Set(changes)).await?;
        }
        Ok(bucket)
    }
}

impl IntoFuture for EnsureBucketRequest {
    type Output = Result<Bucket, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Returns whether the bucket was created explicitly and already has the desired properties.
fn is_up_to_date(current: &quorate_protocol::BucketDescription, desired: &PropertyChanges) -> bool {
    use quorate_protocol::ExpirySpec::{Ms, Unlimited};

    fn satisfies<T: PartialEq>(current: T, desired: &Option<T>) -> bool {
        desired.as_ref().is_none_or(|desired| *desired == current)
    }
    // No `..`, so that a new property must be compared.
    let PropertyChanges {
        kind,
        n,
        regions,
        r,
        w,
        pr,
        pw,
        dw,
        max_siblings,
        ttl,
        sloppy,
        local_conditions,
        group_by,
        consistency,
        keyspace,
        skip_unreachable_regions: _,
        non_atomic_multi,
    } = desired;
    current.created
        && satisfies(&*current.kind, &kind.map(BucketKind::name))
        && satisfies(current.group_by.clone().unwrap_or_default(), group_by)
        && satisfies(current.consistency, consistency)
        && satisfies(&*current.keyspace, &keyspace.as_deref())
        && satisfies(current.n, n)
        && (regions.is_none() || current.regions == *regions)
        && satisfies(current.r.clone(), &r.map(|q| q.to_string()))
        && satisfies(current.w.clone(), &w.map(|q| q.to_string()))
        && satisfies(current.pr.clone(), &pr.map(|q| q.to_string()))
        && satisfies(current.pw.clone(), &pw.map(|q| q.to_string()))
        && satisfies(current.dw.clone(), &dw.map(|q| q.to_string()))
        && satisfies(current.max_siblings, max_siblings)
        && satisfies(current.ttl_ms.map_or(Unlimited, Ms), ttl)
        && satisfies(current.sloppy, sloppy)
        && satisfies(current.local_conditions, local_conditions)
        && satisfies(current.non_atomic_multi == Some(true), non_atomic_multi)
}

impl Bucket {
    /// Fetches the bucket's properties.
    ///
    /// # Errors
    ///
    /// Any read error. [`RejectionKind::BucketNotFound`](crate::RejectionKind::BucketNotFound) if
    /// the bucket was not created or written to since its last drop.
    #[doc(alias = "describe")]
    pub async fn properties(&self) -> Result<BucketDescription, Error> {
        let description = self.manage(BucketAction::Show).await?;
        if !description.exists() {
            let bucket = MissingResource::UnknownBucket(description.name);
            return Err(Error::Rejected {
                node: "the cluster".to_owned(),
                rejection: Rejection::NotFound(bucket),
            });
        }
        Ok(BucketDescription(description))
    }
}

/// Bucket management. These requests use the [client's timeout](Client::with_timeout).
impl Client {
    /// Creates a bucket, or updates it to have the given properties. Resolves to the [`Bucket`].
    ///
    /// The call is idempotent, so every instance of an application can make it at startup.
    /// Unspecified properties are unchanged. The `buckets` role is required only for a change.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// use quorate_client::Kind;
    /// use std::time::Duration;
    ///
    /// let views = client.ensure_bucket("views").kind(Kind::Counter).await?;
    /// let cache = client.ensure_bucket("cache").default_ttl(Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Any write error. [`RejectionKind::Conflict`](crate::RejectionKind::Conflict) if the request
    /// would change the kind, consistency, group separator, keyspace, `n` or regions of an existing
    /// bucket. A bucket exists once it has been created or contains keys.
    #[doc(alias("create_bucket", "update_bucket"))]
    pub fn ensure_bucket(&self, name: impl Into<String>) -> EnsureBucketRequest {
        EnsureBucketRequest {
            builder: RequestBuilder::new(self, PropertyChanges::default()),
            name: name.into(),
        }
    }

    /// Drops a bucket and all its data. The name can be reused immediately. If the bucket was
    /// created explicitly, reads and writes are rejected until it is created again.
    ///
    /// # Errors
    ///
    /// Any write error. After an unknown outcome, the drop may still take effect. A retry also
    /// drops anything written in the meantime.
    #[doc(alias = "delete_bucket")]
    pub async fn drop_bucket(&self, name: impl Into<String>) -> Result<(), Error> {
        self.bucket(name).manage(BucketAction::Drop).await?;
        Ok(())
    }

    /// Lists the buckets that were created or written to, sorted by name.
    ///
    /// # Errors
    ///
    /// Any read error.
    pub async fn buckets(&self) -> Result<Vec<BucketDescription>, Error> {
        match self.call(Request::Buckets, None).await? {
            Response::Buckets(buckets) => Ok(buckets.into_iter().map(BucketDescription).collect()),
            other => Err(unexpected_response(&other, false)),
        }
    }
}
