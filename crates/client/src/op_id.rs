//! Idempotency keys for operations. A counter uses them to deduplicate retries.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// How long the client derives consecutive ids from one start value. A counter stores consecutive
/// ids in less space than unrelated ones. But all of them carry the time of the start value, and a
/// counter rejects an operation whose id is older than one minute. So this time must be much
/// shorter than a minute.
const SEQUENCE_AGE_MAX: Duration = Duration::from_secs(10);

/// The ids that one client generates.
#[derive(Debug, Default)]
pub(crate) struct OpIdGenerator(Mutex<Option<OpIdSequence>>);

#[derive(Debug)]
struct OpIdSequence {
    began: Instant,
    next: u128,
}

impl OpIdGenerator {
    /// A new, globally unique id: a UUID of version 7.
    pub(crate) fn next(&self) -> String {
        let mut sequence = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let sequence = match &mut *sequence {
            Some(sequence) if sequence.began.elapsed() < SEQUENCE_AGE_MAX => sequence,
            sequence => sequence.insert(OpIdSequence {
                began: Instant::now(),
                next: first(),
            }),
        };
        sequence.next += 1;
        let digits = format!("{:032x}", sequence.next);
        let parts = [0..8, 8..12, 12..16, 16..20, 20..32];
        parts.map(|part| &digits[part]).join("-")
    }
}

/// The start value: time, version, variant, and random bits.
fn first() -> u128 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH);
    let ms = time.unwrap_or_default().as_millis() & ((1 << 48) - 1);
    let random: u128 = rand::random();
    let (high, low) = (random >> 64 & 0xfff, random & ((1 << 61) - 1));
    ms << 80 | 7 << 76 | high << 64 | 0b10 << 62 | low
}

#[cfg(test)]
mod tests {
    use quorate_crdt::OpId;

    use super::*;

    #[test]
    fn ids_contain_their_time_and_are_unique() {
        let ids = OpIdGenerator::default();
        let some: Vec<String> = (0..100).map(|_| ids.next()).collect();
        let distinct: std::collections::BTreeSet<&String> = some.iter().collect();
        assert_eq!(distinct.len(), some.len());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let made = OpId::of(&some[99]).unwrap().made_ms().unwrap();
        assert!((now.as_millis() as u64).abs_diff(made) < 60_000);
        assert_ne!(OpIdGenerator::default().next()[..23], some[0][..23]);
    }
}
