//! Reads and atomic multi-key writes at the first replica of a hash tag, with their retries.

use bytes::Bytes;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, Get, KeyContent, KeyResponse, KeyWrite, Options, Rejection,
    Request, Response, TypedValue, Write,
};
use quorate_redis::{Error, KeyCommand, Reply, ValueBuffer, ValueLimits};
use tokio::time::Instant;

use super::client::{Store, read_options};
use super::databases::{BUCKET_RETRY_DELAY, BUCKET_WAIT_MAX};
use super::encoding::{encode_commands, to_store_key};
use super::errors::{error_from_response, is_node_lost};
use super::response_memory::ResponseMemory;
use crate::redis::budget::MemoryBudget;
use crate::shared::access::RestrictedBackend;

/// A value that was read before a write.
pub(crate) struct Snapshot {
    /// The value, with the store's size limits. The buffer also holds the current time, taken from
    /// the clock that decides whether the value has expired.
    pub(crate) buffer: ValueBuffer,
    /// The value's causal context. Empty if the key has no value.
    pub(crate) context: Bytes,
    /// The memory reserved for the snapshot, in bytes.
    pub(crate) bytes: usize,
}

impl Snapshot {
    fn new(found: Option<TypedValue>, limits: ValueLimits, now_ms: u64) -> Result<Snapshot, Error> {
        let Some(crdt) = found else {
            return Ok(Snapshot {
                buffer: ValueBuffer::new(None, None, now_ms).with_limits(limits),
                context: Bytes::new(),
                bytes: 0,
            });
        };
        let Ok(Value::Redis(value)) = Value::decode(&crdt.value) else {
            return Err(Error::Unavailable("failed to decode value".into()));
        };
        let bytes = crdt.value.len() + crdt.context.len() + value.items() * Reply::BYTES;
        let read_ms = crdt.read_ms.unwrap_or(now_ms);
        Ok(Snapshot {
            buffer: ValueBuffer::new(Some(value), crdt.expires_ms, read_ms).with_limits(limits),
            context: crdt.context,
            bytes,
        })
    }
}

impl Store {
    /// Builds the write that runs these commands on a key.
    pub(crate) fn key_write<'a>(
        &self,
        key: &[u8],
        commands: impl IntoIterator<Item = &'a KeyCommand>,
    ) -> Result<KeyWrite, Error> {
        let change = Action::Change(Change {
            operations: encode_commands(commands),
            ..Change::default()
        });
        Ok(KeyWrite::new(
            self.caller.bucket(),
            to_store_key(key)?,
            change,
        ))
    }

    /// Reads a key from the replica that will serialize the write. With a `reservation`, other
    /// clients of the hash tag are blocked until a write with the same reservation id arrives. The
    /// caller must release [`Snapshot::bytes`].
    pub(crate) async fn read(
        &self,
        key: &[u8],
        reservation: Option<u32>,
        memory: &MemoryBudget,
    ) -> Result<Snapshot, Error> {
        let caller = &self.caller;
        let name = to_store_key(key)?;
        let limits = ValueLimits {
            items_max: quorate_crdt::Limits::default().items_max,
            bytes_max: caller.value_bytes_max(),
            ttl_ms: self.ttl_ms().await?,
        };
        let options = Options {
            before_write: true,
            reservation,
            ..read_options()
        };
        let get = |options| Request::Get(Get::new(caller.bucket(), &name, options));
        let mut reserved = ResponseMemory::from_permit(memory);
        let response =
            Store::call_with_response_memory(&caller.backend, options, &mut reserved, get);
        let found = match response.await?.into_key_response() {
            Ok(KeyResponse::Found(KeyContent::Crdt(crdt))) if crdt.kind == BucketKind::Redis => {
                Some(crdt)
            }
            Ok(KeyResponse::Absent) => None,
            Ok(_) => return Err(self.kind_mismatch()),
            Err(response) => return Err(error_from_response(response, false)),
        };
        drop(reserved);
        let read = Snapshot::new(found, limits, self.now_ms())?;
        memory.take(read.bytes).map(|()| read)
    }

    /// Sends read-only commands as a write request, so that the first replica runs them and checks
    /// their conditions atomically. Nothing is stored, so the caller needs only the `read` role.
    pub(crate) async fn read_atomically(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &MemoryBudget,
    ) -> Result<Response, Error> {
        self.caller.check_reads()?;
        let backend = self.caller.backend.with_sender(None);
        let memory = &mut ResponseMemory::from_permit(memory);
        Store::send_write(&backend, &build_write(keys, reservation), memory).await
    }

    /// Sends a write, and creates the bucket first if it does not exist.
    pub(crate) async fn write(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &MemoryBudget,
    ) -> Result<Response, Error> {
        let memory = &mut ResponseMemory::from_permit(memory);
        self.write_with_memory(keys, reservation, memory).await
    }

    /// Like [`Store::write`], but the caller owns the response's memory reservation.
    pub(super) async fn write_with_memory(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<Response, Error> {
        let write = build_write(keys, reservation);
        let deadline = Instant::now() + BUCKET_WAIT_MAX;
        loop {
            self.create_bucket().await?;
            let response = Store::send_write(&self.caller.backend, &write, memory).await?;
            // Retry on `NotFound`: either the new bucket has not reached the coordinator, or the
            // bucket was dropped and must be created again.
            let lacks_bucket = matches!(response, Response::Rejected(Rejection::NotFound(_)));
            if !lacks_bucket || Instant::now() > deadline {
                return Ok(response);
            }
            self.forget_bucket();
            tokio::time::sleep(BUCKET_RETRY_DELAY).await;
        }
    }

    /// Sends a write. If its coordinator is lost, retries at the next replica if the retry policy
    /// allows it, as it does for read-only commands.
    async fn send_write(
        backend: &RestrictedBackend,
        write: &Write,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<Response, Error> {
        let request = |write: &Write, options| {
            let keys = write.keys.clone();
            Request::Write(Write { keys, options })
        };
        let response =
            Store::call_with_response_memory(backend, write.options, memory, |options| {
                request(write, options)
            })
            .await?;
        if is_node_lost(&response)
            && let Some(retry) = write.retry(Operation::tolerates_duplicate)
        {
            return Store::call_with_response_memory(backend, retry.options, memory, |options| {
                request(&retry, options)
            })
            .await;
        }
        Ok(response)
    }
}

fn build_write(keys: Vec<KeyWrite>, reservation: Option<u32>) -> Write {
    let options = Options {
        reservation,
        ..Options::default()
    };
    Write { keys, options }
}
