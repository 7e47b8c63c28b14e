//! The index of Redis hashes, sets and sorted sets.

use quorate_crdt::{KeyCommand, Operation, OperationBatch, ValueKind, Write};
use quorate_redis::Command;

use super::{IndexedReplica, Random, Workload, served_percent, write_of};

/// Command templates per type. `@` is a name, `#` a small integer, and `%` any number or text. The
/// first template adds items, and the second reads the whole value.
const TYPES: [&str; 4] = [
    "HSET @ # @ # @ %; HGETALL; HMSET @ %; HSETNX @ #; HINCRBY @ #; HINCRBY @ 1; HINCRBYFLOAT @ %; \
     HDEL @; HDEL @ @ @; HGET @; HMGET @ @; HEXISTS @; HSTRLEN @; HLEN; HKEYS; HVALS; HSCAN 0; \
     HRANDFIELD # WITHVALUES",
    "SADD @ @ @; SMEMBERS; SREM @ @; SPOP; SPOP #; SISMEMBER @; SMISMEMBER @ @; SCARD; SSCAN 0; \
     SRANDMEMBER #",
    "ZADD # @ # @ # @; ZRANGE 0 -1 WITHSCORES; ZADD % @ % @; ZADD NX # @; ZADD XX CH % @; \
     ZADD GT INCR # @; ZINCRBY % @; ZINCRBY # @; ZREM @ @; ZREMRANGEBYRANK 1 2; \
     ZREMRANGEBYSCORE 2 #; ZREMRANGEBYLEX [n2 (n21; ZPOPMIN; ZPOPMAX #; ZSCORE @; ZMSCORE @ @; \
     ZCARD; ZCOUNT # %; ZLEXCOUNT - +; ZRANK @; ZREVRANK @; ZREVRANGE # #; ZRANGEBYSCORE # %; \
     ZREVRANGEBYSCORE % #; ZRANGEBYLEX - [n2; ZREVRANGEBYLEX + [n2; ZSCAN 0; ZRANDMEMBER #",
    "RPUSH @ @; LRANGE 0 -1; LPUSH @; LPUSHX @; RPUSHX @; LPOP; RPOP #; LTRIM # #; LREM # @; LLEN; \
     LINDEX #; LPOS @",
];
const ANY_TYPE: &str = "PEXPIRE 300; EXPIRE 5; EXPIRE 900; EXPIRE 1000 GT; EXPIRE 800 NX; PERSIST; \
                        PEXPIRE 0; DEL; TYPE; EXISTS";

fn commands(templates: &str, random: &mut Random) -> Vec<KeyCommand> {
    let expand = |template: &str| {
        let words = template.split(' ').map(|word| match word {
            "@" => random.name(),
            "#" => (random.below(6) as i64 - 2).to_string(),
            "%" => random
                .pick(&["0.1", "-0", "0", "1e15", "inf", "-inf", "text"])
                .to_owned(),
            _ => word.to_owned(),
        });
        let command = KeyCommand::parse(&words.collect::<Vec<_>>().join(" ")).expect(template);
        command.with_seed(random.0)
    };
    templates.split("; ").map(expand).collect()
}

fn batch_of(commands: impl IntoIterator<Item = KeyCommand>) -> OperationBatch {
    OperationBatch {
        operations: commands.into_iter().map(Operation::Redis).collect(),
        ..OperationBatch::default()
    }
}

fn write(templates: &str) -> Write {
    write_of(batch_of(commands(templates, &mut Random(0))))
}

struct RedisWorkload {
    templates: Vec<&'static str>,
    /// The templates of one command in 15.
    rare: Vec<&'static str>,
    has_default_ttl: bool,
}

impl Workload for RedisWorkload {
    fn new(random: &mut Random) -> Self {
        let templates: Vec<_> = random.pick(&TYPES[..3]).split("; ").collect();
        let rare = match random.below(4) {
            0 => vec!["TYPE"],
            1 => vec![
                ANY_TYPE,
                "DEL; SADD @; HSET @ #; ZADD # @; SET @; INCR",
                random.pick(&TYPES),
            ],
            _ => vec![ANY_TYPE],
        };
        RedisWorkload {
            templates,
            rare: rare.iter().flat_map(|all| all.split("; ")).collect(),
            has_default_ttl: random.one_in(3),
        }
    }

    fn next(&mut self, replica: &mut IndexedReplica, random: &mut Random) -> Write {
        if random.one_in(3) {
            replica.read(&commands(&format!("{}; PTTL", self.templates[1]), random));
        }
        let mut batch = Vec::new();
        while batch.is_empty() || random.one_in(3) {
            let template = match random.below(15) {
                0 => random.pick(&self.rare),
                1..3 => self.templates[0],
                _ => random.pick(&self.templates),
            };
            let next = commands(template, random);
            if next[0].only_reads() && !random.one_in(4) {
                replica.read(&next);
            } else {
                batch.extend(next);
            }
        }
        let is_transaction = random.one_in(4);
        let expiry = self.has_default_ttl.then(|| random.expiry(replica.now_ms));
        let batch = batch_of(
            batch
                .into_iter()
                .map(|one| one.in_transaction(is_transaction)),
        );
        write_of(OperationBatch { expiry, ..batch })
    }
}

#[test]
fn the_templates_cover_all_collection_commands() {
    let covered = commands(&TYPES.join("; "), &mut Random(0));
    for row in Command::all() {
        let line = |arguments| format!("{}{}", row.name, " 1".repeat(arguments));
        let command = (0..4).find_map(|arguments| KeyCommand::parse(&line(arguments)));
        if command.is_some_and(|command| command.is_for_collections()) {
            assert!(
                covered.iter().any(|one| one.command().name == row.name),
                "{}",
                row.name
            );
        }
    }
}

#[test]
fn random_histories_have_the_same_results_with_an_index() {
    assert!(served_percent::<RedisWorkload>(ValueKind::Redis) >= 50);
}

/// A replica that has run this write, and has built its index.
fn indexed(actor: u128, templates: &str) -> IndexedReplica {
    let mut replica = IndexedReplica::new(ValueKind::Redis, actor);
    replica.write(&write(templates));
    (0..3).for_each(|_| _ = replica.write(&write("TYPE")));
    replica.declined = 0;
    replica
}

#[test]
fn the_index_serves_all_ordinary_commands() {
    let random = &mut Random(1);
    for (templates, add) in TYPES.iter().zip(["HSET @ 1", "SADD @", "ZADD 1 @"]) {
        let fill = |prefix: &str| {
            (0..50)
                .map(|i| add.replace('@', &format!("{prefix}{i}")))
                .collect::<Vec<_>>()
                .join("; ")
        };
        for (first, last) in [("TYPE", "TYPE"), ("TYPE", "EXPIRE 900"), ("DEL", "TYPE")] {
            for has_two_epochs in [false, true] {
                let mut replica = indexed(1, &format!("{first}; {}; {last}", fill("n")));
                if has_two_epochs {
                    replica.merge(&indexed(2, &format!("{}; {last}", fill("m"))).record);
                }
                let all = [templates, "EXPIRE 800; PTTL", templates, "PERSIST"].join("; ");
                for command in commands(&all, random) {
                    replica.now_ms += 1;
                    if command.only_reads() {
                        replica.read(std::slice::from_ref(&command));
                    } else {
                        replica.write(&write_of(batch_of([command.clone()])));
                    }
                    assert_eq!(
                        replica.declined, 0,
                        "{first} {last} {has_two_epochs} {command:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn the_index_serves_a_hash_that_evicts_its_removed_fields() {
    let mut replica = indexed(1, "HSET a 1");
    replica.stores_write_times = false;
    for round in 0..12 {
        for template in ["HINCRBY @ 1", "HDEL @"] {
            let lines = (0..10).map(|i| template.replace('@', &format!("{round}.{i}")));
            replica.now_ms += 1;
            replica.write(&write(&lines.collect::<Vec<_>>().join("; ")));
        }
    }
    assert_eq!((replica.declined, replica.record.live().len()), (0, 101));
}

#[test]
fn a_write_command_in_a_read_does_not_affect_later_reads() {
    let mut replica = indexed(1, "HSET a 1");
    for line in ["HSET b 2", "HGETALL"] {
        replica.read(&commands(line, &mut Random(0)));
    }
}
