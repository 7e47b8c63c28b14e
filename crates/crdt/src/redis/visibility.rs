//! Decides which items of a Redis key a `SET`, a `DEL` or a deadline has ended.
//!
//! Each of these ends the items that were written before it, even if its node had not seen
//! them. An item that was written later is a *survivor* of a `SET` or `DEL`, or a *late item* of an
//! expired epoch. An item is
//!
//! - *hidden* if a later `SET`, `DEL` or [reset](super::resets) has removed it, or if its epoch has
//!   no known expiry time and a later epoch expired after the item was written and before the
//!   latest epoch started,
//! - *expired* if its deadline has passed, or if its epoch has lost data,
//! - *current* otherwise.

use std::collections::{BTreeMap, BTreeSet};

use quorate_causal::{Dot, Sibling};

use super::epoch::began_ms;
use super::item::{IncrementTotal, Item, RedisItemPayload, Reset};
use crate::base::expiry::has_expired;

pub(super) struct StoredItem<'a> {
    pub(super) sibling: &'a Sibling,
    pub(super) item: Item<'a>,
    /// When the item expires, in milliseconds since the Unix epoch.
    pub(super) end_ms: Option<u64>,
    pub(super) end_source: EndSource,
    pub(super) is_expired: bool,
    /// Whether a later epoch hides the item.
    pub(super) is_hidden: bool,
    /// Whether the item is part of the client-visible value: it is current, has content, and is not
    /// replaced by another current item.
    pub(super) is_visible: bool,
}

/// Where the deadline of an item comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EndSource {
    /// From the expiry entry of its epoch. Garbage collection finds only such deadlines.
    Epoch,
    /// From the item itself, because its epoch has no expiry entry.
    Item,
    /// From the item itself, because it was written after the deadline of its epoch.
    LateItem,
    /// From the value of the `SET` that the item has survived.
    NewValue,
}

/// A stored expiry time.
#[derive(Clone, Copy)]
pub(super) struct ExpiryEntry<'a> {
    pub(super) epoch: u64,
    pub(super) sibling: &'a Sibling,
    /// The deadline of the epoch, in milliseconds since the Unix epoch.
    pub(super) end_ms: Option<u64>,
}

impl<'a> StoredItem<'a> {
    /// Creates a current item. `end_ms` is the deadline that the record gives its sibling, and
    /// `entry` is the expiry entry of its epoch.
    pub(super) fn new(
        sibling: &'a Sibling,
        item: Item<'a>,
        end_ms: Option<u64>,
        entry: Option<&ExpiryEntry<'_>>,
    ) -> Self {
        let (end_ms, end_source) = match entry {
            Some(entry) if entry.end_ms == end_ms => (end_ms, EndSource::Epoch),
            Some(_) => (item.end_ms, EndSource::LateItem),
            None => (item.end_ms, EndSource::Item),
        };
        StoredItem {
            sibling,
            item,
            end_ms,
            end_source,
            is_expired: false,
            is_hidden: false,
            is_visible: false,
        }
    }

    pub(super) fn is_current(&self) -> bool {
        !self.is_expired && !self.is_hidden
    }

    pub(super) fn written_ms(&self) -> u64 {
        self.sibling.expiry.written_ms()
    }

    /// Returns the version of a total that the item stores, with the dot that its actor gave it.
    pub(super) fn total_version(&self) -> Option<(Dot, IncrementTotal<'a>)> {
        match self.item.content {
            RedisItemPayload::Total(total) => Some((self.sibling.range.dot, total)),
            RedisItemPayload::Snapshot(dot, total) => Some((dot, total)),
            _ => None,
        }
    }

    pub(super) fn is_snapshot(&self) -> bool {
        matches!(self.item.content, RedisItemPayload::Snapshot(..))
    }

    pub(super) fn is_stripped(&self) -> bool {
        self.item.content == RedisItemPayload::NoData
    }

    /// Returns a sort key that orders epochs by expiry time.
    pub(super) fn expiry_order(&self) -> (u64, u64) {
        (self.end_ms.unwrap_or(u64::MAX), self.item.epoch)
    }
}

/// Hides the items that the `SET` or `DEL` at `low_water_mark` has replaced. The survivors of a
/// `SET` join its value until that expires, or are hidden too if they have another type.
pub(super) fn hide_replaced(items: &mut [StoredItem<'_>], low_water_mark: u64) {
    if items.iter().all(|it| it.item.epoch >= low_water_mark) {
        return;
    }
    let new_value = items
        .iter()
        .filter(|it| it.item.epoch == low_water_mark && it.end_source != EndSource::LateItem)
        .filter(|it| it.item.content.is_data() || it.is_stripped())
        .max_by_key(|it| it.is_stripped())
        .map(|it| (it.item.content.type_name(), it.end_ms));
    for stored in items.iter_mut().filter(|it| it.item.epoch < low_water_mark) {
        let written_ms = stored.written_ms();
        stored.is_hidden = written_ms <= began_ms(low_water_mark);
        if let Some((type_name, end_ms)) = new_value
            && !has_expired(end_ms, written_ms)
        {
            let content = stored.item.content.original();
            stored.is_hidden |= type_name.is_some() && content.type_name() != type_name;
            stored.end_ms = end_ms;
            stored.end_source = EndSource::NewValue;
        }
    }
}

/// Hides the items that a node wrote to an earlier epoch before it learned of the TTL that has
/// `ended` a later one.
pub(super) fn hide_before(items: &mut [StoredItem<'_>], ended: &ExpiryEntry<'_>) {
    for stored in items {
        stored.is_hidden |= stored.item.epoch < ended.epoch
            && stored.end_source == EndSource::Item
            && !has_expired(ended.end_ms, stored.written_ms());
    }
}

/// Hides the versions of totals that were written before a command reset their total.
pub(super) fn hide_reset(items: &mut [StoredItem<'_>], resets: &[(&Sibling, Reset<'_>)]) {
    if resets.is_empty() {
        return;
    }
    let mut removed_ms: BTreeMap<Dot, u64> = BTreeMap::new();
    for (_, reset) in resets.iter().filter(|(_, reset)| reset.is_by_command) {
        let latest_ms = removed_ms
            .entry(reset.total.first_dot(reset.dot))
            .or_default();
        *latest_ms = reset.removed_ms.max(*latest_ms);
    }
    for stored in items {
        if let Some((dot, total)) = stored.total_version()
            && let Some(removed_ms) = removed_ms.get(&total.first_dot(dot))
        {
            stored.is_hidden |= stored.written_ms() <= *removed_ms;
        }
    }
}

/// Marks the items that have expired at `now_ms`. An epoch whose data was deleted counts as
/// expired, even if its expiry time has since been extended.
pub(super) fn mark_expired(items: &mut [StoredItem<'_>], now_ms: u64) {
    let stripped = items.iter().filter(|stored| stored.is_stripped());
    let stripped: BTreeSet<u64> = stripped.map(|stored| stored.item.epoch).collect();
    for stored in items {
        let has_lost_data =
            stored.end_source != EndSource::LateItem && stripped.contains(&stored.item.epoch);
        stored.is_expired = has_lost_data || has_expired(stored.end_ms, now_ms);
    }
}
