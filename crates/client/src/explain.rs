//! Query tracing: requests that return the steps of their execution.

use std::fmt;

use serde::Serialize;

use crate::error::Error;

/// The result of a request, and an explanation of how it came about.
#[derive(Debug)]
#[non_exhaustive]
pub struct ExplainOutput<T> {
    /// The result that the same request has without an explanation.
    pub result: Result<T, Error>,
    /// How the nodes handled the request. Failed requests have an explanation, too. `None` if no
    /// node looked at the request, for example because no node could be reached or because the
    /// bucket's name was refused.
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

/// How the nodes handled a request: which replicas were asked for what, what each answered and
/// when, and why siblings remain.
///
/// It is printed and serialized as the JSON document that nodes return over HTTP for
/// `explain=true`. Later versions may add members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(transparent)]
pub struct Explanation(pub(crate) quorate_protocol::Explanation);

impl Explanation {
    /// The name of the node that handled the request.
    #[must_use]
    pub fn coordinator(&self) -> &str {
        &self.0.coordinator
    }

    /// The name of the bucket's replica set.
    #[must_use]
    pub fn replica_set(&self) -> &str {
        &self.0.replica_set
    }

    /// The home region of that set, which has its write owners. `None` if the set has only one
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

/// A request with an explanation, under construction: await it to send it.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct ExplainRequest<R>(pub(crate) R);
