//! Serialises the result of one batch operation.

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

/// The initial capacity of a result's text. It covers the result of a put.
const RESULT_BYTES_EXPECTED: usize = 128;

/// Serialises one result, given its index in the batch and its response metadata.
pub(crate) struct ResultWriter {
    pub(crate) index: usize,
    pub(crate) metadata: ResponseMetadata,
}

/// A serialised result for which no memory has been reserved yet.
pub(crate) struct OperationResult {
    status: StatusCode,
    pub(crate) document: SegmentedBody,
}

impl OperationResult {
    pub(crate) fn size_bytes(&self) -> usize {
        usize::try_from(self.document.length()).unwrap_or(usize::MAX)
    }
}

impl ResultWriter {
    /// Renders the result of a successful or failed operation.
    pub(crate) fn render_result(
        &self,
        operation: Operation,
        response: Result<Response, Problem>,
    ) -> OperationResult {
        let (status, document) = response
            .and_then(|response| self.render_response(operation, response))
            .unwrap_or_else(|problem| self.render_problem(&problem));
        OperationResult { status, document }
    }

    /// Reserves memory for a result until the client has read it. If memory is exhausted, a get
    /// fails, and a write returns only its status.
    pub(crate) fn reserve_or_drop_body(
        &self,
        operation: Operation,
        result: OperationResult,
        memory: &ResponseMemory,
    ) -> (SegmentedBody, MemoryGuard) {
        let (_, document) = match memory.reserve(result.size_bytes()) {
            Ok(memory) => return (result.document, memory),
            Err(problem) if operation == Operation::Get => self.render_problem(&problem),
            Err(_) => self.render_status(status_without_body(result.status)),
        };
        (document, MemoryGuard::default())
    }

    /// Renders a backend response, or returns the problem that it represents.
    fn render_response(
        &self,
        operation: Operation,
        response: Response,
    ) -> Result<(StatusCode, SegmentedBody), Problem> {
        let response = render::extract_key_result(operation, response)?;
        let status = render::http_status(operation, &response);
        Ok(match response {
            KeyResponse::Written { context } if !context.is_empty() => {
                let mut text = self.render_prefix(status);
                text.push_str(r#","context":""#);
                text.push_str(&headers::encode_context(&context));
                text.push_str(r#""}"#);
                (status, SegmentedBody::from_json(text))
            }
            KeyResponse::Written { .. } | KeyResponse::Absent | KeyResponse::Replies(_) => {
                self.render_status(status)
            }
            KeyResponse::Found(KeyContent::Values { siblings, context }) => {
                let opening = self.render_prefix(status) + ",";
                (status, siblings::json(&opening, siblings, &context, None))
            }
            KeyResponse::Found(KeyContent::Crdt(crdt)) => {
                self.render_members(status, &crdt::to_document(&crdt)?)
            }
        })
    }

    /// The result of an operation that failed.
    pub(crate) fn render_problem(&self, problem: &Problem) -> (StatusCode, SegmentedBody) {
        let mut members = json!({ "error": problem });
        if problem.is_key_not_found() {
            members["context"] = NO_VALUE.into();
        }
        self.render_members(problem.status(), &members)
    }

    /// Renders a result without further members.
    fn render_status(&self, status: StatusCode) -> (StatusCode, SegmentedBody) {
        let text = self.render_prefix(status) + "}";
        (status, SegmentedBody::from_json(text))
    }

    /// Renders a result from its status and a JSON object with further members.
    fn render_members(&self, status: StatusCode, members: &Json) -> (StatusCode, SegmentedBody) {
        let opening = self.render_prefix(status);
        let members = members.to_string();
        let separator = if members == "{}" { "" } else { "," };
        let text = format!("{opening}{separator}{}", &members[1..]);
        (status, SegmentedBody::from_json(text))
    }

    /// Renders the start of a result: its status, and the metadata that a standalone response
    /// carries in headers.
    fn render_prefix(&self, status: StatusCode) -> String {
        let mut text = String::with_capacity(RESULT_BYTES_EXPECTED);
        if self.index > 0 {
            text.push(',');
        }
        text.push_str("\n{\"status\":");
        text.push_str(status.as_str());
        if self.metadata.is_degraded {
            text.push_str(r#","degraded":"one""#);
        }
        if status.is_success()
            && let Some(token) = self.metadata.token
        {
            text.push_str(&format!(r#","fencing_token":{token}"#));
        }
        if let Some(explanation) = &self.metadata.explanation {
            text.push_str(&format!(r#","explain":{}"#, explain::to_json(explanation)));
        }
        text
    }
}
