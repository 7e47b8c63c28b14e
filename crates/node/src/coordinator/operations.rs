//! Decodes the CRDT operations and Redis commands of a request.

use bytes::Bytes;
use quorate_crdt::{NAMED_MAX, Operation};
use quorate_protocol::{Action, Get, KeyWrite, Rejection, Request, Write};

use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::read::state::ReadPurpose;

/// A write's decoded counter, set and map operations, one list per key. Each node that handles the
/// write decodes them once.
pub(crate) type DecodedOperations = Vec<Vec<Operation>>;

/// Decodes the CRDT operations of a request. Returns an empty list unless it is a write.
pub(crate) fn decode_request_operations(request: &Request) -> Result<DecodedOperations, Rejection> {
    match request {
        Request::Write(write) => decode_operations(write),
        _ => Ok(DecodedOperations::new()),
    }
}

/// Decodes a write's operations. The limit on elements and fields applies to their total.
pub(crate) fn decode_operations(write: &Write) -> Result<DecodedOperations, Rejection> {
    let mut named = 0;
    let keys = write.keys.iter().map(|key| match &key.action {
        Action::Change(change) => decode_operation_list(&change.operations, &mut named),
        Action::Put(_) | Action::Delete | Action::Expire(_) | Action::Lock(_) => Ok(Vec::new()),
    });
    keys.collect()
}

/// Decodes operations. `named` is the running count of elements and fields in the request.
fn decode_operation_list(
    encoded: &[Bytes],
    named: &mut usize,
) -> Result<Vec<Operation>, Rejection> {
    let mut operations = Vec::new();
    for bytes in encoded {
        let operation = Operation::decode(bytes)
            .map_err(|e| Rejection::Malformed(format!("cannot decode the operation: {e}")))?;
        *named += operation.item_count();
        if *named > NAMED_MAX {
            return Err(Rejection::InvalidArgument(format!(
                "too many elements and fields (limit {NAMED_MAX}); split the request"
            )));
        }
        operations.push(operation);
    }
    Ok(operations)
}

/// Determines whether a get returns the stored value or the replies to Redis commands.
pub(crate) fn decode_read_purpose(get: &Get, target: &KeyTarget) -> Result<ReadPurpose, Rejection> {
    // A bucket that supports no commands gets a plain response, from which the client learns that
    // the bucket is empty or of another kind.
    if !target.policy.values.has_commands {
        return Ok(ReadPurpose::Response);
    }
    let Some(commands) = &get.commands else {
        return Ok(ReadPurpose::Response);
    };
    decode_operation_list(commands, &mut 0)?
        .into_iter()
        .map(|operation| match operation.into_command() {
            Some(command) if command.only_reads() => Ok(command),
            _ => Err(Rejection::Malformed(
                "only read-only commands are allowed in a get request".to_owned(),
            )),
        })
        .collect::<Result<_, _>>()
        .map(ReadPurpose::Commands)
}

/// Whether a write probably needs only the header of its record, because it stores a large value
/// regardless of the current one. `operations` are its decoded operations.
pub(crate) fn may_need_only_header(
    cx: &NodeContext,
    key_write: &KeyWrite,
    operations: &[Operation],
) -> bool {
    let is_blind_command = |op: &Operation| op.required_bucket_kind().is_some() && op.is_blind();
    let bytes = match &key_write.action {
        Action::Put(values) => values.iter().map(|new| new.value.data.len()).sum(),
        Action::Change(change) if operations.iter().all(is_blind_command) => {
            change.operations.iter().map(|op| op.len()).sum()
        }
        _ => 0,
    };
    // A put with an empty context replaces no values, so it needs the full record.
    let keeps_values = (key_write.context.as_ref()).is_some_and(|context| context.is_empty());
    bytes >= cx.config.limits.header_value_bytes_min
        && key_write.condition.is_none()
        && !keeps_values
}
