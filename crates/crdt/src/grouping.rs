//! Partition keys: a key prefix or a Redis hash tag colocates several keys in one partition.

use std::borrow::Cow;
use std::sync::Arc;

use quorate_redis::hash_tag_of;

use crate::base::rules::ValueSemantics as _;
use crate::redis::{Redis, bytes_of};

/// Stands for the name of every bucket with a separator when a partition is computed. So such
/// buckets have a group in the same partition, and one write can change several of them.
const ALL_BUCKETS: &str = "";

/// Divides the keys of a bucket into *groups*. The keys of a group are in one partition, and one
/// write can change several of them.
///
/// ```
/// use quorate_crdt::KeyGrouping;
///
/// let orders = KeyGrouping::new("multi-value", Some("/"));
/// assert_eq!(*orders.group_of("ada/17"), *b"ada");
/// let cache = KeyGrouping::new("redis", None);
/// assert_eq!(cache.placed_by("redis-0", "{ada}:cart"), cache.placed_by("redis-0", "ada"));
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum KeyGrouping {
    /// Each key is alone.
    #[default]
    None,
    /// The group is the text before the first separator, or the whole key if it has none. So a
    /// group is a range of keys.
    Separator(Arc<str>),
    /// The group is the [hash tag](quorate_redis::hash_tag_of) of a Redis key.
    HashTags,
}

impl KeyGrouping {
    /// The grouping of a bucket, from the name of its kind and its property `group_by`.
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

    /// The start of a key that decides its group: all keys that begin with it are in this group.
    /// `None` if longer keys that begin like this one may be in other groups.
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
            KeyGrouping::HashTags => match bytes_of(key) {
                Cow::Borrowed(bytes) => hash_tag_of(bytes).into(),
                Cow::Owned(bytes) => hash_tag_of(&bytes).to_vec().into(),
            },
        }
    }

    /// The two names from which the ring computes the partition of a key.
    #[must_use]
    pub fn placed_by<'a>(&self, bucket: &'a str, key: &'a str) -> (&'a str, Cow<'a, [u8]>) {
        let bucket = self.separator().map_or(bucket, |_| ALL_BUCKETS);
        (bucket, self.group_of(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::to_text;

    #[test]
    fn a_whole_hash_tag_decides_the_group_of_all_longer_keys() {
        let start = |key| KeyGrouping::HashTags.group_prefix(key);
        assert_eq!(start("x{a}{b}:1"), Some("x{a}"));
        assert_eq!(start("}{{a}}"), Some("}{{a}"));
        assert_eq!(["a", "{a", "{}{a}"].map(start), [None; 3]);
    }

    #[test]
    fn a_hash_tag_is_found_in_the_bytes_of_a_key() {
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
