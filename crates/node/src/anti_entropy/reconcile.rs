//! Merges the records that anti-entropy has found to differ, in time slices. One message brings
//! hundreds of records. Merging them all at once would delay other requests by several
//! milliseconds.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_protocol::{KeyRecord, VnodeId};
use quorate_storage::PrefetchTarget;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase};
use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::jobs::Job;
use crate::context::reconcile::KEY_UNITS;
use crate::logging::Cause;
use crate::replica::rows::prefetch;
use crate::replica::units::cost;
use crate::replica::{MergeSource, decode};
use crate::time::Time;

impl AntiEntropy {
    /// Queues a job for [`ExchangePhase::Merge`] or [`ExchangePhase::CompareTombstones`].
    pub(crate) fn merge_soon(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        step: ExchangePhase,
    ) {
        exchange.step = step;
        // If there are too many jobs, interrupt the exchange. It is repeated later.
        let job = Job::Merge(WorkClass::of_exchange(exchange.is_routine), exchange.vnode);
        if let Err(rejection) = cx.add_job(None, Time(u64::MAX), job) {
            return self.interrupt(cx, &exchange, rejection.into());
        }
        self.keep(exchange);
    }

    pub(crate) fn compares_tombstones(&self, vnode: VnodeId) -> bool {
        let step = self.in_progress.get(&vnode).map(|exchange| &exchange.step);
        matches!(step, Some(ExchangePhase::CompareTombstones(_)))
    }

    /// The rows that the next [`AntiEntropy::merge_slice`] reads.
    pub(crate) fn merge_prefetch_targets(
        &self,
        cx: &NodeContext,
        vnode: VnodeId,
        units: usize,
    ) -> Vec<PrefetchTarget> {
        let exchange = self.in_progress.get(&vnode);
        let rows = match exchange.map(|exchange| (&exchange.step, &exchange.stream)) {
            Some((ExchangePhase::MergePage, Some(stream))) => {
                cx.replica.rows_of(vnode, stream.next_keys(units))
            }
            Some((ExchangePhase::Merge(records), _)) => {
                let next = records.iter().take(units.div_ceil(KEY_UNITS));
                cx.replica
                    .rows_to_reconcile(vnode, next.map(|(sent, _)| (sent.bucket, &sent.key[..])))
            }
            Some((ExchangePhase::CompareTombstones(page), _)) => {
                let keys = page.iter().map(|entry| (entry.bucket, &entry.key[..]));
                cx.replica.rows_of(vnode, keys)
            }
            _ => Vec::new(),
        };
        prefetch::prefetch_targets(rows)
    }

    /// Continues for about `units` units. Returns whether there are more. At the end, the exchange
    /// takes its next step.
    pub(crate) fn merge_slice(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        units: usize,
    ) -> bool {
        let Some(mut exchange) = self.in_progress.remove(&vnode) else {
            return false; // The exchange was interrupted.
        };
        if let ExchangePhase::MergePage = exchange.step {
            return self.merge_page_slice(cx, exchange, units);
        }
        let mut records = match std::mem::replace(&mut exchange.step, ExchangePhase::Root) {
            ExchangePhase::Merge(records) => records,
            ExchangePhase::CompareTombstones(page) => {
                match self.take_tombstones(cx, &mut exchange, page) {
                    Ok(()) => self.take_next_step(cx, exchange),
                    Err(cause) => self.interrupt(cx, &exchange, cause),
                }
                return false;
            }
            // The exchange of this job was interrupted, and this is a newer one.
            other => {
                exchange.step = other;
                self.keep(exchange);
                return false;
            }
        };
        if let Err(cause) = self.merge_some(cx, &mut exchange, &mut records, units) {
            self.interrupt(cx, &exchange, cause);
            return false;
        }
        if records.is_empty() {
            self.take_next_step(cx, exchange);
            return false;
        }
        exchange.step = ExchangePhase::Merge(records);
        self.keep(exchange);
        true
    }

    /// Merges some of the records that the other replica returned.
    fn merge_some(
        &mut self,
        cx: &mut NodeContext,
        exchange: &mut Exchange,
        records: &mut VecDeque<(KeyRecord, Bytes)>,
        units: usize,
    ) -> Result<(), Cause> {
        let vnode = exchange.vnode;
        let is_complete = cx.replica.is_complete(vnode);
        let mut units = units.max(1);
        while units > 0
            && let Some((sent, record)) = records.pop_front()
        {
            if !is_complete && let (Ok(mine), Ok(theirs)) = (decode(&sent.record), decode(&record))
            {
                let rejected = rejected_values(&mine, &theirs);
                exchange.must_repeat |= !rejected.is_empty();
                cx.replica
                    .queue_check(vnode, sent.bucket, &sent.key, &rejected);
            }
            let at = (sent.bucket, sent.key.clone());
            let theirs = KeyRecord { record, ..sent };
            let mut merged = cx.reconcile(vnode, &theirs, MergeSource::OwnExchange);
            if let Some(removed) = exchange.removed.remove(&at).filter(|_| merged.is_ok()) {
                let removal = KeyRecord {
                    record: Record::from_parts(Vec::new(), removed).encode(),
                    ..theirs
                };
                merged = cx.reconcile(vnode, &removal, MergeSource::OwnExchange);
            }
            match merged {
                Ok((ours, changed)) => {
                    // If a value has to wait for a missing-value check, the replicas are not equal.
                    if !exchange.adopts
                        && exchange.seen.is_some()
                        && let (Ok(theirs), Ok(ours)) = (decode(&theirs.record), decode(&ours))
                        && !rejected_values(&theirs, &ours).is_empty()
                    {
                        exchange.seen = None;
                    }
                    units = units.saturating_sub(KEY_UNITS + cost(&theirs.record) + cost(&ours));
                    exchange.cost.keys += 1;
                    exchange.learned |= changed;
                    cx.emit(Event::KeyReconciled);
                }
                Err(rejection) => return Err(rejection.into()),
            }
        }
        Ok(())
    }
}

/// The live values of the sent record that its receiver rejected. `merged` is the receiver's record
/// afterwards.
fn rejected_values(sent: &Record, merged: &Record) -> Vec<Dot> {
    let sent = sent.live().iter().map(|s| s.range.dot);
    let is_known = |dot: &Dot| merged.tombstones().contains(*dot) || merged.find(*dot).is_some();
    sent.filter(|dot| !is_known(dot)).collect()
}
