//! Validates additions to the revocation list.

use quorate_access::OPERATOR;
use quorate_protocol::{LiveLayouts, Revocations};

/// The maximum number of entries in the revocation list. A full list takes 3 MiB, and is sent on
/// every peer connection.
const ENTRIES_MAX: usize = 50_000;

/// The maximum length of an entry's key, which is that of a token hash. Client names are shorter.
const KEY_BYTES_MAX: usize = 64;

/// How many generations of a client certificate one request may revoke. Without a limit, a stolen
/// certificate could revoke all future generations of the operator's `cli` certificate.
const GENERATIONS_PER_REQUEST_MAX: u64 = 1 << 16;

/// Checks that a request may add `new` to the `known` list. `layouts` is `None` if this node does
/// not know the current members.
pub(super) fn validate(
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
pub(super) fn limit_to_layout_version(revoked: &Revocations, version: u64) -> Revocations {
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
pub(super) fn check_capacity(new: &Revocations, known: &Revocations) -> Result<(), String> {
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
