//! The cost of a write must not keep rising while a client repeats it on one key.
//!
//! Each test sends the requests of the clients' write methods for three simulated minutes, with
//! default limits and maintenance. `benches/measure-writes` measures real increments.

use quorate_crdt::Operation;
use quorate_node::Limits;
use quorate_protocol::{
    Action, BucketKind, Condition, ExpirySpec, LockClient, LockOperation, LockOutcome,
    PropertyChanges, Request, Response,
};

use crate::harness::*;

const NODES: usize = 3;
const ROUNDS_PER_MINUTE: u32 = 120;

/// A client that counts the bytes that the nodes send to each other.
struct Client {
    cluster: Cluster,
    session: Option<Session>,
    round: usize,
    sent_bytes: u64,
}

impl Client {
    /// Sends a request that must succeed. Each round uses the next node.
    fn call(&mut self, request: Request) -> Response {
        let node = self.round % NODES;
        let caller = match &self.session {
            Some(session) => session.submit(&mut self.cluster, node, request),
            None => self.cluster.submit(node, request),
        };
        self.settle();
        let response = match &mut self.session {
            Some(session) => session.receive(&self.cluster, caller),
            None => self.cluster.response(caller).clone(),
        };
        match response {
            Response::Keys(_)
            | Response::FencedKeys { .. }
            | Response::Lock(LockOutcome::Acquired { .. } | LockOutcome::Done) => response,
            other => panic!("round {} failed: {other:?}", self.round),
        }
    }

    /// Returns a fixed-length string that differs in each round.
    fn unique(&self) -> String {
        format!("{:04}", self.round)
    }

    fn settle(&mut self) {
        self.cluster.settle_without(|envelope| {
            self.sent_bytes += envelope.message.encode().len() as u64;
            false
        });
    }

    fn committed_bytes(&self) -> u64 {
        let disks = &self.cluster.disks;
        disks.iter().map(|disk| disk.committed_bytes()).sum()
    }
}

/// The average bytes per round, including background work.
#[derive(Debug)]
struct Cost {
    sent: u64,
    committed_per_replica: u64,
}

fn costs_by_minute(bucket: PropertyChanges, round: impl Fn(&mut Client)) -> [Cost; 3] {
    let cluster = Cluster::starting(NODES, Limits::default());
    let mut client = Client {
        cluster: cluster.comparing_tables().with_bucket(bucket),
        session: None,
        round: 0,
        sent_bytes: 0,
    };
    let interval = 60 * SECOND / ROUNDS_PER_MINUTE;
    std::array::from_fn(|_| {
        client.sent_bytes = 0;
        let committed_before = client.committed_bytes();
        for _ in 0..ROUNDS_PER_MINUTE {
            client.cluster.log.clear();
            client.cluster.advance_clocks(interval);
            client.settle();
            round(&mut client);
            client.round += 1;
        }
        let committed = client.committed_bytes() - committed_before;
        let rounds = u64::from(ROUNDS_PER_MINUTE);
        Cost {
            sent: client.sent_bytes / rounds,
            committed_per_replica: committed / rounds / NODES as u64,
        }
    })
}

/// The tolerance of a quarter covers longer varints and periodic maintenance.
#[track_caller]
fn assert_constant_cost(bucket: PropertyChanges, round: impl Fn(&mut Client)) {
    let costs = costs_by_minute(bucket, round);
    let [first, _, third] = &costs;
    assert!(third.sent <= first.sent * 5 / 4, "{costs:?}");
    assert!(
        third.committed_per_replica <= first.committed_per_replica * 5 / 4,
        "{costs:?}"
    );
}

#[test]
#[ignore = "slow"]
fn overwrites() {
    for kind in [BucketKind::MultiValue, BucketKind::Lww] {
        assert_constant_cost(with_kind(kind), |client| {
            client.call(put(KEY, "v"));
        });
    }
}

#[test]
#[ignore = "slow"]
fn puts_in_a_session() {
    assert_constant_cost(PropertyChanges::default(), |client| {
        client.session.get_or_insert_default();
        client.call(put(KEY, "v"));
    });
}

#[test]
#[ignore = "slow"]
fn conditional_puts_and_deletes() {
    assert_constant_cost(PropertyChanges::default(), |client| {
        client.call(put(KEY, "v").on_condition(Condition::Absent));
        client.call(delete(KEY));
    });
}

#[test]
#[ignore = "slow"]
fn read_modify_writes() {
    assert_constant_cost(PropertyChanges::default(), |client| {
        if client.round == 0 {
            client.call(put(KEY, "v"));
        }
        let found = client.call(get(KEY));
        let update = put(KEY, "v").with_context(&found.context());
        client.call(update.on_condition(Condition::Dots(found.dots())));
    });
}

#[test]
#[ignore = "slow"]
fn batches() {
    let grouped = properties(|p| p.group_by = Some("/".to_owned()));
    assert_constant_cost(grouped, |client| {
        client.call(batch(&[put("group/a", "v"), put("group/b", "v")]));
    });
}

#[test]
#[ignore = "slow"]
fn expiry_changes() {
    for (kind, create) in [
        (BucketKind::MultiValue, put(KEY, "v")),
        (BucketKind::Set, elements(&["a"], &[])),
    ] {
        assert_constant_cost(with_kind(kind), |client| {
            client.call(match client.round {
                0 => create.clone(),
                round if round % 4 == 1 => expire(ExpirySpec::Ms(ms(HOUR))),
                round if round % 4 == 2 => touch(2 * HOUR),
                _ => expire(ExpirySpec::Unlimited),
            });
        });
    }
}

#[test]
#[ignore = "slow"]
fn repeated_set_additions() {
    assert_constant_cost(with_kind(BucketKind::Set), |client| {
        client.call(elements(&["a"], &[]));
    });
}

#[test]
#[ignore = "slow"]
fn set_removals() {
    assert_constant_cost(with_kind(BucketKind::Set), |client| {
        let element = client.unique();
        client.call(elements(&[&element], &[]));
        client.call(elements(&[], &[&element]));
    });
}

#[test]
#[ignore = "slow"]
fn register_and_flag_assignments() {
    assert_constant_cost(with_kind(BucketKind::Map), |client| {
        client.call(change(&fields([
            ("a_register", Operation::Assign(client.unique())),
            ("a_flag", Operation::Flag(client.round % 2 == 1)),
        ])));
    });
}

#[test]
#[ignore = "slow"]
fn field_removals() {
    assert_constant_cost(with_kind(BucketKind::Map), |client| {
        let name = format!("{}_register", client.unique());
        let assign = Operation::Assign("v".to_owned());
        client.call(change(&fields([(&name, assign)])));
        client.call(remove_field(&name));
    });
}

/// The record keeps the ids of two minutes and the resets of a day, and a commit grows with the
/// square root of that. The bytes sent do not depend on the record.
#[track_caller]
fn assert_cheap_resets(kind: BucketKind, round: impl Fn(&mut Client)) {
    let costs = costs_by_minute(with_kind(kind), round);
    let [first, second, third] = &costs;
    assert!(third.sent <= first.sent * 5 / 4, "{costs:?}");
    assert!(
        third.committed_per_replica <= second.committed_per_replica * 3 / 2,
        "{costs:?}"
    );
    assert!(third.committed_per_replica <= 10_000, "{costs:?}");
}

#[test]
#[ignore = "slow"]
fn counter_resets() {
    assert_cheap_resets(BucketKind::Counter, |client| {
        client.call(increment_with_id(1, &client.unique(), false));
        client.call(delete(KEY));
    });
}

#[test]
#[ignore = "slow"]
fn counter_field_removals() {
    assert_cheap_resets(BucketKind::Map, |client| {
        let name = format!("{}_counter", client.unique());
        let increment = fields([(&name, Operation::Increment(1))]);
        client.call(change_with_id(&[increment], &client.unique(), false));
        client.call(remove_field(&name));
    });
}

#[test]
#[ignore = "slow"]
fn locks() {
    assert_constant_cost(linearizable(BucketKind::MultiValue), |client| {
        let id = client.unique();
        let acquire = LockOperation::Acquire {
            client: LockClient {
                id: id.clone(),
                name: "worker".to_owned(),
                lease_ms: 15_000,
            },
            waits: true,
        };
        client.call(write_key(KEY, Action::Lock(acquire)));
        client.call(write_key(KEY, Action::Lock(LockOperation::Release(id))));
    });
}
