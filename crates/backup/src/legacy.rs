//! Bucket properties that older backups and exports store under their former names.

use quorate_protocol::BucketKind;

/// Translates a bucket property from a manifest or an export to its current name and value.
///
/// Only the readers of these files call this. All other interfaces reject the former names.
#[must_use]
pub fn upgrade_property(name: String, value: String) -> (String, String) {
    match (name.as_str(), value.as_str()) {
        ("replica_set", _) => ("keyspace".to_owned(), value),
        ("kind", "register") => (name, BucketKind::MultiValue.name().to_owned()),
        _ => (name, value),
    }
}
