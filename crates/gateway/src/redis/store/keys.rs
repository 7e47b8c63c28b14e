//! Reads and atomic multi-key writes at the first replica of a hash tag, with their retries.

use bytes::Bytes;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, Get, KeyContent, KeyResponse, KeyWrite, Options, Rejection,
    Request, Response, TypedValue, Write,
};
use quorate_redis::{Error, KeyCommand, Reply, ValueBuffer, ValueLimits};
use tokio::time::Instant;

use super::client::{Store, now_ms};
use super::databases::{BUCKET_MAX, BUCKET_PAUSE};
use super::encoding::{encoded, name_of};
use super::errors::{error_of, is_lost};
use super::response_memory::ResponseMemory;
use crate::redis::budget::MemoryBudget;
use crate::shared::access::RestrictedBackend;

/// A value that was read before a write.
pub(crate) struct Snapshot {
    /// The value, with the limits that the store has for it. Its time of day is that of the clock
    /// which decides whether it has expired.
    pub(crate) draft: ValueBuffer,
    /// Empty if the key has no value.
    pub(crate) context: Bytes,
    /// The memory that was taken for it, in bytes.
    pub(crate) bytes: usize,
}

impl Snapshot {
    fn of(found: Option<TypedValue>, limits: ValueLimits) -> Result<Snapshot, Error> {
        let Some(crdt) = found else {
            return Ok(Snapshot {
                draft: ValueBuffer::new(None, None, now_ms()).with_limits(limits),
                context: Bytes::new(),
                bytes: 0,
            });
        };
        let Ok(Value::Redis(value)) = Value::decode(&crdt.value) else {
            return Err(Error::Unavailable("failed to decode value".into()));
        };
        let bytes = crdt.value.len() + crdt.context.len() + value.items() * Reply::BYTES;
        let read_ms = crdt.read_ms.unwrap_or_else(now_ms);
        Ok(Snapshot {
            draft: ValueBuffer::new(Some(value), crdt.expires_ms, read_ms).with_limits(limits),
            context: crdt.context,
            bytes,
        })
    }
}

impl Store {
    /// The write that runs these commands on a key.
    pub(crate) fn key_write<'a>(
        &self,
        key: &[u8],
        commands: impl IntoIterator<Item = &'a KeyCommand>,
    ) -> Result<KeyWrite, Error> {
        let change = Action::Change(Change {
            operations: encoded(commands),
            ..Change::default()
        });
        Ok(KeyWrite::new(self.caller.bucket(), name_of(key)?, change))
    }

    /// Reads the value of a key where it will be written. With a `reservation`, other clients of
    /// the hash tag wait until a write with the same number. The caller must release
    /// [`Snapshot::bytes`].
    pub(crate) async fn read(
        &self,
        key: &[u8],
        reservation: Option<u32>,
        memory: &MemoryBudget,
    ) -> Result<Snapshot, Error> {
        let (caller, name) = (&self.caller, name_of(key)?);
        let limits = ValueLimits {
            items_max: quorate_crdt::Limits::default().items_max,
            bytes_max: caller.bytes_max(),
            ttl_ms: self.ttl_ms().await?,
        };
        let options = Options {
            before_write: true,
            reservation,
            ..Options::default()
        };
        let get = |options| Request::Get(Get::new(caller.bucket(), &name, options));
        let mut reserved = ResponseMemory::of_permit(memory);
        let response = Store::call_with_reservation(&caller.backend, options, &mut reserved, get);
        let found = match response.await?.of_key() {
            Ok(KeyResponse::Found(KeyContent::Crdt(crdt))) if crdt.kind == BucketKind::Redis => {
                Some(crdt)
            }
            Ok(KeyResponse::Absent) => None,
            Ok(_) => return Err(self.kind_mismatch()),
            Err(response) => return Err(error_of(response, false)),
        };
        drop(reserved);
        let read = Snapshot::of(found, limits)?;
        memory.take(read.bytes).map(|()| read)
    }

    /// Sends a write whose commands only read. The first replica runs them, and checks their
    /// conditions, in one step. It stores nothing, so the caller needs only the role `read`.
    pub(crate) async fn read_together(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &MemoryBudget,
    ) -> Result<Response, Error> {
        self.caller.check_reads()?;
        let backend = self.caller.backend.with_sender(None);
        let memory = &mut ResponseMemory::of_permit(memory);
        Store::send_write(&backend, &write_of(keys, reservation), memory).await
    }

    /// Sends a write, and creates the bucket first if it does not exist.
    pub(crate) async fn write(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &MemoryBudget,
    ) -> Result<Response, Error> {
        let memory = &mut ResponseMemory::of_permit(memory);
        self.write_within(keys, reservation, memory).await
    }

    /// Like [`Store::write`], but the caller keeps the memory of the response.
    pub(super) async fn write_within(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<Response, Error> {
        let (write, until) = (write_of(keys, reservation), Instant::now() + BUCKET_MAX);
        loop {
            self.create_bucket().await?;
            let response = Store::send_write(&self.caller.backend, &write, memory).await?;
            // The coordinator does not know a new bucket yet, or the bucket was dropped.
            let lacks_bucket = matches!(response, Response::Rejected(Rejection::NotFound(_)));
            if !lacks_bucket || Instant::now() > until {
                return Ok(response);
            }
            self.forget_bucket();
            tokio::time::sleep(BUCKET_PAUSE).await;
        }
    }

    /// Sends a write. If its coordinator is lost, the retry policy decides whether the next replica
    /// gets the write, too. The policy allows this for commands that only read.
    async fn send_write(
        backend: &RestrictedBackend,
        write: &Write,
        memory: &mut ResponseMemory<'_>,
    ) -> Result<Response, Error> {
        let request = |write: &Write, options| {
            let keys = write.keys.clone();
            Request::Write(Write { keys, options })
        };
        let first = |options| request(write, options);
        let response = Store::call_with_reservation(backend, write.options, memory, first).await?;
        if is_lost(&response)
            && let Some(retry) = write.retry(Operation::tolerates_duplicate)
        {
            let second = |options| request(&retry, options);
            return Store::call_with_reservation(backend, retry.options, memory, second).await;
        }
        Ok(response)
    }
}

fn write_of(keys: Vec<KeyWrite>, reservation: Option<u32>) -> Write {
    let options = Options {
        reservation,
        ..Options::default()
    };
    Write { keys, options }
}
