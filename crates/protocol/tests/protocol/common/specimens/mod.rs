//! One message of each form.

mod client;
mod replica;

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::*;

/// A message of every kind and with every variant, each with a name.
pub(crate) fn all() -> Vec<(String, Message)> {
    let id = RequestId(7);
    let header = header();
    let rejections = client::rejections();
    let mut all = Vec::new();
    for (name, request) in client::requests() {
        let header = if name.ends_with("bare") {
            Header::default()
        } else {
            header.clone()
        };
        let message = Message::Request(id, header, request);
        all.push((format!("request/{name}"), message));
    }
    let merging = Header {
        merges_tables: Some(true),
        ..Header::default()
    };
    let message = Message::Request(id, merging, Request::Buckets);
    all.push((text("request/merged-buckets"), message));
    for (name, response) in client::responses() {
        all.push((format!("response/{name}"), Message::Response(id, response)));
    }
    for (name, rejection) in &rejections {
        let message = Message::Response(id, Response::Rejected(rejection.clone()));
        all.push((format!("response/rejected-{name}"), message));
    }
    for (name, request) in replica::requests() {
        let message = Message::Replica(id, header.clone(), request);
        all.push((format!("replica/{name}"), message));
    }
    for (name, reply) in replica::replies() {
        all.push((format!("reply/{name}"), Message::Reply(id, reply)));
    }
    for (name, rejection) in rejections {
        let message = Message::Reply(id, ReplicaReply::Rejected(rejection));
        all.push((format!("reply/rejected-{name}"), message));
    }
    all.push((text("abandon"), Message::Abandon(vec![id, RequestId(300)])));
    all
}

fn text(text: &str) -> String {
    text.to_owned()
}

fn header() -> Header {
    Header {
        layout_version: 3,
        timeout_ms: 5_000,
        forwarded: true,
        is_last_resort: false,
        trace: Some(Trace {
            trace_id: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
            span_id: 0xb7ad_6b71_6920_3331,
            flags: 1,
        }),
        session: Some(vec![Bytes::from_static(&[4, 5])]),
        is_admin: true,
        principals: vec![Principal {
            name: text("shop"),
            buckets: vec![text("cart*")],
            is_operator: true,
        }],
        merges_tables: None,
        permission: None,
        uses_response_memory: false,
    }
}

fn entry() -> BucketEntry {
    let changes = PropertyChanges {
        ttl: Some(ExpirySpec::Unlimited),
        ..PropertyChanges::default()
    };
    BucketEntry {
        updates: PropertyUpdates::new(
            UpdateStamp {
                generation: 1,
                version: 4,
            },
            &changes,
            &Properties::default(),
        ),
        superseded: None,
        restore: None,
        is_explicit: true,
        generation: 2,
        version: 5,
        clears: 1,
        properties: Some(Properties {
            kind: BucketKind::MultiValue,
            n: Some(3),
            regions: Some(vec![text("eu")]),
            r: Some(Quorum::Count(1)),
            w: Some(Quorum::Majority),
            pr: Some(Quorum::All),
            pw: Some(Quorum::Local),
            dw: Some(Quorum::Each),
            max_siblings: Some(8),
            ttl_ms: Some(3_600_000),
            sloppy: Some(true),
            local_conditions: true,
            non_atomic_multi: None,
            group_by: Some(text("/")),
            consistency: Consistency::Linearizable,
            keyspace_name: Some(text("shop")),
            keyspace_salt: 1,
        }),
        name: text("cart"),
    }
}

fn node_status() -> NodeStatus {
    NodeStatus {
        unhealthy: Vec::new(),
        monitored: None,
        bootstrap_rates: None,
        leaving_buckets: Vec::new(),
        uncovered_buckets: Vec::new(),
        keyspaces: vec![KeyspaceStatus {
            keyspace: quorate_ring::KeyspaceId(0x0123_4567_89ab_cdef),
            bytes: 1 << 20,
            keyspace_purge: Some(KeyspacePurgeStage::Compaction),
            recovering: vec![3, 200],
            non_voting: vec![3],
        }],
        has_failed_disk: false,
        corrupt_files: None,
        are_hints_full: true,
        cluster_settings: [(text("max_siblings"), text("64"))].into(),
        same_host_peers: None,
        capacity: None,
        slowness: None,
        latency: None,
        superseded: Vec::new(),
        traffic: TrafficStats {
            seconds: 10,
            reads: 1_000,
            writes: 500,
            failed: 2,
            p50_us: 400,
            p99_us: 3_000,
            requests_by_minute: vec![0, 9_000],
            p99_us_by_minute: vec![0, 2_000],
            slow: vec![SlowRequestReport {
                ended_s: 1_700_000_000,
                operation: text("get"),
                bucket: text("b"),
                took_us: 600_000,
                reason: text("why"),
            }],
            throttled_clients: vec![quorate_protocol::ThrottledClient {
                client: text("shop"),
                limit: text("connections"),
                count: 3,
            }],
            redis: None,
            overload: None,
        },
        id: 1,
        name: text("n1"),
        release: text("0.1.0"),
        max_feature_level: 1,
        uptime_s: 60,
        not_ready: Some(text("why")),
        layout_version: 3,
        layout_s: 12,
        keys: 1_000,
        keys_counted: true,
        disk_bytes: 1 << 20,
        disk_free_bytes: 1 << 30,
        disk_reserve_bytes: 1 << 29,
        disk_backlog_bytes: 1 << 21,
        in_flight: 4,
        unreachable: vec![text("n3")],
        clock_s: 1_700_000_000,
        clock_fault: Some(text("why")),
        secret: 0x0123_4567,
        hints: vec![PendingHints {
            node: text("n3"),
            count: 2,
            bytes: 1 << 10,
        }],
        maintenance: MaintenanceStatus {
            exchanges: 10,
            exchanges_aborted: 1,
            differing_keys: 5,
            exchange_rounds: 30,
            exchange_bytes: 1 << 16,
            keys_with_tombstones: 7,
            work: Vec::new(),
            gc_backlog_seconds: None,
            missing_value_checks_active: 2,
            corrupt_keys: 1,
            recovering: 3,
            catching_up: 4,
            bootstrap_partitions: 256,
            bootstrap_partitions_done: 100,
            pending_cleanup: 2,
            state: LifecycleState::Verifying,
            oldest: Some(OldestExchangeInfo {
                partition: 255,
                node: text("n3"),
                seconds: 30,
                never: true,
            }),
        },
        certificate: CertificateValidity {
            since_s: 1_600_000_000,
            until_s: 1_900_000_000,
            renew_s: 1_897_000_000,
            ca_until_s: 1_950_000_000,
        },
        regions: vec![RegionLink {
            from: text("eu"),
            to: text("ap"),
            round_trip_us: 160_000,
            bytes_per_second: 1 << 16,
            lag_ms: 85,
            unreachable_s: Some(60),
            backlog: None,
        }],
        backup: Some(BackupStatus {
            last_s: 1_800_000_000,
            interval_s: 3_600,
            running: true,
            failures: 1,
            error: Some(text("why")),
            warning: Some(text("look")),
        }),
        keys_without_ttl: None,
        expired_space: None,
        largest_partition: Some(LargestPartitionStats {
            bytes: 5 << 30,
            average_bytes: 1 << 20,
            group: Some(LargestGroupStats {
                bucket: text("orders"),
                group: text("ada"),
                bytes: 4 << 30,
            }),
        }),
        large_counters: vec![LargeCounterKeys {
            bucket: text("b"),
            keys: vec![text("k")],
        }],
        revoked_peers: BTreeMap::from([(text("n3"), text("h:3"))]),
        failed_colocated_nodes: BTreeMap::from([(text("n2"), text("why"))]),
    }
}
