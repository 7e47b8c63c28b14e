//! Evidence that a cluster exists, which makes `quorate create-cluster` fail.
//!
//! A node writes the cluster id into the file `FOUNDED` beside its layout file. That is outside the
//! data directory, so it survives a disk replacement. A missing file does not prove that the
//! cluster is new.

use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_ring::{ClusterId, Layout};

use super::files::{InitError, read_json};
use super::members::{self, Membership};
use crate::config::NodeConfig;

const FILE: &str = "FOUNDED";

/// Records that the cluster exists.
pub(crate) fn record(layout_file: &Path, cluster: ClusterId) -> io::Result<()> {
    let path = layout_file.with_file_name(FILE);
    if is_recorded(&path, cluster) {
        return Ok(());
    }
    fs::write(path, format!("{cluster}\n"))
}

fn is_recorded(path: &Path, cluster: ClusterId) -> bool {
    fs::read_to_string(path).is_ok_and(|text| text.trim() == cluster.to_string())
}

/// Returns a local file that proves that this node's cluster has already been created, if there is
/// one.
///
/// # Errors
///
/// If the node's layout file cannot be read.
pub fn find_founding_evidence(node: &NodeConfig) -> Result<Option<PathBuf>, InitError> {
    let layout: Layout = read_json(&node.layout)?;
    let path = node.layout.with_file_name(FILE);
    if is_recorded(&path, layout.cluster()) {
        return Ok(Some(path));
    }
    let dir = node.file.parent().unwrap_or(Path::new("."));
    let has_changed = Membership::read(dir).is_ok_and(|membership| membership.version > 1);
    Ok(has_changed.then(|| dir.join(members::FILE)))
}
