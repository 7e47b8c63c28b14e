//! Writes to a counter, set or map with a TTL. All its elements share [one expiry
//! time](crate::base::shared_expiry).

use std::collections::BTreeSet;

use quorate_causal::{DotSet, ExpiryTime, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::expiry::{ExpiryRule, ExpiryUpdate, has_expired};
use crate::base::field::Kind;
use crate::base::shared_expiry::{
    SharedExpiry, evict_oldest_expiries, latest_written_ms, values_known_to_lost_replica,
};
use crate::base::sync::SyncState;
use crate::base::write::{Limits, NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::change::change_items;
use crate::datatypes::item::{is_client_visible, is_removal};
use crate::datatypes::limits::charge;
use crate::datatypes::visible::{items, unexpired, value_of};

/// Computes the delta for a CRDT that has or receives an expiry time. Items that have expired
/// locally are no longer part of the value. The delta also removes the expired items that
/// [`select_expired_items`] selects.
pub(crate) fn change_with_ttl(
    kind: Kind,
    operations: &OperationBatch,
    context: Option<&CausalContext>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Record, WriteError> {
    let now_ms = inputs.now_ms;
    let new_expiry = operations.expiry;
    let mut all = inputs.own.clone();
    all.merge(inputs.read);
    let visible = unexpired(&all, now_ms);
    let items = items(&visible);
    // Find the item that expires last. Items have different expiry times if several nodes created
    // the value concurrently.
    let latest = items.iter().max_by_key(|(item, end)| {
        let has_ttl = item.expiry.ever_had_ttl();
        (end.unwrap_or(u64::MAX), has_ttl, item.value_name())
    });
    // Choose the incarnation id (`name`) for the new items: that of the current value, or a fresh
    // one. The id makes a delayed item expire with its own value, not with a newer one.
    let name = match latest {
        Some((latest, _)) => latest.value_name(),
        None => name_for_new_value(new_expiry, &all, inputs),
    };
    // Keep only the local items that have the current expiry time, so that an increment starts a
    // new total instead of continuing an older one. Otherwise, a continuously used counter would
    // never expire.
    let mut continued = inputs.own.live().to_vec();
    continued.retain(|item| {
        let is_same = item.value_name() == name || !is_client_visible(&item.payload);
        is_same && visible.find(item.range.dot).is_some()
    });
    let continued = Record::from_parts(continued, inputs.own.tombstones().clone());
    let own = WriteContext {
        own: &continued,
        read: &visible,
        ..inputs
    };
    // If this write creates a new value, also remove old items: those that had expired by the time
    // the previous value was created.
    let up_to_ms = if items.is_empty() {
        all.expiries()
            .map(|sibling| sibling.expiry.since_ms())
            .max()
            .unwrap_or(0)
    } else {
        0
    };
    // Cap the time, because the node that created the previous value may have a fast clock.
    let up_to_ms = up_to_ms.min(now_ms);
    // If the write exceeds a limit, free up space by removing more expired items, and try again.
    let mut attempts = [
        (up_to_ms, inputs.sync_state),
        (now_ms, inputs.sync_state),
        (now_ms, SyncState::SYNCED),
    ]
    .into_iter();
    let (mut removed, mut change) = loop {
        let (up_to_ms, sync_state) = attempts.next().expect("the last attempt charges nothing");
        let (removed, limits) = select_expired_items(&all, up_to_ms, sync_state, inputs);
        match change_items(kind, operations, own, context, limits, next_dot) {
            Err(error) if is_limit_error(&error) && limits != inputs.limits => {}
            change => break (removed, change?),
        }
    };
    if change.live().iter().all(|item| is_removal(&item.payload)) {
        // The delta adds no data, so the write is a removal or a retried increment. Only for a
        // removal, apply the new expiry time to the remaining items.
        if new_expiry.is_some_and(|new| new.rule != ExpiryRule::IfNew) && operations.id.is_none() {
            let mut remaining: Vec<&Sibling> = items.iter().map(|(item, _)| *item).collect();
            remaining.retain(|item| !change.tombstones().contains(item.range.dot));
            change.merge(&build_expiry_delta(
                &remaining, &all, new_expiry, inputs, next_dot,
            ));
        }
        return Ok(change);
    }
    let mut live = change.live().to_vec();
    for item in &mut live {
        if !is_removal(&item.payload) && visible.find(item.range.dot).is_none() {
            item.expiry = item.expiry.moved_to(name);
        }
    }
    removed.join(change.tombstones());
    let expiries = match latest {
        Some(_) => {
            let items: Vec<&Sibling> = items
                .iter()
                .map(|(item, _)| *item)
                .chain(live.iter().filter(|item| !is_removal(&item.payload)))
                .collect();
            build_expiry_delta(&items, &all, new_expiry, inputs, next_dot)
        }
        None if name.at_ms().is_none() => Record::new(),
        None => {
            // An explicit TTL also covers what other nodes add to the key without a TTL.
            let is_explicit = new_expiry.is_some_and(|new| new.rule == ExpiryRule::Set);
            let time = if is_explicit && inputs.stores_write_times {
                ExpiryTime::default().changed(name.at_ms())
            } else {
                name
            };
            let first = SharedExpiry::new(name, [], 0).build_sibling(time, inputs, next_dot);
            Record::from_parts(vec![first], DotSet::new())
        }
    };
    let mut change = Record::from_parts(live, removed);
    change.merge(&expiries);
    Ok(change)
}

fn is_limit_error(error: &WriteError) -> bool {
    matches!(
        error,
        WriteError::TooMany { .. }
            | WriteError::TooLarge { .. }
            | WriteError::TooManyIds { .. }
            | WriteError::TooManyTotals { .. }
    )
}

/// Selects the expired items that a write removes from the record `all`. Without these removals, a
/// rate limiter's record would grow with each period. Also returns the write's limits, reduced by
/// the size of the expired items that stay.
///
/// An item is removed if it had expired at `up_to_ms`. A stored expiry time is removed after its
/// last item. A shortened expiry time is instead kept until the original deadline, as far as the
/// retention budget allows, because a delayed item would otherwise reappear. A value stays if,
/// according to `sync_state`, a replica may have extended it.
fn select_expired_items(
    all: &Record,
    up_to_ms: u64,
    sync_state: SyncState,
    inputs: WriteContext<'_>,
) -> (DotSet, Limits) {
    let now_ms = inputs.now_ms;
    let mut limits = inputs.limits;
    let leftovers = all
        .live_with_deadlines()
        .filter(|(sibling, end)| sibling.is_expiry() || has_expired(*end, now_ms))
        .map(|(sibling, _)| sibling);
    let kept = values_known_to_lost_replica(leftovers, created_ms, sync_state);
    let mut removed = DotSet::new();
    let mut used = BTreeSet::new();
    // The deadlines of the items that were written without a TTL, and are covered by one.
    let mut covering = BTreeSet::new();
    let mut unused = Vec::new();
    for (item, end) in all.live_with_deadlines().filter(|(s, _)| !s.is_expiry()) {
        if has_expired(end, up_to_ms) && !kept.contains(&item.value_name()) {
            removed.insert_range(item.range);
            continue;
        }
        used.insert(item.value_name());
        if !item.expiry.ever_had_ttl() {
            covering.extend(end);
        }
        if has_expired(end, now_ms) {
            charge(&mut limits, item);
        }
    }
    for (expiry, end) in all.live_with_deadlines().filter(|(s, _)| s.is_expiry()) {
        let name = expiry.value_name();
        let is_covering = end.is_some_and(|end| covering.contains(&end));
        if used.contains(&name) || kept.contains(&name) || is_covering {
            continue;
        }
        if has_expired(name.at_ms(), now_ms) && has_expired(end, up_to_ms) {
            removed.insert_range(expiry.range);
        } else {
            unused.push(expiry);
        }
    }
    evict_oldest_expiries(unused, |sibling| sibling.expiry.since_ms(), &mut removed);
    (removed, limits)
}

/// The time at which the value of a sibling certainly existed.
fn created_ms(sibling: &Sibling) -> u64 {
    if sibling.is_expiry() {
        sibling.expiry.since_ms()
    } else {
        sibling.expiry.written_ms()
    }
}

/// Chooses the incarnation id of a new value in the record `all`.
fn name_for_new_value(
    expiry: Option<ExpiryUpdate>,
    all: &Record,
    inputs: WriteContext<'_>,
) -> ExpiryTime {
    let is_covering = |stored: &Sibling| stored.expiry.covers_item_without_ttl(inputs.written_ms());
    match expiry.and_then(|new| new.at_ms) {
        Some(first) => ExpiryTime::new(Some(unique_first_expiry_ms(first, all, inputs.now_ms))),
        // The TTL of a deleted value must not cover the new one.
        None if all.expiries().any(is_covering) => {
            ExpiryTime::first_unused_incarnation_id(|name| is_used(all, name))
        }
        None => ExpiryTime::default(),
    }
}

/// Chooses the initial expiry time for a new value: the earliest time at or after `first` that no
/// other value of the key uses. Reusing a time could resurrect an expired value. `first` may be in
/// the past, because the pre-read takes time.
fn unique_first_expiry_ms(first: u64, all: &Record, now_ms: u64) -> u64 {
    (first.max(now_ms + 1)..)
        .find(|candidate| !is_used(all, ExpiryTime::new(Some(*candidate))))
        .expect("a record has fewer values")
}

/// Whether any sibling in the record belongs to the value whose incarnation id is `name`.
fn is_used(all: &Record, name: ExpiryTime) -> bool {
    all.live().iter().any(|s| s.value_name() == name)
}

/// Returns a delta that stores the expiry time of each value to which these items belong. `all` is
/// the key's record. If the client sets an `expiry`, the delta also rewrites the items that had no
/// TTL.
fn build_expiry_delta(
    items: &[&Sibling],
    all: &Record,
    expiry: Option<ExpiryUpdate>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Record {
    // Ignore the expiry times of earlier, expired values, which would otherwise be resurrected.
    let visible = unexpired(all, inputs.now_ms);
    let mut live = Vec::new();
    let written_ms = latest_written_ms(items.iter().copied());
    let lacks_ttl = |item: &&Sibling| !item.expiry.ever_had_ttl();
    let with_ttl = items.iter().filter(|item| !lacks_ttl(item));
    let mut names: BTreeSet<ExpiryTime> = with_ttl.map(|item| item.value_name()).collect();
    // Add the expiry times that cover items without a TTL. Each of them covers the earliest.
    let earliest_ms = items
        .iter()
        .copied()
        .filter(lacks_ttl)
        .map(|item| item.expiry.written_ms())
        .filter(|written_ms| *written_ms > 0)
        .min();
    let covering = visible
        .expiries()
        .filter(|stored| earliest_ms.is_some_and(|ms| stored.expiry.covers_item_without_ttl(ms)));
    names.extend(covering.map(Sibling::value_name));
    for name in names {
        let stored = visible.expiries().filter(|s| s.value_name() == name);
        let shared = SharedExpiry::new(name, stored, written_ms);
        let current = shared.current().unwrap_or(name);
        let new = expiry.filter(|new| !new.is_noop_for(current.at_ms()));
        let time = new.map_or(current, |new| current.changed(new.at_ms));
        // Skip storing an expiry time that equals the value's initial one. The items carry that
        // time as their incarnation id (`name`).
        if time == name && shared.current().is_none() {
            continue;
        }
        live.push(shared.build_sibling(time, inputs, next_dot));
    }
    if let Some(new) = expiry.filter(|new| !new.is_noop_for(None))
        && let Some(at_ms) = new.at_ms
        && items.iter().any(lacks_ttl)
    {
        let name = ExpiryTime::first_unused_incarnation_id(|name| is_used(all, name));
        let time = ExpiryTime::default().changed(Some(at_ms));
        live.push(SharedExpiry::new(name, [], written_ms).build_sibling(time, inputs, next_dot));
        // Rewrite all items without a TTL, including operation id chunks. A replica must never
        // receive a counter total without its ids.
        let parts = visible
            .live()
            .iter()
            .chain(items.iter().copied())
            .filter(lacks_ttl)
            .filter(|item| !is_removal(&item.payload));
        live.extend(parts.map(|item| Sibling {
            expiry: item.expiry.moved_to(name),
            ..item.clone()
        }));
    }
    Record::from_parts(live, DotSet::new())
}

/// Computes the delta of a write that only updates the expiry time. The delta is empty if there is
/// no value, for example because it was deleted after the read.
pub(crate) fn expire(
    kind: Kind,
    expiry: ExpiryUpdate,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Record, WriteError> {
    let mut all = inputs.read.clone();
    all.merge(inputs.own);
    let visible = unexpired(&all, inputs.now_ms);
    if value_of(kind, &visible)?.is_none() {
        return Ok(Record::new());
    }
    let items: Vec<&Sibling> = items(&visible).into_iter().map(|(item, _)| item).collect();
    let mut change = build_expiry_delta(&items, &all, Some(expiry), inputs, next_dot);
    if visible
        .live()
        .iter()
        .any(|item| inputs.own.find(item.range.dot).is_none())
    {
        // Add the visible items to the delta. The client's response is built from this vnode's
        // record, which may lack some of them.
        change.merge(&visible);
    }
    Ok(change)
}
