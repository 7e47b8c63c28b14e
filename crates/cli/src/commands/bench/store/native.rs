//! Quorate's own protocol, through the Rust client.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_client::{Bucket, Context, Error};
use quorate_protocol::Options;

use super::{ErrorKind, Found, KeyValue, PutMode, RequestError};
use crate::commands::bench::BenchArgs;
use crate::failure::Failure;

pub(crate) struct NativeStore {
    bucket: Bucket,
    read_options: Options,
    write_options: Options,
    timeout: Option<Duration>,
}

impl NativeStore {
    pub(super) async fn connect(args: &BenchArgs) -> Result<NativeStore, Failure> {
        let client = args.cluster.connect().await?;
        Ok(NativeStore {
            bucket: client.bucket(&args.bucket),
            read_options: args.read.into_options(Options::default()),
            write_options: args.write.into_options(Options::default()),
            timeout: args.timeout.timeout,
        })
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Found>, RequestError> {
        let get = self.bucket.get(key).options(self.read_options);
        let found = get.timeout(self.timeout).await?;
        Ok(found.map(|found| Found {
            value_bytes: found.one().ok().map(|value| value.data.len()),
            context: found.context.into(),
        }))
    }

    pub(super) async fn put(
        &self,
        key: &str,
        value: Vec<u8>,
        mode: PutMode,
    ) -> Result<Bytes, RequestError> {
        let put = self.bucket.put(key, value).options(self.write_options);
        let put = match mode {
            PutMode::Blind => put,
            PutMode::Context(context) => put.context(Context::from(context)),
            PutMode::IfAbsent => put.if_absent(),
        };
        Ok(put.timeout(self.timeout).await?.into())
    }

    pub(super) async fn get_batch(&self, keys: &[String]) -> Result<usize, RequestError> {
        let get = self.bucket.get_all(keys).options(self.read_options);
        Ok(get.timeout(self.timeout).await?.len())
    }

    /// Sends concurrent puts, because the client's batches are atomic and limited to one group.
    pub(super) async fn put_batch(&self, entries: Vec<KeyValue>) -> Result<(), RequestError> {
        let puts = entries
            .into_iter()
            .map(|(key, value)| async move { self.put(&key, value, PutMode::Blind).await });
        try_join_all(puts).await.map(drop)
    }

    pub(super) async fn increment(&self, key: &str) -> Result<(), RequestError> {
        let increment = self.bucket.counter(key).incr().options(self.write_options);
        increment.timeout(self.timeout).await?;
        Ok(())
    }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> RequestError {
        let kind = if error.is_condition_failed() {
            ErrorKind::Conflict
        } else if error.is_outcome_unknown() {
            ErrorKind::Failed
        } else {
            ErrorKind::Rejected
        };
        RequestError::new(kind, error.message(None))
    }
}
