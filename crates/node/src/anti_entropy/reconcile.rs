//! Merges divergent records in time slices. One message carries hundreds of records, and merging
//! them all at once would delay other requests by several milliseconds.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_causal::{Dot, Record, Sibling};
use quorate_protocol::{KeyRecord, VnodeId};
use quorate_ring::NodeId;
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
    pub(crate) fn queue_merge_job(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        step: ExchangePhase,
    ) {
        exchange.step = step;
        // If the job queue is full, interrupt the exchange. It is retried later.
        let job = Job::Merge(WorkClass::for_exchange(exchange.is_routine), exchange.vnode);
        if let Err(rejection) = cx.add_job(None, Time(u64::MAX), job) {
            return self.interrupt_exchange(cx, &exchange, rejection.into());
        }
        self.store_exchange(exchange);
    }

    pub(crate) fn is_comparing_tombstones(&self, vnode: VnodeId) -> bool {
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
                cx.replica.rows_for_keys(vnode, stream.next_keys(units))
            }
            Some((ExchangePhase::Merge(records), _)) => {
                let next = records.iter().take(units.div_ceil(KEY_UNITS));
                cx.replica
                    .rows_to_reconcile(vnode, next.map(|(sent, _)| (sent.bucket, &sent.key[..])))
            }
            Some((ExchangePhase::CompareTombstones(page), _)) => {
                let keys = page.iter().map(|entry| (entry.bucket, &entry.key[..]));
                cx.replica.rows_for_keys(vnode, keys)
            }
            _ => Vec::new(),
        };
        prefetch::prefetch_targets(rows)
    }

    /// Merges about `units` units of work, and returns whether more remains. After the last time
    /// slice, the exchange takes its next step.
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
                match self.process_peer_tombstones(cx, &mut exchange, page) {
                    Ok(()) => self.take_next_step(cx, exchange),
                    Err(cause) => self.interrupt_exchange(cx, &exchange, cause),
                }
                return false;
            }
            // This job's exchange was interrupted, and a newer one has replaced it.
            other => {
                exchange.step = other;
                self.store_exchange(exchange);
                return false;
            }
        };
        if let Err(cause) = self.merge_returned_records(cx, &mut exchange, &mut records, units) {
            self.interrupt_exchange(cx, &exchange, cause);
            return false;
        }
        if records.is_empty() {
            exchange.release_permit();
            self.take_next_step(cx, exchange);
            return false;
        }
        exchange.step = ExchangePhase::Merge(records);
        self.store_exchange(exchange);
        true
    }

    /// Merges the records that the peer returned, for about `units` work units.
    fn merge_returned_records(
        &mut self,
        cx: &mut NodeContext,
        exchange: &mut Exchange,
        records: &mut VecDeque<(KeyRecord, Bytes)>,
        units: usize,
    ) -> Result<(), Cause> {
        let vnode = exchange.vnode;
        let is_complete = cx.replica.vnodes.is_complete(vnode);
        let mut units = units.max(1);
        // A full backlog pauses the job, whereas a rejected merge would interrupt the exchange.
        while units > 0
            && cx.replica.disk.check_backlog().is_ok()
            && let Some((sent, record)) = records.pop_front()
        {
            let bucket_key = (sent.bucket, sent.key.clone());
            let was_withheld = exchange.withheld.remove(&bucket_key);
            if let (Ok(local), Ok(remote)) = (decode(&sent.record), decode(&record)) {
                self.update_peers_ahead(exchange.peer, &local, &remote);
                if was_withheld && !local.missing_in(&remote).is_empty() {
                    units = units.saturating_sub(KEY_UNITS + cost(&sent.record) + cost(&record));
                    exchange.must_send.insert(bucket_key.clone());
                    exchange.keys.insert(bucket_key);
                    continue;
                }
                if !is_complete {
                    let rejected = rejected_values(&local, &remote);
                    exchange.must_repeat |= !rejected.is_empty();
                    cx.replica.damage.queue_missing_value_check(
                        vnode,
                        sent.bucket,
                        &sent.key,
                        &rejected,
                    );
                }
            }
            exchange.must_send.remove(&bucket_key);
            let remote = KeyRecord { record, ..sent };
            let mut merged = cx.reconcile(vnode, &remote, MergeSource::OwnExchange);
            let removed = exchange.removed.remove(&bucket_key);
            if merged.is_ok()
                && let Some(removed) = removed
            {
                let removal = KeyRecord {
                    record: Record::from_parts(Vec::new(), removed).encode(),
                    ..remote
                };
                merged = cx.reconcile(vnode, &removal, MergeSource::OwnExchange);
            }
            match merged {
                Ok((local, changed)) => {
                    // Discard the peer's seen dots if this replica rejected one of the peer's
                    // values. The replicas still differ until that value has had its missing-value
                    // check.
                    if !exchange.adopts
                        && exchange.seen.is_some()
                        && let (Ok(remote), Ok(local)) = (decode(&remote.record), decode(&local))
                        && !rejected_values(&remote, &local).is_empty()
                    {
                        exchange.seen = None;
                    }
                    units = units.saturating_sub(KEY_UNITS + cost(&remote.record) + cost(&local));
                    exchange.cost.keys += 1;
                    exchange.learned |= changed;
                    cx.emit(Event::KeyReconciled);
                }
                Err(rejection) => return Err(rejection.into()),
            }
        }
        Ok(())
    }

    /// Records whether the peer has removed all values of a local record.
    fn update_peers_ahead(&mut self, peer: NodeId, local: &Record, remote: &Record) {
        if local.live().is_empty() {
            return;
        }
        let is_removed = |value: &Sibling| remote.tombstones().contains(value.range.dot);
        if local.live().iter().all(is_removed) {
            self.peers_ahead.insert(peer);
        } else {
            self.peers_ahead.remove(&peer);
        }
    }
}

/// Returns the live values in `sent` that the receiver rejected. `merged` is the receiver's record
/// after the merge.
fn rejected_values(sent: &Record, merged: &Record) -> Vec<Dot> {
    sent.live()
        .iter()
        .map(|value| value.range.dot)
        .filter(|dot| !merged.tombstones().contains(*dot) && merged.find(*dot).is_none())
        .collect()
}
