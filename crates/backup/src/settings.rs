//! Compares the settings of a bucket with those in a backup or an export.

use std::collections::BTreeMap;

use quorate_protocol::{BucketDescription, PROPERTIES, Quorum, shell_word, unset_property_text};
use quorate_ring::Layout;

/// Returns the properties of a bucket as a manifest stores them.
pub(crate) fn bucket_properties(bucket: &BucketDescription) -> Vec<(String, String)> {
    bucket
        .properties()
        .into_iter()
        .map(|(name, text)| (name.to_owned(), text))
        .collect()
}

/// Returns the value of the property with this name.
pub(crate) fn property<'a>(properties: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let found = properties.iter().find(|(given, _)| given == name);
    found.map(|(_, text)| text.as_str())
}

pub(crate) fn machines_per_region(layout: &Layout) -> BTreeMap<String, usize> {
    layout
        .regions()
        .map(|region| (region.to_owned(), layout.machines(region)))
        .collect()
}

/// Lists the properties of `bucket` that differ from `saved`, such as `w=all instead of 3`.
pub(crate) fn describe_differences(
    saved: &[(String, String)],
    bucket: &BucketDescription,
) -> Option<String> {
    let current = bucket_properties(bucket);
    // Check whether the property list is complete. Backups and exports list all properties, but
    // other import files may list only some.
    let is_complete = ["kind", "n", "r", "w"]
        .iter()
        .all(|name| property(saved, name).is_some());
    let mut changes = Vec::new();
    for name in PROPERTIES {
        let old = match property(saved, name) {
            Some(old) => old,
            None if is_complete => unset_property_text(name),
            None => continue,
        };
        let new = property(&current, name).unwrap_or(unset_property_text(name));
        if new != old {
            changes.push(format!("{name}={new} instead of {old}"));
        }
    }
    (!changes.is_empty()).then(|| changes.join(", "))
}

/// Returns a warning if `bucket` has lost the read/write quorum overlap that it had in the backup.
/// Checks both the current cluster and one with `n` machines per region.
pub(crate) fn overlap_warning(
    saved: &[(String, String)],
    saved_machines: &BTreeMap<String, usize>,
    bucket: &BucketDescription,
    layout: &Layout,
) -> Option<String> {
    if bucket.consistency.is_linearizable() {
        return None;
    }
    let current = bucket_properties(bucket);
    let before = ReplicaCounts::new(saved, saved_machines)?;
    let after = ReplicaCounts::new(&current, &machines_per_region(layout))?;
    let is_lost = |old: &[usize], new: &[usize]| {
        quorums_overlap(saved, old) && !quorums_overlap(&current, new)
    };
    let (replicas, condition) = if is_lost(&before.actual, &after.actual) {
        (after.actual, "")
    } else if is_lost(&before.full, &after.full) {
        (after.full, " once the cluster grows")
    } else {
        return None;
    };
    let total: usize = replicas.iter().sum();
    let command = if bucket.created { "update" } else { "create" };
    let BucketDescription { name, r, w, .. } = bucket;
    Some(format!(
        "warning: quorums no longer overlap in bucket '{name}' (r={r}, w={w}, {total} \
         replicas{condition}), so reads may miss acknowledged writes; run `quorate bucket \
         {command} {} --r quorum --w quorum`",
        shell_word(name)
    ))
}

/// The number of replicas in each region of a bucket.
struct ReplicaCounts {
    /// The replica counts with the current number of machines per region.
    actual: Vec<usize>,
    /// The replica counts once every region has at least `n` machines.
    full: Vec<usize>,
}

impl ReplicaCounts {
    /// Computes the replica counts. If `machines` is empty, assumes one region with `n` machines.
    fn new(properties: &[(String, String)], machines: &BTreeMap<String, usize>) -> Option<Self> {
        let n: usize = property(properties, "n")?.parse().ok()?;
        let regions = property(properties, "regions");
        let mut actual = Vec::new();
        for (region, count) in machines {
            if regions.is_none_or(|list| list.split(',').any(|name| name == region)) {
                actual.push(n.min(*count));
            }
        }
        if actual.is_empty() {
            actual.push(n);
        }
        let full = vec![n; actual.len()];
        Some(ReplicaCounts { actual, full })
    }
}

/// Whether any read quorum among these properties overlaps with any write quorum.
fn quorums_overlap(properties: &[(String, String)], replicas: &[usize]) -> bool {
    let quorum = |name: &str| property(properties, name)?.parse::<Quorum>().ok();
    ["r", "pr"].into_iter().filter_map(quorum).any(|read| {
        ["w", "pw", "dw"]
            .into_iter()
            .filter_map(quorum)
            .any(|write| read.overlaps(write, replicas))
    })
}
