//! Idempotency keys for operations, and the clock for their timestamps. A counter uses them to
//! deduplicate retries.
//!
//! Nodes reject a UUIDv7 that is over a minute old, because they could no longer detect a
//! duplicate. The rejection states the id's age, so a client whose clock is behind learns the
//! cluster's time, and resends the increment with a new id.
//!
//! An id is replaced only if each attempt with it was rejected or never sent, because another node
//! may have applied a lost attempt. An id from the application is never replaced, and its age does
//! not correct the clock.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use quorate_crdt::OpId;
use tokio::time::Instant;

/// How long a correction of the clock applies. It may come from a node whose own clock is wrong.
const CORRECTION_LIFETIME: Duration = Duration::from_secs(600);

/// The clock for the timestamps of generated ids. It is the local wall clock until a node rejects
/// an id as expired, and then that node's time.
#[derive(Debug, Default)]
pub(crate) struct OpIdClock {
    correction: Mutex<Option<Correction>>,
}

#[derive(Clone, Copy, Debug)]
struct Correction {
    /// The cluster's time, since the Unix epoch.
    time: Duration,
    received_at: Instant,
}

impl OpIdClock {
    /// Adopts the cluster's time if `message` says that `id` has expired. Returns whether it did.
    pub(crate) fn correct(&self, id: &str, message: &str) -> bool {
        let Some(age) = parse_expired_age(message) else {
            return false;
        };
        let Some(created_ms) = OpId::parse(id).ok().and_then(OpId::made_ms) else {
            return false;
        };
        *lock(&self.correction) = Some(Correction {
            time: Duration::from_millis(created_ms).saturating_add(age),
            received_at: Instant::now(),
        });
        true
    }

    /// Returns the time since the Unix epoch. `now` is the current monotonic time.
    fn time(&self, now: Instant) -> Duration {
        if let Some(Correction { time, received_at }) = *lock(&self.correction)
            && now - received_at < CORRECTION_LIFETIME
        {
            return time.saturating_add(now - received_at);
        }
        UNIX_EPOCH.elapsed().unwrap_or_default()
    }
}

/// Returns the age in a node's rejection of an expired id. It begins alike in all releases.
fn parse_expired_age(message: &str) -> Option<Duration> {
    let rest = message.strip_prefix("op_id expired: client timestamp is ")?;
    let (seconds, _) = rest.split_once(" s old")?;
    seconds.parse().ok().map(Duration::from_secs)
}

/// The id that the client generates for an operation. All clones of a request share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct GeneratedId(Arc<Mutex<IdState>>);

#[derive(Debug, Default)]
struct IdState {
    text: String,
    /// The attempts that may have been applied, or still may be. This includes cancelled ones.
    attempts: u64,
}

impl GeneratedId {
    /// Returns the id for an attempt. It is new unless an earlier attempt may have been applied.
    pub(crate) fn begin_attempt(&self, clock: &OpIdClock) -> String {
        let mut state = lock(&self.0);
        if state.attempts == 0 {
            state.text = generate(clock.time(Instant::now()));
        }
        state.attempts += 1;
        state.text.clone()
    }

    /// Records that an attempt was definitely not applied.
    pub(crate) fn on_not_applied(&self) {
        lock(&self.0).attempts -= 1;
    }

    /// Whether the next attempt gets a new id.
    pub(crate) fn is_replaceable(&self) -> bool {
        lock(&self.0).attempts == 0
    }
}

/// Returns a new, globally unique id: a UUID of version 7 (RFC 9562). `time` counts from the Unix
/// epoch.
pub fn generate(time: Duration) -> String {
    let ms = time.as_millis() & ((1 << 48) - 1);
    let random = rand::random::<u128>() & (0xfff << 64 | ((1 << 62) - 1));
    let digits = format!("{:032x}", ms << 80 | 7 << 76 | 0b10 << 62 | random);
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32];
    parts.map(|part| &digits[part]).join("-")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_contain_their_creation_time() {
        let time = Duration::from_millis(1_700_000_000_123);
        let ids: Vec<String> = (0..100).map(|_| generate(time)).collect();
        let distinct: std::collections::BTreeSet<&String> = ids.iter().collect();
        assert_eq!(distinct.len(), ids.len());
        let created_ms = OpId::parse(&ids[99]).unwrap().made_ms();
        assert_eq!(created_ms, Some(1_700_000_000_123));
    }

    #[test]
    fn a_correction_from_a_wrong_node_ends() {
        let clock = OpIdClock::default();
        let is_corrected = |elapsed| {
            *lock(&clock.correction) = Some(Correction {
                time: Duration::MAX,
                received_at: Instant::now(),
            });
            clock.time(Instant::now() + elapsed) == Duration::MAX
        };
        assert!(is_corrected(Duration::ZERO));
        assert!(!is_corrected(CORRECTION_LIFETIME));
    }
}
