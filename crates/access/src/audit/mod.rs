//! The audit log: who did what, from where, and with which outcome.
//!
//! It records administrative requests, and authentication and authorization failures. All lines use
//! the target [`TARGET`] and have [bounded](bounded()) fields. Failures are rate-limited per
//! process, because a process has one log. Bucket changes are rate-limited too, because tenants can
//! make them, but at a much higher rate. Any other request that may have changed something is
//! always logged.

mod operation;
mod throttle;

use std::fmt::{self, Display, Write as _};
use std::net::{IpAddr, SocketAddr};

use quorate_protocol::{Rejection, Request, Response};

use self::operation::Operation;
pub use self::throttle::flush;
use crate::table::AuthError;

/// The `tracing` target of the audit log.
pub const TARGET: &str = "quorate_audit";

/// The maximum size of a field after escaping.
const FIELD_BYTES_MAX: usize = 512;

/// The protocol over which a client is connected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Protocol {
    /// The HTTP API.
    Http,
    /// The Redis frontend.
    Redis,
    /// The protocol used by nodes and the Rust client.
    Quic,
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Protocol::Http => "http",
            Protocol::Redis => "redis",
            Protocol::Quic => "quic",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    Ok,
    /// The request may have taken effect.
    Unknown,
    /// The request was authorized, but changed nothing.
    Rejected,
    Forbidden,
    Unauthenticated,
}

impl Outcome {
    fn name(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::Unknown => "unknown",
            Outcome::Rejected => "rejected",
            Outcome::Forbidden => "forbidden",
            Outcome::Unauthenticated => "unauthenticated",
        }
    }
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub struct Actor<'a> {
    /// The verified credential name. Never a token, or a name that the client merely claims.
    pub credential: Option<&'a str>,
    /// The client's IP address.
    pub address: Option<IpAddr>,
    /// The protocol of the client's connection.
    pub protocol: Protocol,
}

impl<'a> Actor<'a> {
    /// Creates the actor for a QUIC peer whose certificate has this name.
    #[must_use]
    pub fn quic(name: &'a str, address: SocketAddr) -> Self {
        Actor {
            credential: Some(name),
            address: Some(address.ip()),
            protocol: Protocol::Quic,
        }
    }

    /// Logs that the actor has no valid credential.
    pub fn authentication_failed(self, reason: &dyn Display) {
        let operation = Operation::new("authenticate");
        self.log(None, &operation, Outcome::Unauthenticated, Some(reason));
    }

    /// Logs that the actor's credential is unknown, revoked or expired.
    pub fn credential_denied(self, denied: &AuthError) {
        let credential = match denied {
            // Log nothing: the node could not check the credential, so this is not an
            // authentication failure.
            AuthError::NotLoaded | AuthError::NodeRemoved => return,
            AuthError::Unknown => self.credential,
            AuthError::Revoked(name, _) | AuthError::Expired(name, _) => Some(name.as_str()),
        };
        let actor = Actor {
            credential,
            address: self.address,
            protocol: self.protocol,
        };
        actor.authentication_failed(&format_args!("invalid credential: {denied}"));
    }

    /// Logs that the actor may not perform an action.
    pub fn authorization_failed(self, action: &'static str, reason: &dyn Display) {
        let operation = Operation::new(action);
        self.log(None, &operation, Outcome::Forbidden, Some(reason));
    }

    /// Logs a request that was rejected before it began. Only permission failures and
    /// administrative requests are logged.
    pub fn request_rejected(self, request: &Request, rejection: &Rejection) {
        let outcome = classify_rejection(rejection);
        if outcome == Outcome::Forbidden || operation::is_administrative(request) {
            self.log(
                None,
                &Operation::from_request(request),
                outcome,
                Some(rejection),
            );
        }
    }

    /// Starts the audit entry for an authorized request. Returns `None` unless the request is
    /// administrative.
    #[inline]
    #[must_use]
    pub fn begin(self, request: &Request) -> Option<Entry> {
        operation::is_administrative(request)
            .then(|| self.entry(Operation::all_from_request(request)))
    }

    /// Starts the audit entry for an administrative action that is not a [`Request`].
    #[must_use]
    pub fn begin_action(self, action: &'static str) -> Entry {
        self.entry(vec![Operation::new(action)])
    }

    fn entry(self, operations: Vec<Operation>) -> Entry {
        Entry(Box::new(EntryFields {
            credential: self.credential.map(str::to_owned),
            on_behalf_of: None,
            address: self.address,
            protocol: self.protocol,
            operations,
        }))
    }

    fn log(
        self,
        on_behalf_of: Option<&str>,
        operation: &Operation,
        outcome: Outcome,
        reason: Option<&dyn Display>,
    ) {
        if !throttle::should_log_line(self, on_behalf_of, operation.action, outcome) {
            return;
        }
        let message = match outcome {
            Outcome::Ok | Outcome::Unknown | Outcome::Rejected => "administrative request",
            Outcome::Forbidden => "authorization failed",
            Outcome::Unauthenticated => "authentication failed",
        };
        // `tracing` requires a constant level, hence the macro.
        macro_rules! log_at {
            ($level:expr) => {
                tracing::event!(
                    target: TARGET,
                    $level,
                    credential = self.credential.map(bounded),
                    on_behalf_of = on_behalf_of,
                    address = self.address.map(tracing::field::display),
                    protocol = self.protocol.name(),
                    action = operation.action,
                    resource = operation.resource.as_deref(),
                    detail = operation.detail.as_deref(),
                    outcome = outcome.name(),
                    reason = reason.map(bounded),
                    "{}",
                    message
                )
            };
        }
        if matches!(outcome, Outcome::Forbidden | Outcome::Unauthenticated) {
            log_at!(tracing::Level::WARN);
        } else {
            log_at!(tracing::Level::INFO);
        }
    }
}

/// Logs that a QUIC handshake failed because of a certificate or a TLS alert.
pub fn handshake_failed(address: SocketAddr, reason: &str) {
    let actor = Actor {
        credential: None,
        address: Some(address.ip()),
        protocol: Protocol::Quic,
    };
    let operation = Operation::new("handshake");
    actor.log(None, &operation, Outcome::Unauthenticated, Some(&reason));
}

fn classify_rejection(rejection: &Rejection) -> Outcome {
    match rejection {
        Rejection::PermissionDenied(_) => Outcome::Forbidden,
        _ => Outcome::Rejected,
    }
}

/// An administrative request in progress. Dropping it unfinished logs the outcome `unknown`, so a
/// client cannot hide a request by disconnecting.
#[derive(Debug)]
pub struct Entry(Box<EntryFields>);

#[derive(Debug)]
struct EntryFields {
    credential: Option<String>,
    on_behalf_of: Option<String>,
    address: Option<IpAddr>,
    protocol: Protocol,
    /// Empty once the entry has been logged.
    operations: Vec<Operation>,
}

impl Entry {
    /// Records the name of the token on whose behalf a gateway claims to act.
    pub fn set_end_user(&mut self, name: Option<&str>) {
        self.0.on_behalf_of = name.map(bounded);
    }

    /// If the request writes the access table, adds a line for each credential that differs from
    /// the `stored` versions of the table.
    pub fn add_credential_changes(&mut self, request: &Request, stored: &[impl AsRef<[u8]>]) {
        let changes = operation::credential_changes(request, stored);
        self.0.operations.extend(changes);
    }

    /// Logs the request, deriving the outcome from its response.
    pub fn finish(mut self, response: &Response) {
        match response {
            Response::Explained(explained) => match explained.response() {
                Ok(response) => self.finish(&response),
                Err(error) => self.log(Outcome::Unknown, Some(&error)),
            },
            Response::Rejected(rejection) => {
                self.log(classify_rejection(rejection), Some(rejection))
            }
            Response::QuorumTimeout(timeout) => self.log(Outcome::Unknown, Some(timeout)),
            Response::Repaired(repaired) if !repaired.unfinished.is_empty() => {
                self.log(Outcome::Unknown, Some(&repaired.unfinished[0]));
            }
            _ => self.log(Outcome::Ok, None),
        }
    }

    /// Logs the action as rejected with this error, or as successful if there is none.
    pub fn finish_action(mut self, error: Option<impl Display>) {
        match error {
            Some(error) => self.log(Outcome::Rejected, Some(&error)),
            None => self.log(Outcome::Ok, None),
        }
    }

    fn log(&mut self, outcome: Outcome, reason: Option<&dyn Display>) {
        let operations = std::mem::take(&mut self.0.operations);
        let actor = Actor {
            credential: self.0.credential.as_deref(),
            address: self.0.address,
            protocol: self.0.protocol,
        };
        for operation in &operations {
            actor.log(self.0.on_behalf_of.as_deref(), operation, outcome, reason);
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let reason = "request aborted (client disconnect, timeout or server shutdown)";
        self.log(Outcome::Unknown, Some(&reason));
    }
}

/// Truncates untrusted text for a log field to 512 bytes after escaping, plus a trailing `…`. Log
/// the result as a string, not with `%`, so that it is quoted and escaped.
#[must_use]
pub fn bounded(text: impl Display) -> String {
    let mut field = BoundedField {
        text: String::new(),
        bytes_left: FIELD_BYTES_MAX,
    };
    if write!(field, "{text}").is_err() {
        field.text.push('…');
    }
    field.text
}

struct BoundedField {
    text: String,
    bytes_left: usize,
}

impl fmt::Write for BoundedField {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            let json_bytes = if c.is_control() { 6 } else { c.len_utf8() };
            let bytes = c.escape_debug().len().max(json_bytes);
            self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(fmt::Error)?;
            self.text.push(c);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_bounded_after_escaping() {
        assert_eq!(bounded("carts"), "carts");
        for unit in ["x", "\0", "\n", "\"", "é", "\u{202e}", "\u{10ffff}"] {
            let field = bounded(unit.repeat(10_000));
            assert!(field.starts_with(unit) && field.ends_with('…'));
            for escaped in [format!("{field:?}"), serde_json::to_string(&field).unwrap()] {
                assert!(escaped.len() <= FIELD_BYTES_MAX + 5, "{escaped}");
            }
        }
    }
}
