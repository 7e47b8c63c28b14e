//! Incremental, encrypted logical backups, stored as sorted runs like an LSM tree (O'Neil et al.,
//! 1996), in object storage or in a directory.
//!
//! [`create()`] reads all buckets through a client, with strict quorums, while the cluster is
//! online. It stores one merged copy of each key. [`restore()`] writes a backup into a cluster of
//! any size. [`verify()`] and [`prune()`] check and delete backups. The command `quorate backup`
//! and the nodes use these functions.
//!
//! # Format
//!
//! | path in the repository | content |
//! |---|---|
//! | `KEY/backups/HISTORY/BACKUP` | The [`Manifest`] of a finished backup: its buckets, and the files that it needs. |
//! | `KEY/unfinished/HISTORY/BACKUP`, `BACKUP_1`, … | The checkpoints of a running or interrupted backup. Each is a manifest. |
//! | `KEY/deleted/HISTORY/BACKUP` | The manifest of a backup deleted less than a day ago. Its files are retained, because a restore may be reading them. |
//! | `KEY/data/HISTORY/BACKUP-RANDOM/FILE` | Keys and values, in files of about 64 MiB. |
//!
//! `KEY` is the [key id](Key::id), and `HISTORY` a [`HistoryId`]. `BACKUP` is the backup's number
//! and start time, such as `0000000007-2030-01-31T12-00-00.000Z`. Backups are ordered by number.
//! The time in the name is only informational, because a clock may have been wrong.
//!
//! A cluster has one history until it is copied. Whichever of the two makes the next backup
//! continues that history, and the other starts a new one with a full backup. Histories never share
//! data files, but the backups from before the copying belong to both.
//!
//! Anyone with write access can add files to the repository, so a manifest is trusted only if it
//! decrypts with the key. The encryption also binds it to its path.
//!
//! Like an LSM tree, a backup consists of sorted *runs*. The first run has all keys, and each later
//! run has the keys changed or deleted since its predecessor. A new backup adds one run and shares
//! the earlier ones with the previous backup. Once the most recent runs have grown large in total,
//! the new run replaces them (`Manifest::reusable_runs`). A backup thus needs only a few runs, and
//! each value is re-uploaded only a few times. No run is reused for more than a week.
//!
//! A *partial* backup lacks the buckets that could not be read ([`Manifest::missing`]). Its runs
//! may still contain keys of those buckets. These keys are never restored, but the next backup need
//! not upload them again.
//!
//! Data files are immutable, so several backups can run concurrently. An interrupted backup leaves
//! only unreferenced files, which [`prune()`] deletes.
//!
//! Everything is compressed, padded, and then encrypted with a [`Key`] that only the operator has.
//!
//! # Reasons
//!
//! - A listing returns a hash of each key's live dots, which the next backup compares. So no node
//!   has to remember what was backed up. Merkle trees would not do, because replicas differ for a
//!   moment after each write, and a CRDT's digest can change without its value.
//! - There is no lock. Concurrent backups waste work, but harm nothing, so scheduled backups need
//!   no leader.
//! - Blocks are padded, because a client could store a guess beside a secret value, and see whether
//!   both compress well together. An attacker who can try in many backups still learns something.
//! - An unreadable bucket is not copied from the previous backup, because the new one would look
//!   complete, and a restore would silently return data of any age.
//! - The bucket list comes from all reachable nodes, and needs no quorum, because backups matter
//!   most during failures.
//! - A restore creates new dots, because a vnode rejects those that it has seen. So earlier
//!   contexts are of no use afterwards.
//! - A restore closes its bucket to clients. Otherwise, a delete of a key that is not restored yet
//!   would leave no trace, and `INCR` would return a wrong total.
//! - Credentials come from the latest backup, not the chosen one, so that revocations are restored
//!   too.
//!
//! # Later versions
//!
//! Every later version can read the backups of this one. Manifests and the lists in data files are
//! MessagePack, with structs encoded as maps keyed by field name. Values use the nodes' storage
//! encoding. A format change must take one of two forms:
//!
//! - **An optional field.** Earlier versions ignore it, and drop it when they copy a manifest. It
//!   must therefore not affect which files a backup needs, or how to read them.
//! - **A higher format number**, for everything else, such as a new kind of value. Each manifest
//!   records the lowest format number that suffices. Earlier versions then report which version to
//!   install, and delete no files.
//!
//! The fields `format` and `version`, and the encryption of manifests, never change. A version that
//! needs a different encryption scheme must use a different folder.
//!
//! # Modules
//!
//! `location` opens the storage, `repository` reads and writes its objects, and `inventory` finds
//! the missing ones. `key` encrypts them, `manifest` and `file` define their formats, and `merge`
//! combines the runs of a backup. `checkpoints` stores the progress of a running backup.
//!
//! `create`, `restore`, `verify` and `prune`
//! implement the operations, and `target` prepares each bucket for a restore. `schedule` decides
//! when a node starts a backup. `quorate export` and `quorate import` also use `pages`, which reads
//! values, and `write`, which stores them. `series` detects an emptied cluster, and `settings`
//! compares a restored bucket with its backup. `key_restore` restores one key, `remainder` finds
//! what a key lacks, and `parts` splits large values.
//!
//! `lineage` defines the receipts that tell a cluster's backups from a copy's, `receipts` stores
//! them, and `position` finds the cluster's history with them. `catalog` lists the histories, and
//! chooses the one to restore.
//!
//! `model` has model-based tests with clock jumps and storage failures. `versions` tests forward
//! compatibility, `alterations` restores after keyspace changes, and `copies` cloned clusters.
//! `s3_responses` tests slow links and archived files.

#[cfg(test)]
mod alterations;
mod catalog;
mod checkpoints;
mod clock;
#[cfg(test)]
mod copies;
mod create;
mod error;
mod file;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod inventory;
mod key;
mod key_restore;
mod lineage;
mod location;
mod manifest;
mod merge;
#[cfg(test)]
mod model;
mod pages;
mod parts;
mod position;
mod progress;
mod prune;
mod rate_limit;
mod read;
mod receipts;
mod remainder;
mod repository;
mod restore;
mod retries;
#[cfg(test)]
mod s3_responses;
mod schedule;
mod series;
mod settings;
mod target;
mod verify;
#[cfg(test)]
mod versions;
mod write;

pub use catalog::{BackupCatalog, History, HistoryChoice};
pub use clock::Clock;
pub use create::{CreateOptions, CreateSummary, create};
pub use error::Error;
pub use inventory::Inventory;
pub use key::Key;
pub use lineage::HistoryId;
pub use location::{local_directory, redact_location};
pub use manifest::{BucketManifest, Manifest};
pub use pages::{Paginator, ScanEntry};
pub use progress::Progress;
pub use prune::{PruneOptions, PruneSummary, RetentionPolicy, drop_history, prune};
pub use repository::Repository;
pub use restore::{KeySelection, RestoreOptions, RestoreSummary, bucket_flags, restore};
pub use retries::RetryState;
pub use schedule::{Schedule, ScheduleDecision};
pub use target::{resume_flags, set_restore_phase};
pub use verify::{CorruptFile, VerifyReport, verify};
pub use write::{
    BackupPayload, StoredCrdt, StoredValue, change_crdt, create_bucket, has_keys, has_same_values,
    missing_regions_hint, replace_values,
};
