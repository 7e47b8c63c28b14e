//! Closed buckets: a restore has exclusive access to its bucket until it opens it.
//!
//! Closing a bucket begins a new generation, so coordinators alone enforce the rule. One that knows
//! the generation also knows that it was closed, and one that does not gets no quorum (rule R11).
//!
//! A restore's requests name the closed generation. They are rejected once it is open or dropped,
//! so a restore that is still running cannot overwrite the clients.

use quorate_protocol::{
    BucketEntry, MissingResource, Options, RESERVED_PREFIX, Rejection, RestorePhase, RestoreSource,
};

use super::{BucketCatalog, BucketPolicy, Proposal};

/// The maximum total length of the names in a [`RestoreSource`], which every node stores.
const SOURCE_BYTES_MAX: usize = 256;

impl BucketCatalog {
    /// Rejects a client's request for a closed bucket, and a restore's request for any other.
    /// `policy` belongs to the bucket `name`.
    pub(crate) fn check_access(
        &self,
        name: &str,
        policy: &BucketPolicy,
        options: &Options,
    ) -> Result<(), Rejection> {
        match options.closed_generation {
            requested if requested == policy.closed_generation => Ok(()),
            Some(generation) => Err(restore_mismatch(self.entry(name), generation)),
            None => Err(Rejection::BucketClosed(name.to_owned())),
        }
    }
}

/// The error for a restore's request if `current` is not the closed `generation`.
fn restore_mismatch(current: BucketEntry, generation: u32) -> Rejection {
    if current.generation < generation {
        // This node has not learned of the restore yet, so another node may accept the request.
        return Rejection::BucketChanged(Box::new(current));
    }
    Rejection::NotFound(MissingResource::Other(format!(
        "restore not found: bucket '{}' was opened or dropped",
        current.name
    )))
}

/// Checks that a new restore may close the bucket.
pub(super) fn check_may_close(
    current: &BucketEntry,
    generation: u32,
    source: &RestoreSource,
) -> Result<(), Rejection> {
    if current.name.starts_with(RESERVED_PREFIX) {
        let reason = format!("system bucket '{}' cannot be closed", current.name);
        return Err(Rejection::InvalidArgument(reason));
    }
    let bytes = source.cluster.len() + source.bucket.len();
    if bytes > SOURCE_BYTES_MAX {
        return Err(Rejection::InvalidArgument(format!(
            "restore source too long: {bytes} bytes (limit {SOURCE_BYTES_MAX})"
        )));
    }
    if current.is_closed() {
        return Err(Rejection::BucketClosed(current.name.clone()));
    }
    if current.generation != generation {
        return Err(Rejection::BucketChanged(Box::new(current.clone())));
    }
    Ok(())
}

/// Proposes that the restore of `generation` enters `phase`, or confirms that it is in this phase.
///
/// A confirmation also increments the version. It thus needs a quorum, which intersects the quorum
/// of any opening that this node has missed.
pub(super) fn propose_phase(
    mut entry: BucketEntry,
    generation: u32,
    phase: RestorePhase,
) -> Result<Proposal, Rejection> {
    match &mut entry.restore {
        Some(restore) if entry.generation == generation && restore.phase <= phase => {
            restore.phase = phase;
        }
        _ => return Err(restore_mismatch(entry, generation)),
    }
    entry.version += 1;
    Ok(Proposal {
        entry,
        must_be_empty: false,
        may_skip_regions: false,
    })
}
