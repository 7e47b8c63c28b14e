//! Reads one page of a stream for another replica. The sender keeps no state between two pages.
//! `anti_entropy::stream` requests the pages.

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_protocol::{
    KeyRecord, MaintenanceReply, Rejection, ReplicaReply, StreamPage, StreamRequest, VnodeId,
};
use quorate_ring::NodeId;
use quorate_storage::PrefetchTarget;

use crate::context::NodeContext;
use crate::replica::rows::disk_order::PAGE_BYTES_MAX;
use crate::replica::rows::prefetch;
use crate::replica::units::rejected;
use crate::replica::unreadable;

/// A page of an incremental stream ends once it has skipped this many bytes.
const SKIPPED_BYTES_MAX: usize = 1 << 20;
/// If such a page has skipped fewer records than this, the stream ends too. They average over
/// 4 KiB, so reading them costs more than the exchange needs to find the missing ones.
const SKIPPED_RECORDS_MIN: usize = 256;

/// Reads one page of a stream, in time slices.
#[derive(Debug)]
pub(crate) struct StreamPageJob {
    pub(crate) vnode: VnodeId,
    pub(crate) requester: NodeId,
    /// The storage key from which the next time slice reads.
    from: Bytes,
    /// As in the request, and 0 once this node has agreed to stream.
    pub(crate) keys_min: u64,
    /// The dots that the requester has seen, if the stream is incremental.
    pub(crate) seen: Option<DotSet>,
    records: Vec<KeyRecord>,
    /// The size of `records`, in bytes.
    bytes: usize,
    skipped_records: usize,
    skipped_bytes: usize,
}

impl StreamPageJob {
    /// # Errors
    /// Rejects a request whose dots cannot be decoded.
    pub(crate) fn new(requester: NodeId, request: StreamRequest) -> Result<Self, Rejection> {
        let seen = request.seen.map(|seen| DotSet::decode(&seen)).transpose();
        let seen = seen.map_err(|error| Rejection::Malformed(format!("invalid dots: {error}")))?;
        Ok(StreamPageJob {
            vnode: request.vnode,
            requester,
            from: request.from,
            keys_min: request.keys_min,
            seen,
            records: Vec::new(),
            bytes: 0,
            skipped_records: 0,
            skipped_bytes: 0,
        })
    }

    /// The rows that the next time slice reads.
    pub(crate) fn prefetch_target(&self, units: usize) -> PrefetchTarget {
        prefetch::page(self.vnode, &self.from, units)
    }

    /// Reads records for about `units` work units. Returns the reply once the page is complete, or
    /// if the job `is_late`.
    pub(crate) fn read_slice(
        &mut self,
        cx: &NodeContext,
        units: usize,
        is_late: bool,
    ) -> Option<ReplicaReply> {
        let vnode = self.vnode;
        let is_wanted = |bucket| cx.buckets.generation_keyspace(bucket) == Some(vnode.keyspace);
        let scanned = cx
            .replica
            .record_page(vnode.partition, &self.from, units, is_wanted);
        let scanned = match scanned {
            Ok(scanned) => scanned,
            Err(error) => return Some(rejected(unreadable(&error))),
        };
        for record in scanned.records {
            self.add_or_skip(record);
        }
        let mut next = scanned.next.map(Bytes::from);
        if self.skipped_bytes >= SKIPPED_BYTES_MAX && self.skipped_records < SKIPPED_RECORDS_MIN {
            next = None;
        }
        if let Some(next) = &next
            && !self.is_complete()
            && !is_late
        {
            self.from = next.clone();
            return None;
        }
        Some(stream_reply(Some(StreamPage {
            records: std::mem::take(&mut self.records),
            next,
            keys: cx.replica.vnodes.key_count(vnode),
        })))
    }

    fn add_or_skip(&mut self, record: KeyRecord) {
        let bytes = record.key.len() + record.record.len();
        let seen = self.seen.as_ref();
        if seen.is_none_or(|seen| has_unseen_value(&record.record, seen)) {
            self.bytes += bytes;
            self.records.push(record);
        } else {
            self.skipped_bytes += bytes;
            self.skipped_records += 1;
        }
    }

    /// Whether the page is complete. A page of a full stream is a single time slice. An incremental
    /// stream needs several to fill one, and would otherwise spend a round trip on a few records.
    fn is_complete(&self) -> bool {
        self.seen.is_none()
            || self.bytes >= PAGE_BYTES_MAX / 2
            || self.skipped_bytes >= SKIPPED_BYTES_MAX
    }
}

/// Wraps a page in a reply. `None` declines the stream.
pub(crate) fn stream_reply(page: Option<StreamPage>) -> ReplicaReply {
    ReplicaReply::Maintenance(Box::new(MaintenanceReply::Stream(page)))
}

/// Whether an encoded record has a live value whose dot is not in `seen`.
fn has_unseen_value(encoded: &Bytes, seen: &DotSet) -> bool {
    Record::decode(encoded).is_ok_and(|record| {
        let mut values = record.live().iter();
        values.any(|value| !seen.contains(value.range.dot))
    })
}
