//! Writing whole values, deleting values of any kind, and changing when they expire.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{Action, Get, KeyAnswer, KeyWrite, Options, Value, Write};
use serde::Serialize;

use crate::bucket::Bucket;
use crate::explain::ExplainOutput;
use crate::fencing::fenced;
use crate::requests::{RequestBuilder, awaited};
use crate::ttl::Ttl;

/// A put under construction: await it to send it. The result is a context that covers only this
/// write.
///
/// Sends one request at a time. If the future is dropped before it is ready, the value may be
/// stored or not.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct PutRequest(pub(crate) RequestBuilder<Write>);

/// A delete under construction: await it to send it. Deleting a key without a value succeeds.
///
/// Sends one request at a time. If the future is dropped before it is ready, the values may be
/// deleted or not.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct DeleteRequest(pub(crate) RequestBuilder<Write>);

/// A new expiry time for a value, under construction: await it to send it. The result says whether
/// the key has a value.
///
/// Sends one request at a time. If the future is dropped before it is ready, the expiry time may
/// change or not.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct ExpireRequest(RequestBuilder<Write>);

impl Bucket {
    /// Stores a value.
    ///
    /// The value replaces those that the coordinating replica has. Only puts at the same time leave
    /// siblings. To overwrite no value that the program has not seen, read the key first, and pass
    /// on the [context](PutRequest::context):
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let users = client.bucket("users");
    /// let before = users.get("ada").await?.map(|found| found.context);
    /// users.put("ada", "countess").context(before).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(&self, key: impl Into<String>, value: impl Into<Bytes>) -> PutRequest {
        PutRequest(self.write(key, Action::put(Value::new(value))))
    }

    /// Deletes the values of a key, or its counter, set or map.
    pub fn delete(&self, key: impl Into<String>) -> DeleteRequest {
        DeleteRequest(self.write(key, Action::Delete))
    }

    /// Sets how long a value of any kind lives from now on: a duration from 1 second to 10 years,
    /// or another [`Ttl`]. The value itself stays as it is, and is not transferred. If the key
    /// has siblings, this applies to all of them.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use std::time::Duration;
    ///
    /// let carts = client.bucket("carts");
    /// if !carts.expire("ada", Duration::from_secs(24 * 3600)).await? {
    ///     println!("ada has no cart");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn expire(&self, key: impl Into<String>, lifetime: impl Into<Ttl>) -> ExpireRequest {
        ExpireRequest(self.write(key, Action::Expire(lifetime.into().0)))
    }

    /// Removes the expiry time of a value of any kind. It then lives until it is deleted.
    pub fn persist(&self, key: impl Into<String>) -> ExpireRequest {
        self.expire(key, Ttl::UNLIMITED)
    }

    /// A write of one key.
    pub(crate) fn write(&self, key: impl Into<String>, action: Action) -> RequestBuilder<Write> {
        let write = Write::one(KeyWrite::new(&self.name, key, action));
        RequestBuilder::new(self.client.clone(), write)
    }
}

/// The options of a write.
macro_rules! write_options {
    () => {
        crate::requests::options!(
            /// How many replicas must answer the initial read. A write begins with a read if it has
            /// a condition or a bound, if it removes something without a context, if it only sets a
            /// time to live, or if it is a put with `ttl_if_new`. Other writes refuse this option.
            r,
            /// How many of these must be primaries.
            pr,
            /// How many replicas must acknowledge the write: a number, a name such as `"quorum"`,
            /// or a [`Quorum`](crate::Quorum).
            w,
            /// How many of these must be primaries.
            pw,
            /// How many of these must have synced the write to disk.
            dw
        );

        /// Whether other nodes may replace unreachable primaries. The default is that of the
        /// bucket.
        pub fn sloppy(mut self, is_sloppy: bool) -> Self {
            self.0.give("sloppy");
            self.0.request.options.sloppy = Some(is_sloppy);
            self
        }
    };
}

pub(crate) use write_options;

/// The context of a write, and its condition.
macro_rules! conditions {
    () => {
        /// The context of an earlier answer for this key, or `None` if the key had no value. The
        /// write then replaces or removes exactly what was read, and leaves everything else.
        ///
        /// If this method is not called, a put replaces the values that the coordinating replica
        /// has. All other writes remove what a read quorum sees.
        ///
        /// In a linearizable bucket, the context of a put or delete is a condition: the write fails
        /// if the key has changed since.
        pub fn context(mut self, context: impl Into<Option<Bytes>>) -> Self {
            self.0.give(crate::requests::CONTEXT);
            self.0.set_context(context.into());
            self
        }

        /// A condition for the write.
        #[doc(hidden)]
        pub fn condition(
            mut self,
            condition: impl Into<Option<quorate_protocol::Condition>>,
        ) -> Self {
            if let Some(condition) = condition.into() {
                self.0.give("a condition");
                self.0.key().condition = Some(condition);
            }
            self
        }

        /// Writes only if the key has no value. This begins with a read, which uses the quorums `r`
        /// and `pr`.
        ///
        /// If a condition does not hold, nothing changes, and the node refuses the request
        /// ([`Refusal::ConditionFailed`](crate::Refusal::ConditionFailed)). If several clients send
        /// writes with the same condition at the same time, only one succeeds. While nodes fail or
        /// are cut off from each other, two can succeed, and leave siblings. This cannot happen in
        /// a linearizable bucket.
        pub fn if_absent(self) -> Self {
            self.condition(quorate_protocol::Condition::Absent)
        }

        /// Writes only if the key has a value of any kind. A put or delete removes all its
        /// siblings, and so takes no context. Several such writes can succeed at the same time.
        pub fn if_present(self) -> Self {
            self.condition(quorate_protocol::Condition::Present)
        }

        /// Writes only if the key has exactly the value with this [`dot`](crate::Sibling::dot).
        /// Counters, sets and maps have no dots: use [`if_unchanged`](Self::if_unchanged).
        pub fn if_match(self, dot: impl Into<String>) -> Self {
            self.condition(quorate_protocol::Condition::Dots(vec![dot.into()]))
        }

        /// Writes only if the key has nothing that an earlier answer did not show. `context` is the
        /// context of that answer, or `None` if the key had no value.
        pub fn if_unchanged(mut self, context: impl Into<Option<Bytes>>) -> Self {
            self.0.set_context(context.into());
            self.condition(quorate_protocol::Condition::Unchanged)
        }
    };
}

pub(crate) use conditions;

/// The time to live of what a write stores.
macro_rules! ttl {
    () => {
        /// How long the whole value lives from now on: a duration from 1 second to 10 years, or
        /// another [`Ttl`](crate::Ttl). If this method is not called, a new value has the
        /// default of the bucket, and a counter, set or map that exists keeps its expiry time. A
        /// field of a map has no expiry time of its own.
        pub fn ttl(mut self, ttl: impl Into<crate::ttl::Ttl>) -> Self {
            self.0.set_lifetime(ttl.into().0);
            self
        }

        /// Like [`ttl`](Self::ttl), but only if the write creates the value. Otherwise, the value
        /// keeps the expiry time that it has.
        pub fn ttl_if_new(self, ttl: Duration) -> Self {
            self.ttl(quorate_protocol::Lifetime::MsIfNew(crate::writes::ms(ttl)))
        }
    };
}

pub(crate) use ttl;

/// A time to live in milliseconds.
pub(crate) fn ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
}

impl PutRequest {
    write_options!();
    conditions!();
    ttl!();

    /// The value's media type.
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.0.give("content_type");
        self.value().content_type = Some(content_type.into());
        self
    }

    /// Adds one entry to the value's metadata. A second entry with the same name is refused.
    pub fn meta(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        let mut given = self.value().meta.iter();
        if given.any(|(given, _)| given.eq_ignore_ascii_case(&name)) {
            let option = format!("the metadata entry '{name}'");
            self.0.refuse(crate::requests::given_twice(&option));
        }
        self.value().meta.push((name, value.into()));
        self
    }

    /// Stores this value as JSON.
    pub(crate) fn json(mut self, value: &(impl Serialize + ?Sized)) -> Self {
        match serde_json::to_vec(value) {
            Ok(json) => self.value().data = json.into(),
            Err(error) => self
                .0
                .refuse(format!("the value cannot be written as JSON: {error}")),
        }
        self.value().content_type = Some("application/json".to_owned());
        self
    }

    /// Makes the initial read use the quorums of another read.
    pub(crate) fn read_quorums_of(mut self, read: &Get) -> Self {
        let options = &mut self.0.request.options;
        (options.r, options.pr) = (read.options.r, read.options.pr);
        self
    }

    /// Ends the reservation that a read has taken, if there is one.
    pub(crate) fn releasing(mut self, reservation: Option<u32>) -> Self {
        self.0.request.options.reservation = reservation;
        self
    }

    fn value(&mut self) -> &mut Value {
        match &mut self.0.key().action {
            Action::Put(new) => &mut new[0].value,
            other => unreachable!("a put is {other:?}"),
        }
    }

    async fn run(self) -> ExplainOutput<Bytes> {
        stored(self.0).await
    }
}

awaited!(PutRequest => Bytes);
fenced!(PutRequest => Bytes);

/// Sends a put. Returns the context of what it has stored.
pub(crate) async fn stored(draft: RequestBuilder<Write>) -> ExplainOutput<Bytes> {
    let explained = draft.send_write().await;
    explained.and_then(|answer| Ok(answer.context().clone()))
}

impl DeleteRequest {
    write_options!();
    conditions!();

    async fn run(self) -> ExplainOutput<()> {
        self.0.send_write().await.and_then(|_| Ok(()))
    }
}

awaited!(DeleteRequest => ());
fenced!(DeleteRequest => ());

impl ExpireRequest {
    write_options!();

    /// Changes nothing if the value already expires later, or never. This cannot be combined with
    /// [`Ttl::until_ms`].
    pub fn only_later(mut self) -> Self {
        use quorate_protocol::Lifetime::{Ms, MsAtLeast, Until};
        match self.0.key().action {
            Action::Expire(Ms(ms)) => self.0.set_lifetime(MsAtLeast(ms)),
            Action::Expire(Until(_)) => {
                let why = "only_later needs a duration, and not a point in time";
                self.0.refuse(why.to_owned());
            }
            _ => {}
        }
        self
    }

    async fn run(self) -> ExplainOutput<bool> {
        let explained = self.0.send_write().await;
        explained.and_then(|answer| Ok(answer != KeyAnswer::Absent))
    }
}

awaited!(ExpireRequest => bool);
fenced!(ExpireRequest => bool);

/// The write that reads a value, and lets it live for at least `ttl`.
pub(crate) fn touch(get: Get, ttl: Duration) -> Write {
    let action = Action::Expire(quorate_protocol::Lifetime::MsAtLeast(ms(ttl)));
    Write {
        options: Options {
            return_body: true,
            ..get.options
        },
        ..Write::one(KeyWrite::new(get.bucket, get.key, action))
    }
}
