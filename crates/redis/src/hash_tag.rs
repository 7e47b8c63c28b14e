//! Hash tags, as in the Redis Cluster specification.

/// Returns a key's *hash tag*: the bytes between its first `{` and the next `}`, or the whole key
/// if they are missing or empty. As in Redis Cluster, keys with the same hash tag are stored
/// together.
///
/// ```
/// assert_eq!(quorate_redis::hash_tag_of(b"cart:{ada}:items"), b"ada");
/// assert_eq!(quorate_redis::hash_tag_of(b"ada"), b"ada");
/// ```
#[must_use]
pub fn hash_tag_of(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else {
        return key;
    };
    let rest = &key[open + 1..];
    match rest.iter().position(|byte| *byte == b'}') {
        None | Some(0) => key,
        Some(close) => &rest[..close],
    }
}
