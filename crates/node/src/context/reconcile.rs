//! The responder's side of an anti-entropy exchange: merges the received records, in time slices.
//! The replica that began the exchange merges the returned records in `anti_entropy::reconcile`.

use bytes::Bytes;
use quorate_protocol::{
    KeyRecord, MaintenanceReply, ReconcileRequest, Rejection, ReplicaReply, VnodeId,
};
use quorate_storage::PrefetchTarget;

use crate::context::NodeContext;
use crate::replica::rows::prefetch;
use crate::replica::units::{cost, rejected};
use crate::replica::{MergeSource, encoded};

/// The fixed cost of reading, merging and writing a key, in work units. Record bytes are charged on
/// top.
pub(crate) const KEY_UNITS: usize = 30;

/// The maximum size of the records in one reply, in bytes. A single record may be larger. The other
/// replica then sends the remaining records again.
pub(crate) const RETURNED_MAX: usize = 1024 * 1024;

/// Merges the records that another replica has sent, and returns the merged records.
#[derive(Debug)]
pub(crate) struct ReconcileJob {
    pub(crate) request: ReconcileRequest,
    /// The merged record of each processed key, or `None` if it equals the received record.
    pub(crate) done: Vec<Option<Bytes>>,
    /// Whether the records contained anything that this node lacked.
    pub(crate) has_learned: bool,
    /// The size of the records that are returned, in bytes.
    pub(crate) returned: usize,
    /// Whether the other replica is bootstrapping. It needs the local records (rule R4) and keeps
    /// its own, so this replica responds even if it has no space to store the received ones. In a
    /// final sync it must reject instead, because the other replica deletes its records afterwards
    /// (rule R12).
    is_for_bootstrap: bool,
}

impl ReconcileJob {
    pub(crate) fn vnode(&self) -> VnodeId {
        self.request.vnode
    }

    pub(crate) fn has_learned(&self) -> bool {
        self.has_learned
    }

    /// The rows that the next time slice reads.
    pub(crate) fn prefetch_targets(&self, cx: &NodeContext, units: usize) -> Vec<PrefetchTarget> {
        let next = self.request.records.iter().skip(self.done.len());
        let keys = next
            .take(units.div_ceil(KEY_UNITS))
            .map(|received| (received.bucket, &received.key[..]));
        prefetch::prefetch_targets(cx.replica.rows_to_reconcile(self.vnode(), keys))
    }

    pub(crate) fn new(request: ReconcileRequest, is_for_bootstrap: bool) -> Self {
        ReconcileJob {
            request,
            done: Vec::new(),
            has_learned: false,
            returned: 0,
            is_for_bootstrap,
        }
    }
}

impl NodeContext {
    /// Merges another replica's record of a key into the local one. Returns the encoded result, and
    /// whether the local record changed. If the bucket generation has ended, it changes nothing and
    /// returns empty bytes.
    pub(crate) fn reconcile(
        &mut self,
        vnode: VnodeId,
        received: &KeyRecord,
        source: MergeSource,
    ) -> Result<(Bytes, bool), Rejection> {
        if !self.is_accessible(received.bucket, vnode.keyspace) {
            return Ok((Bytes::new(), false));
        }
        let (record, changed) = self.replica.reconcile(vnode, received, source)?;
        Ok((encoded(&record), changed))
    }

    /// Does about `units` units of work, and at least one key. Returns the reply once the job is
    /// done. If the job `is_late`, it replies with the keys processed so far, so that an exchange
    /// makes progress even if the disk is too slow to merge a whole request in time.
    pub(crate) fn reconcile_slice(
        &mut self,
        job: &mut ReconcileJob,
        units: usize,
        is_late: bool,
    ) -> Option<ReplicaReply> {
        let mut units = units.max(1);
        while let Some(received) = job.request.records.get(job.done.len())
            && job.returned < RETURNED_MAX
        {
            match units {
                0 if is_late => break,
                0 => return None,
                _ => {}
            }
            let mut merged = self.reconcile(job.request.vnode, received, MergeSource::Replica);
            if job.is_for_bootstrap && matches!(merged, Err(Rejection::DiskFull { .. })) {
                let record = self.replica.reconcile_dry_run(job.request.vnode, received);
                merged = record.map(|record| (encoded(&record), false));
            }
            match merged {
                Ok((local, changed)) => {
                    job.has_learned |= changed;
                    units = units.saturating_sub(KEY_UNITS + cost(&received.record) + cost(&local));
                    let returned = Some(local).filter(|local| *local != received.record);
                    job.returned += returned.as_ref().map_or(0, Bytes::len);
                    job.done.push(returned);
                }
                // Return what has been merged so far. The other replica resends the rest, starting
                // with this key.
                Err(_) if !job.done.is_empty() => break,
                // An empty reply means that the first record is unreadable, and the other replica
                // skips it.
                Err(Rejection::Corrupt(_)) => break,
                Err(rejection) => return Some(rejected(rejection)),
            }
        }
        let records = MaintenanceReply::Records(std::mem::take(&mut job.done));
        Some(ReplicaReply::Maintenance(Box::new(records)))
    }
}
