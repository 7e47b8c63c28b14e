//! The table of bucket properties, from which their wire structs, parsing and updates are
//! generated.

use quorate_ring::{KeyspaceId, MAX_REPLICATION_FACTOR, is_user_keyspace_name};
use serde::{Deserialize, Serialize};

use super::updates::{Register, UpdateStamp, assign, assign_ttl, mutable_properties};
use super::{BucketKind, Consistency, RestoreState, SIBLINGS_SETTING_MAX, parse};
#[cfg(test)]
use crate::arbitrary::*;
use crate::expiry::{ExpirySpec, format_ttl};
use crate::quorum::Quorum;

/// Defines [`PropertyChanges`], [`Properties`], [`BucketDescription`] and [`PropertyUpdates`].
///
/// A row has the property's name, its type in a request, and a parser from [`parse`]. Then follow:
///
/// - `stored`: its field in [`Properties`].
/// - `described`: its field in [`BucketDescription`].
/// - `mutable`: the function that converts a requested value to the stored one. A property without
///   it is fixed at creation.
/// - `unset`: the result of [`unset_property_text`], if it is not `none`.
///
/// `other_fields` adds fields that are not properties, at that position in each struct.
macro_rules! properties {
    ($(
        $(#[$attribute:meta])*
        $name:ident: $requested_type:ty = $parse:ident $(($($argument:expr),*))?,
        stored $stored:ident: $stored_type:ty,
        described $described:ident: $described_type:ty
        $(, mutable($assign:ident))?
        $(, unset $unset:literal)?;
        $([other_fields
            PropertyChanges { $($other_requested:tt)* }
            Properties { $($other_stored:tt)* }
            BucketDescription { $($other_described:tt)* }
        ])?
    )*) => {
        const PROPERTY_COUNT: usize = [$(stringify!($name)),*].len();

        /// Requested changes to a bucket's properties. `None` leaves a property unchanged. For an
        /// existing bucket, a fixed property must match its current value.
        #[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        #[cfg_attr(test, derive(Arbitrary))]
        pub struct PropertyChanges {
            $($(#[$attribute])* pub $name: Option<$requested_type>, $($($other_requested)*)?)*
        }

        /// The stored properties of a bucket. `None` means the cluster's default.
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
        #[cfg_attr(test, derive(Arbitrary))]
        pub struct Properties {
            $($(#[$attribute])* pub $stored: $stored_type, $($($other_stored)*)?)*
        }

        /// A bucket as clients see it: its properties with the defaults filled in. The kind and the
        /// quorums are strings, so that clients can describe values that later versions add.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        #[cfg_attr(test, derive(Arbitrary))]
        pub struct BucketDescription {
            /// The bucket name.
            pub name: String,
            /// The bucket's generation, starting at 0. Dropping the bucket increases it, and
            /// creating the bucket may do so too.
            pub generation: u32,
            /// The number of changes to this generation, including its first use.
            pub version: u64,
            /// Whether a client created the bucket explicitly. If not, the bucket has the default
            /// properties, except for the kind of a Redis database.
            pub created: bool,
            $($(#[$attribute])* pub $described: $described_type, $($($other_described)*)?)*
        }

        impl PropertyChanges {
            /// Sets the property `name` from user input: a number, a quorum, a comma-separated list
            /// of regions, or a duration.
            ///
            /// # Errors
            /// Returns an error message if the property is unknown or the value is invalid.
            pub fn set(&mut self, name: &str, text: &str) -> Result<(), String> {
                match name {
                    $(stringify!($name) => {
                        self.$name = Some(parse::$parse(name, text $($(, $argument)*)?)?);
                    })*
                    _ => return Err(parse::unknown_property(name)),
                }
                Ok(())
            }
        }

        /// Returns the implied value of a property that [`BucketDescription::properties`] omits.
        #[must_use]
        pub fn unset_property_text(name: &str) -> &'static str {
            match name {
                $($(stringify!($name) => $unset,)?)*
                _ => "none",
            }
        }

        mutable_properties! { $($($stored: $stored_type = $assign($name);)?)* }
    };
}

// The row order is the wire format. Append a new row at the end, after `other_fields`. Its stored
// and described types must be `Option`s, because older rows and messages lack the field.
properties! {
    /// The data type of the bucket's values. Fixed at creation.
    kind: BucketKind = from_str, stored kind: BucketKind, described kind: String;

    /// The replication factor per region. The stored value is the keyspace's initial one.
    n: u8 = number(1, MAX_REPLICATION_FACTOR), stored n: Option<u8>, described n: u8;

    /// The regions that have replicas. The stored value is the keyspace's initial one. In a
    /// description, `None` means all.
    #[cfg_attr(test, proptest(strategy = "maybe(few())"))]
    regions: Vec<String> = list, stored regions: Option<Vec<String>>,
        described regions: Option<Vec<String>>, unset "all";

    /// The number of replicas that must respond to a read.
    r: Quorum = quorum, stored r: Option<Quorum>, described r: String, mutable(assign);

    /// The number of replicas that must accept a write.
    w: Quorum = quorum, stored w: Option<Quorum>, described w: String, mutable(assign);

    /// The minimum number of primaries in the read quorum.
    pr: Quorum = quorum, stored pr: Option<Quorum>, described pr: String, mutable(assign);

    /// The minimum number of primaries in the write quorum.
    pw: Quorum = quorum, stored pw: Option<Quorum>, described pw: String, mutable(assign);

    /// The number of replicas that must have synced a write to disk.
    dw: Quorum = quorum, stored dw: Option<Quorum>, described dw: String, mutable(assign);

    /// The maximum number of siblings that a key may have after a put.
    max_siblings: u32 = number(1, SIBLINGS_SETTING_MAX), stored max_siblings: Option<u32>,
        described max_siblings: u32, mutable(assign);

    /// The time to live of values whose put does not set one. A change applies to subsequent puts.
    /// [`ExpirySpec::Unlimited`] removes the TTL, and values never expire if `ttl_ms` is `None`.
    ttl: ExpirySpec = ttl, stored ttl_ms: Option<u64>, described ttl_ms: Option<u64>,
        mutable(assign_ttl);

    /// Whether fallbacks may replace unreachable primaries (sloppy quorum).
    sloppy: bool = flag, stored sloppy: Option<bool>, described sloppy: bool, mutable(assign);

    /// Whether conditional writes are serialized per region instead of cluster-wide. The first
    /// replica in each region then checks conditions, so no request waits for another region. Of
    /// several writes with the same condition, one can succeed per region.
    local_conditions: bool = flag, stored local_conditions: bool, described local_conditions: bool,
        mutable(assign), unset "false";

    /// The key group separator. A bucket without groups has `None`, which a request expresses as an
    /// empty string. Fixed at creation.
    group_by: String = separator, stored group_by: Option<String>,
        described group_by: Option<String>;

    /// The consistency model. Fixed at creation.
    consistency: Consistency = from_str, stored consistency: Consistency,
        described consistency: Consistency, unset "eventual";

    /// The keyspace name, which is stored only if the client specified one. The first bucket that
    /// uses a name creates that keyspace. A description has the keyspace's `n`, `regions` and
    /// `home` from the latest layout. Fixed at creation.
    keyspace: String = from_str, stored keyspace_name: Option<String>, described keyspace: String;

    [other_fields
        PropertyChanges {
            /// Whether an update may be acknowledged while regions are unreachable, at the risk
            /// that a concurrent change in those regions undoes it. This request option is not
            /// stored. After a bucket's first generation, it applies only to an update that sets
            /// nothing but `local_conditions`.
            pub skip_unreachable_regions: bool,
        }
        Properties {
            /// A salt that distinguishes the bucket's keyspace from older ones that had the same
            /// initial properties but whose replication has since changed. Fixed at creation.
            pub keyspace_salt: u16,
        }
        BucketDescription {
            /// The keyspace id.
            #[cfg_attr(test, proptest(strategy = "keyspace()"))]
            pub keyspace_id: KeyspaceId,
            /// The home region, which hosts the write owners. `None` if the bucket has no replicas.
            pub home: Option<String>,
            /// Whether the bucket accepts writes. If not, writes fail with "bucket not found" until
            /// a client creates it explicitly.
            pub accepts_writes: bool,
            /// The restore that began this generation, if any.
            pub restore: Option<Box<RestoreState>>,
        }
    ]

    /// Whether a Redis database accepts `MULTI` and `RENAME` across hash tags, which are not
    /// atomic. In a description, `None` means feature level 1, which always accepts them.
    non_atomic_multi: bool = flag, stored non_atomic_multi: Option<bool>,
        described non_atomic_multi: Option<bool>, mutable(assign), unset "false";
}

/// The names of all bucket properties, in the order in which tables and messages list them.
pub const PROPERTIES: [&str; PROPERTY_COUNT] = [
    "kind",
    "consistency",
    "group_by",
    "keyspace",
    "n",
    "regions",
    "r",
    "w",
    "pr",
    "pw",
    "dw",
    "ttl",
    "max_siblings",
    "sloppy",
    "local_conditions",
    "non_atomic_multi",
];

impl BucketDescription {
    /// Returns the properties by name, in the form that [`PropertyChanges::set`] parses. Unset
    /// properties are omitted.
    ///
    /// A newly added property must also be omitted when unset, because backups and exports contain
    /// this list, and older releases reject unknown names.
    #[must_use]
    pub fn properties(&self) -> Vec<(&'static str, String)> {
        fn text_if(is_set: bool, value: impl ToString) -> Option<String> {
            is_set.then(|| value.to_string())
        }
        let is_linearizable = self.consistency.is_linearizable();
        let has_user_keyspace = is_user_keyspace_name(&self.keyspace);
        // The cluster's default may exceed the highest `max_siblings` that a bucket may set.
        let max_siblings = self.max_siblings.min(SIBLINGS_SETTING_MAX);
        let all: [_; PROPERTY_COUNT] = [
            ("kind", Some(self.kind.clone())),
            ("n", Some(self.n.to_string())),
            ("consistency", text_if(is_linearizable, self.consistency)),
            ("group_by", self.group_by.clone()),
            ("keyspace", text_if(has_user_keyspace, &self.keyspace)),
            ("regions", self.regions.as_ref().map(|all| all.join(","))),
            ("r", Some(self.r.clone())),
            ("w", Some(self.w.clone())),
            ("pr", Some(self.pr.clone())),
            ("pw", Some(self.pw.clone())),
            ("dw", Some(self.dw.clone())),
            ("ttl", self.ttl_ms.map(format_ttl)),
            ("max_siblings", text_if(self.has_siblings(), max_siblings)),
            ("sloppy", Some(self.sloppy.to_string())),
            ("local_conditions", text_if(self.local_conditions, true)),
            (
                "non_atomic_multi",
                text_if(self.non_atomic_multi == Some(true), true),
            ),
        ];
        all.into_iter()
            .filter_map(|(name, text)| Some((name, text?)))
            .collect()
    }
}
