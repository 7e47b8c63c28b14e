//! Mutation testing: deliberate defects that the checks must detect. They change requests,
//! responses, messages and disks, but not the code of the nodes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Dot, DotSet, Expiry, Record, Sibling};
use quorate_crdt::{record_header, sole_value};
use quorate_node::{Input, Node, Overwrite};
use quorate_protocol::{
    Action, BucketAction, BucketKind, DotStatus, Header, KeyWrite, LayoutReply, LayoutRequest,
    LiveLayouts, MaintenanceReply, MaintenanceRequest, MergeRequest, Message, PropertyChanges,
    Quorum, Rejection, ReplicaReply, ReplicaRequest, Request, StreamRequest, VoterState,
};
use quorate_ring::{Keyspace, Layout, NodeId};
use quorate_storage::{Batch, DurabilityLevel, Family, Op as RowOp, OpKind, Storage as _};

use super::World;
use super::host::Host;
use super::item_mutants::{
    lose_baselines, lose_markers, lose_resets, lose_snapshots, lose_write_times,
};
use crate::clients::BUCKET;
use crate::formats::{DIGEST_BYTES, record_key_for_leaf, value_ids};
use crate::id_chunks::sealed_chunks;
use crate::profile::Mutant;
use crate::record_rows::{assemble_record, peek_record};
use crate::requests::properties_with_kind;

/// The storage key suffix of an actor's first dot clock page. Later pages end with their first
/// counter instead.
const FIRST_PAGE: &[u8] = &[0; 8];

const MERGED: ReplicaReply = ReplicaReply::Merged { synced: true };

fn is_put(key: &KeyWrite) -> bool {
    matches!(key.action, Action::Put(_))
}

/// Edits the live values and tombstones of each record in a merge. A record remains self-contained
/// if its tombstones are unchanged.
fn edit_records(merge: &mut MergeRequest, edit: impl Fn(&mut Vec<Sibling>, &mut DotSet)) {
    for change in &mut merge.changes {
        if let Ok(record) = Record::decode(&change.record) {
            let mut live = record.live().to_vec();
            let mut tombstones = record.tombstones().clone();
            edit(&mut live, &mut tombstones);
            let mut edited = Record::from_parts(live, tombstones);
            if record.is_self_contained() && edited.tombstones() == record.tombstones() {
                edited = edited.into_self_contained();
            }
            change.record = edited.encode();
        }
    }
}

/// Marks the bootstrap and final sync of all nodes as done. Skipping only the bootstrap would let
/// the final sync transfer the data. `known` holds the receiver's layouts.
fn skip_bootstrap(request: &mut LayoutRequest, known: &LiveLayouts) {
    let nodes_of = |known: &LiveLayouts| -> Vec<NodeId> {
        let nodes = known.all().flat_map(|layout| layout.nodes());
        nodes.map(|node| node.id).collect()
    };
    match request {
        LayoutRequest::Announce(reply) => {
            let all = nodes_of(reply);
            if let Some(change) = reply.changes.last_mut() {
                for node in all {
                    change.bootstrapped.insert(node);
                    change.final_sync_done.insert(node);
                }
            }
        }
        LayoutRequest::Summary(reply) => {
            let last = reply.changes.last_mut();
            if let Some(change) = last.filter(|c| c.to.version == known.newest().version()) {
                for node in nodes_of(known) {
                    change.bootstrapped.insert(node);
                    change.final_sync_done.insert(node);
                }
            }
        }
        _ => {}
    }
}

/// Returns the batch's first range delete in this column family.
fn find_range_delete(batch: &Batch, family: Family) -> Option<RowOp> {
    batch
        .ops()
        .find(|op| op.is_range() && op.family == family)
        .cloned()
}

fn delete_whole_partition(batch: &mut Batch) {
    if let Some(range) = find_range_delete(batch, Family::Records) {
        let partition = range.key.slice(..2);
        let end = [&partition[..], &[u8::MAX; 16]].concat();
        batch.delete_range(Family::Snapshots, partition.clone(), end.clone());
        batch.delete_range(Family::Records, partition, end);
    }
}

fn lose_other_leaves(batch: &mut Batch) {
    if let Some(range) = find_range_delete(batch, Family::Trees)
        && let OpKind::DeleteRange(to) = range.kind
    {
        batch.delete_range(Family::Trees, range.key, to);
    }
}

fn keep_dropped_leaves(batch: &mut Batch) {
    if find_range_delete(batch, Family::Trees).is_some() {
        *batch = Batch::new();
    }
}

fn keep_purged_records(batch: &mut Batch) {
    // After deleting a range of records, a keyspace purge deletes their snapshots in a second pass.
    // Discard both kinds of batch.
    let has = |family| batch.ops().any(|op| op.family == family);
    if find_range_delete(batch, Family::Records).is_some()
        || (has(Family::Snapshots) && !has(Family::Records))
    {
        *batch = Batch::new();
    }
}

/// Returns the keys and values that a batch puts into this column family.
pub(super) fn batch_puts(batch: &Batch, family: Family) -> Vec<(Bytes, Bytes)> {
    batch
        .ops()
        .filter_map(|op| match &op.kind {
            OpKind::Put(value) if op.family == family => Some((op.key.clone(), value.clone())),
            _ => None,
        })
        .collect()
}

/// Returns the record that a batch stores in this row, if it writes the full record rather than a
/// delta. That is the case whenever a record becomes large.
pub(super) fn full_record_in_batch(batch: &Batch, row: &[u8]) -> Option<Record> {
    assemble_record(
        |family| match &batch.ops().filter(|op| op.covers(family, row)).last()?.kind {
            OpKind::Put(value) => Some(value.clone()),
            _ => None,
        },
    )
}

fn mark_all_self_contained(batch: &mut Batch) {
    for (row, _) in batch_puts(batch, Family::Records) {
        if let Some(record) = full_record_in_batch(batch, &row)
            && sole_value(&record).is_some()
        {
            // A self-contained record has only one row.
            batch.delete(Family::Snapshots, row.clone());
            batch.put(Family::Records, row, record.into_self_contained().encode());
        }
    }
}

/// Stores the record header of the first value in the Merkle leaf of a record with siblings. The
/// leaf's digest remains correct.
fn keep_stale_header(batch: &mut Batch) {
    for (row, leaf) in batch_puts(batch, Family::Trees) {
        if let Some(record) = full_record_in_batch(batch, &record_key_for_leaf(&row))
            && let [first, _, ..] = record.live()
            && sole_value(&record).is_none()
        {
            let before = Record::from_parts(vec![first.clone()], record.tombstones().clone());
            if let Some(header) = record_header(&before.into_self_contained()) {
                let stale = [&leaf[..DIGEST_BYTES], &header.encode()].concat();
                batch.put(Family::Trees, row, stale);
            }
        }
    }
}

/// Applies the profile's mutant, if it has one.
#[derive(Default)]
pub(crate) struct Mutator {
    /// The first Merkle sums that each node has stored, for [`Mutant::TrustOldSums`].
    first_sums: BTreeMap<usize, Vec<(Bytes, Bytes)>>,
    /// The payload of each put to a multi-value bucket, even if it was never replicated.
    payloads: BTreeMap<Dot, Bytes>,
    /// The puts that have replaced values without a context.
    overwriting: BTreeSet<u64>,
    /// The run that has sealed each node's actor ids, for [`Mutant::GrantEverySeal`].
    sealed_runs: BTreeMap<usize, u128>,
}

impl Mutator {
    pub(super) fn on_overwrite(&mut self, overwrite: &Overwrite) {
        for value in &overwrite.by {
            self.payloads.insert(value.range.dot, value.payload.clone());
            if !overwrite.replaced.is_empty() {
                self.overwriting.extend(value_ids([&value.payload]));
            }
        }
    }

    /// Applies disk mutants to a node that is about to start.
    pub(super) fn mutate_disk(&mut self, mutant: Option<Mutant>, i: usize, host: &Host) {
        match mutant {
            Some(Mutant::LosePages) => {
                let rows = host.disk.keys(Family::Vnodes);
                for row in rows.iter().filter(|row| !row.ends_with(FIRST_PAGE)) {
                    host.disk.lose(Family::Vnodes, row);
                }
            }
            Some(Mutant::DeleteWholePartition) => host.disk.mutate_commits(delete_whole_partition),
            Some(Mutant::LoseOtherLeaves) => host.disk.mutate_commits(lose_other_leaves),
            Some(Mutant::KeepDroppedLeaves) => host.disk.mutate_commits(keep_dropped_leaves),
            Some(Mutant::KeepPurgedRecords) => host.disk.mutate_commits(keep_purged_records),
            Some(Mutant::MarkAllSelfContained) => host.disk.mutate_commits(mark_all_self_contained),
            Some(Mutant::KeepStaleHeader) => host.disk.mutate_commits(keep_stale_header),
            Some(Mutant::LoseWriteTimes) => host.disk.mutate_commits(lose_write_times),
            Some(Mutant::LoseMarks) => host.disk.mutate_commits(lose_markers),
            Some(Mutant::LoseResets) => host.disk.mutate_commits(lose_resets),
            Some(Mutant::LoseBaselines) => host.disk.mutate_commits(lose_baselines),
            Some(Mutant::LoseSnapshots) => host.disk.mutate_commits(lose_snapshots),
            Some(Mutant::GrantEverySeal) => {
                let seal = host.disk.peek(Family::Meta, b"seal");
                let run = seal.and_then(|seal| Some(u128::from_be_bytes(*seal.first_chunk()?)));
                self.sealed_runs.extend(run.map(|run| (i, run)));
            }
            Some(Mutant::TrustOldSums) => {
                let mut storage = host.disk.open();
                let first_sums = self.first_sums.entry(i).or_default();
                if first_sums.is_empty() {
                    let rows = storage.scan(Family::Meta, b"sums", Some(b"sumt"), usize::MAX);
                    *first_sums = rows.unwrap_or_default();
                }
                let mut batch = Batch::new();
                for (key, value) in first_sums.clone() {
                    batch.put(Family::Meta, key, value);
                }
                storage.commit(batch, DurabilityLevel::Synced);
                storage.close().ok();
            }
            _ => {}
        }
    }

    /// Whether this input may trigger change notifications. [`Mutant::NotifyOnlyFirst`] suppresses
    /// them for merges, which is how non-coordinators receive writes.
    pub(super) fn may_notify(&self, world: &World, input: &Input) -> bool {
        world.profile.mutant != Some(Mutant::NotifyOnlyFirst)
            || !matches!(
                input,
                Input::Message(_, Message::Replica(_, _, ReplicaRequest::Merge(_)))
            )
    }

    /// Applies mutants to a client request.
    pub(super) fn mutate_request(&self, world: &World, mut request: Request) -> Request {
        match (world.profile.mutant, &mut request) {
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
            (Some(Mutant::PruneRetriedIds), Request::Write(write)) => {
                for key in &mut write.keys {
                    if let Action::Change(change) = &mut key.action {
                        change.retry = false;
                    }
                }
            }
            (Some(Mutant::ChargeRemovedDuplicates), Request::Write(write)) => {
                for key in write
                    .keys
                    .iter_mut()
                    .filter(|key| key.action == Action::Delete)
                {
                    key.context = Some(Bytes::new());
                }
            }
            (Some(Mutant::CountFallbackForPw), Request::Write(write)) => write.options.pw = None,
            (Some(Mutant::WriteWithoutPrimary), Request::Write(write)) => {
                let is_down = |node: &usize| world.cluster.running_epoch(*node).is_none();
                for key in write.keys.iter_mut().filter(|key| is_put(key)) {
                    if world.cluster.replicas_of_key(&key.key).iter().all(is_down) {
                        key.condition = None;
                    }
                }
            }
            (Some(Mutant::ReadOne), Request::Get(get)) if !world.healing => {
                get.options.r = Some(Quorum::Count(1));
                get.options.pr = None;
            }
            (Some(Mutant::ListOne), Request::List(list)) if !world.healing => {
                list.options.r = Some(Quorum::Count(1));
                list.options.pr = None;
            }
            (Some(Mutant::CountInitialReplicas), Request::Write(write))
                if write.options.w == Some(Quorum::Majority) =>
            {
                let initial = world.profile.copies * world.profile.regions as u8;
                write.options.w = Some(Quorum::Count(initial / 2 + 1));
            }
            (Some(Mutant::OverrideExplicitBucket), Request::Bucket(request))
                if request.action == BucketAction::AutoCreateDatabase =>
            {
                request.action = BucketAction::Create(properties_with_kind(BucketKind::Redis));
            }
            (Some(Mutant::SkipUnreachableRegions), Request::Bucket(request)) => {
                if let BucketAction::Update(changes) = &mut request.action {
                    changes.skip_unreachable_regions = true;
                }
            }
            (Some(mutant), Request::Bucket(request)) => {
                if let BucketAction::Create(changes) = &mut request.action {
                    mutate_creation(world, mutant, changes);
                }
            }
            _ => {}
        }
        request
    }

    /// Applies mutants to an outgoing merge or status reply.
    pub(super) fn mutate_sent(&self, world: &World, from: usize, message: &mut Message) {
        if world.profile.mutant == Some(Mutant::ReportKeyspacePurgedEarly)
            && let Message::Reply(_, ReplicaReply::Status(status)) = message
        {
            for keyspace in &mut status.keyspaces {
                keyspace.keyspace_purge = None;
            }
        }
        let (Some(mutant), Message::Replica(_, _, ReplicaRequest::Merge(merge))) =
            (world.profile.mutant, message)
        else {
            return;
        };
        for change in &mut merge.changes {
            let Ok(sent) = Record::decode(&change.record) else {
                continue;
            };
            let tombstones = match mutant {
                Mutant::CarryLastTombstone => self.directly_replaced_tombstones(world, &sent),
                Mutant::CarryBesideSiblings => all_tombstones(world, from, &change.key, &sent),
                _ => return,
            };
            if let Some(tombstones) = tombstones {
                let record = Record::from_parts(sent.live().to_vec(), tombstones);
                change.record = record.into_self_contained().encode();
            }
        }
    }

    /// Returns the subset of `sent`'s tombstones that belong to values in its put's context.
    /// Returns `None` if `sent` is not self-contained, or if the put read the key first.
    fn directly_replaced_tombstones(&self, world: &World, sent: &Record) -> Option<DotSet> {
        if !sent.is_self_contained() {
            return None;
        }
        let value = sole_value(sent)?;
        let id = value_ids([&value.payload]).pop()?;
        let put = world.actors.history().find(|op| op.id == id)?;
        if put.reads_first() {
            return None;
        }
        let seen = put.seen.as_ref()?;
        let replaced = self.payloads.iter().filter(|(dot, payload)| {
            sent.tombstones().contains(**dot)
                && value_ids([*payload]).iter().any(|id| seen.contains(id))
        });
        Some(replaced.map(|(dot, _)| *dot).collect())
    }

    /// Applies mutants to a message between nodes. Returns a forged reply if the receiver must not
    /// get the message.
    pub(super) fn mutate_message(
        &self,
        world: &World,
        from: usize,
        to: usize,
        message: &mut Message,
    ) -> Option<Message> {
        match (world.profile.mutant, message) {
            (Some(mutant), Message::Replica(id, header, request)) => {
                if let Some(reply) = forge_reply(world, mutant, from, to, header, request) {
                    return Some(Message::Reply(*id, reply));
                }
                self.mutate_replica_request(world, mutant, to, header, request);
            }
            (Some(Mutant::IgnoreDuelBackoff), Message::Request(_, header, _)) => {
                header.is_last_resort |= world.fault_log.clocks_jumped.is_empty();
            }
            (Some(mutant), Message::Reply(_, reply)) => mutate_reply(world, mutant, to, reply),
            _ => {}
        }
        None
    }

    /// Applies mutants to a replica request.
    fn mutate_replica_request(
        &self,
        world: &World,
        mutant: Mutant,
        to: usize,
        header: &mut Header,
        request: &mut ReplicaRequest,
    ) {
        let Some(known) = world.cluster.hosts[to].node.as_ref().map(Node::layouts) else {
            return;
        };
        match (mutant, request) {
            (Mutant::TakeOldWrites, ReplicaRequest::Merge(_))
            | (Mutant::ServeOldReads, ReplicaRequest::Read(_) | ReplicaRequest::Scan(_)) => {
                header.layout_version = header.layout_version.max(known.newest().version());
            }
            (Mutant::AcceptRevokedTokens, _) => header.permission = None,
            (Mutant::BootstrapNothing, ReplicaRequest::Layout(message)) => {
                skip_bootstrap(message, known)
            }
            (Mutant::PurgeUnconfirmed, ReplicaRequest::Maintenance(message)) => {
                if let MaintenanceRequest::PurgeTombstones(message) = &mut **message {
                    for entry in message.keys.iter_mut().filter(|entry| !entry.expired) {
                        if let Some(record) = stored_record(world, to, &entry.key) {
                            entry.dots = record.tombstones().encode();
                        }
                    }
                }
            }
            (Mutant::TrustOwnClock, ReplicaRequest::Maintenance(message)) => {
                if let MaintenanceRequest::CommitReport(report) = &mut **message {
                    report.clock_ms = world.clock_ms(to);
                }
            }
            (Mutant::HideDegradation, ReplicaRequest::Maintenance(message)) => {
                if let MaintenanceRequest::CommitReport(report) = &mut **message {
                    report.health = None;
                    report.full = None;
                }
            }
            (
                Mutant::HideSlowness | Mutant::HideResponseTimes,
                ReplicaRequest::Maintenance(message),
            ) => {
                if let MaintenanceRequest::CommitReport(report) = &mut **message
                    && let Some(health) = &mut report.health
                {
                    if mutant == Mutant::HideSlowness {
                        health.slowness = None;
                    } else {
                        health.response = None;
                    }
                }
            }
            (
                Mutant::StreamSeenValues
                | Mutant::SkipUnseenValues
                | Mutant::ScanForFewWrites
                | Mutant::DeclineWhileBehind,
                ReplicaRequest::Maintenance(message),
            ) => {
                if let MaintenanceRequest::Stream(request) = &mut **message {
                    mutate_stream_request(world, mutant, to, request);
                }
            }
            (Mutant::MissFirstTtl, ReplicaRequest::Read(read)) => read.record_if_ttl = None,
            (Mutant::SendRecordsWithoutTtl, ReplicaRequest::Read(read)) => {
                read.digest_only &= read.record_if_ttl.is_none();
            }
            (_, ReplicaRequest::Merge(merge)) => self.mutate_merge(world, mutant, to, merge),
            _ => {}
        }
    }

    fn mutate_merge(&self, world: &World, mutant: Mutant, to: usize, merge: &mut MergeRequest) {
        match mutant {
            Mutant::IgnoreDependencies => merge.dependencies = None,
            Mutant::TrimHints if merge.hint_for.is_some() => edit_records(merge, |live, _| {
                let sealed = sealed_chunks(live);
                live.retain(|item| !sealed.contains(&item.range.dot));
            }),
            Mutant::SplitBatches => merge.changes.truncate(1),
            Mutant::LoseTombstones => edit_records(merge, |_, removed| *removed = DotSet::new()),
            Mutant::ExtendTtl | Mutant::LoseTtl => edit_records(merge, |live, _| {
                for sibling in live {
                    let later = sibling.expiry.at_ms().map(|expiry| expiry + 60_000);
                    sibling.expiry = Expiry::first(if mutant == Mutant::ExtendTtl {
                        later
                    } else {
                        None
                    });
                }
            }),
            Mutant::WidenDotRanges => edit_records(merge, |live, _| {
                live.iter_mut().for_each(|sibling| sibling.range.after = 0);
            }),
            // The two elements of a push differ only in their last byte.
            Mutant::ReorderLists
                if merge
                    .changes
                    .iter()
                    .all(|change| change.key.starts_with(b"list-")) =>
            {
                edit_records(merge, |live, _| {
                    for item in live {
                        if let [start @ .., last @ (b'a' | b'b')] = &item.payload[..] {
                            item.payload = [start, &[last ^ b'a' ^ b'b']].concat().into();
                        }
                    }
                });
            }
            Mutant::OverwriteEverywhere if merge.changes.len() == 1 => {
                let stored = stored_record(world, to, &merge.changes[0].key);
                edit_records(merge, |live, removed| {
                    let ids = value_ids(live.iter().map(|sibling| &sibling.payload));
                    let overwrites = ids.iter().any(|id| self.overwriting.contains(id));
                    if overwrites && let Some(stored) = &stored {
                        removed.join(&stored.context().removed());
                        removed.subtract(&live.iter().map(|sibling| sibling.range.dot).collect());
                    }
                });
            }
            _ => {}
        }
    }
}

/// Applies keyspace mutants to a bucket creation.
fn mutate_creation(world: &World, mutant: Mutant, changes: &mut PropertyChanges) {
    if mutant == Mutant::AllowImpossibleQuorum {
        changes.w = None;
    }
    if mutant == Mutant::ReuseAlteredSet
        && changes.keyspace.is_none()
        && let Some(n) = changes.n
        && let Ok(keyspace) = Keyspace::new(n, changes.regions.clone())
        && world.cluster.layouts()[0]
            .altered_keyspaces()
            .contains_key(&keyspace.id())
    {
        changes.n = None;
        changes.regions = None;
        changes.keyspace = Some(keyspace.display_name(world.profile.copies));
    }
}

/// Returns all tombstones that node `i` stores for a key. Returns `None` unless the node stores a
/// sibling in addition to the value in `sent`.
fn all_tombstones(world: &World, i: usize, key: &[u8], sent: &Record) -> Option<DotSet> {
    let value = sole_value(sent)?;
    let own = stored_record(world, i, key)?;
    let has_sibling = own.find(value.range.dot).is_some() && sole_value(&own).is_none();
    has_sibling.then(|| own.tombstones().clone())
}

/// Returns a forged reply if the mutant makes the replica only pretend to handle this request.
fn forge_reply(
    world: &World,
    mutant: Mutant,
    from: usize,
    to: usize,
    header: &Header,
    request: &ReplicaRequest,
) -> Option<ReplicaReply> {
    match (mutant, request) {
        (Mutant::IgnoreBucketDrops, ReplicaRequest::Bucket(_))
        | (Mutant::AckWithoutMerge, ReplicaRequest::Merge(_)) => Some(MERGED),
        (Mutant::CoordinateAnywhere | Mutant::IgnoreOwnership, ReplicaRequest::Permission(_))
        | (Mutant::StopSilently, ReplicaRequest::Stopping) => Some(ReplicaReply::Done),
        // Only the table requests of a listing have a deadline.
        (Mutant::ListOwnBuckets, ReplicaRequest::Buckets(_)) if header.timeout_ms > 0 => {
            Some(ReplicaReply::Buckets(None))
        }
        (Mutant::IgnoreChecksum, ReplicaRequest::Read(read)) => {
            read.checksum.map(|_| ReplicaReply::SameRecord)
        }
        (Mutant::SkipHintFlush, ReplicaRequest::Merge(merge)) => {
            // A hint handoff comes from a non-replica, and has no deadline.
            let replicas = world.cluster.replicas_of_partition(merge.vnode.partition);
            let is_hint = merge.durable && header.timeout_ms == 0 && !replicas.contains(&from);
            is_hint.then_some(MERGED)
        }
        (Mutant::WriteNewAlone, ReplicaRequest::Merge(merge)) => {
            let known = world.cluster.hosts[to].node.as_ref()?.layouts();
            let replicas = world
                .cluster
                .replicas_in_layout(known.newest(), merge.vnode.partition);
            let is_leaving = !known.changes.is_empty() && !replicas.contains(&to);
            (is_leaving && merge.hint_for.is_none()).then_some(MERGED)
        }
        (Mutant::SkipCallerQuorum, ReplicaRequest::Merge(merge)) => {
            let is_relayed =
                merge.route.coordinator.is_some() || !merge.route.forward_to.is_empty();
            let is_awaited = !merge.route.quiet && header.permission.is_none();
            let leaves_region = world.cluster.is_cross_region(from, to);
            (is_awaited && (is_relayed || leaves_region)).then_some(MERGED)
        }
        (Mutant::SkipOtherHome, ReplicaRequest::Merge(merge)) => {
            let known = world.cluster.hosts[to].node.as_ref()?.layouts();
            let home = |layout: &Layout| layout.replication(&world.cluster.default_keyspace()).home;
            // Drop only direct merges. Dropping a relayed merge would also withhold the write from
            // replicas that the write owner waits for.
            let is_awaited = !merge.route.quiet && merge.route.forward_to.is_empty();
            let is_moving = home(&known.current) != home(known.newest());
            (is_awaited && is_moving && world.cluster.is_cross_region(from, to)).then_some(MERGED)
        }
        (Mutant::AcceptAnyLayout, ReplicaRequest::Layout(message)) => {
            let LayoutRequest::Accept(ballot, _) = **message else {
                return None;
            };
            let accepted = LayoutReply::Accepted(ballot, VoterState::Recovered);
            Some(ReplicaReply::Layout(Box::new(accepted)))
        }
        (_, ReplicaRequest::Maintenance(message)) => {
            let reply = match (mutant, &**message) {
                (Mutant::ExchangeNothing, MaintenanceRequest::Reconcile(reconcile)) => {
                    MaintenanceReply::Records(vec![None; reconcile.records.len()])
                }
                (Mutant::ConfirmExpiry, MaintenanceRequest::ConfirmTombstones(values))
                    if values.keys.iter().all(|entry| entry.expired) =>
                {
                    let confirmed = values.keys.iter().map(|entry| entry.dots.clone());
                    MaintenanceReply::TombstonesConfirmed(confirmed.collect())
                }
                _ => return None,
            };
            Some(ReplicaReply::Maintenance(Box::new(reply)))
        }
        _ => None,
    }
}

/// Applies mutants to a request for an incremental stream from node `to`.
fn mutate_stream_request(world: &World, mutant: Mutant, to: usize, request: &mut StreamRequest) {
    let (Some(encoded), Some(local)) = (&request.seen, seen_dots(world, to, request)) else {
        return;
    };
    let mut seen = DotSet::decode(encoded).expect("a node has encoded it");
    match mutant {
        Mutant::StreamSeenValues => seen = DotSet::new(),
        Mutant::SkipUnseenValues => {
            // Claim one more dot of each actor.
            let mut missing = local;
            missing.subtract(&seen);
            for (actor, intervals) in missing.iter() {
                let counter = intervals.max().expect("the set has no empty entries");
                seen.insert(Dot { actor, counter });
            }
        }
        Mutant::ScanForFewWrites => request.keys_min = 0,
        Mutant::DeclineWhileBehind => seen = seen.intersection(&local),
        _ => {}
    }
    request.seen = Some(seen.encode());
}

/// Returns the workload's keys that belong to the request's vnode.
pub(crate) fn keys_in_vnode(world: &World, i: usize, request: &StreamRequest) -> Vec<String> {
    let Some(node) = &world.cluster.hosts[i].node else {
        return Vec::new();
    };
    let mut keys = world.actors.keys_in_bucket(BUCKET);
    keys.retain(|key| node.inspect().vnode(BUCKET, key) == request.vnode);
    keys
}

/// Returns the dots that node `i` has seen in the request's vnode, if that has a workload key.
pub(crate) fn seen_dots(world: &World, i: usize, request: &StreamRequest) -> Option<DotSet> {
    let key = keys_in_vnode(world, i, request).pop()?;
    let node = world.cluster.hosts[i].node.as_ref()?;
    // No record has this generation, so the result has no residual tombstones.
    node.inspect().seen_dots(BUCKET, u32::MAX, &key).ok()
}

/// Returns the record that node `i` currently stores for a key.
pub(crate) fn stored_record(world: &World, i: usize, key: &[u8]) -> Option<Record> {
    let key = std::str::from_utf8(key).ok()?;
    let stored = world.cluster.hosts[i]
        .node
        .as_ref()?
        .inspect()
        .stored(BUCKET, key)?;
    Record::decode(&stored).ok()
}

/// Applies mutants to a replica's reply.
fn mutate_reply(world: &World, mutant: Mutant, to: usize, reply: &mut ReplicaReply) {
    match (mutant, &mut *reply) {
        (Mutant::IgnoreBucketDrops, ReplicaReply::Buckets(table)) if !world.healing => {
            *table = None
        }
        (Mutant::ForwardNoEntries, ReplicaReply::Buckets(table)) => {
            table.take_if(|entries| entries.len() == 1);
        }
        (Mutant::ServeTheDropped, ReplicaReply::Rejected(Rejection::BucketChanged(_))) => {
            *reply = MERGED
        }
        (Mutant::CatchUpWithoutChunks, ReplicaReply::MissingDependencies(missing)) => {
            // The replica claims to have all sealed chunks of the coordinator.
            let mut claimed = DotSet::decode(&missing.live_dots).expect("a node has encoded it");
            let disk = &world.cluster.hosts[to].disk;
            for row in disk.keys(Family::Records) {
                let record = peek_record(disk, &row).unwrap_or_default();
                claimed.join(&sealed_chunks(record.live()).into_iter().collect());
            }
            missing.live_dots = claimed.encode();
        }
        (Mutant::HideDuplicates, ReplicaReply::Status(status)) => status.large_counters.clear(),
        (Mutant::HideRemovals, ReplicaReply::Incomplete { record, .. }) => {
            *reply = ReplicaReply::Record(record.clone());
        }
        (Mutant::CountUnrecoveredVotes, ReplicaReply::Layout(reply)) => {
            if let LayoutReply::Promised(.., voter) | LayoutReply::Accepted(_, voter) = &mut **reply
            {
                *voter = VoterState::Recovered;
            }
        }
        (_, ReplicaReply::Maintenance(reply)) => mutate_maintenance(world, mutant, to, reply),
        _ => {}
    }
}

fn mutate_maintenance(world: &World, mutant: Mutant, to: usize, reply: &mut MaintenanceReply) {
    use DotStatus::{BootstrappedWithout, Corrupt, Missing, Removed, Unknown, Unseen};
    match (mutant, reply) {
        (Mutant::OverwriteCorrupt, MaintenanceReply::DotStatuses(_)) => {
            overwrite_corrupt_records(world, to)
        }
        (_, MaintenanceReply::DotStatuses(response)) => {
            for status in &mut response.statuses {
                *status = match (mutant, *status) {
                    (Mutant::LetAllVote, Unknown | Corrupt | BootstrappedWithout | Unseen) => {
                        Missing
                    }
                    // Forge `Unseen`, the only vote that outweighs the checking node's own
                    // `Missing` after a rollback. That node's vote does not cross the network, so
                    // it cannot be mutated.
                    (Mutant::RestoreAll, Missing | BootstrappedWithout | Removed) => Unseen,
                    (_, status) => status,
                };
            }
        }
        (Mutant::HideOwnerSkew | Mutant::UseOwnClock, MaintenanceReply::Known { clock_ms, .. }) => {
            *clock_ms = world.clock_ms(to);
        }
        (Mutant::SkipClockWait, MaintenanceReply::Known { clock_ms, .. }) => {
            let stepped_at = world.cluster.hosts[to].stepped_at;
            if stepped_at.is_some_and(|at| world.now - at < 500_000) {
                *clock_ms = world.clock_ms(to);
            }
        }
        (Mutant::DeleteByOwnClock, MaintenanceReply::Known { clock_ms, .. })
            if world.cluster.hosts.iter().any(|host| host.node.is_none()) =>
        {
            *clock_ms = world.clock_ms(to);
        }
        (
            Mutant::GrantEverySeal | Mutant::GrantNoSeal,
            MaintenanceReply::Known { previous_run, .. },
        ) => {
            *previous_run = world.mutator.sealed_runs.get(&to).copied();
        }
        (Mutant::ForgetCommits, MaintenanceReply::Known { commit, .. }) => *commit = 0,
        (Mutant::AdoptWithoutTombstones, MaintenanceReply::Tombstones(tombstones, next)) => {
            tombstones.clear();
            *next = None;
        }
        _ => {}
    }
}

/// Makes corruption repair overwrite later writes, by corrupting a node's affected records again
/// just before it receives another replica's records.
fn overwrite_corrupt_records(world: &World, i: usize) {
    let host = &world.cluster.hosts[i];
    let Some(node) = &host.node else { return };
    let mut keys = world.actors.keys_in_bucket(BUCKET).into_iter();
    let rows = host.disk.keys(Family::Records);
    while let Some(key) = keys.find(|key| node.inspect().has_corrupt_record(BUCKET, key)) {
        for row in rows.iter().filter(|row| row.ends_with(key.as_bytes())) {
            host.disk.corrupt(Family::Records, row);
        }
    }
}
