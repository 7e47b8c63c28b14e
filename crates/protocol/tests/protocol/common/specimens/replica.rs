//! Requests between replicas, and replies to them.

use std::num::NonZeroU64;

use bytes::Bytes;
use quorate_protocol::*;
use quorate_ring::{KeyspaceId, NodeId, Partition};

use super::{entry, node_status};
use crate::common::{consensus, layouts, maintenance};

/// A request of each form, with a name.
pub(crate) fn requests() -> Vec<(&'static str, ReplicaRequest)> {
    let vnode = VnodeId {
        partition: Partition(255),
        keyspace: KeyspaceId(0x0123_4567_89ab_cdef),
    };
    let bucket = BucketId([0xb0; 16]);
    let key = Bytes::from_static(b"ann");
    let change = KeyChange {
        bucket,
        key: key.clone(),
        record: Bytes::from_static(&[1, 0, 0]),
    };
    let mut requests = vec![
        (
            "merge",
            ReplicaRequest::Merge(MergeRequest {
                vnode,
                changes: vec![change.clone(), change.clone()],
                durable: true,
                hint_for: Some(NodeId(9)),
                dependencies: None,
                route: Route::default(),
            }),
        ),
        (
            "merge-relayed",
            ReplicaRequest::Merge(MergeRequest {
                vnode,
                changes: vec![change],
                durable: false,
                hint_for: None,
                dependencies: Some(Bytes::from_static(b"dots")),
                route: Route {
                    may_wait: true,
                    quiet: true,
                    forward_to: vec![NodeId(5), NodeId(u64::MAX)],
                    coordinator: Some(NodeId(1)),
                },
            }),
        ),
        (
            "read",
            ReplicaRequest::Read(ReadRequest {
                vnode,
                bucket,
                key: key.clone(),
                digest_only: true,
                strict: false,
                hinted: true,
                known_dots: Bytes::from_static(&[1, 9]),
                checksum: Some(u128::MAX),
                record_if_ttl: None,
            }),
        ),
        (
            "read-if-ttl",
            ReplicaRequest::Read(ReadRequest {
                vnode,
                bucket,
                key: key.clone(),
                digest_only: true,
                strict: true,
                hinted: false,
                known_dots: Bytes::new(),
                checksum: None,
                record_if_ttl: Some(true),
            }),
        ),
        (
            "scan",
            ReplicaRequest::Scan(ScanRequest {
                superseded: false,
                strict: true,
                keyspace: vnode.keyspace,
                bucket,
                kind: BucketKind::MultiValue,
                partitions: Bytes::from_static(&[0b101]),
                from: Bytes::from_static(b"a"),
                to: Some(Bytes::from_static(b"b")),
                reverse: true,
                limit: 100,
                bytes_max: 65_536,
                records: true,
                listed: vec![Bytes::from_static(b"ann")],
            }),
        ),
        ("bucket", ReplicaRequest::Bucket(Box::new(entry()))),
        (
            "buckets",
            ReplicaRequest::Buckets(BucketsRequest { digest: u128::MAX }),
        ),
        ("status", ReplicaRequest::Status),
        (
            "lead",
            ReplicaRequest::Ownership(OwnershipId {
                vnode,
                is_local: true,
            }),
        ),
        ("stopping", ReplicaRequest::Stopping),
        ("permission", ReplicaRequest::Permission(claim(vnode))),
        ("recall", ReplicaRequest::Recall(claim(vnode))),
    ];
    requests.extend(consensus::requests(vnode));
    let layouts = layouts::requests().into_iter();
    requests.extend(layouts.map(|(name, asked)| (name, ReplicaRequest::Layout(Box::new(asked)))));
    let maintenance = maintenance::requests().into_iter();
    requests.extend(
        maintenance.map(|(name, asked)| (name, ReplicaRequest::Maintenance(Box::new(asked)))),
    );
    requests
}

fn claim(vnode: VnodeId) -> OwnershipClaim {
    OwnershipClaim {
        ownership: OwnershipId {
            vnode,
            is_local: false,
        },
        ticket: 300,
        claimant: NodeId(2),
    }
}

/// A reply of each form, with a name, except for rejections.
pub(crate) fn replies() -> Vec<(&'static str, ReplicaReply)> {
    let mut replies = vec![
        ("merged", ReplicaReply::Merged { synced: true }),
        (
            "record",
            ReplicaReply::Record(Bytes::from_static(&[1, 0, 0])),
        ),
        ("record-none", ReplicaReply::Record(Bytes::new())),
        ("digest", ReplicaReply::Digest([0xd1; 16])),
        (
            "scanned",
            ReplicaReply::Scanned(ScanPage {
                entries: vec![ScanEntry {
                    record: Bytes::from_static(&[5]),
                    key: Bytes::from_static(b"ann"),
                    digest: u64::MAX,
                }],
                upto: Some(Bytes::from_static(b"ann")),
            }),
        ),
        ("bucket", ReplicaReply::Bucket(Box::new(entry()))),
        ("buckets", ReplicaReply::Buckets(Some(vec![entry()]))),
        ("buckets-same", ReplicaReply::Buckets(None)),
        ("status", ReplicaReply::Status(Box::new(node_status()))),
        (
            "status-same-host",
            ReplicaReply::Status(Box::new(NodeStatus {
                same_host_peers: Some(vec![2]),
                ..node_status()
            })),
        ),
        (
            "status-latency",
            ReplicaReply::Status(Box::new(NodeStatus {
                latency: Some(quorate_protocol::LatencyStats {
                    sync_us: Some(2_000),
                    event_loop_lag_us: 1_100,
                    cpu_percent: 40,
                    links: vec![quorate_protocol::PeerLinkStats {
                        peer: 2,
                        sent: 1_000,
                        lost: 50,
                        round_trip_us: Some(300),
                        connects: 1,
                    }],
                }),
                ..node_status()
            })),
        ),
        (
            "status-capacity",
            ReplicaReply::Status(Box::new(NodeStatus {
                capacity: Some(quorate_protocol::HostCapacity {
                    cores: 16,
                    memory_bytes: 64 << 30,
                    file_system: Some(2049),
                }),
                ..node_status()
            })),
        ),
        (
            "status-corrupt-files",
            ReplicaReply::Status(Box::new(NodeStatus {
                corrupt_files: Some(vec!["000012.sst".to_owned()]),
                ..node_status()
            })),
        ),
        (
            "incomplete",
            ReplicaReply::Incomplete {
                record: Bytes::from_static(&[1, 0, 0]),
                removed: Bytes::from_static(&[1, 9]),
            },
        ),
        (
            "missing-dependencies",
            ReplicaReply::MissingDependencies(Box::new(MissingDependencies {
                vnode: VnodeId {
                    partition: Partition(255),
                    keyspace: KeyspaceId(7),
                },
                keys: vec![(BucketId([0xb0; 16]), Bytes::from_static(b"ann"))],
                live_dots: Bytes::from_static(b"dots"),
            })),
        ),
        ("same-record", ReplicaReply::SameRecord),
        ("not-passed-on", ReplicaReply::NotForwarded(vec![NodeId(5)])),
        ("done", ReplicaReply::Done),
        (
            "granted",
            ReplicaReply::Granted(PermissionToken(NonZeroU64::MAX)),
        ),
        (
            "revoked",
            ReplicaReply::Revoked(PermissionToken(NonZeroU64::MIN)),
        ),
    ];
    replies.extend(consensus::replies());
    let layouts = layouts::replies().into_iter();
    replies.extend(layouts.map(|(name, reply)| (name, ReplicaReply::Layout(Box::new(reply)))));
    let maintenance = maintenance::replies();
    replies.extend(
        maintenance.map(|(name, reply)| (name, ReplicaReply::Maintenance(Box::new(reply)))),
    );
    replies
}
