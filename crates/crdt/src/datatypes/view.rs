//! A decoded view of a counter, set or map. It applies *deferred removals*, which may reach a
//! replica before the additions that they remove.

use std::collections::BTreeMap;

use quorate_causal::{DecodeError, DotSet, Record, Sibling};

use crate::base::timestamp::Timestamp;
use crate::datatypes::counter::Counter;
use crate::datatypes::item::{DeferredRemoval, Item, ItemPayload, parse};
use crate::datatypes::targets::covers;

pub(crate) struct View<'a> {
    pub(crate) items: Vec<(&'a Sibling, Item<'a>)>,
    /// The counters, keyed by field path.
    pub(crate) counters: BTreeMap<&'a [u8], Counter<'a>>,
}

impl<'a> View<'a> {
    pub(crate) fn decode(record: &'a Record) -> Result<Self, DecodeError> {
        View::from_siblings(record.live().iter())
    }

    pub(crate) fn from_siblings(
        siblings: impl Iterator<Item = &'a Sibling>,
    ) -> Result<Self, DecodeError> {
        let mut items = Vec::with_capacity(siblings.size_hint().0);
        for sibling in siblings.filter(|sibling| !sibling.is_expiry()) {
            items.push((sibling, parse(&sibling.payload)?));
        }
        let mut view = View {
            items,
            counters: BTreeMap::new(),
        };
        view.counters = view.build_counters()?;
        Ok(view)
    }

    /// Returns the deferred removals, each with the sibling that stores it.
    pub(crate) fn deferred(&self) -> Vec<(&'a Sibling, &DeferredRemoval)> {
        self.items
            .iter()
            .filter_map(|(sibling, item)| match &item.content {
                ItemPayload::Deferred(deferred) => Some((*sibling, &**deferred)),
                _ => None,
            })
            .collect()
    }

    /// Indexes the deferred removals for repeated lookups.
    pub(crate) fn removals(&self) -> RemovalIndex<'_> {
        let all: Vec<&DeferredRemoval> = self.deferred().into_iter().map(|(_, r)| r).collect();
        let mut dots = DotSet::new();
        for removal in &all {
            dots.join(&removal.context.dots);
        }
        RemovalIndex { all, dots }
    }

    /// The latest timestamp of any register in a map.
    pub(crate) fn latest(&self) -> Timestamp {
        let timestamps = self
            .items
            .iter()
            .filter_map(|(_, item)| match item.content {
                ItemPayload::Text(timestamp, _) => Some(timestamp),
                _ => None,
            });
        timestamps.max().unwrap_or_default()
    }

    fn build_counters(&self) -> Result<BTreeMap<&'a [u8], Counter<'a>>, DecodeError> {
        let mut counters: BTreeMap<&[u8], Counter<'_>> = BTreeMap::new();
        let mut resets = Vec::new();
        for (_, removal) in self.deferred() {
            for (began, sum) in removal.context.sums.iter() {
                resets.push((began, Some((&removal.targets, sum))));
            }
        }
        resets.sort_by_key(|(began, _)| *began);
        for (sibling, item) in &self.items {
            let dot = sibling.range.dot;
            let (counter, began) = match &item.content {
                ItemPayload::Total(total) => {
                    let (began, sum) = total.id_and_version(dot)?;
                    let counter = counters.entry(item.place).or_default();
                    counter.totals.insert_if_newer(began, sum);
                    counter.total_items.push((sibling, *total));
                    (counter, began)
                }
                ItemPayload::Idempotency(chunk) => {
                    let counter = counters.entry(item.place).or_default();
                    counter.chunks.push((sibling, *chunk));
                    (counter, chunk.total(dot))
                }
                _ => continue,
            };
            // Match each reset against only the first item of its counter total, because all items
            // of a total have the same field path.
            let first = resets.partition_point(|(total, _)| *total < began);
            let resets_of_total = resets[first..]
                .iter_mut()
                .take_while(|(total, _)| *total == began)
                .map_while(|(_, reset)| reset.take());
            for (targets, sum) in resets_of_total {
                if covers(targets, &sibling.payload) {
                    counter.removed.insert_if_newer(began, sum);
                }
            }
        }
        Ok(counters)
    }
}

/// A value's deferred removals, indexed for repeated lookups.
pub(crate) struct RemovalIndex<'v> {
    all: Vec<&'v DeferredRemoval>,
    /// The union of the dots that all deferred removals cover. Most live items are not in this set,
    /// so one lookup usually rules out a removal.
    dots: DotSet,
}

impl RemovalIndex<'_> {
    /// Whether a deferred removal covers this item. Not valid for totals, which can be partly
    /// removed; [`Counter`] handles those.
    pub(crate) fn removes(&self, sibling: &Sibling) -> bool {
        let dot = sibling.range.dot;
        self.dots.contains(dot)
            && self.all.iter().any(|removal| {
                removal.context.dots.contains(dot) && covers(&removal.targets, &sibling.payload)
            })
    }
}
