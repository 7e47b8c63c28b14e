//! Conflation: the position of one client in the changes of a watched key or prefix.
//!
//! A client has no queue. It gets the latest state of each key that has changed since it last
//! asked. So a slow client skips states, and its memory is bounded by the number of keys.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use crate::target::Target;
use crate::watcher::{Snapshot, Watcher};

/// The memory for a key that the client has got, without its name, in bytes.
const SHOWN_KEY_BYTES: usize = 64;

/// An event delivered to a watch client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The state of a key. `None` if it has no value.
    Key(Arc<str>, Option<Arc<Snapshot>>),
    /// The events so far are the values that were present when the watch began. It comes once.
    Ready,
}

#[derive(Debug)]
enum CursorPhase {
    /// The client waits until the watcher shows all changes before this time.
    Waiting(Duration),
    /// The client gets the present values in the order of their keys. This was the last one.
    Snapshot(Option<Arc<str>>),
    Changes,
}

/// The position of one client in the changes of a [`Watcher`].
#[derive(Debug)]
pub struct Cursor {
    stage: CursorPhase,
    /// The latest change that the cursor has passed.
    version: u64,
    /// The keys whose values the client has, with their versions.
    shown: BTreeMap<Arc<str>, u64>,
    /// The length of their names. A slow client keeps them after the watcher has forgotten them.
    name_bytes: usize,
    /// Keys that the watcher forgot before the client learned of their deletes.
    gone: Vec<Arc<str>>,
    /// [`Watcher::forgotten`] when `gone` was last filled.
    forgotten: u64,
}

impl Cursor {
    /// Adds a client to a watcher. Its first values come from a check that begins after now.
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

    /// The memory for the keys whose values the client has, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.shown.len() * SHOWN_KEY_BYTES + self.name_bytes
    }

    /// The next event, if there is one now.
    pub fn next(&mut self, watcher: &Watcher) -> Option<Event> {
        loop {
            let key = match &self.stage {
                CursorPhase::Waiting(began) if watcher.current_at(None) < Some(*began) => {
                    return None;
                }
                CursorPhase::Waiting(_) => {
                    (self.stage, self.version) = (CursorPhase::Snapshot(None), watcher.version);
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
            let gone = self.shown.keys().filter(|key| watcher.get(key).is_none());
            self.gone = gone.cloned().collect();
        }
        self.gone.pop().or_else(|| {
            let (version, key) = watcher.changes.range(self.version + 1..).next()?;
            self.version = *version;
            Some(Arc::clone(key))
        })
    }
}
