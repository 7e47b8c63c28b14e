//! Client requests and their responses.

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

fn top_sample() -> TopSample {
    let requests = RequestCounts {
        reads: 300,
        writes: 2,
    };
    TopSample {
        requests,
        keys: vec![TopKey {
            bucket: text("cart"),
            key: text("ann"),
            requests,
            nodes: vec![text("n1")],
        }],
        key_error: 1,
        buckets: vec![TopBucket {
            bucket: text("cart"),
            requests,
            keys_hidden: false,
        }],
        credentials: vec![TopCredential {
            credential: Some(text("gateway")),
            on_behalf_of: Some(text("shop")),
            requests,
        }],
    }
}

fn missing(replicas: u32, responded: u32) -> Vec<RegionReplicas> {
    vec![RegionReplicas {
        region: "ap".to_owned(),
        replicas,
        responded,
        home_of: None,
    }]
}

fn non_member(id: u64) -> NonMember {
    NonMember {
        id: quorate_ring::NodeId(id),
        name: format!("n{id}"),
        quic: format!("10.0.0.4:{}", id % 9_000),
        http: String::new(),
        has_left: true,
        is_duplicate: false,
    }
}

const POSITION: NotifyCursor = NotifyCursor {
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
    let channel = Bytes::from_static(b"news");
    let payload = context();
    let question = |about| Notification::Query { id: 1, about };
    vec![
        Notification::Changed(text("k")),
        Notification::Message { channel, payload },
        question(SubscriptionFilter::Named(vec![context()])),
        question(SubscriptionFilter::Matching(context())),
        question(SubscriptionFilter::Patterns),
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
        response_bytes_max: None,
        session_bytes_max: None,
        allow_oversized: false,
        allow_missing_bucket: false,
        closed_generation: None,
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
        kind: Some(BucketKind::MultiValue),
        n: Some(3),
        regions: Some(vec![text("eu")]),
        r: Some(Quorum::Count(1)),
        w: Some(Quorum::Majority),
        pr: Some(Quorum::All),
        pw: Some(Quorum::Local),
        dw: Some(Quorum::Each),
        max_siblings: Some(8),
        ttl: Some(ExpirySpec::Ms(3_600_000)),
        sloppy: Some(true),
        local_conditions: Some(true),
        non_atomic_multi: None,
        group_by: Some(text("/")),
        consistency: Some(Consistency::Linearizable),
        keyspace: Some(text("shop")),
        skip_unreachable_regions: true,
    }
}

fn restore_source() -> RestoreSource {
    RestoreSource {
        cluster: text("43994492"),
        started_ms: 1_900_000_000_000,
        bucket: text("carts"),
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
        restore: None,
        kind: BucketKind::MultiValue.to_string(),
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
        non_atomic_multi: None,
        group_by: Some(text("/")),
        consistency: Consistency::Eventual,
        keyspace: text("shop"),
        keyspace_id: quorate_ring::KeyspaceId(0x0123_4567_89ab_cdef),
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
        replicas: vec![ReplicaTrace {
            node: text("n1"),
            region: text("eu"),
            fallback_for: Some(text("n3")),
            up: true,
            steps: vec![TraceStep {
                at_us: 12,
                kind: StepKind::Record,
                description: text("record"),
                dots: vec![text("0000002a:7")],
                tombstone_intervals: 1,
            }],
        }],
        siblings: vec![text("why")],
        elapsed_us: 250,
        keyspace: text("shop"),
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
    let put = Action::Put(vec![new_value(value(), Some(ExpirySpec::Ms(3_600_000)))]);
    let restore = Action::Put(vec![
        new_value(value(), Some(ExpirySpec::Until(1_900_000_000_000))),
        new_value(Value::new("tea"), Some(ExpirySpec::Unlimited)),
    ]);
    let change = Action::Change(Change {
        operations: vec![Bytes::from_static(&[1, 1, 10])],
        op_id: Some(text("a-1")),
        retry: true,
        lifetime: Some(ExpirySpec::MsIfNew(60_000)),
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
    let expire = Action::Expire(ExpirySpec::MsAtLeast(1_800_000));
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
    let writes = writes()
        .into_iter()
        .map(|(name, write)| (name, Request::Write(write)));
    writes.chain(other_requests()).collect()
}

fn other_requests() -> Vec<(&'static str, Request)> {
    let options = options();
    let changes = changes();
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
                        response_bytes_max: Some(1_000),
                        ..Options::default()
                    },
                )
            }),
        ),
        ("describe", Request::Describe),
        (
            "list",
            Request::List(ListRequest {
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
        (
            "bucket-close",
            of_bucket(BucketAction::Close {
                generation: 1,
                source: Box::new(restore_source()),
                changes: changes.clone(),
            }),
        ),
        (
            "bucket-open",
            of_bucket(BucketAction::SetRestorePhase {
                generation: 9_216,
                phase: RestorePhase::Complete,
            }),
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
        ("repair", Request::Repair(RepairRequest { partition: 255 })),
        ("apply", Request::Apply(Box::new(layouts::some_apply()))),
        ("layouts", Request::Layouts),
        ("revocations", Request::Revocations),
        ("revoke", Request::Revoke(revocations())),
        ("top", Request::Top(TopRequest { duration_ms: 5_000 })),
        (
            "erase",
            Request::Erase(ErasureRequest {
                step: ErasureStep::Prune,
                restart: true,
            }),
        ),
        ("set-throttle", Request::SetThrottle(Some(1 << 20))),
        ("pull", of_node(NotifyAction::LongPoll(poll()))),
        (
            "append",
            of_node(NotifyAction::Append(text("b"), notifications().remove(1))),
        ),
    ]
}

/// A rejection of each form, with a name.
pub(crate) fn rejections() -> Vec<(&'static str, Rejection)> {
    vec![
        ("malformed", Rejection::Malformed(text("why"))),
        ("bad-context", Rejection::BadContext(text("why"))),
        (
            "too-large",
            Rejection::TooLarge {
                size: u64::MAX,
                limit: 8 << 20,
            },
        ),
        ("impossible", Rejection::InvalidArgument(text("why"))),
        (
            "too-many-siblings",
            Rejection::TooManySiblings {
                count: 65,
                limit: 64,
            },
        ),
        (
            "siblings-too-large",
            Rejection::SiblingsTooLarge {
                size: u64::MAX,
                limit: 32 << 20,
            },
        ),
        (
            "unavailable",
            Rejection::Unavailable {
                needed: 2,
                responded: 1,
                regions: missing(3, 1),
            },
        ),
        ("overloaded", Rejection::Overloaded),
        ("draining", Rejection::Draining),
        ("disk-failed", Rejection::DiskFailed(text("why"))),
        ("wrong-layout", Rejection::LayoutMismatch { version: 4 }),
        ("corrupt", Rejection::Corrupt(text("what"))),
        ("recovering", Rejection::Recovering(text("why"))),
        ("not-allowed", Rejection::PermissionDenied(text("why"))),
        ("condition-failed", Rejection::ConditionFailed(text("why"))),
        ("conflict", Rejection::Conflict(text("why"))),
        (
            "not-found",
            Rejection::NotFound(MissingResource::Bucket(
                text("b"),
                MissingBucketCause::Dropped,
            )),
        ),
        (
            "bucket-changed",
            Rejection::BucketChanged(Box::new(entry())),
        ),
        (
            "disk-full",
            Rejection::DiskFull {
                free: 1 << 20,
                needed: 1 << 30,
            },
        ),
        (
            "hints-full",
            Rejection::HintsFull {
                held: 1 << 30,
                limit: 1 << 28,
            },
        ),
        ("session-not-satisfied", Rejection::SessionNotSatisfied),
        ("read-failed", Rejection::ReadFailed(text("why"))),
        ("clock-off", Rejection::ClockSkew(text("why"))),
        ("no-replicas", Rejection::NoReplicas(text("why"))),
        (
            "bucket-mismatch",
            Rejection::BucketMismatch(Box::new(BucketMismatch {
                bucket: text("b"),
                actual: Some(BucketKind::Set),
                required: BucketRequirement::Kind(BucketKind::Counter),
            })),
        ),
        (
            "change-blocked",
            Rejection::blocked(ChangeBlocker::StaleLayout, text("why")),
        ),
        ("bucket-closed", Rejection::BucketClosed(text("cart"))),
        (
            "bucket-changed-by-restore",
            Rejection::BucketChanged(Box::new(BucketEntry {
                restore: Some(Box::new(RestoreState {
                    phase: RestorePhase::Closed,
                    source: restore_source(),
                    replaced_generation: 1,
                })),
                ..entry()
            })),
        ),
        ("node-removed", Rejection::NodeRemoved),
        ("limit-exceeded", Rejection::LimitExceeded(text("why"))),
        (
            "unknown",
            Rejection::Unknown(Box::new(RejectionEnvelope {
                encoded: Bytes::from_static(b"\xa6Future"),
                may_succeed_elsewhere: false,
                message: Some(text("why")),
            })),
        ),
    ]
}

/// A response of each form, with a name. [`rejections`] has the rejections.
pub(crate) fn responses() -> Vec<(&'static str, Response)> {
    let context = context();
    let described = described();
    let shown = LiveValue {
        dot: text("0000002a:7"),
        value: value(),
        expires_ms: Some(1_900_000_000_000),
    };
    let written = KeyResponse::Written {
        context: context.clone(),
    };
    let found_crdt = KeyResponse::Found(KeyContent::Crdt(TypedValue {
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
            KeyResponse::Found(KeyContent::Values {
                siblings: vec![
                    shown,
                    LiveValue {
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
            KeyResponse::Found(KeyContent::Crdt(TypedValue {
                kind: BucketKind::Redis,
                value: Bytes::from_static(&[1]),
                context: context.clone(),
                expires_ms: Some(1_900_000_000_000),
                read_ms: Some(1_800_000_000_000),
                partial_expiry_ms: Some(1_850_000_000_000),
            }))
            .into(),
        ),
        ("absent", KeyResponse::Absent.into()),
        (
            "replies",
            KeyResponse::Replies(Bytes::from_static(&[1, 0])).into(),
        ),
        (
            "keys",
            Response::Keys(vec![KeyResponse::Absent, found_crdt]),
        ),
        (
            "described",
            Response::Described(DescribeResponse {
                node: text("n1"),
                not_ready: Some(text("closing")),
                layout: Bytes::from_static(b"{}"),
                can_sample: None,
                time_ms: None,
            }),
        ),
        (
            "quorum-timeout",
            Response::QuorumTimeout(QuorumTimeout {
                needed: 2,
                responded: 1,
                timed_out: true,
                may_have_written: false,
                regions: missing(3, 1),
                rejected_for: None,
            }),
        ),
        (
            "listed",
            Response::Listed(Listing {
                keys: vec![text("ann"), text("bob")],
                next: Some(text("bob")),
                versions: vec![1, u64::MAX],
                contents: vec![
                    KeyContent::Values {
                        siblings: vec![LiveValue {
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
        ("bucket", Response::Bucket(Box::new(described.clone()))),
        ("buckets", Response::Buckets(vec![described.clone()])),
        (
            "merged-buckets",
            Response::MergedBuckets {
                buckets: vec![described],
                may_lack_buckets: true,
            },
        ),
        (
            "status",
            Response::Status(ClusterStatus {
                node: text("n1"),
                nodes: vec![node_status()],
                silent: vec![text("n3")],
                non_members: vec![non_member(4)],
                bucket_groups: vec![BucketGroup {
                    keyspace: quorate_ring::KeyspaceId(0x0123_4567_89ab_cdef),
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
        ("repaired", Response::Repaired(maintenance::some_repaired())),
        ("applied", Response::Applied(2)),
        ("revoked", Response::Revocations(revocations())),
        (
            "described-can-sample",
            Response::Described(DescribeResponse {
                node: text("n1"),
                not_ready: None,
                layout: Bytes::from_static(b"{}"),
                can_sample: Some(true),
                time_ms: None,
            }),
        ),
        ("top", Response::Top(Box::new(top_sample()))),
        (
            "erasure",
            Response::Erasure(ErasureProgress {
                state: ErasureState::Working("compacting".to_owned()),
                layout_version: 3,
                bucket_table: 1 << 40,
            }),
        ),
        ("throttle", Response::Throttle(layouts::some_throttle())),
        (
            "layouts",
            Response::Layouts(Box::new(layouts::some_known_layouts())),
        ),
        (
            "explained",
            Response::Explained(ExplainResponse::new(
                &KeyResponse::Absent.into(),
                explanation(),
            )),
        ),
        (
            "in-session",
            Response::InSession(SessionResponse::new(&KeyResponse::Absent.into(), context)),
        ),
        (
            "news",
            Response::Notifications(Notifications {
                items: vec![(text("b"), notifications())],
                gaps: vec![text("c")],
                position: POSITION,
                layout_version: 2,
                generations: 1,
            }),
        ),
        (
            "lock-acquired",
            Response::Lock(LockOutcome::Acquired { token: 7 }),
        ),
        (
            "lock-busy",
            Response::Lock(LockOutcome::Busy(LockContention {
                holder: text("ann"),
                predecessor: Some(text("a1")),
                retry_after_ms: 5_000,
            })),
        ),
        ("lock-done", Response::Lock(LockOutcome::Done)),
        ("lock-not-held", Response::Lock(LockOutcome::NotHeld)),
        ("appended", Response::Appended(3)),
        (
            "fenced-keys",
            Response::FencedKeys {
                keys: vec![KeyResponse::Absent],
                token: 1_800_000_000_000_000,
            },
        ),
    ]
}
