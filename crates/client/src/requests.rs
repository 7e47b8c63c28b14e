//! The common parts of all request builders. A program sets the options, and then awaits the
//! request.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::Operation;
use quorate_protocol::{Action, Answer, Backoff, KeyAnswer, KeyWrite, Lifetime, Request, Write};
use tokio::time::Instant;

use crate::client::{Client, deadline};
use crate::error::Error;
use crate::explain::ExplainOutput;

/// The minimum pause before a request of unknown outcome is sent again. The node that was asked may
/// have gone down, and the other nodes need a moment to notice. The actual pause is random, up to
/// twice as long, and doubles each time.
const BACKOFF: Backoff = Backoff::from_millis(100, 60_000);

/// The names of options that several methods set.
pub(crate) const CONTEXT: &str = "a context";
pub(crate) const TTL: &str = "a time to live";

pub(crate) type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What all requests under construction have in common.
#[derive(Clone, Debug)]
pub(crate) struct RequestBuilder<R> {
    pub(crate) client: Client,
    pub(crate) request: R,
    pub(crate) timeout: Option<Duration>,
    /// The first invalid argument. Builder methods return no errors, so that a program can chain
    /// them. The error is returned when the request is awaited.
    invalid: Option<String>,
    /// The names of the options that the program has set.
    given: Vec<&'static str>,
    /// The options that the operation has no use for, each with the reason.
    forbidden: Vec<(&'static str, &'static str)>,
}

impl<R> RequestBuilder<R> {
    pub(crate) fn new(client: Client, request: R) -> Self {
        RequestBuilder {
            client,
            request,
            timeout: None,
            invalid: None,
            given: Vec::new(),
            forbidden: Vec::new(),
        }
    }

    /// Records an invalid argument.
    pub(crate) fn refuse(&mut self, reason: String) {
        self.invalid.get_or_insert(reason);
    }

    /// Records that the program sets an option. A second value is refused, because it would replace
    /// the first one.
    pub(crate) fn give(&mut self, option: &'static str) {
        if self.is_given(option) {
            self.refuse(given_twice(option));
        }
        if let Some((_, why)) = self.forbidden.iter().find(|(name, _)| *name == option) {
            self.refuse(format!(
                "{option} has no effect, because {why}: leave it out"
            ));
        }
        self.given.push(option);
    }

    /// Declares that the operation has no use for an option.
    pub(crate) fn forbid(&mut self, option: &'static str, why: &'static str) {
        self.forbidden.push((option, why));
    }

    pub(crate) fn is_given(&self, option: &str) -> bool {
        self.given.contains(&option)
    }

    /// The request, or the error for an invalid argument.
    pub(crate) fn checked(self) -> Result<R, Error> {
        match self.invalid {
            Some(reason) => Err(Error::InvalidRequest { reason }),
            None => Ok(self.request),
        }
    }

    /// The same draft with another request.
    pub(crate) fn map<S>(self, convert: impl FnOnce(R) -> S) -> RequestBuilder<S> {
        RequestBuilder {
            client: self.client,
            request: convert(self.request),
            timeout: self.timeout,
            invalid: self.invalid,
            given: self.given,
            forbidden: self.forbidden,
        }
    }

    /// Sends the request, which `into` converts for the protocol.
    pub(crate) async fn send(self, into: impl FnOnce(R) -> Request) -> ExplainOutput<Answer> {
        let (client, timeout) = (self.client.clone(), self.timeout);
        match self.checked() {
            Ok(request) => client.call_explained(into(request), timeout).await,
            Err(error) => ExplainOutput::unsent(Err(error)),
        }
    }
}

impl RequestBuilder<Write> {
    /// The write of the only key.
    pub(crate) fn key(&mut self) -> &mut KeyWrite {
        &mut self.request.keys[0]
    }

    /// Sets the context, for the write or for its condition. `None` says that no value was read.
    pub(crate) fn set_context(&mut self, context: Option<Bytes>) {
        let context = context.unwrap_or_default();
        if self.key().context.replace(context).is_some() {
            self.refuse(given_twice(CONTEXT));
        }
    }

    /// Sets how long the value lives.
    pub(crate) fn set_lifetime(&mut self, lifetime: Lifetime) {
        self.give(TTL);
        match &mut self.key().action {
            Action::Put(new) => new.iter_mut().for_each(|new| new.lifetime = Some(lifetime)),
            Action::Change(change) => change.lifetime = Some(lifetime),
            Action::Expire(before) => *before = lifetime,
            Action::Delete | Action::Lock(_) => {}
        }
    }

    /// Refuses the options that the write would not use.
    pub(crate) fn check_options(&mut self) {
        let Write { keys, options } = &self.request;
        let needs_read = |encoded: &Bytes, has_context| {
            Operation::decode(encoded).is_ok_and(|operation| operation.needs_read(has_context))
        };
        let reads = || keys.is_empty() || keys.iter().any(|key| key.begins_with_read(needs_read));
        let why = if keys.iter().any(KeyWrite::overrides_context) {
            "with the condition that the key is present, a put or delete removes all values, and \
             not only those of its context: give one of the two"
        } else if (options.r.is_some() || options.pr.is_some()) && !reads() {
            "r and pr have no effect, because this write does not begin with a read: leave them out"
        } else {
            return;
        };
        self.refuse(why.to_owned());
    }

    /// Sends a write of one key. While the outcome is unknown, this sends the retries that
    /// [`Write::retry`] allows, until the timeout or the limit on retries is reached.
    pub(crate) async fn send_write(mut self) -> ExplainOutput<KeyAnswer> {
        self.check_options();
        let Some(retry) = self.request.retry(Operation::tolerates_duplicate) else {
            return self.send_once().await;
        };
        let deadline = deadline(self.timeout);
        let first = self.clone().send_once().await;
        let is_unknown = |error: &Error| error.may_have_happened() && error.is_retryable();
        if !first.result.as_ref().is_err_and(is_unknown) {
            return first;
        }
        self.request = retry;
        let mut retries = 0;
        while Instant::now() + 2 * BACKOFF.delay(retries) < deadline
            && self.client.try_spend_retry()
        {
            let pause = BACKOFF.next(&mut retries);
            tokio::time::sleep(pause.mul_f64(1.0 + rand::random::<f64>())).await;
            self.timeout = Some(deadline.saturating_duration_since(Instant::now()));
            let next = self.clone().send_once().await;
            match &next.result {
                // The value may include writes that came after the first attempt. A linearizable
                // bucket must not return it as the result of this write.
                Ok(_) if next.token.is_some() && self.request.options.return_body => break,
                Ok(_) => return next,
                Err(error) if error.is_retryable() => {}
                Err(_) => break,
            }
        }
        // A refused retry says nothing about the first attempt, which may still run.
        first
    }

    async fn send_once(self) -> ExplainOutput<KeyAnswer> {
        let explained = self.send(Request::Write).await;
        explained.and_then(|answer| answer.of_key().map_err(|other| unexpected(&other, true)))
    }
}

/// The error for an option that a program sets twice.
pub(crate) fn given_twice(option: &str) -> String {
    format!("{option} is given twice: a request takes only one")
}

macro_rules! options {
    ($($(#[$doc:meta])* $name:ident),*) => {
        $($(#[$doc])*
        pub fn $name(mut self, quorum: impl crate::quorum::IntoQuorum) -> Self {
            self.0.give(stringify!($name));
            match quorum.into_quorum() {
                Ok(quorum) => self.0.request.options.$name = Some(quorum),
                Err(why) => self.0.refuse(format!("{}: {why}", stringify!($name))),
            }
            self
        })*

        /// Sets the quorums and the other options at once.
        #[doc(hidden)]
        pub fn options(mut self, options: quorate_protocol::Options) -> Self {
            self.0.request.options = options;
            self
        }

        /// The timeout. The default is 5 seconds.
        pub fn timeout(mut self, timeout: impl Into<Option<std::time::Duration>>) -> Self {
            self.0.give("timeout");
            self.0.timeout = timeout.into();
            self
        }
    };
}

pub(crate) use options;

/// Lets a request be awaited, with or without an explanation. The request has a method `run`.
macro_rules! awaited {
    ($name:ty => $result:ty) => {
        impl $name {
            /// Also returns an explanation of how the request was carried out.
            pub fn explain(mut self) -> crate::explain::ExplainRequest<Self> {
                self.0.request.options.explain = true;
                crate::explain::ExplainRequest(self)
            }
        }

        impl std::future::IntoFuture for $name {
            type Output = Result<$result, crate::error::Error>;
            type IntoFuture = crate::requests::Pending<'static, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.run().await.result })
            }
        }

        impl std::future::IntoFuture for crate::explain::ExplainRequest<$name> {
            type Output = crate::explain::ExplainOutput<$result>;
            type IntoFuture = crate::requests::Pending<'static, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.0.run())
            }
        }
    };
}

pub(crate) use awaited;

/// The answer about the only key of a read.
pub(crate) fn of_key(answer: Answer) -> Result<KeyAnswer, Error> {
    answer.of_key().map_err(|other| unexpected(&other, false))
}

pub(crate) fn unexpected(answer: &Answer, write: bool) -> Error {
    Error::UnexpectedResponse {
        node: "the node".into(),
        what: format!("{}, which is not an answer to this request", answer.name()),
        write,
    }
}
