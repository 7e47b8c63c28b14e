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
    let refusals = client::refusals();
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
    for (name, answer) in client::answers() {
        all.push((format!("answer/{name}"), Message::Answer(id, answer)));
    }
    for (name, refusal) in &refusals {
        let message = Message::Answer(id, Answer::Refused(refusal.clone()));
        all.push((format!("answer/refused-{name}"), message));
    }
    for (name, request) in replica::requests() {
        let message = Message::Replica(id, header.clone(), request);
        all.push((format!("replica/{name}"), message));
    }
    for (name, reply) in replica::replies() {
        all.push((format!("reply/{name}"), Message::Reply(id, reply)));
    }
    for (name, refusal) in refusals {
        let message = Message::Reply(id, ReplicaReply::Refused(refusal));
        all.push((format!("reply/refused-{name}"), message));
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
        trace: Some(Trace {
            trace_id: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
            span_id: 0xb7ad_6b71_6920_3331,
            flags: 1,
        }),
        session: Some(vec![Bytes::from_static(&[4, 5])]),
        is_command: true,
        principals: vec![Principal {
            name: text("shop"),
            buckets: vec![text("cart*")],
            is_operator: true,
        }],
        uses_response_memory: false,
    }
}

fn entry() -> BucketEntry {
    BucketEntry {
        superseded: None,
        is_explicit: true,
        generation: 2,
        version: 5,
        properties: Some(Properties {
            kind: BucketKind::Register,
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
            group_by: Some(text("/")),
            consistency: Consistency::Linearizable,
            set_name: Some(text("shop")),
            set_salt: 1,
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
        sets: vec![SetStatus {
            set: quorate_ring::ReplicaSetId(0x0123_4567_89ab_cdef),
            bytes: 1 << 20,
            erasure: Some(ErasureStage::Compaction),
            recovering: vec![3, 200],
            non_voting: vec![3],
        }],
        has_failed_disk: false,
        superseded: Vec::new(),
        traffic: Traffic {
            seconds: 10,
            reads: 1_000,
            writes: 500,
            failed: 2,
            p50_us: 400,
            p99_us: 3_000,
            requests_by_minute: vec![0, 9_000],
            p99_us_by_minute: vec![0, 2_000],
            slow: vec![SlowReport {
                ended_s: 1_700_000_000,
                operation: text("get"),
                bucket: text("b"),
                took_us: 600_000,
                reason: text("why"),
            }],
            offenders: vec![quorate_protocol::Offender {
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
        newest_level: 1,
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
            exchanges_broken: 1,
            differing_keys: 5,
            exchange_rounds: 30,
            exchange_bytes: 1 << 16,
            keys_with_tombstones: 7,
            work: Vec::new(),
            gc_backlog_seconds: None,
            missing_value_checks_active: 2,
            corrupt_keys: 1,
            recovering: 3,
            bootstrap_partitions: 256,
            bootstrap_partitions_done: 100,
            to_drop: 2,
            state: LifecycleState::Verifying,
            oldest: Some(OldestExchange {
                partition: 255,
                node: text("n3"),
                seconds: 30,
                never: true,
            }),
        },
        certificate: CertificateTimes {
            since_s: 1_600_000_000,
            until_s: 1_900_000_000,
            renew_s: 1_897_000_000,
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
        undated_keys: None,
        expired_space: None,
        largest_partition: Some(LargestPartition {
            bytes: 5 << 30,
            average_bytes: 1 << 20,
            group: Some(LargestGroup {
                bucket: text("orders"),
                group: text("ada"),
                bytes: 4 << 30,
            }),
        }),
        failed_neighbours: BTreeMap::from([(text("n2"), text("why"))]),
    }
}
