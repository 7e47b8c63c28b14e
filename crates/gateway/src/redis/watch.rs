//! `WATCH`: remembers the versions of keys, which `EXEC` then makes the condition of its write.
//!
//! Only the connection knows them, so nodes keep no state for a watch.
//!
//! A version has two parts. The context covers what clients see. The version vector also covers
//! tombstones, so the replica detects a value that came and went.
//!
//! All commands of the client on the watched hash tag run as optimistic transactions, and compare
//! the contexts, too.
//! *Invariant:* if `EXEC` succeeds, the client has seen only the watched version of each key.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_protocol::{Answer, KeyAnswer, Refusal, WRITE_KEYS_MAX};
use quorate_redis::{ARGUMENT_BYTES, Changes, Error, KeyCommand, Reply, hash_tag_of, shown};
use tokio::time::Instant;

use super::budget::Memory;
use super::errors::error_of;
use super::read_set::{AHEAD_MAX, ReadSet, Stop, USE_ONE_HASH_TAG};
use super::store::{Caller, Snapshot, decoded};

/// What a connection watches.
#[derive(Clone)]
pub(super) struct Watch {
    pub(super) database: u16,
    pub(super) hash_tag: Bytes,
    /// For each key, a digest of its context.
    contexts: BTreeMap<Bytes, u64>,
    /// For each key, its version vector.
    vectors: BTreeMap<Bytes, Bytes>,
    /// When the first `WATCH` began.
    since: Instant,
    /// Whether a transaction has found another version of a key.
    has_changed: Arc<AtomicBool>,
    /// Whether a `WATCH` has failed. Some clients go on with `MULTI`, and would take the
    /// transaction for a success.
    pub(super) has_failed: bool,
}

fn digest_of(snapshot: &Snapshot) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(&snapshot.context);
    hasher.finish()
}

/// Sends one command for each key to the first replica. The commands only read.
async fn ask(
    caller: &Arc<Caller>,
    commands: Vec<(&Bytes, KeyCommand)>,
    memory: &Memory,
) -> Result<Answer, Error> {
    let store = caller.enter().await?;
    let keys = commands
        .iter()
        .map(|(key, one)| store.key_write(key, [one]));
    let keys = keys.collect::<Result<_, _>>()?;
    store.read_together(keys, None, memory).await
}

/// Reads the version vectors of these keys.
async fn read_vectors(
    caller: &Arc<Caller>,
    keys: &BTreeSet<&Bytes>,
    memory: &Memory,
) -> Result<Vec<Bytes>, Error> {
    let commands = keys
        .iter()
        .map(|key| (*key, KeyCommand::version()))
        .collect();
    let vector_in = |answer: KeyAnswer| {
        if let KeyAnswer::Replies(replies) = &answer
            && let [Reply::Bulk(vector)] = &decoded(replies)?[..]
        {
            return Ok(Bytes::copy_from_slice(vector));
        }
        Err(error_of(answer.into(), false))
    };
    match ask(caller, commands, memory).await? {
        Answer::Keys(answers) => answers.into_iter().map(vector_in).collect(),
        // The bucket is created with the first write.
        Answer::Refused(Refusal::NotFound(_)) => Ok(vec![Bytes::new(); keys.len()]),
        // The certificate of this gateway may only read. The contexts protect what it reads.
        Answer::Refused(Refusal::NotAllowed(_)) => Ok(Vec::new()),
        other => Err(error_of(other, false)),
    }
}

impl Watch {
    /// A watch for the hash tag of this key, still without keys.
    pub(super) fn new(database: u16, key: &[u8]) -> Watch {
        Watch {
            database,
            hash_tag: Bytes::copy_from_slice(hash_tag_of(key)),
            contexts: BTreeMap::new(),
            vectors: BTreeMap::new(),
            since: Instant::now(),
            has_changed: Arc::default(),
            has_failed: false,
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.contexts.keys()
    }

    /// Its memory, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let strings = self
            .keys()
            .chain(self.vectors.keys())
            .chain(self.vectors.values());
        self.hash_tag.len()
            + strings
                .map(|string| ARGUMENT_BYTES + string.len())
                .sum::<usize>()
    }

    /// For each key, the command that refuses a write if the version vector has grown.
    pub(super) fn conditions(&self) -> Vec<(&Bytes, KeyCommand)> {
        let age_ms = self.since.elapsed().as_millis() as u64;
        let vectors = self.vectors.iter();
        vectors
            .map(|(key, vector)| (key, KeyCommand::if_version(vector.clone(), age_ms)))
            .collect()
    }

    /// Asks the first replica whether the [conditions](Watch::conditions) hold, and notes a change.
    pub(super) async fn check_versions(&self, caller: &Arc<Caller>, memory: &Memory) {
        let answer = ask(caller, self.conditions(), memory).await;
        let differs = matches!(answer, Ok(Answer::Refused(Refusal::ConditionFailed(_))));
        self.has_changed.fetch_or(differs, Ordering::Relaxed);
    }

    /// Whether the watched keys have this hash tag, in the database of the caller.
    pub(super) fn covers(&self, caller: &Caller, hash_tag: &[u8]) -> bool {
        caller.database == self.database && self.hash_tag == hash_tag
    }

    /// Compares the snapshots of watched keys with their versions. Returns whether any comparison
    /// so far has found a change.
    pub(super) fn notice_changes(&self, read_set: &ReadSet<'_>) -> bool {
        // A transaction may have changed a snapshot.
        let differs = |(key, snapshot): (&Bytes, &Snapshot)| {
            self.contexts.get(key).is_some_and(|digest| {
                *digest != digest_of(snapshot) || *snapshot.draft.changes() != Changes::default()
            })
        };
        let differs = read_set.database() == self.database && read_set.all().any(differs);
        self.has_changed.fetch_or(differs, Ordering::Relaxed) || differs
    }

    /// Reads the versions of further keys. A key that is watched already keeps its version.
    ///
    /// # Errors
    /// If a key has another hash tag, or cannot be read. The caller must set `has_failed`.
    pub(super) async fn add(
        &mut self,
        caller: &Arc<Caller>,
        keys: &[Bytes],
        memory: &Memory,
    ) -> Result<(), Error> {
        if self.contexts.len() + keys.len() > WRITE_KEYS_MAX {
            let why = format!("a connection can watch at most {WRITE_KEYS_MAX} keys");
            return Err(Error::TooLarge(why.into()));
        }
        if let Some(key) = keys
            .iter()
            .find(|key| !self.covers(caller, hash_tag_of(key)))
        {
            let why = format!(
                "WATCH works for the keys of one hash tag in one database, and '{}' is not stored \
                 with '{}'. {USE_ONE_HASH_TAG}",
                shown(key),
                shown(&self.hash_tag)
            );
            return Err(Error::Unsupported(why.into()));
        }
        for _ in 1..keys.len() {
            caller.wait_for_quota().await;
        }
        let distinct = BTreeSet::from_iter(keys);
        let vectors = read_vectors(caller, &distinct, memory).await?;
        for (key, vector) in distinct.into_iter().zip(vectors) {
            self.vectors
                .entry(Bytes::copy_from_slice(key))
                .or_insert(vector);
        }
        for some in keys.chunks(AHEAD_MAX) {
            let mut read_set = ReadSet::new(caller, memory, None, false);
            let read = read_set.read_all(&Vec::from_iter(some)).await;
            read.map_err(|Stop(error)| error)?;
            for (key, snapshot) in read_set.all() {
                // The key may be a part of a large buffer.
                let key = Bytes::copy_from_slice(key);
                self.contexts.entry(key).or_insert(digest_of(snapshot));
            }
        }
        Ok(())
    }
}
