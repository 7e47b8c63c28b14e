//! Property-based tests of messages, and their `proptest` strategies.
//!
//! Every message type derives `Arbitrary`. A field uses one of these strategies if its type comes
//! from another crate, or if it is a list, which would otherwise have up to 100 elements.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::collection::{btree_map, btree_set, vec};
pub(crate) use proptest::option::of as maybe;
use proptest::prelude::*;
pub(crate) use proptest_derive::Arbitrary;
use quorate_ring::{
    ClusterId, Keyspace, KeyspaceId, Layout, LayoutSpec, NodeId, NodeSpec, Partition, Replication,
    ReplicationChange,
};

use crate::*;

pub(crate) fn few<T: Arbitrary>() -> impl Strategy<Value = Vec<T>> {
    few_of(any::<T>())
}

/// Generates a short list. Some lists have 15 or 16 elements, the length at which MessagePack
/// changes its encoding.
pub(crate) fn few_of<S: Strategy>(element: S) -> impl Strategy<Value = Vec<S::Value>> {
    let element = std::sync::Arc::new(element);
    prop_oneof![30 => vec(element.clone(), 0..4), 1 => vec(element, 15..=16)]
}

pub(crate) fn bytes() -> impl Strategy<Value = Bytes> {
    // Lengths around which MessagePack changes its encoding: 31/32 and 255/256. Another test covers
    // 65,535/65,536.
    let long = (254..258usize, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]);
    prop_oneof![8 => vec(any::<u8>(), 0..36), 1 => long].prop_map(Bytes::from)
}

pub(crate) fn texts_by_name() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map(any::<String>(), any::<String>(), 0..3)
}

pub(crate) fn explained() -> impl Strategy<Value = Box<ExplainResponse>> {
    any::<(Rejection, Explanation)>().prop_map(|(rejection, explanation)| {
        ExplainResponse::new(&Response::Rejected(rejection), explanation)
    })
}

pub(crate) fn in_session() -> impl Strategy<Value = Box<SessionResponse>> {
    (any::<KeyResponse>(), bytes())
        .prop_map(|(response, seen)| SessionResponse::new(&response.into(), seen))
}

pub(crate) fn revocations() -> impl Strategy<Value = Box<Revocations>> {
    any::<(u64, String, u64)>().prop_map(|(id, name, below)| {
        let mut all = Revocations::default();
        all.revoke_node(NodeId(id), below);
        all.revoke_client(&name, below);
        all.revoke_token(name);
        Box::new(all)
    })
}

pub(crate) fn partition() -> impl Strategy<Value = Partition> {
    any::<u16>().prop_map(Partition)
}

pub(crate) fn keyspace() -> impl Strategy<Value = KeyspaceId> {
    any::<u64>().prop_map(KeyspaceId)
}

pub(crate) fn whole_keyspace() -> impl Strategy<Value = Keyspace> {
    (1..6u8, maybe("[a-z]{1,8}"), any::<u16>()).prop_map(|(n, name, salt)| {
        let mut keyspace = Keyspace::new(n, None)
            .unwrap()
            .named(name.as_deref())
            .unwrap();
        keyspace.salt = salt;
        keyspace
    })
}

pub(crate) fn replication() -> impl Strategy<Value = Replication> {
    (any::<u8>(), maybe(few()), any::<Option<String>>())
        .prop_map(|(n, regions, home)| Replication { n, regions, home })
}

pub(crate) fn alteration() -> impl Strategy<Value = ReplicationChange> {
    (whole_keyspace(), replication()).prop_map(|(keyspace, to)| ReplicationChange { keyspace, to })
}

pub(crate) fn altered_keyspaces() -> impl Strategy<Value = BTreeMap<KeyspaceId, Replication>> {
    btree_map(keyspace(), replication(), 0..3)
}

pub(crate) fn node() -> impl Strategy<Value = NodeId> {
    any::<u64>().prop_map(NodeId)
}

pub(crate) fn nodes() -> impl Strategy<Value = BTreeSet<NodeId>> {
    btree_set(node(), 0..4)
}

pub(crate) fn growing_nodes() -> impl Strategy<Value = crate::NodeSet> {
    nodes().prop_map(crate::node_set)
}

fn node_spec(id: u64) -> NodeSpec {
    NodeSpec {
        id: NodeId(id),
        name: format!("n{id}"),
        region: "eu".to_owned(),
        zone: format!("z{id}"),
        weight: 1,
        quic: format!("n{id}:1"),
        http: format!("n{id}:2"),
        machine: id.is_multiple_of(2).then(|| format!("m{id}")),
    }
}

pub(crate) fn spec() -> impl Strategy<Value = NodeSpec> {
    (0..9u64).prop_map(node_spec)
}

/// Generates a valid first or second layout of a cluster.
pub(crate) fn layout() -> impl Strategy<Value = Layout> {
    let specs = || (1..4u64).prop_map(|nodes| (1..=nodes).map(node_spec).collect::<Vec<_>>());
    (specs(), maybe(specs())).prop_map(|(first, second)| {
        let spec = LayoutSpec {
            partitions: 2,
            replicas: 1,
            ..LayoutSpec::new(1, first)
        };
        let first = Layout::first(ClusterId(7), spec).unwrap();
        second.map_or(first.clone(), |nodes| first.next(nodes).unwrap())
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(1_000)
    })]

    #[test]
    fn quorums_round_trip(quorum in any::<Quorum>()) {
        prop_assert_eq!(quorum.to_string().parse::<Quorum>().unwrap(), quorum);
        prop_assert_eq!(Quorum::try_from(u8::from(quorum)).unwrap(), quorum);
    }

    #[test]
    fn messages_round_trip(message in any::<Message>()) {
        prop_assert_eq!(Message::decode(&message.encode()).unwrap(), message);
    }

    #[test]
    fn values_round_trip(value in any::<Value>()) {
        prop_assert_eq!(decode_value(&encode_value(&value)).unwrap(), value);
    }

    #[test]
    fn trailing_bytes_are_rejected(
        message in any::<Message>(),
        more in prop::collection::vec(any::<u8>(), 1..8),
    ) {
        let mut frame = message.encode().to_vec();
        frame.extend(more);
        prop_assert!(Message::decode(&frame).is_err());
    }

    #[test]
    fn a_truncated_message_is_rejected(
        message in any::<Message>(),
        length in any::<prop::sample::Index>(),
    ) {
        let frame = message.encode();
        prop_assert!(Message::decode(&frame[..length.index(frame.len())]).is_err());
    }

    #[test]
    fn a_corrupt_message_is_harmless(
        message in any::<Message>(),
        corruptions in prop::collection::vec(
            (any::<prop::sample::Index>(), any::<u8>(), 0..3u8),
            1..4,
        ),
    ) {
        let mut frame = message.encode().to_vec();
        for (position, byte, mutation) in corruptions {
            let position = position.index(frame.len());
            match mutation {
                0 => frame[position] = byte,
                1 => frame.insert(position, byte),
                _ if frame.len() > 1 => drop(frame.remove(position)),
                _ => {}
            }
        }
        if let Ok(message) = Message::decode(&frame) {
            prop_assert_eq!(Message::decode(&message.encode()).unwrap(), message);
        }
    }
}

pub(crate) fn bucket_keys() -> impl Strategy<Value = Vec<(BucketId, Bytes)>> {
    few_of((any::<BucketId>(), bytes()))
}
