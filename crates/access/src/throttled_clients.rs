//! Records which clients reach their limits, for the log and for `quorate status`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_protocol::ThrottledClient;

/// How long a client is remembered, and the minimum time between its log lines.
const INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of entries per [`ClientClass`]. Additional clients are ignored, which also
/// bounds the log volume.
const ENTRIES_MAX: usize = 64;
/// How often expired entries are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of throttled clients in a status report.
const REPORTED_MAX: usize = 16;

/// The clients that have recently reached a limit. Clones share their entries.
#[derive(Clone, Debug, Default)]
pub struct ThrottledClients(Arc<Mutex<ThrottledClientTable>>);

/// A category of throttled clients: whether they are identified by IP address, and the name of the
/// limit they reached. Tracking classes separately keeps anonymous clients from displacing
/// credentials.
type ClientClass = (bool, &'static str);

#[derive(Debug, Default)]
struct ThrottledClientTable {
    classes: BTreeMap<ClientClass, BTreeMap<String, Entry>>,
    swept_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    offender: ThrottledClient,
    reported_at: Instant,
    logged_at: Instant,
}

/// All handles are equal, so that configurations with a handle compare by their settings.
impl PartialEq for ThrottledClients {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ThrottledClients {}

impl ThrottledClients {
    /// Records that a client was rejected or delayed. `client` is a credential name or an address,
    /// and `limit` names the resource, such as "connections".
    pub fn record_limit_hit(&self, client: &str, limit: &'static str) {
        let now = Instant::now();
        let class = (client.parse::<IpAddr>().is_ok(), limit);
        let mut table = self.lock_table(now);
        let entries = table.classes.entry(class).or_default();
        let count = if let Some(entry) = entries.get_mut(client) {
            entry.offender.count += 1;
            entry.reported_at = now;
            if now < entry.logged_at + INTERVAL {
                return;
            }
            entry.logged_at = now;
            entry.offender.count
        } else if entries.len() < ENTRIES_MAX {
            let entry = Entry {
                offender: ThrottledClient {
                    client: client.to_owned(),
                    limit: limit.to_owned(),
                    count: 1,
                },
                reported_at: now,
                logged_at: now,
            };
            entries.insert(client.to_owned(), entry);
            1
        } else {
            return;
        };
        drop(table);
        tracing::warn!(client, limit, count, "client limit reached");
    }

    /// Returns the clients throttled in the last minute: credentials before addresses, most
    /// frequent first.
    #[must_use]
    pub fn recent(&self) -> Vec<ThrottledClient> {
        let table = self.lock_table(Instant::now());
        let mut all = Vec::new();
        for ((is_address, _), entries) in &table.classes {
            all.extend(entries.values().map(|entry| (*is_address, &entry.offender)));
        }
        all.sort_by_key(|&(is_address, offender)| (is_address, Reverse(offender.count)));
        all.into_iter()
            .take(REPORTED_MAX)
            .map(|(_, offender)| offender.clone())
            .collect()
    }

    /// Locks the table, first removing expired entries if a sweep is due.
    fn lock_table(&self, now: Instant) -> MutexGuard<'_, ThrottledClientTable> {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if table.swept_at.is_none_or(|at| now >= at + SWEEP_INTERVAL) {
            table.swept_at = Some(now);
            for entries in table.classes.values_mut() {
                entries.retain(|_, entry| now < entry.reported_at + INTERVAL);
            }
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offenders_are_ranked_bounded_and_forgotten() {
        let throttled_clients = ThrottledClients::default();
        for host in (0..=255).cycle().take(1_000) {
            throttled_clients.record_limit_hit(&format!("10.0.0.{host}"), "connections");
        }
        for client in (0..1_000).chain([7]) {
            throttled_clients.record_limit_hit(&client.to_string(), "connections");
        }
        let recent = throttled_clients.recent();
        assert_eq!((&*recent[0].client, recent[0].count), ("7", 2));
        assert_eq!(recent.len(), REPORTED_MAX);
        let addresses = |at| throttled_clients.lock_table(at).classes[&(true, "connections")].len();
        assert_eq!(addresses(Instant::now()), ENTRIES_MAX);
        assert_eq!(addresses(Instant::now() + INTERVAL), 0);
    }
}
