//! What the port says about itself: `CONFIG` and `COMMAND`.

use bytes::Bytes;
use quorate_crdt::redis::{Reply, matches};

use super::commands::{COMMANDS, Described};
pub(super) use super::info_text::{DATABASES, REDIS_VERSION};

/// Settings that clients read, with values that are true here.
const SETTINGS: &[(&str, &str)] = &[
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", ""),
    ("proto-max-bulk-len", "8388608"),
    ("replica-read-only", "yes"),
    ("requirepass", ""),
    ("save", ""),
    ("slave-read-only", "yes"),
    ("timeout", "0"),
];

/// The beginnings of the names of settings that change no answer, so a client may set them.
const HARMLESS: &[&str] = &[
    "active-",
    "activedefrag",
    "activerehashing",
    "appendfsync",
    "client-",
    "hash-max-",
    "hz",
    "io-threads",
    "latency-",
    "lazyfree-",
    "lfu-",
    "list-",
    "loglevel",
    "lua-",
    "repl-",
    "replica-lazy",
    "save",
    "set-max-",
    "slowlog-",
    "stop-writes-",
    "stream-",
    "tcp-keepalive",
    "zset-max-",
];

fn bulk(text: impl Into<Bytes>) -> Reply {
    Reply::Bulk(text.into())
}

/// `CONFIG`, with its arguments.
pub(super) fn config(words: &[Bytes]) -> Result<Reply, String> {
    let text = |word: &Bytes| String::from_utf8_lossy(word).to_lowercase();
    let subcommand = text(&words[0]);
    match (&subcommand[..], &words[1..]) {
        ("get", patterns @ [_, ..]) => {
            let is_asked = |name: &str| {
                let mut patterns = patterns.iter();
                patterns.any(|pattern| matches(text(pattern).as_bytes(), name.as_bytes()))
            };
            let found = SETTINGS.iter().filter(|(name, _)| is_asked(name));
            Ok(Reply::Map(
                found
                    .flat_map(|(name, value)| [bulk(*name), bulk(*value)])
                    .collect(),
            ))
        }
        ("set", pairs) if !pairs.is_empty() && pairs.len() % 2 == 0 => {
            for pair in pairs.chunks(2) {
                let (name, value) = (text(&pair[0]), text(&pair[1]));
                let is_same = SETTINGS.contains(&(&name, &value));
                if !is_same && !HARMLESS.iter().any(|known| name.starts_with(known)) {
                    return Err(format!(
                        "ERR CONFIG SET failed - '{name}' cannot be changed here: see the \
                         configuration of the node, and the properties of the bucket"
                    ));
                }
            }
            Ok(Reply::ok())
        }
        ("resetstat" | "rewrite", []) => Ok(Reply::ok()),
        _ => Err(unknown_subcommand("CONFIG", &words[0])),
    }
}

/// The error for a subcommand that the port does not have.
pub(super) fn unknown_subcommand(command: &str, subcommand: &Bytes) -> String {
    let subcommand = String::from_utf8_lossy(subcommand);
    format!("ERR unknown subcommand '{subcommand}' of {command}")
}

fn describe(command: &Described) -> Reply {
    let (first, last, step) = command.keys;
    let flags = command
        .flags
        .iter()
        .map(|flag| Reply::Simple((*flag).to_owned()));
    Reply::Array(vec![
        bulk(command.name),
        Reply::Int(command.arity),
        Reply::Set(flags.collect()),
        Reply::Int(first),
        Reply::Int(last),
        Reply::Int(step),
        Reply::Set(vec![]),
        Reply::Array(vec![]),
        Reply::Array(vec![]),
        Reply::Array(vec![]),
    ])
}

/// `COMMAND`, with its arguments.
pub(super) fn command(words: &[Bytes]) -> Result<Reply, String> {
    let text = |word: &Bytes| String::from_utf8_lossy(word).to_lowercase();
    let Some((subcommand, names)) = words.split_first() else {
        return Ok(Reply::Array(COMMANDS.iter().map(describe).collect()));
    };
    match &text(subcommand)[..] {
        "count" => Ok(Reply::count(COMMANDS.len())),
        "list" => Ok(Reply::Array(
            COMMANDS.iter().map(|command| bulk(command.name)).collect(),
        )),
        "info" => {
            let find = |name: &Bytes| {
                let name = text(name);
                let found = COMMANDS.iter().find(|command| command.name == name);
                found.map_or(Reply::Nil, describe)
            };
            Ok(Reply::Array(names.iter().map(find).collect()))
        }
        "docs" => Ok(Reply::Map(vec![])),
        _ => Err(unknown_subcommand("COMMAND", subcommand)),
    }
}
