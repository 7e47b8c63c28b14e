//! Session guarantees: read your writes, and monotonic reads.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Session guarantees for one user, enabled by [`Client::in_session`](crate::Client::in_session).
///
/// They hold per key, regardless of `r`, `w` and the nodes that respond:
///
/// - *Read your writes*: a read returns the session's earlier writes or newer values.
/// - *Monotonic reads*: a read never returns an older state than an earlier read, and deleted
///   values do not reappear.
/// - *Monotonic writes* and *writes follow reads*: a put without a context replaces exactly the
///   versions that the session has seen.
///
/// If no reachable node has caught up, a read is retried until its timeout and then rejected with
/// [`SessionNotSatisfied`](crate::RejectionKind::SessionNotSatisfied). There are no guarantees
/// across keys, or for values that a write returns.
///
/// A session can be serialized as a string and continued in another process:
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use quorate_client::Session;
///
/// let session = Session::new();
/// client.in_session(&session).bucket("users").put("ada", "countess").await?;
/// let cookie = session.to_string();
///
/// // The next request of the same user, on another server.
/// let session: Session = cookie.parse()?;
/// let ada = client.in_session(&session).bucket("users").get("ada").await?;
/// assert!(ada.is_some());
/// # Ok(())
/// # }
/// ```
///
/// A session grows by about 100 bytes per key, and more for large sets; use [`Session::forget`] or
/// start a new one to bound it. Clones share their state, and requests may run concurrently. A
/// cancelled write is not recorded in the session.
#[derive(Clone, Debug, Default)]
pub struct Session(Arc<Mutex<TokensByKey>>);

/// The session tokens to send with the next request, by bucket and key. A key has several tokens
/// after concurrent requests.
type TokensByKey = BTreeMap<String, BTreeMap<String, Vec<SessionEntry>>>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct SessionEntry(Bytes);

impl Session {
    /// Starts an empty session.
    #[must_use]
    pub fn new() -> Self {
        Session::default()
    }

    fn lock_tokens(&self) -> MutexGuard<'_, TokensByKey> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes a key from the session, so that the next read may return any version.
    pub fn forget(&self, bucket: &str, key: &str) {
        let mut keys = self.lock_tokens();
        if let Some(bucket) = keys.get_mut(bucket) {
            bucket.remove(key);
        }
    }

    /// Returns the tokens to send with the next request for this key.
    pub(crate) fn tokens(&self, bucket: &str, key: &str) -> Vec<Bytes> {
        self.lock_tokens()
            .get(bucket)
            .and_then(|bucket| bucket.get(key))
            .into_iter()
            .flatten()
            .map(|token| token.0.clone())
            .collect()
    }

    /// Stores a response's token, replacing the tokens that were `sent` with the request.
    pub(crate) fn store(&self, bucket: &str, key: &str, sent: &[Bytes], received: Bytes) {
        let mut keys = self.lock_tokens();
        let bucket = keys.entry(bucket.to_owned()).or_default();
        let tokens = bucket.entry(key.to_owned()).or_default();
        tokens.retain(|token| !sent.contains(&token.0));
        tokens.push(SessionEntry(received));
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = rmp_serde::to_vec(&*self.lock_tokens()).map_err(|_| fmt::Error)?;
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// The error returned when a string is not a valid [`Session`]. Start a new session instead.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid or truncated session token: {reason}")]
pub struct ParseSessionError {
    reason: String,
}

impl ParseSessionError {
    fn new(reason: impl fmt::Display) -> Self {
        ParseSessionError {
            reason: reason.to_string(),
        }
    }
}

impl FromStr for Session {
    type Err = ParseSessionError;

    /// Parses the text form of a session.
    fn from_str(text: &str) -> Result<Self, ParseSessionError> {
        let bytes = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(ParseSessionError::new)?;
        let keys: TokensByKey = rmp_serde::from_slice(&bytes).map_err(ParseSessionError::new)?;
        Ok(Session(Arc::new(Mutex::new(keys))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_token_replaces_only_the_tokens_sent_with_its_request() {
        let session = Session::new();
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        session.store("b", "k", &[], bytes("first"));
        // Two concurrent requests.
        let sent = session.tokens("b", "k");
        session.store("b", "k", &sent, bytes("second"));
        session.store("b", "k", &sent, bytes("third"));
        assert_eq!(session.tokens("b", "k"), [bytes("second"), bytes("third")]);
        assert_eq!(session.tokens("b", "other"), Vec::<Bytes>::new());

        let text = session.to_string();
        let parsed: Session = text.parse().unwrap();
        assert_eq!(parsed.tokens("b", "k"), session.tokens("b", "k"));
        parsed.forget("b", "k");
        assert!(parsed.tokens("b", "k").is_empty());
        for invalid in ["ä", "AAAA", &text[..text.len() - 4]] {
            assert!(invalid.parse::<Session>().is_err(), "{invalid}");
        }
    }
}
