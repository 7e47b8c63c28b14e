//! Finds the history to which a cluster adds its next backup.

use quorate_client::{Client, Error as ClientError, Quorum};

use crate::checkpoints::Checkpoints;
use crate::error::Error;
use crate::lineage::{HistoryId, Lineage, Receipt};
use crate::manifest::{LatestBackups, Manifest};
use crate::receipts::ReceiptStore;
use crate::repository::Repository;
use crate::retries::RetryState;

/// The place of a cluster's next backup in a backup location.
pub(crate) struct Position {
    pub(crate) history: HistoryId,
    /// The history's latest backup. `None` if the next backup starts the history.
    pub(crate) latest: Option<Manifest>,
    /// If the cluster starts a new history because copies have continued all others, the latest
    /// backup of one of them.
    pub(crate) foreign: Option<Manifest>,
    /// The lineage, with the receipts that the cluster stores.
    pub(crate) lineage: Lineage,
    /// Whether an unreachable region may have further receipts.
    pub(crate) lacks_region: bool,
    /// The number of the history's latest backup if that is archived, or else 0.
    archived_number: u64,
}

impl Position {
    /// Compares the latest backup of each history with the cluster's receipts.
    ///
    /// One replica suffices to prove that the cluster has a receipt, so backups continue during an
    /// outage. Proving its absence takes a quorum in each region. If a region stays unreachable,
    /// the local one starts a new history, which inherits the old one once the receipt arrives.
    ///
    /// # Errors
    /// If the storage fails, or the receipts cannot be read in `attempts` attempts.
    pub(crate) async fn find(
        client: &Client,
        repository: &Repository,
        attempts: u32,
    ) -> Result<Position, Error> {
        let cluster = client.layout().cluster().to_string();
        let backups = Manifest::latest_per_history(repository, &cluster).await?;
        let heads = &backups.heads;
        let store = ReceiptStore::new(client, attempts);
        let read = |quorum| Position::read(&store, &cluster, &backups, quorum);
        let mut retries = RetryState::new(attempts);
        loop {
            // A stale replica may point to a history that the cluster has left since.
            if let Ok(position) = read(Quorum::Count(1)).await
                && let Some(latest) = &position.latest
                && !heads.iter().any(|head| head.inherits(latest))
            {
                return Ok(position);
            }
            match read(Quorum::Each).await {
                Ok(position) => return Ok(position),
                Err(error) if retries.wait(&error).await => {}
                Err(_) => break,
            }
        }
        let position = read(Quorum::Local)
            .await
            .map_err(Error::cluster("failed to read the backup receipts"))?;
        Ok(Position {
            lacks_region: true,
            ..position
        })
    }

    /// Chooses among the histories that have these latest `backups`.
    async fn read(
        store: &ReceiptStore,
        cluster: &str,
        backups: &LatestBackups,
        quorum: Quorum,
    ) -> Result<Position, ClientError> {
        let heads = &backups.heads;
        let mut own = Vec::new();
        let mut foreign = Vec::new();
        for head in heads {
            let lineage = match &head.lineage {
                Some(lineage) if head.receipt.is_some() || head.history.number > 1 => Lineage {
                    receipts: store.receipts(lineage.id, quorum).await?,
                    ..lineage.clone()
                },
                _ => Lineage::new(head.number),
            };
            if head.may_be_continued_by(&lineage) {
                own.push((head, lineage));
            } else {
                foreign.push((head, lineage));
            }
        }
        let mut position = Position {
            history: HistoryId::first(cluster.to_owned()),
            latest: None,
            foreign: None,
            lineage: Lineage::new(0),
            lacks_region: false,
            archived_number: 0,
        };
        if let Some((head, lineage)) = own.into_iter().max_by_key(|(head, _)| head.receipt) {
            position.history = head.history.clone();
            position.latest = Some(head.clone());
            position.lineage = lineage;
        } else if let Some(last) = heads.last() {
            let (head, lineage) = foreign
                .into_iter()
                .max_by_key(|(_, lineage)| lineage.receipts.len())
                .expect("no history is the cluster's own");
            position.history.number = last.history.number.saturating_add(1);
            position.foreign = Some(head.clone());
            position.lineage = lineage;
        }
        let archived = backups.archived.get(&position.history.number);
        position.archived_number = archived.copied().unwrap_or(0);
        Ok(position)
    }

    /// Returns the number of the next backup.
    pub(crate) fn number(&self) -> u64 {
        self.latest
            .as_ref()
            .map_or(self.archived_number, |latest| latest.number)
            + 1
    }

    /// Returns the receipt that the next backup follows.
    pub(crate) fn base_receipt(&self) -> Option<Receipt> {
        match &self.latest {
            Some(latest) => latest.receipt,
            None => self.lineage.receipts.iter().max().copied(),
        }
    }

    /// Returns the latest attempt at the next backup, except for those that a copy has begun.
    pub(crate) async fn unfinished(
        &self,
        store: &ReceiptStore,
        repository: &Repository,
    ) -> Result<Option<Manifest>, Error> {
        for checkpoints in Checkpoints::list(repository).await?.into_iter().rev() {
            if checkpoints.history != self.history || checkpoints.number != self.number() {
                continue;
            }
            let Ok(manifest) = checkpoints.load_latest(repository).await else {
                continue;
            };
            match manifest.attempt {
                Some(id) if !store.has_attempt(id).await => {}
                _ => return Ok(Some(manifest)),
            }
        }
        Ok(None)
    }
}
