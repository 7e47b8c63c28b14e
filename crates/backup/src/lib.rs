//! Incremental, encrypted logical backups, stored as sorted runs like an LSM tree (O'Neil et al.,
//! 1996), in object storage or in a directory.
//!
//! [`create`] reads all buckets through a client, with strict quorums, while the cluster is online.
//! It stores one merged copy of each key. [`restore`] writes a backup into a cluster of any size.
//! [`verify`] and [`prune`] check and delete backups. The command `quorate backup` and the nodes
//! use these functions.
//!
//! # Format
//!
//! | path at the destination | content |
//! |---|---|
//! | `KEY/backups/CLUSTER/BACKUP` | The [`Manifest`] of a finished backup: its buckets, and the files that it needs. |
//! | `KEY/unfinished/CLUSTER/BACKUP` | The manifest of a backup that is under way, or was interrupted. |
//! | `KEY/deleted/CLUSTER/BACKUP` | The manifest of a backup that was deleted less than a day ago. Its files stay, because a restore may be reading them. |
//! | `KEY/data/CLUSTER/BACKUP-RANDOM/FILE` | Keys and values, in files of about 64 MiB. |
//!
//! `KEY` is the [id of the key](Key::id). `BACKUP` is the number of the backup and its time, such
//! as `0000000007-2030-01-31T12-00-00.000Z`. The number gives the order. The time is for people: no
//! decision depends on it, because a clock may have been wrong.
//!
//! Anyone who can write to the repository may leave files there. So a manifest counts only if it
//! can be decrypted with the key, and its encryption depends on its path.
//!
//! A backup consists of *runs*, as an LSM tree does. The first run has all keys. Each later run has
//! the keys that were changed or deleted since the one before. A new backup adds a run, and shares
//! all earlier ones with the previous backup. If the latest runs have become large together, the
//! new run replaces them (`Manifest::kept_runs`). So a backup never needs more than a few runs,
//! and every value is uploaded again only a few times.
//!
//! A *partial* backup lacks the buckets that could not be read ([`Manifest::missing`]). Its runs
//! may still have keys of them. These are never restored, but save the next backup their upload.
//!
//! No file is ever changed. So several backups can be under way at the same time, and an
//! interrupted one leaves nothing but files that no manifest names. [`prune`] deletes these.
//!
//! Everything is compressed, padded, and then encrypted with a [`Key`] that only the operator has.
//!
//! # Later versions
//!
//! Every later version reads the backups of this one. A manifest and the lists in data files are
//! MessagePack, and structures are maps with the names of their fields. Values have the encoding in
//! which nodes store them. A change of the format must be one of these:
//!
//! - **An optional field.** Earlier versions skip it. If they copy a manifest, they drop it. So it
//!   must not change which files a backup needs, or how to read them.
//! - **A higher format number**, for everything else, such as a new kind of value. The number is in
//!   the manifest, and a backup has the lowest one that suffices. Earlier versions then say which
//!   version to install, and delete no files.
//!
//! The fields `format` and `version`, and the encryption of manifests, never change. A version that
//! needs another encryption also needs another folder.
//!
//! # Modules
//!
//! `repository` reads and writes objects, `key` encrypts them, `manifest` and `file` have their
//! formats, and `merge` combines the runs of a backup. `create`, `restore`, `verify` and `prune` do
//! the work, and `target` prepares each bucket for a restore. `schedule` decides when a node makes
//! a backup. `quorate export` and `quorate import` also use `pages`, which reads values, and
//! `write`, which stores them. `legacy` translates renamed bucket properties. `series` detects an
//! emptied cluster, and `settings` compares a restored bucket with its backup.
//! `key_restore` restores one key, `crdt_restore` merges CRDTs, and `parts` splits large values.
//!
//! The tests in `model` compare all of this with simple rules, while clocks jump and storage fails.
//! The tests in `versions` read what later versions write. The tests in `alterations` restore
//! buckets whose keyspaces have changed.

#[cfg(test)]
mod alterations;
mod clock;
mod crdt_restore;
mod create;
mod error;
mod file;
mod key;
mod key_restore;
mod legacy;
mod manifest;
mod merge;
#[cfg(test)]
mod model;
mod pages;
mod parts;
mod progress;
mod prune;
mod rate_limit;
mod read;
mod repository;
mod restore;
mod retries;
mod schedule;
mod series;
mod settings;
mod target;
mod verify;
#[cfg(test)]
mod versions;
mod write;

pub use clock::Clock;
pub use create::{CreateOptions, CreateSummary, create};
pub use error::Error;
pub use key::Key;
pub use legacy::upgrade_property;
pub use manifest::{BackupCatalog, BucketManifest, Manifest};
pub use pages::{Paginator, ScanEntry};
pub use progress::Progress;
pub use prune::{PruneOptions, PruneSummary, RetentionPolicy, prune};
pub use repository::{Repository, directory_of, redact_location};
pub use restore::{RestoreOptions, RestoreSummary, bucket_flags, restore};
pub use retries::RetryState;
pub use schedule::{Schedule, ScheduleDecision};
pub use verify::{CorruptFile, VerifyReport, verify};
pub use write::{
    BackupPayload, StoredCrdt, StoredValue, change_crdt, create_bucket, has_exactly,
    missing_regions_hint, replace_values,
};
