//! Decides whether a transaction can run as one atomic step. Only the keys of one hash tag can
//! change together, and a command on a whole database runs on its own.

use bytes::Bytes;
use quorate_redis::{Command, ExecutionMode, FrontendCommand, hash_tag_of};

use crate::redis::execution::pipeline::common_hash_tag;
use crate::redis::execution::scripts::script_keys;
use crate::redis::store::watched::Watch;

/// The commands of a transaction, each with its name and arguments.
type Commands = [(&'static Command, Vec<Bytes>)];

/// How a command affects the steps of its transaction.
enum Access<'a> {
    /// It runs in one step with its neighbours that have the same hash tag.
    Keys(Vec<&'a Bytes>),
    /// It is a step of its own, on keys that are not known in advance.
    Database,
    /// It accesses no keys, but ends the current step.
    Barrier,
}

fn access<'a>(command: &Command, arguments: &'a [Bytes]) -> Access<'a> {
    use FrontendCommand::{
        DbSize, Eval, EvalSha, FlushAll, FlushDb, Keys, PubSub, Scan, Select, Wait,
    };
    match command.run {
        ExecutionMode::Frontend(Eval | EvalSha) => match script_keys(arguments) {
            Some(keys) if common_hash_tag(keys).is_none() => Access::Database,
            keys => Access::Keys(keys.unwrap_or_default().iter().collect()),
        },
        ExecutionMode::Frontend(Scan | Keys | DbSize | FlushDb | FlushAll) => Access::Database,
        ExecutionMode::Frontend(Select | Wait | PubSub) => Access::Barrier,
        _ => Access::Keys(command.keys(arguments)),
    }
}

/// Whether the commands, and the check of the watched keys, run as at most one step. `database` is
/// the selected one.
pub(super) fn is_atomic(commands: &Commands, watch: Option<&Watch>, database: u16) -> bool {
    let mut steps = usize::from(watch.is_some());
    let mut hash_tag = watch
        .filter(|watch| watch.database == database)
        .map(|watch| &watch.hash_tag[..]);
    for (command, argv) in commands {
        match access(command, &argv[1..]) {
            Access::Keys(keys) => {
                for key in keys {
                    let previous = hash_tag.replace(hash_tag_of(key));
                    steps += usize::from(previous != hash_tag);
                }
            }
            Access::Database => {
                steps += 1;
                hash_tag = None;
            }
            Access::Barrier => hash_tag = None,
        }
    }
    steps <= 1
}

/// Whether the commands are the long form of a multi-key command such as `MSET` or `EXISTS`. Caches
/// send such transactions to handle many keys at once.
pub(super) fn is_bulk_operation(commands: &Commands) -> bool {
    is_bulk_write(commands) || commands.iter().all(|(command, _)| command.name == "exists")
}

/// Whether the commands only store, delete or expire whole values.
fn is_bulk_write(commands: &Commands) -> bool {
    commands.iter().all(|(command, argv)| match command.name {
        "set" => command
            .split_by_key(&argv[1..])
            .all(|(_, part)| part.is_blind()),
        "setex" | "psetex" | "mset" | "del" | "unlink" | "expire" | "pexpire" => true,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(lines: &str) -> Vec<(&'static Command, Vec<Bytes>)> {
        lines
            .split("; ")
            .map(|line| {
                let argv: Vec<Bytes> = line.split(' ').map(|it| it.to_owned().into()).collect();
                (Command::from_argv(&argv).unwrap(), argv)
            })
            .collect()
    }

    #[test]
    fn a_transaction_is_atomic_only_on_one_hash_tag() {
        for (lines, expected) in [
            ("DECR {a}:x; PING; INCR {a}:y; GET a; PUBLISH c m", true),
            ("DECR x; INCR y", false),
            ("MGET x y", false),
            ("RENAME x y", false),
            ("INCR x; EVAL s 1 x", true),
            ("INCR x; EVAL s 1 y", false),
            ("INCR x; EVAL s 0", false),
            ("EVAL s 0", true),
            ("SELECT 1; INCR x; WAIT 1 0", true),
            ("INCR x; SELECT 1; INCR x", false),
            ("INCR x; DBSIZE", false),
        ] {
            assert_eq!(is_atomic(&parse(lines), None, 0), expected, "{lines}");
        }
    }

    #[test]
    fn a_watch_belongs_to_the_transaction() {
        let watch = Watch::new(0, b"x");
        for (lines, database, expected) in [
            ("SET {x}y 1", 0, true),
            ("SET y 1", 0, false),
            ("SET x 1", 1, false),
        ] {
            assert_eq!(is_atomic(&parse(lines), Some(&watch), database), expected);
        }
    }

    #[test]
    fn a_bulk_operation_only_writes_whole_values_or_only_looks_for_keys() {
        let writes = "MSET a 1 b 2; EXPIRE a 5; SET c 1 PX 9; SETEX d 5 1; DEL e f";
        assert!(is_bulk_operation(&parse(writes)));
        assert!(is_bulk_operation(&parse("EXISTS a; EXISTS b c")));
        for lines in [
            "SET a 1 NX",
            "SET a 1 GET",
            "INCR a",
            "GET a",
            "SADD a b",
            "EXISTS a; DEL b",
        ] {
            assert!(!is_bulk_operation(&parse(lines)), "{lines}");
        }
    }
}
