//! Prefix sets: the paths within a CRDT that an operation removes or replaces.

use bytes::Bytes;

/// Sorts the prefixes, and drops each prefix that begins with another one.
pub(crate) fn normalize_prefixes(mut targets: Vec<Bytes>) -> Vec<Bytes> {
    targets.sort();
    targets.dedup_by(|later, earlier| later.starts_with(earlier));
    targets
}

/// Whether a payload begins with one of these prefixes, which must come from
/// [`normalize_prefixes`].
pub(crate) fn covers(targets: &[Bytes], payload: &[u8]) -> bool {
    // The only candidate is the greatest target <= payload. Any target between a matching prefix
    // and the payload would itself start with that prefix, so `normalize_prefixes` would have
    // dropped it.
    let up_to = targets.partition_point(|target| target[..] <= *payload);
    up_to > 0 && payload.starts_with(&targets[up_to - 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn covers_matches_payloads_by_prefix() {
        let targets = normalize_prefixes(
            ["b", "abc", "ab", "ab", "abd", "d"]
                .map(Bytes::from)
                .to_vec(),
        );
        assert_eq!(targets, ["ab", "b", "d"]);
        for (payload, is_covered) in [
            ("ab", true),
            ("abzz", true),
            ("a", false),
            ("ac", false),
            ("bz", true),
            ("c", false),
            ("e", false),
        ] {
            assert_eq!(
                covers(&targets, payload.as_bytes()),
                is_covered,
                "{payload}"
            );
        }
        assert!(!covers(&[], b"a"));
    }
}
