//! Query tracing: requests that return the steps of their execution.

use std::fmt;

use serde::Serialize;

use crate::error::Error;

/// The result of a request with its execution trace, requested by
/// [`explain`](crate::GetRequest::explain).
#[must_use = "the result may be an error"]
#[derive(Debug)]
#[non_exhaustive]
pub struct ExplainOutput<T> {
    /// The regular result of the request.
    pub result: Result<T, Error>,
    /// The execution trace, which failed requests also have. `None` if no node coordinated the
    /// request, for example because none was reachable.
    pub explanation: Option<Explanation>,
    /// The fencing token, if the request was a write to a linearizable bucket.
    pub(crate) token: Option<u64>,
}

impl<T> ExplainOutput<T> {
    /// The result of a request that was not sent.
    pub(crate) fn unsent(result: Result<T, Error>) -> Self {
        ExplainOutput {
            result,
            explanation: None,
            token: None,
        }
    }

    /// Converts the result, and keeps the explanation and the token.
    pub(crate) fn and_then<U>(
        self,
        convert: impl FnOnce(T) -> Result<U, Error>,
    ) -> ExplainOutput<U> {
        ExplainOutput {
            result: self.result.and_then(convert),
            explanation: self.explanation,
            token: self.token,
        }
    }
}

impl ExplainOutput<()> {
    /// Stores the explanation and fencing token of one request in a multi-request operation, and
    /// returns that request's result.
    pub(crate) fn record<T>(&mut self, step: ExplainOutput<T>) -> Result<T, Error> {
        self.explanation = step.explanation;
        self.token = step.token;
        step.result
    }
}

/// An execution trace: which replicas were contacted, their responses and latencies, and why
/// siblings remain.
///
/// `Display` and `Serialize` produce the JSON document that the HTTP API returns for
/// `explain=true`. Its content is unstable, and may change in any version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(transparent)]
pub struct Explanation(pub(crate) quorate_protocol::Explanation);

impl Explanation {
    /// Returns the name of the coordinator node.
    #[must_use]
    pub fn coordinator(&self) -> &str {
        &self.0.coordinator
    }

    /// Returns the name of the bucket's keyspace.
    #[must_use]
    pub fn keyspace(&self) -> &str {
        &self.0.keyspace
    }

    /// Returns the home region, which hosts the write owners. `None` if the bucket has only one
    /// region.
    #[must_use]
    pub fn home(&self) -> Option<&str> {
        self.0.home.as_deref()
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string_pretty(self).map_err(|_| fmt::Error)?)
    }
}

/// A request that resolves to an [`ExplainOutput`].
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct ExplainRequest<R>(pub(crate) R);
