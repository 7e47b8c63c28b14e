//! Checks with `stateright` that locks, numbers, pops and transfers are linearizable.
//!
//! This is promised only for a healthy cluster, and a busy machine can stall a node at any time. So
//! a history counts only if all its operations completed quickly, and no fallback took part.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_tests::{Cluster, http};
use rand::RngExt as _;
use stateright::semantics::{ConsistencyTester as _, LinearizabilityTester, SequentialSpec};

use super::NODES;
use super::clients::Client;
use super::history::{Event, History, Key, Kind, Op, Outcome, Workload, sequential};
use super::report::Report;
use super::rules::Violation;

/// The search is exponential. Three clients with four operations have at most 34,650 orders.
const CLIENTS: usize = 3;
const OPERATIONS: usize = 4;
/// The minimum time a replica waits for a peer before proceeding without it.
pub(super) const LATENCY_MAX: Duration = Duration::from_millis(500);
/// These counters grow if a request continues without a primary.
const FAILOVERS: [&str; 5] = [
    "quorate_hints_requested_total",
    "quorate_hints_skipped_total",
    "quorate_fallback_reads_total",
    "quorate_fallback_coordinated_total",
    "quorate_forward_retries_total",
];

/// Chooses an operation from a unique number and a random bit.
type Generator = fn(i64, bool) -> Op;

const OBJECTS: [(Kind, Generator); 6] = [
    (Kind::MultiValue, |owner, _| Op::Acquire(owner)),
    (Kind::Lww, |owner, _| Op::Acquire(owner)),
    (Kind::Redis, |owner, _| Op::Acquire(owner)),
    (Kind::Redis, |by, _| Op::Increment(by)),
    (
        Kind::Redis,
        |element, pops| if pops { Op::Pop } else { Op::Push(element) },
    ),
    (Kind::Redis, |amount, reads| {
        if reads {
            Op::Balances
        } else {
            Op::Transfer(amount)
        }
    }),
];

/// The sequential specification. Each key uses one of the fields.
#[derive(Clone, Default)]
struct Model {
    owner: Option<i64>,
    sum: i64,
    queue: VecDeque<i64>,
}

impl SequentialSpec for Model {
    type Op = Op;
    type Ret = Outcome;

    fn invoke(&mut self, op: &Op) -> Outcome {
        let response = match *op {
            Op::Acquire(owner) => (*self.owner.get_or_insert(owner) == owner).then(Vec::new),
            Op::Release(owner) => self
                .owner
                .take_if(|held| *held == owner)
                .map(|_| Vec::new()),
            Op::Increment(by) | Op::Transfer(by) => {
                self.sum += by;
                Some(vec![self.sum])
            }
            Op::Balances if self.sum == 0 => Some(Vec::new()),
            Op::Balances => Some(vec![-self.sum, self.sum]),
            Op::Push(element) => {
                self.queue.push_back(element);
                Some(vec![self.queue.len() as i64])
            }
            Op::Pop => self.queue.pop_front().map(|element| vec![element]),
            _ => unreachable!("{op:?} is not linearizable"),
        };
        response.map_or(Outcome::No, Outcome::Ok)
    }
}

/// The history of a few clients that have competed for one key.
pub(super) struct KeyHistory {
    key: Key,
    /// The events of each client.
    clients: Vec<Vec<Event>>,
}

impl KeyHistory {
    /// Runs the clients on a new key. `index` selects the kind of object in turn.
    pub(super) fn run(client: &mut Client<'_>, round: u32, index: usize) -> KeyHistory {
        let (kind, generator) = OBJECTS[index % OBJECTS.len()];
        let name = format!("{round}-{index}");
        let key = Key::new(Workload::Linearizable, kind, false, &name);
        let clients = client.in_parallel(CLIENTS, |index, client| {
            let mut events: Vec<Event> = Vec::new();
            for step in 1..=OPERATIONS {
                let op = match events.last().map(|last| (last.op, last.is_ok())) {
                    Some((Op::Acquire(owner), true)) => Op::Release(owner),
                    _ => generator((index * OPERATIONS + step) as i64, client.rng.random()),
                };
                client.reroute();
                events.push(client.run(&key, op));
            }
            events
        });
        KeyHistory { key, clients }
    }

    pub(super) fn events(&self) -> impl Iterator<Item = &Event> {
        self.clients.iter().flatten()
    }

    /// Counts the history. Reports it if the cluster was healthy and it is not linearizable.
    pub(super) fn check_consistency(
        &self,
        was_healthy: bool,
        history: &History,
        report: &mut Report,
    ) {
        report.count_history(was_healthy);
        if was_healthy && !is_linearizable(&self.clients) {
            let violation = Violation {
                rule: "a history is not linearizable",
                witness: "all operations".to_owned(),
            };
            report.add(&self.key, &violation, &self.clients.concat(), history);
        }
    }
}

/// Produces and checks one history for each kind of object.
pub(super) fn check(cluster: &Cluster, client: &mut Client<'_>, round: u32, report: &mut Report) {
    let mut before = failovers(cluster);
    for index in 0..OBJECTS.len() {
        let contest = KeyHistory::run(client, round, index);
        let after = failovers(cluster);
        let is_prompt = contest.events().all(|event| event.is_prompt(LATENCY_MAX));
        let was_healthy = before.is_some() && before == after && is_prompt;
        before = after;
        contest.check_consistency(was_healthy, client.history, report);
    }
}

/// The sum of [`FAILOVERS`] on all nodes. `None` unless all nodes are connected.
fn failovers(cluster: &Cluster) -> Option<u64> {
    let of_node = |number| {
        let mut response = http()
            .get(format!("{}/metrics", cluster.origin(number)))
            .call()
            .ok()?;
        let text = response.body_mut().read_to_string().ok()?;
        let metric = |name: &str| -> Option<u64> {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
        };
        metric("quorate_peers_up").filter(|peers| *peers == u64::from(NODES - 1))?;
        FAILOVERS.into_iter().map(metric).sum::<Option<u64>>()
    };
    (1..=NODES).map(of_node).sum()
}

/// Checks a history, which has the events of each client.
fn is_linearizable(clients: &[Vec<Event>]) -> bool {
    let mut steps = Vec::new();
    for (client, events) in clients.iter().enumerate() {
        for event in events {
            steps.extend([
                (event.start, client, event, false),
                (event.end, client, event, true),
            ]);
        }
    }
    steps.sort_by_key(|(time, ..)| *time);
    let mut tester = LinearizabilityTester::new(Model::default());
    for (_, client, event, returns) in steps {
        let step = if returns {
            tester.on_return(client, event.outcome.clone())
        } else {
            tester.on_invoke(client, event.op)
        };
        step.expect("each client runs one operation at a time");
    }
    tester.is_consistent()
}

#[test]
fn a_lock_with_two_owners_is_not_linearizable() {
    let wins = |owner| sequential(&[(Op::Acquire(owner), Outcome::Ok(Vec::new()))]);
    let loses = sequential(&[(Op::Acquire(3), Outcome::No)]);
    assert!(is_linearizable(&[loses, wins(1)]));
    assert!(!is_linearizable(&[wins(1), wins(2)]));
}
