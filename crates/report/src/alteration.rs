//! A staged change of a keyspace, like `ALTER KEYSPACE` in Cassandra.

use quorate_ring::{Keyspace, Layout, ReplicationChange};
use serde::{Deserialize, Serialize};

/// The name under which an alteration is staged begins with this. The name of the set follows. No
/// node has such a name, because it contains spaces.
pub const STAGED_KEYSPACE_PREFIX: &str = "keyspace ";

/// A staged change of a keyspace. What is not given stays as it is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StagedKeyspaceChange {
    /// The set.
    pub set: Keyspace,
    /// The new replication factor per region.
    pub n: Option<u8>,
    /// The new regions.
    pub regions: Option<Vec<String>>,
    /// Whether the set gets copies in all regions, including future ones.
    pub all_regions: bool,
    /// The new home region.
    pub home: Option<String>,
}

impl StagedKeyspaceChange {
    /// Takes from an earlier alteration of the same set what this one does not give.
    pub(crate) fn combine_with(mut self, before: &StagedKeyspaceChange) -> StagedKeyspaceChange {
        if self.regions.is_none() && !self.all_regions {
            (self.regions, self.all_regions) = (before.regions.clone(), before.all_regions);
        }
        self.n = self.n.or(before.n);
        self.home = self.home.or_else(|| before.home.clone());
        self
    }

    /// Takes from a layout what this alteration does not give.
    pub(crate) fn complete(&self, layout: &Layout) -> ReplicationChange {
        let mut to = layout.replication(&self.set);
        to.n = self.n.unwrap_or(to.n);
        if self.regions.is_some() || self.all_regions {
            to.regions.clone_from(&self.regions);
        }
        to.home.clone_from(&self.home);
        let set = self.set.clone();
        ReplicationChange { keyspace: set, to }
    }

    pub(crate) fn describe(&self) -> String {
        let regions = self.regions.as_ref();
        let parts = [
            self.n.map(|n| format!("n={n}")),
            regions.map(|names| format!("regions {}", names.join(","))),
            self.all_regions.then(|| "all regions".to_owned()),
            self.home.as_ref().map(|home| format!("home {home}")),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        format!("changes to {}", parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::fixtures::{alteration, default_set, first};
    use crate::{StagedChange, apply_staged};

    fn alter(edit: impl FnOnce(&mut StagedKeyspaceChange)) -> StagedChange {
        let mut staged = StagedKeyspaceChange {
            set: default_set(),
            n: None,
            regions: None,
            all_regions: false,
            home: None,
        };
        edit(&mut staged);
        StagedChange::Alter(staged)
    }

    #[test]
    fn alterations_of_one_set_combine() {
        let in_eu = alter(|staged| staged.regions = Some(vec!["eu".to_owned()]));
        let both = alter(|staged| staged.n = Some(2)).combine_with(Some(&in_eu));
        assert_eq!(both.describe(), "changes to n=2, regions eu");
        assert!(both.includes(&in_eu));
        let in_all = alter(|staged| staged.all_regions = true).combine_with(Some(&both));
        assert_eq!(in_all.describe(), "changes to n=2, all regions");
        assert!(!in_all.includes(&both));
    }

    #[test]
    fn an_alteration_keeps_the_present_values_that_it_does_not_give() {
        let before = first(&["eu", "us"]);
        let current = before.next_altered(before.nodes().to_vec(), &[alteration(3, "eu")]);
        let change = alter(|staged| staged.n = Some(1));
        let changes = BTreeMap::from([("keyspace default".to_owned(), change)]);
        let apply = apply_staged(&changes, &current.unwrap()).unwrap();
        assert_eq!(apply.alterations, [alteration(1, "eu")]);
    }
}
