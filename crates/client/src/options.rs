//! The single definition of each request option.
//!
//! Macros generate inherent methods, so that rustdoc lists them on every request type and callers
//! import no trait. Each expects a field `builder: RequestBuilder<_>`.

macro_rules! quorum_options {
    ($($(#[$doc:meta])* $name:ident),*) => {$(
        $(#[$doc])*
        pub fn $name(mut self, quorum: impl crate::quorum::IntoQuorum) -> Self {
            self.builder.request.options.$name = self.builder.quorum(stringify!($name), quorum);
            self
        }
    )*};
}

/// The options of every read. The optional argument is appended to the documentation of `r`.
macro_rules! read_options {
    ($(#[$r_doc:meta])*) => {
        crate::options::quorum_options!(
            /// Sets the read quorum: how many replicas must respond. Takes a number, a name such as
            /// `"all"`, or a [`Quorum`](crate::Quorum). Defaults to the bucket's setting.
            $(#[$r_doc])*
            r,
            /// Sets how many replicas of the read quorum must be primaries.
            pr
        );

        /// Sets whether fallback nodes may replace unreachable primaries (sloppy quorum). Defaults
        /// to the bucket's setting. A linearizable bucket rejects `true`.
        pub fn sloppy(mut self, is_sloppy: bool) -> Self {
            self.builder.mark_set("sloppy");
            self.builder.request.options.sloppy = Some(is_sloppy);
            self
        }

        /// Sets the request timeout. The default, also selected by `None`, is the
        /// [client's timeout](crate::Client::with_timeout).
        pub fn timeout(mut self, timeout: impl Into<Option<std::time::Duration>>) -> Self {
            self.builder.mark_set("timeout");
            self.builder.timeout = timeout.into().unwrap_or(self.builder.timeout);
            self
        }

        /// Replaces all protocol options.
        #[doc(hidden)]
        pub fn options(mut self, options: quorate_protocol::Options) -> Self {
            self.builder.request.options = options;
            self
        }
    };
}

/// The options of every read by key.
macro_rules! get_options {
    () => {
        crate::options::read_options!();

        /// Extends the key's TTL to at least `ttl` from now (sliding expiration). A key that
        /// expires later, or never, is unchanged.
        ///
        /// This turns the read into a write, with the cost and the permissions of one. The first
        /// touch in a bucket also fetches the bucket kind.
        pub fn touch(mut self, ttl: std::time::Duration) -> Self {
            self.builder.mark_set("touch");
            self.builder.request.touch = Some(ttl);
            self
        }
    };
}

/// The options of every write.
macro_rules! write_options {
    () => {
        crate::options::quorum_options!(
            /// Sets the write quorum: how many replicas must acknowledge. Takes a number, a name
            /// such as `"all"`, or a [`Quorum`](crate::Quorum). Defaults to the bucket's setting.
            w,
            /// Sets how many replicas of the write quorum must be primaries.
            pw,
            /// Sets how many replicas must sync the write to disk before it is acknowledged.
            dw
        );

        crate::options::read_options!(
            ///
            /// Only writes that read first accept `r` and `pr`: `update_json`, conditional writes,
            /// bounded increments, removals without a context, TTL changes, and puts with
            /// `ttl_if_new`. Others fail with [`InvalidRequest`](crate::Error::InvalidRequest).
        );
    };
}

macro_rules! context_option {
    () => {
        /// Replaces or removes only the versions in `context`, so that concurrent writes survive.
        /// Pass the context of an earlier response for this key, or `None` if the key was absent.
        ///
        /// Without this option, a put replaces the versions on the coordinating replica, and other
        /// writes remove what a read quorum returns. A CRDT update accepts a context only if it
        /// removes something or sets a register.
        ///
        /// In a linearizable bucket, a put or delete fails if its context is stale.
        pub fn context(mut self, context: impl Into<Option<crate::context::Context>>) -> Self {
            self.builder.set_context(context.into());
            self
        }
    };
}

/// The conditions that apply to all bucket kinds.
macro_rules! condition_options {
    () => {
        /// Sets a protocol condition.
        #[doc(hidden)]
        pub fn condition(
            mut self,
            condition: impl Into<Option<quorate_protocol::Condition>>,
        ) -> Self {
            if let Some(condition) = condition.into() {
                self.builder.mark_set("condition");
                self.builder.key().condition = Some(condition);
            }
            self
        }

        /// Writes only if the key does not exist. See
        /// [conditional writes](crate#conditional-writes).
        #[doc(alias = "if_not_exists")]
        pub fn if_absent(self) -> Self {
            self.condition(quorate_protocol::Condition::Absent)
        }

        /// Writes only if the key exists. Several such writes can succeed concurrently. A put or
        /// delete then removes all siblings, so it accepts no context.
        #[doc(alias = "if_exists")]
        pub fn if_present(self) -> Self {
            self.condition(quorate_protocol::Condition::Present)
        }

        /// Writes only if the key has no version outside `context` (compare-and-set). Pass `None`
        /// if the key was absent. See [conditional writes](crate#conditional-writes).
        #[doc(alias("cas", "compare_and_set"))]
        pub fn if_unchanged(mut self, context: impl Into<Option<crate::context::Context>>) -> Self {
            self.builder.set_context(context.into());
            self.condition(quorate_protocol::Condition::Unchanged)
        }
    };
}

macro_rules! if_match_option {
    () => {
        /// Writes only if the key has exactly one sibling, with this [`dot`](crate::Sibling::dot).
        /// Counters, sets and maps have no dots; use [`if_unchanged`](Self::if_unchanged) for them.
        pub fn if_match(self, dot: impl Into<String>) -> Self {
            self.condition(quorate_protocol::Condition::Dots(vec![dot.into()]))
        }
    };
}

macro_rules! ttl_options {
    () => {
        /// Sets the TTL of the whole key: a `Duration` from 1 second to 10 years, or a
        /// [`Ttl`](crate::Ttl).
        ///
        /// Without this option, a new or replaced value gets the bucket's default TTL, and an
        /// existing counter, set or map keeps its expiry time.
        pub fn ttl(mut self, ttl: impl Into<crate::ttl::Ttl>) -> Self {
            self.builder.set_ttl(ttl.into().0);
            self
        }

        /// Sets the TTL only if the write creates the key. An existing key keeps its expiry time.
        pub fn ttl_if_new(self, ttl: std::time::Duration) -> Self {
            self.ttl(quorate_protocol::ExpirySpec::MsIfNew(crate::ttl::millis(
                ttl,
            )))
        }
    };
}

macro_rules! metadata_options {
    () => {
        /// Sets the media type of the value. JSON writes default to `application/json`.
        pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
            self.builder.mark_set("content_type");
            self.builder.value().content_type = Some(content_type.into());
            self
        }

        /// Adds a user metadata entry. Names are case-insensitive and must be unique.
        pub fn meta(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
            self.builder.add_metadata(name.into(), value.into());
            self
        }
    };
}

macro_rules! idempotency_options {
    () => {
        /// Replaces the generated operation id (idempotency key), which counters use to deduplicate
        /// retries. Requires an operation that increments a counter.
        ///
        /// Also call [`as_retry`](Self::as_retry) if the id may have been sent before, for example
        /// before a restart. That is safe on a first attempt too. A counter remembers an id for a
        /// day, but a UUIDv7 without `as_retry` only for two minutes. It stores up to 4 MiB of ids.
        #[doc(alias = "idempotency_key")]
        pub fn op_id(mut self, op_id: impl Into<String>) -> Self {
            self.builder.set_op_id(op_id.into());
            self
        }

        /// Marks the request as a retry. After an unknown outcome, send a clone of the original
        /// request with this flag, and the increment counts once. A generated operation id is
        /// valid for about a minute after the first attempt.
        ///
        /// This does not enable retries: a new request has a new id, and counts separately.
        #[allow(
            clippy::wrong_self_convention,
            reason = "a builder option, not a conversion"
        )]
        pub fn as_retry(mut self) -> Self {
            self.builder.mark_set("as_retry");
            self.builder.change().retry = true;
            self
        }
    };
}

pub(crate) use {
    condition_options, context_option, get_options, idempotency_options, if_match_option,
    metadata_options, quorum_options, read_options, ttl_options, write_options,
};
