//! The versions of the keys under `WATCH`, and the write conditions that follow from them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_redis::{ARGUMENT_BYTES, KeyCommand, hash_tag_of};
use tokio::time::Instant;

/// A connection's watched keys.
#[derive(Clone)]
pub(crate) struct Watch {
    pub(crate) database: u16,
    pub(crate) hash_tag: Bytes,
    /// For each key, a digest of its causal context.
    contexts: BTreeMap<Bytes, u64>,
    /// For each key, its version vector.
    vectors: BTreeMap<Bytes, Bytes>,
    /// The generation of the bucket before the first version was read.
    pub(crate) generation: u32,
    /// When the first `WATCH` began.
    since: Instant,
    /// Whether a transaction has seen a different version of a watched key.
    has_changed: Arc<AtomicBool>,
    /// Whether a `WATCH` has failed. This is remembered because some clients ignore the error,
    /// continue with `MULTI`, and would treat the transaction as successful.
    pub(crate) has_failed: bool,
}

fn context_digest(context: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(context);
    hasher.finish()
}

impl Watch {
    /// Creates an empty watch for the hash tag of `key`.
    pub(crate) fn new(database: u16, key: &[u8]) -> Watch {
        Watch {
            database,
            hash_tag: Bytes::copy_from_slice(hash_tag_of(key)),
            contexts: BTreeMap::new(),
            vectors: BTreeMap::new(),
            generation: 0,
            since: Instant::now(),
            has_changed: Arc::default(),
            has_failed: false,
        }
    }

    pub(crate) fn keys(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.contexts.keys()
    }

    /// Returns the memory used by the watch, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let strings = self
            .keys()
            .chain(self.vectors.keys())
            .chain(self.vectors.values());
        self.hash_tag.len()
            + strings
                .map(|string| ARGUMENT_BYTES + string.len())
                .sum::<usize>()
    }

    /// Returns one condition per key, which rejects a write if the key's version vector has
    /// advanced or the database was flushed.
    pub(crate) fn conditions(&self) -> Vec<(&Bytes, KeyCommand)> {
        let age_ms = self.since.elapsed().as_millis() as u64;
        self.vectors
            .iter()
            .map(|(key, vector)| {
                (
                    key,
                    KeyCommand::if_version(vector.clone(), age_ms, self.generation),
                )
            })
            .collect()
    }

    /// Whether the watched keys have this hash tag, in this database.
    pub(crate) fn covers(&self, database: u16, hash_tag: &[u8]) -> bool {
        database == self.database && self.hash_tag == hash_tag
    }

    /// Whether a key was watched with this context. `None` if it is not watched.
    pub(crate) fn has_context(&self, key: &Bytes, context: &[u8]) -> Option<bool> {
        Some(*self.contexts.get(key)? == context_digest(context))
    }

    /// Records a key's context, unless one is already recorded.
    pub(crate) fn add_context(&mut self, key: &[u8], context: &[u8]) {
        // Copy the key, because it may pin a large receive buffer.
        let key = Bytes::copy_from_slice(key);
        self.contexts.entry(key).or_insert(context_digest(context));
    }

    /// Records a key's version vector, unless one is already recorded.
    pub(crate) fn add_vector(&mut self, key: &[u8], vector: Bytes) {
        let key = Bytes::copy_from_slice(key);
        self.vectors.entry(key).or_insert(vector);
    }

    /// Records the result of a comparison. Returns whether any comparison has found a change.
    pub(crate) fn record_comparison(&self, differs: bool) -> bool {
        self.has_changed.fetch_or(differs, Ordering::Relaxed) || differs
    }
}
