//! Prefix sets: the paths within a CRDT that an operation removes or replaces.

use bytes::Bytes;

/// Sorts the prefixes, and drops each prefix that begins with another one.
pub(crate) fn normalized(mut targets: Vec<Bytes>) -> Vec<Bytes> {
    targets.sort();
    targets.dedup_by(|later, earlier| later.starts_with(earlier));
    targets
}

/// Whether a payload begins with one of these prefixes, which must come from [`normalized`].
pub(crate) fn covers(targets: &[Bytes], payload: &[u8]) -> bool {
    // The last target that is not above the payload is the only candidate. A target between a
    // prefix of the payload and the payload would begin with that prefix, so [`normalized`] has
    // dropped it.
    let up_to = targets.partition_point(|target| target[..] <= *payload);
    up_to > 0 && payload.starts_with(&targets[up_to - 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_is_found_by_its_prefix() {
        let of = |all: &[&'static str]| normalized(all.iter().map(|t| Bytes::from(*t)).collect());
        let targets = of(&["b", "abc", "ab", "ab", "abd", "d"]);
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
