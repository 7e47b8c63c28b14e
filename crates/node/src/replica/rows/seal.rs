//! The *seal*: the row in which a node that shuts down cleanly leaves its actor ids to its next run
//! (rule R1).

use bytes::{Buf as _, BufMut as _};
use quorate_causal::{Actor, Dot};
use quorate_protocol::VnodeId;
use quorate_ring::{KeyspaceId, NodeId, Partition};
use quorate_storage::{Batch, Family, Storage, StorageError};

use crate::replica::rows::{keys, malformed};

/// Who may allow a run to resume the sealed actor ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ticket {
    /// The id of the run that has stored the seal.
    pub(crate) run: u128,
    /// The peer that must confirm that no other run has followed that one.
    pub(crate) grantor: NodeId,
}

#[derive(Debug)]
pub(crate) struct Seal {
    pub(crate) ticket: Ticket,
    /// The last dot that each vnode has created.
    pub(crate) dots: Vec<(VnodeId, Dot)>,
}

/// The seal. `None` unless the last run has stored one.
pub(crate) fn get(storage: &dyn Storage) -> Result<Option<Seal>, StorageError> {
    let Some(row) = storage.get(Family::Meta, keys::SEAL)? else {
        return Ok(None);
    };
    let seal = decode(&row).map_err(|_| malformed(Family::Meta, keys::SEAL, "invalid seal"))?;
    Ok(Some(seal))
}

fn decode(mut row: &[u8]) -> Result<Seal, bytes::TryGetError> {
    let ticket = Ticket {
        run: row.try_get_u128()?,
        grantor: NodeId(row.try_get_u64()?),
    };
    let mut dots = Vec::new();
    while !row.is_empty() {
        let vnode = VnodeId {
            partition: Partition(row.try_get_u16()?),
            keyspace: KeyspaceId(row.try_get_u64()?),
        };
        let dot = Dot {
            actor: Actor(row.try_get_u128()?),
            counter: row.try_get_u64()?,
        };
        dots.push((vnode, dot));
    }
    Ok(Seal { ticket, dots })
}

pub(crate) fn put(seal: &Seal, batch: &mut Batch) {
    let mut row = Vec::new();
    row.put_u128(seal.ticket.run);
    row.put_u64(seal.ticket.grantor.0);
    for (vnode, dot) in &seal.dots {
        row.put_u16(vnode.partition.0);
        row.put_u64(vnode.keyspace.0);
        row.put_u128(dot.actor.0);
        row.put_u64(dot.counter);
    }
    batch.put(Family::Meta, keys::SEAL, row);
}

pub(crate) fn delete(batch: &mut Batch) {
    batch.delete(Family::Meta, keys::SEAL);
}
