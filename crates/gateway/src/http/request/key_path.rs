//! Extracts the bucket and key from a raw URL path.

use quorate_protocol::{BUCKET_BYTES_MAX, KEY_BYTES_MAX};

use super::percent::{self, PercentError};
use crate::http::problem::{Problem, ProblemKind};

const BUCKETS: &str = "/v1/buckets/";

/// The routes for keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyRoute {
    /// `/v1/buckets/B/keys/K`, for whole values.
    Keys,
    /// `/v1/buckets/B/crdt/K`, for counters, sets and maps.
    Crdt,
    /// `/v1/buckets/B/ttl/K`, for the time to live of any value.
    Ttl,
    /// `/v1/buckets/B/locks/K`, for locks.
    Locks,
}

/// A path on a [`KeyRoute`], whose bucket and key are still percent-encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KeyPath<'a> {
    pub(crate) route: KeyRoute,
    bucket: &'a str,
    key: &'a str,
}

/// The bucket and key of a request. Both have a valid length.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Target {
    pub(crate) bucket: String,
    pub(crate) key: String,
}

impl<'a> KeyPath<'a> {
    /// Splits a raw path, or returns `None` if it is not a key path. The bucket ends at the first
    /// slash. The key is everything after `/keys/`, including slashes, dots and empty segments.
    pub(crate) fn split(path: &'a str) -> Option<Self> {
        let (bucket, rest) = path.strip_prefix(BUCKETS)?.split_once('/')?;
        let (route, key) = rest.split_once('/')?;
        let route = match route {
            "keys" => KeyRoute::Keys,
            "crdt" => KeyRoute::Crdt,
            "ttl" => KeyRoute::Ttl,
            "locks" => KeyRoute::Locks,
            _ => return None,
        };
        Some(KeyPath { route, bucket, key })
    }

    /// Percent-decodes the bucket and key, and checks their lengths.
    pub(crate) fn decode(self) -> Result<Target, Problem> {
        let bucket = decode_segment("bucket name", self.bucket, BUCKET_BYTES_MAX)?;
        let key = decode_segment("key", self.key, KEY_BYTES_MAX)?;
        Ok(Target { bucket, key })
    }
}

/// Percent-decodes a path segment and checks its length. `label` names it in error messages.
pub(crate) fn decode_segment(label: &str, encoded: &str, limit: usize) -> Result<String, Problem> {
    let text = percent::decode(encoded).map_err(|e| invalid_encoding_problem(label, e))?;
    check_length(label, &text, limit)?;
    Ok(text)
}

/// Checks the lengths of a bucket name and key that come from a request body.
pub(crate) fn check_lengths(bucket: &str, key: &str) -> Result<(), Problem> {
    check_length("bucket name", bucket, BUCKET_BYTES_MAX)?;
    check_length("key", key, KEY_BYTES_MAX)
}

/// Returns the percent-encoded bucket name from a path of the form `/v1/buckets/B/ROUTE`.
pub(crate) fn parse_range_path<'a>(path: &'a str, route: &str) -> Option<&'a str> {
    let (bucket, rest) = path.strip_prefix(BUCKETS)?.split_once('/')?;
    (rest == route).then_some(bucket)
}

fn invalid_encoding_problem(label: &str, error: PercentError) -> Problem {
    Problem::malformed(format!(
        "invalid {label} in path: {error}; expected percent-encoded UTF-8."
    ))
}

fn check_length(label: &str, text: &str, limit: usize) -> Result<(), Problem> {
    let size = text.len();
    if (1..=limit).contains(&size) {
        return Ok(());
    }
    let found = if size == 0 {
        "empty".to_owned()
    } else {
        format!("{size} bytes long")
    };
    Err(Problem::new(
        ProblemKind::InvalidArgument,
        format!("{label} is {found}; expected 1 to {limit} bytes of UTF-8 after percent-decoding."),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket_and_key(path: &str) -> (String, String) {
        let target = KeyPath::split(path).unwrap().decode().unwrap();
        (target.bucket, target.key)
    }

    #[test]
    fn the_key_is_everything_after_keys() {
        for (path, bucket, key) in [
            ("/v1/buckets/b/keys/k", "b", "k"),
            ("/v1/buckets/b/keys/a//b/", "b", "a//b/"),
            ("/v1/buckets/b/keys//", "b", "/"),
            ("/v1/buckets/b/keys/..", "b", ".."),
            ("/v1/buckets/b/keys/%2e%2e/x", "b", "../x"),
            ("/v1/buckets/b/keys/a%2Fb", "b", "a/b"),
            ("/v1/buckets/b/keys/a%252Fb", "b", "a%2Fb"),
            ("/v1/buckets/a%2Fb/keys/x", "a/b", "x"),
            ("/v1/buckets/b/keys/keys/x", "b", "keys/x"),
            ("/v1/buckets/b/keys/a+b", "b", "a+b"),
        ] {
            assert_eq!(
                bucket_and_key(path),
                (bucket.to_owned(), key.to_owned()),
                "{path}"
            );
        }
    }

    #[test]
    fn other_paths_are_not_split() {
        for path in [
            "",
            "/",
            "/v1/buckets",
            "/v1/buckets/",
            "/v1/buckets/b",
            "/v1/buckets/b/",
            "/v1/buckets/b/keys",
            "/v1/buckets/b/key/x",
            "/v1/buckets/b//keys/x",
            "/V1/buckets/b/keys/x",
            "//v1/buckets/b/keys/x",
            "/v1/%62uckets/b/keys/x",
        ] {
            assert_eq!(KeyPath::split(path), None, "{path}");
        }
    }

    #[test]
    fn lengths_count_decoded_bytes() {
        let long = format!("/v1/buckets/b/keys/{}", "%C3%BC".repeat(512));
        assert_eq!(bucket_and_key(&long).1.len(), 1024);
        let longer = format!("{long}x");
        let rejected = KeyPath::split(&longer).unwrap().decode().unwrap_err();
        assert_eq!(rejected.kind(), ProblemKind::InvalidArgument);
        for path in ["/v1/buckets//keys/x", "/v1/buckets/b/keys/"] {
            let rejected = KeyPath::split(path).unwrap().decode().unwrap_err();
            assert_eq!(rejected.kind(), ProblemKind::InvalidArgument, "{path}");
        }
    }
}
