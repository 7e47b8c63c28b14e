//! Lineages: which backups a cluster has made itself, and which a copy of it has made.
//!
//! A copy of a cluster has the same id, certificates and data as the original, so only what happens
//! after the copying tells them apart. Each backup therefore has a random [`Receipt`], which both
//! its manifest and the cluster store. Of the two clusters, only one has the receipt of a later
//! backup. The other starts a new [history](HistoryId).

use std::fmt;

use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};

/// The maximum number of receipts per history. Two suffice unless backups fail in their last step.
const RECEIPTS_MAX: usize = 16;

/// Identifies a history: a sequence of backups of one cluster, each of which follows the previous.
///
/// It is stored as the name of the history's folders. That is the cluster id for the first history,
/// and `hNUMBER-CLUSTER` for later ones, which versions before 0.4 treat as other clusters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct HistoryId {
    /// The id of the cluster, which its copies share.
    pub cluster: String,
    /// The history's number in the backup location, from 1.
    pub number: u32,
}

impl HistoryId {
    /// Returns the history that a cluster's first backup starts.
    #[must_use]
    pub fn first(cluster: String) -> HistoryId {
        HistoryId { cluster, number: 1 }
    }

    /// Returns the abbreviated cluster id.
    #[must_use]
    pub fn short_cluster(&self) -> &str {
        self.cluster.get(..8).unwrap_or(&self.cluster)
    }

    fn parse_later(folder: &str) -> Option<HistoryId> {
        let (number, cluster) = folder.strip_prefix('h')?.split_once('-')?;
        let id = HistoryId {
            cluster: cluster.to_owned(),
            number: number.parse().ok()?,
        };
        (id.to_string() == folder).then_some(id)
    }
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            1 => write!(f, "{}", self.cluster),
            number => write!(f, "h{number}-{}", self.cluster),
        }
    }
}

impl From<String> for HistoryId {
    fn from(folder: String) -> HistoryId {
        HistoryId::parse_later(&folder).unwrap_or_else(|| HistoryId::first(folder))
    }
}

impl From<HistoryId> for String {
    fn from(id: HistoryId) -> String {
        id.to_string()
    }
}

/// The proof that a cluster has made a backup, or was copied from the one that has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Receipt {
    /// The number of the backup's history.
    pub(crate) history: u32,
    /// The backup's number.
    pub(crate) number: u64,
    pub(crate) id: u64,
}

/// What a cluster knows about its backups in one location.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Lineage {
    /// Distinguishes the receipts of this location from those of others. All histories share it.
    pub(crate) id: u64,
    /// The number of backups in the first history before the first one with a receipt.
    pub(crate) inherited: u64,
    /// The cluster's latest receipts in each history to which it has added backups.
    pub(crate) receipts: Vec<Receipt>,
}

impl Lineage {
    /// Starts a lineage after this number of backups without receipts.
    pub(crate) fn new(inherited: u64) -> Lineage {
        Lineage {
            id: random_id(),
            inherited,
            receipts: Vec::new(),
        }
    }

    /// Whether the cluster has this receipt, or has replaced it with later ones.
    pub(crate) fn covers(&self, receipt: Receipt) -> bool {
        let oldest = self
            .receipts
            .iter()
            .filter(|stored| stored.history == receipt.history)
            .min();
        self.receipts.contains(&receipt)
            || oldest.is_some_and(|oldest| receipt.number < oldest.number)
    }
}

/// Adds the receipt of a backup that is about to complete. `base` is that of the previous backup.
/// It stays, because the new backup may still fail.
pub(crate) fn add_receipt(receipts: &mut Vec<Receipt>, new: Receipt, base: Option<Receipt>) {
    let is_same_history = |receipt: &Receipt| receipt.history == new.history;
    if let Some(base) = base.filter(is_same_history) {
        receipts.retain(|receipt| !is_same_history(receipt) || receipt.number >= base.number);
    }
    if !receipts.contains(&new) {
        receipts.push(new);
    }
    let count = receipts.iter().filter(|r| is_same_history(r)).count();
    if count > RECEIPTS_MAX
        && let Some(oldest) = receipts
            .iter()
            .position(|receipt| is_same_history(receipt) && Some(*receipt) != base)
    {
        receipts.remove(oldest);
    }
}

/// Returns a random id from the operating system. A generator in the process would return the same
/// ids in all clones of a running virtual machine.
pub(crate) fn random_id() -> u64 {
    let random = ring::rand::generate(&SystemRandom::new());
    u64::from_le_bytes(random.expect("the system has random numbers").expose())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(history: u32, number: u64, id: u64) -> Receipt {
        Receipt {
            history,
            number,
            id,
        }
    }

    #[test]
    fn each_folder_name_is_one_history() {
        for (folder, number) in [("ab", 1), ("h2-ab", 2), ("h02-ab", 1), ("h1-ab", 1)] {
            let id = HistoryId::from(folder.to_owned());
            assert_eq!((id.number, id.to_string()), (number, folder.to_owned()));
        }
    }

    #[test]
    fn failed_backups_never_displace_the_last_receipt() {
        let mut lineage = Lineage::new(0);
        let base = receipt(2, 5, 0);
        lineage.receipts = vec![receipt(1, 9, 0), receipt(2, 4, 0), base];
        for id in 0..100 {
            add_receipt(&mut lineage.receipts, receipt(2, 6, id), Some(base));
        }
        assert_eq!(lineage.receipts.len(), 1 + RECEIPTS_MAX);
        for own in [receipt(1, 9, 0), receipt(2, 4, 0), base, receipt(2, 6, 99)] {
            assert!(lineage.covers(own), "{own:?}");
        }
        for foreign in [receipt(1, 10, 0), receipt(2, 6, 100), receipt(3, 1, 0)] {
            assert!(!lineage.covers(foreign), "{foreign:?}");
        }
    }
}
