//! Describes requests for the audit log. Client keys and values are never included.

use std::fmt::Display;

use quorate_protocol::{
    Action, ApplyLayoutRequest, BucketAction, CLUSTER_BUCKET, KeyWrite, PropertyChanges,
    RESERVED_PREFIX, Request, RestorePhase,
};
use serde_json::{Value as Json, json};

use super::bounded;
use crate::ACCESS_KEY;
use crate::table::{AccessTable, Credential};

/// The operation that an audit log line records.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) action: &'static str,
    pub(super) resource: Option<String>,
    pub(super) detail: Option<String>,
}

/// Whether a request changes the cluster or a bucket.
#[inline]
pub(super) fn is_administrative(request: &Request) -> bool {
    match request {
        Request::Write(_) => reserved_bucket_writes(request).next().is_some(),
        Request::Bucket(request) => !matches!(request.action, BucketAction::Show),
        Request::Repair(_) | Request::Apply(_) | Request::SetThrottle(_) | Request::Revoke(_) => {
            true
        }
        Request::Erase(erase) => erase.restart,
        Request::Get(_)
        | Request::List(_)
        | Request::Notify(_)
        | Request::Describe
        | Request::Buckets
        | Request::Status
        | Request::Revocations
        | Request::Top(_)
        | Request::Layouts => false,
    }
}

/// Returns the request's writes to reserved (cluster metadata) buckets.
fn reserved_bucket_writes(request: &Request) -> impl Iterator<Item = &KeyWrite> {
    let keys: &[KeyWrite] = match request {
        Request::Write(write) => &write.keys,
        _ => &[],
    };
    keys.iter()
        .filter(|key| key.bucket.starts_with(RESERVED_PREFIX))
}

impl Operation {
    pub(super) fn new(action: &'static str) -> Self {
        Operation {
            action,
            resource: None,
            detail: None,
        }
    }

    fn with_resource(mut self, resource: impl Display) -> Self {
        self.resource = Some(bounded(resource));
        self
    }

    /// Sets the detail field to the non-null members of a JSON object.
    fn with_detail(mut self, mut detail: Json) -> Self {
        if let Json::Object(members) = &mut detail {
            members.retain(|_, value| !value.is_null());
        }
        self.detail = Some(bounded(detail));
        self
    }

    /// Sets the detail field to the changed properties, plus `skip_unreachable_regions` if true.
    fn with_changes(self, changes: &PropertyChanges) -> Self {
        let mut detail = json!(changes);
        if !changes.skip_unreachable_regions {
            detail["skip_unreachable_regions"] = Json::Null;
        }
        self.with_detail(detail)
    }

    /// All operations of an administrative request.
    pub(super) fn all_from_request(request: &Request) -> Vec<Self> {
        match request {
            Request::Write(_) => reserved_bucket_writes(request)
                .map(Self::from_metadata_write)
                .collect(),
            _ => vec![Self::from_request(request)],
        }
    }

    /// The first operation of any request.
    pub(super) fn from_request(request: &Request) -> Self {
        match request {
            Request::Bucket(request) => {
                Self::from_bucket_action(&request.action).with_resource(&request.bucket)
            }
            Request::Repair(repair) => {
                Self::new("partition.repair").with_resource(repair.partition)
            }
            Request::Erase(erase) => {
                Self::new("node.erase").with_detail(json!({ "step": erase.step }))
            }
            Request::Apply(layout) => Self::from_layout(layout),
            Request::SetThrottle(rate) => {
                Self::new("throttle.set").with_detail(json!({ "bytes_per_second": rate }))
            }
            Request::Revoke(revocations) => {
                Self::new("certificate.revoke").with_resource(revocations)
            }
            Request::Write(write) => {
                match (reserved_bucket_writes(request).next(), write.keys.first()) {
                    (Some(key), _) => Self::from_metadata_write(key),
                    (None, Some(key)) => Self::new("write").with_resource(&key.bucket),
                    (None, None) => Self::new("write"),
                }
            }
            _ => Operation {
                resource: request.buckets().next().map(bounded),
                ..Self::new(request.name())
            },
        }
    }

    fn from_bucket_action(action: &BucketAction) -> Self {
        match action {
            BucketAction::Show => Self::new("bucket.show"),
            BucketAction::Create(changes) => Self::new("bucket.create").with_changes(changes),
            BucketAction::Restore(changes) => Self::new("bucket.restore").with_changes(changes),
            BucketAction::Set(changes) => Self::new("bucket.set").with_changes(changes),
            BucketAction::Update(changes) => Self::new("bucket.update").with_changes(changes),
            BucketAction::AutoCreateDatabase => Self::new("bucket.create"),
            BucketAction::Close { changes, .. } => Self::new("bucket.close").with_changes(changes),
            BucketAction::SetRestorePhase { phase, .. } => Self::new(match phase {
                RestorePhase::Closed => "bucket.close",
                RestorePhase::Abandoned | RestorePhase::Complete => "bucket.open",
            }),
            BucketAction::Drop => Self::new("bucket.drop"),
            BucketAction::Clear => Self::new("bucket.clear"),
        }
    }

    fn from_layout(layout: &ApplyLayoutRequest) -> Self {
        let detail = json!({
            "accept_loss": layout.accept_loss,
            "alterations": layout.alterations.len(),
            "dead": layout.dead,
            "feature_level": layout.feature_level,
            "override_buckets": layout.override_buckets,
            // JSON members are sorted by name, so this list comes last and is the first to be
            // truncated in a long log field.
            "target_nodes": layout.nodes.iter().map(|node| &node.name).collect::<Vec<_>>(),
        });
        Self::new("layout.apply")
            .with_resource(layout.version)
            .with_detail(detail)
    }

    fn from_metadata_write(key: &KeyWrite) -> Self {
        let action = match key.action {
            Action::Delete => "metadata.delete",
            _ => "metadata.write",
        };
        Self::new(action).with_resource(format_args!("{}/{}", key.bucket, key.key))
    }

    fn from_credential(action: &'static str, credential: &Credential) -> Self {
        let Credential {
            kind,
            grant,
            expires_s,
            ..
        } = credential;
        // The bucket list comes last in the log field, so that truncating a long list does not cut
        // off the roles.
        let detail = json!({
            "expires_s": expires_s,
            "kind": kind,
            "roles": grant.roles,
            "scope": (!grant.buckets.is_empty()).then_some(&grant.buckets),
        });
        Self::new(action)
            .with_resource(&credential.name)
            .with_detail(detail)
    }
}

/// The differences between the `stored` versions of the access table and what a request writes.
pub(super) fn credential_changes(request: &Request, stored: &[impl AsRef<[u8]>]) -> Vec<Operation> {
    let table_write = reserved_bucket_writes(request)
        .find(|key| key.bucket == CLUSTER_BUCKET && key.key == ACCESS_KEY);
    let new = match table_write.map(|key| &key.action) {
        Some(Action::Put(values)) => merge_versions(values.iter().map(|new| &new.value.data)),
        Some(Action::Delete) => AccessTable::default(),
        _ => return Vec::new(),
    };
    diff_tables(&merge_versions(stored.iter()), &new)
}

fn merge_versions(versions: impl Iterator<Item = impl AsRef<[u8]>>) -> AccessTable {
    let mut table = AccessTable::default();
    for version in versions {
        table.merge(AccessTable::decode(version.as_ref()).unwrap_or_default());
    }
    table
}

fn diff_tables(old: &AccessTable, new: &AccessTable) -> Vec<Operation> {
    let old = old.entries();
    let new = new.entries();
    let changed = new.iter().filter_map(|(key, credential)| {
        let action = match old.get(key) {
            Some(before) if before == credential => return None,
            _ if credential.revoked_s.is_some() => "credential.revoke",
            Some(before) if before.revoked_s.is_none() => "credential.update",
            _ => "credential.create",
        };
        Some(Operation::from_credential(action, credential))
    });
    let removed = old
        .iter()
        .filter(|(key, _)| !new.contains_key(*key))
        .map(|(_, old)| Operation::from_credential("credential.remove", old));
    changed.chain(removed).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{Options, Write};

    use super::*;
    use crate::Grant;

    fn names(operations: Vec<Operation>) -> Vec<String> {
        operations
            .into_iter()
            .map(|operation| format!("{} {}", operation.action, operation.resource.unwrap()))
            .collect()
    }

    #[test]
    fn only_writes_of_metadata_are_administrative() {
        let delete = |buckets: &[&str]| {
            Request::Write(Write {
                keys: buckets
                    .iter()
                    .map(|bucket| KeyWrite::new(*bucket, "k", Action::Delete))
                    .collect(),
                options: Options::default(),
            })
        };
        assert!(!is_administrative(&delete(&["b"])));
        let mixed = delete(&["b", CLUSTER_BUCKET]);
        assert!(is_administrative(&mixed));
        assert_eq!(
            names(Operation::all_from_request(&mixed)),
            ["metadata.delete quorate.cluster/k"]
        );
    }

    #[test]
    fn replaced_token_with_identical_entry_is_logged() {
        let [old, new] = [1, 2].map(|random| {
            let mut table = AccessTable::default();
            table
                .add_token("shop", Grant::default(), 0, None, [random; 32])
                .unwrap();
            table
        });
        assert!(diff_tables(&old, &old).is_empty());
        assert_eq!(
            names(diff_tables(&old, &new)),
            ["credential.create shop", "credential.remove shop"]
        );
    }
}
