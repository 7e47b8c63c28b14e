//! Connection, scripting and server commands.

use crate::ExecutionMode::{Frontend, Keyless};
use crate::FrontendCommand as P;
use crate::table::row;
use crate::{Arguments, Budget, Command, Effect, Error, Pattern, Reply, argument_excerpt};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("eval",        -3, Effect::Adds,  Frontend(P::Eval)),
    row("evalsha",     -3, Effect::Adds,  Frontend(P::EvalSha)),
    row("eval_ro",     -3, Effect::Reads, Frontend(P::Eval)),
    row("evalsha_ro",  -3, Effect::Reads, Frontend(P::EvalSha)),
    row("watch",       -2, Effect::Reads, Frontend(P::Watch)),
    row("script",      -2, Effect::None,  Frontend(P::Script)),
    row("hello",       -1, Effect::None,  Frontend(P::Hello)),
    row("auth",        -2, Effect::None,  Frontend(P::Auth)),
    row("select",       2, Effect::None,  Frontend(P::Select)),
    row("client",      -2, Effect::None,  Frontend(P::Client)),
    row("quit",        -1, Effect::None,  Frontend(P::Quit)),
    row("reset",        1, Effect::None,  Frontend(P::Reset)),
    row("multi",        1, Effect::None,  Frontend(P::Multi)),
    row("exec",         1, Effect::None,  Frontend(P::Exec)),
    row("discard",      1, Effect::None,  Frontend(P::Discard)),
    row("unwatch",      1, Effect::None,  Frontend(P::Unwatch)),
    row("subscribe",   -2, Effect::None,  Frontend(P::Subscribe)),
    row("psubscribe",  -2, Effect::None,  Frontend(P::Subscribe)),
    row("unsubscribe", -1, Effect::None,  Frontend(P::Subscribe)),
    row("punsubscribe",-1, Effect::None,  Frontend(P::Subscribe)),
    row("publish",      3, Effect::None,  Frontend(P::Publish)),
    row("pubsub",      -2, Effect::None,  Frontend(P::PubSub)),
    row("wait",         3, Effect::None,  Frontend(P::Wait)),
    row("ping",        -1, Effect::None,  Frontend(P::Ping)),
    row("time",         1, Effect::None,  Frontend(P::Time)),
    row("info",        -1, Effect::None,  Frontend(P::Info)),
    row("echo",         2, Effect::None,  Keyless(|mut a, b| Reply::part(Some(a.bytes()?), b))),
    row("command",     -1, Effect::None,  Keyless(command)),
    row("config",      -2, Effect::None,  Keyless(config)),
    row("function",    -2, Effect::None,  Keyless(function)),
    row("cluster",     -2, Effect::None,  Keyless(cluster)),
    row("readonly",     1, Effect::None,  Keyless(cluster)),
    row("readwrite",    1, Effect::None,  Keyless(cluster)),
];

/// The Redis version reported to clients, which use it to decide which features are available.
pub const REDIS_VERSION: &str = "7.2.0";

/// The number of databases. Each database is a bucket.
pub const DATABASES: u16 = 16;

/// The settings that `CONFIG GET` reports, with values that describe Quorate's behaviour.
const SETTINGS: &[(&str, &str)] = &[
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", "AK"),
    ("proto-max-bulk-len", "8388608"),
    ("replica-read-only", "yes"),
    ("requirepass", ""),
    ("save", ""),
    ("slave-read-only", "yes"),
    ("timeout", "0"),
];

/// Name prefixes of settings that affect no reply, so `CONFIG SET` accepts them.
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
    "notify-keyspace-events",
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

fn config(mut arguments: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    let subcommand = arguments.option().unwrap_or_default();
    budget.spend_steps(arguments.rest().len() * HARMLESS.len() * Budget::STEPS_PER_ITEM)?;
    match (&subcommand[..], arguments.rest().len()) {
        ("get", 1..) => {
            let mut is_requested = [false; SETTINGS.len()];
            while let Some(pattern) = arguments.option() {
                let pattern = Pattern::new(pattern.as_bytes(), budget)?;
                for (is_requested, (name, _)) in is_requested.iter_mut().zip(SETTINGS) {
                    *is_requested |= pattern.matches(name.as_bytes(), budget)?;
                }
            }
            let requested = SETTINGS
                .iter()
                .zip(is_requested)
                .filter(|(_, is_requested)| *is_requested);
            let elements = requested.flat_map(|((name, value), _)| [*name, *value]);
            Ok(Reply::Map(elements.map(Reply::bulk).collect()))
        }
        ("set", count @ 2..) if count % 2 == 0 => {
            while let (Some(name), Some(value)) = (arguments.option(), arguments.option()) {
                let is_same = SETTINGS.contains(&(&name, &value));
                if !is_same && !HARMLESS.iter().any(|known| name.starts_with(known)) {
                    let message = format!(
                        "CONFIG SET failed - can't set '{name}'; use the node configuration or \
                         bucket properties"
                    );
                    return Err(Error::Unsupported(message.into()));
                }
            }
            Ok(Reply::ok())
        }
        ("resetstat" | "rewrite", 0) => Ok(Reply::ok()),
        _ => Err(Error::unknown_subcommand("CONFIG", &subcommand)),
    }
}

/// Returns a command's entry in the `COMMAND` reply.
fn describe(command: &Command, budget: &mut Budget) -> Result<Reply, Error> {
    budget.spend_steps(10 * Budget::STEPS_PER_ITEM)?;
    let flag = match command.effect {
        Effect::None => None,
        _ if command.writes() => Some("write"),
        _ => Some("readonly"),
    };
    let flag = flag.map(|flag| Reply::Simple(flag.to_owned()));
    let mut parts = vec![
        Reply::bulk(command.name),
        Reply::Int(command.arity.into()),
        Reply::Set(flag.into_iter().collect()),
    ];
    parts.extend(command.key_positions().map(Reply::Int));
    // ACL categories, tips, key specifications and subcommands.
    parts.push(Reply::Set(Vec::new()));
    parts.extend([const { Reply::Array(Vec::new()) }; 3]);
    Ok(Reply::Array(parts))
}

fn command(mut arguments: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    let described: Result<Vec<Reply>, Error> = match arguments.option().as_deref() {
        None => Command::all().map(|row| describe(row, budget)).collect(),
        Some("list") => Ok(Command::all().map(|row| Reply::bulk(row.name)).collect()),
        Some("info") => {
            budget.spend_steps(arguments.rest().len() * Budget::STEPS_PER_ITEM)?;
            let rows = arguments
                .rest()
                .iter()
                .map(|name| Command::find_by_name(name))
                .map(|row| row.map_or(Ok(Reply::Nil), |row| describe(row, budget)));
            rows.collect()
        }
        Some("count") => return Ok(Reply::count(Command::all().count())),
        Some("docs") => return Ok(Reply::Map(Vec::new())),
        Some(other) => Err(Error::unknown_subcommand("COMMAND", other)),
    };
    described.map(Reply::Array)
}

/// Handles `FUNCTION`. Functions are unsupported, so only `FLUSH` is accepted, as a no-op.
fn function(mut arguments: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    match arguments.bytes()? {
        subcommand if subcommand.eq_ignore_ascii_case(b"flush") => Ok(Reply::ok()),
        subcommand => Err(Error::unknown_subcommand(
            "FUNCTION",
            &argument_excerpt(subcommand),
        )),
    }
}

/// Rejects cluster commands. Some clients use this error to detect a standalone server.
fn cluster(_: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    Err(Error::invalid("This instance has cluster support disabled"))
}
