//! `WATCH`: remembers the versions of keys, which `EXEC` then makes the condition of its write.
//!
//! Only the connection knows them, so nodes keep no state for a watch.
//!
//! A key has its old version again if another client adds an element and removes it. The watching
//! client may have seen this element. So all its commands on the watched tag run as jobs, and each
//! of them compares the versions, too. *Invariant:* if `EXEC` succeeds, the client has seen only
//! the watched version of each key.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_protocol::WRITE_KEYS_MAX;
use quorate_redis::{Changes, Error, WORD_BYTES, shown, tag_of};

use super::budget::Memory;
use super::copies::{AHEAD_MAX, Copies, Stop, USE_ONE_TAG};
use super::store::{Caller, Snapshot};

/// What a connection watches.
#[derive(Clone)]
pub(super) struct Watch {
    pub(super) database: u16,
    pub(super) tag: Bytes,
    /// For each key, a digest of its context.
    versions: BTreeMap<Bytes, u64>,
    /// Whether a job has found another version of a key.
    has_changed: Arc<AtomicBool>,
    /// Whether a `WATCH` has failed. Some clients go on with `MULTI`, and would take the
    /// transaction for a success.
    pub(super) has_failed: bool,
}

fn version_of(copy: &Snapshot) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(&copy.context);
    hasher.finish()
}

impl Watch {
    /// A watch for the tag of this key, still without keys.
    pub(super) fn new(database: u16, key: &[u8]) -> Watch {
        Watch {
            database,
            tag: Bytes::copy_from_slice(tag_of(key)),
            versions: BTreeMap::new(),
            has_changed: Arc::default(),
            has_failed: false,
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.versions.keys()
    }

    /// Its memory, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.tag.len() + self.keys().map(|key| WORD_BYTES + key.len()).sum::<usize>()
    }

    /// Whether the watched keys have this tag, in the database of the caller.
    pub(super) fn covers(&self, caller: &Caller, tag: &[u8]) -> bool {
        caller.database == self.database && self.tag == tag
    }

    /// Compares the copies of watched keys with their versions. Returns whether any comparison so
    /// far has found a change.
    pub(super) fn notice_changes(&self, copies: &Copies<'_>) -> bool {
        // A job may have changed a copy.
        let differs = |(key, copy): (&Bytes, &Snapshot)| {
            self.versions.get(key).is_some_and(|version| {
                *version != version_of(copy) || *copy.draft.changes() != Changes::default()
            })
        };
        let differs = copies.database() == self.database && copies.all().any(differs);
        self.has_changed.fetch_or(differs, Ordering::Relaxed) || differs
    }

    /// Reads the versions of further keys. A key that is watched already keeps its version.
    ///
    /// # Errors
    /// If a key has another tag, or cannot be read. The caller must set `has_failed`.
    pub(super) async fn add(
        &mut self,
        caller: &Arc<Caller>,
        keys: &[Bytes],
        memory: &Memory,
    ) -> Result<(), Error> {
        if self.versions.len() + keys.len() > WRITE_KEYS_MAX {
            let why = format!("a connection can watch at most {WRITE_KEYS_MAX} keys");
            return Err(Error::TooLarge(why.into()));
        }
        if let Some(key) = keys.iter().find(|key| !self.covers(caller, tag_of(key))) {
            let why = format!(
                "WATCH works for the keys of one tag in one database, and '{}' is not stored with \
                 '{}'. {USE_ONE_TAG}",
                shown(key),
                shown(&self.tag)
            );
            return Err(Error::Unsupported(why.into()));
        }
        for _ in 1..keys.len() {
            caller.wait_for_quota().await;
        }
        for some in keys.chunks(AHEAD_MAX) {
            let mut copies = Copies::new(caller, memory, None, false);
            let read = copies.read_all(&Vec::from_iter(some)).await;
            read.map_err(|Stop(error)| error)?;
            for (key, copy) in copies.all() {
                // The key may be a part of a large buffer.
                let key = Bytes::copy_from_slice(key);
                self.versions.entry(key).or_insert(version_of(copy));
            }
        }
        Ok(())
    }
}
