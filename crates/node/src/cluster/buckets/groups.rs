//! Groups buckets with the same availability, for the status report.

use std::collections::BTreeMap;

use quorate_protocol::{BucketGroup, BucketQuorums, RESERVED_PREFIX};

use super::{BucketCatalog, BucketPolicy, NAMED_MAX};

impl BucketCatalog {
    /// Returns the user buckets, grouped by keyspace and default quorums. Always includes the group
    /// for implicit buckets.
    pub(crate) fn groups_by_availability(&self) -> Vec<BucketGroup> {
        let mut groups = BTreeMap::new();
        let implicit = empty_group(&self.implicit);
        groups.insert((implicit.keyspace, implicit.quorums), implicit);
        for known in self.known.values() {
            if !known.entry.is_in_use() || known.entry.name.starts_with(RESERVED_PREFIX) {
                continue;
            }
            let empty = empty_group(&known.policy);
            let group = groups
                .entry((empty.keyspace, empty.quorums))
                .or_insert(empty);
            group.count += 1;
            if group.names.len() < NAMED_MAX {
                group.names.push(known.entry.name.clone());
            }
        }
        groups.into_values().collect()
    }
}

fn empty_group(policy: &BucketPolicy) -> BucketGroup {
    let defaults = &policy.defaults;
    BucketGroup {
        keyspace: policy.placement.keyspace_id(),
        quorums: BucketQuorums {
            r: defaults.r,
            pr: defaults.pr,
            w: defaults.w,
            pw: defaults.pw,
            dw: defaults.dw,
            sloppy: defaults.sloppy,
        },
        names: Vec::new(),
        count: 0,
    }
}
