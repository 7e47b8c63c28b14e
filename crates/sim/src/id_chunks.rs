//! Decodes the items of a counter: its running totals and its chunks of operation ids. This decoder
//! is independent of the node's, so that the checkers do not share its bugs.

use std::collections::{BTreeMap, BTreeSet};

use quorate_causal::{DecodeError, Dot, Reader, Sibling};

/// The lowest item type code. Lower codes are the map field kinds on the path to an item.
const FIRST_ITEM_TYPE: u8 = 16;
const TOTAL: u8 = 19;
const ID_CHUNK: u8 = 20;
const ID_BYTES: u64 = 8;

/// An item of a counter or map. `total` identifies a running total by its first dot.
pub(crate) enum CounterItem {
    Total { total: Dot },
    Chunk { total: Dot, ids: IdExpiries },
    Other,
}

/// Each operation id's expiry time in Unix milliseconds, by the dot counter of its increment.
pub(crate) type IdExpiries = BTreeMap<u64, u64>;

impl CounterItem {
    /// # Panics
    /// If the format is unknown, so that no checker silently skips it.
    pub(crate) fn from_sibling(item: &Sibling) -> Self {
        Self::decode(item).expect("an item of a counter or map")
    }

    fn decode(item: &Sibling) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(&item.payload);
        let _format = reader.byte()?;
        let mut code = reader.byte()?;
        while code < FIRST_ITEM_TYPE {
            let name_bytes = reader.varint()?;
            reader.bytes(name_bytes)?;
            code = reader.byte()?;
        }
        if code != TOTAL && code != ID_CHUNK {
            return Ok(CounterItem::Other);
        }
        let total = Dot {
            counter: reader.varint()?,
            ..item.range.dot
        };
        if code == TOTAL {
            return Ok(CounterItem::Total { total });
        }

        let count = reader.varint()?;
        reader.bytes(count * ID_BYTES)?;
        let mut ids = IdExpiries::new();
        let mut counter = total.counter;
        let mut until_ms = 0u64;
        for _ in 0..count {
            counter += reader.varint()?;
            let _amount = reader.varint()?;
            let zigzag = reader.varint()?;
            until_ms = until_ms.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
            ids.insert(counter, until_ms);
        }
        Ok(CounterItem::Chunk { total, ids })
    }
}

/// Returns the dots of the sealed id chunks: all chunks except the newest one of each running
/// total.
pub(crate) fn sealed_chunks(items: &[Sibling]) -> BTreeSet<Dot> {
    let mut newest = BTreeMap::new();
    items
        .iter()
        .filter_map(|item| match CounterItem::from_sibling(item) {
            CounterItem::Chunk { total, .. } => newest.insert(total, item.range.dot),
            _ => None,
        })
        .collect()
}
