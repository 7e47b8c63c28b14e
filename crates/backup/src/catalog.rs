//! The catalog of a backup location: its backups, their histories, and the choice of one of them.

use std::collections::BTreeMap;

use quorate_protocol::format_timestamp;

use crate::checkpoints::Checkpoints;
use crate::error::Error;
use crate::lineage::HistoryId;
use crate::manifest::{COMPLETE, Manifest, list_manifests};
use crate::repository::Repository;

/// All finished backups in a repository.
#[derive(Debug, Default)]
pub struct BackupCatalog {
    /// The backups, grouped by cluster and history, oldest first.
    pub all: Vec<Manifest>,
    /// The paths of files that are named like manifests but cannot be decoded. They are either
    /// corrupt, so that their backups cannot be restored, or were written by someone else.
    pub damaged: Vec<String>,
    /// The paths of the manifests that the storage has moved to an archive tier.
    pub archived: Vec<String>,
    /// The unfinished first backups of new histories. They may take hours, and already prove that
    /// the cluster has a copy.
    starting: Vec<Manifest>,
}

/// The backups of one history, including those from before it split off.
#[derive(Debug)]
pub struct History<'a> {
    /// The backups, oldest first.
    pub backups: Vec<&'a Manifest>,
    /// The latest backup, or the unfinished first one.
    head: &'a Manifest,
}

/// The user's choice of a history. An empty choice suffices if the location has only one.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryChoice<'a> {
    /// The cluster id, or a prefix of it.
    pub cluster: Option<&'a str>,
    /// The history's number.
    pub history: Option<u32>,
}

impl HistoryChoice<'_> {
    /// Whether the choice allows this history.
    #[must_use]
    pub fn matches(&self, id: &HistoryId) -> bool {
        self.cluster.is_none_or(|c| id.cluster.starts_with(c))
            && self.history.is_none_or(|number| number == id.number)
    }
}

impl<'a> History<'a> {
    /// Returns the history's id.
    #[must_use]
    pub fn id(&self) -> &'a HistoryId {
        &self.head.history
    }

    /// Returns the latest backup that started at or before `at_ms`, by the clock of the machine
    /// that made it. Without `at_ms`, returns the highest-numbered backup.
    #[must_use]
    pub fn latest(&self, at_ms: Option<u64>) -> Option<&'a Manifest> {
        let mut backups = self.backups.iter().copied();
        match at_ms {
            None => backups.next_back(),
            Some(at_ms) => backups
                .filter(|backup| backup.started_ms <= at_ms && !self.has_lost_race(backup))
                .max_by_key(|backup| backup.started_ms),
        }
    }

    /// Whether a backup that started later has completed concurrently, with the same number. That
    /// one continues the history, so this one may be a copy's.
    fn has_lost_race(&self, backup: &Manifest) -> bool {
        self.backups.iter().any(|other| {
            other.history == backup.history
                && other.number == backup.number
                && other.started_ms > backup.started_ms
        })
    }

    pub(crate) fn contains(&self, backup: &Manifest) -> bool {
        backup.history == *self.id() || self.head.inherits(backup)
    }

    /// Returns the flags that select this history, and the facts that help to recognize it.
    fn describe(&self, needs_number: bool) -> String {
        let mut text = format!("--cluster {}", self.id().short_cluster());
        if needs_number {
            text += &format!(" --history {}", self.id().number);
        }
        match self.latest(None) {
            Some(latest) => {
                let time = format_timestamp(latest.started_ms);
                text += &format!(": {} keys, {time}", latest.keys());
            }
            None => text += ": no finished backup",
        }
        if let Some(address) = &self.head.address {
            text += &format!(", first node at {address}");
        }
        text
    }
}

impl BackupCatalog {
    /// Reads the manifests of all finished backups.
    ///
    /// # Errors
    /// If the storage fails, or if a backup has a newer format than this version can read.
    pub async fn load(repository: &Repository) -> Result<BackupCatalog, Error> {
        let mut catalog = BackupCatalog::default();
        // Read the unfinished backups first, so that one that completes meanwhile is not missed.
        for saved in Checkpoints::list(repository).await? {
            if saved.history.number == 1 || saved.number > 1 {
                continue;
            }
            match saved.load_latest(repository).await {
                // Without all regions, the cluster may have taken its own backups for a copy's.
                Ok(manifest) if !manifest.lacks_region => catalog.starting.push(manifest),
                Ok(_) | Err(Error::Damaged { .. } | Error::Archived { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        for saved in list_manifests(repository, COMPLETE).await? {
            match Manifest::load(repository, &saved.path).await {
                Ok(manifest) => catalog.all.push(manifest),
                Err(Error::Damaged { path }) => catalog.damaged.push(path),
                Err(Error::Archived { path }) => catalog.archived.push(path),
                Err(error) => return Err(error),
            }
        }
        Ok(catalog)
    }

    /// Returns the histories of all clusters, except those that are only the past of another one.
    #[must_use]
    pub fn histories(&self) -> Vec<History<'_>> {
        let heads = self.heads();
        heads
            .values()
            .filter(|head| !heads.values().any(|other| other.inherits(head)))
            .map(|head| self.history_up_to(head))
            .collect()
    }

    /// Returns the history's latest backup that contains `bucket`.
    #[must_use]
    pub fn latest_with_bucket(&self, history: &HistoryId, bucket: &str) -> Option<&Manifest> {
        let head = *self.heads().get(history)?;
        let backups = self.history_up_to(head).backups;
        backups
            .into_iter()
            .rfind(|backup| backup.has_bucket(bucket))
    }

    /// Returns the only history that matches `choice`, or `None` if none does. Ignores clusters
    /// without a backup that started at or before `at_ms`.
    ///
    /// # Errors
    /// Lists the histories if several match. A default could select the data of a copy, or the
    /// empty backup of a lost cluster's replacement.
    pub fn choose(
        &self,
        choice: HistoryChoice<'_>,
        at_ms: Option<u64>,
    ) -> Result<Option<History<'_>>, Error> {
        let mut histories = self.histories();
        histories.retain(|history| {
            let has_backup = self.all.iter().any(|backup| {
                backup.history.cluster == history.id().cluster
                    && at_ms.is_none_or(|at_ms| backup.started_ms <= at_ms)
            });
            has_backup && choice.matches(history.id())
        });
        if histories.len() > 1 {
            return Err(ambiguity_error(&histories));
        }
        Ok(histories.pop())
    }

    fn heads(&self) -> BTreeMap<&HistoryId, &Manifest> {
        let manifests = self.starting.iter().chain(&self.all);
        manifests.map(|head| (&head.history, head)).collect()
    }

    fn history_up_to<'a>(&'a self, head: &'a Manifest) -> History<'a> {
        let mut history = History {
            backups: Vec::new(),
            head,
        };
        history.backups = self.all.iter().filter(|b| history.contains(b)).collect();
        history
    }
}

/// Whether a cluster has several of these histories, which are sorted by cluster.
pub(crate) fn has_copies(histories: &[History<'_>]) -> bool {
    histories
        .array_windows()
        .any(|[first, second]| first.id().cluster == second.id().cluster)
}

/// Returns the error that asks the user to select one of these histories.
pub(crate) fn ambiguity_error(histories: &[History<'_>]) -> Error {
    let has_copies = has_copies(histories);
    let condition = if has_copies {
        "multiple histories of one cluster, which was copied or reverted"
    } else {
        "backups of multiple clusters"
    };
    let lines: Vec<String> = histories
        .iter()
        .map(|history| history.describe(has_copies))
        .collect();
    Error::Rejected(format!(
        "the backup location contains {condition}; select one:\n{}",
        lines.join("\n")
    ))
}
