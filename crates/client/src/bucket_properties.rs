//! Managing buckets: creating them, changing their properties, and dropping them.

use std::fmt;

use quorate_protocol::{Answer, BucketAction, BucketKind, PropertyChanges, Request};

use crate::bucket::Bucket;
use crate::client::Client;
use crate::error::Error;
use crate::quorum::IntoQuorum;
use crate::requests::{given_twice, unexpected};
use crate::ttl::Ttl;

/// The kind of the values in a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Kind {
    /// Bytes. Values that are written at the same time are kept as siblings. This is the default.
    Register,
    /// Bytes. The last write wins, by the clocks of the nodes.
    Lww,
    /// A number that clients add to.
    Counter,
    /// A set of texts.
    Set,
    /// A map of fields. Each field is a counter, a set, a map, a flag or a text.
    Map,
    /// The values of Redis clients: strings, hashes, sets, sorted sets and lists.
    Redis,
}

#[doc(hidden)]
impl From<Kind> for BucketKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Register => BucketKind::Register,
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
            BucketKind::Register => Kind::Register,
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

/// What a bucket gives up during a network partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Consistency {
    /// Writes succeed on each side of a network partition that can form a sloppy quorum. The
    /// replicas converge afterwards. This is the default.
    Eventual,
    /// The gets and writes of each key or group are linearizable. They fail without a majority of
    /// the primaries.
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
    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Whether it was created explicitly. If not, it has the cluster's default properties, except
    /// for the kind of a Redis database.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.0.created
    }

    /// The kind of its values. `None` if only later versions of the client know it.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        let kind: BucketKind = self.0.kind.parse().ok()?;
        Some(kind.into())
    }

    /// Its consistency model.
    #[must_use]
    pub fn consistency(&self) -> Consistency {
        match self.0.consistency {
            quorate_protocol::Consistency::Eventual => Consistency::Eventual,
            quorate_protocol::Consistency::Linearizable => Consistency::Linearizable,
        }
    }

    /// The name of its replica set. All buckets of a set have the same `n`, regions and home.
    #[must_use]
    pub fn replica_set(&self) -> &str {
        &self.0.replica_set
    }

    /// The home region of its replica set, which has the write owners. `None` if the bucket has no
    /// replicas.
    #[must_use]
    pub fn home(&self) -> Option<&str> {
        self.0.home.as_deref()
    }

    /// The properties by name, as `quorate bucket show` prints them. Properties without a value are
    /// left out.
    #[must_use]
    pub fn properties(&self) -> Vec<(&'static str, String)> {
        self.0.properties()
    }
}

/// The properties that a program needs in a bucket: call [`EnsureBucketRequest::ensure`] to
/// set them.
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// use quorate_client::Kind;
///
/// let views = client.bucket("views").kind(Kind::Counter).ensure().await?;
/// views.counter("home").incr().await?;
/// let half_an_hour = Duration::from_secs(1_800);
/// let sessions = client.bucket("sessions").ttl(half_an_hour).ensure().await?;
/// sessions.put("7d0f1b", "ada").await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "`ensure` creates or changes the bucket"]
#[derive(Clone, Debug)]
pub struct EnsureBucketRequest {
    bucket: Bucket,
    properties: PropertyChanges,
    /// The first invalid argument, which `ensure` reports.
    invalid: Option<String>,
}

/// Defines a method for each property. The one of [`Bucket`] begins a [`EnsureBucketRequest`].
macro_rules! properties {
    ($($(#[$doc:meta])* $name:ident($value:ident: $type:ty) => $converted:expr;)*) => {
        impl EnsureBucketRequest {
            $($(#[$doc])*
            pub fn $name(mut self, $value: $type) -> Self {
                let converted: Result<_, String> = $converted;
                match converted {
                    Ok(_) if self.properties.$name.is_some() => {
                        self.invalid.get_or_insert(given_twice(stringify!($name)));
                    }
                    Ok(converted) => self.properties.$name = Some(converted),
                    Err(why) => {
                        self.invalid.get_or_insert(format!("{}: {why}", stringify!($name)));
                    }
                }
                self
            })*
        }

        /// The properties of a bucket. [`EnsureBucketRequest::ensure`] sets them.
        impl Bucket {
            $($(#[$doc])*
            pub fn $name(&self, $value: $type) -> EnsureBucketRequest {
                self.setup().$name($value)
            })*
        }
    };
}

properties! {
    /// The kind of its values. It is fixed at creation.
    kind(kind: Kind) => Ok(kind.into());

    /// The consistency model. It is fixed at creation. A linearizable bucket refuses properties
    /// that would weaken it. Its default is to have replicas in one region only.
    consistency(consistency: Consistency) => Ok(consistency.into());

    /// The separator of groups, for example `/`. All keys with the same text before the first
    /// separator form a group. They are stored together, so that a [`range`](Bucket::range) reads
    /// them from one place, and a [`batch`](Bucket::batch) writes all or none. It is fixed at
    /// creation. An empty text means no groups.
    group_by(separator: impl Into<String>) => Ok(separator.into());

    /// The name of the replica set, which is like a keyspace in Cassandra. The first bucket with a
    /// name creates that set. It is fixed at creation. With `quorate replica-set alter`, an
    /// operator changes `n` and the regions for all buckets of a set.
    replica_set(name: impl Into<String>) => Ok(name.into());

    /// The number of replicas in each region. Only an operator can change it after the creation.
    /// `ensure` then fails with the old number, so leave it out if the replica set exists.
    n(replicas: u8) => Ok(replicas);

    /// The regions that have replicas. The default is those of the replica set `default`. Like
    /// `n`, only an operator can change them after the creation.
    regions(regions: impl IntoIterator<Item = impl Into<String>>) => {
        let mut regions: Vec<String> = regions.into_iter().map(Into::into).collect();
        regions.sort_unstable();
        regions.dedup();
        Ok(regions)
    };

    /// The default of `r` for requests.
    r(quorum: impl IntoQuorum) => quorum.into_quorum();

    /// The default of `w` for requests.
    w(quorum: impl IntoQuorum) => quorum.into_quorum();

    /// The default of `pr` for requests.
    pr(quorum: impl IntoQuorum) => quorum.into_quorum();

    /// The default of `pw` for requests.
    pw(quorum: impl IntoQuorum) => quorum.into_quorum();

    /// The default of `dw` for requests.
    dw(quorum: impl IntoQuorum) => quorum.into_quorum();

    /// The maximum number of siblings that a key may have after a put.
    max_siblings(siblings: u32) => Ok(siblings);

    /// The time to live of values whose put does not set one. Only buckets of kind
    /// [`Register`](crate::Kind::Register) can have this.
    ttl(ttl: impl Into<Ttl>) => Ok(ttl.into().0);

    /// Whether other nodes may replace unreachable primaries, if a request does not say so.
    sloppy(is_sloppy: bool) => Ok(is_sloppy);

    /// Whether conditions hold within a region, and not in the whole cluster. Conditional writes
    /// then wait for no other region, but of several with the same condition, one succeeds in each
    /// region.
    local_conditions(are_local: bool) => Ok(are_local);
}

impl EnsureBucketRequest {
    /// Creates the bucket, or changes it, unless it has these properties. An existing bucket keeps
    /// its other properties. This needs the role `buckets` only if something has to be changed.
    ///
    /// Any number of programs can call this at the same time, and after an error it can be called
    /// again. If the future is dropped before it is ready, the change may happen or not.
    ///
    /// # Errors
    ///
    /// The errors of any write. Refused as a conflict if the bucket was created or has keys, and
    /// has another kind, consistency, separator of groups, replica set, `n` or regions.
    pub async fn ensure(self) -> Result<Bucket, Error> {
        if let Some(reason) = self.invalid {
            return Err(Error::InvalidRequest { reason });
        }
        if !has(&self.bucket.properties().await?.0, &self.properties) {
            let set = BucketAction::Set(self.properties);
            self.bucket.manage(set).await?;
        }
        Ok(self.bucket)
    }
}

/// Whether a bucket was created and has these properties.
fn has(known: &quorate_protocol::BucketDescription, wanted: &PropertyChanges) -> bool {
    use quorate_protocol::Lifetime::{Ms, Unlimited};

    fn is<T: PartialEq>(known: T, wanted: &Option<T>) -> bool {
        wanted.as_ref().is_none_or(|wanted| *wanted == known)
    }
    let ttl = known.ttl_ms.map_or(Unlimited, Ms);
    known.created
        && is(
            &*known.kind,
            &wanted.kind.map(quorate_protocol::BucketKind::name),
        )
        && is(known.group_by.clone().unwrap_or_default(), &wanted.group_by)
        && is(known.consistency, &wanted.consistency)
        && is(&*known.replica_set, &wanted.replica_set.as_deref())
        && is(known.n, &wanted.n)
        && (wanted.regions.is_none() || known.regions == wanted.regions)
        && is(known.r.clone(), &wanted.r.map(|q| q.to_string()))
        && is(known.w.clone(), &wanted.w.map(|q| q.to_string()))
        && is(known.pr.clone(), &wanted.pr.map(|q| q.to_string()))
        && is(known.pw.clone(), &wanted.pw.map(|q| q.to_string()))
        && is(known.dw.clone(), &wanted.dw.map(|q| q.to_string()))
        && is(known.max_siblings, &wanted.max_siblings)
        && is(ttl, &wanted.ttl)
        && is(known.sloppy, &wanted.sloppy)
        && is(known.local_conditions, &wanted.local_conditions)
}

/// Managing the bucket. Each method sends one request at a time. If the future of a change is
/// dropped before it is ready, the change may happen or not.
impl Bucket {
    fn setup(&self) -> EnsureBucketRequest {
        EnsureBucketRequest {
            bucket: self.clone(),
            properties: PropertyChanges::default(),
            invalid: None,
        }
    }

    /// Creates the bucket if it is missing. To set properties, begin with [`Bucket::kind`],
    /// [`Bucket::ttl`] or another one, and end with [`EnsureBucketRequest::ensure`].
    ///
    /// # Errors
    ///
    /// As [`EnsureBucketRequest::ensure`].
    pub async fn ensure(&self) -> Result<Bucket, Error> {
        self.setup().ensure().await
    }

    /// The properties of the bucket. If it was never created, these are the cluster's defaults.
    ///
    /// # Errors
    ///
    /// The errors of any read.
    pub async fn properties(&self) -> Result<BucketDescription, Error> {
        self.manage(BucketAction::Show).await.map(BucketDescription)
    }

    /// Drops the bucket with everything in it. The name can be used again at once, and a new bucket
    /// of this name starts empty. If the bucket was created explicitly, writes are rejected as
    /// not found until it is created again.
    ///
    /// # Errors
    ///
    /// The errors of any write. If the outcome is unknown, the drop may still spread later. It is
    /// safe to drop the bucket again, but this also drops what was written in the meantime.
    pub async fn drop(&self) -> Result<(), Error> {
        self.manage(BucketAction::Drop).await.map(|_| ())
    }
}

impl Client {
    /// Lists the buckets that were created or written to, by name.
    ///
    /// # Errors
    ///
    /// The errors of any read.
    pub async fn buckets(&self) -> Result<Vec<BucketDescription>, Error> {
        match self.call(Request::Buckets, None).await? {
            Answer::Buckets(buckets) => Ok(buckets.into_iter().map(BucketDescription).collect()),
            other => Err(unexpected(&other, false)),
        }
    }
}
