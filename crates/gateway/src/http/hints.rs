//! Error hints in terms of HTTP routes and headers.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_protocol::{BucketKind, BucketMismatch, BucketRequirement, MissingResource, Rejection};

/// The characters of a bucket name that must be escaped in a path, or quoted in a shell.
const SPECIAL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The hint for a rejected request.
pub(super) fn rejection_hint(rejection: &Rejection) -> Option<String> {
    Some(match rejection {
        Rejection::BucketMismatch(mismatch) => bucket_mismatch_hint(mismatch),
        Rejection::NotFound(MissingResource::Bucket(name, _)) => missing_bucket_hint(name),
        Rejection::TooManySiblings { .. } | Rejection::SiblingsTooLarge { .. } => {
            "GET the key and PUT a merged value with the returned Quorate-Context".to_owned()
        }
        other => other.default_hint()?.to_owned(),
    })
}

fn bucket_path(name: &str) -> String {
    format!("/v1/buckets/{}", utf8_percent_encode(name, SPECIAL))
}

/// Names the CLI command only if it can be pasted without quoting.
fn missing_bucket_hint(name: &str) -> String {
    let hint = format!("create the bucket with PUT {}", bucket_path(name));
    if name.starts_with('-') || utf8_percent_encode(name, SPECIAL).to_string() != name {
        return hint;
    }
    format!("{hint} or `quorate bucket create {name}`")
}

fn bucket_mismatch_hint(mismatch: &BucketMismatch) -> String {
    let path = bucket_path(&mismatch.bucket);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_name_stays_text_in_the_hint() {
        assert_eq!(
            missing_bucket_hint("t$(id)/a"),
            "create the bucket with PUT /v1/buckets/t%24%28id%29%2Fa"
        );
    }
}
