//! Writes to a counter, set or map with a TTL. All its elements share [one expiry
//! time](crate::base::shared_expiry).

use std::collections::BTreeSet;

use quorate_causal::{DotSet, Expiry, ExpiryTime, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::expiry::{ExpiryRule, ExpiryUpdate, is_over};
use crate::base::field::Kind;
use crate::base::shared_expiry::{SharedExpiry, forget_oldest};
use crate::base::write::{Change, Limits, NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::change::change_items;
use crate::datatypes::item::{is_removal, is_shown};
use crate::datatypes::limits::charge;
use crate::datatypes::visible::{items, unexpired, value_of};

/// A change of a CRDT that has an expiry time, or gets one. What has expired here does not
/// belong to the value any more. The change also removes [`outdated`] parts of the record.
pub(crate) fn change_with_ttl(
    kind: Kind,
    operations: &OperationBatch,
    context: Option<&CausalContext>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Record, WriteError> {
    let (now_ms, new_expiry) = (inputs.now_ms, operations.expiry);
    let mut all = inputs.own.clone();
    all.merge(inputs.read);
    let shown = unexpired(&all, now_ms);
    let items = items(&shown);
    // If nodes have created the value at the same time, its items have different expiry times.
    let latest = items.iter().max_by_key(|(item, end)| {
        let is_dated = item.expiry.has_any();
        (end.unwrap_or(u64::MAX), is_dated, item.value_name())
    });
    // An item names its value. So it expires together with this value, even if it arrives late,
    // when the key has another value.
    let name = match latest {
        Some((latest, _)) => latest.value_name(),
        None => {
            let first = new_expiry.and_then(|new| new.at_ms);
            ExpiryTime::new(first.map(|first| unused(first, &all, now_ms)))
        }
    };
    let expiry = Expiry::of_item(name);
    // An increment adds to the total of its node. But if this total has another expiry time, the
    // increment begins a new one. Otherwise, a counter that is always in use would never expire.
    let mut continued = inputs.own.live().to_vec();
    continued.retain(|item| {
        let is_same = item.expiry == expiry || !is_shown(&item.payload);
        is_same && shown.find(item.range.dot).is_some()
    });
    let continued = Record::from_parts(continued, inputs.own.tombstones().clone());
    let own = WriteContext {
        own: &continued,
        read: &shown,
        ..inputs
    };
    // A write that begins a new value removes what had expired before the last one began.
    let last_began = all.expiries().map(|sibling| sibling.expiry.since_ms());
    let up_to_ms = last_began.max().filter(|_| items.is_empty()).unwrap_or(0);
    // The clock of the node that began it may be ahead.
    let up_to_ms = up_to_ms.min(now_ms);
    let (mut removed, limits) = outdated(&all, inputs.limits, up_to_ms, now_ms);
    let mut change = change_items(kind, operations, own, context, limits, next_dot);
    let has_no_room = |why: &WriteError| {
        matches!(
            why,
            WriteError::TooMany { .. }
                | WriteError::TooLarge { .. }
                | WriteError::TooManyIds { .. }
                | WriteError::TooManyTotals { .. }
        )
    };
    if limits != inputs.limits && change.as_ref().is_err_and(has_no_room) {
        // Remove everything that has expired.
        removed = outdated(&all, inputs.limits, now_ms, now_ms).0;
        change = change_items(kind, operations, own, context, inputs.limits, next_dot);
    }
    let mut change = change?;
    let adds = |item: &&Sibling| !is_removal(&item.payload);
    if !change.live().iter().any(|item| adds(&item)) {
        // A removal sets the expiry time of what it leaves. The retry of an increment does not.
        if new_expiry.is_some_and(|new| new.rule != ExpiryRule::IfNew) && operations.id.is_none() {
            let mut left: Vec<&Sibling> = items.iter().map(|(item, _)| *item).collect();
            left.retain(|item| !change.tombstones().contains(item.range.dot));
            change.merge(&expiries_of(&left, &all, new_expiry, inputs, next_dot));
        }
        return Ok(change);
    }
    let mut live = change.live().to_vec();
    for item in &mut live {
        if adds(&&*item) && shown.find(item.range.dot).is_none() {
            item.expiry = expiry;
        }
    }
    removed.join(change.tombstones());
    let expiries = match latest {
        Some(_) => {
            let items = items.iter().map(|(item, _)| *item);
            let items: Vec<&Sibling> = items.chain(live.iter().filter(adds)).collect();
            expiries_of(&items, &all, new_expiry, inputs, next_dot)
        }
        None => {
            let new = SharedExpiry::new(name, []);
            let begun = expiry.has_any().then(|| new.store(name, inputs, next_dot));
            Record::from_parts(begun.into_iter().collect(), DotSet::new())
        }
    };
    let mut change = Record::from_parts(live, removed);
    change.merge(&expiries);
    Ok(change)
}

/// The expired parts of a CRDT's record that a write removes, and the limits that the other
/// expired parts leave for the present value. Without such removals, the record of a rate limiter
/// would grow with each period. `all` is the record of the key.
///
/// This removes items that had expired at the time `up_to_ms`. An expiry time is removed after its
/// last item, unless it was shortened: then a late item would return without it, until the first
/// expiry time of its value. Such expiry times stay until then, but only the newest ones.
fn outdated(all: &Record, mut limits: Limits, up_to_ms: u64, now_ms: u64) -> (DotSet, Limits) {
    let mut removed = DotSet::new();
    let (mut used, mut unused) = (BTreeSet::new(), Vec::new());
    for (item, end) in all.ends().filter(|(s, _)| !s.is_expiry()) {
        if is_over(end, up_to_ms) {
            removed.insert_range(item.range);
            continue;
        }
        used.insert(item.value_name());
        if is_over(end, now_ms) {
            charge(&mut limits, item);
        }
    }
    for (expiry, end) in all.ends().filter(|(s, _)| s.is_expiry()) {
        let name = expiry.value_name();
        if used.contains(&name) {
            continue;
        }
        if is_over(name.at_ms(), now_ms) && is_over(end, up_to_ms) {
            removed.insert_range(expiry.range);
        } else {
            unused.push(expiry);
        }
    }
    forget_oldest(unused, |sibling| sibling.expiry.since_ms(), &mut removed);
    (removed, limits)
}

/// A first expiry time that no other value of the key has, at `first` or slightly later. Otherwise
/// an expired value could return with the expiry time of the new one. `first` may have passed while
/// this node was reading.
fn unused(first: u64, all: &Record, now_ms: u64) -> u64 {
    let mut firsts = first.max(now_ms + 1)..;
    let unused = firsts.find(|first| !is_used(all, ExpiryTime::new(Some(*first))));
    unused.expect("a record has fewer values")
}

/// Whether a record has a part of the CRDT with this name.
fn is_used(all: &Record, name: ExpiryTime) -> bool {
    all.live().iter().any(|s| s.value_name() == name)
}

/// The expiry times of the CRDTs to which these items belong. `all` is the record of the
/// key. If a client sets an `expiry`, the result also contains the items that had none.
fn expiries_of(
    items: &[&Sibling],
    all: &Record,
    expiry: Option<ExpiryUpdate>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Record {
    // Leave out the expiry times of earlier values. Otherwise these would come back.
    let shown = unexpired(all, inputs.now_ms);
    let (mut live, mut removed) = (Vec::new(), DotSet::new());
    let dated = items.iter().filter(|item| item.expiry.has_any());
    let names: BTreeSet<ExpiryTime> = dated.map(|item| item.value_name()).collect();
    for name in names {
        let stored = shown.expiries().filter(|s| s.value_name() == name);
        let shared = SharedExpiry::new(name, stored);
        let present = shared.present().unwrap_or(name);
        let new = expiry.filter(|new| !new.keeps(present.at_ms()));
        let time = new.map_or(present, |new| present.changed(new.at_ms));
        // The items expire at their first expiry time even if none is stored.
        if time == name && (inputs.is_fallback || shared.present().is_none()) {
            continue;
        }
        let new = shared.store(time, inputs, next_dot);
        if inputs.is_fallback {
            shared.remove_earlier(new.range.dot, &mut removed);
        }
        live.push(new);
    }
    let is_undated = |item: &&Sibling| !item.expiry.has_any();
    if let Some(new) = expiry.filter(|new| !new.keeps(None))
        && let Some(at_ms) = new.at_ms
        && items.iter().any(is_undated)
    {
        let name = ExpiryTime::name_without_ttl(|name| is_used(all, name));
        let time = ExpiryTime::default().changed(Some(at_ms));
        live.push(SharedExpiry::new(name, []).store(time, inputs, next_dot));
        // A replica that receives a total also needs the idempotency records of the operations in
        // it.
        let parts = shown.live().iter().chain(items.iter().copied());
        let parts = parts.filter(is_undated);
        let parts = parts.filter(|item| !is_removal(&item.payload));
        live.extend(parts.map(|item| Sibling {
            expiry: Expiry::of_item(name),
            ..item.clone()
        }));
    }
    Record::from_parts(live, removed)
}

/// The change that a new expiry time makes, and nothing else. Empty if there is no value, for
/// example because it was deleted since the read.
pub(crate) fn expire(
    kind: Kind,
    expiry: ExpiryUpdate,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, WriteError> {
    let mut all = inputs.read.clone();
    all.merge(inputs.own);
    let shown = unexpired(&all, inputs.now_ms);
    if value_of(kind, &shown)?.is_none() {
        return Ok(Change::default());
    }
    let items: Vec<&Sibling> = items(&shown).into_iter().map(|(item, _)| item).collect();
    let mut change = expiries_of(&items, &all, Some(expiry), inputs, next_dot);
    let is_known = |item: &Sibling| inputs.own.find(item.range.dot).is_some();
    if !shown.live().iter().all(is_known) {
        // The response to the client shows what this vnode has after the write.
        change.merge(&shown);
    }
    Ok(change.into())
}
