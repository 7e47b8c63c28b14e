//! Arbitrary requests between replicas, and arbitrary replies to them.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use quorate_protocol::*;
use quorate_ring::{NodeId, Partition, ReplicaSetId};

use super::buckets::entry;
use super::client::{refusal, status};
use super::{bytes, kind, layouts, maintenance};

fn nodes() -> impl Strategy<Value = Vec<NodeId>> {
    vec(any::<u64>().prop_map(NodeId), 0..4)
}

fn route() -> impl Strategy<Value = Route> {
    let flags = any::<(bool, bool)>();
    (flags, nodes(), option::of(any::<u64>())).prop_map(
        |((may_wait, quiet), pass_on, coordinator)| Route {
            may_wait,
            quiet,
            pass_on,
            coordinator: coordinator.map(NodeId),
        },
    )
}

pub(crate) fn request() -> BoxedStrategy<ReplicaRequest> {
    let target = || {
        (any::<(u16, u64)>(), any::<[u8; 16]>(), bytes()).prop_map(
            |((partition, set), bucket, key)| {
                let vnode = VnodeId {
                    partition: Partition(partition),
                    set: ReplicaSetId(set),
                };
                (vnode, BucketId(bucket), key)
            },
        )
    };
    prop_oneof![
        (
            target(),
            bytes(),
            any::<bool>(),
            option::of(any::<u64>()),
            route()
        )
            .prop_map(|((vnode, bucket, key), record, durable, hint_for, route)| {
                let change = KeyChange {
                    bucket,
                    key,
                    record,
                };
                ReplicaRequest::Merge(Merge {
                    vnode,
                    changes: vec![change; usize::from(durable) + 1],
                    durable,
                    hint_for: hint_for.map(NodeId),
                    route,
                })
            }),
        (target(), any::<(bool, bool, bool)>(), bytes()).prop_map(
            |((vnode, bucket, key), (digest_only, strict, hinted), known_dots)| {
                ReplicaRequest::Read(Read {
                    vnode,
                    bucket,
                    key,
                    digest_only,
                    strict,
                    hinted,
                    known_dots,
                })
            }
        ),
        (target(), kind(), bytes(), bytes(), any::<u32>()).prop_map(
            |((vnode, bucket, partitions), kind, from, to, limit)| {
                ReplicaRequest::Scan(Scan {
                    set: vnode.set,
                    bucket,
                    kind,
                    partitions,
                    listed: vec![from.clone(); (limit % 3) as usize],
                    from,
                    to: Some(to).filter(|_| limit % 3 == 0),
                    reverse: limit % 5 == 0,
                    limit,
                    bytes_max: limit / 2,
                    records: limit % 2 == 0,
                })
            }
        ),
        entry().prop_map(|entry| ReplicaRequest::Bucket(Box::new(entry))),
        any::<u128>().prop_map(|digest| ReplicaRequest::Buckets(BucketsRequest { digest })),
        Just(ReplicaRequest::Status),
        Just(ReplicaRequest::Stopping),
        (target(), any::<bool>())
            .prop_map(|((vnode, ..), is_local)| ReplicaRequest::Lead(LeadId { vnode, is_local })),
        maintenance::request().prop_map(|asked| ReplicaRequest::Maintenance(Box::new(asked))),
        layouts::request().prop_map(|asked| ReplicaRequest::Layout(Box::new(asked))),
    ]
    .boxed()
}

pub(crate) fn reply() -> BoxedStrategy<ReplicaReply> {
    prop_oneof![
        any::<bool>().prop_map(|synced| ReplicaReply::Merged { synced }),
        Just(ReplicaReply::Done),
        nodes().prop_map(ReplicaReply::NotPassedOn),
        bytes().prop_map(ReplicaReply::Record),
        any::<[u8; 16]>().prop_map(ReplicaReply::Digest),
        refusal().prop_map(ReplicaReply::Refused),
        (vec((bytes(), any::<u64>()), 0..5), option::of(bytes())).prop_map(|(entries, upto)| {
            let entries = entries.into_iter();
            ReplicaReply::Scanned(Scanned {
                entries: entries
                    .map(|(key, digest)| ScanEntry {
                        record: key.clone(),
                        key,
                        digest,
                    })
                    .collect(),
                upto,
            })
        }),
        entry().prop_map(|entry| ReplicaReply::Bucket(Box::new(entry))),
        option::of(vec(entry(), 0..3)).prop_map(ReplicaReply::Buckets),
        status().prop_map(|status| ReplicaReply::Status(Box::new(status))),
        maintenance::reply().prop_map(|reply| ReplicaReply::Maintenance(Box::new(reply))),
        layouts::reply().prop_map(|reply| ReplicaReply::Layout(Box::new(reply))),
        (bytes(), bytes())
            .prop_map(|(record, removed)| ReplicaReply::Incomplete { record, removed }),
    ]
    .boxed()
}
