//! Trims full chunks of operation ids from a counter's delta, because healthy replicas already have
//! them.
//!
//! *Invariant:* a replica that has a chunk also has the retained ids of all earlier chunks of the
//! same counter total. The trimmed delta therefore needs only one dependency per total.

use std::collections::BTreeMap;

use quorate_causal::{Dot, DotRange, Record};

use crate::base::write::Omission;
use crate::datatypes::item::id_chunk;

/// See [`ValueSemantics::trim`](crate::ValueSemantics::trim).
pub(super) fn trim(delta: &mut Record, own: &Record) -> Omission {
    // Maps each counter total seen so far to its newest omitted chunk, if any.
    let mut dependencies: BTreeMap<Dot, Option<Dot>> = BTreeMap::new();
    let mut omitted = Vec::new();
    let mut kept = Vec::new();
    let items: Vec<_> = own.find_each(delta).collect();
    for (item, stored) in items.into_iter().rev() {
        let dot = item.range.dot;
        if let Some(chunk) = id_chunk(&item.payload) {
            let total = chunk.total(dot);
            if let Some(dependency) = dependencies.get_mut(&total)
                && stored.is_some_and(|stored| stored.expiry == item.expiry)
            {
                dependency.get_or_insert(dot);
                omitted.push(item.clone());
                continue;
            }
            dependencies.entry(total).or_default();
        }
        kept.push(item);
    }
    if omitted.is_empty() {
        return Omission::default();
    }
    let kept = kept.into_iter().rev().cloned().collect();
    *delta = Record::from_parts(kept, delta.tombstones().clone());
    let dependencies = dependencies.into_values().flatten().map(DotRange::single);
    Omission {
        items: omitted,
        dependencies: dependencies.collect(),
    }
}
