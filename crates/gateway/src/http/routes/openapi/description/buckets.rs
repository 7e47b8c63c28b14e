//! Buckets and their properties.

use quorate_protocol::{BucketDocument, BucketKind, Consistency, OptionalQuorum, Quorum};
use utoipa::ToSchema;

use super::parameters::{BucketConditions, BucketPath, Ttl};
use super::problems;

/// Every bucket that was created or written to.
#[derive(ToSchema)]
struct BucketList {
    /// Sorted by name.
    buckets: Vec<BucketDocument<'static>>,
}

/// The properties to set. All others stay as they are, or have the defaults of the cluster.
#[derive(ToSchema)]
struct BucketProperties {
    /// The data type of its values. Fixed at creation.
    #[schema(required = false)]
    kind: BucketKind,
    /// The consistency model. Fixed at creation.
    #[schema(required = false)]
    consistency: Consistency,
    /// The separator after the group in each key, for example `/`. Empty for no groups. Fixed at
    /// creation.
    #[schema(required = false, max_length = 16)]
    group_by: String,
    /// The name of the keyspace. The first bucket with a name creates that set. Fixed at
    /// creation.
    #[schema(required = false, min_length = 1, max_length = 63)]
    keyspace: String,
    /// The number of replicas in each region. After the creation, only `quorate keyspace alter`
    /// changes it.
    #[schema(required = false, minimum = 1)]
    n: u8,
    /// The regions that have replicas. After the creation, only `quorate keyspace alter` changes
    /// them.
    #[schema(required = false)]
    regions: Vec<String>,
    /// The number of replicas that must respond to a read.
    #[schema(required = false)]
    r: Quorum,
    /// The number of replicas that must accept a write.
    #[schema(required = false)]
    w: Quorum,
    /// The number of primaries that must be among the replicas that respond to a read.
    #[schema(required = false)]
    pr: OptionalQuorum,
    /// The number of primaries that must be among the replicas that accept a write.
    #[schema(required = false)]
    pw: OptionalQuorum,
    /// The number of replicas that must have synced a write to disk.
    #[schema(required = false)]
    dw: OptionalQuorum,
    /// The time to live of values that are put or created without one: a number of seconds, a
    /// duration such as `12h`, or `none`.
    #[schema(required = false)]
    ttl: Ttl,
    /// The maximum number of siblings that a key may have after a put.
    #[schema(required = false, minimum = 1, maximum = 128)]
    max_siblings: u32,
    /// Whether fallbacks may replace unreachable primaries (sloppy quorum).
    #[schema(required = false)]
    sloppy: bool,
    /// Whether conditions hold within a region, and not in the whole cluster.
    #[schema(required = false)]
    local_conditions: bool,
}

/// List the buckets
#[utoipa::path(
    get,
    path = "/v1/buckets",
    responses(
        (
            status = 200,
            description = "Every bucket that was created or written to, by name.",
            body = BucketList,
        ),
        problems::ListBuckets,
    ),
)]
pub(super) fn list_buckets() {}

/// Get the properties of a bucket
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}",
    params(BucketPath),
    responses(
        (status = 200, description = "Its properties.", body = BucketDocument<'static>),
        problems::GetBucket,
    ),
)]
pub(super) fn get_bucket() {}

/// Create a bucket, or change its properties
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}",
    params(BucketPath, BucketConditions),
    request_body = BucketProperties,
    responses(
        (status = 200, description = "Its properties now.", body = BucketDocument<'static>),
        problems::PutBucket,
    ),
)]
pub(super) fn put_bucket() {}

/// Drop a bucket
///
/// This deletes the bucket and everything in it.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}",
    params(
        BucketPath,
        ("confirm" = String, Query, description = "The bucket's name again."),
    ),
    responses(
        (status = 204, description = "The bucket is dropped."),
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
