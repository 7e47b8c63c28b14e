//! Parses the channels and patterns of keyspace notifications, such as `__keyspace@0__:cart`.

use quorate_notify::Target;
use quorate_redis::{Budget, DATABASES, Error, Pattern};

use crate::redis::store::encoding::name_of;

const KEYSPACE: &[u8] = b"__keyspace@";
const KEYEVENT: &[u8] = b"__keyevent";
/// How both begin. Ordinary channels may begin like this, too.
const COMMON: &[u8] = b"__key";

/// How the channels for the keys of a database begin.
pub(super) fn keyspace_of(database: u16) -> Vec<u8> {
    format!("__keyspace@{database}__:").into_bytes()
}

/// The database whose key a channel names.
pub(super) fn database_in(channel: &[u8]) -> Option<u16> {
    channel.strip_prefix(KEYSPACE)?;
    (0..DATABASES).find(|database| channel.starts_with(&keyspace_of(*database)))
}

/// The databases whose keyspace a channel or a pattern names, and the keys to watch there. `None`
/// for other names.
///
/// # Errors
/// If the name asks for notifications that would never come.
pub(super) fn keys_of(name: &[u8], is_pattern: bool) -> Result<Option<(Vec<u16>, Target)>, Error> {
    // The part for keys begins after the first colon.
    let colon = name.iter().position(|byte| *byte == b':');
    let (head, key) = name.split_at(colon.map_or(name.len(), |at| at + 1));
    let start = literal_start(name);
    let may_match = is_pattern && (COMMON.starts_with(start) || start.starts_with(COMMON));
    let has = |text: &[u8]| may_match && head.windows(text.len()).any(|part| part == text);
    if !name.starts_with(COMMON) && !has(b"keyspace") && !has(b"keyevent@") {
        return Ok(None);
    }
    let databases = if is_pattern {
        databases_matching(head)?
    } else {
        Vec::from_iter(database_in(head))
    };
    if !databases.is_empty() {
        let target = if is_pattern && (colon.is_none() || literal_start(key) != key) {
            // Keys that are not UTF-8 have other names in the store.
            Target::Prefix(str::from_utf8(literal_start(key)).unwrap_or("").to_owned())
        } else {
            Target::Key(name_of(key)?)
        };
        return Ok(Some((databases, target)));
    }
    if name.starts_with(KEYEVENT) || has(b"keyevent@") {
        let why = "keyevent notifications are not supported; subscribe to __keyspace@0__:KEY";
        return Err(Error::Unsupported(why.into()));
    }
    // A star may also stand for the colon and the beginning of any key.
    let star = name.iter().position(|byte| *byte == b'*');
    if let Some(star) = star.filter(|_| is_pattern) {
        let databases = databases_matching(&name[..=star])?;
        if !databases.is_empty() {
            return Ok(Some((databases, Target::Prefix(String::new()))));
        }
    }
    let is_reserved = KEYSPACE.starts_with(start) || KEYEVENT.starts_with(start);
    if name.starts_with(KEYSPACE) || (is_pattern && is_reserved && start.len() > COMMON.len()) {
        let why = format!(
            "invalid keyspace notification channel: expected __keyspace@0__:KEY or the pattern \
             __keyspace@0__:PREFIX* (database 0 to {})",
            DATABASES - 1
        );
        return Err(Error::Unsupported(why.into()));
    }
    Ok(None)
}

/// The databases for which a pattern matches [`keyspace_of`].
fn databases_matching(pattern: &[u8]) -> Result<Vec<u16>, Error> {
    let mut budget = Budget::new(0);
    let pattern = Pattern::new(pattern, &mut budget)?;
    let matches = |n: &u16| pattern.matches(&keyspace_of(*n), &mut budget) == Ok(true);
    Ok((0..DATABASES).filter(matches).collect())
}

/// A pattern up to its first special character.
fn literal_start(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}
