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

/// The log shows at most so many characters of an error, because a client can choose parts of it.
const LOGGED_CHARS_MAX: usize = 300;

/// How a command of a Redis client has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// The command was carried out.
    Ok,
    /// The client has made a mistake, such as wrong syntax or a key of another type. Redis would
    /// return an error, too.
    Invalid,
    /// Quorate has no such command.
    Unsupported,
    /// The token is missing or wrong, or lacks a role.
    Denied,
    /// The command has exceeded a limit of size, work, memory or disk space.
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

    /// Its name in metrics, in the log and in the status.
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

    /// Whether Quorate has not done what a correct command asked for. Operators must see this.
    #[must_use]
    pub fn is_rejection(self) -> bool {
        !matches!(self, Outcome::Ok | Outcome::Invalid)
    }

    /// Load balancers send `PING` without a token each second. That must not look like a rejection.
    fn as_counted(self, name: &str) -> Outcome {
        match (self, name) {
            (Outcome::Denied, "ping") => Outcome::Invalid,
            _ => self,
        }
    }
}

/// How a command with this error is counted.
pub(crate) fn outcome_of(error: &Error) -> Outcome {
    match error {
        Error::Invalid(_) | Error::WrongType | Error::Other(_) => Outcome::Invalid,
        Error::Unsupported(_) => Outcome::Unsupported,
        Error::NoAuth(_) | Error::WrongPass(_) | Error::NoPermission(_) => Outcome::Denied,
        Error::TooLarge(_) | Error::OverBudget | Error::OutOfMemory(_) => Outcome::OverLimit,
        Error::Loading(_)
        | Error::NoReplicas(_)
        | Error::Unavailable(_)
        | Error::Unconfirmed(_) => Outcome::Unavailable,
    }
}

/// How often the commands of one name have ended with one outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CommandCount {
    /// The name in lower case, or `unknown`.
    pub name: &'static str,
    /// How they have ended.
    pub outcome: Outcome,
    /// Their number since the start of the frontend.
    pub count: u64,
}

#[derive(Clone, Copy, Default, Debug)]
struct OutcomeCounter {
    count: u64,
    is_logged: bool,
}

/// For each name, a tally for each of [`Outcome::ALL`].
type CommandCounterTable = HashMap<&'static str, [OutcomeCounter; Outcome::ALL.len()]>;

/// Statistics of the Redis frontend, since its start.
///
/// *Invariant:* clients cannot enlarge them, because names are constants of the program.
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
    fn tallies(&self) -> MutexGuard<'_, CommandCounterTable> {
        // Nothing panics under this lock.
        self.commands.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a command. `name` is in lower case, or `unknown` if Redis has no such command.
    pub fn count(&self, name: &'static str, outcome: Outcome) {
        let outcome = outcome.as_counted(name);
        self.tallies().entry(name).or_default()[outcome as usize].count += 1;
    }

    /// Counts a command that has got this reply. Logs the first rejection of each kind.
    pub(crate) fn count_reply(&self, name: &'static str, reply: &Reply) {
        let outcome = reply.error().map_or(Outcome::Ok, outcome_of);
        self.count(name, outcome);
        if let Some(error) = reply.error().filter(|_| outcome.is_rejection()) {
            self.log_first_rejection(name, outcome, error);
        }
    }

    /// Logs a rejection, if it is the first one with this name and this outcome. Returns whether it
    /// was. The error must contain no values and no tokens.
    pub fn log_first_rejection(
        &self,
        name: &'static str,
        outcome: Outcome,
        error: &dyn Display,
    ) -> bool {
        if !outcome.as_counted(name).is_rejection() {
            return false;
        }
        let was_logged = {
            let mut tallies = self.tallies();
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
    pub fn received(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes of replies.
    pub fn sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a read of a key. It is a hit if the key has a value.
    pub fn read_key(&self, is_hit: bool) {
        let reads = if is_hit { &self.hits } else { &self.misses };
        reads.fetch_add(1, Ordering::Relaxed);
    }

    /// The connections of Redis clients.
    #[must_use]
    pub fn connections(&self) -> &Arc<ConnectionStats> {
        &self.connections
    }

    /// All counts above 0, sorted by name and outcome.
    #[must_use]
    pub fn commands(&self) -> Vec<CommandCount> {
        let mut counts = Vec::new();
        for (name, tallies) in &*self.tallies() {
            for (outcome, &OutcomeCounter { count, .. }) in Outcome::ALL.into_iter().zip(tallies) {
                counts.extend((count > 0).then_some(CommandCount {
                    name,
                    outcome,
                    count,
                }));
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

    /// The number of reads that found none.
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
        let counts = stats.commands().into_iter();
        let counts = counts.map(|c| format!("{} {} {}", c.name, c.outcome.name(), c.count));
        assert_eq!(
            counts.collect::<Vec<_>>().join(", "),
            "get denied 1, set ok 1, set invalid 2, set unsupported 3, set denied 4, \
             set over_limit 5, set unavailable 6"
        );
    }

    #[test]
    fn the_check_of_a_load_balancer_is_no_rejection() {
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
        let logged = (0..1_000).flat_map(|_| rejections);
        let logged =
            logged.filter(|(name, outcome)| stats.log_first_rejection(name, *outcome, &""));
        assert_eq!(logged.collect::<Vec<_>>(), rejections);
    }
}
