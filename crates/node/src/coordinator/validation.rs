//! Request validation, including the hard limits on in-flight requests. It runs once per request,
//! before any other work.

use std::time::Duration;

use quorate_crdt::Operation;
use quorate_protocol::{
    Action, BUCKET_BYTES_MAX, BucketAction, Header, KEY_BYTES_MAX, LIST_KEYS_MAX, ListRequest,
    META_PAIRS_MAX, Options, PUT_VALUES_MAX, RESERVED_PREFIX, Rejection, Request, RequestId,
    SupersededGenerations, Value, WRITE_KEYS_MAX, Write, request_bytes_max,
};

use crate::config::Limits;
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::{Coordinator, RequestContext};
use crate::replica::{VnodeWrite, WriteResult};

/// Extra in-flight requests beyond the client limit, reserved for status requests and system bucket
/// reads. An overloaded node can thus still report its status and notice revoked credentials,
/// without being flooded by such requests.
pub(crate) const RESERVED_REQUESTS: usize = 16;

impl Coordinator {
    /// Checks a request, and computes its deadline.
    pub(crate) fn validate(
        &self,
        cx: &NodeContext,
        reply_to: ReplyTo,
        header: &Header,
        request: &Request,
    ) -> Result<RequestContext, Rejection> {
        if self.is_draining() {
            return Err(Rejection::Draining);
        }
        let timeout = self.check_request(cx, header, request)?;
        Ok(RequestContext {
            reply_to,
            began: cx.now,
            deadline: cx.now.after(timeout),
            explain_log: None,
            trace: header.trace,
            principals: header.principals.clone(),
            uses_response_memory: header.uses_response_memory,
            ownership: None,
            original: None,
            disk_wait: None,
            waiting_id: None,
        })
    }

    /// Checks names, sizes and limits of a request. Returns its timeout.
    pub(crate) fn check_request(
        &self,
        cx: &NodeContext,
        header: &Header,
        request: &Request,
    ) -> Result<Duration, Rejection> {
        // Reject a request that its client routed with a layout that is not live. Version 0 means
        // that the client has no layout. Forwarded requests are exempt, because routing checks
        // whether this node is a replica.
        let is_known = header.layout_version == 0 || cx.layouts.is_live(header.layout_version);
        if !is_known && !header.forwarded {
            return Err(Rejection::LayoutMismatch {
                version: cx.layouts.version(),
            });
        }
        let limits = &cx.config.limits;
        match request {
            Request::Write(write) => {
                check_write(write, limits)?;
                check_lock_request(header, write)?;
            }
            Request::Get(get) => {
                check_names(&get.bucket, &get.key)?;
                check_size(request.bytes(), limits)?;
            }
            _ => {}
        }
        check_reserved_buckets(header, request)?;
        let timeout = request_timeout(header, limits)?;
        let is_system_read = !request.is_write() && request.buckets().any(is_system_bucket);
        let is_overloaded = if is_system_read {
            self.requests.len() >= limits.requests_max + RESERVED_REQUESTS
        } else {
            self.requests.len() >= limits.requests_max || self.is_out_of_memory(cx)
        };
        if is_overloaded {
            Err(Rejection::Overloaded)
        } else {
            Ok(timeout)
        }
    }

    fn is_out_of_memory(&self, cx: &NodeContext) -> bool {
        let read_bytes = cx.replica.disk.read_bytes_in_use();
        self.bytes_in_flight + read_bytes >= cx.config.limits.requests_bytes_max
    }

    /// Whether a get that waited for a prefetch would exceed the memory limit. Validation could not
    /// check this, because the value sizes of waiting gets were unknown then.
    pub(crate) fn exceeds_value_memory(&self, cx: &NodeContext, id: RequestId) -> bool {
        let get = self
            .read_state(id)
            .filter(|read| read.purpose.parent_write().is_none());
        if get.is_none_or(|get| is_system_bucket(&get.target.bucket)) {
            return false;
        }
        let read_bytes = cx.replica.disk.read_bytes_in_use();
        let is_full = read_bytes >= cx.config.limits.response_bytes_max;
        (self.requests[&id].request_cx.uses_response_memory && is_full) || self.is_out_of_memory(cx)
    }

    /// Whether this write's replies would exceed the memory limit. A small request may have large
    /// replies, and many writes may be accepted before the first is applied.
    pub(crate) fn exceeds_reply_memory(&self, cx: &NodeContext, write: &VnodeWrite) -> bool {
        let has_replies = write
            .keys
            .iter()
            .any(|key| key.rules.properties().runs_commands(&key.write.action));
        has_replies && self.bytes_in_flight > cx.config.limits.requests_bytes_max
    }

    /// Adds a write's replies to the memory accounting while the write waits for its quorum.
    pub(crate) fn account_reply_bytes(&mut self, id: RequestId, written: &[WriteResult]) {
        let bytes: usize = written.iter().map(|key| key.replies.len()).sum();
        if let Some(write) = self.write_state_mut(id) {
            write.bytes += bytes;
            self.bytes_in_flight += bytes;
        }
    }
}

fn is_system_bucket(bucket: &str) -> bool {
    SupersededGenerations::bucket_of(bucket).starts_with(RESERVED_PREFIX)
}

/// Checks the name of a bucket.
pub(crate) fn check_bucket_name(bucket: &str) -> Result<(), Rejection> {
    let bucket = SupersededGenerations::bucket_of(bucket);
    if bucket.is_empty() {
        return Err(Rejection::Malformed("bucket name is empty".to_owned()));
    }
    if bucket.len() > BUCKET_BYTES_MAX {
        return Err(Rejection::InvalidArgument(format!(
            "bucket name too long: {} bytes (limit {BUCKET_BYTES_MAX})",
            bucket.len()
        )));
    }
    Ok(())
}

/// Rejects a request for a system bucket, unless it comes from a `quorate cluster` command. A
/// superseded generation can only be shown, listed and dropped.
pub(crate) fn check_reserved_buckets(header: &Header, request: &Request) -> Result<(), Rejection> {
    if let Some(name) = request
        .buckets()
        .find(|b| SupersededGenerations::parse_name(b).is_some())
    {
        return match request {
            Request::List(_) => Ok(()),
            Request::Bucket(bucket_request)
                if matches!(
                    bucket_request.action,
                    BucketAction::Show | BucketAction::Drop
                ) =>
            {
                Ok(())
            }
            _ => Err(Rejection::PermissionDenied(format!(
                "bucket '{name}' was replaced: only list, export and drop are supported"
            ))),
        };
    }
    let mut reserved = request.buckets().filter(|b| b.starts_with(RESERVED_PREFIX));
    match reserved.next() {
        Some(bucket) if !header.is_admin => Err(Rejection::PermissionDenied(format!(
            "bucket name '{bucket}' is reserved: the prefix '{RESERVED_PREFIX}' is for system \
             buckets; use another name"
        ))),
        _ => Ok(()),
    }
}

/// Checks the names of a bucket and a key.
pub(crate) fn check_names(bucket: &str, key: &str) -> Result<(), Rejection> {
    check_bucket_name(bucket)?;
    if key.is_empty() {
        return Err(Rejection::Malformed(
            "key is empty: must be 1 to 1,024 bytes".to_owned(),
        ));
    }
    if key.len() > KEY_BYTES_MAX {
        return Err(Rejection::InvalidArgument(format!(
            "key too long: {} bytes (limit {KEY_BYTES_MAX})",
            key.len()
        )));
    }
    Ok(())
}

/// Checks the parameters of a listing.
pub(crate) fn check_list(list: &ListRequest) -> Result<(), Rejection> {
    check_bucket_name(&list.bucket)?;
    if list.limit == 0 || list.limit > LIST_KEYS_MAX {
        return Err(Rejection::InvalidArgument(format!(
            "invalid limit {}: must be from 1 to {LIST_KEYS_MAX}",
            list.limit
        )));
    }
    let length_of = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    for (name, bytes) in [
        ("prefix", list.prefix.len()),
        ("start", length_of(&list.start)),
        ("end", length_of(&list.end)),
        ("after", length_of(&list.after)),
    ] {
        if bytes > KEY_BYTES_MAX {
            return Err(Rejection::InvalidArgument(format!(
                "{name} too long: {bytes} bytes (limit {KEY_BYTES_MAX})"
            )));
        }
    }
    Ok(())
}

/// Checks a write's names, key count and value sizes.
pub(crate) fn check_write(write: &Write, limits: &Limits) -> Result<(), Rejection> {
    if write.options.allow_oversized {
        return check_oversized_write(write, limits);
    }
    let count = write.keys.len();
    if !(1..=WRITE_KEYS_MAX).contains(&count) {
        return Err(Rejection::InvalidArgument(format!(
            "invalid batch size: {count} keys (must be 1 to {WRITE_KEYS_MAX})"
        )));
    }
    for key in &write.keys {
        check_names(&key.bucket, &key.key)?;
        check_action(&key.action, limits).map_err(|rejection| match count {
            1 => rejection,
            _ => rejection.with_key_prefix(&key.bucket, &key.key),
        })?;
    }
    // All changes must fit into one inter-node message.
    match (write.bytes(), limits.value_bytes_max) {
        (size, limit) if size > limit && count > 1 => Err(Rejection::TooLarge {
            size: size as u64,
            limit: limit as u64,
        }),
        _ => Ok(()),
    }
}

/// Checks a write with `allow_oversized`. Its values may fill the whole request.
fn check_oversized_write(write: &Write, limits: &Limits) -> Result<(), Rejection> {
    let key = match &write.keys[..] {
        [key] if may_be_oversized(&key.action) => key,
        _ => {
            let reason = "allow_oversized requires a single put, CRDT update or restore";
            return Err(Rejection::InvalidArgument(reason.to_owned()));
        }
    };
    check_names(&key.bucket, &key.key)?;
    let bytes_max = request_bytes_max(limits.value_bytes_max);
    let limits = Limits {
        value_bytes_max: bytes_max,
        siblings_bytes_max: bytes_max,
        ..limits.clone()
    };
    check_size(write.bytes(), &limits)?;
    check_action(&key.action, &limits)
}

fn may_be_oversized(action: &Action) -> bool {
    match action {
        Action::Put(_) => true,
        Action::Change(change) if change.operations.len() == 1 => {
            match Operation::decode(&change.operations[0]) {
                Ok(operation) => crate::kinds::may_exceed_limits(&operation),
                // Decoding errors are reported later.
                Err(_) => true,
            }
        }
        _ => false,
    }
}

/// Rejects a lock operation that is combined with anything else.
fn check_lock_request(header: &Header, write: &Write) -> Result<(), Rejection> {
    let Some(lock) = write
        .keys
        .iter()
        .find(|key| matches!(key.action, Action::Lock(_)))
    else {
        return Ok(());
    };
    let is_plain = lock.context.is_none() && lock.condition.is_none() && header.session.is_none();
    if is_plain && write.keys.len() == 1 && write.options == Options::default() {
        return Ok(());
    }
    let reason = "invalid lock request: additional keys, options, causal contexts, conditions and \
         sessions are not supported";
    Err(Rejection::Malformed(reason.to_owned()))
}

fn check_action(action: &Action, limits: &Limits) -> Result<(), Rejection> {
    match action {
        Action::Put(values) => {
            if !(1..=PUT_VALUES_MAX).contains(&values.len()) {
                return Err(Rejection::Malformed(format!(
                    "invalid value count: {} values for one key (must be 1 to {PUT_VALUES_MAX})",
                    values.len()
                )));
            }
            values
                .iter()
                .try_for_each(|new| check_value(&new.value, limits))?;
            // Leave room in the record for concurrent writes, because the whole record must fit
            // into one message.
            let size = action.bytes();
            let limit = limits.siblings_bytes_max;
            if values.len() > 1 && size > limit {
                Err(Rejection::SiblingsTooLarge {
                    size: size as u64,
                    limit: limit as u64,
                })
            } else {
                Ok(())
            }
        }
        // A restored Redis value is larger when encoded, so the replica checks the decoded size.
        // Only the request frame limits the encoded size.
        Action::Change(change) => {
            check_size(action.bytes(), limits).or_else(|rejection| match &change.operations[..] {
                [only] if Operation::is_restore(only) => Ok(()),
                _ => Err(rejection),
            })
        }
        Action::Delete | Action::Expire(_) => Ok(()),
        Action::Lock(operation) => operation.validate().map_err(Rejection::Malformed),
    }
}

/// Checks the size of a value, or of the operations on one.
pub(crate) fn check_size(bytes: usize, limits: &Limits) -> Result<(), Rejection> {
    if bytes > limits.value_bytes_max {
        Err(Rejection::TooLarge {
            size: bytes as u64,
            limit: limits.value_bytes_max as u64,
        })
    } else {
        Ok(())
    }
}

fn check_value(value: &Value, limits: &Limits) -> Result<(), Rejection> {
    check_size(value.data.len(), limits)?;
    // The number of pairs is limited too, because even an empty pair takes memory and time.
    if value.meta.len() > META_PAIRS_MAX {
        return Err(Rejection::InvalidArgument(format!(
            "too many metadata entries: {} (limit {META_PAIRS_MAX})",
            value.meta.len()
        )));
    }
    if value.meta.iter().any(|(name, _)| name.is_empty()) {
        let reason = "metadata name is empty";
        return Err(Rejection::Malformed(reason.to_owned()));
    }
    let pair_bytes: usize = value.meta.iter().map(|(k, v)| k.len() + v.len()).sum();
    let meta_bytes = pair_bytes + value.content_type.as_ref().map_or(0, String::len);
    if meta_bytes > limits.meta_bytes_max {
        return Err(Rejection::TooLarge {
            size: meta_bytes as u64,
            limit: limits.meta_bytes_max as u64,
        });
    }
    Ok(())
}

/// Returns the timeout requested in the header, or the default. Rejects one above the limit.
pub(crate) fn request_timeout(header: &Header, limits: &Limits) -> Result<Duration, Rejection> {
    match header.timeout_ms {
        0 => Ok(limits.timeout),
        ms => {
            let requested = Duration::from_millis(u64::from(ms));
            if requested > limits.timeout_max {
                return Err(Rejection::Malformed(format!(
                    "timeout too long: {}s (limit {}s)",
                    requested.as_secs(),
                    limits.timeout_max.as_secs()
                )));
            }
            Ok(requested)
        }
    }
}
