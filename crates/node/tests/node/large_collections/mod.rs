//! Large collections are stored as a snapshot and a head, and cached with an index.

mod cache;
mod costs;
mod faults;
mod rows;

use quorate_crdt::Operation;
use quorate_crdt::redis::Reply;
use quorate_node::Limits;
use quorate_protocol::{BucketKind, Get, Options, Request};
use quorate_storage::Family;
use quorate_storage::memory::Access;

use crate::harness::*;

/// The size of most test collections. A few writes to it cause no compaction.
const ITEMS: usize = 60;
const SNAPSHOT_ITEMS_MIN: usize = 8;
/// Enough operations to cache and index a record.
const WARM_UP_OPERATIONS: usize = 5;
const SNAPSHOT_READ: (Access, Family) = (Access::Read, Family::Snapshots);
const SNAPSHOT_WRITE: (Access, Family) = (Access::Write, Family::Snapshots);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Collection {
    Set,
    Map,
    Hash,
    SortedSet,
}

impl Collection {
    const ALL: [Self; 4] = [Self::Set, Self::Map, Self::Hash, Self::SortedSet];

    fn kind(self) -> BucketKind {
        match self {
            Self::Set => BucketKind::Set,
            Self::Map => BucketKind::Map,
            Self::Hash | Self::SortedSet => BucketKind::Redis,
        }
    }

    /// Adds or updates these items of [`KEY`]. `version` determines their values or scores.
    fn write(self, items: impl IntoIterator<Item = usize>, version: usize) -> Request {
        let names = items.into_iter().map(name);
        let value = value(version);
        change(&match self {
            Self::Set => Operation::Change {
                add: names.collect(),
                remove: Vec::new(),
            },
            Self::Map => {
                let fields = names.map(|name| format!("{name}_register").parse().unwrap());
                let update = fields.map(|field| (field, Operation::Assign(value.clone())));
                Operation::Update {
                    update: update.collect(),
                    remove: Vec::new(),
                }
            }
            Self::Hash => {
                let pairs: Vec<_> = names.map(|name| format!("{name} {value}")).collect();
                command(&format!("HSET {}", pairs.join(" ")))
            }
            Self::SortedSet => {
                let pairs: Vec<_> = names.map(|name| format!("{version} {name}")).collect();
                command(&format!("ZADD {}", pairs.join(" ")))
            }
        })
    }

    /// A cluster with an empty bucket for this collection.
    fn empty_cluster(self, nodes: usize, limits: Limits) -> Cluster {
        let mut c = Cluster::at_rest_with_spares(nodes, 0, limits);
        c.create_with_kind(self.kind());
        c.warmed_up()
    }

    /// A cluster in which [`KEY`] has [`ITEMS`] items at version 0. The last ones are only in the
    /// head. All replicas have cached the record, and the first one has indexed it.
    fn hot_cluster(self, nodes: usize, limits: Limits) -> Cluster {
        let limits = Limits {
            snapshot_items_min: SNAPSHOT_ITEMS_MIN,
            ..limits
        };
        let mut c = self.empty_cluster(nodes, limits);
        let owner = c.replicas(KEY)[0];
        let in_snapshot = ITEMS - WARM_UP_OPERATIONS;
        c.write(owner, self.write(0..in_snapshot, 0));
        // The new owner compares its data with the other replicas.
        c.run_for(SECOND);
        for item in in_snapshot..ITEMS {
            assert!(!compacts(&mut c, owner, self.write([item], 0)));
        }
        for at in c.replicas(KEY) {
            assert_eq!(c.rows(at, Family::Snapshots), 1);
            assert!(c.nodes[at].record_cache_stats().bytes > 0);
        }
        c.log.clear();
        c
    }
}

fn name(item: usize) -> String {
    format!("member-{item:05}")
}

fn value(version: usize) -> String {
    format!("value-{version:010}")
}

/// Removes these elements from the set.
fn remove(items: impl IntoIterator<Item = usize>) -> Request {
    change(&Operation::Change {
        add: Vec::new(),
        remove: items.into_iter().map(name).collect(),
    })
}

/// A read-only Redis command.
fn query(line: &str) -> Request {
    Request::Get(Get {
        commands: Some(vec![command(line).encode()]),
        ..Get::new(BUCKET, KEY, Options::default())
    })
}

fn hget(item: usize) -> Request {
    query(&format!("HGET {}", name(item)))
}

/// Asserts that a read of one hash field returns this version.
#[track_caller]
fn assert_version(c: &mut Cluster, at: usize, read: Request, version: usize) {
    assert_eq!(
        reply_in(&c.call(at, read)),
        Reply::bulk(value(version)),
        "n{at}"
    );
}

/// Runs a write, and returns whether any replica has written a snapshot.
fn compacts(c: &mut Cluster, at: usize, write: Request) -> bool {
    c.accesses(KEY, |c| c.write(at, write))
        .contains(&SNAPSHOT_WRITE)
}
