//! Groups buckets by their availability, for the status.

use std::collections::BTreeMap;

use quorate_protocol::{BucketGroup, BucketQuorums, RESERVED_PREFIX};

use super::{Buckets, NAMED_MAX, Policy};

impl Buckets {
    /// The buckets of clients, grouped by replica set and default quorums. The group of implicit
    /// buckets is always among them.
    pub(crate) fn groups(&self) -> Vec<BucketGroup> {
        let mut groups = BTreeMap::new();
        let implicit = empty_group(&self.implicit);
        groups.insert((implicit.set, implicit.quorums), implicit);
        for known in self.known.values() {
            if !known.entry.is_in_use() || known.entry.name.starts_with(RESERVED_PREFIX) {
                continue;
            }
            let empty = empty_group(&known.policy);
            let group = groups.entry((empty.set, empty.quorums)).or_insert(empty);
            group.count += 1;
            if group.names.len() < NAMED_MAX {
                group.names.push(known.entry.name.clone());
            }
        }
        groups.into_values().collect()
    }
}

fn empty_group(policy: &Policy) -> BucketGroup {
    let defaults = &policy.defaults;
    BucketGroup {
        set: policy.placement.set(),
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
