//! Identifies the owner of a data directory. The node records its identity at its first start, and
//! checks it at every later start.
//!
//! A node started with another node's data would cast that node's votes a second time. A node
//! started with a different initial layout than its cluster would look for keys on the wrong nodes.
//! Both mistakes would otherwise go unnoticed, so the node refuses to start.

use quorate_node::{max_feature_level, unsupported_feature_level};
use quorate_ring::{ClusterId, Layout, NodeId};
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DurabilityLevel, Family, Storage, StorageError,
};
use serde::{Deserialize, Serialize};

use crate::config::ValidatedConfig;
use crate::feature_levels::feature_levels;

const IDENTITY: &[u8] = b"identity";
const LAYOUT: &[u8] = b"layout";

#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Identity {
    cluster: ClusterId,
    node: NodeId,
    /// The node's name, which is used only in error messages.
    name: String,
}

/// Why this node cannot use a directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{0}")]
    Rejected(String),
    /// The directory is new, and the layout file requires a feature level that this version does
    /// not support.
    #[error("{0}")]
    FeatureLevel(String),
}

/// The contents of the identity record.
pub(crate) struct IdentityRecord {
    /// The layout of this node's first start.
    pub(crate) first: Layout,
    /// The commit of the identity record, if the directory is new. The caller must wait until this
    /// commit is on disk.
    pub(crate) created: Option<CommitSeq>,
}

/// Checks the layout file's feature level before a new directory stores it permanently. The file
/// may come from a newer version, or from a build with a different format whose levels have other
/// meanings.
fn check_feature_level(checked: &ValidatedConfig) -> Result<(), IdentityError> {
    let level = checked.layout.feature_level();
    if level <= max_feature_level(feature_levels()) {
        return Ok(());
    }
    Err(IdentityError::FeatureLevel(format!(
        "{}: {}. To migrate from a pre-release build, run `quorate init` and restore a backup \
         or export into the new cluster",
        checked.config.layout.display(),
        unsupported_feature_level(feature_levels(), level)
    )))
}

/// Checks the identity record of a directory, or writes it if the directory is new.
pub(crate) fn check(
    storage: &mut dyn Storage,
    checked: &ValidatedConfig,
) -> Result<IdentityRecord, IdentityError> {
    let own = Identity {
        cluster: checked.layout.cluster(),
        node: checked.id,
        name: checked.config.name.clone(),
    };
    let Some(found) = storage.get(Family::Meta, IDENTITY)? else {
        check_feature_level(checked)?;
        let mut batch = Batch::new();
        let json = serde_json::to_vec(&own).expect("identity is serializable");
        batch.put(Family::Meta, IDENTITY, json);
        let json = serde_json::to_vec(&checked.layout).expect("layout is serializable");
        batch.put(Family::Meta, LAYOUT, json);
        let seq = storage.commit(batch, DurabilityLevel::Synced);
        // Fail here only if the disk has already failed. The result of the sync arrives later as an
        // event.
        if let Some(CommitEvent::DiskFailed(reason)) = storage.submit() {
            return Err(StorageError::DiskFailed { reason }.into());
        }
        return Ok(IdentityRecord {
            first: checked.layout.clone(),
            created: Some(seq),
        });
    };
    let found: Identity = serde_json::from_slice(&found).map_err(|error| {
        IdentityError::Rejected(format!("invalid node identity record: {error}"))
    })?;
    if found.cluster != own.cluster {
        return Err(IdentityError::Rejected(format!(
            "cluster id mismatch: belongs to cluster {} ({}), expected cluster {}; check \
             `data_dir`",
            found.cluster, found.name, own.cluster
        )));
    }
    if found.node != own.node {
        return Err(IdentityError::Rejected(format!(
            "node identity mismatch: belongs to {} (node {}), expected {} (node {}); check \
             `data_dir`",
            found.name, found.node.0, own.name, own.node.0
        )));
    }
    let Some(layout) = storage.get(Family::Meta, LAYOUT)? else {
        return Err(IdentityError::Rejected(
            "stored layout is missing from an initialized data directory".into(),
        ));
    };
    let layout: Layout = serde_json::from_slice(&layout)
        .map_err(|error| IdentityError::Rejected(format!("invalid stored layout: {error}")))?;
    let first = layout.version();
    let given = checked.layout.version();
    if first == given && layout.digest() != checked.layout.digest() {
        return Err(IdentityError::Rejected(format!(
            "layout mismatch: stored version {first} differs from {}; restore the file from \
             another node and use `quorate cluster` for layout changes",
            checked.config.layout.display()
        )));
    }
    if first != given {
        tracing::warn!(
            node = checked.config.name,
            file = %checked.config.layout.display(),
            given,
            first,
            "ignoring modified layout file; using the stored cluster layout"
        );
    }
    Ok(IdentityRecord {
        first: layout,
        created: None,
    })
}
