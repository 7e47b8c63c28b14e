//! Invariant checks of plain overwrites: self-contained records, and the headers in Merkle leaves
//! (decision 51).

use quorate_causal::{Digest, Sibling};
use quorate_crdt::{header_of, sole_value, without_data};
use quorate_storage::Storage;

use super::*;

/// The length of the partition, with which the keys of records and leaves begin.
const PARTITION_BYTES: usize = 2;
/// The position of the bucket id in the key of a leaf. The key of the record follows it.
const LEAF_BUCKET_AT: usize = 18;
pub(super) const DIGEST_BYTES: usize = size_of::<Digest>();

/// The storage key of the record that a leaf describes.
pub(super) fn record_row_of(leaf: &[u8]) -> Vec<u8> {
    [&leaf[..PARTITION_BYTES], &leaf[LEAF_BUCKET_AT..]].concat()
}

/// A stored record. `None` if it is absent or corrupt.
fn record_at(storage: &dyn Storage, row: &[u8]) -> Option<Record> {
    Record::decode(&storage.get(Family::Records, row).ok()??).ok()
}

impl World {
    /// Checks the synced state of all disks while faults happen.
    pub(super) fn check_overwrites(&mut self) {
        // In short seeds, this would take most of the time.
        let is_short = self.profile.linearizable || self.profile.is_about_alterations();
        if self.healing || is_short || !self.violations.is_empty() {
            return;
        }
        self.check_headers();
        // A replica that recovers or is being bootstrapped gets values before it adopts a clock.
        if self.lost_disks.is_empty() && !self.profile.changes && !self.profile.retirements {
            self.check_self_contained_records();
        }
    }

    /// The same after the replicas have converged.
    pub(super) fn check_overwrites_at_rest(&mut self) {
        self.check_headers();
        self.check_self_contained_records();
    }

    /// Checks the synced records of all disks. The header in a leaf must be that of its record, and
    /// no record may have the truncated value of a header.
    fn check_headers(&mut self) {
        for i in 0..self.hosts.len() {
            // Reads from a copy do not change the cache of the disk.
            let disk = self.hosts[i].disk.copy();
            let storage = disk.open();
            for leaf in disk.keys(Family::Trees) {
                let row = record_row_of(&leaf);
                let (Ok(Some(stored)), Some(record)) =
                    (storage.get(Family::Trees, &leaf), record_at(&storage, &row))
                else {
                    continue;
                };
                let header = stored.get(DIGEST_BYTES..).unwrap_or_default();
                let is_stale = !header.is_empty()
                    && header_of(&record).is_none_or(|expected| expected.encode() != header);
                if is_stale || record.live().iter().any(|value| self.is_truncated(value)) {
                    let what = if is_stale {
                        "a stale header"
                    } else {
                        "a truncated value"
                    };
                    let key = String::from_utf8_lossy(&row[PARTITION_BYTES + 16..]);
                    let why = format!("key {key}: node {i} stores {what}");
                    return self.violations.push(why);
                }
                self.count_overwrites(&record, !header.is_empty());
            }
        }
    }

    /// Whether a value has only the first part of the payload that was sent with its dot.
    fn is_truncated(&self, value: &Sibling) -> bool {
        let sent = self.dots.get(&value.range.dot);
        sent.is_some_and(|(_, whole, _)| {
            whole.len() > value.payload.len()
                && whole.starts_with(&value.payload)
                && without_data(whole).as_ref() != Some(&value.payload)
        })
    }

    /// Counts the states of records, so that tests can require that seeds reach them.
    fn count_overwrites(&mut self, record: &Record, has_header: bool) {
        let awaits_purge = record.needs_purge() && sole_value(record).is_some();
        for (name, is_so) in [
            ("header", has_header),
            ("self-contained record", record.is_self_contained()),
            ("sole value that awaits a purge", awaits_purge),
        ] {
            if is_so {
                *self.counts.entry(name).or_default() += 1;
            }
        }
    }

    /// Checks the self-contained records of all keys (rule R14). No garbage collection spreads
    /// their tombstones. So each replica with the same value must reject what they remove.
    fn check_self_contained_records(&mut self) {
        let hosts = self.hosts.iter().enumerate();
        let nodes = hosts.map(|(i, host)| host.node.as_ref().map(|_| self.peek(i, &host.disk)));
        let nodes: Vec<Option<Node>> = nodes.collect();
        for (bucket, key, replicas) in self.keys_with_replicas() {
            // The tombstones of a lost record are lost with it.
            let is_lost = |loss: &Loss| loss.key.as_ref() == Some(&key);
            if self.losses.iter().any(is_lost) {
                continue;
            }
            let records = replicas.into_iter().filter_map(|i| {
                let node = nodes[i].as_ref()?;
                let record = Record::decode(&node.inspect().stored(&bucket, &key)?).ok()?;
                Some((i, node, record))
            });
            let records: Vec<(usize, &Node, Record)> = records.collect();
            for (holder, _, whole) in records.iter().filter(|one| one.2.is_self_contained()) {
                for (i, node, record) in &records {
                    let mut values = whole.live().iter().filter(|value| !value.is_expiry());
                    if !values.any(|value| record.find(value.range.dot).is_some()) {
                        continue;
                    }
                    let mut lacking = whole.tombstones().clone();
                    lacking.subtract(record.tombstones());
                    if let Some(dot) = self.first_unseen(node, &bucket, &key, &lacking) {
                        self.violations.push(format!(
                            "key {key}: node {i} would accept {dot}, although it has the value of \
                             node {holder}, whose self-contained record removes it"
                        ));
                    }
                }
            }
        }
    }

    /// A dot of a key among these tombstones that a node has not seen. Their intervals also have
    /// the counters of other keys.
    fn first_unseen(&self, node: &Node, bucket: &str, key: &str, among: &DotSet) -> Option<Dot> {
        if among.is_empty() {
            return None;
        }
        let generation = node.generation_of(bucket);
        let seen = node.inspect().seen_of(bucket, generation, key).ok()?;
        let of_key = self.dots.iter().filter(|(_, (at, ..))| at == key);
        let mut dots = of_key.map(|(dot, _)| *dot);
        dots.find(|dot| among.contains(*dot) && !seen.contains(*dot))
    }
}
