//! Stores [receipts](crate::lineage) and the ids of backup attempts in the system bucket.

use quorate_client::{Client, Error as ClientError, Quorum, Sibling};
use quorate_protocol::CLUSTER_BUCKET;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::lineage::{Receipt, add_receipt, random_id};
use crate::manifest::encode;
use crate::retries::RetryState;

/// The prefix of this module's keys. Backups omit them, because they change with each backup.
pub(crate) const KEY_PREFIX: &str = "backup-receipts/";

/// The number of attempt ids that the cluster remembers. Older attempts cannot be resumed.
const ATTEMPT_IDS_MAX: usize = 16;

/// The maximum number of tries per write. They take a few seconds in total.
const WRITE_TRIES_MAX: u32 = 6;

/// The receipts and attempt ids of one cluster.
pub(crate) struct ReceiptStore {
    client: Client,
    write_tries: u32,
}

impl ReceiptStore {
    /// Creates a store that tries each write at most `tries` times.
    pub(crate) fn new(client: &Client, tries: u32) -> ReceiptStore {
        ReceiptStore {
            client: client.for_commands(),
            write_tries: tries.min(WRITE_TRIES_MAX),
        }
    }

    /// Reads the receipts of a lineage.
    pub(crate) async fn receipts(
        &self,
        lineage: u64,
        quorum: Quorum,
    ) -> Result<Vec<Receipt>, ClientError> {
        self.read(&lineage_key(lineage), quorum).await
    }

    /// Stores a receipt that follows `base`. Returns whether the cluster has acknowledged it.
    pub(crate) async fn add(&self, lineage: u64, new: Receipt, base: Option<Receipt>) -> bool {
        let key = lineage_key(lineage);
        self.update(&key, |receipts| add_receipt(receipts, new, base))
            .await
    }

    /// Stores and returns the id of a new attempt. `None` if the cluster cannot write.
    pub(crate) async fn begin_attempt(&self) -> Option<u64> {
        let id = random_id();
        let add = |ids: &mut Vec<u64>| {
            ids.push(id);
            ids.drain(..ids.len().saturating_sub(ATTEMPT_IDS_MAX));
        };
        self.update(&attempts_key(), add).await.then_some(id)
    }

    /// Whether the cluster is known to have begun this attempt.
    pub(crate) async fn has_attempt(&self, id: u64) -> bool {
        for quorum in [Quorum::Count(1), Quorum::Local] {
            let ids = self.read::<u64>(&attempts_key(), quorum).await;
            if ids.is_ok_and(|ids| ids.contains(&id)) {
                return true;
            }
        }
        false
    }

    /// Whether the cluster could store a receipt now.
    pub(crate) async fn is_writable(&self) -> bool {
        self.update(&attempts_key(), |_: &mut Vec<u64>| {}).await
    }

    async fn read<T>(&self, key: &str, quorum: Quorum) -> Result<Vec<T>, ClientError>
    where
        T: DeserializeOwned + PartialEq,
    {
        let bucket = self.client.bucket(CLUSTER_BUCKET);
        let object = bucket.get(key).r(quorum).pr(quorum).await?;
        Ok(object.map_or_else(Vec::new, |object| merge(&object.siblings)))
    }

    /// Changes a list, and returns whether that succeeded. A failure is no error, so that a cluster
    /// that rejects writes is still backed up. Concurrent changes survive as siblings.
    async fn update<T>(&self, key: &str, change: impl Fn(&mut Vec<T>)) -> bool
    where
        T: Serialize + DeserializeOwned + PartialEq,
    {
        let bucket = self.client.bucket(CLUSTER_BUCKET);
        let mut retries = RetryState::new(self.write_tries);
        loop {
            let written = async {
                let found = bucket.get(key).r(Quorum::Local).pr(Quorum::Local).await?;
                let (siblings, context) = found.map(|f| (f.siblings, f.context)).unzip();
                let mut items = merge(&siblings.unwrap_or_default());
                change(&mut items);
                let put = bucket.put(key, encode(&items)).context(context);
                put.w(Quorum::Local).pw(Quorum::Local).await
            };
            match written.await {
                Ok(_) => return true,
                Err(error) if retries.wait(&error).await => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to record the backup in the cluster");
                    return false;
                }
            }
        }
    }
}

fn lineage_key(lineage: u64) -> String {
    format!("{KEY_PREFIX}{lineage:016x}")
}

fn attempts_key() -> String {
    format!("{KEY_PREFIX}attempts")
}

/// Returns the union of the siblings' lists. Ignores values that are not such lists.
fn merge<T: DeserializeOwned + PartialEq>(siblings: &[Sibling]) -> Vec<T> {
    let mut merged = Vec::new();
    for sibling in siblings {
        let items: Vec<T> = rmp_serde::from_slice(&sibling.value.data).unwrap_or_default();
        for item in items {
            if !merged.contains(&item) {
                merged.push(item);
            }
        }
    }
    merged
}
