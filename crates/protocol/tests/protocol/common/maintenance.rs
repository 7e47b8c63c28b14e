//! Maintenance messages between replicas: one of each form.

use bytes::Bytes;
use quorate_protocol::*;
use quorate_ring::{KeyspaceId, Partition};

/// An example of the result of exchanges.
pub(crate) fn some_repaired() -> RepairSummary {
    RepairSummary {
        exchanges: 2,
        aborted: 1,
        keys: 300,
        rounds: 9,
        bytes: 1 << 20,
        unfinished: vec!["why".to_owned()],
    }
}

const VNODE: VnodeId = VnodeId {
    partition: Partition(255),
    keyspace: KeyspaceId(0x0123_4567_89ab_cdef),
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
pub(crate) fn requests() -> [(&'static str, MaintenanceRequest); 16] {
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
            "maintenance-handshake",
            MaintenanceRequest::Handshake(HandshakeRequest {
                directory: Some(7),
                buckets_digest: u128::MAX,
            }),
        ),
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
                health: None,
                disconnects: 0,
                is_outvoted: false,
            }),
        ),
        (
            "maintenance-commit-report-slow",
            MaintenanceRequest::CommitReport(CommitReport {
                open: 1,
                base: 1_000,
                number: 1_024,
                layouts: 2,
                clock_ms: 1_700_000_000_000,
                secret: 3,
                full: None,
                health: Some(HealthReport {
                    suspects: Vec::new(),
                    is_saturated: false,
                    sync_us: Some(300_000),
                    response: Some(LatencyComparison {
                        node_us: 900,
                        peers_us: 800,
                    }),
                    slowness: Some(Slowness {
                        sync: LatencyComparison {
                            node_us: 300_000,
                            peers_us: 2_000,
                        },
                        response: None,
                    }),
                }),
                disconnects: 0,
                is_outvoted: false,
            }),
        ),
        (
            "maintenance-root",
            MaintenanceRequest::Root(RootRequest {
                vnode: VNODE,
                seen: true,
                acceptor: Some(super::consensus::report().row.accepted.version()),
            }),
        ),
        (
            "maintenance-parts",
            MaintenanceRequest::Parts(TreeRangesRequest {
                vnode: VNODE,
                ranges: vec![(0, 0), (0xab << 56, 1)],
                is_routine: false,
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
            MaintenanceRequest::Reconcile(ReconcileRequest {
                vnode: VNODE,
                records: vec![record(&[1, 0, 0]), record(&[])],
                is_routine: false,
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
                seen: None,
            }),
        ),
        (
            "maintenance-stream-incremental",
            MaintenanceRequest::Stream(StreamRequest {
                vnode: VNODE,
                from: Bytes::new(),
                keys_min: 9,
                seen: Some(Bytes::from_static(&[1, 9])),
            }),
        ),
    ]
}

/// One reply of each kind, with a name.
pub(crate) fn replies() -> [(&'static str, MaintenanceReply); 14] {
    let acceptor = Box::new(super::consensus::report());
    let some = Bytes::from_static(&[1, 0, 0]);
    [
        (
            "maintenance-handshake-response",
            MaintenanceReply::Handshake(HandshakeResponse {
                layout_version: 1,
                is_intact: true,
                buckets: Some(vec![BucketEntry::implicit("carts")]),
                first_directory: Some(7),
                admits_founders: false,
                promise: Some(super::layouts::some_promise()),
            }),
        ),
        (
            "maintenance-known",
            MaintenanceReply::Known {
                commit: 1_024,
                clock_ms: 1_700_000_000_000,
                previous_run: None,
            },
        ),
        (
            "maintenance-root",
            MaintenanceReply::Root(u128::MAX, Some(some.clone()), Some(acceptor)),
        ),
        (
            "maintenance-root-same",
            MaintenanceReply::Root(0, None, None),
        ),
        (
            "maintenance-parts",
            MaintenanceReply::Parts(vec![
                RangeSummary::Hashes(vec![(0xcd, u128::MAX)]),
                RangeSummary::Keys(vec![KeyDigest {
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
