//! Allowlist validation of request inputs: every input either takes effect or causes a rejection.
//!
//! Each route declares an [`InputSpec`]. Any other API header is rejected before the handler runs,
//! as is a query or body that the route does not read. `params` checks parameter names, and
//! `json_body` rejects `null` and duplicate members.
//!
//! Headers that are not part of the API are ignored, because browsers and proxies add their own.

use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, Method};
use bytes::Bytes;
use quorate_crdt::Operation;
use quorate_protocol::{KeyWrite, Options};

use super::headers::META_PREFIX;
use super::params::{self, ParamError};
use super::{body, request_id};
use crate::http::problem::{Problem, ProblemKind};

/// A header that has a meaning in the API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Header {
    IfMatch,
    IfNoneMatch,
    IfModifiedSince,
    IfUnmodifiedSince,
    Range,
    IfRange,
    Session,
    Context,
    /// Any `Quorate-Meta-NAME`.
    Meta,
    LastEventId,
    ContentEncoding,
    /// `Idempotency-Key`, which is unsupported. Ignoring it would let the client assume that a
    /// write is safe to retry.
    IdempotencyKey,
    /// A header that every route accepts.
    Common,
    /// A header that no route accepts, such as a misspelled name or a response header.
    Unknown,
}

impl Header {
    fn classify(name: &HeaderName) -> Option<Header> {
        Some(match name.as_str() {
            "if-match" => Header::IfMatch,
            "if-none-match" => Header::IfNoneMatch,
            "if-modified-since" => Header::IfModifiedSince,
            "if-unmodified-since" => Header::IfUnmodifiedSince,
            "range" => Header::Range,
            "if-range" => Header::IfRange,
            "quorate-session" => Header::Session,
            "quorate-context" => Header::Context,
            "last-event-id" => Header::LastEventId,
            "content-encoding" => Header::ContentEncoding,
            "idempotency-key" | "x-idempotency-key" => Header::IdempotencyKey,
            // Accept `Content-Type` on every route, because many libraries send it even without a
            // body.
            "authorization" | "content-type" | "quorate-request-id" => Header::Common,
            "content-range" => Header::Unknown,
            name if name.starts_with(META_PREFIX) => Header::Meta,
            name if name.starts_with("quorate-") => Header::Unknown,
            _ => return None,
        })
    }

    /// Whether the header's value is a list, in which case the handler reads all its occurrences.
    fn is_list(self) -> bool {
        use Header::{ContentEncoding, IfMatch, IfNoneMatch, Session};
        matches!(self, IfMatch | IfNoneMatch | Session | ContentEncoding)
    }

    /// Returns the problem for sending this header to a route that does not accept it.
    fn not_accepted_problem(self, name: &HeaderName) -> Problem {
        use ProblemKind::{Malformed, NotSupported};
        let (kind, remedy) = match self {
            Header::IfMatch | Header::IfNoneMatch => (
                NotSupported,
                "only valid for single-key requests; in a batch, use the 'if_match' and \
                 'if_none_match' fields",
            ),
            Header::IfModifiedSince | Header::IfUnmodifiedSince => (
                NotSupported,
                "modification times are not tracked; use 'if-match' with an ETag",
            ),
            Header::Session => (
                NotSupported,
                "sessions are not supported for listings, batches, locks or watches",
            ),
            Header::Context => (
                Malformed,
                "only valid for puts and deletes; in set, map and batch operations, use the \
                 'context' field",
            ),
            Header::Meta => (Malformed, "only valid when writing a value with PUT"),
            Header::Range | Header::IfRange => {
                (Malformed, "only valid when reading a value with GET")
            }
            Header::LastEventId => (Malformed, "only valid for watches"),
            Header::ContentEncoding => (Malformed, "no request body is expected"),
            Header::IdempotencyKey => {
                return Problem::malformed(format!(
                    "unsupported header '{name}': the request was not applied; for idempotent \
                     retries, set 'op_id' and \"retry\": true in the body (increments) or use \
                     'if-match' (other writes)."
                ));
            }
            Header::Common | Header::Unknown => (Malformed, "unknown request header"),
        };
        let name = params::truncate_for_error(name.as_str());
        let detail = format!("header '{name}' does not apply to this request: {remedy}.");
        Problem::new(kind, detail)
    }
}

/// Which query parameters a route accepts.
#[derive(Clone, Copy, Debug, Default)]
enum QueryPolicy {
    #[default]
    None,
    /// Accepts only parameters that are not part of the API.
    Unknown,
    /// The handler validates the parameters.
    Parsed,
}

/// The inputs that a route accepts. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct InputSpec {
    headers: &'static [Header],
    query: QueryPolicy,
    has_body: bool,
}

impl InputSpec {
    pub(crate) fn headers(self, headers: &'static [Header]) -> Self {
        InputSpec { headers, ..self }
    }

    /// Accepts a query, which the handler parses with `params`.
    pub(crate) fn query(mut self) -> Self {
        self.query = QueryPolicy::Parsed;
        self
    }

    /// Ignores parameters that are not part of the API, because monitors add cache busters.
    pub(crate) fn ignore_unknown_parameters(mut self) -> Self {
        self.query = QueryPolicy::Unknown;
        self
    }

    /// Accepts a body, which the handler reads.
    pub(crate) fn body(mut self) -> Self {
        self.has_body = true;
        self
    }

    /// Rejects a request with an undeclared input or a duplicate header. `wait_max` is how long to
    /// wait for the end of a body that must be empty.
    pub(crate) async fn check(
        self,
        parts: &Parts,
        body: &mut Body,
        wait_max: Duration,
    ) -> Result<(), Problem> {
        for name in parts.headers.keys() {
            let Some(header) = Header::classify(name) else {
                continue;
            };
            if !self.accepts_header(header, &parts.method) {
                return Err(header.not_accepted_problem(name));
            }
            if !header.is_list() && parts.headers.get_all(name).iter().nth(1).is_some() {
                return Err(Problem::malformed(format!(
                    "header '{name}' specified more than once."
                )));
            }
        }
        request_id::check(&parts.headers)?;
        match self.query {
            QueryPolicy::None => _ = params::parse_single(parts.uri.query(), &[])?,
            QueryPolicy::Unknown => params::reject_api_parameters(parts.uri.query())?,
            QueryPolicy::Parsed => {}
        }
        if !self.has_body && !body::is_empty(body, wait_max).await {
            return Err(Problem::malformed(
                "unexpected request body; pass options as query parameters or headers.",
            ));
        }
        Ok(())
    }

    fn accepts_header(self, header: Header, method: &Method) -> bool {
        match header {
            Header::Common => true,
            Header::ContentEncoding => self.has_body,
            // Accept this header on reads, because caches add it automatically. Responses have no
            // modification date, so they always count as modified.
            Header::IfModifiedSince => method.is_safe(),
            // Accept this header on reads, because they are always safe to retry.
            Header::IdempotencyKey => method.is_safe(),
            _ => self.headers.contains(&header),
        }
    }
}

/// Whether a write begins with a quorum read, and therefore uses `r` and `pr`.
pub(crate) fn begins_with_read(write: &KeyWrite) -> bool {
    write.begins_with_read(|encoded: &Bytes, has_context| {
        Operation::decode(encoded).is_ok_and(|operation| operation.needs_read(has_context))
    })
}

/// Rejects `r` and `pr` unless the request performs a read.
pub(crate) fn check_read_quorums(
    options: &Options,
    performs_read: impl FnOnce() -> bool,
) -> Result<(), ParamError> {
    let reason = "only valid for reads, conditional writes, bounded increments and removals \
         without a causal context";
    let quorums = [("r", options.r), ("pr", options.pr)];
    match quorums.into_iter().find(|(_, quorum)| quorum.is_some()) {
        Some((name, _)) if !performs_read() => Err(ParamError::NoEffect { name, why: reason }),
        _ => Ok(()),
    }
}

/// Rejects a write whose condition would override its context.
pub(crate) fn check_context(write: &KeyWrite) -> Result<(), Problem> {
    if write.overrides_context() {
        return Err(Problem::new(
            ProblemKind::InvalidArgument,
            "'if-match: *' cannot be combined with a causal context.",
        ));
    }
    Ok(())
}
