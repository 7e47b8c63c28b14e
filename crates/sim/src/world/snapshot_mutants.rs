//! The mutants of large records. They edit a node's rows around each input, so that its disk and
//! its record cache end up as they would with the defect.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_node::{Input, Node, Output, Time};
use quorate_protocol::{Message, ReadRequest, Rejection, ReplicaReply, ReplicaRequest, RequestId};
use quorate_storage::memory::MemoryDisk;
use quorate_storage::{Batch, Family};

use crate::profile::Mutant;
use crate::record_rows::{Head, peek_record};

/// The arguments of [`Node::handle`], with the node's disk.
pub(super) struct InputHandler<'a> {
    pub(super) node: &'a mut Node,
    pub(super) disk: &'a MemoryDisk,
    pub(super) now: Time,
    pub(super) out: &'a mut Vec<Output>,
}

/// A merge into one large record.
struct LargeMerge {
    row: Bytes,
    head: Head,
    incoming: Record,
}

impl InputHandler<'_> {
    pub(super) fn handle(&mut self, mutant: Option<Mutant>, input: Input) {
        match mutant {
            Some(Mutant::StoreIncomingDelta) => self.store_incoming_delta(input),
            Some(Mutant::PurgeWithoutSnapshot) => self.purge_without_snapshot(input),
            Some(Mutant::CacheRejectedMerge) => self.cache_rejected_merge(input),
            Some(Mutant::IgnoreMissingSnapshot) => self.ignore_missing_snapshot(input),
            _ => self.node.handle(self.now, input, self.out),
        }
    }

    fn store_incoming_delta(&mut self, input: Input) {
        let merge = self.as_large_record_merge(&input);
        self.handle(None, input);
        if let Some(merge) = merge
            && let Some(mut head) = Head::peek(self.disk, &merge.row)
            && head.checksum == merge.head.checksum
            && head.delta != merge.head.delta
        {
            head.delta.merge(&merge.incoming);
            self.overwrite_row(Family::Records, &merge.row, Some(head.encode()));
        }
    }

    /// Restores the snapshot row that a tombstone purge has replaced, so that only the delta in the
    /// head row is purged.
    fn purge_without_snapshot(&mut self, input: Input) {
        let before: Vec<_> = self
            .large_record_heads()
            .filter_map(|(row, head)| Some((self.disk.peek(Family::Snapshots, &row)?, row, head)))
            .collect();
        self.handle(None, input);
        for (snapshot, row, mut head) in before {
            if let Some(new_head) = Head::peek(self.disk, &row)
                && new_head.checksum != head.checksum
                && let Some(old) = head.merged_with(&snapshot)
                && let Some(new) = peek_record(self.disk, &row)
            {
                let mut purged = old.tombstones().clone();
                purged.subtract(new.tombstones());
                if old.live() == new.live() && !purged.is_empty() {
                    head.delta.purge(&purged);
                    head.entries = new_head.entries;
                    self.overwrite_row(Family::Records, &row, Some(head.encode()));
                    self.overwrite_row(Family::Snapshots, &row, Some(snapshot));
                }
            }
        }
    }

    /// After a rejected merge, forces a read that caches the rejected changes from a forged
    /// snapshot. The stored rows are unchanged.
    fn cache_rejected_merge(&mut self, mut input: Input) {
        let merge = self.as_large_record_merge(&input);
        let (Some(merge), Input::Message(from, message)) = (merge, &mut input) else {
            return self.handle(None, input);
        };
        self.handle(None, Input::Message(*from, message.clone()));
        let is_rejection = |output: &Output| match output {
            Output::Send(_, Message::Reply(_, ReplicaReply::Rejected(rejection))) => {
                matches!(rejection, Rejection::DiskFull { .. })
            }
            _ => false,
        };
        if self.out.iter().any(is_rejection)
            && let Message::Replica(id, _, request) = message
            && let ReplicaRequest::Merge(rejected) = request
            && let Some(mut record) = peek_record(self.disk, &merge.row)
        {
            // Use an unknown request id, so that no coordinator acts on the reply.
            *id = RequestId(u64::MAX);
            *request = ReplicaRequest::Read(ReadRequest {
                vnode: rejected.vnode,
                bucket: rejected.changes[0].bucket,
                key: rejected.changes[0].key.clone(),
                digest_only: false,
                strict: false,
                hinted: false,
                known_dots: Bytes::new(),
                checksum: None,
                record_if_ttl: None,
            });
            record.merge(&merge.incoming);
            self.handle_with_snapshots(vec![(merge.row, merge.head)], &record, input);
        }
    }

    fn ignore_missing_snapshot(&mut self, input: Input) {
        // List the keys of all snapshot rows, so that corrupt ones do not count as missing.
        let present = self.disk.keys(Family::Snapshots);
        let missing: Vec<_> = self
            .large_record_heads()
            .filter(|(row, _)| {
                !present.contains(row) && self.disk.peek(Family::Snapshots, row).is_none()
            })
            .collect();
        self.handle_with_snapshots(missing, &Record::new(), input);
    }

    /// Handles an input while `forged` temporarily replaces the snapshots of the large records in
    /// `heads`. The checkers never see the forged rows.
    fn handle_with_snapshots(&mut self, heads: Vec<(Bytes, Head)>, forged: &Record, input: Input) {
        let mut replaced = Vec::new();
        for (row, head) in heads {
            let forged = Some(Bytes::from([&head.checksum[..], &forged.encode()].concat()));
            let original = self.disk.peek(Family::Snapshots, &row);
            self.overwrite_row(Family::Snapshots, &row, forged.clone());
            replaced.push((row, forged, original));
        }
        self.handle(None, input);
        for (row, forged, original) in replaced {
            if self.disk.peek(Family::Snapshots, &row) == forged {
                self.overwrite_row(Family::Snapshots, &row, original);
            }
        }
    }

    fn as_large_record_merge(&self, input: &Input) -> Option<LargeMerge> {
        let Input::Message(_, Message::Replica(_, _, ReplicaRequest::Merge(merge))) = input else {
            return None;
        };
        let ([change], None) = (&merge.changes[..], merge.hint_for) else {
            return None;
        };
        let partition = merge.vnode.partition.0.to_be_bytes();
        let row = Bytes::from([&partition[..], &change.bucket.0, &change.key].concat());
        Some(LargeMerge {
            head: Head::peek(self.disk, &row)?,
            incoming: Record::decode(&change.record).ok()?,
            row,
        })
    }

    fn large_record_heads(&self) -> impl Iterator<Item = (Bytes, Head)> {
        self.disk
            .keys(Family::Records)
            .into_iter()
            .filter_map(|row| Head::peek(self.disk, &row).map(|head| (row, head)))
    }

    fn overwrite_row(&self, family: Family, row: &Bytes, value: Option<Bytes>) {
        let mut batch = Batch::new();
        match value {
            Some(value) => batch.put(family, row.clone(), value),
            None => batch.delete(family, row.clone()),
        }
        self.disk.amend_last_commit(batch);
    }
}
