//! Writes the result of one operation of a batch.

use axum::http::StatusCode;
use quorate_protocol::{Answer, KeyAnswer, KeyContent};
use serde_json::{Value as Json, json};

use crate::http::gateway::AnswerExtras;
use crate::http::problem::Problem;
use crate::http::request::headers;
use crate::http::request::params::Operation;
use crate::http::response::siblings::{self, Document};
use crate::http::response::{answers, crdt, explain};
use crate::http::tags::NO_VALUE;

/// The place of a result in the response, and what came with the answer.
pub(crate) struct ResultWriter {
    pub(crate) index: usize,
    pub(crate) extras: AnswerExtras,
}

impl ResultWriter {
    /// The result for the backend's answer.
    pub(crate) fn answer(
        &self,
        operation: Operation,
        answer: Answer,
    ) -> Result<(StatusCode, Document), Problem> {
        let answer = answers::of_key(operation, answer)?;
        let status = answers::status_of(operation, &answer);
        Ok(match answer {
            KeyAnswer::Written { context } if !context.is_empty() => {
                let context = headers::encode_context(&context);
                self.members(status, &json!({ "context": context }))
            }
            KeyAnswer::Written { .. } | KeyAnswer::Absent | KeyAnswer::Replies(_) => {
                self.members(status, &json!({}))
            }
            KeyAnswer::Found(KeyContent::Values { siblings, context }) => {
                let opening = self.opening(status) + ",";
                (status, siblings::json(&opening, siblings, &context, None))
            }
            KeyAnswer::Found(KeyContent::Crdt(crdt)) => self.members(status, &crdt::show(&crdt)?),
        })
    }

    /// The result of an operation that failed.
    pub(crate) fn problem(&self, problem: &Problem) -> (StatusCode, Document) {
        let mut members = json!({ "error": problem });
        if problem.is_absent() {
            members["context"] = NO_VALUE.into();
        }
        self.members(problem.status(), &members)
    }

    /// A result with these members, which are an object.
    pub(crate) fn members(&self, status: StatusCode, members: &Json) -> (StatusCode, Document) {
        let (opening, members) = (self.opening(status), members.to_string());
        let separator = if members == "{}" { "" } else { "," };
        let text = format!("{opening}{separator}{}", &members[1..]);
        (status, Document::of_json(text))
    }

    /// The beginning of the result: its status, and what the response to a single request has in
    /// headers.
    fn opening(&self, status: StatusCode) -> String {
        let separator = if self.index == 0 { "" } else { "," };
        let mut text = format!("{separator}\n{{\"status\":{}", status.as_u16());
        if self.extras.is_degraded {
            text.push_str(r#","degraded":"one""#);
        }
        if let Some(explanation) = &self.extras.explanation {
            text.push_str(&format!(r#","explain":{}"#, explain::member(explanation)));
        }
        text
    }
}
