//! Partition keys: a key prefix or a Redis hash tag colocates several keys in one partition.

use std::borrow::Cow;
use std::sync::Arc;

use quorate_redis::hash_tag_of;

use crate::base::rules::ValueSemantics as _;
use crate::redis::{Redis, unescape};

/// Replaces the bucket name in the partition hash of all buckets with a separator. This colocates a
/// group across those buckets, so that one write can update several of them.
const ALL_BUCKETS: &str = "";

/// Divides a bucket's keys into *groups*. A group is stored in one partition, so one write can
/// update several of its keys.
///
/// ```
/// use quorate_crdt::KeyGrouping;
///
/// let orders = KeyGrouping::new("multi-value", Some("/"));
/// assert_eq!(*orders.group_of("ada/17"), *b"ada");
/// let cache = KeyGrouping::new("redis", None);
/// assert_eq!(cache.partition_key("redis-0", "{ada}:cart"), cache.partition_key("redis-0", "ada"));
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum KeyGrouping {
    /// Keys are not grouped.
    #[default]
    None,
    /// The group is the text before the first separator, or the whole key if it has none. Each
    /// group is therefore a key range.
    Separator(Arc<str>),
    /// The group is the [hash tag](quorate_redis::hash_tag_of) of a Redis key.
    HashTags,
}

impl KeyGrouping {
    /// Returns the grouping for a bucket's kind name and `group_by` property.
    #[must_use]
    pub fn new(kind: &str, group_by: Option<&str>) -> KeyGrouping {
        match group_by {
            _ if kind == Redis.properties().name => KeyGrouping::HashTags,
            None | Some("") => KeyGrouping::None,
            Some(separator) => KeyGrouping::Separator(separator.into()),
        }
    }

    /// The separator, if groups are ranges of keys.
    #[must_use]
    pub fn separator(&self) -> Option<&str> {
        match self {
            KeyGrouping::Separator(separator) => Some(separator),
            KeyGrouping::None | KeyGrouping::HashTags => None,
        }
    }

    /// Returns the key prefix that determines the group: all keys with that prefix are in the same
    /// group. `None` if keys that extend `key` may be in other groups.
    #[must_use]
    pub fn group_prefix<'a>(&self, key: &'a str) -> Option<&'a str> {
        let length = match self {
            KeyGrouping::None => return None,
            KeyGrouping::Separator(separator) => key.find(&**separator)? + separator.len(),
            KeyGrouping::HashTags => {
                let (before, rest) = key.split_once('{')?;
                let tag_length = rest.find('}').filter(|length| *length > 0)?;
                before.len() + tag_length + 2
            }
        };
        Some(&key[..length])
    }

    /// The group of a key. Without groups, it is the key itself.
    #[must_use]
    pub fn group_of<'a>(&self, key: &'a str) -> Cow<'a, [u8]> {
        match self {
            KeyGrouping::None => key.as_bytes().into(),
            KeyGrouping::Separator(separator) => {
                key.as_bytes()[..key.find(&**separator).unwrap_or(key.len())].into()
            }
            KeyGrouping::HashTags => match unescape(key) {
                Cow::Borrowed(bytes) => hash_tag_of(bytes).into(),
                Cow::Owned(bytes) => hash_tag_of(&bytes).to_vec().into(),
            },
        }
    }

    /// Returns the bucket name and group that the ring hashes to find a key's partition.
    #[must_use]
    pub fn partition_key<'a>(&self, bucket: &'a str, key: &'a str) -> (&'a str, Cow<'a, [u8]>) {
        let bucket = self.separator().map_or(bucket, |_| ALL_BUCKETS);
        (bucket, self.group_of(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::to_text;

    #[test]
    fn group_prefix_ends_after_the_first_hash_tag() {
        let prefix_of = |key| KeyGrouping::HashTags.group_prefix(key);
        assert_eq!(prefix_of("x{a}{b}:1"), Some("x{a}"));
        assert_eq!(prefix_of("}{{a}}"), Some("}{{a}"));
        assert_eq!(["a", "{a", "{}{a}"].map(prefix_of), [None; 3]);
    }

    #[test]
    fn hash_tag_is_taken_from_the_unescaped_key() {
        for (key, tag) in [
            (&b"a"[..], &b"a"[..]),
            (b"{a}:b", b"a"),
            (b"x{a}{b}", b"a"),
            (b"{}{a}", b"{}{a}"),
            (b"}{a", b"}{a"),
            (b"{{a}}", b"{a"),
            (b"{a}:\xff", b"a"),
            (b"{\xff}:b", b"\xff"),
            (b"\xff", b"\xff"),
            (b"\\x61", b"\\x61"),
            (b"{\\x61}", b"\\x61"),
            (b"", b""),
        ] {
            assert_eq!(*KeyGrouping::HashTags.group_of(&to_text(key)), *tag);
        }
    }
}
