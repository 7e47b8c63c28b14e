//! Records which clients reach their limits, for the log and for `quorate status`.

use std::cmp::Reverse;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_protocol::Offender;

/// How long an offender is remembered, and the minimum time between its log lines.
const INTERVAL: Duration = Duration::from_secs(60);
/// Further offenders are ignored until an entry expires. This also bounds the log.
const ENTRIES_MAX: usize = 256;
/// The number of offenders in a status.
const REPORTED_MAX: usize = 16;

/// The clients that have recently reached a limit. Clones share their entries.
#[derive(Clone, Debug, Default)]
pub struct Offenders(Arc<Mutex<Vec<Entry>>>);

#[derive(Debug)]
struct Entry {
    offender: Offender,
    reported_at: Instant,
    logged_at: Instant,
}

/// All handles are equal, so that configurations with a handle compare by their settings.
impl PartialEq for Offenders {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Offenders {}

impl Offenders {
    /// Records that a client was rejected or delayed. `client` is a credential name or an address,
    /// and `limit` names the resource, such as "connections".
    pub fn report(&self, client: &str, limit: &'static str) {
        let now = Instant::now();
        let mut entries = self.entries(now);
        let is_same = |e: &Entry| e.offender.client == client && e.offender.limit == limit;
        let count = if let Some(index) = entries.iter().position(is_same) {
            let entry = &mut entries[index];
            entry.offender.count += 1;
            entry.reported_at = now;
            if now < entry.logged_at + INTERVAL {
                return;
            }
            entry.logged_at = now;
            entry.offender.count
        } else if entries.len() < ENTRIES_MAX {
            entries.push(Entry {
                offender: Offender {
                    client: client.to_owned(),
                    limit: limit.to_owned(),
                    count: 1,
                },
                reported_at: now,
                logged_at: now,
            });
            1
        } else {
            return;
        };
        drop(entries);
        tracing::warn!(client, limit, count, "client limit reached");
    }

    /// The offenders of the last minute, the most frequent first.
    #[must_use]
    pub fn recent(&self) -> Vec<Offender> {
        let mut entries = self.entries(Instant::now());
        entries.sort_by_key(|entry| Reverse(entry.offender.count));
        let first = entries.iter().take(REPORTED_MAX);
        first.map(|entry| entry.offender.clone()).collect()
    }

    /// The entries that have not expired.
    fn entries(&self, now: Instant) -> MutexGuard<'_, Vec<Entry>> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|entry| now < entry.reported_at + INTERVAL);
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offenders_are_ranked_bounded_and_forgotten() {
        let offenders = Offenders::default();
        for client in (0..1_000).chain([7]) {
            offenders.report(&client.to_string(), "connections");
        }
        let recent = offenders.recent();
        assert_eq!((&*recent[0].client, recent[0].count), ("7", 2));
        assert_eq!(recent.len(), REPORTED_MAX);
        assert_eq!(offenders.entries(Instant::now()).len(), ENTRIES_MAX);
        assert!(offenders.entries(Instant::now() + INTERVAL).is_empty());
    }
}
