//! Unsupported Redis commands, with a hint for each.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::table::with_lowercase_name;
use crate::{Error, argument_excerpt};

/// Commands of Redis that Quorate rejects, and why.
const REJECTED: &[(&str, &str)] = &[
    (
        "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin",
        "blocking commands are not supported; use a separate Redis server for job queues \
         (Sidekiq, Celery, RQ, BullMQ)",
    ),
    (
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
        "streams are not supported; use a separate Redis server for job queues (Sidekiq, \
         Celery, RQ, BullMQ)",
    ),
    (
        "linsert lset",
        "replicated lists support only pushes and removals; use a hash or a sorted set",
    ),
    (
        "lmove rpoplpush lmpop zmpop zdiff zdiffstore zinter zintercard zinterstore zrangestore \
         zunion zunionstore",
        "use single-key commands, or a Lua script on keys that share a hash tag",
    ),
    (
        "spublish ssubscribe sunsubscribe",
        "sharded pub/sub is not supported; use PUBLISH and SUBSCRIBE",
    ),
    (
        "geoadd geodist geohash geopos georadius georadiusbymember geosearch geosearchstore",
        "geo commands are not supported",
    ),
    (
        "hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime \
         hpttl hsetex httl",
        "hash field expiration is not supported; set a TTL on the key",
    ),
    ("fcall fcall_ro", "functions are not supported; use EVAL"),
    (
        "acl",
        "Redis ACLs are not supported; use access tokens (`quorate access list`)",
    ),
    (
        "bgrewriteaof bgsave lastsave save",
        "all writes are persisted to disk; use `quorate backup create` for backups",
    ),
    (
        "failover psync replicaof role sentinel slaveof sync",
        "replication is leaderless; use `quorate status` to list nodes",
    ),
    (
        "latency monitor slowlog",
        "see the node metrics for command counts and the node log for slow requests",
    ),
    (
        "debug memory object",
        "use `quorate get BUCKET KEY --explain` to inspect replicas, or `quorate status` for \
         disk usage",
    ),
    ("shutdown", "send SIGTERM to stop a node"),
    (
        "dump restore migrate move swapdb",
        "use `quorate export` and `quorate import`, or a backup, to copy data",
    ),
    (
        "bitcount bitfield bitfield_ro bitop bitpos getbit setbit",
        "bit operations are not supported",
    ),
    (
        "pfadd pfcount pfmerge",
        "HyperLogLog is not supported; use a set or a separate Redis server",
    ),
    (
        "sintercard smove renamenx copy sort sort_ro",
        "use a Lua script on keys that share a hash tag",
    ),
    (
        "randomkey",
        "random key selection is not supported; use SCAN",
    ),
];

/// The name of an unsupported command, and the reason for rejecting it.
type Rejected = (&'static str, &'static str);

static BY_NAME: LazyLock<BTreeMap<&[u8], Rejected>> = LazyLock::new(|| {
    REJECTED
        .iter()
        .flat_map(|(names, reason)| {
            names
                .split_ascii_whitespace()
                .map(|name| (name.as_bytes(), (name, *reason)))
        })
        .collect()
});

/// Looks up an unsupported command by name, ignoring case.
pub(crate) fn find(name: &[u8]) -> Option<Rejected> {
    with_lowercase_name(name, |name| BY_NAME.get(name).copied())
}

/// The error for a command that is not in the table.
pub(crate) fn error(name: &[u8], arguments: &[Bytes]) -> Error {
    let detail = match find(name) {
        Some((_, reason)) => format!(": {reason}"),
        None => {
            let first: String = arguments
                .iter()
                .take(8)
                .map(|argument| format!("'{}' ", argument_excerpt(argument)))
                .collect();
            format!(", with args beginning with: {first}")
        }
    };
    Error::Unsupported(format!("unknown command '{}'{detail}", argument_excerpt(name)).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    #[test]
    fn no_command_is_both_rejected_and_in_the_table() {
        for (name, _) in BY_NAME.values() {
            assert!(Command::find_by_name(name.as_bytes()).is_none(), "{name}");
            assert_eq!(Command::label(name.to_uppercase().as_bytes()), *name);
        }
        assert_eq!(Command::label(b"invented"), "unknown");
    }
}
