//! Three nodes with many keys in one partition.

use quorate_causal::{Dot, Record};
use quorate_node::Limits;
use quorate_storage::Family;

use super::*;

/// With one commit per key, populating the cluster would take longer than most tests.
const KEYS_PER_COMMIT: usize = 50;

/// Three nodes, and their keys, which are all in one partition.
pub(crate) struct PopulatedCluster {
    pub(crate) c: Cluster,
    pub(crate) keys: Vec<String>,
    /// The counter of the last dot.
    counter: u64,
    pub(crate) sent_bytes: u64,
}

impl PopulatedCluster {
    /// Creates a cluster with `count` keys, whose order on disk differs from their dot order.
    pub(crate) fn new(count: usize, limits: Limits) -> PopulatedCluster {
        PopulatedCluster::of(Cluster::at_rest(3, limits), count)
    }

    pub(crate) fn of(mut c: Cluster, count: usize) -> PopulatedCluster {
        let vnode = c.vnode("key");
        let all = (0u32..).map(|i| format!("{:08x}", i.wrapping_mul(0x9e37_79b9)));
        let keys = all.filter(|key| c.vnode(key) == vnode).take(count);
        let keys: Vec<String> = keys.collect();
        let records: Vec<_> = keys
            .iter()
            .zip(1..)
            .map(|(key, counter)| (key.as_str(), new_record(counter, &[])))
            .collect();
        for batch in records.chunks(KEYS_PER_COMMIT) {
            for at in 0..3 {
                c.store_records(at, batch);
            }
        }
        // Let the nodes report their commits, so that a later data loss is detected.
        c.run_for(2 * SECOND);
        PopulatedCluster {
            c,
            keys,
            counter: count as u64,
            sent_bytes: 0,
        }
    }

    /// Replaces the value of a key on these nodes.
    pub(crate) fn put(&mut self, i: usize, nodes: &[usize]) {
        let key = &self.keys[i];
        let old: Vec<_> = self
            .c
            .record(nodes[0], key)
            .live()
            .iter()
            .map(|s| s.range.dot)
            .collect();
        self.counter += 1;
        let record = new_record(self.counter, &old);
        for at in nodes {
            self.c.store_record(*at, key, &record);
        }
    }

    pub(crate) fn with_holes(count: usize) -> PopulatedCluster {
        let mut populated = PopulatedCluster::new(count, with_gc());
        populated.make_holes();
        populated
    }

    /// Overwrites every other key and waits until the tombstones are purged, so that a copy of the
    /// partition has a gap in its dot clock for each overwritten key.
    pub(crate) fn make_holes(&mut self) {
        for i in (0..self.keys.len()).step_by(2) {
            self.put(i, &[0, 1, 2]);
        }
        self.run_until(|c| (0..3).all(|at| c.disks[at].keys(Family::Tombstones).is_empty()));
    }

    pub(crate) fn run_until(&mut self, is_done: impl Fn(&Cluster) -> bool) {
        for _ in 0..3_000 {
            self.c.run_without(SECOND / 10, |envelope| {
                self.sent_bytes += envelope.message.encode().len() as u64;
                false
            });
            if is_done(&self.c) {
                return;
            }
        }
        panic!("it has not ended within five minutes");
    }

    /// Restarts node 2 on an empty disk and reconnects it.
    pub(crate) fn lose_disk(&mut self) {
        self.c.disconnect(2);
        self.c.replace_disk(2);
        self.c.log.clear();
        self.c.reconnect(2);
    }

    pub(crate) fn recover(&mut self) {
        self.run_until(|c| c.event_count(2, "Recovered") == 8);
        self.assert_equal();
    }

    pub(crate) fn assert_equal(&self) {
        for key in &self.keys {
            let old = self.c.record(0, key);
            let new = self.c.record(2, key);
            assert_eq!(old.digest(), new.digest(), "{key}");
        }
    }

    fn bytes(&self) -> [u64; 3] {
        let disks = self.c.disks.iter();
        [
            disks.clone().map(|disk| disk.read_bytes()).sum(),
            disks.map(|disk| disk.committed_bytes()).sum(),
            self.sent_bytes,
        ]
    }

    /// Measures the cluster-wide I/O cost of `work`, which processes `keys` keys.
    pub(crate) fn measure(
        &mut self,
        keys: usize,
        work: impl FnOnce(&mut PopulatedCluster),
    ) -> CostCounters {
        self.c.log.clear();
        self.c.read_bytes_max = 0;
        self.c.committed_bytes_max = 0;
        let before = self.bytes();
        work(self);
        let after = self.bytes();
        let per_key = |i: usize| (after[i] - before[i]) / keys as u64;
        [
            ("read for each key", per_key(0)),
            ("written for each key", per_key(1)),
            ("sent for each key", per_key(2)),
            ("read for one input", self.c.read_bytes_max),
            ("written for one input", self.c.committed_bytes_max),
        ]
    }
}

/// Returns a record with a value of 100 bytes, which supersedes these dots.
fn new_record(counter: u64, superseded: &[Dot]) -> Record {
    record_with(&[(foreign_dot(counter), &"v".repeat(100))], superseded)
}

/// Labelled byte counts.
pub(crate) type CostCounters = [(&'static str, u64); 5];
