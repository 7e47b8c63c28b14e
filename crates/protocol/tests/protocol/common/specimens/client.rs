//! Requests of clients, and answers to them.

use bytes::Bytes;
use quorate_protocol::*;

use super::{entry, node_status, text};
use crate::common::{layouts, maintenance};

fn revocations() -> Box<Revocations> {
    let mut all = Revocations::default();
    all.revoke_node(quorate_ring::NodeId(5), 2_000_000);
    all.revoke_client("cli", 1);
    all.revoke_token("0a1b".to_owned());
    Box::new(all)
}

fn missing(replicas: u32, answered: u32) -> Vec<RegionReplicas> {
    vec![RegionReplicas {
        region: "ap".to_owned(),
        replicas,
        answered,
    }]
}

fn non_member(id: u64) -> NonMember {
    NonMember {
        id: quorate_ring::NodeId(id),
        name: format!("n{id}"),
        quic: format!("10.0.0.4:{}", id % 9_000),
        http: String::new(),
        has_left: true,
        is_copy: false,
    }
}

const POSITION: Position = Position {
    run: u64::MAX,
    next: 300,
    is_end: false,
};

fn of_node(action: NotifyAction) -> Request {
    let node = quorate_ring::NodeId(7);
    Request::Notify(NotifyRequest { node, action })
}

fn poll() -> LongPoll {
    LongPoll {
        listener: 9,
        topic: Topic::Messages,
        buckets: vec![text("b"), text("c")],
        position: Some(POSITION),
        age_ms: 1_000,
        wait_ms: 1_000,
    }
}

/// An item of each form.
fn notifications() -> Vec<Notification> {
    let (channel, payload) = (Bytes::from_static(b"news"), context());
    let question = |about| Notification::Question { id: 1, about };
    vec![
        Notification::Changed(text("k")),
        Notification::Message { channel, payload },
        question(Subscriptions::Named(vec![context()])),
        question(Subscriptions::Matching(context())),
        question(Subscriptions::Patterns),
        Notification::Counts {
            id: 1,
            counts: vec![(context(), 2)],
        },
    ]
}

fn context() -> Bytes {
    Bytes::from_static(&[1, 2, 3])
}

fn options() -> Options {
    Options {
        r: Some(Quorum::Count(1)),
        w: Some(Quorum::Majority),
        pr: Some(Quorum::All),
        pw: Some(Quorum::Local),
        dw: Some(Quorum::Each),
        sloppy: Some(false),
        return_body: true,
        explain: true,
        before_write: false,
        reservation: None,
        answer_bytes_max: None,
        session_bytes_max: None,
    }
}

fn value() -> Value {
    Value {
        data: Bytes::from_static(b"milk"),
        content_type: Some("text/plain".to_owned()),
        meta: vec![("colour".to_owned(), "white".to_owned())],
    }
}

fn changes() -> PropertyChanges {
    PropertyChanges {
        kind: Some(BucketKind::Register),
        n: Some(3),
        regions: Some(vec![text("eu")]),
        r: Some(Quorum::Count(1)),
        w: Some(Quorum::Majority),
        pr: Some(Quorum::All),
        pw: Some(Quorum::Local),
        dw: Some(Quorum::Each),
        max_siblings: Some(8),
        ttl: Some(Lifetime::Ms(3_600_000)),
        sloppy: Some(true),
        local_conditions: Some(true),
        group_by: Some(text("/")),
        consistency: Some(Consistency::Linearizable),
        replica_set: Some(text("shop")),
    }
}

fn of_bucket(action: BucketAction) -> Request {
    Request::Bucket(BucketRequest {
        bucket: text("cart"),
        action,
    })
}

fn described() -> BucketDescription {
    BucketDescription {
        name: text("cart"),
        generation: 2,
        version: 5,
        created: true,
        accepts_writes: true,
        kind: BucketKind::Register.to_string(),
        n: 3,
        regions: Some(vec![text("eu")]),
        r: Quorum::Count(1).to_string(),
        w: Quorum::Majority.to_string(),
        pr: Quorum::All.to_string(),
        pw: Quorum::Local.to_string(),
        dw: Quorum::Each.to_string(),
        max_siblings: 64,
        ttl_ms: Some(3_600_000),
        sloppy: true,
        local_conditions: true,
        group_by: Some(text("/")),
        consistency: Consistency::Eventual,
        replica_set: text("shop"),
        replica_set_id: quorate_ring::ReplicaSetId(0x0123_4567_89ab_cdef),
        home: Some(text("eu")),
    }
}

fn explanation() -> Explanation {
    Explanation {
        coordinator: text("n1"),
        layout_version: 3,
        partition: 255,
        generation: 2,
        needed: vec![text("r=2")],
        replicas: vec![ExplainedReplica {
            node: text("n1"),
            region: text("eu"),
            fallback_for: Some(text("n3")),
            up: true,
            steps: vec![ExplainedStep {
                at_us: 12,
                kind: StepKind::Record,
                what: text("record"),
                dots: vec![text("0000002a:7")],
                tombstone_intervals: 1,
            }],
        }],
        siblings: vec![text("why")],
        elapsed_us: 250,
        replica_set: text("shop"),
        home: Some(text("eu")),
    }
}

fn write(bucket: &str, key: &str, action: Action) -> KeyWrite {
    KeyWrite {
        context: Some(context()),
        ..KeyWrite::new(bucket, key, action)
    }
}

/// A write of each form, with a name.
fn writes() -> Vec<(&'static str, Write)> {
    let new_value = |value, lifetime| NewValue { value, lifetime };
    let put = Action::Put(vec![new_value(value(), Some(Lifetime::Ms(3_600_000)))]);
    let restore = Action::Put(vec![
        new_value(value(), Some(Lifetime::Until(1_900_000_000_000))),
        new_value(Value::new("tea"), Some(Lifetime::Unlimited)),
    ]);
    let change = Action::Change(Change {
        operations: vec![Bytes::from_static(&[1, 1, 10])],
        op_id: Some(text("a-1")),
        again: true,
        lifetime: Some(Lifetime::MsIfNew(60_000)),
    });
    let lock = |operation| Write::one(KeyWrite::new("locks", "k", Action::Lock(operation)));
    let client = LockClient {
        id: text("a1"),
        name: text("ann"),
        lease_ms: 15_000,
    };
    let acquire = LockOperation::Acquire {
        client,
        waits: true,
    };
    let expire = Action::Expire(Lifetime::MsAtLeast(1_800_000));
    let mut put = write("cart", "ann", put);
    put.condition = Some(Condition::Dots(vec![text("0000002a:7")]));
    let mut delete = write("cart", "ann", Action::Delete);
    delete.condition = Some(Condition::Present);
    let mut put_bare = KeyWrite::new("b", "k", Action::put(Value::default()));
    let bare = Write::one(put_bare.clone());
    put_bare.condition = Some(Condition::Absent);
    let mut unchanged = write("carts", "ann", change.clone());
    unchanged.condition = Some(Condition::Unchanged);
    let several = vec![put.clone(), unchanged, delete.clone()];
    let with_options = |keys| Write {
        keys,
        options: options(),
    };
    vec![
        ("put", with_options(vec![put])),
        ("put-bare", bare),
        ("put-if-absent", Write::one(put_bare)),
        ("restore", Write::one(write("cart", "ann", restore))),
        ("delete", with_options(vec![delete])),
        ("change", Write::one(write("hits", "home", change))),
        ("lock-acquire", lock(acquire)),
        ("lock-renew", lock(LockOperation::Renew(text("a1")))),
        ("lock-release", lock(LockOperation::Release(text("a1")))),
        ("expire", Write::one(write("sessions", "ann", expire))),
        ("batch", with_options(several)),
    ]
}

/// A request of each form, with a name.
pub(crate) fn requests() -> Vec<(&'static str, Request)> {
    let writes = writes().into_iter();
    let writes = writes.map(|(name, write)| (name, Request::Write(write)));
    writes.chain(other_requests()).collect()
}

fn other_requests() -> Vec<(&'static str, Request)> {
    let (options, changes) = (options(), changes());
    vec![
        (
            "get",
            Request::Get(Get::new(text("cart"), text("ann"), options)),
        ),
        (
            "get-before-write",
            Request::Get(Get::new(
                text("redis-0"),
                text("ann"),
                Options {
                    before_write: true,
                    ..Options::default()
                },
            )),
        ),
        (
            "get-commands",
            Request::Get(Get {
                commands: Some(vec![Bytes::from_static(b"operation")]),
                ..Get::new(
                    "redis-0",
                    "ann",
                    Options {
                        reservation: Some(7),
                        answer_bytes_max: Some(1_000),
                        ..Options::default()
                    },
                )
            }),
        ),
        ("describe", Request::Describe),
        (
            "list",
            Request::List(List {
                bucket: text("cart"),
                prefix: text("a"),
                start: Some(text("ab")),
                end: Some(text("az")),
                reverse: true,
                after: Some(text("ann")),
                limit: 1_000,
                bytes_max: 65_536,
                options,
                partition: Some(quorate_ring::Partition(7)),
                values: true,
            }),
        ),
        ("bucket-show", of_bucket(BucketAction::Show)),
        (
            "bucket-create",
            of_bucket(BucketAction::Create(changes.clone())),
        ),
        (
            "bucket-update",
            of_bucket(BucketAction::Update(changes.clone())),
        ),
        (
            "bucket-restore",
            of_bucket(BucketAction::Restore(changes.clone())),
        ),
        ("bucket-set", of_bucket(BucketAction::Set(changes))),
        ("bucket-drop", of_bucket(BucketAction::Drop)),
        ("bucket-clear", of_bucket(BucketAction::Clear)),
        (
            "bucket-auto-create",
            of_bucket(BucketAction::AutoCreateDatabase),
        ),
        ("buckets", Request::Buckets),
        ("status", Request::Status),
        ("repair", Request::Repair(Repair { partition: 255 })),
        ("apply", Request::Apply(Box::new(layouts::some_apply()))),
        ("layouts", Request::Layouts),
        ("revocations", Request::Revocations),
        ("revoke", Request::Revoke(revocations())),
        ("set-throttle", Request::SetThrottle(Some(1 << 20))),
        ("pull", of_node(NotifyAction::LongPoll(poll()))),
        (
            "append",
            of_node(NotifyAction::Append(text("b"), notifications().remove(1))),
        ),
    ]
}

/// A refusal of each form, with a name.
pub(crate) fn refusals() -> Vec<(&'static str, Refusal)> {
    vec![
        ("malformed", Refusal::Malformed(text("why"))),
        ("bad-context", Refusal::BadContext(text("why"))),
        (
            "too-large",
            Refusal::TooLarge {
                size: u64::MAX,
                limit: 8 << 20,
            },
        ),
        ("impossible", Refusal::Impossible(text("why"))),
        (
            "too-many-siblings",
            Refusal::TooManySiblings {
                count: 65,
                limit: 64,
            },
        ),
        (
            "siblings-too-large",
            Refusal::SiblingsTooLarge {
                size: u64::MAX,
                limit: 32 << 20,
            },
        ),
        (
            "unavailable",
            Refusal::Unavailable {
                needed: 2,
                answered: 1,
                regions: missing(3, 1),
            },
        ),
        ("overloaded", Refusal::Overloaded),
        ("draining", Refusal::Draining),
        ("disk-failed", Refusal::DiskFailed(text("why"))),
        ("wrong-layout", Refusal::WrongLayout { version: 4 }),
        ("corrupt", Refusal::Corrupt(text("what"))),
        ("recovering", Refusal::Recovering(text("why"))),
        ("not-allowed", Refusal::NotAllowed(text("why"))),
        ("condition-failed", Refusal::ConditionFailed(text("why"))),
        ("conflict", Refusal::Conflict(text("why"))),
        (
            "not-found",
            Refusal::NotFound(MissingResource::Bucket(
                text("b"),
                MissingBucketCause::Dropped,
            )),
        ),
        ("bucket-changed", Refusal::BucketChanged(Box::new(entry()))),
        (
            "disk-full",
            Refusal::DiskFull {
                free: 1 << 20,
                needed: 1 << 30,
            },
        ),
        (
            "hints-full",
            Refusal::HintsFull {
                held: 1 << 30,
                limit: 1 << 28,
            },
        ),
        ("session-not-satisfied", Refusal::SessionNotSatisfied),
        ("read-failed", Refusal::ReadFailed(text("why"))),
        ("clock-off", Refusal::ClockOff(text("why"))),
        ("no-replicas", Refusal::NoReplicas(text("why"))),
        (
            "bucket-mismatch",
            Refusal::BucketMismatch(Box::new(BucketMismatch {
                bucket: text("b"),
                actual: Some(BucketKind::Set),
                required: BucketRequirement::Kind(BucketKind::Counter),
            })),
        ),
        (
            "change-blocked",
            Refusal::blocked(ChangeBlocker::StaleLayout, text("why")),
        ),
        ("node-removed", Refusal::NodeRemoved),
    ]
}

/// An answer of each form, with a name. [`refusals`] has the refusals.
pub(crate) fn answers() -> Vec<(&'static str, Answer)> {
    let (context, described) = (context(), described());
    let shown = FoundValue {
        dot: text("0000002a:7"),
        value: value(),
        expires_ms: Some(1_900_000_000_000),
    };
    let written = KeyAnswer::Written {
        context: context.clone(),
    };
    let found_crdt = KeyAnswer::Found(KeyContent::Crdt(TypedValue {
        kind: BucketKind::Counter,
        value: Bytes::from_static(&[1, 1, 10]),
        context: context.clone(),
        expires_ms: None,
        read_ms: None,
        partial_expiry_ms: None,
    }));
    vec![
        ("written", written.into()),
        (
            "found",
            KeyAnswer::Found(KeyContent::Values {
                siblings: vec![
                    shown,
                    FoundValue {
                        dot: text("0000002b:1"),
                        value: Value::new(Bytes::new()),
                        expires_ms: None,
                    },
                ],
                context: context.clone(),
            })
            .into(),
        ),
        ("found-typed", found_crdt.clone().into()),
        (
            "found-typed-that-expires",
            KeyAnswer::Found(KeyContent::Crdt(TypedValue {
                kind: BucketKind::Redis,
                value: Bytes::from_static(&[1]),
                context: context.clone(),
                expires_ms: Some(1_900_000_000_000),
                read_ms: Some(1_800_000_000_000),
                partial_expiry_ms: Some(1_850_000_000_000),
            }))
            .into(),
        ),
        ("absent", KeyAnswer::Absent.into()),
        (
            "replies",
            KeyAnswer::Replies(Bytes::from_static(&[1, 0])).into(),
        ),
        ("keys", Answer::Keys(vec![KeyAnswer::Absent, found_crdt])),
        (
            "described",
            Answer::Described(Description {
                node: text("n1"),
                not_ready: Some(text("closing")),
                layout: Bytes::from_static(b"{}"),
            }),
        ),
        (
            "quorum-timeout",
            Answer::QuorumTimeout(QuorumTimeout {
                needed: 2,
                answered: 1,
                timed_out: true,
                may_have_written: false,
                regions: missing(3, 1),
                refused_for: None,
            }),
        ),
        (
            "listed",
            Answer::Listed(Listing {
                keys: vec![text("ann"), text("bob")],
                next: Some(text("bob")),
                versions: vec![1, u64::MAX],
                contents: vec![
                    KeyContent::Values {
                        siblings: vec![FoundValue {
                            dot: text("0000000a:1"),
                            value: Value::new("v"),
                            expires_ms: None,
                        }],
                        context: Bytes::from_static(&[2]),
                    },
                    KeyContent::Crdt(TypedValue {
                        kind: BucketKind::Set,
                        value: Bytes::from_static(&[3]),
                        context: Bytes::new(),
                        expires_ms: None,
                        read_ms: None,
                        partial_expiry_ms: None,
                    }),
                ],
            }),
        ),
        ("bucket", Answer::Bucket(Box::new(described.clone()))),
        ("buckets", Answer::Buckets(vec![described])),
        (
            "status",
            Answer::Status(ClusterStatus {
                node: text("n1"),
                nodes: vec![node_status()],
                silent: vec![text("n3")],
                non_members: vec![non_member(4)],
                bucket_groups: vec![BucketGroup {
                    set: quorate_ring::ReplicaSetId(0x0123_4567_89ab_cdef),
                    quorums: BucketQuorums {
                        r: Quorum::Local,
                        pr: Quorum::Count(1),
                        w: Quorum::Majority,
                        pw: Quorum::Each,
                        dw: Quorum::All,
                        sloppy: true,
                    },
                    names: vec![text("cart")],
                    count: 1,
                }],
            }),
        ),
        ("repaired", Answer::Repaired(maintenance::some_repaired())),
        ("applied", Answer::Applied(2)),
        ("revoked", Answer::Revocations(revocations())),
        ("throttle", Answer::Throttle(layouts::some_throttle())),
        (
            "layouts",
            Answer::Layouts(Box::new(layouts::some_known_layouts())),
        ),
        (
            "explained",
            Answer::Explained(Explained::new(&KeyAnswer::Absent.into(), explanation())),
        ),
        (
            "in-session",
            Answer::InSession(InSession::new(&KeyAnswer::Absent.into(), context)),
        ),
        (
            "news",
            Answer::Notifications(Notifications {
                items: vec![(text("b"), notifications())],
                gaps: vec![text("c")],
                position: POSITION,
                layout_version: 2,
                generations: 1,
            }),
        ),
        (
            "lock-acquired",
            Answer::Lock(LockOutcome::Acquired { token: 7 }),
        ),
        (
            "lock-busy",
            Answer::Lock(LockOutcome::Busy(LockBusy {
                holder: text("ann"),
                predecessor: Some(text("a1")),
                retry_after_ms: 5_000,
            })),
        ),
        ("lock-done", Answer::Lock(LockOutcome::Done)),
        ("lock-not-held", Answer::Lock(LockOutcome::NotHeld)),
        ("appended", Answer::Appended(3)),
        (
            "fenced-keys",
            Answer::FencedKeys {
                keys: vec![KeyAnswer::Absent],
                token: 1_800_000_000_000_000,
            },
        ),
    ]
}
