//! The coordinator's state of one listing, a scatter-gather range scan.
//!
//! A listing needs a read quorum for every partition. The coordinator sends each node one *scan*
//! that covers all partitions assigned to it, and gets back keys with value digests. If the client
//! requested values, one replica per partition also returns its records. Usually the replicas
//! agree, and the page is complete. Partitions with the same replicas share one quorum.
//!
//! On a digest mismatch, the coordinator rescans the partition for full records, merges the pages
//! and repairs stale replicas. Each replica reads a partition's page atomically and stores a batch
//! in one commit, so the merged page contains either all writes of a batch or none. Reading
//! individual keys instead could expose part of a later batch.
//!
//! In a rescan, a replica also returns the tombstones of the keys that the first scans found. If a
//! new key has appeared on only some replicas since, another one may know that it was deleted. Such
//! a key is *unconfirmed*: the page can neither show nor omit it, so the partition is scanned once
//! more. After [`RESCANS_MAX`] rescans, the page ends before that key instead.
//!
//! A scan may stop early, and reports the last key up to which it is complete. The page ends at the
//! earliest such key.
//!
//! Deleted keys that remain on a stale replica count against its scan limit. If that leaves a small
//! page empty, the listing restarts once with the default limit. It does not continue from the
//! empty page, because the result could then contain part of a batch.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::{
    BucketEntry, BucketRequest, KeyChange, LIST_KEYS_DEFAULT, Listing, QuorumTimeout, Rejection,
    ReplicaReply, RequestId, Response, ScanEntry, ScanPage,
};
use quorate_ring::{NodeId, Partition};

use crate::cluster::quorum::{QuorumFailure, QuorumSpec, QuorumState};
use crate::coordinator::list::merged_pages::{MergedPages, ReplicaPage, try_end_before};
use crate::coordinator::list::query::ListQuery;
use crate::replica::read::scan::{KeyRange, NO_VALUE};
use crate::replica::units::page_bytes;
use crate::small_map::SmallMap;

/// The number of rescans per partition after which a page ends before an unconfirmed key. If no key
/// precedes it, there is no cursor to return, and the rescans continue until the deadline.
const RESCANS_MAX: u32 = 4;

/// A part of a listing: partitions that have the same replicas, and are scanned together.
#[derive(Clone, Debug)]
struct PartitionScan {
    /// Never empty. A disputed partition is alone in its part.
    partitions: Vec<Partition>,
    needed: QuorumSpec,
    /// The replicas that count towards the quorum, best first.
    replicas: Vec<NodeId>,
    /// The nodes that were not queried yet.
    candidates: Vec<NodeId>,
    progress: SmallMap<NodeId, ScanProgress>,
    /// The replica from which full records were requested. Cleared if its scan fails.
    sends_records: Option<NodeId>,
    /// This partition's keys in the page, set if its replicas disagreed. The partition is then
    /// *disputed*: it is rescanned, and all replicas return full records.
    disputed: Option<Vec<Bytes>>,
    /// The number of rescans so far.
    rescans: u32,
}

/// The progress of a partition's scan on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ScanProgress {
    /// The response is outstanding.
    Pending,
    Scanned,
    /// The replica rejected the scan or disconnected.
    Lost,
}

impl PartitionScan {
    fn has_progress(&self, node: NodeId, progress: ScanProgress) -> bool {
        self.progress.get(&node) == Some(&progress)
    }

    /// Prepares another scan, preferably on the replicas that have just responded.
    fn reset(&mut self) {
        let (mut first, others): (Vec<_>, Vec<_>) = self
            .replicas
            .iter()
            .copied()
            .partition(|node| self.has_progress(*node, ScanProgress::Scanned));
        first.extend(others);
        self.candidates = first;
        self.progress = SmallMap::new();
        self.sends_records = None;
    }

    fn quorum_state(&self) -> QuorumState {
        let met = self.needed.quorum_state(
            |n| self.has_progress(n, ScanProgress::Scanned),
            |n| self.has_progress(n, ScanProgress::Lost),
        );
        match met {
            QuorumState::Pending
                if self.state_if_all_respond() != QuorumState::Reached
                    && self.candidates.is_empty() =>
            {
                QuorumState::Unreachable
            }
            state => state,
        }
    }

    /// The quorum state if all outstanding scans succeed.
    fn state_if_all_respond(&self) -> QuorumState {
        self.needed.quorum_state(
            |n| {
                let progress = self.progress.get(&n);
                progress.is_some_and(|progress| *progress != ScanProgress::Lost)
            },
            |n| self.has_progress(n, ScanProgress::Lost),
        )
    }

    /// Returns the first unconfirmed key: one that has appeared since the last scan, but not in all
    /// `pages`. A replica that lacks such a key may have its tombstone.
    fn first_unconfirmed_key(&self, pages: &[ReplicaPage], range: &KeyRange) -> Option<Bytes> {
        let known: BTreeSet<&Bytes> = self.disputed.iter().flatten().collect();
        let mut pages_per_new_key: BTreeMap<&Bytes, usize> = BTreeMap::new();
        for entry in pages.iter().flat_map(|page| &page.scanned.entries) {
            if !known.contains(&entry.key) {
                *pages_per_new_key.entry(&entry.key).or_default() += 1;
            }
        }
        pages_per_new_key
            .into_iter()
            .filter(|(_, count)| *count < pages.len())
            .map(|(key, _)| key.clone())
            .min_by(|a, b| range.order(a, b))
    }
}

/// The response to one scan.
#[derive(Debug)]
struct ScanResponse {
    parts: BTreeSet<usize>,
    entries: Vec<ScanEntry>,
    upto: Option<Bytes>,
}

/// A scan of some partitions on one node. A partition whose replicas disagreed is always scanned
/// alone.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodeScan {
    pub(crate) node: NodeId,
    /// Whether the node returns full records in addition to keys and digests.
    pub(crate) records: bool,
    /// The partitions to scan, as indexes into the listing's parts.
    pub(crate) parts: Vec<usize>,
    /// In a rescan after a digest mismatch, the partition's keys that earlier scans found.
    pub(crate) listed: Vec<Bytes>,
}

/// One key in a listing page.
#[derive(Debug)]
pub(crate) struct ListPageEntry {
    pub(crate) key: String,
    /// The first half of the digest of the key's live dots.
    pub(crate) version: u64,
    /// The encoded record, if the client requested values.
    pub(crate) record: Bytes,
}

/// The result of the scans so far.
#[derive(Debug)]
pub(crate) enum Page {
    /// The page's keys in order, and the cursor for the next page.
    Complete(Vec<ListPageEntry>, Option<String>),
    /// Replicas disagree about this many keys, whose partitions must be rescanned.
    Disputed(usize),
}

/// The part of the merged page that a replica is missing.
#[derive(Debug)]
pub(crate) struct PageRepair {
    pub(crate) partition: Partition,
    pub(crate) node: NodeId,
    pub(crate) changes: Vec<KeyChange>,
}

/// The sans-I/O state of one listing page. It consumes replies, and reports which nodes to query
/// next and whether the page is complete.
#[derive(Debug)]
pub(crate) struct ListState {
    pub(crate) query: ListQuery,
    /// If this listing checks that a bucket is empty: the pending bucket change, and the generation
    /// being checked. `None` for a client's listing.
    pub(crate) change: Option<(BucketRequest, u32)>,
    parts: Vec<PartitionScan>,
    /// Each partition's index in `parts`.
    part_indexes: SmallMap<Partition, usize>,
    responses: Vec<ScanResponse>,
    /// The responses to rescans after a digest mismatch.
    pages: Vec<(Partition, ReplicaPage)>,
    /// The in-flight scans, by message id.
    scans: BTreeMap<RequestId, NodeScan>,
    /// Whether a node rejected a scan because it was overloaded.
    overloaded: bool,
    /// The bucket's current entry, if a node rejected because the listed generation is outdated.
    newer_entry: Option<Box<BucketEntry>>,
    /// The page's last key, if it was determined before disputed partitions were rescanned.
    ends_at: Option<Bytes>,
    /// The cursor of the empty page, if the listing has restarted with a higher scan limit.
    empty_page_next: Option<String>,
}

impl ListState {
    /// Creates a listing over these sets of partitions, each with its quorum and its replicas, best
    /// first.
    pub(crate) fn new(
        query: ListQuery,
        parts: Vec<(Vec<Partition>, QuorumSpec, Vec<NodeId>)>,
    ) -> Self {
        let part_indexes = parts
            .iter()
            .enumerate()
            .flat_map(|(index, (partitions, ..))| partitions.iter().map(move |p| (*p, index)))
            .collect();
        let parts = parts
            .into_iter()
            .map(|(partitions, needed, mut candidates)| {
                candidates.retain(|node| needed.counts_towards_quorum(*node));
                PartitionScan {
                    partitions,
                    needed,
                    replicas: candidates.clone(),
                    candidates,
                    progress: SmallMap::new(),
                    sends_records: None,
                    disputed: None,
                    rescans: 0,
                }
            });
        ListState {
            query,
            change: None,
            parts: parts.collect(),
            part_indexes,
            responses: Vec::new(),
            pages: Vec::new(),
            scans: BTreeMap::new(),
            overloaded: false,
            newer_entry: None,
            ends_at: None,
            empty_page_next: None,
        }
    }

    /// The maximum number of keys per scan, including those that turn out to be deleted.
    pub(crate) fn scan_limit(&self) -> u32 {
        match self.empty_page_next {
            Some(_) => LIST_KEYS_DEFAULT,
            None => self.query.list.limit,
        }
    }

    /// Whether a higher scan limit could get past deleted keys that remain on stale replicas. The
    /// limit never exceeds the default, because larger scans run as background work.
    pub(crate) fn can_raise_scan_limit(&self) -> bool {
        self.scan_limit() < LIST_KEYS_DEFAULT && self.parts.iter().any(|part| part.rescans > 0)
    }

    /// Restarts the listing with a higher scan limit, after an empty page with the cursor `next`.
    pub(crate) fn restart_with_higher_limit(&mut self, next: String) {
        for part in &mut self.parts {
            part.reset();
            part.disputed = None;
            part.rescans = 0;
        }
        self.responses.clear();
        self.ends_at = None;
        self.empty_page_next = Some(next);
    }

    /// Returns the scans to send now. Call this after every change, before
    /// [`ListState::quorum_state`].
    pub(crate) fn next_scans(&mut self) -> Vec<NodeScan> {
        self.plan_scans(|part| part.state_if_all_respond() != QuorumState::Reached)
    }

    /// The scans that escalate a slow listing to all remaining replicas of the partitions that lack
    /// a quorum.
    pub(crate) fn escalate(&mut self) -> Vec<NodeScan> {
        self.plan_scans(|part| part.quorum_state() != QuorumState::Reached)
    }

    /// Queries more replicas of each partition while `needs_more` holds. Batches a node's
    /// partitions into one scan, except for disputed ones.
    fn plan_scans(&mut self, needs_more: impl Fn(&PartitionScan) -> bool) -> Vec<NodeScan> {
        let values = self.query.list.values;
        let mut scans: SmallMap<(NodeId, bool, Option<Partition>), Vec<usize>> = SmallMap::new();
        for (index, part) in self.parts.iter_mut().enumerate() {
            while !part.candidates.is_empty() && needs_more(part) {
                let node = part.candidates.remove(0);
                part.progress.insert(node, ScanProgress::Pending);
                let is_disputed = part.disputed.is_some();
                let records = is_disputed || (values && part.sends_records.is_none());
                if records {
                    part.sends_records = Some(node);
                }
                let disputed = is_disputed.then_some(part.partitions[0]);
                scans
                    .entry((node, records, disputed))
                    .or_default()
                    .push(index);
            }
        }
        scans
            .into_iter()
            .map(|((node, records, _), parts)| NodeScan {
                node,
                records,
                listed: self.parts[parts[0]].disputed.clone().unwrap_or_default(),
                parts,
            })
            .collect()
    }

    /// Returns the key range of a scan. A rescan stops at the page's last key.
    pub(crate) fn scan_key_range(&self, scan: &NodeScan) -> KeyRange {
        let range = self.query.range.clone();
        match &self.ends_at {
            Some(last) if !scan.listed.is_empty() => range.up_to(last),
            _ => range,
        }
    }

    /// Registers an in-flight scan.
    pub(crate) fn register_scan(&mut self, id: RequestId, scan: NodeScan) {
        self.scans.insert(id, scan);
    }

    /// Maps part indexes, as in [`NodeScan::parts`], to partitions.
    pub(crate) fn partitions<'a>(
        &'a self,
        parts: &'a [usize],
    ) -> impl Iterator<Item = Partition> + 'a {
        parts
            .iter()
            .flat_map(|index| &self.parts[*index].partitions)
            .copied()
    }

    /// Records a scan result. `reply` is `None` if the node disconnected. Returns whether the
    /// listing was waiting for this scan.
    pub(crate) fn try_record_scan_result(
        &mut self,
        scan: RequestId,
        reply: Option<ReplicaReply>,
    ) -> bool {
        let Some(scan) = self.scans.remove(&scan) else {
            return false;
        };
        let NodeScan {
            node,
            parts,
            listed,
            ..
        } = scan;
        let scanned = match reply {
            Some(ReplicaReply::Scanned(scanned)) if self.is_valid(&scanned) => Some(scanned),
            Some(ReplicaReply::Rejected(Rejection::Overloaded)) => {
                self.overloaded = true;
                None
            }
            Some(ReplicaReply::Rejected(Rejection::BucketChanged(entry))) => {
                self.newer_entry = Some(entry);
                None
            }
            _ => None,
        };
        let progress = match scanned {
            Some(_) => ScanProgress::Scanned,
            None => ScanProgress::Lost,
        };
        for index in &parts {
            let part = &mut self.parts[*index];
            part.progress.insert(node, progress);
            if progress == ScanProgress::Lost {
                part.sends_records.take_if(|sender| *sender == node);
            }
        }
        if let Some(scanned) = scanned {
            match parts[..] {
                [index] if !listed.is_empty() => {
                    let partition = self.parts[index].partitions[0];
                    self.pages.push((partition, ReplicaPage { node, scanned }));
                }
                _ => self.responses.push(ScanResponse {
                    parts: parts.into_iter().collect(),
                    entries: scanned.entries,
                    upto: scanned.upto,
                }),
            }
        }
        true
    }

    /// Whether a scan's response is valid: its keys are in order, are valid UTF-8, and lie in the
    /// requested range.
    fn is_valid(&self, scanned: &ScanPage) -> bool {
        let range = &self.query.range;
        let mut keys = scanned.entries.iter().map(|e| &e.key).chain(&scanned.upto);
        let is_sorted = scanned
            .entries
            .is_sorted_by(|a, b| range.order(&a.key, &b.key).is_lt());
        let last = scanned.entries.last().zip(scanned.upto.as_ref());
        let covers_all = last.is_none_or(|(last, upto)| range.order(&last.key, upto).is_le());
        is_sorted
            && covers_all
            && keys.all(|key| range.contains(key) && !key.is_empty() && str::from_utf8(key).is_ok())
    }

    /// Whether enough replicas of every partition have responded.
    pub(crate) fn quorum_state(&self) -> QuorumState {
        let mut state = QuorumState::Reached;
        for part in &self.parts {
            match part.quorum_state() {
                QuorumState::Reached => {}
                QuorumState::Pending => state = QuorumState::Pending,
                QuorumState::Unreachable => return QuorumState::Unreachable,
            }
        }
        state
    }

    /// Builds the page from the responses. Call this once the quorum is reached. If replicas
    /// disagree, the state then expects further scans.
    pub(crate) fn assemble_page(&mut self, partition_of: impl Fn(&str) -> Partition) -> Page {
        let range = self.query.range.clone();
        let horizons = self
            .responses
            .iter()
            .filter_map(|response| response.upto.as_ref())
            .chain(&self.ends_at);
        let horizon = horizons.min_by(|a, b| range.order(a, b)).cloned();
        let mut cursors: Vec<std::slice::Iter<'_, ScanEntry>> = self
            .responses
            .iter()
            .map(|response| response.entries.iter())
            .collect();
        let mut keys = Vec::<ListPageEntry>::new();
        let mut bytes = 0;
        let mut disputed = BTreeSet::new();
        let mut mismatches = 0;
        let next = loop {
            let heads = cursors
                .iter()
                .filter_map(|cursor| cursor.as_slice().first())
                .map(|e| &e.key);
            let Some(key) = heads.min_by(|a, b| range.order(a, b)).cloned() else {
                break horizon;
            };
            if horizon
                .as_ref()
                .is_some_and(|horizon| range.order(&key, horizon).is_gt())
            {
                break horizon;
            }
            // Keys on which replicas disagree may turn out to be deleted, so count them against the
            // scan limit but not the page limit.
            let is_full = keys.len() - mismatches >= self.query.list.limit as usize
                || keys.len() >= self.scan_limit() as usize;
            if is_full || bytes >= self.query.bytes_max {
                break keys.last().map(|last| Bytes::from(last.key.clone()));
            }
            let mut record = Bytes::new();
            let mut digests: Vec<Option<u64>> = Vec::with_capacity(cursors.len());
            for cursor in &mut cursors {
                let current = cursor.as_slice().first().filter(|e| e.key == key);
                digests.push(current.map(|e| e.digest));
                if let Some(entry) = current {
                    if record.is_empty() {
                        record = entry.record.clone();
                    }
                    cursor.next();
                }
            }
            // `is_valid` has checked that the key is valid UTF-8.
            let text = String::from_utf8_lossy(&key).into_owned();
            let first = digests.iter().flatten().next().copied();
            // Usually all responses agree, and the partition of the key need not be computed.
            let agreed = digests.iter().all(|d| *d == first) || {
                let index = self.part_indexes.get(&partition_of(&text));
                let mut covering = self.responses.iter().zip(&digests).filter(|(response, _)| {
                    index.is_some_and(|index| response.parts.contains(index))
                });
                covering.all(|(_, digest)| *digest == first)
            };
            if !agreed || (self.query.list.values && record.is_empty()) {
                let partition = partition_of(&text);
                if self.part_indexes.contains_key(&partition) {
                    disputed.insert(partition);
                }
                mismatches += 1;
            }
            bytes += page_bytes(&record);
            keys.push(ListPageEntry {
                key: text,
                version: first.unwrap_or_default(),
                record,
            });
        };
        if disputed.is_empty() {
            let next = next.map(|next| String::from_utf8_lossy(&next).into_owned());
            return Page::Complete(keys, next);
        }
        self.ends_at = next;
        self.rescan(disputed, keys, partition_of);
        Page::Disputed(mismatches)
    }

    /// Moves a partition into a part of its own, unless it is alone already. Returns that part's
    /// index.
    fn isolate(&mut self, partition: Partition) -> usize {
        let index = self.part_indexes[&partition];
        let shared = &mut self.parts[index];
        if shared.partitions.len() == 1 {
            return index;
        }
        shared.partitions.retain(|other| *other != partition);
        let mut alone = shared.clone();
        alone.partitions = vec![partition];
        let index = self.parts.len();
        self.parts.push(alone);
        self.part_indexes.insert(partition, index);
        index
    }

    /// Discards the responses for the `disputed` partitions and prepares to rescan them. `keys` is
    /// the page so far.
    fn rescan(
        &mut self,
        disputed: BTreeSet<Partition>,
        keys: Vec<ListPageEntry>,
        partition_of: impl Fn(&str) -> Partition,
    ) {
        let disputed: BTreeSet<usize> = disputed
            .into_iter()
            .map(|partition| self.isolate(partition))
            .collect();
        let part_of = |key: &str| self.part_indexes.get(&partition_of(key)).copied();
        for index in &disputed {
            let part = &mut self.parts[*index];
            part.reset();
            part.disputed = Some(Vec::new());
            part.rescans += 1;
        }
        for ListPageEntry { key, .. } in keys {
            if let Some(index) = part_of(&key)
                && disputed.contains(&index)
            {
                let listed = self.parts[index].disputed.get_or_insert_default();
                listed.push(key.into());
            }
        }
        for response in &mut self.responses {
            response.parts.retain(|index| !disputed.contains(index));
            if !response.parts.is_empty() {
                response.entries.retain(|entry| {
                    part_of(&String::from_utf8_lossy(&entry.key))
                        .is_some_and(|index| !disputed.contains(&index))
                });
            }
        }
        self.responses.retain(|response| !response.parts.is_empty());
    }

    /// Merges each disputed partition's pages into a response, and returns the repairs. Call this
    /// once the quorum is reached. Pages with an unconfirmed key are either shortened, or recorded
    /// unmerged, so that [`ListState::assemble_page`] detects the mismatch.
    ///
    /// # Errors
    /// If a record cannot be decoded.
    pub(crate) fn merge_pages(&mut self, now_ms: u64) -> Result<Vec<PageRepair>, Rejection> {
        let mut parts: BTreeMap<Partition, Vec<ReplicaPage>> = BTreeMap::new();
        for (partition, page) in std::mem::take(&mut self.pages) {
            parts.entry(partition).or_default().push(page);
        }
        let mut merged = MergedPages::new(&self.query.range, parts.values().flatten());
        let mut repairs = Vec::new();
        let mut settled = BTreeSet::new();
        for (partition, mut pages) in parts {
            let index = self.part_indexes[&partition];
            let part = &self.parts[index];
            let range = &self.query.range;
            let is_confirmed = match part.first_unconfirmed_key(&pages, range) {
                Some(key) => part.rescans >= RESCANS_MAX && try_end_before(&mut pages, &key, range),
                None => true,
            };
            if !is_confirmed {
                for ReplicaPage { scanned, .. } in &mut pages {
                    scanned.entries.retain(|entry| entry.digest != NO_VALUE);
                }
                self.responses
                    .extend(pages.into_iter().map(|page| ScanResponse {
                        parts: [index].into(),
                        entries: page.scanned.entries,
                        upto: page.scanned.upto,
                    }));
                continue;
            }
            settled.insert(index);
            let missing = merged.add(&self.query, &pages, now_ms)?;
            let missing = pages
                .iter()
                .zip(missing)
                .filter(|(_, changes)| !changes.is_empty());
            repairs.extend(missing.map(|(page, changes)| PageRepair {
                partition,
                node: page.node,
                changes,
            }));
        }
        if !settled.is_empty() {
            let ScanPage { entries, upto } = merged.finish(&self.query.range);
            self.responses.push(ScanResponse {
                parts: settled,
                entries,
                upto,
            });
        }
        Ok(repairs)
    }

    /// Removes and returns all in-flight scans.
    pub(crate) fn take_scans(&mut self) -> BTreeMap<RequestId, NodeScan> {
        std::mem::take(&mut self.scans)
    }

    /// The scans that are in flight at a node.
    pub(crate) fn scans_in_flight_to(&self, node: NodeId) -> Vec<RequestId> {
        let scans = self.scans.iter().filter(|(_, scan)| scan.node == node);
        scans.map(|(id, _)| *id).collect()
    }

    /// Builds the response for an unmet quorum.
    pub(crate) fn quorum_failure(&self, failure: QuorumFailure) -> Response {
        if let Some(entry) = &self.newer_entry {
            return Response::Rejected(Rejection::BucketChanged(entry.clone()));
        }
        if let Some(next) = &self.empty_page_next {
            // The listing was restarted after an empty page. Only the new scans have failed, so
            // that page is still a valid response.
            return Response::Listed(Listing {
                next: Some(next.clone()),
                ..Listing::default()
            });
        }
        if self.overloaded && failure != QuorumFailure::TimedOut {
            return Response::Rejected(Rejection::Overloaded);
        }
        let worst = self.parts.iter().map(|part| {
            let scanned = part
                .progress
                .values()
                .filter(|s| **s == ScanProgress::Scanned);
            let met = part.quorum_state() == QuorumState::Reached;
            (met, scanned.count() as u32, part.needed.needed())
        });
        let (_, responded, needed) = worst.min().unwrap_or_default();
        Response::QuorumTimeout(QuorumTimeout {
            needed,
            responded,
            timed_out: failure == QuorumFailure::TimedOut,
            may_have_written: false,
            regions: Vec::new(),
            rejected_for: None,
        })
    }
}
