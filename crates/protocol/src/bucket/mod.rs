//! The schema: buckets and their properties. A bucket is a namespace of keys. Its keyspace
//! has the replication settings, like a Cassandra keyspace.
//!
//! Every node has the whole bucket table, with every bucket that was ever created, written to or
//! dropped. Nodes merge their tables entry by entry: the greater generation wins, then the greater
//! version, then the greater properties. Nodes that receive changes in different orders therefore
//! converge on the same table, and a node that was unreachable cannot bring back a dropped bucket.
//! Updates merge per property, also across a clear (see [`PropertyUpdates`]).
//!
//! An explicit creation chooses a greater generation or version than an automatic one, so it wins
//! the merge.
//!
//! If entries merged as a whole, an update that reached only a minority could undo an acknowledged
//! update of another property. Ordering explicit entries first could make the current generation
//! lower than a superseded one, but sessions and purges rely on increasing generations.

mod consistency;
mod parse;
mod restore;
mod superseded;
mod table;
mod updates;

use bytes::Bytes;
use quorate_ring::{DEFAULT_REPLICAS, Keyspace, LayoutError};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::codec;
use crate::expiry::format_ttl;
use crate::ids::BucketId;
use crate::quorum::Quorum;

pub use consistency::Consistency;
pub use restore::{RestorePhase, RestoreSource, RestoreState};
pub use superseded::SupersededGenerations;
pub use table::{
    BucketDescription, PROPERTIES, Properties, PropertyChanges, PropertyUpdates,
    unset_property_text,
};
pub use updates::UpdateStamp;

/// The maximum number of entries in the bucket table. Every node holds the table in memory and
/// sends it to nodes that reconnect. Ten thousand entries take about two megabytes.
pub const BUCKETS_MAX: usize = 10_000;
/// The maximum number of bucket table entries for one credential that is limited to certain buckets
/// (see [`Principal::buckets`](crate::Principal::buckets)). It keeps one client from filling the
/// table.
pub const LIMITED_BUCKETS_MAX: usize = BUCKETS_MAX / 10;
/// The name prefix of the buckets that are reserved for the cluster's own data.
pub const RESERVED_PREFIX: &str = "quorate.";
/// The bucket that stores staged layout changes and credentials. It is the only reserved bucket in
/// use.
pub const CLUSTER_BUCKET: &str = "quorate.cluster";
/// The maximum number of regions in a bucket's properties.
pub const REGIONS_MAX: usize = 64;
/// The highest value of `max_siblings`. A context contains a dot for every sibling in a response,
/// and must fit into an HTTP header.
pub const SIBLINGS_SETTING_MAX: u32 = 128;

/// The maximum length of a `group_by` separator, in bytes.
pub const GROUP_BY_BYTES_MAX: usize = 16;

/// Whether a bucket name matches a pattern, which is either an exact name or a prefix followed by
/// `*`.
#[must_use]
pub fn matches_bucket_pattern(pattern: &str, bucket: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => bucket.starts_with(prefix),
        None => bucket == pattern,
    }
}

/// Whether this is the bucket name of a Redis database, such as `redis-0`.
#[must_use]
pub fn is_redis_database(bucket: &str) -> bool {
    let number = bucket.strip_prefix("redis-");
    number.is_some_and(|number| number.parse::<u16>().is_ok())
}

/// The data type of a bucket's values. Immutable within a bucket generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum BucketKind {
    /// Bytes. Concurrent writes are kept as siblings.
    #[default]
    MultiValue,
    /// Bytes. The last write wins, by the clocks of the coordinators.
    Lww,
    /// An integer counter.
    Counter,
    /// A set of strings.
    Set,
    /// A map of fields. Each field is a counter, a set, a map, a flag or a register.
    Map,
    /// The values of Redis clients: strings, hashes, sets, sorted sets and lists.
    Redis,
}

impl BucketKind {
    /// All bucket kinds.
    pub const ALL: [BucketKind; 6] = [
        BucketKind::MultiValue,
        BucketKind::Lww,
        BucketKind::Counter,
        BucketKind::Set,
        BucketKind::Map,
        BucketKind::Redis,
    ];

    /// Returns the user-facing name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            BucketKind::MultiValue => "multi-value",
            BucketKind::Lww => "lww",
            BucketKind::Counter => "counter",
            BucketKind::Set => "set",
            BucketKind::Map => "map",
            BucketKind::Redis => "redis",
        }
    }

    /// Returns the label for the hash that selects a bucket's generation. Bucket ids depend on the
    /// labels, so they must never change.
    #[must_use]
    pub fn hash_label(self) -> &'static str {
        match self {
            BucketKind::MultiValue => "register",
            other => other.name(),
        }
    }

    /// Whether values of this kind are CRDTs, which clients update with operations instead of puts.
    #[must_use]
    pub fn is_crdt(self) -> bool {
        matches!(
            self,
            BucketKind::Counter | BucketKind::Set | BucketKind::Map | BucketKind::Redis
        )
    }
}

impl std::str::FromStr for BucketKind {
    type Err = String;

    /// Parses a user-facing name.
    fn from_str(text: &str) -> Result<Self, String> {
        let known = BucketKind::ALL.into_iter().find(|kind| kind.name() == text);
        known.ok_or_else(|| {
            let names = BucketKind::ALL.map(BucketKind::name).join(", ");
            format!("invalid bucket kind '{text}': expected one of {names}")
        })
    }
}

impl std::fmt::Display for BucketKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

impl Properties {
    /// The keyspace of the bucket. `default_n` applies if the bucket has no `n`.
    ///
    /// # Errors
    /// As [`Keyspace::new`].
    pub fn keyspace(&self, default_n: u8) -> Result<Keyspace, LayoutError> {
        let mut keyspace = Keyspace::new(self.n.unwrap_or(default_n), self.regions.clone())?
            .named(self.keyspace_name.as_deref())?;
        keyspace.is_linearizable = self.consistency.is_linearizable();
        keyspace.salt = self.keyspace_salt;
        Ok(keyspace)
    }

    /// The default quorums of the bucket, each with the name of its property.
    #[must_use]
    pub fn quorums(&self) -> [(&'static str, Option<Quorum>); 5] {
        [
            ("r", self.r),
            ("w", self.w),
            ("pr", self.pr),
            ("pw", self.pw),
            ("dw", self.dw),
        ]
    }
}

/// One entry of the bucket table.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BucketEntry {
    /// The bucket's generation, starting at 0. Dropping the bucket increases it, and creating the
    /// bucket may do so too. The greater generation wins a merge. It is part of every record's key
    /// (rule R11).
    pub generation: u32,
    /// The number of changes to this generation, starting with the bucket's creation or first
    /// write. 0 for the initial entry of a generation.
    pub version: u64,
    /// The properties at creation; see [`BucketEntry::current_properties`]. `None` if no client
    /// has created the bucket since its last drop, so that it has the defaults.
    pub properties: Option<Properties>,
    /// The number of [clears](BucketAction::Clear) since the creation. Each adds 1 to the
    /// generation, so the bucket was created in generation `generation - clears`.
    pub clears: u32,
    /// The bucket's name. This field must be declared after those above, because a merge picks the
    /// greater entry by the derived `Ord`.
    pub name: String,
    /// The earlier generations that nodes retain. `None` if all of them were dropped.
    pub superseded: Option<SupersededGenerations>,
    /// Whether a client has ever created a bucket of this name explicitly. The flag survives drops
    /// and merges, and disables automatic creation. An entry that has properties but not this flag
    /// is an automatically created Redis database.
    pub is_explicit: bool,
    /// The updates of `properties` since the creation.
    pub updates: PropertyUpdates,
    /// The restore that began this generation, if any. Requires feature level 2.
    pub restore: Option<Box<RestoreState>>,
}

impl BucketEntry {
    /// The entry of a bucket that was never created or dropped.
    #[must_use]
    pub fn implicit(name: &str) -> Self {
        BucketEntry {
            generation: 0,
            version: 0,
            properties: None,
            clears: 0,
            name: name.to_owned(),
            superseded: None,
            is_explicit: false,
            updates: PropertyUpdates::default(),
            restore: None,
        }
    }

    /// Returns the [initial properties](BucketEntry::properties) with all updates applied.
    #[must_use]
    pub fn current_properties(&self) -> Option<Properties> {
        let mut current = self.properties.clone()?;
        self.updates.apply_to(&mut current);
        Some(current)
    }

    /// Whether a client has created the bucket explicitly, and has not dropped it since.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.is_explicit && self.properties.is_some()
    }

    /// Whether a client has created this generation of the bucket, or has written to it.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.version > 0 || self.properties.is_some()
    }

    /// The keyspace of this generation. `default_n` is the initial `n` of the `default` keyspace.
    ///
    /// # Errors
    /// As [`Keyspace::new`].
    pub fn keyspace(&self, default_n: u8) -> Result<Keyspace, LayoutError> {
        match &self.properties {
            _ if self.name == CLUSTER_BUCKET => Keyspace::system_keyspace(default_n),
            Some(properties) => properties.keyspace(default_n),
            None => Keyspace::new(default_n, None),
        }
    }

    /// The id of this generation of the bucket.
    #[must_use]
    pub fn id(&self) -> BucketId {
        BucketId::new(&self.name, self.generation)
    }

    /// Returns the storage encoding.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }

    /// Decodes an entry.
    ///
    /// # Errors
    /// Returns an error message if the bytes are not a valid entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|e| format!("invalid bucket table entry: {e}"))
    }
}

impl PropertyChanges {
    /// Whether no property is given.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let empty = PropertyChanges {
            skip_unreachable_regions: self.skip_unreachable_regions,
            ..PropertyChanges::default()
        };
        *self == empty
    }
}

impl BucketDescription {
    /// Whether the bucket's keys can have siblings.
    #[must_use]
    pub fn has_siblings(&self) -> bool {
        self.kind == BucketKind::MultiValue.name() && !self.consistency.is_linearizable()
    }

    /// Whether the bucket was created explicitly, or automatically as a Redis database.
    #[must_use]
    pub fn has_fixed_kind(&self) -> bool {
        self.created || self.kind != BucketKind::default().name()
    }

    /// Whether the bucket was created or written to since its last drop, or is a superseded
    /// generation. If not, this description holds the defaults that a first write would get.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.has_fixed_kind()
            || self.version > 0
            || SupersededGenerations::parse_name(&self.name).is_some()
    }

    /// Whether a backup or export must include the bucket's properties. This is true even for an
    /// implicitly created bucket if the replication of the `default` keyspace was changed.
    #[must_use]
    pub fn has_own_properties(&self) -> bool {
        self.has_fixed_kind() || self.regions.is_some() || self.n != DEFAULT_REPLICAS
    }
}

/// A bucket as a JSON document. Numeric quorums are numbers, and named quorums are strings.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Bucket))]
pub struct BucketDocument<'a> {
    /// The bucket name.
    name: &'a str,
    /// Whether the bucket was created explicitly. An implicitly created bucket has the default
    /// properties, except for the kind of a Redis database.
    created: bool,
    /// The bucket generation, starting at 0. Increases when the bucket is dropped, and may increase
    /// when the bucket is created.
    generation: u32,
    /// The number of changes to this generation, including its first use.
    version: u64,
    /// The data type of the bucket's values.
    #[cfg_attr(feature = "openapi", schema(value_type = BucketKind))]
    kind: &'a str,
    /// The consistency model.
    consistency: Consistency,
    /// The key group separator. Absent if the bucket has no groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    group_by: Option<&'a str>,
    /// The keyspace name. All buckets in a keyspace share `n`, regions and home.
    keyspace: &'a str,
    /// The replication factor per region.
    n: u8,
    /// The regions with replicas. Absent if replicated to all regions.
    #[serde(skip_serializing_if = "Option::is_none")]
    regions: Option<&'a [String]>,
    /// The home region, which hosts the write owners. Absent if the bucket has no replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    home: Option<&'a str>,
    /// The number of replicas that must respond to a read.
    #[cfg_attr(feature = "openapi", schema(value_type = Quorum))]
    r: JsonQuorum<'a>,
    /// The number of replicas that must accept a write.
    #[cfg_attr(feature = "openapi", schema(value_type = Quorum))]
    w: JsonQuorum<'a>,
    /// The minimum number of primaries in the read quorum.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::OptionalQuorum))]
    pr: JsonQuorum<'a>,
    /// The minimum number of primaries in the write quorum.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::OptionalQuorum))]
    pw: JsonQuorum<'a>,
    /// The number of replicas that must have synced a write to disk.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::OptionalQuorum))]
    dw: JsonQuorum<'a>,
    /// The default TTL. Absent if values never expire by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<String>,
    /// The maximum number of siblings that a key may have after a put. Only eventually consistent
    /// multi-value buckets have siblings.
    #[serde(skip_serializing_if = "Option::is_none")]
    max_siblings: Option<u32>,
    /// Whether fallbacks may replace unreachable primaries (sloppy quorum).
    sloppy: bool,
    /// Whether write conditions are enforced per region instead of cluster-wide.
    local_conditions: bool,
    /// Whether `MULTI` and `RENAME` may span hash tags, although that is not atomic. Only Redis
    /// databases have this property.
    #[serde(skip_serializing_if = "Option::is_none")]
    non_atomic_multi: Option<bool>,
    /// `true` while the bucket is closed to clients, because its restore from a backup is
    /// incomplete. Absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    closed: Option<bool>,
}

#[derive(Debug)]
struct JsonQuorum<'a>(&'a str);

impl Serialize for JsonQuorum<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.parse::<u8>() {
            Ok(count) => serializer.serialize_u8(count),
            Err(_) => serializer.serialize_str(self.0),
        }
    }
}

impl<'a> From<&'a BucketDescription> for BucketDocument<'a> {
    fn from(bucket: &'a BucketDescription) -> Self {
        // No `..`, so that a new property must be added to the document.
        let BucketDescription {
            name,
            generation,
            version,
            created,
            kind,
            n,
            regions,
            r,
            w,
            pr,
            pw,
            dw,
            max_siblings,
            ttl_ms,
            sloppy,
            local_conditions,
            group_by,
            consistency,
            keyspace,
            keyspace_id: _,
            home,
            accepts_writes: _,
            restore: _,
            non_atomic_multi,
        } = bucket;
        let is_redis = kind == BucketKind::Redis.name();
        BucketDocument {
            name,
            created: *created,
            generation: *generation,
            version: *version,
            kind,
            consistency: *consistency,
            group_by: group_by.as_deref(),
            keyspace,
            n: *n,
            regions: regions.as_deref(),
            home: home.as_deref(),
            r: JsonQuorum(r),
            w: JsonQuorum(w),
            pr: JsonQuorum(pr),
            pw: JsonQuorum(pw),
            dw: JsonQuorum(dw),
            ttl: ttl_ms.map(format_ttl),
            max_siblings: bucket.has_siblings().then_some(*max_siblings),
            sloppy: *sloppy,
            local_conditions: *local_conditions,
            non_atomic_multi: if is_redis { *non_atomic_multi } else { None },
            closed: bucket.is_closed().then_some(true),
        }
    }
}

/// An operation on a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum BucketAction {
    /// Return the bucket's properties, or the defaults if it does not
    /// [exist](BucketDescription::exists).
    Show,
    /// Create the bucket with these properties. Rejected if it was created explicitly before.
    Create(PropertyChanges),
    /// Change these properties. Rejected if the bucket was not created.
    Update(PropertyChanges),
    /// Create the bucket, or change its properties if it exists.
    Set(PropertyChanges),
    /// Drop the bucket and all its data. Its next generation starts empty.
    Drop,
    /// Drop all data of the bucket, and keep its properties. Rejected if the bucket was not
    /// created.
    Clear,
    /// Like `Create`, for a bucket from an export. The cluster may lack some of its regions, but
    /// not all.
    Restore(PropertyChanges),
    /// Create a [Redis database](is_redis_database) automatically, for its first write. It never
    /// overrides an explicit creation. Rejected if the bucket exists, or does not
    /// [accept writes](BucketDescription::accepts_writes).
    AutoCreateDatabase,
    /// Begin a restore in a new generation that is closed to clients. Rejected if the bucket has
    /// keys or is closed. Requires feature level 2.
    Close {
        /// The generation for which `changes` were chosen. Rejected if the bucket has another.
        generation: u32,
        /// The origin of the keys.
        source: Box<RestoreSource>,
        /// The properties. A missing bucket is created as by `Restore`.
        changes: PropertyChanges,
    },
    /// Advance the restore that began `generation`, or confirm its phase with a quorum. Rejected if
    /// the restore is past `phase`, or if the bucket has another generation.
    SetRestorePhase {
        /// The generation that `Close` began.
        generation: u32,
        /// The new phase. All but [`RestorePhase::Closed`] open the bucket.
        phase: RestorePhase,
    },
}

impl BucketAction {
    /// Whether the action recreates a bucket from a backup or an export, whose replication may not
    /// fit this cluster.
    #[must_use]
    pub fn recreates_bucket(&self) -> bool {
        matches!(self, BucketAction::Restore(_) | BucketAction::Close { .. })
    }

    /// Whether the action drops all data of the bucket.
    #[must_use]
    pub fn drops_data(&self) -> bool {
        matches!(self, BucketAction::Drop | BucketAction::Clear)
    }
}

/// A request about one bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BucketRequest {
    /// The bucket's name.
    pub bucket: String,
    /// The action.
    pub action: BucketAction,
}
