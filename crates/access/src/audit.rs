//! The audit log: who has changed the cluster or its buckets.

use quorate_protocol::{BucketAction, RESERVED_PREFIX, Request};

/// Logs what a request changes in the cluster or its buckets. `by` is the name of the client's
/// credential. The log has the target `quorate_audit`, so it can be filtered.
pub fn audit(by: &str, request: &Request) {
    for (action, bucket, key) in changes(request) {
        tracing::info!(
            target: "quorate_audit",
            by,
            action,
            bucket,
            key,
            "an administrative request"
        );
    }
}

type AuditedChange<'a> = (&'static str, Option<&'a str>, Option<&'a str>);

/// What an administrative request does, each with its bucket and its key, if it has these. Empty
/// for all other requests.
fn changes(request: &Request) -> Vec<AuditedChange<'_>> {
    let action = match request {
        Request::Bucket(request) => {
            let action = match request.action {
                BucketAction::Show => return Vec::new(),
                BucketAction::Create(_) | BucketAction::Restore(_) => "create the bucket",
                BucketAction::AutoCreateDatabase => "create the bucket automatically",
                BucketAction::Set(_) | BucketAction::Update(_) => "change the bucket",
                BucketAction::Drop => "drop the bucket",
                BucketAction::Clear => "drop all data of the bucket",
            };
            return vec![(action, Some(&request.bucket), None)];
        }
        Request::Write(write) => {
            let reserved = write.keys.iter();
            let reserved = reserved.filter(|key| key.bucket.starts_with(RESERVED_PREFIX));
            let action = "change the cluster's own data";
            return reserved
                .map(|key| (action, Some(&*key.bucket), Some(&*key.key)))
                .collect();
        }
        Request::Repair(_) => "repair",
        Request::Apply(_) => "apply a layout",
        Request::SetThrottle(_) => "set the bootstrap throttle",
        Request::Get(_)
        | Request::List(_)
        | Request::Notify(_)
        | Request::Describe
        | Request::Buckets
        | Request::Status
        | Request::Layouts => return Vec::new(),
    };
    vec![(action, None, None)]
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{Action, BucketRequest, CLUSTER_BUCKET, Get, KeyWrite, Options, Write};

    use super::*;

    #[test]
    fn changes_of_buckets_and_of_the_cluster_are_administrative() {
        let bucket = |action| {
            let bucket = "b".to_owned();
            Request::Bucket(BucketRequest { bucket, action })
        };
        let delete = |buckets: &[&str]| {
            let delete = |bucket: &&str| KeyWrite::new(*bucket, "k", Action::Delete);
            Request::Write(Write {
                keys: buckets.iter().map(delete).collect(),
                options: Options::default(),
            })
        };
        let get = Request::Get(Get::new(CLUSTER_BUCKET, "k", Options::default()));
        let drop = bucket(BucketAction::Drop);
        assert_eq!(changes(&drop), [("drop the bucket", Some("b"), None)]);
        let of_cluster = (
            "change the cluster's own data",
            Some(CLUSTER_BUCKET),
            Some("k"),
        );
        assert_eq!(changes(&delete(&["b", CLUSTER_BUCKET])), [of_cluster]);
        assert_eq!(changes(&Request::SetThrottle(None)).len(), 1);
        for other in [
            bucket(BucketAction::Show),
            delete(&["b"]),
            get,
            Request::Status,
        ] {
            assert_eq!(changes(&other), [], "{other:?}");
        }
    }
}
