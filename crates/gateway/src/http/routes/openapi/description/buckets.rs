//! Buckets and their properties.

use quorate_protocol::{BucketDocument, BucketKind, Consistency, OptionalQuorum, Quorum};
use utoipa::ToSchema;

use super::parameters::{BucketConditions, BucketPath, Ttl};
use super::problems;

/// All explicitly or implicitly created buckets.
#[derive(ToSchema)]
struct BucketList {
    /// Sorted by name.
    buckets: Vec<BucketDocument<'static>>,
}

/// Properties to set. Omitted properties keep their current values or use cluster defaults.
#[derive(ToSchema)]
struct BucketProperties {
    /// Value data type. Fixed at creation.
    #[schema(required = false)]
    kind: BucketKind,
    /// The consistency model. Fixed at creation.
    #[schema(required = false)]
    consistency: Consistency,
    /// Separator that ends the group prefix of a key, such as `/`. Empty disables key groups. Fixed
    /// at creation.
    #[schema(required = false, max_length = 16)]
    group_by: String,
    /// Keyspace name. The keyspace is created on first use. Fixed at creation.
    #[schema(required = false, min_length = 1, max_length = 63)]
    keyspace: String,
    /// Replication factor per region. Use `quorate keyspace alter` to change it after creation.
    #[schema(required = false, minimum = 1)]
    n: u8,
    /// Regions that store replicas. Use `quorate keyspace alter` to change them after creation.
    #[schema(required = false)]
    regions: Vec<String>,
    /// The number of replicas that must respond to a read.
    #[schema(required = false)]
    r: Quorum,
    /// The number of replicas that must accept a write.
    #[schema(required = false)]
    w: Quorum,
    /// Minimum number of primaries in the read quorum.
    #[schema(required = false)]
    pr: OptionalQuorum,
    /// Minimum number of primaries in the write quorum.
    #[schema(required = false)]
    pw: OptionalQuorum,
    /// The number of replicas that must have synced a write to disk.
    #[schema(required = false)]
    dw: OptionalQuorum,
    /// Default time to live: a number of seconds, a duration such as `12h`, or `none`.
    #[schema(required = false)]
    ttl: Ttl,
    /// The maximum number of siblings that a key may have after a put.
    #[schema(required = false, minimum = 1, maximum = 128)]
    max_siblings: u32,
    /// Whether fallbacks may replace unreachable primaries (sloppy quorum).
    #[schema(required = false)]
    sloppy: bool,
    /// Whether write conditions are enforced per region instead of cluster-wide.
    #[schema(required = false)]
    local_conditions: bool,
    /// Whether a Redis database accepts `MULTI` and `RENAME` across hash tags, without atomicity.
    #[schema(required = false)]
    non_atomic_multi: bool,
}

/// List buckets
#[utoipa::path(
    get,
    path = "/v1/buckets",
    responses(
        (
            status = 200,
            description = "All buckets, including auto-created ones, sorted by name.",
            body = BucketList,
        ),
        problems::ListBuckets,
    ),
)]
pub(super) fn list_buckets() {}

/// Get bucket properties
///
/// Status `404` means that the bucket was not created or written to since its last drop.
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}",
    params(BucketPath),
    responses(
        (status = 200, description = "The bucket properties.", body = BucketDocument<'static>),
        problems::GetBucket,
    ),
)]
pub(super) fn get_bucket() {}

/// Create or update a bucket
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}",
    params(
        BucketPath,
        BucketConditions,
        (
            "skip_unreachable_regions" = Option<bool>,
            Query,
            description = "Update the bucket even if other regions are unreachable. A concurrent \
                change there can undo the update. Applies only to buckets of generation 0.",
        ),
    ),
    request_body = BucketProperties,
    responses(
        (status = 200, description = "The updated bucket.", body = BucketDocument<'static>),
        problems::PutBucket,
    ),
)]
pub(super) fn put_bucket() {}

/// Drop a bucket
///
/// Deletes the bucket and all its data.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}",
    params(
        BucketPath,
        ("confirm" = String, Query, description = "Bucket name, repeated to confirm deletion."),
    ),
    responses(
        (status = 204, description = "Bucket dropped."),
        problems::DropBucket,
    ),
)]
pub(super) fn drop_bucket() {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_protocol::PROPERTIES;
    use utoipa::PartialSchema as _;
    use utoipa::openapi::{RefOr, Schema};

    use super::*;

    #[test]
    fn every_property_is_described() {
        let RefOr::T(Schema::Object(described)) = BucketProperties::schema() else {
            panic!("the properties are no object");
        };
        let described: BTreeSet<&str> = described.properties.keys().map(String::as_str).collect();
        assert_eq!(described, BTreeSet::from(PROPERTIES));
    }
}
