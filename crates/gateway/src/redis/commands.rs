//! The commands of the port, and how a client's words become one of them.

use bytes::Bytes;
use quorate_crdt::redis::{RedisCommand, Reply, wrong_number};

/// What a client asks for.
#[derive(Debug)]
pub(super) enum Command {
    /// Commands on single keys, and how their replies become one.
    OnKeys(Vec<(Bytes, RedisCommand)>, Join),
    /// Needs the store, but not one key. It waits for all commands before it.
    OnStore(StoreCommand),
    /// Concerns the session or the server. Has its name and its arguments.
    OnSession(&'static str, Vec<Bytes>),
    Multi,
    Exec,
    Discard,
    Unwatch,
    Quit,
    Reset,
}

/// How the replies of several keys become one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Join {
    /// There is one key.
    Only,
    /// `DEL`, `EXISTS` and others count keys.
    Sum,
    /// `MGET` returns nothing for keys of other types.
    Texts,
    /// `MSET` succeeds, or returns the first error.
    Ok,
}

#[derive(Debug)]
pub(super) enum StoreCommand {
    Scan(Vec<Bytes>),
    Keys(Bytes),
    DbSize,
    Flush {
        all: bool,
    },
    Rename(Bytes, Bytes),
    Eval {
        text: ScriptText,
        keys: Vec<Bytes>,
        arguments: Vec<Bytes>,
    },
}

/// How a client names a script.
#[derive(Debug)]
pub(super) enum ScriptText {
    Whole(Bytes),
    Digest(Bytes),
}

/// A command, as `COMMAND` describes it.
pub(super) struct Described {
    pub(super) name: &'static str,
    /// The number of words with the name. Negative for a minimum.
    pub(super) arity: i64,
    pub(super) flags: &'static [&'static str],
    /// The positions of the first and the last key, and the step between keys. All 0 if there is
    /// none.
    pub(super) keys: (i64, i64, i64),
}

impl Described {
    /// Whether a client without a token may send it, although it needs one.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.name, "auth" | "hello" | "quit" | "reset")
    }

    /// Whether its reply is sent alone. It may have another version than those before.
    pub(super) fn is_alone(&self) -> bool {
        matches!(self.name, "hello" | "reset" | "subscribe" | "unsubscribe")
    }

    /// Whether it ends a transaction. All others wait for `EXEC`.
    pub(super) fn ends_transaction(&self) -> bool {
        matches!(self.name, "exec" | "discard" | "quit" | "reset")
    }
}

const READ: &[&str] = &["readonly"];
const WRITE: &[&str] = &["write"];
const OTHER: &[&str] = &[];
const ONE: (i64, i64, i64) = (1, 1, 1);
const ALL: (i64, i64, i64) = (1, -1, 1);
const NONE: (i64, i64, i64) = (0, 0, 0);

/// Every command of the port.
#[rustfmt::skip]
pub(super) const COMMANDS: &[Described] = &{
    const fn of(
        name: &'static str,
        arity: i64,
        flags: &'static [&'static str],
        keys: (i64, i64, i64),
    ) -> Described {
        Described { name, arity, flags, keys }
    }
    [
        of("get", 2, READ, ONE), of("set", -3, WRITE, ONE), of("getex", -2, WRITE, ONE),
        of("getdel", 2, WRITE, ONE), of("mget", -2, READ, ALL), of("mset", -3, WRITE, (1, -1, 2)),
        of("append", 3, WRITE, ONE), of("strlen", 2, READ, ONE), of("getrange", 4, READ, ONE),
        of("substr", 4, READ, ONE), of("incr", 2, WRITE, ONE), of("incrby", 3, WRITE, ONE),
        of("decr", 2, WRITE, ONE), of("decrby", 3, WRITE, ONE), of("setnx", 3, WRITE, ONE),
        of("setex", 4, WRITE, ONE), of("psetex", 4, WRITE, ONE), of("getset", 3, WRITE, ONE),
        of("hset", -4, WRITE, ONE), of("hmset", -4, WRITE, ONE), of("hsetnx", 4, WRITE, ONE),
        of("hget", 3, READ, ONE), of("hmget", -3, READ, ONE), of("hgetall", 2, READ, ONE),
        of("hdel", -3, WRITE, ONE), of("hincrby", 4, WRITE, ONE), of("hlen", 2, READ, ONE),
        of("hexists", 3, READ, ONE), of("hkeys", 2, READ, ONE), of("hvals", 2, READ, ONE),
        of("hscan", -3, READ, ONE), of("sadd", -3, WRITE, ONE), of("srem", -3, WRITE, ONE),
        of("smembers", 2, READ, ONE), of("sismember", 3, READ, ONE),
        of("smismember", -3, READ, ONE), of("scard", 2, READ, ONE), of("sscan", -3, READ, ONE),
        of("del", -2, WRITE, ALL), of("unlink", -2, WRITE, ALL), of("exists", -2, READ, ALL),
        of("type", 2, READ, ONE), of("touch", -2, READ, ALL), of("rename", 3, WRITE, (1, 2, 1)),
        of("scan", -2, READ, NONE), of("keys", 2, READ, NONE), of("dbsize", 1, READ, NONE),
        of("flushdb", -1, WRITE, NONE), of("flushall", -1, WRITE, NONE),
        of("persist", 2, WRITE, ONE), of("ttl", 2, READ, ONE), of("pttl", 2, READ, ONE),
        of("expire", -3, WRITE, ONE), of("pexpire", -3, WRITE, ONE),
        of("expireat", -3, WRITE, ONE), of("pexpireat", -3, WRITE, ONE),
        of("expiretime", 2, READ, ONE), of("pexpiretime", 2, READ, ONE),
        of("eval", -3, WRITE, NONE), of("evalsha", -3, WRITE, NONE), of("script", -2, OTHER, NONE),
        of("hello", -1, OTHER, NONE), of("auth", -2, OTHER, NONE), of("select", 2, OTHER, NONE),
        of("multi", 1, OTHER, NONE), of("exec", 1, OTHER, NONE), of("discard", 1, OTHER, NONE),
        of("wait", 3, OTHER, NONE), of("ping", -1, OTHER, NONE), of("echo", 2, OTHER, NONE),
        of("time", 1, OTHER, NONE), of("info", -1, OTHER, NONE), of("command", -1, OTHER, NONE),
        of("client", -2, OTHER, NONE), of("config", -2, OTHER, NONE),
        of("cluster", -2, OTHER, NONE), of("function", -2, OTHER, NONE),
        of("subscribe", -2, OTHER, NONE), of("unsubscribe", -1, OTHER, NONE),
        of("quit", -1, OTHER, NONE), of("reset", 1, OTHER, NONE),
        of("unwatch", 1, OTHER, NONE), of("readonly", 1, OTHER, NONE),
        of("readwrite", 1, OTHER, NONE),
    ]
};

/// Commands of Redis that Quorate refuses, and why.
const REFUSED: &[(&str, &str)] = &[
    (
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush \
         lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
        "Quorate has no lists, because two regions would take the same element",
    ),
    (
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
        "Quorate has no streams, because two regions would run the same job",
    ),
    (
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard \
         zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex \
         zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore \
         zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore",
        "Quorate has no sorted sets",
    ),
    (
        "psubscribe publish pubsub punsubscribe spublish ssubscribe sunsubscribe",
        "Quorate delivers no messages to other clients",
    ),
    (
        "geoadd geodist geohash geopos georadius georadiusbymember geosearch geosearchstore",
        "Quorate has no places",
    ),
    (
        "hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime \
         hpttl hsetex httl",
        "a deadline belongs to a whole key",
    ),
    ("fcall fcall_ro", "Quorate has no functions: use EVAL"),
    (
        "acl bgrewriteaof bgsave debug failover lastsave latency memory monitor object psync \
         replicaof role save sentinel shutdown slaveof slowlog swapdb sync",
        "use the command `quorate` to look after the cluster",
    ),
    (
        "watch",
        "Quorate has no WATCH: use a script, which runs again if its key has changed",
    ),
    (
        "incrbyfloat hincrbyfloat",
        "Quorate adds only whole numbers, because sums of fractions depend on their order",
    ),
    (
        "bitcount bitfield bitfield_ro bitop bitpos getbit setbit pfadd pfcount pfmerge",
        "Quorate has no operations on bits",
    ),
    (
        "sdiff sdiffstore sinter sintercard sinterstore smove sunion sunionstore msetnx renamenx \
         copy sort sort_ro",
        "Quorate changes and combines only one key at a time",
    ),
    (
        "spop srandmember randomkey hrandfield",
        "Quorate returns no random elements",
    ),
];

/// Why Quorate does not have this command of Redis, if there is a reason.
pub(super) fn reason_against(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let is_in = |(names, _): &&(&str, &str)| names.split_ascii_whitespace().any(|n| n == name);
    REFUSED.iter().find(is_in).map(|(_, why)| *why)
}

/// The name of a refused command, in lower case.
pub(super) fn refused_name(word: &[u8]) -> Option<&'static str> {
    let mut names = REFUSED.iter().flat_map(|(names, _)| names.split(' '));
    names.find(|name| word.eq_ignore_ascii_case(name.as_bytes()))
}

/// The error for a command that the port does not have.
fn unknown(name: &str, arguments: &[Bytes]) -> String {
    if let Some(why) = reason_against(name) {
        return format!("ERR unknown command '{name}': {why}");
    }
    let shown = arguments.iter().take(8).map(|word| {
        let word = String::from_utf8_lossy(&word[..word.len().min(64)]);
        format!("'{word}' ")
    });
    let shown: String = shown.collect();
    format!("ERR unknown command '{name}', with args beginning with: {shown}")
}

fn find(name: &str) -> Option<&'static Described> {
    COMMANDS.iter().find(|command| command.name == name)
}

pub(super) fn is_known(name: &[u8]) -> bool {
    COMMANDS
        .iter()
        .any(|command| command.name.as_bytes() == name)
}

/// Finds a command, and checks the number of its words.
///
/// # Errors
/// The answer to a command that is unknown, or has too few or too many words.
pub(super) fn check(words: &[Bytes]) -> Result<&'static Described, String> {
    let (first, arguments) = words.split_first().expect("a command has words");
    let name = String::from_utf8_lossy(first).to_ascii_lowercase();
    let Some(described) = find(&name) else {
        return Err(unknown(&String::from_utf8_lossy(first), arguments));
    };
    let count = words.len() as i64;
    let is_complete = match described.arity {
        exact if exact >= 0 => count == exact,
        least => count >= -least,
    };
    match is_complete {
        true => Ok(described),
        false => Err(wrong_number(&name)),
    }
}

/// Reads a command that [`check`] has found.
///
/// # Errors
/// The answer to a command that is malformed in another way.
pub(super) fn parse(described: &Described, words: &[Bytes]) -> Result<Command, String> {
    let (name, arguments) = (described.name, &words[1..]);
    let one = |words: &[Bytes]| {
        let command = RedisCommand::parse(words);
        command.expect("every command on a key is known to the store")
    };
    let each = |word: &'static [u8], join| {
        let command = one(&[Bytes::from_static(word)])?;
        let parts = arguments.iter().map(|key| (key.clone(), command.clone()));
        Ok(Command::OnKeys(parts.collect(), join))
    };
    match name {
        "mget" => each(b"GET", Join::Texts),
        "del" | "unlink" => each(b"DEL", Join::Sum),
        "exists" | "touch" => each(b"EXISTS", Join::Sum),
        "mset" => {
            if arguments.len() % 2 == 1 {
                return Err(wrong_number(name));
            }
            let set = Bytes::from_static(b"SET");
            let parts = arguments
                .chunks(2)
                .map(|pair| Ok((pair[0].clone(), one(&[set.clone(), pair[1].clone()])?)));
            Ok(Command::OnKeys(
                parts.collect::<Result<_, String>>()?,
                Join::Ok,
            ))
        }
        "scan" => Ok(Command::OnStore(StoreCommand::Scan(arguments.to_vec()))),
        "keys" => Ok(Command::OnStore(StoreCommand::Keys(arguments[0].clone()))),
        "dbsize" => Ok(Command::OnStore(StoreCommand::DbSize)),
        "flushdb" | "flushall" => {
            let is_mode = |word: &Bytes| {
                word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async")
            };
            match arguments {
                [] => {}
                [mode] if is_mode(mode) => {}
                _ => return Err("ERR syntax error".to_owned()),
            }
            let all = name == "flushall";
            Ok(Command::OnStore(StoreCommand::Flush { all }))
        }
        "rename" => {
            let (from, to) = (arguments[0].clone(), arguments[1].clone());
            Ok(Command::OnStore(StoreCommand::Rename(from, to)))
        }
        "eval" | "evalsha" => {
            let text = match name {
                "eval" => ScriptText::Whole(arguments[0].clone()),
                _ => ScriptText::Digest(arguments[0].clone()),
            };
            let (keys, arguments) = script_keys(&arguments[1..])?;
            Ok(Command::OnStore(StoreCommand::Eval {
                text,
                keys,
                arguments,
            }))
        }
        _ if described.keys == ONE => {
            let mut words = words.to_vec();
            let key = words.remove(1);
            Ok(Command::OnKeys(vec![(key, one(&words)?)], Join::Only))
        }
        "multi" => Ok(Command::Multi),
        "exec" => Ok(Command::Exec),
        "discard" => Ok(Command::Discard),
        "unwatch" => Ok(Command::Unwatch),
        "quit" => Ok(Command::Quit),
        "reset" => Ok(Command::Reset),
        _ => Ok(Command::OnSession(name, arguments.to_vec())),
    }
}

/// Divides the words after a script into keys and arguments.
fn script_keys(words: &[Bytes]) -> Result<(Vec<Bytes>, Vec<Bytes>), String> {
    let (count, words) = words
        .split_first()
        .expect("the number of words was checked");
    let count = std::str::from_utf8(count)
        .ok()
        .and_then(|text| text.parse::<i64>().ok());
    let count = count.ok_or("ERR value is not an integer or out of range")?;
    let count = usize::try_from(count).map_err(|_| "ERR Number of keys can't be negative")?;
    if count > words.len() {
        return Err("ERR Number of keys can't be greater than number of args".to_owned());
    }
    let (keys, arguments) = words.split_at(count);
    Ok((keys.to_vec(), arguments.to_vec()))
}

impl Join {
    /// Combines the replies for each key.
    pub(super) fn reply(self, mut replies: Vec<Reply>) -> Reply {
        match self {
            Join::Only => replies.pop().unwrap_or(Reply::Nil),
            Join::Texts => {
                let has_failed = |reply: &&Reply| match reply {
                    Reply::Error(error) => !error.starts_with("WRONGTYPE"),
                    _ => false,
                };
                if let Some(error) = replies.iter().find(has_failed) {
                    return error.clone();
                }
                let texts = replies.into_iter().map(|reply| match reply {
                    Reply::Error(_) => Reply::Nil,
                    text => text,
                });
                Reply::Array(texts.collect())
            }
            Join::Sum | Join::Ok => {
                let mut sum = 0;
                for reply in replies {
                    match reply {
                        Reply::Int(count) => sum += count,
                        Reply::Error(_) => return reply,
                        _ => {}
                    }
                }
                match self {
                    Join::Sum => Reply::Int(sum),
                    _ => Reply::ok(),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Bytes> {
        line.split(' ')
            .map(|word| Bytes::copy_from_slice(word.as_bytes()))
            .collect()
    }

    fn read(words: &[Bytes]) -> Result<Command, String> {
        parse(check(words)?, words)
    }

    #[test]
    fn every_command_on_one_key_can_be_read() {
        let on_one = COMMANDS.iter().filter(|command| command.keys == ONE);
        for Described { name, arity, .. } in on_one {
            let count = arity.unsigned_abs() as usize - 1;
            let mut line = vec![Bytes::from_static(name.as_bytes())];
            line.extend(vec![Bytes::from_static(b"1"); count]);
            let command = read(&line);
            assert!(
                matches!(command, Ok(Command::OnKeys(..))),
                "{name}: {command:?}"
            );
        }
    }

    #[test]
    fn what_is_refused_has_a_reason() {
        for (line, expected) in [
            (
                "LPUSH k v",
                "ERR unknown command 'LPUSH': Quorate has no lists, because",
            ),
            (
                "NONSENSE a b",
                "ERR unknown command 'NONSENSE', with args beginning with: 'a' 'b' ",
            ),
            ("GET", "ERR wrong number of arguments for 'get' command"),
            ("MSET a", "ERR wrong number of arguments for 'mset' command"),
            (
                "EVAL x 2 a",
                "ERR Number of keys can't be greater than number of args",
            ),
        ] {
            let error = read(&words(line)).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
