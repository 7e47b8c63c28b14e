//! Scans a Redis database, and finds the keys that Quorate cannot store.
//!
//! Each step is one pipeline for all keys of a page. The first steps ask only for types and sizes,
//! so that a value that is much too large is not transferred.

use bytes::Bytes;
use quorate_backup::StoredCrdt;
use quorate_crdt::redis::to_text;
use quorate_crdt::{Limits, Value as TypedValue};
use quorate_protocol::KEY_BYTES_MAX;
use quorate_redis::{RedisValue, Score};
use redis::{Cmd, Value as Response, cmd};

use super::source::RedisSource;
use super::{ImportAction, KeyImportJob};
use crate::commands::import_lines::now_ms;
use crate::failure::Failure;

/// How many keys one `SCAN` should return.
const PAGE_KEYS: usize = 1_000;

/// The size of the values that are read together, in bytes. A larger value is read alone.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// The assumed value size in bytes, if the server does not report it.
const UNKNOWN_BYTES: usize = 64 << 10;

/// The server needs less memory for an item than this many bytes plus twice its size.
const ITEM_OVERHEAD_BYTES_MAX: usize = 256;

/// How to read a type of value.
struct RedisTypeReader {
    /// The response of `TYPE`.
    name: &'static str,
    /// The command that returns the number of items, or the bytes of a string.
    length: &'static str,
    /// The command that returns all of the value, and its arguments after the key.
    read: (&'static str, &'static [&'static str]),
    /// Converts the elements of that reply to a value.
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
        build: |elements| Some(RedisValue::Hash(pairs(elements).collect())),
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
            let members = pairs(elements).map(|(member, text)| Some((member, score(text)?)));
            members.collect::<Option<_>>().map(RedisValue::SortedSet)
        },
    },
];

/// A key that fits, as far as is known.
struct SourceKey {
    name: Vec<u8>,
    of_type: &'static RedisTypeReader,
    /// The approximate size of its value.
    bytes: usize,
}

/// Reads one database.
pub(super) struct Reader<'a> {
    source: &'a mut RedisSource,
    /// Its number.
    database: u32,
    value_bytes_max: usize,
    /// Redis 6 has no `PEXPIRETIME`, and reports only the remaining TTL.
    has_absolute_times: bool,
    /// Some hosted servers reject `MEMORY USAGE`.
    tells_memory: bool,
    /// The jobs that were not yet handed over.
    jobs: Vec<KeyImportJob>,
}

impl Reader<'_> {
    /// Passes all keys of the selected database to `take`, in batches.
    pub(super) fn read_all(
        source: &mut RedisSource,
        database: u32,
        value_bytes_max: usize,
        mut take: impl FnMut(Vec<KeyImportJob>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        // Try with an empty key. An error would repeat the key, and must be UTF-8 for the library.
        let tried = source.query_all([on_key("PEXPIRETIME", b""), memory_usage(b"")])?;
        let mut reader = Reader {
            source,
            database,
            value_bytes_max,
            has_absolute_times: matches!(tried[..], [Response::Int(_), _]),
            tells_memory: matches!(tried[..], [_, Response::Int(_) | Response::Nil]),
            jobs: Vec::new(),
        };
        let mut cursor = 0_u64;
        loop {
            let mut scan = cmd("SCAN");
            let names;
            (cursor, names) = reader
                .source
                .query(scan.arg((cursor, "COUNT", PAGE_KEYS)))?;
            let keys = reader.fetch_types(names)?;
            let keys = reader.fetch_sizes(keys)?;
            let mut rest = &keys[..];
            while !(rest.is_empty() && reader.jobs.is_empty()) {
                let mut bytes = 0;
                let fitting = rest.iter().take_while(|key| {
                    bytes += key.bytes;
                    bytes <= BATCH_BYTES_MAX || bytes == key.bytes
                });
                let batch;
                (batch, rest) = rest.split_at(fitting.count());
                reader.fetch_values(batch)?;
                take(std::mem::take(&mut reader.jobs))?;
            }
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    fn add(&mut self, name: &[u8], work: ImportAction) {
        self.jobs.push((to_text(name), work));
    }

    fn fetch_types(&mut self, names: Vec<Vec<u8>>) -> Result<Vec<SourceKey>, Failure> {
        let commands = names.iter().map(|name| on_key("TYPE", name));
        let responses = self.source.query_all(commands)?;
        let mut keys = Vec::new();
        for (name, response) in names.into_iter().zip(responses) {
            let named: String = self.source.parse(response)?;
            match TYPES.iter().find(|known| known.name == named) {
                _ if named == "none" => self.add(&name, ImportAction::Gone),
                _ if to_text(&name).len() > KEY_BYTES_MAX => {
                    let (size, half) = (name.len(), KEY_BYTES_MAX / 2 - 1);
                    let why = format!(
                        "key too long: {size} bytes (limit {KEY_BYTES_MAX}, or {half} if it is \
                         not UTF-8 or starts with \\x)"
                    );
                    self.add(&name, ImportAction::Skip(why));
                }
                None => self.add(
                    &name,
                    ImportAction::Skip(format!("unsupported type: {named}")),
                ),
                Some(of_type) => keys.push(SourceKey {
                    name,
                    of_type,
                    bytes: 0,
                }),
            }
        }
        Ok(keys)
    }

    /// Counts items before it asks for bytes, because the server visits each item for that.
    fn fetch_sizes(&mut self, keys: Vec<SourceKey>) -> Result<Vec<SourceKey>, Failure> {
        let commands = keys.iter().map(|key| on_key(key.of_type.length, &key.name));
        let responses = self.source.query_all(commands)?;
        let (mut fitting, mut counted) = (Vec::new(), Vec::new());
        for (mut key, response) in keys.into_iter().zip(responses) {
            // If the type has changed, reading the value will fail, too.
            let length = number(&response).unwrap_or(0);
            let checked = match key.of_type.name {
                "string" => check("bytes", length, self.value_bytes_max),
                _ => check("items", length, Limits::default().items_max),
            };
            match checked {
                Err(why) => self.add(&key.name, ImportAction::Skip(why)),
                Ok(()) if key.of_type.name == "string" => {
                    key.bytes = length;
                    fitting.push(key);
                }
                Ok(()) => counted.push((key, length)),
            }
        }
        let queries = counted.iter().filter(|_| self.tells_memory);
        let queries = queries.map(|(key, _)| memory_usage(&key.name));
        let responses = self.source.query_all(queries)?;
        for (at, (mut key, items)) in counted.into_iter().enumerate() {
            key.bytes = responses.get(at).and_then(number).unwrap_or(UNKNOWN_BYTES);
            let (used, max) = (key.bytes, self.value_bytes_max);
            let overhead = items * ITEM_OVERHEAD_BYTES_MAX + UNKNOWN_BYTES;
            let bytes_min = used.saturating_sub(overhead) / 2;
            if bytes_min > max {
                let why = format!("value too large: {used} bytes in memory (limit {max})");
                self.add(&key.name, ImportAction::Skip(why));
            } else {
                fitting.push(key);
            }
        }
        Ok(fitting)
    }

    /// Reads each value in one transaction with its expiry time.
    fn fetch_values(&mut self, keys: &[SourceKey]) -> Result<(), Failure> {
        let (expiry, since_ms) = if self.has_absolute_times {
            ("PEXPIRETIME", 0)
        } else {
            ("PTTL", now_ms())
        };
        let mut responses = self.source.query_all(keys.iter().flat_map(|key| {
            let (name, arguments) = key.of_type.read;
            let mut read = on_key(name, &key.name);
            read.arg(arguments);
            [cmd("MULTI"), read, on_key(expiry, &key.name), cmd("EXEC")]
        }))?;
        // Clients may have given the first field an expiry time since the import began.
        let database = self.source.databases()?.remove(&self.database);
        let checks_fields = database.is_some_and(|database| database.has_fields_with_expiries);
        for (key, responses) in keys.iter().zip(responses.chunks_mut(4)) {
            for queued in &mut responses[..3] {
                self.source.parse::<()>(std::mem::take(queued))?;
            }
            let results = responses[3].as_sequence().unwrap_or_default();
            let work = match results {
                [_, Response::Int(-2)] => ImportAction::Gone,
                [content, Response::Int(ms)] => match elements(content).and_then(key.of_type.build)
                {
                    Some(value) => {
                        let expires_ms = u64::try_from(*ms).ok().map(|ms| since_ms + ms);
                        self.work_for(key, value, expires_ms, checks_fields)?
                    }
                    None => ImportAction::Skip("key type changed during the read".to_owned()),
                },
                _ => ImportAction::Skip("source returned no value".to_owned()),
            };
            self.add(&key.name, work);
        }
        Ok(())
    }

    /// Checks the exact size of a value, which may also have grown since it was measured.
    fn work_for(
        &mut self,
        key: &SourceKey,
        value: RedisValue,
        expires_ms: Option<u64>,
        checks_fields: bool,
    ) -> Result<ImportAction, Failure> {
        let bytes = value.bytes();
        let checked = check("items", value.items(), Limits::default().items_max)
            .and_then(|()| match value {
                RedisValue::List(_) => check("bytes", bytes, RedisValue::LIST_BYTES_MAX),
                _ => Ok(()),
            })
            .and_then(|()| check("bytes", bytes, self.value_bytes_max));
        if let Err(why) = checked {
            return Ok(ImportAction::Skip(why));
        }
        if let (RedisValue::Hash(fields), true) = (&value, checks_fields) {
            let mut ask = on_key("HPTTL", &key.name);
            ask.arg(("FIELDS", fields.len()));
            ask.arg(Vec::from_iter(fields.keys().map(|field| &field[..])));
            // -1 stands for a field without an expiry time, and -2 for one that was just deleted.
            let left_ms: Vec<i64> = self.source.query(&ask)?;
            if left_ms.iter().any(|ms| *ms >= 0) {
                let why = "per-field TTLs are not supported";
                return Ok(ImportAction::Skip(why.to_owned()));
            }
        }
        let value = TypedValue::Redis(value);
        Ok(ImportAction::Store(StoredCrdt { value, expires_ms }, bytes))
    }
}

pub(super) fn on_key(name: &str, key: &[u8]) -> Cmd {
    let mut command = cmd(name);
    command.arg(key);
    command
}

fn memory_usage(key: &[u8]) -> Cmd {
    let mut command = cmd("MEMORY");
    command.arg(("USAGE", key, "SAMPLES", 0));
    command
}

fn check(unit: &str, size: usize, max: usize) -> Result<(), String> {
    if size <= max {
        Ok(())
    } else {
        Err(format!("value too large: {size} {unit} (limit {max})"))
    }
}

fn number(response: &Response) -> Option<usize> {
    match response {
        Response::Int(number) => usize::try_from(*number).ok(),
        _ => None,
    }
}

/// The text, or the texts of a list. `None` for an error.
fn elements(response: &Response) -> Option<Vec<Bytes>> {
    let element = |response: &Response| match response {
        Response::BulkString(element) => Some(Bytes::copy_from_slice(element)),
        _ => None,
    };
    match response {
        Response::Array(all) => all.iter().map(element).collect(),
        one => Some(vec![element(one)?]),
    }
}

fn pairs(elements: Vec<Bytes>) -> impl Iterator<Item = (Bytes, Bytes)> {
    let mut elements = elements.into_iter();
    std::iter::from_fn(move || elements.next().zip(elements.next()))
}
