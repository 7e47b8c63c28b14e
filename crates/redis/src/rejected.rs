//! The commands of Redis that Quorate does not have.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::table::by_name;
use crate::{Error, shown};

/// Commands of Redis that Quorate rejects, and why.
const REJECTED: &[(&str, &str)] = &[
    (
        "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin",
        "Quorate has no blocking commands, because it is not a job queue: leave Sidekiq, Celery's \
         broker, RQ and BullMQ on a Redis of their own",
    ),
    (
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
        "Quorate has no streams, because it is not a job queue: leave Sidekiq, Celery's broker, RQ \
         and BullMQ on a Redis of their own",
    ),
    (
        "linsert lset",
        "a list changes only by pushes and removals, so that all regions agree on its order: use a \
         hash or a sorted set",
    ),
    (
        "lmove rpoplpush lmpop zmpop zdiff zdiffstore zinter zintercard zinterstore zrangestore \
         zunion zunionstore",
        "use the commands for one list or sorted set, or a script on the keys of one hash tag",
    ),
    (
        "spublish ssubscribe sunsubscribe",
        "Quorate has no sharded channels: use PUBLISH and SUBSCRIBE",
    ),
    (
        "geoadd geodist geohash geopos georadius georadiusbymember geosearch geosearchstore",
        "Quorate has no geo commands",
    ),
    (
        "hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime \
         hpttl hsetex httl",
        "an expiry time belongs to a whole key",
    ),
    ("fcall fcall_ro", "Quorate has no functions: use EVAL"),
    ("acl", "Quorate has tokens: see `quorate access list`"),
    (
        "bgrewriteaof bgsave lastsave save",
        "Quorate has every write on disk: `quorate backup create` makes a copy",
    ),
    (
        "failover psync replicaof role sentinel slaveof sync",
        "Quorate has no master: `quorate status` shows the nodes",
    ),
    (
        "latency monitor slowlog",
        "the metrics of each node count commands, and its log has the slow requests",
    ),
    (
        "debug memory object",
        "Quorate keeps values on disk: `quorate get BUCKET KEY --explain` shows the copies of a \
         key, and `quorate status` the disks",
    ),
    ("shutdown", "stop the process of a node with SIGTERM"),
    (
        "dump restore migrate move swapdb",
        "use `quorate export` and `quorate import`, or a backup, to copy data",
    ),
    (
        "bitcount bitfield bitfield_ro bitop bitpos getbit setbit",
        "Quorate has no operations on bits",
    ),
    (
        "pfadd pfcount pfmerge",
        "Quorate has no HyperLogLog: use a set, or leave it on Redis",
    ),
    (
        "sintercard smove renamenx copy sort sort_ro",
        "use a script, which can combine the keys of one hash tag",
    ),
    (
        "randomkey",
        "Quorate cannot choose among all keys: use SCAN",
    ),
];

/// The name of a command, and the reason against it.
type Rejected = (&'static str, &'static str);

static BY_NAME: LazyLock<BTreeMap<&[u8], Rejected>> = LazyLock::new(|| {
    let all = REJECTED.iter().flat_map(|(names, why)| {
        let names = names.split_ascii_whitespace();
        names.map(|name| (name.as_bytes(), (name, *why)))
    });
    all.collect()
});

/// The rejected command with this name, in small or capital letters.
pub(crate) fn find(name: &[u8]) -> Option<Rejected> {
    by_name(name, |name| BY_NAME.get(name).copied())
}

/// The error for a command that is not in the table.
pub(crate) fn error(name: &[u8], arguments: &[Bytes]) -> Error {
    let more = match find(name) {
        Some((_, why)) => format!(": {why}"),
        None => {
            let first = arguments.iter().take(8);
            let first: String = first
                .map(|argument| format!("'{}' ", shown(argument)))
                .collect();
            format!(", with args beginning with: {first}")
        }
    };
    Error::Unsupported(format!("unknown command '{}'{more}", shown(name)).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    #[test]
    fn no_command_is_both_rejected_and_in_the_table() {
        for (name, _) in BY_NAME.values() {
            assert!(Command::named(name.as_bytes()).is_none(), "{name}");
            assert_eq!(Command::label(name.to_uppercase().as_bytes()), *name);
        }
        assert_eq!(Command::label(b"invented"), "unknown");
    }
}
