//! Arbitrary requests of clients, and arbitrary answers to them.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use quorate_protocol::*;

use super::buckets::{changes, description, entry};
use super::{bytes, kind, layouts, lifetime, maintenance, options, text, value};

fn condition() -> BoxedStrategy<Condition> {
    prop_oneof![
        Just(Condition::Absent),
        Just(Condition::Present),
        Just(Condition::Unchanged),
        vec(text(), 0..3).prop_map(Condition::Dots),
    ]
    .boxed()
}

pub(crate) fn status() -> BoxedStrategy<NodeStatus> {
    (
        text(),
        any::<(u64, u64, u64, u64)>(),
        option::of(text()),
        vec(text(), 0..3),
    )
        .prop_map(
            |(name, (id, keys, disk_bytes, in_flight), not_ready, unreachable)| NodeStatus {
                id,
                name,
                keys,
                disk_bytes,
                in_flight,
                not_ready,
                hints: unreachable
                    .iter()
                    .map(|node| PendingHints {
                        node: node.clone(),
                        count: keys,
                        bytes: disk_bytes,
                    })
                    .collect(),
                unreachable,
                maintenance: MaintenanceStatus {
                    exchange_bytes: disk_bytes,
                    recovering: in_flight,
                    ..MaintenanceStatus::default()
                },
                ..NodeStatus::default()
            },
        )
        .boxed()
}

fn explanation() -> BoxedStrategy<Explanation> {
    (text(), any::<u64>(), vec(text(), 0..3))
        .prop_map(|(node, at_us, dots)| Explanation {
            coordinator: node.clone(),
            replicas: vec![ExplainedReplica {
                node: node.clone(),
                fallback_for: Some(node),
                steps: vec![ExplainedStep {
                    at_us,
                    dots,
                    ..ExplainedStep::default()
                }],
                ..ExplainedReplica::default()
            }],
            ..Explanation::default()
        })
        .boxed()
}

fn action() -> BoxedStrategy<Action> {
    let new_value = (value(), option::of(lifetime()));
    let new_value = new_value.prop_map(|(value, lifetime)| NewValue { value, lifetime });
    let change = (
        vec(bytes(), 0..3),
        option::of(text()),
        any::<bool>(),
        option::of(lifetime()),
    );
    let change = change.prop_map(|(operations, op_id, again, lifetime)| Change {
        operations,
        op_id,
        again,
        lifetime,
    });
    prop_oneof![
        vec(new_value, 0..4).prop_map(Action::Put),
        Just(Action::Delete),
        change.prop_map(Action::Change),
        lifetime().prop_map(Action::Expire),
    ]
    .boxed()
}

fn write() -> BoxedStrategy<Write> {
    let key = (
        text(),
        text(),
        action(),
        option::of(bytes()),
        option::of(condition()),
    );
    let key = key.prop_map(|(bucket, key, action, context, condition)| KeyWrite {
        bucket,
        key,
        action,
        context,
        condition,
    });
    (vec(key, 0..4), options())
        .prop_map(|(keys, options)| Write { keys, options })
        .boxed()
}

pub(crate) fn request() -> BoxedStrategy<Request> {
    let get = (text(), text(), options())
        .prop_map(|(bucket, key, options)| Request::Get(Get::new(bucket, key, options)));
    let list = (text(), text(), option::of(text()), any::<u32>(), options()).prop_map(
        |(bucket, prefix, after, limit, options)| {
            Request::List(List {
                bucket,
                prefix,
                start: after.clone().filter(|_| limit % 5 == 0),
                end: after.clone().filter(|_| limit % 7 == 0),
                reverse: limit % 2 == 0,
                after,
                limit,
                bytes_max: limit / 2,
                options,
                partition: Some(quorate_ring::Partition(limit as u16)).filter(|p| p.0 % 2 == 0),
                values: limit % 3 == 0,
            })
        },
    );
    let action = prop_oneof![
        Just(BucketAction::Show),
        changes().prop_map(BucketAction::Create),
        changes().prop_map(BucketAction::Update),
        changes().prop_map(BucketAction::Set),
        Just(BucketAction::Drop),
        Just(BucketAction::Clear),
    ];
    let bucket = (text(), action)
        .prop_map(|(bucket, action)| Request::Bucket(BucketRequest { bucket, action }));
    prop_oneof![
        write().prop_map(Request::Write),
        get,
        list,
        bucket,
        Just(Request::Describe),
        Just(Request::Layouts),
        option::of(any::<u64>()).prop_map(Request::SetThrottle),
        Just(Request::Buckets),
        Just(Request::Status),
        any::<u16>().prop_map(|partition| Request::Repair(Repair { partition })),
        layouts::apply().prop_map(|apply| Request::Apply(Box::new(apply))),
    ]
    .boxed()
}

pub(crate) fn missing(replicas: u32, answered: u32) -> Vec<RegionReplicas> {
    vec![RegionReplicas {
        region: "ap".to_owned(),
        replicas,
        answered,
    }]
}

pub(crate) fn refusal() -> BoxedStrategy<Refusal> {
    prop_oneof![
        text().prop_map(Refusal::Malformed),
        text().prop_map(Refusal::BadContext),
        any::<(u64, u64)>().prop_map(|(size, limit)| Refusal::TooLarge { size, limit }),
        text().prop_map(Refusal::Impossible),
        any::<(u32, u32)>().prop_map(|(count, limit)| Refusal::TooManySiblings { count, limit }),
        any::<(u64, u64)>().prop_map(|(size, limit)| Refusal::SiblingsTooLarge { size, limit }),
        any::<(u32, u32)>().prop_map(|(needed, answered)| Refusal::Unavailable {
            needed,
            answered,
            regions: missing(needed, answered),
        }),
        Just(Refusal::Overloaded),
        Just(Refusal::Draining),
        text().prop_map(Refusal::DiskFailed),
        any::<u64>().prop_map(|version| Refusal::WrongLayout { version }),
        text().prop_map(Refusal::Corrupt),
        text().prop_map(Refusal::Recovering),
        text().prop_map(Refusal::NotAllowed),
        text().prop_map(Refusal::ConditionFailed),
        text().prop_map(Refusal::Conflict),
        text().prop_map(Refusal::NotFound),
        entry().prop_map(|entry| Refusal::BucketChanged(Box::new(entry))),
        any::<(u64, u64)>().prop_map(|(free, needed)| Refusal::DiskFull { free, needed }),
        any::<(u64, u64)>().prop_map(|(held, limit)| Refusal::HintsFull { held, limit }),
        Just(Refusal::SessionNotSatisfied),
        text().prop_map(Refusal::ReadFailed),
        text().prop_map(Refusal::ClockOff),
    ]
    .boxed()
}

fn key_answer() -> BoxedStrategy<KeyAnswer> {
    let shown = (text(), value(), option::of(any::<u64>())).prop_map(|(dot, value, expires_ms)| {
        FoundValue {
            dot,
            value,
            expires_ms,
        }
    });
    let typed = (kind(), bytes(), bytes(), option::of(any::<u64>())).prop_map(
        |(kind, value, context, expires_ms)| {
            KeyContent::Typed(TypedValue {
                kind,
                value,
                context,
                expires_ms,
                read_ms: None,
            })
        },
    );
    prop_oneof![
        bytes().prop_map(|context| KeyAnswer::Written { context }),
        (vec(shown, 0..20), bytes()).prop_map(|(siblings, context)| KeyAnswer::Found(
            KeyContent::Values { siblings, context }
        )),
        typed.prop_map(KeyAnswer::Found),
        Just(KeyAnswer::Absent),
        bytes().prop_map(KeyAnswer::Replies),
    ]
    .boxed()
}

pub(crate) fn answer() -> BoxedStrategy<Answer> {
    let timeout = any::<(u32, u32, bool, bool)>().prop_map(
        |(needed, answered, timed_out, may_have_written)| {
            Answer::QuorumTimeout(QuorumTimeout {
                needed,
                answered,
                timed_out,
                may_have_written,
                regions: missing(needed, answered),
                refused_for: (needed % 2 == 0).then_some(QuorumCause::DisksFull),
            })
        },
    );
    prop_oneof![
        vec(key_answer(), 0..4).prop_map(Answer::Keys),
        (text(), option::of(text()), bytes()).prop_map(|(node, not_ready, layout)| {
            Answer::Described(Description {
                node,
                not_ready,
                layout,
            })
        }),
        refusal().prop_map(Answer::Refused),
        timeout,
        (vec(text(), 0..5), option::of(text())).prop_map(|(keys, next)| Answer::Listed(Listing {
            versions: vec![7; keys.len()],
            keys,
            next,
            contents: Vec::new(),
        })),
        description().prop_map(|bucket| Answer::Bucket(Box::new(bucket))),
        vec(description(), 0..3).prop_map(Answer::Buckets),
        (
            text(),
            vec(status(), 0..3),
            vec(text(), 0..2),
            vec(any::<u64>(), 0..2)
        )
            .prop_map(|(node, nodes, silent, non_members)| {
                Answer::Status(ClusterStatus {
                    node,
                    nodes,
                    silent,
                    non_members: non_members.into_iter().map(non_member).collect(),
                })
            }),
        maintenance::repaired().prop_map(Answer::Repaired),
        any::<u64>().prop_map(Answer::Applied),
        layouts::throttle().prop_map(Answer::Throttle),
        layouts::known_layouts().prop_map(|told| Answer::Layouts(Box::new(told))),
        (refusal(), explanation()).prop_map(|(refusal, explanation)| {
            Answer::Explained(Explained::new(&Answer::Refused(refusal), explanation))
        }),
        (key_answer(), bytes())
            .prop_map(|(answer, seen)| Answer::InSession(InSession::new(&answer.into(), seen))),
    ]
    .boxed()
}

pub(crate) fn non_member(id: u64) -> NonMember {
    NonMember {
        id: quorate_ring::NodeId(id),
        name: format!("n{id}"),
        quic: format!("10.0.0.4:{}", id % 9_000),
        http: String::new(),
        has_left: true,
        is_copy: false,
    }
}
