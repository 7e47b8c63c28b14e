//! The anomalies that `docs/reference/limitations.md` admits after an unknown outcome, and its
//! recipes.
//!
//! In each test, the first replica runs a write while it loses its network. A client continues at
//! another node, and then the first replica returns.

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, RedisClient, network, wait_until};

use super::{listen_for_redis, partition, primaries_with_value};

const NODES: u16 = 3;
/// A busy machine can fail any step. The scenario then begins again with other keys.
const ATTEMPTS: usize = 20;

/// Three transactions. Semicolons separate their commands, and `@` stands for the hash tag.
struct Scenario {
    before: &'static str,
    /// Only the first replica stores this transaction, and its outcome is unknown.
    unknown: &'static str,
    /// Another node acknowledges this one, while the first replica is cut off.
    meanwhile: &'static str,
}

impl Scenario {
    /// Runs the scenario, and checks the reply to `reads` after the replicas have converged.
    fn ends_with(&self, reads: &str, expected: &str) {
        let mut cluster = Cluster::init(NODES);
        let network = network::between(&cluster, NODES, 0);
        let ports = listen_for_redis(&cluster, NODES);
        cluster.start_all();
        let repair = || {
            let is_repaired = || cluster.is_connected() && cluster.cli(&["repair"]).code == Some(0);
            assert!(wait_until(BOUND, is_repaired));
        };
        let attempt = |tag: usize| {
            let run = |node: u16, commands: &str| {
                let mut client = RedisClient::connect(&ports[usize::from(node) - 1]);
                client.call(&["MULTI"]);
                for command in commands.replace('@', &format!("{{{tag}}}")).split(';') {
                    client.call(&command.split_whitespace().collect::<Vec<_>>());
                }
                client.call(&["EXEC"])
            };
            let succeeds = |node, commands: &str| {
                let reply = run(node, commands);
                let has_error = ["-ERR", "-LOADING", "-NOREPLICAS"]
                    .iter()
                    .any(|code| reply.contains(code));
                (reply.starts_with('*') && !has_error).then_some(reply)
            };
            let written = succeeds(1, &format!("{}; SET {tag} 0", self.before));
            // After a repair, the first replica runs commands without reading from the others.
            repair();
            written?;
            let url = format!("{}/v1/buckets/redis-0/crdt/{tag}", cluster.origin(1));
            let primaries = primaries_with_value(&url)?;
            let first = primaries[0];
            let second = primaries[1];

            partition(&network, NODES, &[first]);
            let is_unknown = run(first, self.unknown).contains("outcome unknown");
            let has_noticed = |node: &u16| cluster.metric(*node, "quorate_peers_up") == Some(1);
            assert!(wait_until(BOUND, || primaries[1..].iter().all(has_noticed)));
            let written = succeeds(second, self.meanwhile);
            network.heal();
            repair();
            if written.is_none() || !is_unknown {
                return None;
            }
            succeeds(second, reads)
        };
        assert_eq!((0..ATTEMPTS).find_map(attempt).as_deref(), Some(expected));
    }
}

/// Both sets of accounts move 10 from the first to the second, and then 100 to the third.
#[test]
#[ignore = "slow"]
fn partial_transfers_preserve_the_sum_with_incrby_but_not_with_set() {
    let scenario = Scenario {
        before: "MSET @a 100 @b 100 @c 100 @x 100 @y 100 @z 100",
        unknown: "SET @a 90; SET @b 110; DECRBY @x 10; INCRBY @y 10",
        meanwhile: "SET @a 0; SET @c 200; DECRBY @x 100; INCRBY @z 100",
    };
    scenario.ends_with(
        "MGET @a @b @c; MGET @x @y @z",
        "*2 *3 0 110 200 *3 -10 110 200",
    );
}

/// The client repeats only the `DEL` of `b`.
#[test]
#[ignore = "slow"]
fn a_late_del_spares_later_writes() {
    let scenario = Scenario {
        before: "RPUSH @a old; RPUSH @b old",
        unknown: "DEL @a @b",
        meanwhile: "RPUSH @a new; DEL @b; RPUSH @b new",
    };
    scenario.ends_with("LRANGE @a 0 -1; LRANGE @b 0 -1", "*2 *1 new *1 new");
}
