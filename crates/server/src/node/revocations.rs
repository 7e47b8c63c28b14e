//! Stores a node's revocation list in its data directory.

use std::path::Path;
use std::{fs, io};

use quorate_protocol::{RevocationNotice, Revocations};
use quorate_trust::replace_file;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The file in the data directory that stores the revocation list.
const FILE: &str = "REVOKED";

/// The contents of the file. The notices share the file with the list, so that an operator can undo
/// a mistaken revocation in one place.
#[derive(Serialize)]
struct RevocationFile<'a> {
    #[serde(flatten)]
    list: &'a Revocations,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    rejected_by: &'a [RevocationNotice],
}

/// The notices of a [`RevocationFile`]. They are parsed separately, because serde cannot read the
/// list's integer keys through `flatten`.
#[derive(Default, Deserialize)]
struct SavedNotices {
    #[serde(default)]
    rejected_by: Vec<RevocationNotice>,
}

/// The revocation list in a node's data directory. Empty if there is none or it is unreadable.
#[must_use]
pub fn saved_revocations(data_dir: &Path) -> Revocations {
    load(data_dir)
}

/// Returns the saved notices from members that this node is revoked.
pub(crate) fn saved_notices(data_dir: &Path) -> Vec<RevocationNotice> {
    load::<SavedNotices>(data_dir).rejected_by
}

/// Checks that the revocation file is not damaged. Peers could resend the list, but a removed node
/// would forget that it was removed.
pub(crate) fn check_file(data_dir: &Path) -> Result<(), String> {
    read::<Revocations>(data_dir)
        .and(read::<SavedNotices>(data_dir))
        .map(drop)
        .map_err(|error| {
            format!(
                "failed to read {FILE}: {error}; correct the file, or delete it if this node is \
                 still a cluster member"
            )
        })
}

fn read<T: DeserializeOwned + Default>(data_dir: &Path) -> io::Result<T> {
    match fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        text => serde_json::from_slice(&text?).map_err(io::Error::other),
    }
}

fn load<T: DeserializeOwned + Default>(data_dir: &Path) -> T {
    read(data_dir).unwrap_or_else(|error| {
        tracing::error!(dir = %data_dir.display(), %error, "failed to read revocation list");
        T::default()
    })
}

/// Replaces the list and the notices on disk durably.
pub(crate) fn save(
    data_dir: &Path,
    list: &Revocations,
    rejected_by: &[RevocationNotice],
) -> Result<(), String> {
    let file = RevocationFile { list, rejected_by };
    let text = serde_json::to_vec(&file).expect("strings and numbers always serialise");
    let saved = replace_file(&data_dir.join(FILE), &text, 0o600);
    saved.map_err(|error| format!("failed to save revocation list: {error}"))
}
