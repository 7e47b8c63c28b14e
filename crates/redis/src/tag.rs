//! The tags of keys.

/// The *tag* of a key: what stands between its first `{` and the next `}`. If that is missing or
/// empty, the tag is the whole key. The keys of one tag are stored together. Redis Cluster calls
/// this a hash tag.
///
/// ```
/// assert_eq!(quorate_redis::tag_of(b"cart:{ada}:items"), b"ada");
/// assert_eq!(quorate_redis::tag_of(b"ada"), b"ada");
/// ```
#[must_use]
pub fn tag_of(key: &[u8]) -> &[u8] {
    let between = || {
        let rest = &key[key.iter().position(|byte| *byte == b'{')? + 1..];
        Some(&rest[..rest.iter().position(|byte| *byte == b'}')?])
    };
    between().filter(|tag| !tag.is_empty()).unwrap_or(key)
}
