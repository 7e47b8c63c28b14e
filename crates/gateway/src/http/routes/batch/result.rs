//! Writes the result of one operation of a batch.

use axum::http::StatusCode;
use quorate_protocol::{KeyContent, KeyResponse, Response};
use serde_json::{Value as Json, json};

use crate::http::gateway::ResponseMetadata;
use crate::http::problem::Problem;
use crate::http::request::headers;
use crate::http::request::params::Operation;
use crate::http::response::memory::{MemoryGuard, ResponseMemory, status_without_body};
use crate::http::response::siblings::{self, SegmentedBody};
use crate::http::response::{crdt, explain, render};
use crate::http::tags::NO_VALUE;

/// The place of a result in the response, and what came with the response.
pub(crate) struct ResultWriter {
    pub(crate) index: usize,
    pub(crate) extras: ResponseMetadata,
}

/// The result of an operation, before it has memory.
pub(crate) struct OperationResult {
    status: StatusCode,
    pub(crate) document: SegmentedBody,
}

impl OperationResult {
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.document.length()).unwrap_or(usize::MAX)
    }
}

impl ResultWriter {
    /// The result of an operation, whether it has succeeded or not.
    pub(crate) fn result(
        &self,
        operation: Operation,
        response: Result<Response, Problem>,
    ) -> OperationResult {
        let (status, document) = response
            .and_then(|response| self.response(operation, response))
            .unwrap_or_else(|problem| self.problem(&problem));
        OperationResult { status, document }
    }

    /// Reserves the memory that a result takes until the client has read it. Without enough memory,
    /// a get fails, and the result of a write is only its status.
    pub(crate) fn within_memory(
        &self,
        operation: Operation,
        result: OperationResult,
        memory: &ResponseMemory,
    ) -> (SegmentedBody, MemoryGuard) {
        let (_, document) = match memory.reserve(result.bytes()) {
            Ok(memory) => return (result.document, memory),
            Err(problem) if operation == Operation::Get => self.problem(&problem),
            Err(_) => self.members(status_without_body(result.status), &json!({})),
        };
        (document, MemoryGuard::default())
    }

    /// The result for the backend's response.
    fn response(
        &self,
        operation: Operation,
        response: Response,
    ) -> Result<(StatusCode, SegmentedBody), Problem> {
        let response = render::of_key(operation, response)?;
        let status = render::status_of(operation, &response);
        Ok(match response {
            KeyResponse::Written { context } if !context.is_empty() => {
                let context = headers::encode_context(&context);
                self.members(status, &json!({ "context": context }))
            }
            KeyResponse::Written { .. } | KeyResponse::Absent | KeyResponse::Replies(_) => {
                self.members(status, &json!({}))
            }
            KeyResponse::Found(KeyContent::Values { siblings, context }) => {
                let opening = self.opening(status) + ",";
                (status, siblings::json(&opening, siblings, &context, None))
            }
            KeyResponse::Found(KeyContent::Crdt(crdt)) => self.members(status, &crdt::show(&crdt)?),
        })
    }

    /// The result of an operation that failed.
    pub(crate) fn problem(&self, problem: &Problem) -> (StatusCode, SegmentedBody) {
        let mut members = json!({ "error": problem });
        if problem.is_absent() {
            members["context"] = NO_VALUE.into();
        }
        self.members(problem.status(), &members)
    }

    /// A result with these members, which are an object.
    fn members(&self, status: StatusCode, members: &Json) -> (StatusCode, SegmentedBody) {
        let (opening, members) = (self.opening(status), members.to_string());
        let separator = if members == "{}" { "" } else { "," };
        let text = format!("{opening}{separator}{}", &members[1..]);
        (status, SegmentedBody::of_json(text))
    }

    /// The beginning of the result: its status, and what the response to a single request has in
    /// headers.
    fn opening(&self, status: StatusCode) -> String {
        let separator = if self.index == 0 { "" } else { "," };
        let mut text = format!("{separator}\n{{\"status\":{}", status.as_u16());
        if self.extras.is_degraded {
            text.push_str(r#","degraded":"one""#);
        }
        if let Some(token) = self.extras.token.filter(|_| status.is_success()) {
            text.push_str(&format!(r#","fencing_token":{token}"#));
        }
        if let Some(explanation) = &self.extras.explanation {
            text.push_str(&format!(r#","explain":{}"#, explain::member(explanation)));
        }
        text
    }
}
