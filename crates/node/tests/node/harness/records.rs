//! Builds records, finds a key's replicas, and inspects what the nodes store.

use bytes::Bytes;
use quorate_causal::{Actor, ContextKey, Dot, DotRange, DotSet, Expiry, Reader, Record, Sibling};
use quorate_node::{Input, Node};
use quorate_protocol::{
    BucketId, MergeRequest, Message, ReplicaRequest, RequestId, Value, VnodeId,
};
use quorate_ring::{Keyspace, NodeId};
use quorate_storage::Family;

use super::setup::SECRET;
use super::*;

/// Encodes a value as a record payload.
pub(crate) fn payload(value: &str) -> Bytes {
    quorate_protocol::encode_value(&Value::new(value.to_owned()))
}

/// A dot whose actor belongs to no node.
pub(crate) fn foreign_dot(counter: u64) -> Dot {
    Dot {
        actor: Actor(99),
        counter,
    }
}

/// A record with these live values and these removed dots.
pub(crate) fn record_with(live: &[(Dot, &str)], removed: &[Dot]) -> Record {
    let live = live.iter().map(|(dot, value)| Sibling {
        range: DotRange::single(*dot),
        payload: payload(value),
        expiry: Expiry::default(),
    });
    let removed: DotSet = removed.iter().copied().collect();
    Record::from_parts(live.collect(), removed)
}

/// A record of one value with an expiry time.
pub(crate) fn expiring_record(counter: u64, value: &str, expires: u64) -> Record {
    let sibling = Sibling {
        range: DotRange::single(foreign_dot(counter)),
        payload: payload(value),
        expiry: Expiry::first(Some(expires)),
    };
    Record::from_parts(vec![sibling], DotSet::new())
}

impl Cluster {
    // ---- Keys and their replicas ----

    pub(crate) fn vnode(&self, key: &str) -> VnodeId {
        VnodeId {
            partition: self.layout.partition_of(BUCKET, key.as_bytes()),
            keyspace: Keyspace::new(3, None).expect("a sound keyspace").id(),
        }
    }

    /// The replicas of a key, in the order of its preference list.
    pub(crate) fn replicas(&self, key: &str) -> Vec<usize> {
        self.preference(key).0
    }

    /// The three replicas of a key in a cluster of one region.
    pub(crate) fn primaries(&self, key: &str) -> [usize; 3] {
        self.replicas(key).try_into().expect("three primaries")
    }

    /// The other nodes of the layout, in the order of the key's preference list.
    pub(crate) fn fallbacks(&self, key: &str) -> Vec<usize> {
        self.preference(key).1
    }

    fn preference(&self, key: &str) -> (Vec<usize>, Vec<usize>) {
        let keyspace = Keyspace::new(3, None).expect("a sound keyspace");
        let preference = self.layout.preference(self.vnode(key).partition, &keyspace);
        let numbers = |nodes: &[NodeId]| nodes.iter().map(|n| n.0 as usize).collect();
        (
            numbers(&preference.primaries),
            numbers(&preference.fallbacks),
        )
    }

    /// A key that has no replica on this node.
    pub(crate) fn key_not_on(&self, node: usize) -> String {
        keys_where(1, |key| !self.replicas(key).contains(&node)).remove(0)
    }

    pub(crate) fn keys_of_one_partition(&self, count: usize) -> Vec<String> {
        keys_where(count, |key| self.vnode(key) == self.vnode("key-0"))
    }

    // ---- Records ----

    pub(crate) fn record(&self, at: usize, key: &str) -> Record {
        record_of(&self.nodes[at], key)
    }

    /// The record that would survive if the node lost power now.
    pub(crate) fn on_disk(&self, at: usize, key: &str) -> Record {
        let node = self.node_on(&self.disks[at].copy(), self.config(at), [0; 32]);
        record_of(&node, key)
    }

    /// The values of a key on a replica.
    pub(crate) fn live(&self, at: usize, key: &str) -> Vec<String> {
        let record = self.record(at, key);
        record
            .live()
            .iter()
            .map(|s| {
                let value = quorate_protocol::decode_value(&s.payload).expect("a sound value");
                String::from_utf8_lossy(&value.data).into_owned()
            })
            .collect()
    }

    /// Whether a replica has no record of a key: no value and no tombstone.
    pub(crate) fn has_no_record(&self, at: usize, key: &str) -> bool {
        self.nodes[at].inspect().stored(BUCKET, key).is_none()
    }

    /// Whether all these replicas have this record of a key.
    pub(crate) fn all_have(&self, nodes: &[usize], key: &str, record: &Record) -> bool {
        nodes.iter().all(|at| self.record(*at, key) == *record)
    }

    /// Asserts that each of these replicas has exactly these values of a key.
    #[track_caller]
    pub(crate) fn assert_live(
        &self,
        nodes: impl IntoIterator<Item = usize>,
        key: &str,
        values: &[&str],
    ) {
        for at in nodes {
            assert_eq!(self.live(at, key), values, "n{at}");
        }
    }

    /// Whether no node has a record of a key.
    pub(crate) fn is_gone(&self, key: &str) -> bool {
        (0..self.nodes.len()).all(|at| self.has_no_record(at, key))
    }

    /// The dot of the first value of a key on a replica.
    pub(crate) fn first_dot(&self, at: usize, key: &str) -> Dot {
        self.record(at, key).live()[0].range.dot
    }

    /// The dot clock of [`KEY`]'s vnode.
    pub(crate) fn dot_clock(&self, at: usize) -> DotSet {
        self.nodes[at]
            .inspect()
            .dot_clock_for_key(BUCKET, KEY)
            .expect("a sound disk")
    }

    /// The number of rows in a node's column family, including pending writes.
    pub(crate) fn rows(&self, at: usize, family: Family) -> usize {
        let rows = self.nodes[at].storage().scan(family, &[], None, usize::MAX);
        rows.expect("a sound disk").len()
    }

    /// The dots in a context of this key, with their ranges.
    pub(crate) fn context_dots(&self, key: &str, context: &Bytes) -> DotSet {
        dots_in(key, context).expect("a context that was given out for this key")
    }

    /// Merges a record on a replica and syncs its disk, as if a peer had sent the record earlier.
    pub(crate) fn store_record(&mut self, at: usize, key: &str, record: &Record) {
        self.store_records(at, &[(key, record.clone())]);
    }

    /// Like [`Cluster::store_record`], for several keys of one partition in one commit.
    pub(crate) fn store_records(&mut self, at: usize, records: &[(&str, Record)]) {
        let entry = self.nodes[at]
            .inspect()
            .buckets()
            .into_iter()
            .find(|entry| entry.name == BUCKET);
        let bucket = BucketId::new(BUCKET, entry.map_or(0, |entry| entry.generation));
        let mut merges = records.iter().map(|(key, record)| {
            let key_bytes = Bytes::copy_from_slice(key.as_bytes());
            MergeRequest::new(self.vnode(key), bucket, key_bytes, record.encode())
        });
        let mut merge = merges.next().expect("at least one record");
        merge.changes.extend(merges.flat_map(|other| other.changes));
        let merge = ReplicaRequest::Merge(merge);
        let message = Message::Replica(RequestId(u64::MAX), self.header(), merge);
        self.deliver_silently(at, message);
    }

    pub(crate) fn store_record_on(
        &mut self,
        nodes: impl IntoIterator<Item = usize>,
        key: &str,
        record: &Record,
    ) {
        for at in nodes {
            self.store_record(at, key, record);
        }
    }

    /// Delivers a peer message and syncs the node's disk, discarding any replies and log lines.
    pub(crate) fn deliver_silently(&mut self, at: usize, message: Message) {
        let from = NodeId(((at + 1) % self.nodes.len()) as u64);
        let sent = self.wire.len();
        self.quietly(|c| {
            c.input(at, Input::Message(from, message));
            c.sync(at);
        });
        self.wire.truncate(sent);
    }

    // ---- Hints and layouts ----

    /// The record that a node holds as a hint for other nodes.
    pub(crate) fn hinted(&self, at: usize, key: &str) -> Record {
        let hinted = self.nodes[at]
            .inspect()
            .hinted_record_in_generation(BUCKET, 0, key);
        hinted.map_or_else(Record::new, |b| {
            Record::decode(&b).expect("a kept record can be read")
        })
    }

    /// The number of hints that a node holds, for all other nodes.
    pub(crate) fn hints(&self, at: usize) -> u64 {
        let pending = self.nodes[at].pending_hints();
        pending.iter().map(|hints| hints.count).sum()
    }

    pub(crate) fn all_hints(&self) -> u64 {
        (0..self.nodes.len()).map(|at| self.hints(at)).sum()
    }

    /// Returns a node's current layout version and, during a layout change, the next version.
    pub(crate) fn versions(&self, at: usize) -> (u64, Option<u64>) {
        let known = self.nodes[at].layouts();
        let next = known.change().map(|change| change.chosen.layout.version());
        (known.current.version(), next)
    }
}

/// Returns the first `count` keys of `key-0`, `key-1` and so on that match the predicate.
pub(crate) fn keys_where(count: usize, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
    (0..)
        .map(|i| format!("key-{i}"))
        .filter(|key| is_wanted(key))
        .take(count)
        .collect()
}

/// The dots in a context. `None` if it is not valid for this key.
pub(super) fn dots_in(key: &str, context: &Bytes) -> Option<DotSet> {
    let secret = ContextKey::new(&SECRET);
    let bucket = BucketId::new(BUCKET, 0);
    let body = secret.open(bucket.0, key.as_bytes(), context).ok()?;
    // Skip the format byte, which precedes the dots.
    Reader::new(body.get(1..)?).dots().ok()
}

/// The record of a key on a node, merged with the node's hints for it.
fn record_of(node: &Node, key: &str) -> Record {
    let decode = |b: Bytes| Record::decode(&b).expect("a stored record can be read");
    let stored = node.inspect().stored(BUCKET, key).map(decode);
    let mut all = stored.unwrap_or_default();
    if let Some(hinted) = node
        .inspect()
        .hinted_record_in_generation(BUCKET, 0, key)
        .map(decode)
    {
        all.merge(&hinted);
    }
    all
}
