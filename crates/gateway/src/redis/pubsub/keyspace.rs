//! Parses the channels and patterns of keyspace notifications, such as `__keyspace@0__:cart`.

use quorate_notify::Target;
use quorate_redis::{Budget, DATABASES, Error, Pattern};

use crate::redis::store::encoding::to_store_key;

const KEYSPACE: &[u8] = b"__keyspace@";
const KEYEVENT: &[u8] = b"__keyevent";
/// The common prefix of [`KEYSPACE`] and [`KEYEVENT`]. Ordinary channels may also start with it.
const COMMON: &[u8] = b"__key";

/// Returns the prefix of a database's keyspace notification channels.
pub(super) fn keyspace_channel_prefix(database: u16) -> Vec<u8> {
    format!("__keyspace@{database}__:").into_bytes()
}

/// Returns the database of a keyspace notification channel, or `None` for other channels.
pub(super) fn keyspace_channel_database(channel: &[u8]) -> Option<u16> {
    channel.strip_prefix(KEYSPACE)?;
    (0..DATABASES).find(|database| channel.starts_with(&keyspace_channel_prefix(*database)))
}

/// Parses a keyspace notification channel or pattern into its databases and the keys to watch.
/// Returns `None` for ordinary channels and patterns.
///
/// # Errors
/// If the name refers to notifications that Quorate never sends.
pub(super) fn parse_keyspace_target(
    name: &[u8],
    is_pattern: bool,
) -> Result<Option<(Vec<u16>, Target)>, Error> {
    // The key part starts after the first colon.
    let colon = name.iter().position(|byte| *byte == b':');
    let (head, key) = name.split_at(colon.map_or(name.len(), |index| index + 1));
    let start = literal_prefix(name);
    let may_match = is_pattern && (COMMON.starts_with(start) || start.starts_with(COMMON));
    let head_contains =
        |text: &[u8]| may_match && head.windows(text.len()).any(|part| part == text);
    if !name.starts_with(COMMON) && !head_contains(b"keyspace") && !head_contains(b"keyevent@") {
        return Ok(None);
    }
    let databases = if is_pattern {
        databases_matching(head)?
    } else {
        keyspace_channel_database(head).into_iter().collect()
    };
    if !databases.is_empty() {
        let target = if is_pattern && (colon.is_none() || literal_prefix(key) != key) {
            // Non-UTF-8 keys are escaped in the store, so such a prefix watches all keys.
            Target::Prefix(str::from_utf8(literal_prefix(key)).unwrap_or("").to_owned())
        } else {
            Target::Key(to_store_key(key)?)
        };
        return Ok(Some((databases, target)));
    }
    if name.starts_with(KEYEVENT) || head_contains(b"keyevent@") {
        let message = "keyevent notifications are not supported; subscribe to __keyspace@0__:KEY";
        return Err(Error::Unsupported(message.into()));
    }
    // Watch all keys if the pattern up to its first `*` matches a keyspace channel prefix, because
    // the `*` can also match the colon and any key.
    let star = name.iter().position(|byte| *byte == b'*');
    if is_pattern && let Some(star) = star {
        let databases = databases_matching(&name[..=star])?;
        if !databases.is_empty() {
            return Ok(Some((databases, Target::Prefix(String::new()))));
        }
    }
    let is_reserved = KEYSPACE.starts_with(start) || KEYEVENT.starts_with(start);
    if name.starts_with(KEYSPACE) || (is_pattern && is_reserved && start.len() > COMMON.len()) {
        let message = format!(
            "invalid keyspace notification channel: expected __keyspace@0__:KEY or the pattern \
             __keyspace@0__:PREFIX* (database 0 to {})",
            DATABASES - 1
        );
        return Err(Error::Unsupported(message.into()));
    }
    Ok(None)
}

/// Returns the databases whose [`keyspace_channel_prefix`] matches the pattern.
fn databases_matching(pattern: &[u8]) -> Result<Vec<u16>, Error> {
    let mut budget = Budget::new(0);
    let pattern = Pattern::new(pattern, &mut budget)?;
    Ok((0..DATABASES)
        .filter(|database| {
            pattern.matches(&keyspace_channel_prefix(*database), &mut budget) == Ok(true)
        })
        .collect())
}

/// Returns the part of a pattern before its first special character.
fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}
