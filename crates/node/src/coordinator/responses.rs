//! Builds the responses to gets and writes.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_crdt::{CausalContext, OpaqueValue, RecordView, Reply, VisibleValue};
use quorate_protocol::{
    KeyContent, KeyResponse, LiveValue, Options, Rejection, Response, TypedValue, decode_value,
};

use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::coordinator::read::state::{ReadPurpose, ReadState};
use crate::coordinator::write::state::{KeyState, WriteState};
use crate::replica::corrupt;
use crate::replica::session::{Session, tracked_dots};
use crate::replica::write::change::check_response_bytes;

impl Coordinator {
    /// The client-visible state of a key at `now_ms`, with a context that covers exactly that state
    /// (rule R8).
    pub(crate) fn visible_state(
        &self,
        cx: &NodeContext,
        target: &KeyTarget,
        options: &Options,
        record: &Record,
        now_ms: u64,
    ) -> Result<KeyResponse, Rejection> {
        let rules = target.policy.rules();
        let view = if options.allow_oversized {
            rules.show_all(record, now_ms)
        } else {
            rules.show(record, now_ms)
        };
        let Some(RecordView { content, context }) = view.map_err(corrupt)? else {
            return Ok(KeyResponse::Absent);
        };
        let context = self.seal_context(cx, target, &context);
        Ok(KeyResponse::Found(match content {
            VisibleValue::Whole(values) => {
                let siblings = values.into_iter().map(|value: OpaqueValue| {
                    Ok(LiveValue {
                        dot: value.dot.to_string(),
                        value: decode_value(&value.payload).map_err(Rejection::Corrupt)?,
                        expires_ms: value.expires_ms,
                    })
                });
                KeyContent::Values {
                    siblings: siblings.collect::<Result<_, Rejection>>()?,
                    context,
                }
            }
            VisibleValue::Crdt(value, expiry) => KeyContent::Crdt(TypedValue {
                kind: target.policy.kind,
                value: cx.replica.disk.count_as_read(value.encode()),
                context,
                expires_ms: expiry.at_ms,
                read_ms: expiry.partial_ms.or(expiry.at_ms).map(|_| now_ms),
                partial_expiry_ms: expiry.partial_ms,
            }),
        }))
    }

    /// Builds the response to a quorum read whose merged result is `record`.
    pub(crate) fn build_read_response(
        &self,
        cx: &NodeContext,
        read: &ReadState,
        record: &Record,
        now_ms: u64,
    ) -> Result<KeyResponse, Rejection> {
        if !read.has_primary() {
            // A hint holds only part of a value, except in a multi-value bucket. Even there, a
            // fallback without a hint knows nothing about the key.
            let policy = &read.target.policy;
            let options = &read.requirements.options;
            let has_value = policy.rules().has_value(record, now_ms).map_err(corrupt)?;
            let is_usable = policy.values.has_siblings
                && !options.before_write
                && (has_value || !options.needs_primary());
            if !is_usable {
                return Err(cx.no_primary_rejection(&read.target));
            }
        }
        let options = &read.requirements.options;
        if let Some(replies) = &read.speculative {
            return replies.result.clone().map(KeyResponse::Replies);
        }
        self.build_get_response(cx, &read.target, &read.purpose, options, record, now_ms)
    }

    /// Builds a get's response from a record: its value, or the replies to the get's commands.
    pub(crate) fn build_get_response(
        &self,
        cx: &NodeContext,
        target: &KeyTarget,
        purpose: &ReadPurpose,
        options: &Options,
        record: &Record,
        now_ms: u64,
    ) -> Result<KeyResponse, Rejection> {
        let bytes_max = options.response_bytes_max;
        if let ReadPurpose::Commands(commands) = purpose {
            let rules = target.policy.rules();
            let limits = &cx.config.limits;
            let replies = rules
                .run_reads(record, commands, now_ms, limits.value_bytes_max)
                .map_err(corrupt)?;
            check_response_bytes(replies.iter().map(Reply::size).sum(), bytes_max)?;
            return Ok(KeyResponse::Replies(Reply::encode(&replies)));
        }
        let response = self.visible_state(cx, target, options, record, now_ms)?;
        if let KeyResponse::Found(content) = &response {
            check_response_bytes(content.bytes(), bytes_max)?;
        } else {
            cx.buckets.check_empty_read(&target.bucket, options)?;
        }
        Ok(response)
    }

    /// Builds the response to a successful write. If `include_values` is true, it includes the
    /// keys' current values.
    pub(crate) fn build_write_response(
        &self,
        cx: &NodeContext,
        write: &WriteState,
        include_values: bool,
    ) -> Response {
        if let Some(outcome) = &write.lock_outcome {
            return Response::Lock((**outcome).clone());
        }
        // Omit the values if the local record may contain some that the session has seen removed.
        let is_ambiguous = |session: &Session| {
            let mut records = write
                .keys
                .iter()
                .flat_map(|key| key.applied.as_ref()?.record.as_ref());
            records.any(|record| session.is_ambiguous_about(|| tracked_dots(record)))
        };
        let include_values = include_values
            && !write
                .requirements
                .session
                .as_deref()
                .is_some_and(is_ambiguous);
        let keys = write
            .keys
            .iter()
            .map(|key| self.build_key_response(cx, write, key, include_values))
            .collect();
        let response = match write.fencing_token {
            Some(token) => Response::FencedKeys { keys, token },
            None => Response::Keys(keys),
        };
        let Some(session) = &write.requirements.session else {
            return response;
        };
        // Only single-key writes can be part of a session.
        let key = &write.keys[0];
        // The session has now seen the write's change and the returned values.
        let applied = key.applied.as_ref().expect("the write was applied");
        let change = Record::decode(&applied.delta).expect("a change that was just encoded");
        let rules = key.target.policy.rules();
        let mut session_after = Session::clone(session);
        let primaries = key
            .target
            .policy
            .placement
            .readers(key.target.vnode.partition);
        if !primaries
            .iter()
            .any(|replica| write.has_acknowledged(replica.node))
        {
            let fallbacks = write.fallbacks.nodes();
            session_after.add_hint_holders(fallbacks.filter(|node| write.has_acknowledged(*node)));
        }
        session_after = session_after.after_observing(rules, &change);
        if include_values
            && !key.is_delete
            && let Some(record) = &applied.record
        {
            session_after = session_after.after_observing(rules, &session.without_removed(record));
        }
        self.wrap_in_session(
            cx,
            &key.target,
            &write.requirements.options,
            &session_after,
            &response,
        )
    }

    fn build_key_response(
        &self,
        cx: &NodeContext,
        write: &WriteState,
        key: &KeyState,
        include_values: bool,
    ) -> KeyResponse {
        let applied = key.applied.as_ref().expect("the write was applied");
        if !applied.replies.is_empty() && !key.is_delete && !key.is_expire && !include_values {
            return KeyResponse::Replies(applied.replies.clone());
        }
        let written = || KeyResponse::Written {
            context: if applied.stored.is_empty() {
                Bytes::new()
            } else {
                self.seal_context(cx, &key.target, &applied.stored)
            },
        };
        if key.is_delete {
            return written();
        }
        let Some(record) = &applied.record else {
            return written();
        };
        let record = match &write.requirements.session {
            Some(session) => Cow::Owned(session.without_removed(record)),
            None => Cow::Borrowed(record),
        };
        // Return the written value, even if it has expired since.
        let options = &write.requirements.options;
        match self.visible_state(cx, &key.target, options, &record, write.written_ms) {
            Ok(response) if include_values || response == KeyResponse::Absent => response,
            // The write is stored, so confirm it even if its values cannot be returned. A rejection
            // would make a forwarding node repeat the write elsewhere.
            _ => written(),
        }
    }

    /// Encodes a causal context for clients, with an authentication tag.
    fn seal_context(&self, cx: &NodeContext, target: &KeyTarget, context: &CausalContext) -> Bytes {
        let bucket = target.id.0;
        let key = target.key.as_bytes();
        cx.config.secret.seal(bucket, key, &context.encode())
    }
}
