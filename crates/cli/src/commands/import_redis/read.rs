//! Scans a Redis database, and finds the keys that Quorate cannot store.
//!
//! Each step sends one pipeline for all keys in a `SCAN` page. Types and sizes are fetched first,
//! so that a grossly oversized value is never transferred.

use bytes::Bytes;
use quorate_backup::StoredCrdt;
use quorate_crdt::redis::to_text;
use quorate_crdt::{Limits, Value as TypedValue};
use quorate_protocol::KEY_BYTES_MAX;
use quorate_redis::{RedisValue, Score};
use redis::{Cmd, ServerError, Value as Response, cmd};

use super::memory::MemoryGuard;
use super::source::RedisSource;
use super::{ImportAction, KeyImportJob};
use crate::commands::import_lines::now_ms;
use crate::failure::Failure;

/// How many keys one `SCAN` should return, depending on the source's free memory.
const PAGE_KEYS_MIN: usize = 10;
const PAGE_KEYS_MAX: usize = 1_000;

/// The size of a reply without its data, per key or item.
const REPLY_OVERHEAD_BYTES: usize = 32;

/// How often a key is read before it is skipped, because its expiry time keeps changing.
const READ_ATTEMPTS_MAX: u32 = 5;

/// By how much the remaining TTL may shrink during one read, in milliseconds.
const READ_MS_MAX: i64 = 1_000;

/// The maximum total size of the values in one batch, in bytes. A larger value is read alone.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// The assumed value size in bytes, if the server does not report it.
const UNKNOWN_BYTES: usize = 64 << 10;

/// An upper bound on Redis's per-item overhead: an item uses less memory than this plus twice its
/// size.
const ITEM_OVERHEAD_BYTES_MAX: usize = 256;

/// The commands for reading one Redis data type.
struct RedisTypeReader {
    /// The type name returned by `TYPE`.
    name: &'static str,
    /// The command that returns the item count, or the length of a string.
    length: &'static str,
    /// The command that returns the whole value, and the arguments that follow the key.
    read: (&'static str, &'static [&'static str]),
    /// Converts the elements of the `read` command's reply to a value.
    build: fn(Vec<Bytes>) -> Option<RedisValue>,
}

const TYPES: &[RedisTypeReader] = &[
    RedisTypeReader {
        name: "string",
        length: "STRLEN",
        read: ("GET", &[]),
        build: |mut elements| elements.pop().map(RedisValue::String),
    },
    RedisTypeReader {
        name: "hash",
        length: "HLEN",
        read: ("HGETALL", &[]),
        build: |elements| Some(RedisValue::Hash(into_pairs(elements).collect())),
    },
    RedisTypeReader {
        name: "set",
        length: "SCARD",
        read: ("SMEMBERS", &[]),
        build: |elements| Some(RedisValue::Set(elements.into_iter().collect())),
    },
    RedisTypeReader {
        name: "list",
        length: "LLEN",
        read: ("LRANGE", &["0", "-1"]),
        build: |elements| Some(RedisValue::List(elements.into())),
    },
    RedisTypeReader {
        name: "zset",
        length: "ZCARD",
        read: ("ZRANGE", &["0", "-1", "WITHSCORES"]),
        build: |elements| {
            let score = |text: Bytes| Score::new(str::from_utf8(&text).ok()?.parse().ok()?);
            let members = into_pairs(elements).map(|(member, text)| Some((member, score(text)?)));
            members.collect::<Option<_>>().map(RedisValue::SortedSet)
        },
    },
];

/// A source key that has passed the compatibility checks so far.
struct SourceKey {
    name: Vec<u8>,
    type_reader: &'static RedisTypeReader,
    /// The approximate size of the reply with the key's value, in bytes.
    bytes: usize,
}

/// Reads one database.
pub(super) struct Reader<'a> {
    source: &'a mut RedisSource,
    /// The database number.
    database: u32,
    value_bytes_max: usize,
    /// Whether the server supports `PEXPIRETIME`. Redis 6 reports only the remaining TTL.
    has_absolute_times: bool,
    /// Whether the server supports `MEMORY USAGE`, which some hosted servers reject.
    supports_memory_usage: bool,
    /// The jobs for the next batch.
    jobs: Vec<KeyImportJob>,
}

impl Reader<'_> {
    /// Passes all keys of the selected database to `take`, in batches.
    pub(super) fn read_all(
        source: &mut RedisSource,
        memory: &MemoryGuard,
        database: u32,
        value_bytes_max: usize,
        mut take: impl FnMut(Vec<KeyImportJob>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        // Probe for command support with an empty key. An error reply would echo the key, and the
        // `redis` crate requires errors to be UTF-8.
        let probes =
            source.query_all([key_command("PEXPIRETIME", b""), memory_usage_command(b"")])?;
        let mut reader = Reader {
            source,
            database,
            value_bytes_max,
            has_absolute_times: matches!(probes[..], [Response::Int(_), _]),
            supports_memory_usage: matches!(probes[..], [_, Response::Int(_) | Response::Nil]),
            jobs: Vec::new(),
        };
        let mut cursor = 0_u64;
        let mut headroom = memory.check(reader.source)?;
        loop {
            let page_keys =
                (headroom.batch_bytes() / KEY_BYTES_MAX).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
            let mut scan = cmd("SCAN");
            let names;
            (cursor, names) = reader
                .source
                .query(scan.arg((cursor, "COUNT", page_keys)))?;
            let keys = reader.fetch_types(names)?;
            let keys = reader.fetch_sizes(keys)?;
            let mut rest = &keys[..];
            while !(rest.is_empty() && reader.jobs.is_empty()) {
                let batch;
                (batch, rest) = split_batch(rest, headroom.batch_bytes().min(BATCH_BYTES_MAX));
                headroom.check(batch.iter().map(|key| key.bytes).sum())?;
                reader.fetch_values(batch, READ_ATTEMPTS_MAX)?;
                take(std::mem::take(&mut reader.jobs))?;
                headroom = memory.check(reader.source)?;
            }
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    fn push_job(&mut self, name: &[u8], action: ImportAction) {
        self.jobs.push((to_text(name), action));
    }

    fn fetch_types(&mut self, names: Vec<Vec<u8>>) -> Result<Vec<SourceKey>, Failure> {
        let commands = names.iter().map(|name| key_command("TYPE", name));
        let responses = self.source.query_all(commands)?;
        let mut keys = Vec::new();
        for (name, response) in names.into_iter().zip(responses) {
            let type_name: String = self.source.parse(response)?;
            match TYPES.iter().find(|known| known.name == type_name) {
                _ if type_name == "none" => self.push_job(&name, ImportAction::Gone),
                _ if to_text(&name).len() > KEY_BYTES_MAX => {
                    let size = name.len();
                    let half = KEY_BYTES_MAX / 2 - 1;
                    let reason = format!(
                        "key too long: {size} bytes (limit {KEY_BYTES_MAX}, or {half} if it is \
                         not UTF-8 or starts with \\x)"
                    );
                    self.push_job(&name, ImportAction::Skip(reason));
                }
                None => self.push_job(
                    &name,
                    ImportAction::Skip(format!("unsupported type: {type_name}")),
                ),
                Some(type_reader) => keys.push(SourceKey {
                    name,
                    type_reader,
                    bytes: 0,
                }),
            }
        }
        Ok(keys)
    }

    /// Estimates the value sizes and skips oversized keys. Checks item counts first, because
    /// `MEMORY USAGE` visits every item.
    fn fetch_sizes(&mut self, keys: Vec<SourceKey>) -> Result<Vec<SourceKey>, Failure> {
        let commands = keys
            .iter()
            .map(|key| key_command(key.type_reader.length, &key.name));
        let responses = self.source.query_all(commands)?;
        let mut fitting = Vec::new();
        let mut counted = Vec::new();
        for (mut key, response) in keys.into_iter().zip(responses) {
            // Ignore an error reply, which means that the key's type has changed. Reading the value
            // will fail later for the same reason.
            let length = integer_reply(&response).unwrap_or(0);
            let checked = match key.type_reader.name {
                "string" => check_size("bytes", length, self.value_bytes_max),
                _ => check_size("items", length, Limits::default().items_max),
            };
            match checked {
                Err(reason) => self.push_job(&key.name, ImportAction::Skip(reason)),
                Ok(()) if key.type_reader.name == "string" => {
                    key.bytes = length + REPLY_OVERHEAD_BYTES;
                    fitting.push(key);
                }
                Ok(()) => counted.push((key, length)),
            }
        }
        let responses = if self.supports_memory_usage {
            let queries = counted
                .iter()
                .map(|(key, _)| memory_usage_command(&key.name));
            self.source.query_all(queries)?
        } else {
            Vec::new()
        };
        for (index, (mut key, items)) in counted.into_iter().enumerate() {
            let used = responses
                .get(index)
                .and_then(integer_reply)
                .unwrap_or(UNKNOWN_BYTES);
            key.bytes = used + items * REPLY_OVERHEAD_BYTES;
            let max = self.value_bytes_max;
            let overhead = items * ITEM_OVERHEAD_BYTES_MAX + UNKNOWN_BYTES;
            let bytes_min = used.saturating_sub(overhead) / 2;
            if bytes_min > max {
                let reason = format!("value too large: {used} bytes in memory (limit {max})");
                self.push_job(&key.name, ImportAction::Skip(reason));
            } else {
                fitting.push(key);
            }
        }
        Ok(fitting)
    }

    /// Reads each value between two reads of its expiry time, and repeats that if they differ. A
    /// transaction would be simpler, but Redis rejects it once its memory is full.
    fn fetch_values(&mut self, keys: &[SourceKey], attempts: u32) -> Result<(), Failure> {
        let (expiry, since_ms) = if self.has_absolute_times {
            ("PEXPIRETIME", 0)
        } else {
            ("PTTL", now_ms())
        };
        let mut responses = self.source.query_all(keys.iter().flat_map(|key| {
            let (name, arguments) = key.type_reader.read;
            let mut read = key_command(name, &key.name);
            read.arg(arguments);
            let expiry = key_command(expiry, &key.name);
            [expiry.clone(), read, expiry]
        }))?;
        // Check again, because a client may have set the first hash field TTL since the import
        // began.
        let database = self.source.databases()?.remove(&self.database);
        let checks_fields = database.is_some_and(|database| database.has_fields_with_expiries);
        for (key, [before, content, after]) in keys.iter().zip(responses.as_chunks_mut().0) {
            let before_ms: i64 = self.source.parse(std::mem::take(before))?;
            let after_ms: i64 = self.source.parse(std::mem::take(after))?;
            let has_counted_down = !self.has_absolute_times
                && after_ms >= 0
                && (0..=READ_MS_MAX).contains(&(before_ms - after_ms));
            let value = reply_elements(content).and_then(key.type_reader.build);
            let action = match value {
                _ if after_ms == -2 => ImportAction::Gone,
                Some(value) if before_ms == after_ms || has_counted_down => {
                    let expires_ms = u64::try_from(after_ms).ok().map(|ms| since_ms + ms);
                    self.choose_import_action(key, value, expires_ms, checks_fields)?
                }
                _ if attempts > 1 => {
                    self.fetch_values(std::slice::from_ref(key), attempts - 1)?;
                    continue;
                }
                _ => {
                    // Only a changed type is specific to this key, unlike a missing permission.
                    let is_wrong_type = |error: &ServerError| error.code() == "WRONGTYPE";
                    if !matches!(content, Response::ServerError(error) if is_wrong_type(error)) {
                        self.source.parse::<()>(std::mem::take(content))?;
                    }
                    ImportAction::Skip("key changed during the read".to_owned())
                }
            };
            self.push_job(&key.name, action);
        }
        Ok(())
    }

    /// Decides whether to store or skip a value. Checks its exact size, which may have grown since
    /// the estimate.
    fn choose_import_action(
        &mut self,
        key: &SourceKey,
        value: RedisValue,
        expires_ms: Option<u64>,
        checks_fields: bool,
    ) -> Result<ImportAction, Failure> {
        let bytes = value.bytes();
        let checked = check_size("items", value.items(), Limits::default().items_max)
            .and_then(|()| match value {
                RedisValue::List(_) => check_size("bytes", bytes, RedisValue::LIST_BYTES_MAX),
                _ => Ok(()),
            })
            .and_then(|()| check_size("bytes", bytes, self.value_bytes_max));
        if let Err(reason) = checked {
            return Ok(ImportAction::Skip(reason));
        }
        if let (RedisValue::Hash(fields), true) = (&value, checks_fields) {
            let mut command = key_command("HPTTL", &key.name);
            command.arg(("FIELDS", fields.len()));
            command.arg(fields.keys().map(|field| &field[..]).collect::<Vec<_>>());
            // -1 means that the field has no TTL, and -2 that it was just deleted.
            let ttls_ms: Vec<i64> = self.source.query(&command)?;
            if ttls_ms.iter().any(|ms| *ms >= 0) {
                let reason = "per-field TTLs are not supported";
                return Ok(ImportAction::Skip(reason.to_owned()));
            }
        }
        let value = TypedValue::Redis(value);
        Ok(ImportAction::Store(StoredCrdt { value, expires_ms }, bytes))
    }
}

/// Splits off the first keys whose values fit into `bytes_max`, and at least one.
fn split_batch(keys: &[SourceKey], bytes_max: usize) -> (&[SourceKey], &[SourceKey]) {
    let mut bytes = 0;
    let fitting = keys.iter().take_while(|key| {
        bytes += key.bytes;
        bytes <= bytes_max || bytes == key.bytes
    });
    keys.split_at(fitting.count())
}

pub(super) fn key_command(name: &str, key: &[u8]) -> Cmd {
    let mut command = cmd(name);
    command.arg(key);
    command
}

fn memory_usage_command(key: &[u8]) -> Cmd {
    let mut command = cmd("MEMORY");
    command.arg(("USAGE", key, "SAMPLES", 0));
    command
}

fn check_size(unit: &str, size: usize, max: usize) -> Result<(), String> {
    if size <= max {
        Ok(())
    } else {
        Err(format!("value too large: {size} {unit} (limit {max})"))
    }
}

fn integer_reply(response: &Response) -> Option<usize> {
    match response {
        Response::Int(number) => usize::try_from(*number).ok(),
        _ => None,
    }
}

/// Returns the strings in a bulk string or array reply, or `None` for an error reply.
fn reply_elements(response: &Response) -> Option<Vec<Bytes>> {
    let element = |response: &Response| match response {
        Response::BulkString(element) => Some(Bytes::copy_from_slice(element)),
        _ => None,
    };
    match response {
        Response::Array(all) => all.iter().map(element).collect(),
        one => Some(vec![element(one)?]),
    }
}

fn into_pairs(elements: Vec<Bytes>) -> impl Iterator<Item = (Bytes, Bytes)> {
    let mut elements = elements.into_iter();
    std::iter::from_fn(move || elements.next().zip(elements.next()))
}
