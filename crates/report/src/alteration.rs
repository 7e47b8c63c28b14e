//! Staged keyspace changes, like `ALTER KEYSPACE` in Cassandra.

use quorate_ring::{Keyspace, Layout, ReplicationChange};
use serde::{Deserialize, Serialize};

/// The prefix that precedes the keyspace name in the name of a staged alteration. It contains a
/// space, so it cannot collide with a node name.
pub const STAGED_KEYSPACE_PREFIX: &str = "keyspace ";

/// A staged change to a keyspace's replication settings. Unset fields keep their current values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StagedKeyspaceChange {
    /// The keyspace to alter.
    pub set: Keyspace,
    /// The new replication factor per region.
    pub n: Option<u8>,
    /// The new regions.
    pub regions: Option<Vec<String>>,
    /// Whether to replicate the keyspace to all regions, including future ones.
    pub all_regions: bool,
    /// The new home region.
    pub home: Option<String>,
}

impl StagedKeyspaceChange {
    /// Fills unset fields from an earlier alteration of the same keyspace.
    pub(crate) fn combine_with(mut self, before: &StagedKeyspaceChange) -> StagedKeyspaceChange {
        if self.regions.is_none() && !self.all_regions {
            self.regions.clone_from(&before.regions);
            self.all_regions = before.all_regions;
        }
        self.n = self.n.or(before.n);
        self.home = self.home.or_else(|| before.home.clone());
        self
    }

    /// Returns the full replication change, with unset fields filled from `layout`.
    pub(crate) fn to_replication_change(&self, layout: &Layout) -> ReplicationChange {
        let mut to = layout.replication(&self.set);
        to.n = self.n.unwrap_or(to.n);
        if self.regions.is_some() || self.all_regions {
            to.regions.clone_from(&self.regions);
        }
        to.home.clone_from(&self.home);
        let keyspace = self.set.clone();
        ReplicationChange { keyspace, to }
    }

    pub(crate) fn describe(&self) -> String {
        let regions = self.regions.as_ref();
        let parts: Vec<String> = [
            self.n.map(|n| format!("n={n}")),
            regions.map(|names| format!("regions {}", names.join(","))),
            self.all_regions.then(|| "all regions".to_owned()),
            self.home.as_ref().map(|home| format!("home {home}")),
        ]
        .into_iter()
        .flatten()
        .collect();
        format!("changes to {}", parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::fixtures::{alteration, default_keyspace, first_layout};
    use crate::{StagedChange, apply_staged};

    fn alter(edit: impl FnOnce(&mut StagedKeyspaceChange)) -> StagedChange {
        let mut staged = StagedKeyspaceChange {
            set: default_keyspace(),
            n: None,
            regions: None,
            all_regions: false,
            home: None,
        };
        edit(&mut staged);
        StagedChange::Alter(staged)
    }

    #[test]
    fn alterations_of_one_keyspace_combine() {
        let in_eu = alter(|staged| staged.regions = Some(vec!["eu".to_owned()]));
        let both = alter(|staged| staged.n = Some(2)).combine_with(Some(&in_eu));
        assert_eq!(both.describe(), "changes to n=2, regions eu");
        assert!(both.includes(&in_eu));
        let in_all = alter(|staged| staged.all_regions = true).combine_with(Some(&both));
        assert_eq!(in_all.describe(), "changes to n=2, all regions");
        assert!(!in_all.includes(&both));
    }

    #[test]
    fn unset_fields_keep_their_current_values() {
        let before = first_layout(&["eu", "us"]);
        let current = before.next_altered(before.nodes().to_vec(), &[alteration(3, "eu")]);
        let change = alter(|staged| staged.n = Some(1));
        let changes = BTreeMap::from([("keyspace default".to_owned(), change)]);
        let apply = apply_staged(&changes, &current.unwrap()).unwrap();
        assert_eq!(apply.alterations, [alteration(1, "eu")]);
    }
}
