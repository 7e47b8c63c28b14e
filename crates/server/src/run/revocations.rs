//! Stores a node's revocation list, and validates additions to it.

use std::path::Path;
use std::{fs, io};

use quorate_access::OPERATOR;
use quorate_protocol::{LiveLayouts, RevocationNotice, Revocations};
use quorate_trust::replace_file;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The file in the data directory that stores the revocation list.
const FILE: &str = "REVOKED";

/// The maximum number of entries in the revocation list. A full list takes 3 MiB, and is sent on
/// every peer connection.
const ENTRIES_MAX: usize = 50_000;

/// The maximum length of an entry's key, which is that of a token hash. Client names are shorter.
const KEY_BYTES_MAX: usize = 64;

/// How many generations of a client certificate one request may revoke. Without a limit, a stolen
/// certificate could revoke all future generations of the operator's `cli` certificate.
const GENERATIONS_PER_REQUEST_MAX: u64 = 1 << 16;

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

/// Checks that a request may add `new` to the `known` list. `layouts` is `None` if this node does
/// not know the current members.
pub(crate) fn validate(
    new: &Revocations,
    known: &Revocations,
    layouts: Option<&LiveLayouts>,
) -> Result<(), String> {
    let mut is_future = new.clients().any(|(name, below)| {
        below.saturating_sub(known.client(name)) > GENERATIONS_PER_REQUEST_MAX
    });
    for (id, below) in new.nodes() {
        let layouts = layouts.ok_or("current layout not yet available on this node")?;
        if let Some(member) = layouts.node(id) {
            return Err(format!(
                "{} is a cluster member; remove it with `quorate cluster leave`",
                member.name
            ));
        }
        is_future |=
            below >= Revocations::first_generation_for_layout(layouts.newest().version() + 1);
    }
    if is_future {
        return Err("invalid revocation: certificate generation out of range".to_owned());
    }
    let is_long = |key: &str| key.len() > KEY_BYTES_MAX;
    let tokens = new.tokens().read();
    if new.clients().any(|(name, _)| is_long(name)) || tokens.iter().any(|hash| is_long(hash)) {
        return Err(format!("name too long (limit {KEY_BYTES_MAX} bytes)"));
    }
    Ok(())
}

/// Returns `revoked` without the node revocations that belong to a layout newer than `version`.
pub(crate) fn limit_to_layout_version(revoked: &Revocations, version: u64) -> Revocations {
    let mut later = Revocations::default();
    for (id, below) in revoked.nodes() {
        if below >= Revocations::first_generation_for_layout(version + 1) {
            later.revoke_node(id, below);
        }
    }
    revoked.without(&later)
}

/// Checks that the list has room for an operator's request. Nodes have a separate limit, and a
/// revocation of the operator's `cli` certificate is always accepted.
pub(crate) fn check_capacity(new: &Revocations, known: &Revocations) -> Result<(), String> {
    let new_nodes = new.nodes().count();
    let known_nodes = known.nodes().count();
    let others = new.len() - new_nodes - usize::from(new.client(OPERATOR) > 0);
    let exceeds = |known: usize, added: usize| added > 0 && known + added > ENTRIES_MAX;
    if exceeds(known_nodes, new_nodes) || exceeds(known.len() - known_nodes, others) {
        return Err(format!(
            "revocation list full (limit {ENTRIES_MAX} entries)"
        ));
    }
    Ok(())
}
