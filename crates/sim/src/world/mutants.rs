//! Deliberate defects. They change requests, answers, messages and disks, but not the code of the
//! nodes.

use quorate_protocol::{Action, KeyWrite, LayoutReply, LayoutRequest, LiveLayouts};
use quorate_storage::{Batch, DurabilityLevel, Storage as _};

use super::watch::value_ids;
use super::*;

/// The length of the storage key of a clock's page, except the first page of an actor. It has the
/// vnode, the actor, the kind of the page, and its first counter.
const LATER_PAGE_KEY_BYTES: usize = 10 + 16 + 1 + 8;

fn is_put(key: &KeyWrite) -> bool {
    matches!(key.action, Action::Put(_))
}

impl World {
    /// Applies the defects that concern the disk of a node that is about to start.
    pub(super) fn mutate_disk(&mut self, i: usize) {
        let slot = &mut self.slots[i];
        match self.profile.mutant {
            Some(Mutant::LosePages) => {
                let rows = slot.disk.keys(Family::Vnodes);
                for row in rows.iter().filter(|row| row.len() == LATER_PAGE_KEY_BYTES) {
                    slot.disk.lose(Family::Vnodes, row);
                }
            }
            Some(Mutant::TrustOldSums) => {
                let mut storage = slot.disk.open();
                if slot.first_sums.is_empty() {
                    let rows = storage.scan(Family::Meta, b"sums", Some(b"sumt"), usize::MAX);
                    slot.first_sums = rows.unwrap_or_default();
                }
                let mut batch = Batch::new();
                for (key, value) in slot.first_sums.clone() {
                    batch.put(Family::Meta, key, value);
                }
                storage.commit(batch, DurabilityLevel::Synced);
                storage.close().ok();
            }
            _ => {}
        }
    }

    /// Applies the defects that concern requests of clients.
    pub(super) fn mutate_request(&mut self, mut request: Request) -> Request {
        match (self.profile.mutant, &mut request) {
            (Some(Mutant::DropContexts), Request::Write(write)) => {
                for key in write.keys.iter_mut().filter(|key| is_put(key)) {
                    key.context = Some(Bytes::new());
                }
            }
            (Some(Mutant::GreedyContext), Request::Write(write)) => {
                write.options.return_body |= write.keys.iter().all(is_put);
            }
            (Some(Mutant::IgnoreConditions), Request::Write(write)) => {
                for key in write.keys.iter_mut().filter(|key| is_put(key)) {
                    key.condition = None;
                }
            }
            (Some(Mutant::CountFallbackForPw), Request::Write(write)) => write.options.pw = None,
            (Some(Mutant::ReadOne), Request::Get(get)) if !self.healing => {
                get.options.r = Some(Quorum::Count(1));
                get.options.pr = None;
            }
            (Some(Mutant::ListOne), Request::List(list)) if !self.healing => {
                list.options.r = Some(Quorum::Count(1));
                list.options.pr = None;
            }
            _ => {}
        }
        request
    }

    /// Applies the defects that concern answers to clients.
    pub(super) fn mutate_answer(&self, client: usize, answer: Answer) -> Answer {
        let putting = self.clients[client]
            .busy
            .as_ref()
            .is_some_and(|op| op.kind == Kind::Put);
        match (self.profile.mutant, answer) {
            (Some(Mutant::GreedyContext), Answer::Keys(mut keys)) if putting => {
                for key in &mut keys {
                    let context = key.context().clone();
                    *key = KeyAnswer::Written { context };
                }
                Answer::Keys(keys)
            }
            (_, answer) => answer,
        }
    }

    /// Applies the defects that concern messages between nodes. Returns `None` if the message is
    /// not to be delivered.
    pub(super) fn mutate_message(
        &mut self,
        from: usize,
        to: usize,
        message: Message,
    ) -> Option<Message> {
        let message = self.mutate_layouts(from, to, message)?;
        let message = self.mutate_maintenance(from, to, message)?;
        let message = match (self.profile.mutant, message) {
            (
                Some(Mutant::IgnoreBucketDrops),
                Message::Replica(id, _, ReplicaRequest::Bucket(_)),
            ) => {
                let merged = ReplicaReply::Merged { synced: true };
                self.send(to, from, Message::Reply(id, merged));
                return None;
            }
            (
                Some(Mutant::CoordinateAnywhere | Mutant::IgnoreLeads),
                Message::Replica(id, _, ReplicaRequest::Lead(_)),
            )
            | (Some(Mutant::StopSilently), Message::Replica(id, _, ReplicaRequest::Stopping)) => {
                self.send(to, from, Message::Reply(id, ReplicaReply::Done));
                return None;
            }
            (Some(Mutant::IgnoreBucketDrops), Message::Reply(id, ReplicaReply::Buckets(_)))
                if !self.healing =>
            {
                Message::Reply(id, ReplicaReply::Buckets(None))
            }
            (
                Some(Mutant::ServeTheDropped),
                Message::Reply(id, ReplicaReply::Refused(Refusal::BucketChanged(_))),
            ) => Message::Reply(id, ReplicaReply::Merged { synced: true }),
            (_, message) => message,
        };
        let Message::Replica(id, header, ReplicaRequest::Merge(mut merge)) = message else {
            return Some(message);
        };
        match self.profile.mutant {
            Some(Mutant::LoseTombstones) => {
                for change in &mut merge.changes {
                    if let Ok(record) = Record::decode(&change.record) {
                        let bare = Record::from_parts(record.live().to_vec(), DotSet::new());
                        change.record = bare.encode();
                    }
                }
            }
            Some(mutant @ (Mutant::ExtendTtl | Mutant::LoseTtl)) => {
                for change in &mut merge.changes {
                    let Ok(record) = Record::decode(&change.record) else {
                        continue;
                    };
                    let mut live = record.live().to_vec();
                    for sibling in &mut live {
                        let later = sibling.expiry.at_ms().map(|deadline| deadline + 60_000);
                        sibling.expiry =
                            Expiry::first(later.filter(|_| mutant == Mutant::ExtendTtl));
                    }
                    change.record = Record::from_parts(live, record.tombstones().clone()).encode();
                }
            }
            Some(Mutant::LoseMarks) => {
                for change in &mut merge.changes {
                    let Ok(record) = Record::decode(&change.record) else {
                        continue;
                    };
                    let mut live = record.live().to_vec();
                    live.retain(|item| {
                        let is_redis = quorate_crdt::redis::is_item(&item.payload);
                        !is_redis || !quorate_crdt::is_removal(&item.payload)
                    });
                    change.record = Record::from_parts(live, record.tombstones().clone()).encode();
                }
            }
            Some(Mutant::OverwriteEverywhere) => {
                if let [change] = &mut merge.changes[..]
                    && let Ok(record) = Record::decode(&change.record)
                    && value_ids(record.live().iter().map(|s| &s.payload))
                        .iter()
                        .any(|id| self.overwriting.contains(id))
                    && let Some(stored) = self.stored_by(to, &change.key)
                {
                    let mut removed = record.tombstones().clone();
                    removed.join(&stored.context().removed());
                    for sibling in record.live() {
                        removed.subtract(&DotSet::from_iter([sibling.range.dot]));
                    }
                    change.record = Record::from_parts(record.live().to_vec(), removed).encode();
                }
            }
            // A hint that is handed off comes from a node that is not a replica, and its message
            // has no deadline.
            Some(Mutant::SkipHintFlush)
                if merge.durable
                    && header.timeout_ms == 0
                    && !self
                        .replicas_of_partition(merge.vnode.partition)
                        .contains(&from) =>
            {
                let merged = ReplicaReply::Merged { synced: true };
                self.send(to, from, Message::Reply(id, merged));
                return None;
            }
            Some(Mutant::SplitBatches) => merge.changes.truncate(1),
            Some(Mutant::AckWithoutMerge) => {
                let merged = ReplicaReply::Merged { synced: true };
                self.send(to, from, Message::Reply(id, merged));
                return None;
            }
            _ => {}
        }
        Some(Message::Replica(id, header, ReplicaRequest::Merge(merge)))
    }

    /// The record of a key that a node has just before it gets this write.
    fn stored_by(&self, i: usize, key: &[u8]) -> Option<Record> {
        let key = std::str::from_utf8(key).ok()?;
        let stored = self.slots[i].node.as_ref()?.stored(BUCKET, key)?;
        Record::decode(&stored).ok()
    }

    /// Applies the defects that concern layouts.
    fn mutate_layouts(&mut self, from: usize, to: usize, message: Message) -> Option<Message> {
        let (Some(mutant), Some(node)) = (self.profile.mutant, &self.slots[to].node) else {
            return Some(message);
        };
        let known = node.layouts();
        let newest = known.newest();
        match (mutant, message) {
            (
                Mutant::TakeOldWrites,
                Message::Replica(id, mut header, request @ ReplicaRequest::Merge(_)),
            ) => {
                header.layout_version = header.layout_version.max(newest.version());
                Some(Message::Replica(id, header, request))
            }
            (
                Mutant::ServeOldReads,
                Message::Replica(
                    id,
                    mut header,
                    request @ (ReplicaRequest::Read(_) | ReplicaRequest::Scan(_)),
                ),
            ) => {
                header.layout_version = header.layout_version.max(newest.version());
                Some(Message::Replica(id, header, request))
            }
            (
                Mutant::BootstrapNothing,
                Message::Replica(id, header, ReplicaRequest::Layout(mut asked)),
            ) => {
                // If only the bootstrap was left out, the handover would bring the data.
                let nodes_of = |known: &LiveLayouts| -> Vec<NodeId> {
                    let nodes = known.all().flat_map(|layout| layout.nodes());
                    nodes.map(|node| node.id).collect()
                };
                match &mut *asked {
                    LayoutRequest::Tell(told) => {
                        let all = nodes_of(told);
                        if let Some(change) = told.changes.last_mut() {
                            change.bootstrapped.extend(&all);
                            change.handed_over.extend(&all);
                        }
                    }
                    LayoutRequest::Name(told) => {
                        let last = told.changes.last_mut();
                        if let Some(change) = last.filter(|c| c.to.version == newest.version()) {
                            change.bootstrapped.extend(nodes_of(known));
                            change.handed_over.extend(nodes_of(known));
                        }
                    }
                    _ => {}
                }
                let request = ReplicaRequest::Layout(asked);
                Some(Message::Replica(id, header, request))
            }
            (Mutant::WriteNewAlone, Message::Replica(id, header, ReplicaRequest::Merge(merge))) => {
                let replicas = self.replicas_in(newest, merge.vnode.partition);
                if !known.changes.is_empty() && !replicas.contains(&to) && merge.hint_for.is_none()
                {
                    let merged = ReplicaReply::Merged { synced: true };
                    self.send(to, from, Message::Reply(id, merged));
                    return None;
                }
                let request = ReplicaRequest::Merge(merge);
                Some(Message::Replica(id, header, request))
            }
            (
                Mutant::AcceptAnyLayout,
                Message::Replica(id, header, ReplicaRequest::Layout(asked)),
            ) => {
                if let LayoutRequest::Accept(ballot, _) = &*asked {
                    let accepted = LayoutReply::Accepted(*ballot);
                    let reply = ReplicaReply::Layout(Box::new(accepted));
                    self.send(to, from, Message::Reply(id, reply));
                    return None;
                }
                let request = ReplicaRequest::Layout(asked);
                Some(Message::Replica(id, header, request))
            }
            (_, message) => Some(message),
        }
    }

    /// Lets the repair of a node's corrupt records overwrite later writes to their keys. For this,
    /// it corrupts these records again just before the node gets the records of another replica.
    fn overwrite_corrupt_records(&mut self, i: usize) {
        let slot = &self.slots[i];
        let Some(node) = &slot.node else { return };
        let mut keys = self.mix.keys.iter();
        let rows = slot.disk.keys(Family::Records);
        while let Some(key) = keys.find(|key| node.has_corrupt_record(BUCKET, key)) {
            for row in rows.iter().filter(|row| row.ends_with(key.as_bytes())) {
                slot.disk.corrupt(Family::Records, row);
            }
        }
    }

    /// Applies the defects that concern maintenance requests between replicas.
    fn mutate_maintenance(&mut self, from: usize, to: usize, message: Message) -> Option<Message> {
        let Some(mutant) = self.profile.mutant else {
            return Some(message);
        };
        match message {
            Message::Replica(id, header, ReplicaRequest::Maintenance(mut asked)) => {
                if let (Mutant::TrustOwnClock, MaintenanceRequest::CommitReport(report)) =
                    (mutant, &mut *asked)
                {
                    report.clock_ms = self.clock_ms(to);
                }
                let reply = match (mutant, &*asked) {
                    (Mutant::ExchangeNothing, MaintenanceRequest::Reconcile(reconcile)) => {
                        MaintenanceReply::Records(vec![None; reconcile.records.len()])
                    }
                    (Mutant::ConfirmExpiry, MaintenanceRequest::ConfirmTombstones(values))
                        if values.keys.iter().all(|entry| entry.expired) =>
                    {
                        let confirmed = values.keys.iter().map(|entry| entry.dots.clone());
                        MaintenanceReply::TombstonesConfirmed(confirmed.collect())
                    }
                    _ => {
                        let request = ReplicaRequest::Maintenance(asked);
                        return Some(Message::Replica(id, header, request));
                    }
                };
                let reply = ReplicaReply::Maintenance(Box::new(reply));
                self.send(to, from, Message::Reply(id, reply));
                None
            }
            Message::Reply(id, ReplicaReply::Maintenance(mut reply)) => {
                match (mutant, &mut *reply) {
                    (Mutant::LetAllVote, MaintenanceReply::DotStatuses(told)) => {
                        for status in &mut told.statuses {
                            if matches!(
                                status,
                                DotStatus::Unknown
                                    | DotStatus::Corrupt
                                    | DotStatus::BootstrappedWithout
                                    | DotStatus::Unseen
                            ) {
                                *status = DotStatus::Missing;
                            }
                        }
                    }
                    (Mutant::RestoreAll, MaintenanceReply::DotStatuses(told)) => {
                        for status in &mut told.statuses {
                            if matches!(
                                status,
                                DotStatus::Missing
                                    | DotStatus::BootstrappedWithout
                                    | DotStatus::Removed
                            ) {
                                *status = DotStatus::Unknown;
                            }
                        }
                    }
                    (Mutant::ForgetCommits, MaintenanceReply::Known(before)) => *before = 0,
                    (Mutant::OverwriteCorrupt, MaintenanceReply::DotStatuses(_)) => {
                        self.overwrite_corrupt_records(to);
                    }
                    (
                        Mutant::AdoptWithoutTombstones,
                        MaintenanceReply::Tombstones(tombstones, next),
                    ) => {
                        tombstones.clear();
                        *next = None;
                    }
                    _ => {}
                }
                Some(Message::Reply(id, ReplicaReply::Maintenance(reply)))
            }
            Message::Reply(id, ReplicaReply::Incomplete { record, .. })
                if mutant == Mutant::HideRemovals =>
            {
                Some(Message::Reply(id, ReplicaReply::Record(record)))
            }
            message => Some(message),
        }
    }
}
