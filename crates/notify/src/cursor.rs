//! Conflation: the position of one client in the changes of a watched key or prefix.
//!
//! There is no per-client queue. A client receives the latest state of each key that has changed
//! since its last call, so a slow client skips intermediate states and its memory use is bounded by
//! the number of keys.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use crate::target::Target;
use crate::watcher::{Snapshot, Watcher};

/// The memory overhead per delivered key, excluding its name, in bytes.
const SHOWN_KEY_BYTES: usize = 64;

/// An event delivered to a watch client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The state of a key. `None` if it has no value.
    Key(Arc<str>, Option<Arc<Snapshot>>),
    /// The initial snapshot is complete: the preceding events were the values present when the
    /// watch began. Sent once.
    Ready,
}

#[derive(Debug)]
enum CursorPhase {
    /// Waiting until the watcher reflects all changes made before this time.
    Waiting(Duration),
    /// Delivering the current values in key order. Holds the last key delivered.
    Snapshot(Option<Arc<str>>),
    Changes,
}

/// The position of one client in the changes of a [`Watcher`].
#[derive(Debug)]
pub struct Cursor {
    stage: CursorPhase,
    /// The version of the latest change that the cursor has consumed.
    version: u64,
    /// The keys whose values the client has, with their versions.
    shown: BTreeMap<Arc<str>, u64>,
    /// The total length of the keys in `shown`. A slow client retains them after the watcher has
    /// forgotten them.
    name_bytes: usize,
    /// Deleted keys that the watcher evicted before the client was notified of their deletion.
    gone: Vec<Arc<str>>,
    /// The value of [`Watcher::forgotten`] when `gone` was last filled.
    forgotten: u64,
}

impl Cursor {
    /// Adds a client to a watcher. The client's initial values come from a resync that starts after
    /// `now`.
    pub fn new(watcher: &mut Watcher, now: Duration) -> Cursor {
        watcher.check_soon(now);
        Cursor::since(now)
    }

    /// A cursor whose first values include all changes before `time`.
    pub(crate) fn since(time: Duration) -> Cursor {
        Cursor {
            stage: CursorPhase::Waiting(time),
            version: 0,
            shown: BTreeMap::new(),
            name_bytes: 0,
            gone: Vec::new(),
            forgotten: 0,
        }
    }

    /// Returns the memory used to track the delivered keys, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.shown.len() * SHOWN_KEY_BYTES + self.name_bytes
    }

    /// Returns the next event, or `None` if none is available yet.
    pub fn next(&mut self, watcher: &Watcher) -> Option<Event> {
        loop {
            let key = match &self.stage {
                CursorPhase::Waiting(began) if watcher.synced_until(None) < Some(*began) => {
                    return None;
                }
                CursorPhase::Waiting(_) => {
                    self.stage = CursorPhase::Snapshot(None);
                    self.version = watcher.version;
                    match &watcher.target {
                        Target::Key(key) if watcher.get(key).is_none() => {
                            return Some(Event::Key(key.as_str().into(), None));
                        }
                        _ => continue,
                    }
                }
                CursorPhase::Snapshot(last) => {
                    let from = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                    let mut rest = watcher.keys.range::<str, _>((from, Bound::Unbounded));
                    let Some((key, _)) = rest.next() else {
                        self.stage = CursorPhase::Changes;
                        return Some(Event::Ready);
                    };
                    self.stage = CursorPhase::Snapshot(Some(Arc::clone(key)));
                    Arc::clone(key)
                }
                CursorPhase::Changes => self.next_changed(watcher)?,
            };
            let known = watcher.keys.get(&key);
            let found = known.and_then(|known| Some((known.content.clone()?, known.version)));
            let version = found.as_ref().map(|(_, version)| *version);
            let before = match version {
                Some(version) => self.shown.insert(key.clone(), version),
                None => self.shown.remove(&key),
            };
            self.name_bytes += version.map_or(0, |_| key.len());
            self.name_bytes -= before.map_or(0, |_| key.len());
            if version != before {
                return Some(Event::Key(key, found.map(|(content, _)| content)));
            }
        }
    }

    fn next_changed(&mut self, watcher: &Watcher) -> Option<Arc<str>> {
        if watcher.forgotten > self.version.max(self.forgotten) {
            self.forgotten = watcher.forgotten;
            self.gone = self
                .shown
                .keys()
                .filter(|key| watcher.get(key).is_none())
                .cloned()
                .collect();
        }
        self.gone.pop().or_else(|| {
            let (version, key) = watcher.changes.range(self.version + 1..).next()?;
            self.version = *version;
            Some(Arc::clone(key))
        })
    }
}
