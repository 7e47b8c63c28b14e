//! Hash tags, as in the Redis Cluster specification.

/// The *hash tag* of a key: what stands between its first `{` and the next `}`. If that is missing
/// or empty, the hash tag is the whole key. The keys of one hash tag are stored together, as in
/// Redis Cluster.
///
/// ```
/// assert_eq!(quorate_redis::hash_tag_of(b"cart:{ada}:items"), b"ada");
/// assert_eq!(quorate_redis::hash_tag_of(b"ada"), b"ada");
/// ```
#[must_use]
pub fn hash_tag_of(key: &[u8]) -> &[u8] {
    let between = || {
        let rest = &key[key.iter().position(|byte| *byte == b'{')? + 1..];
        Some(&rest[..rest.iter().position(|byte| *byte == b'}')?])
    };
    between().filter(|tag| !tag.is_empty()).unwrap_or(key)
}
