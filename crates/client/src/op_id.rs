//! Idempotency keys for operations. A counter uses them to deduplicate retries.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns a new, globally unique id: a UUID of version 7 (RFC 9562).
pub(crate) fn generate() -> String {
    let time = SystemTime::now().duration_since(UNIX_EPOCH);
    let ms = time.unwrap_or_default().as_millis() & ((1 << 48) - 1);
    let random = rand::random::<u128>() & (0xfff << 64 | ((1 << 62) - 1));
    let digits = format!("{:032x}", ms << 80 | 7 << 76 | 0b10 << 62 | random);
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32];
    parts.map(|part| &digits[part]).join("-")
}

#[cfg(test)]
mod tests {
    use quorate_crdt::OpId;

    use super::*;

    #[test]
    fn ids_are_unique_and_contain_their_creation_time() {
        let ids: Vec<String> = (0..100).map(|_| generate()).collect();
        let distinct: std::collections::BTreeSet<&String> = ids.iter().collect();
        assert_eq!(distinct.len(), ids.len());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let created_ms = OpId::parse(&ids[99]).unwrap().made_ms().unwrap();
        assert!((now.as_millis() as u64).abs_diff(created_ms) < 60_000);
    }
}
