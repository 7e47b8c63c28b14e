//! The delta of counter increments: a new version of each total, and the ids that it includes.
//!
//! An increment rewrites only the newest [id chunk](super::chunk) of its total, the *open* one. A
//! full chunk is *sealed*: it stays unchanged until its ids expire.
//!
//! With all ids in one item, each increment would resend two minutes of them. One id log per map
//! would store each id only once, but a replica could then get an id without the totals that
//! include it, and acknowledge a retry that it does not have.

use bytes::Bytes;
use quorate_causal::{DecodeError, Dot, DotRange, Record, Sibling};

use crate::base::baselines::History;
use crate::base::op_id::{REMEMBERED_MS, RETRY_MS};
use crate::base::operation::Bound;
use crate::base::totals::{ActorTotal, metadata_bytes};
use crate::base::write::{NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::chunk::IdempotencyRecord;
use crate::datatypes::counter::{Counter, RetentionReason};
use crate::datatypes::item::{ItemPath, ItemPayload};
use crate::datatypes::limits::totals_bytes;
use crate::datatypes::view::View;

/// During an outage, a counter keeps all expired ids up to this size, in bytes. Beyond it, the
/// counter keeps only those from the beginning of the outage, because each increment scans them.
const UNSYNCED_ID_BYTES_MAX: usize = 64 << 10;

/// The increment of one counter.
pub(super) struct Increment {
    pub(super) place: ItemPath,
    pub(super) by: i64,
    /// The bounds that the counter's new value must satisfy.
    pub(super) bounds: Vec<Bound>,
}

impl Increment {
    /// Rejects a result that is out of bounds, or that exceeds 64 bits.
    pub(super) fn check(&self, view: &View<'_>, allows_overflow: bool) -> Result<(), WriteError> {
        let absent = Counter::default();
        let counter = view.counters.get(self.place.bytes()).unwrap_or(&absent);
        // The exact value requires a pass over all operation ids, so start with an estimate and
        // compute the exact value only if needed.
        let estimate = counter.sum_of_totals().unwrap_or(0);
        if self.bounds.is_empty() && i64::try_from(estimate.saturating_add(self.by.into())).is_ok()
        {
            return Ok(());
        }
        let total = counter.value()?.unwrap_or(0);
        let result = total.saturating_add(self.by.into());
        if let Some(&bound) = self.bounds.iter().find(|bound| !bound.allows(result)) {
            return Err(WriteError::OutOfBounds { total, bound });
        }
        let is_worse = result.unsigned_abs() > total.unsigned_abs();
        if i64::try_from(result).is_err() && is_worse && !allows_overflow {
            return Err(WriteError::Overflow { total });
        }
        Ok(())
    }
}

/// Computes the delta of increments. It includes all id chunks of each updated total, because a
/// replica must never receive a total without its ids. Unless `ids_fit` their budget, it evicts all
/// ids that it may.
pub(super) fn build_increment_delta(
    increments: &[Increment],
    operations: &OperationBatch,
    view: &View<'_>,
    inputs: WriteContext<'_>,
    ids_fit: bool,
    next_dot: NextDot<'_>,
) -> Result<Record, DecodeError> {
    // Allocate the dots of all totals first, so that they are consecutive. Totals outlive their id
    // chunks, and consecutive dots take only one interval in a dot set.
    let total_dots: Vec<DotRange> = increments.iter().map(|_| next_dot()).collect();
    let absent = Counter::default();
    let mut delta = DeltaBuilder {
        inputs,
        history: History::new(inputs, || totals_bytes(view)),
        ids_fit,
        live: Vec::new(),
        removed: Vec::new(),
    };
    for (Increment { place, by, .. }, range) in increments.iter().zip(total_dots) {
        let counter = view.counters.get(place.bytes()).unwrap_or(&absent);
        let total = delta.replace_total(counter, range.dot).plus((*by).into());
        delta.add(range, place.payload(&ItemPayload::Total(total)));

        let first_dot = total.first_dot(range.dot);
        let chunks = counter.id_chunks_for_total(first_dot);
        delta.live.extend(chunks.map(|(item, _)| item.clone()));
        let Some(id) = operations.id else {
            continue;
        };
        let mut records = delta.reopen_chunk(counter, first_dot)?;
        let is_long_lived = operations.retry || id.made_ms().is_none();
        records.push(IdempotencyRecord {
            id: id.key,
            at: range.dot.counter,
            amount: *by,
            until_ms: IdempotencyRecord::retention_end_ms(is_long_lived, inputs.now_ms),
        });
        records.sort_by_key(|record| record.at);
        records.dedup_by_key(|record| record.at);
        for chunk in records.chunks(inputs.limits.chunk_ids_max) {
            delta.add(next_dot(), place.id_chunk(total.began, chunk));
        }
    }
    Ok(Record::from_parts(
        delta.live,
        delta.removed.into_iter().collect(),
    ))
}

struct DeltaBuilder<'a> {
    inputs: WriteContext<'a>,
    history: History<'a>,
    ids_fit: bool,
    live: Vec<Sibling>,
    /// The dots that the delta removes. A dot that is also in `live` is removed too.
    removed: Vec<DotRange>,
}

impl DeltaBuilder<'_> {
    fn add(&mut self, range: DotRange, payload: Bytes) {
        self.live.push(Sibling {
            range,
            payload,
            expiry: self.inputs.item_expiry(),
        });
    }

    /// Marks the current counter total of `next`'s actor as removed, and returns it so that the
    /// caller can write its next version. Returns an empty total if the actor has none.
    ///
    /// Only totals in the vnode's own record qualify, because another replica may have an older
    /// version.
    fn replace_total(&mut self, counter: &Counter<'_>, next: Dot) -> ActorTotal {
        let versions = counter.total_items.iter().filter(|(item, total)| {
            let dot = item.range.dot;
            dot.actor == next.actor
                && self.inputs.own.find(dot).is_some()
                && !counter.is_removed(total.first_dot(dot), dot.counter)
        });
        // A baseline may be the only version that belongs to the current value.
        let is_latest = |(item, total): &&(&Sibling, ActorTotal)| {
            let dot = item.range.dot;
            let known = counter.totals.get(total.first_dot(dot));
            known.is_some_and(|version| version.through == dot.counter)
        };
        let Some(&(_, latest)) = versions.clone().next_back().filter(is_latest) else {
            return ActorTotal::new(next);
        };
        let versions = versions
            .filter(|(_, total)| total.began == latest.began)
            .map(|(item, _)| *item);
        self.removed
            .extend(self.history.replaced_versions(versions.collect()));
        latest
    }

    /// Removes a total's newest id chunk unless it is full, and returns the idempotency records for
    /// the chunk that replaces it.
    fn reopen_chunk(
        &mut self,
        counter: &Counter<'_>,
        total: Dot,
    ) -> Result<Vec<IdempotencyRecord>, DecodeError> {
        let mut records = Vec::new();
        if let Some((item, chunk)) = counter.id_chunks_for_total(total).next_back()
            && chunk.ids().len() < self.inputs.limits.chunk_ids_max
        {
            self.removed.push(item.range);
            records = chunk.records()?;
        }
        // Prune only when starting a new chunk, or when at least half of the open chunk has
        // expired. Pruning scans all operation ids of the counter.
        let now_ms = self.inputs.now_ms;
        let expired = records
            .iter()
            .filter(|record| record.until_ms <= now_ms)
            .count();
        if records.is_empty() || 2 * expired >= records.len() {
            self.prune(counter, total, &mut records)?;
        }
        Ok(records)
    }

    /// Returns the time after which an [unsynced](RetentionReason::Unsynced) id must have been
    /// counted to be evicted.
    fn eviction_start_ms(&self, counter: &Counter<'_>) -> u64 {
        let chunks = counter.chunks.iter().map(|(item, _)| metadata_bytes(item));
        match self.inputs.sync_state.lost_contact_ms {
            _ if !self.ids_fit => 0,
            Some(lost_ms) if chunks.sum::<usize>() > UNSYNCED_ID_BYTES_MAX => lost_ms + RETRY_MS,
            _ => u64::MAX,
        }
    }

    /// Removes expired ids from the counter's chunks, and from the `open` records of `total`.
    fn prune(
        &mut self,
        counter: &Counter<'_>,
        total: Dot,
        open: &mut Vec<IdempotencyRecord>,
    ) -> Result<(), DecodeError> {
        let now_ms = self.inputs.now_ms;
        let retained = counter.retained_operations(false, self.inputs.sync_state, now_ms)?;
        let eviction_start_ms = self.eviction_start_ms(counter);
        let is_kept = |actor, record: &IdempotencyRecord| match retained.reason(actor, record) {
            Some(RetentionReason::Unsynced) => record.counted_ms() <= eviction_start_ms,
            reason => reason.is_some(),
        };
        open.retain(|record| is_kept(total.actor, record));
        for (item, chunk) in &counter.chunks {
            let dot = item.range.dot;
            let is_own = chunk.total(dot) == total;
            let mut survivors = chunk.records()?;
            survivors.retain(|record| is_kept(dot.actor, record));
            // Detect a sparse chunk, whose remaining ids can move to the open chunk. Otherwise, a
            // few long-lived ids of retried or duplicated operations would pin the whole chunk.
            let expires_soon = now_ms + 1..=now_ms + REMEMBERED_MS;
            let is_sparse = 2 * survivors.len() <= chunk.ids().len()
                && !survivors
                    .iter()
                    .any(|record| expires_soon.contains(&record.until_ms));
            if survivors.is_empty() || (is_own && is_sparse) {
                self.removed.push(item.range);
                open.extend(survivors);
            }
        }
        Ok(())
    }
}
