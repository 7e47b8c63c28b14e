//! Errors as `application/problem+json` (RFC 9457).

use axum::body::Body;
use axum::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response as HttpResponse};
use quorate_protocol::{QuorumFailureCause, QuorumTimeout, RegionReplicas, Rejection, with_hint};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value as Json, json};

use super::hints;
use super::tags::{CONTEXT, NO_VALUE};
use crate::shared::quotas::QuotaExceeded;

/// Defines [`ProblemKind`] from one row per kind: status, slug, title and, for transient problems,
/// the `Retry-After` delay in seconds.
macro_rules! kinds {
    ($($kind:ident: $status:ident, $slug:literal, $title:literal $(, retry $after:literal)?;)*) => {
        /// The kinds of problems. Slug and status are a public contract, because other programs
        /// rely on them.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum ProblemKind {
            $($kind),*
        }

        impl ProblemKind {
            /// Every kind, for the OpenAPI document.
            #[cfg(test)]
            pub(crate) const ALL: &[ProblemKind] = &[$(ProblemKind::$kind),*];

            /// Returns the status, the slug (the last segment of the type URN) and the title.
            pub(crate) fn status_slug_and_title(self) -> (StatusCode, &'static str, &'static str) {
                match self {
                    $(ProblemKind::$kind => (StatusCode::$status, $slug, $title)),*
                }
            }

            fn retry_after_s(self) -> Option<u32> {
                match self {
                    $($(ProblemKind::$kind => Some($after),)?)*
                    _ => None,
                }
            }
        }
    };
}

kinds! {
    Malformed: BAD_REQUEST, "malformed", "Malformed request";
    BadParameter: BAD_REQUEST, "bad-parameter", "Invalid query parameter";
    BadContext: BAD_REQUEST, "bad-context", "Invalid context";
    BadBody: BAD_REQUEST, "bad-body", "Incomplete body";
    UnsupportedEncoding: UNSUPPORTED_MEDIA_TYPE, "unsupported-encoding",
        "Unsupported content encoding";
    Unauthenticated: UNAUTHORIZED, "unauthenticated", "Authentication required";
    PermissionDenied: FORBIDDEN, "permission-denied", "Permission denied";
    OriginNotAllowed: FORBIDDEN, "origin-not-allowed", "Origin not allowed";
    UnknownHost: MISDIRECTED_REQUEST, "unknown-host", "Unknown host";
    UnsupportedMediaType: UNSUPPORTED_MEDIA_TYPE, "unsupported-media-type", "Unsupported media \
        type";
    TooManyRequests: TOO_MANY_REQUESTS, "too-many-requests", "Too many requests", retry 1;
    RangeNotSatisfiable: RANGE_NOT_SATISFIABLE, "range-not-satisfiable", "Range not satisfiable";
    KeyNotFound: NOT_FOUND, "key-not-found", "Key not found";
    BucketNotFound: NOT_FOUND, "bucket-not-found", "Bucket not found";
    NoSuchRoute: NOT_FOUND, "no-such-route", "Route not found";
    MethodNotAllowed: METHOD_NOT_ALLOWED, "method-not-allowed", "Method not allowed";
    BodyTimeout: REQUEST_TIMEOUT, "body-timeout", "Request body timeout";
    TooManySiblings: CONFLICT, "too-many-siblings", "Too many siblings";
    LimitExceeded: CONFLICT, "limit-exceeded", "Limit exceeded";
    TooLarge: PAYLOAD_TOO_LARGE, "too-large", "Value too large";
    InvalidArgument: UNPROCESSABLE_ENTITY, "invalid-argument", "Unprocessable request";
    NotSupported: UNPROCESSABLE_ENTITY, "not-supported", "Not supported";
    Rejected: UNPROCESSABLE_ENTITY, "rejected", "Rejected by a newer node";
    Internal: INTERNAL_SERVER_ERROR, "internal", "Internal error";
    Unavailable: SERVICE_UNAVAILABLE, "unavailable", "Quorum unavailable", retry 1;
    Overloaded: SERVICE_UNAVAILABLE, "overloaded", "Overloaded", retry 1;
    Draining: SERVICE_UNAVAILABLE, "draining", "Node shutting down", retry 1;
    NodeRemoved: SERVICE_UNAVAILABLE, "node-removed", "Node removed", retry 1;
    // Some problems have a longer retry delay. A failed disk, for example, needs an operator.
    DiskFailed: SERVICE_UNAVAILABLE, "disk-failed", "Disk failed", retry 30;
    LayoutMismatch: SERVICE_UNAVAILABLE, "layout-mismatch", "Layout version mismatch", retry 1;
    Corrupt: SERVICE_UNAVAILABLE, "corrupt", "Corrupt record", retry 1;
    Recovering: SERVICE_UNAVAILABLE, "recovering", "Replica not ready", retry 1;
    NotReady: SERVICE_UNAVAILABLE, "not-ready", "Not ready", retry 1;
    BadProperties: BAD_REQUEST, "bad-properties", "Invalid bucket properties";
    ConditionFailed: PRECONDITION_FAILED, "condition-failed", "Condition failed";
    Conflict: CONFLICT, "conflict", "Conflict";
    Locked: LOCKED, "locked", "Lock held by another client";
    LockNotHeld: CONFLICT, "lock-not-held", "Lock not held";
    NotFound: NOT_FOUND, "not-found", "Not found";
    BucketChanged: SERVICE_UNAVAILABLE, "bucket-changed", "Bucket changed concurrently", retry 1;
    BucketClosed: SERVICE_UNAVAILABLE, "bucket-closed", "Bucket closed for a restore", retry 5;
    DiskFull: INSUFFICIENT_STORAGE, "disk-full", "Disk nearly full", retry 30;
    HintsFull: SERVICE_UNAVAILABLE, "hints-full", "Hint storage full", retry 30;
    SessionNotSatisfied: SERVICE_UNAVAILABLE, "session-not-satisfied",
        "Session guarantee not met", retry 1;
    ReadFailed: SERVICE_UNAVAILABLE, "read-failed", "Disk read failed", retry 1;
    ClockSkew: SERVICE_UNAVAILABLE, "clock-skew", "Clock not synchronized", retry 30;
    BatchDeadlineExceeded: SERVICE_UNAVAILABLE, "batch-deadline-exceeded", "Batch deadline \
        exceeded", retry 1;
    TemporarilyRejected: SERVICE_UNAVAILABLE, "temporarily-rejected",
        "Temporarily rejected by a newer node", retry 1;
    QuorumTimeout: GATEWAY_TIMEOUT, "quorum-timeout", "Quorum timeout", retry 1;
}

/// An error response: its kind, a human-readable message, and RFC 9457 extension members.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Problem {
    kind: ProblemKind,
    detail: String,
    members: Vec<(&'static str, Json)>,
    allow: Option<&'static str>,
    retry_after_s: Option<u32>,
}

impl Problem {
    /// Creates a problem. `detail` states the condition, the facts and at most one hint.
    pub(crate) fn new(kind: ProblemKind, detail: impl Into<String>) -> Self {
        Problem {
            kind,
            detail: detail.into(),
            members: Vec::new(),
            allow: None,
            retry_after_s: kind.retry_after_s(),
        }
    }

    /// Creates the problem for a malformed request.
    pub(crate) fn malformed(detail: impl Into<String>) -> Self {
        Problem::new(ProblemKind::Malformed, detail)
    }

    /// Adds an extension member to the JSON document.
    pub(crate) fn with_member(mut self, name: &'static str, value: impl Into<Json>) -> Self {
        self.members.push((name, value.into()));
        self
    }

    /// Prefixes the message, for example with the location of the error in the request.
    pub(crate) fn prefix_detail(mut self, prefix: &str) -> Self {
        self.detail = format!("{prefix}: {}", self.detail);
        self
    }

    /// Adds the regions with missing replicas, if they are known.
    fn with_regions(self, regions: &[RegionReplicas]) -> Self {
        match regions {
            [] => self,
            regions => self.with_member("regions", json!(regions)),
        }
    }

    /// The problem for a method that the route does not support. `allow` lists the supported ones.
    pub(crate) fn method_not_allowed(method: &str, allow: &'static str) -> Self {
        let mut problem = Problem::new(
            ProblemKind::MethodNotAllowed,
            format!("method {method} not allowed; use one of {allow}."),
        );
        problem.allow = Some(allow);
        problem
    }

    /// The problem for a credential that has exceeded a rate limit.
    pub(crate) fn too_many_requests(credential: &str, exceeded: QuotaExceeded) -> Self {
        let QuotaExceeded { setting, wait } = exceeded;
        let detail = format!(
            "rate limit exceeded: credential '{credential}' on this node ({setting}); retry later."
        );
        let mut problem = Problem::new(ProblemKind::TooManyRequests, detail);
        problem.retry_after_s = Some(wait.as_secs_f64().ceil().max(1.0) as u32);
        problem
    }

    /// Whether a later retry of the same request may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        self.retry_after_s.is_some()
    }

    /// Whether the requested key was not found.
    pub(crate) fn is_key_not_found(&self) -> bool {
        self.kind == ProblemKind::KeyNotFound
    }

    /// The status of the response.
    pub(crate) fn status(&self) -> StatusCode {
        self.kind.status_slug_and_title().0
    }

    /// The error message.
    pub(crate) fn detail(&self) -> &str {
        &self.detail
    }

    #[cfg(test)]
    pub(crate) fn kind(&self) -> ProblemKind {
        self.kind
    }
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (status, slug, title) = self.kind.status_slug_and_title();
        let mut map = serializer.serialize_map(Some(4 + self.members.len()))?;
        map.serialize_entry("type", &format_args!("urn:quorate:problem:{slug}"))?;
        map.serialize_entry("title", title)?;
        map.serialize_entry("status", &status.as_u16())?;
        map.serialize_entry("detail", &self.detail)?;
        for (name, value) in &self.members {
            map.serialize_entry(name, value)?;
        }
        map.end()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> HttpResponse {
        // Serialisation cannot fail: the document has only strings, numbers and maps with string
        // keys.
        let body = serde_json::to_vec(&self).unwrap_or_default();
        let mut response = HttpResponse::new(Body::from(body));
        *response.status_mut() = self.status();
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if let Some(seconds) = self.retry_after_s {
            headers.insert(RETRY_AFTER, seconds.into());
        }
        if self.is_key_not_found() {
            headers.insert(CONTEXT, HeaderValue::from_static(NO_VALUE));
        }
        if self.kind == ProblemKind::Unauthenticated {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(allow) = self.allow {
            headers.insert(ALLOW, HeaderValue::from_static(allow));
        }
        response
    }
}

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Self {
        let detail = with_full_stop(&with_hint(&rejection, hints::rejection_hint(&rejection)));
        let problem = |kind| Problem::new(kind, detail.clone());
        match rejection {
            _ if rejection.is_bucket_not_found() => problem(ProblemKind::BucketNotFound),
            Rejection::Malformed(_) => problem(ProblemKind::Malformed),
            Rejection::BadContext(_) => problem(ProblemKind::BadContext),
            Rejection::TooLarge { size, limit } => problem(ProblemKind::TooLarge)
                .with_member("size", size)
                .with_member("limit", limit),
            Rejection::ChangeBlocked(_) if rejection.is_conflict() => {
                problem(ProblemKind::Conflict)
            }
            Rejection::InvalidArgument(_)
            | Rejection::BucketMismatch(_)
            | Rejection::ChangeBlocked(_) => problem(ProblemKind::InvalidArgument),
            Rejection::TooManySiblings { count, limit } => problem(ProblemKind::TooManySiblings)
                .with_member("count", count)
                .with_member("limit", limit),
            Rejection::SiblingsTooLarge { size, limit } => problem(ProblemKind::TooManySiblings)
                .with_member("size", size)
                .with_member("limit", limit),
            Rejection::Unavailable {
                needed,
                responded,
                regions,
            } => problem(ProblemKind::Unavailable)
                .with_member("needed", needed)
                .with_member("responded", responded)
                .with_regions(&regions),
            Rejection::NoReplicas(_) => problem(ProblemKind::Unavailable)
                .with_member("needed", 1)
                .with_member("responded", 0),
            Rejection::Overloaded => problem(ProblemKind::Overloaded),
            Rejection::Draining => problem(ProblemKind::Draining),
            Rejection::NodeRemoved => problem(ProblemKind::NodeRemoved),
            Rejection::DiskFailed(_) => problem(ProblemKind::DiskFailed),
            Rejection::LayoutMismatch { version } => {
                problem(ProblemKind::LayoutMismatch).with_member("layout_version", version)
            }
            Rejection::Corrupt(_) => problem(ProblemKind::Corrupt),
            Rejection::Recovering(_) => problem(ProblemKind::Recovering),
            Rejection::PermissionDenied(_) => problem(ProblemKind::PermissionDenied),
            Rejection::ConditionFailed(_) => problem(ProblemKind::ConditionFailed),
            Rejection::Conflict(_) => problem(ProblemKind::Conflict),
            Rejection::LimitExceeded(_) => problem(ProblemKind::LimitExceeded),
            Rejection::NotFound(_) => problem(ProblemKind::NotFound),
            Rejection::BucketChanged(_) => problem(ProblemKind::BucketChanged),
            Rejection::BucketClosed(_) => problem(ProblemKind::BucketClosed),
            Rejection::DiskFull { .. } => problem(ProblemKind::DiskFull),
            Rejection::HintsFull { .. } => problem(ProblemKind::HintsFull),
            Rejection::SessionNotSatisfied => problem(ProblemKind::SessionNotSatisfied),
            Rejection::ReadFailed(_) => problem(ProblemKind::ReadFailed),
            Rejection::ClockSkew(_) => problem(ProblemKind::ClockSkew),
            Rejection::Unknown(_) if rejection.may_succeed_elsewhere() => {
                problem(ProblemKind::TemporarilyRejected)
            }
            Rejection::Unknown(_) => problem(ProblemKind::Rejected),
        }
    }
}

impl From<QuorumTimeout> for Problem {
    fn from(timeout: QuorumTimeout) -> Self {
        let hint = "for multi-value buckets, retry the PUT with the same Quorate-Context \
             (may create a sibling)";
        Problem::quorum_timeout(timeout, hint)
    }
}

impl Problem {
    /// Creates the problem for a CRDT update that missed its quorum. The outcome may be unknown.
    pub(crate) fn crdt_quorum_timeout(timeout: QuorumTimeout) -> Self {
        let hint = "retry increments with the same op_id and \"retry\": true to avoid double \
            counting (not supported with ttl)";
        Problem::quorum_timeout(timeout, hint)
    }

    /// The problem for a missed quorum. `if_unknown` is the hint for an unknown outcome.
    pub(crate) fn quorum_timeout(timeout: QuorumTimeout, if_unknown: &str) -> Self {
        let hint = match timeout.cause() {
            _ if timeout.may_have_written => Some(if_unknown),
            QuorumFailureCause::TimedOut => Some("retry with a longer ?timeout="),
            _ => timeout.default_hint(),
        };
        Problem::new(
            ProblemKind::QuorumTimeout,
            with_full_stop(&with_hint(&timeout, hint)),
        )
        .with_member("needed", timeout.needed)
        .with_member("responded", timeout.responded)
        .with_member("timed_out", timeout.timed_out)
        .with_member("cause", timeout.cause().name())
        .with_member("may_have_written", json!(timeout.may_have_written))
        .with_regions(&timeout.regions)
    }
}

/// Terminates a message with a full stop. The message is not capitalised, because it may begin with
/// a parameter name.
fn with_full_stop(text: &str) -> String {
    match text.trim_end() {
        "" => "unknown error.".to_owned(),
        text if text.ends_with(['.', '!', '?']) => text.to_owned(),
        text => format!("{text}."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_standard_members_come_first() {
        let problem =
            Problem::new(ProblemKind::KeyNotFound, "Nothing here.").with_member("count", 3);
        assert_eq!(
            serde_json::to_string(&problem).unwrap(),
            "{\"type\":\"urn:quorate:problem:key-not-found\",\"title\":\"Key not found\",\
             \"status\":404,\"detail\":\"Nothing here.\",\"count\":3}"
        );
    }

    #[test]
    fn messages_end_with_a_full_stop() {
        assert_eq!(with_full_stop("w is more than n"), "w is more than n.");
        assert_eq!(with_full_stop("Done."), "Done.");
        assert_eq!(with_full_stop(""), "unknown error.");
    }
}
