//! The state that all request builders share: option validation, sending and write retries.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::Operation;
use quorate_protocol::{
    Action, Backoff, Change, Condition, ExpirySpec, KeyResponse, KeyWrite, Quorum, Rejection,
    Request, Response, Value, Write,
};
use tokio::time::Instant;

use crate::client::{Client, deadline, remaining};
use crate::context::Context;
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::op_id::GeneratedId;
use crate::quorum::IntoQuorum;

/// The backoff before retrying a write with an unknown outcome, which gives the cluster time to
/// detect a failed coordinator. Jitter adds up to 100%.
const BACKOFF: Backoff = Backoff::from_millis(100, 60_000);

/// How often one write replaces an expired operation id. Once is enough if the nodes' clocks agree.
const OP_ID_REPLACEMENTS_MAX: u32 = 3;

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

#[derive(Clone, Debug)]
pub(crate) struct RequestBuilder<R> {
    pub(crate) client: Client,
    pub(crate) request: R,
    pub(crate) timeout: Duration,
    /// The first validation error. It is deferred until the request is awaited, so that builder
    /// methods can be chained.
    invalid: Option<String>,
    options_set: Vec<&'static str>,
    /// The options that do not apply to this operation, with the reason.
    forbidden: Vec<(&'static str, &'static str)>,
    /// For a write: the operation ids that the client generates, by the index of their key.
    generated_ids: Vec<(usize, GeneratedId)>,
}

impl<R> RequestBuilder<R> {
    pub(crate) fn new(client: &Client, request: R) -> Self {
        RequestBuilder {
            client: client.clone(),
            request,
            timeout: client.timeout,
            invalid: None,
            options_set: Vec::new(),
            forbidden: Vec::new(),
            generated_ids: Vec::new(),
        }
    }

    pub(crate) fn invalidate(&mut self, reason: impl Into<String>) {
        self.invalid.get_or_insert(reason.into());
    }

    /// Records that the caller has set an option. A duplicate or forbidden option is invalid.
    pub(crate) fn mark_set(&mut self, option: &'static str) {
        if self.options_set.contains(&option) {
            self.invalidate(duplicate_option(option));
        }
        if let Some((_, reason)) = self.forbidden.iter().find(|(name, _)| *name == option) {
            self.invalidate(format!(
                "{option} has no effect: {reason}; remove the option"
            ));
        }
        self.options_set.push(option);
    }

    pub(crate) fn forbid(&mut self, option: &'static str, reason: &'static str) {
        self.forbidden.push((option, reason));
    }

    pub(crate) fn options_set(&self) -> &[&'static str] {
        &self.options_set
    }

    /// Marks a quorum option as set, and converts its value.
    pub(crate) fn quorum(
        &mut self,
        option: &'static str,
        value: impl IntoQuorum,
    ) -> Option<Quorum> {
        self.mark_set(option);
        let quorum = value.into_quorum();
        quorum
            .map_err(|reason| self.invalidate(format!("{option}: {reason}")))
            .ok()
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        match self.invalid.clone() {
            Some(reason) => Err(Error::InvalidRequest { reason }),
            None => Ok(()),
        }
    }

    pub(crate) async fn send(self, into: impl FnOnce(R) -> Request) -> ExplainOutput<Response> {
        if let Err(error) = self.validate() {
            return ExplainOutput::unsent(Err(error));
        }
        self.client
            .call_explained(into(self.request), self.timeout)
            .await
    }
}

impl RequestBuilder<Write> {
    /// Returns the single key of this write, which must not be a batch.
    pub(crate) fn key(&mut self) -> &mut KeyWrite {
        &mut self.request.keys[0]
    }

    pub(crate) fn value(&mut self) -> &mut Value {
        match &mut self.key().action {
            Action::Put(new) => &mut new[0].value,
            other => unreachable!("expected a put, found {other:?}"),
        }
    }

    pub(crate) fn change(&mut self) -> &mut Change {
        match &mut self.key().action {
            Action::Change(change) => change,
            other => unreachable!("expected a CRDT update, found {other:?}"),
        }
    }

    /// Gives the update an operation id, whose text is generated when the write is sent.
    pub(crate) fn generate_op_id(&mut self) {
        self.change().op_id = Some(String::new());
        self.generated_ids = vec![(0, GeneratedId::default())];
    }

    /// Sets the caller's operation id, which the client never replaces.
    pub(crate) fn set_op_id(&mut self, op_id: String) {
        self.mark_set("op_id");
        self.change().op_id = Some(op_id);
        self.generated_ids.clear();
    }

    /// Adds the keys of another write to this batch.
    pub(crate) fn append(&mut self, other: Self) {
        if let Some(reason) = other.invalid {
            return self.invalidate(reason);
        }
        for (index, id) in other.generated_ids {
            self.generated_ids
                .push((self.request.keys.len() + index, id));
        }
        self.request.keys.extend(other.request.keys);
    }

    /// Sets the causal context. `None` means that the key was absent.
    pub(crate) fn set_context(&mut self, context: Option<Context>) {
        self.mark_set("context");
        self.key().context = Some(context.unwrap_or_default().into());
    }

    pub(crate) fn set_ttl(&mut self, expiry: ExpirySpec) {
        self.mark_set("ttl");
        match &mut self.key().action {
            Action::Put(values) => {
                for value in values {
                    value.lifetime = Some(expiry);
                }
            }
            Action::Change(change) => change.lifetime = Some(expiry),
            Action::Expire(current) => *current = expiry,
            Action::Delete | Action::Lock(_) => {}
        }
    }

    pub(crate) fn add_metadata(&mut self, name: String, value: String) {
        let mut entries = self.value().meta.iter();
        if entries.any(|(existing, _)| existing.eq_ignore_ascii_case(&name)) {
            self.invalidate(duplicate_option(&format!("metadata entry '{name}'")));
        }
        self.value().meta.push((name, value));
    }

    /// Invalidates the write if it would ignore one of its options.
    pub(crate) fn check_options(&mut self) {
        let Write { keys, options } = &self.request;
        if keys.iter().any(KeyWrite::overrides_context) {
            self.invalidate(
                "causal context has no effect with if_present; remove one of the options",
            );
        } else if keys.iter().any(has_unused_context) {
            self.invalidate("causal context has no effect on an update without removals");
        } else if (options.r.is_some() || options.pr.is_some()) && is_blind_write(keys) {
            self.invalidate("r and pr have no effect on a blind write; remove the options");
        }
    }

    /// Sends a single-key write. While the outcome is unknown, sends the retries that
    /// [`Write::retry`] allows, within the timeout and the retry budget.
    pub(crate) async fn send_write(mut self) -> ExplainOutput<KeyResponse> {
        self.check_options();
        let Some(retry) = self.request.retry(Operation::tolerates_duplicate) else {
            return self.send_once().await;
        };
        let deadline = deadline(self.timeout);
        let first = self.clone().send_once().await;
        let should_retry = first
            .result
            .as_ref()
            .is_err_and(|error| error.is_outcome_unknown() && error.is_retryable());
        if !should_retry {
            return first;
        }
        self.request = retry;
        let mut retries = 0;
        while Instant::now() + 2 * BACKOFF.delay(retries) < deadline
            && self.client.try_spend_retry()
        {
            let pause = BACKOFF.next(&mut retries);
            tokio::time::sleep(pause.mul_f64(1.0 + rand::random::<f64>())).await;
            self.timeout = remaining(deadline);
            let next = self.clone().send_once().await;
            match &next.result {
                // In a linearizable bucket, do not return the retry's value as this write's result,
                // because the value may include writes made after the first attempt.
                Ok(_) if next.token.is_some() && self.request.options.return_body => break,
                Ok(_) => return next,
                Err(error) if error.is_retryable() => {}
                Err(_) => break,
            }
        }
        // Return the first attempt's unknown outcome. That attempt may still be applied even if the
        // retries were rejected.
        first
    }

    async fn send_once(self) -> ExplainOutput<KeyResponse> {
        let output = self.send_with_op_ids().await;
        output.and_then(|response| {
            response
                .into_key_response()
                .map_err(|other| unexpected_response(&other, true))
        })
    }

    /// Generates the operation ids, and sends the write. If a node rejects such an id as expired,
    /// resends the write with a new id, unless an attempt with the old one may have been applied.
    pub(crate) async fn send_with_op_ids(mut self) -> ExplainOutput<Response> {
        if self.generated_ids.is_empty() {
            return self.send(Request::Write).await;
        }
        let deadline = deadline(self.timeout);
        let mut replacements = 0;
        loop {
            for (index, id) in &self.generated_ids {
                if let Action::Change(change) = &mut self.request.keys[*index].action {
                    change.op_id = Some(id.begin_attempt(&self.client.shared.op_id_clock));
                }
            }
            let output = self.clone().send(Request::Write).await;
            let error = match &output.result {
                Err(error) if !error.is_outcome_unknown() => error,
                _ => return output,
            };
            for (_, id) in &self.generated_ids {
                id.on_not_applied();
            }
            let expired = self.correct_clock(error);
            let may_replace = expired.is_some_and(GeneratedId::is_replaceable);
            self.timeout = remaining(deadline);
            if !may_replace || replacements == OP_ID_REPLACEMENTS_MAX || self.timeout.is_zero() {
                return output;
            }
            replacements += 1;
        }
    }

    /// If `error` rejects a generated id as expired, corrects the client's clock and returns that
    /// id. The age of a caller's id says nothing about the clock.
    fn correct_clock(&self, error: &Error) -> Option<&GeneratedId> {
        let Error::Rejected {
            rejection: Rejection::InvalidArgument(message),
            ..
        } = error
        else {
            return None;
        };
        let keys = &self.request.keys;
        for (index, id) in &self.generated_ids {
            let write = &keys[*index];
            // The rejection of a batch begins with the key that has caused it.
            let prefix = match keys.len() {
                1 => String::new(),
                _ => format!("'{}/{}': ", write.bucket, write.key),
            };
            if let Some(message) = message.strip_prefix(&prefix)
                && let Action::Change(change) = &write.action
                && let Some(sent) = &change.op_id
                && self.client.shared.op_id_clock.correct(sent, message)
            {
                return Some(id);
            }
        }
        None
    }
}

/// Returns whether `keys` is non-empty and none of its writes needs to read the key first.
fn is_blind_write(keys: &[KeyWrite]) -> bool {
    let needs_read = |encoded: &Bytes, has_context| {
        Operation::decode(encoded).is_ok_and(|operation| operation.needs_read(has_context))
    };
    !keys.is_empty() && !keys.iter().any(|key| key.begins_with_read(needs_read))
}

/// Returns whether a CRDT update has a context that neither its operations nor its condition use.
fn has_unused_context(key: &KeyWrite) -> bool {
    let Action::Change(change) = &key.action else {
        return false;
    };
    key.context.is_some()
        && !matches!(key.condition, Some(Condition::Unchanged))
        && change.operations.iter().all(|encoded| {
            Operation::decode(encoded).is_ok_and(|operation| !operation.uses_context())
        })
}

pub(crate) fn duplicate_option(option: &str) -> String {
    format!("{option} specified more than once")
}

/// Implements `IntoFuture` and `explain` for a request with an `async fn run(self)`. The long form
/// takes generic parameters and the lifetime of the future.
macro_rules! impl_request {
    ([$($generics:tt)*] $life:lifetime, $name:ty => $output:ty) => {
        impl<$($generics)*> $name {
            /// Also returns an execution trace, even if the request fails. Call this last.
            pub fn explain(mut self) -> crate::explain::ExplainRequest<Self> {
                self.builder.request.options.explain = true;
                crate::explain::ExplainRequest(self)
            }
        }

        impl<$($generics)*> IntoFuture for $name {
            type Output = Result<$output, crate::error::Error>;
            type IntoFuture = crate::requests::BoxFuture<$life, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.run().await.result })
            }
        }

        impl<$($generics)*> IntoFuture for crate::explain::ExplainRequest<$name> {
            type Output = crate::explain::ExplainOutput<$output>;
            type IntoFuture = crate::requests::BoxFuture<$life, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.0.run())
            }
        }
    };
    ($name:ty => $output:ty) => {
        crate::requests::impl_request!([] 'static, $name => $output);
    };
}

pub(crate) use impl_request;

pub(crate) fn unexpected_response(response: &Response, write: bool) -> Error {
    Error::UnexpectedResponse {
        node: "the node".into(),
        what: format!("with message type {}", response.name()),
        write,
    }
}
