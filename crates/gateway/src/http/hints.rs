//! Error hints in terms of HTTP routes and headers.

use quorate_protocol::{BucketKind, BucketMismatch, BucketRequirement, MissingResource, Rejection};

/// The hint for a rejected request.
pub(super) fn rejection_hint(rejection: &Rejection) -> Option<String> {
    Some(match rejection {
        Rejection::BucketMismatch(mismatch) => bucket_mismatch_hint(mismatch),
        Rejection::NotFound(MissingResource::Bucket(name, _)) => {
            format!("create the bucket with PUT /v1/buckets/{name}")
        }
        Rejection::TooManySiblings { .. } | Rejection::SiblingsTooLarge { .. } => {
            "GET the key and PUT a merged value with the returned Quorate-Context".to_owned()
        }
        other => other.default_hint()?.to_owned(),
    })
}

fn bucket_mismatch_hint(mismatch: &BucketMismatch) -> String {
    let path = format!("/v1/buckets/{}", mismatch.bucket);
    let properties = match mismatch.required {
        BucketRequirement::Kind(kind) => format!(r#"{{"kind": "{kind}"}}"#),
        BucketRequirement::Locks => r#"{"consistency": "linearizable"}"#.to_owned(),
    };
    match (mismatch.actual, mismatch.required) {
        (None, _) => format!("create the bucket with PUT {path} and the body {properties}"),
        (Some(BucketKind::MultiValue | BucketKind::Lww), _) | (_, BucketRequirement::Locks) => {
            format!("use a bucket with the properties {properties}")
        }
        (Some(BucketKind::Redis), _) => "use a Redis client".to_owned(),
        (Some(kind), _) => format!("use the {kind} operations at {path}/crdt/KEY"),
    }
}
