//! Maintenance messages between replicas: one of each form, and arbitrary ones.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use quorate_protocol::*;
use quorate_ring::{Partition, ReplicaSetId};

use super::bytes;

fn vnode() -> impl Strategy<Value = VnodeId> {
    any::<(u16, u64)>().prop_map(|(partition, set)| VnodeId {
        partition: Partition(partition),
        set: ReplicaSetId(set),
    })
}

fn bucket() -> impl Strategy<Value = BucketId> {
    any::<[u8; 16]>().prop_map(BucketId)
}

/// Dots, each as actor and counter.
pub(crate) fn dots() -> impl Strategy<Value = Vec<(u128, u64)>> {
    vec(any::<(u128, u64)>(), 0..4)
}

fn key_tombstones() -> impl Strategy<Value = KeyTombstones> {
    (bucket(), bytes(), bytes(), any::<bool>()).prop_map(|(bucket, key, dots, expired)| {
        KeyTombstones {
            bucket,
            key,
            dots,
            expired,
        }
    })
}

fn vnode_tombstones() -> impl Strategy<Value = VnodeTombstones> {
    (vnode(), vec(key_tombstones(), 0..3)).prop_map(|(vnode, keys)| VnodeTombstones { vnode, keys })
}

fn record() -> impl Strategy<Value = KeyRecord> {
    (bucket(), bytes(), bytes()).prop_map(|(bucket, key, record)| KeyRecord {
        bucket,
        key,
        record,
    })
}

fn dot_status() -> impl Strategy<Value = DotStatus> {
    prop_oneof![
        Just(DotStatus::Live),
        Just(DotStatus::LiveUnsure),
        Just(DotStatus::Removed),
        Just(DotStatus::Missing),
        Just(DotStatus::Unknown),
        Just(DotStatus::Unseen),
        Just(DotStatus::Corrupt),
    ]
}

fn part() -> impl Strategy<Value = Part> {
    let key = (bucket(), bytes(), any::<[u8; 16]>()).prop_map(|(bucket, key, digest)| KeyDigest {
        bucket,
        key,
        digest,
    });
    prop_oneof![
        vec(any::<(u8, u128)>(), 0..4).prop_map(Part::Sums),
        vec(key, 0..3).prop_map(Part::Keys),
    ]
}

/// An arbitrary result of exchanges.
pub(crate) fn repaired() -> BoxedStrategy<Repaired> {
    (any::<(u64, u64, u64, u64, u64)>(), vec("[a-z]{0,8}", 0..3))
        .prop_map(
            |((exchanges, broken, keys, rounds, bytes), unfinished)| Repaired {
                exchanges,
                broken,
                keys,
                rounds,
                bytes,
                unfinished,
            },
        )
        .boxed()
}

/// An example of the result of exchanges.
pub(crate) fn some_repaired() -> Repaired {
    Repaired {
        exchanges: 2,
        broken: 1,
        keys: 300,
        rounds: 9,
        bytes: 1 << 20,
        unfinished: vec!["why".to_owned()],
    }
}

/// An arbitrary maintenance request.
pub(crate) fn request() -> BoxedStrategy<MaintenanceRequest> {
    prop_oneof![
        any::<(u128, u64, u64, u64, u64, u32)>().prop_map(
            |(open, base, number, layouts, clock_ms, secret)| MaintenanceRequest::CommitReport(
                CommitReport {
                    open,
                    base,
                    number,
                    layouts,
                    clock_ms,
                    secret,
                    full: (secret % 2 == 0).then_some((base, number)),
                    reads_hang: (secret % 3 == 0).then_some(true),
                }
            )
        ),
        (vnode(), any::<bool>())
            .prop_map(|(vnode, seen)| MaintenanceRequest::Root(RootRequest { vnode, seen })),
        (vnode(), vec(any::<(u64, u8)>(), 0..4))
            .prop_map(|(vnode, ranges)| MaintenanceRequest::Parts(PartsRequest { vnode, ranges })),
        (vnode(), option::of(bytes())).prop_map(|(vnode, from)| MaintenanceRequest::Tombstones(
            TombstonesRequest { vnode, from }
        )),
        (vnode(), vec(record(), 0..3)).prop_map(|(vnode, records)| MaintenanceRequest::Reconcile(
            Reconcile { vnode, records }
        )),
        (vnode(), bucket(), bytes(), dots()).prop_map(|(vnode, bucket, key, dots)| {
            MaintenanceRequest::DotStatuses(DotStatusRequest {
                vnode,
                bucket,
                key,
                dots,
            })
        }),
        vnode_tombstones().prop_map(MaintenanceRequest::ConfirmTombstones),
        vnode_tombstones().prop_map(MaintenanceRequest::PurgeTombstones),
        vnode().prop_map(MaintenanceRequest::Repair),
        vec(vnode(), 0..4).prop_map(MaintenanceRequest::Roots),
    ]
    .boxed()
}

/// An arbitrary maintenance reply.
pub(crate) fn reply() -> BoxedStrategy<MaintenanceReply> {
    prop_oneof![
        any::<u64>().prop_map(MaintenanceReply::Known),
        (any::<u128>(), option::of(bytes()))
            .prop_map(|(sum, clock)| MaintenanceReply::Root(sum, clock)),
        vec(part(), 0..3).prop_map(MaintenanceReply::Parts),
        (vec(key_tombstones(), 0..3), option::of(bytes()))
            .prop_map(|(tombstones, from)| MaintenanceReply::Tombstones(tombstones, from)),
        vec(option::of(bytes()), 0..3).prop_map(MaintenanceReply::Records),
        (vec(dot_status(), 0..5), bytes()).prop_map(|(statuses, record)| {
            MaintenanceReply::DotStatuses(DotStatuses { statuses, record })
        }),
        vec(bytes(), 0..3).prop_map(MaintenanceReply::TombstonesConfirmed),
        Just(MaintenanceReply::TombstonesPurged),
        repaired().prop_map(MaintenanceReply::Repaired),
        vec(option::of(any::<u128>()), 0..4).prop_map(MaintenanceReply::Roots),
    ]
    .boxed()
}

const VNODE: VnodeId = VnodeId {
    partition: Partition(255),
    set: ReplicaSetId(0x0123_4567_89ab_cdef),
};
const BUCKET: BucketId = BucketId([0xb0; 16]);
const KEY: Bytes = Bytes::from_static(b"ann");

fn some_tombstones() -> KeyTombstones {
    KeyTombstones {
        bucket: BUCKET,
        key: KEY,
        dots: Bytes::from_static(&[1, 2, 3]),
        expired: false,
    }
}

/// One request of each kind, with a name.
pub(crate) fn requests() -> [(&'static str, MaintenanceRequest); 13] {
    let vnode_tombstones = || VnodeTombstones {
        vnode: VNODE,
        keys: vec![some_tombstones()],
    };
    let record = |record: &'static [u8]| KeyRecord {
        bucket: BUCKET,
        key: KEY,
        record: Bytes::from_static(record),
    };
    [
        (
            "maintenance-commit-report",
            MaintenanceRequest::CommitReport(CommitReport {
                open: u128::MAX - 1,
                base: 1_000,
                number: 1_024,
                layouts: 0x0123_4567_89ab_cdef,
                clock_ms: 1_700_000_000_000,
                secret: 0x0123_4567,
                full: None,
                reads_hang: None,
            }),
        ),
        (
            "maintenance-root",
            MaintenanceRequest::Root(RootRequest {
                vnode: VNODE,
                seen: true,
            }),
        ),
        (
            "maintenance-parts",
            MaintenanceRequest::Parts(PartsRequest {
                vnode: VNODE,
                ranges: vec![(0, 0), (0xab << 56, 1)],
            }),
        ),
        (
            "maintenance-tombstones",
            MaintenanceRequest::Tombstones(TombstonesRequest {
                vnode: VNODE,
                from: None,
            }),
        ),
        (
            "maintenance-tombstones-on",
            MaintenanceRequest::Tombstones(TombstonesRequest {
                vnode: VNODE,
                from: Some(KEY),
            }),
        ),
        (
            "maintenance-reconcile",
            MaintenanceRequest::Reconcile(Reconcile {
                vnode: VNODE,
                records: vec![record(&[1, 0, 0]), record(&[])],
            }),
        ),
        (
            "maintenance-dot-statuses",
            MaintenanceRequest::DotStatuses(DotStatusRequest {
                vnode: VNODE,
                bucket: BUCKET,
                key: KEY,
                dots: vec![(0x2a, 7)],
            }),
        ),
        ("maintenance-repair", MaintenanceRequest::Repair(VNODE)),
        (
            "maintenance-confirm",
            MaintenanceRequest::ConfirmTombstones(vnode_tombstones()),
        ),
        (
            "maintenance-purge",
            MaintenanceRequest::PurgeTombstones(vnode_tombstones()),
        ),
        (
            "maintenance-purge-none",
            MaintenanceRequest::PurgeTombstones(VnodeTombstones {
                vnode: VNODE,
                keys: Vec::new(),
            }),
        ),
        (
            "maintenance-roots",
            MaintenanceRequest::Roots(vec![VNODE, VNODE]),
        ),
        (
            "maintenance-stream",
            MaintenanceRequest::Stream(StreamRequest {
                vnode: VNODE,
                from: Bytes::from_static(b"from"),
                keys_min: 9,
            }),
        ),
    ]
}

/// One reply of each kind, with a name.
pub(crate) fn replies() -> [(&'static str, MaintenanceReply); 13] {
    let some = Bytes::from_static(&[1, 0, 0]);
    [
        ("maintenance-known", MaintenanceReply::Known(1_024)),
        (
            "maintenance-root",
            MaintenanceReply::Root(u128::MAX, Some(some.clone())),
        ),
        ("maintenance-root-same", MaintenanceReply::Root(0, None)),
        (
            "maintenance-parts",
            MaintenanceReply::Parts(vec![
                Part::Sums(vec![(0xcd, u128::MAX)]),
                Part::Keys(vec![KeyDigest {
                    bucket: BUCKET,
                    key: KEY,
                    digest: [0xd1; 16],
                }]),
            ]),
        ),
        (
            "maintenance-tombstones",
            MaintenanceReply::Tombstones(vec![some_tombstones()], Some(KEY)),
        ),
        (
            "maintenance-tombstones-end",
            MaintenanceReply::Tombstones(Vec::new(), None),
        ),
        (
            "maintenance-records",
            MaintenanceReply::Records(vec![Some(some.clone()), None, Some(Bytes::new())]),
        ),
        (
            "maintenance-dot-statuses",
            MaintenanceReply::DotStatuses(DotStatuses {
                statuses: vec![
                    DotStatus::Live,
                    DotStatus::LiveUnsure,
                    DotStatus::Removed,
                    DotStatus::Missing,
                    DotStatus::Unknown,
                ],
                record: some.clone(),
            }),
        ),
        (
            "maintenance-confirmed",
            MaintenanceReply::TombstonesConfirmed(vec![some]),
        ),
        ("maintenance-purged", MaintenanceReply::TombstonesPurged),
        (
            "maintenance-repaired",
            MaintenanceReply::Repaired(some_repaired()),
        ),
        (
            "maintenance-roots",
            MaintenanceReply::Roots(vec![Some(u128::MAX), None]),
        ),
        (
            "maintenance-stream",
            MaintenanceReply::Stream(Some(StreamPage {
                records: Vec::new(),
                next: Some(Bytes::from_static(b"next")),
                keys: 9,
            })),
        ),
    ]
}
