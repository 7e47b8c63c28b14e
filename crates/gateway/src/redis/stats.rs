//! Statistics of the Redis frontend, for metrics, `INFO` and `quorate status`.
//!
//! Many libraries hide errors from their application, so these numbers are often the only sign that
//! a command is rejected.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_redis::{Error, Reply};

use crate::shared::connections::ConnectionStats;

/// Logged errors are truncated to this many characters, because clients control parts of them.
const LOGGED_CHARS_MAX: usize = 300;

/// The outcome of a Redis command.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// The command succeeded.
    Ok,
    /// A client error, such as invalid syntax or a key of the wrong type. Redis would also return
    /// an error.
    Invalid,
    /// Quorate does not support the command.
    Unsupported,
    /// The token is missing or wrong, or lacks a role.
    Denied,
    /// The command exceeded a size, work, memory or disk space limit.
    OverLimit,
    /// Too few replicas were reachable, or it is unknown whether a write was stored.
    Unavailable,
}

impl Outcome {
    /// All outcomes, in the order of their declaration.
    pub const ALL: [Outcome; 6] = [
        Outcome::Ok,
        Outcome::Invalid,
        Outcome::Unsupported,
        Outcome::Denied,
        Outcome::OverLimit,
        Outcome::Unavailable,
    ];

    /// Returns the label used in metrics, logs and the status.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::Invalid => "invalid",
            Outcome::Unsupported => "unsupported",
            Outcome::Denied => "denied",
            Outcome::OverLimit => "over_limit",
            Outcome::Unavailable => "unavailable",
        }
    }

    /// Whether a valid command was refused or failed. Such outcomes are reported to operators.
    #[must_use]
    pub fn is_rejection(self) -> bool {
        !matches!(self, Outcome::Ok | Outcome::Invalid)
    }

    /// Reclassifies a denied `PING`. Load balancers send one without a token every second, which
    /// must not look like a rejection.
    fn reclassify_ping(self, name: &str) -> Outcome {
        match (self, name) {
            (Outcome::Denied, "ping") => Outcome::Invalid,
            _ => self,
        }
    }
}

/// Classifies an error for the statistics.
pub(crate) fn classify_error(error: &Error) -> Outcome {
    match error {
        Error::Invalid(_) | Error::WrongType | Error::Other(_) => Outcome::Invalid,
        Error::Unsupported(_) | Error::CrossSlot(_) => Outcome::Unsupported,
        Error::NoAuth(_) | Error::WrongPass(_) | Error::NoPermission(_) => Outcome::Denied,
        Error::TooLarge(_) | Error::OverBudget | Error::OutOfMemory(_) => Outcome::OverLimit,
        Error::Loading(_)
        | Error::NoReplicas(_)
        | Error::Unavailable(_)
        | Error::Unconfirmed(_) => Outcome::Unavailable,
    }
}

/// The number of commands with a given name and outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CommandCount {
    /// The command name in lower case, or `unknown`.
    pub name: &'static str,
    /// The outcome of the commands.
    pub outcome: Outcome,
    /// The count since the frontend started.
    pub count: u64,
}

#[derive(Clone, Copy, Default, Debug)]
struct OutcomeCounter {
    count: u64,
    is_logged: bool,
}

/// One counter per command name and [`Outcome`].
type CommandCounterTable = HashMap<&'static str, [OutcomeCounter; Outcome::ALL.len()]>;

/// Statistics of the Redis frontend, since its start.
///
/// *Invariant:* clients cannot make the table grow without bound, because command names are
/// compile-time constants.
#[derive(Debug)]
pub struct RedisStats {
    began: Instant,
    connections: Arc<ConnectionStats>,
    commands: Mutex<CommandCounterTable>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl Default for RedisStats {
    fn default() -> Self {
        RedisStats {
            began: Instant::now(),
            connections: Arc::default(),
            commands: Mutex::default(),
            received_bytes: AtomicU64::default(),
            sent_bytes: AtomicU64::default(),
            hits: AtomicU64::default(),
            misses: AtomicU64::default(),
        }
    }
}

impl RedisStats {
    fn lock_counters(&self) -> MutexGuard<'_, CommandCounterTable> {
        // Nothing panics under this lock.
        self.commands.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a command. `name` is in lower case, or `unknown` if Redis has no such command.
    pub fn count(&self, name: &'static str, outcome: Outcome) {
        let outcome = outcome.reclassify_ping(name);
        self.lock_counters().entry(name).or_default()[outcome as usize].count += 1;
    }

    /// Counts a command by the outcome of its reply, and logs the first rejection of each kind.
    pub(crate) fn count_reply(&self, name: &'static str, reply: &Reply) {
        let outcome = reply.error().map_or(Outcome::Ok, classify_error);
        self.count(name, outcome);
        if outcome.is_rejection()
            && let Some(error) = reply.error()
        {
            self.log_first_rejection(name, outcome, error);
        }
    }

    /// Logs a rejection if it is the first with this command name and outcome, and returns whether
    /// it was logged. The error must not contain values or tokens.
    pub fn log_first_rejection(
        &self,
        name: &'static str,
        outcome: Outcome,
        error: &dyn Display,
    ) -> bool {
        if !outcome.reclassify_ping(name).is_rejection() {
            return false;
        }
        let was_logged = {
            let mut tallies = self.lock_counters();
            let tally = &mut tallies.entry(name).or_default()[outcome as usize];
            std::mem::replace(&mut tally.is_logged, true)
        };
        if !was_logged {
            let error: String = error.to_string().chars().take(LOGGED_CHARS_MAX).collect();
            tracing::warn!(
                command = name,
                outcome = outcome.name(),
                error,
                "rejected Redis command; suppressing repeats (see quorate_redis_commands_total)"
            );
        }
        !was_logged
    }

    /// Counts bytes that a client has sent.
    pub fn count_received_bytes(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts reply bytes sent to a client.
    pub fn count_sent_bytes(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a read of a key. It is a hit if the key has a value.
    pub fn count_key_read(&self, is_hit: bool) {
        let reads = if is_hit { &self.hits } else { &self.misses };
        reads.fetch_add(1, Ordering::Relaxed);
    }

    /// The connections of Redis clients.
    #[must_use]
    pub fn connections(&self) -> &Arc<ConnectionStats> {
        &self.connections
    }

    /// Returns all non-zero counts, sorted by name and outcome.
    #[must_use]
    pub fn commands(&self) -> Vec<CommandCount> {
        let mut counts = Vec::new();
        for (name, tallies) in &*self.lock_counters() {
            for (outcome, &OutcomeCounter { count, .. }) in Outcome::ALL.into_iter().zip(tallies) {
                if count > 0 {
                    counts.push(CommandCount {
                        name,
                        outcome,
                        count,
                    });
                }
            }
        }
        counts.sort_unstable();
        counts
    }

    /// The bytes that clients have sent.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// The bytes of all replies.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// The number of reads that found a value.
    #[must_use]
    pub fn hits(&self) -> u64 {
        self.hits.load(Ordering::Relaxed)
    }

    /// The number of reads that found no value.
    #[must_use]
    pub fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.began.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_counted_by_name_and_outcome() {
        let stats = RedisStats::default();
        for (times, outcome) in (1..).zip(Outcome::ALL) {
            (0..times).for_each(|_| stats.count("set", outcome));
        }
        stats.count("get", Outcome::Denied);
        let counts = stats
            .commands()
            .into_iter()
            .map(|c| format!("{} {} {}", c.name, c.outcome.name(), c.count));
        assert_eq!(
            counts.collect::<Vec<_>>().join(", "),
            "get denied 1, set ok 1, set invalid 2, set unsupported 3, set denied 4, \
             set over_limit 5, set unavailable 6"
        );
    }

    #[test]
    fn an_unauthenticated_ping_is_not_a_rejection() {
        let stats = RedisStats::default();
        stats.count("ping", Outcome::Denied);
        assert!(!stats.commands()[0].outcome.is_rejection());
        assert!(!stats.log_first_rejection("ping", Outcome::Denied, &"NOAUTH"));
    }

    #[test]
    fn only_the_first_rejection_of_each_name_and_outcome_is_logged() {
        let stats = RedisStats::default();
        let rejections = [
            ("lpush", Outcome::Unsupported),
            ("set", Outcome::Denied),
            ("set", Outcome::OverLimit),
        ];
        let logged = (0..1_000)
            .flat_map(|_| rejections)
            .filter(|(name, outcome)| stats.log_first_rejection(name, *outcome, &""));
        assert_eq!(logged.collect::<Vec<_>>(), rejections);
    }
}
