//! The store under test, with one module per protocol.
//!
//! A *context* identifies the version of a key. Only the protocol that returned it can interpret
//! it. It is empty for an absent key, and always with Redis.

mod endpoints;
#[cfg(feature = "etcd")]
mod etcd;
mod http;
mod native;
mod redis;

use std::fmt;

use bytes::Bytes;

use self::http::HttpStore;
use self::native::NativeStore;
use self::redis::RedisStore;
use super::args::{BenchArgs, Protocol};
use crate::failure::Failure;

/// A client for the servers under test.
pub(super) enum Store {
    Native(NativeStore),
    Http(HttpStore),
    Redis(RedisStore),
    #[cfg(feature = "etcd")]
    Etcd(etcd::EtcdStore),
}

pub(super) type KeyValue = (String, Vec<u8>);

/// The result of reading a key that exists.
pub(super) struct Found {
    /// The size of the value. `None` if the key has siblings.
    pub(super) value_bytes: Option<usize>,
    pub(super) context: Bytes,
}

/// What a put may replace.
pub(super) enum PutMode {
    /// Any value.
    Blind,
    /// The version with this context. In a linearizable store, this is a compare-and-set.
    Context(Bytes),
    /// Nothing: the key must not exist.
    IfAbsent,
}

/// A failed request.
#[derive(Debug)]
pub(super) struct RequestError {
    pub(super) kind: ErrorKind,
    pub(super) message: String,
}

/// How far a failed request got.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ErrorKind {
    /// The request was not sent.
    Unsent,
    /// The request had no effect.
    Rejected,
    /// The condition of a write did not hold.
    Conflict,
    /// Any other failure. A write may have taken effect.
    Failed,
}

impl ErrorKind {
    /// Returns the label used in the request log.
    pub(super) fn name(self) -> &'static str {
        match self {
            ErrorKind::Unsent => "unsent",
            ErrorKind::Rejected => "rejected",
            ErrorKind::Conflict => "conflict",
            ErrorKind::Failed => "failed",
        }
    }
}

impl RequestError {
    pub(super) fn new(kind: ErrorKind, message: impl fmt::Display) -> RequestError {
        RequestError {
            kind,
            message: message.to_string(),
        }
    }

    pub(super) fn failed(message: impl fmt::Display) -> RequestError {
        RequestError::new(ErrorKind::Failed, message)
    }
}

impl Store {
    pub(super) async fn open(args: &BenchArgs) -> Result<Store, Failure> {
        Ok(match args.protocol() {
            Protocol::Native => Store::Native(NativeStore::connect(args).await?),
            Protocol::Http => Store::Http(HttpStore::new(args)?),
            Protocol::Redis => Store::Redis(RedisStore::new(args)?),
            #[cfg(feature = "etcd")]
            Protocol::Etcd => Store::Etcd(etcd::EtcdStore::connect(args).await?),
        })
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Found>, RequestError> {
        match self {
            Store::Native(store) => store.get(key).await,
            Store::Http(store) => store.get(key).await,
            Store::Redis(store) => store.get(key).await,
            #[cfg(feature = "etcd")]
            Store::Etcd(store) => store.get(key).await,
        }
    }

    /// Writes a value, and returns its context.
    pub(super) async fn put(
        &self,
        key: &str,
        value: Vec<u8>,
        mode: PutMode,
    ) -> Result<Bytes, RequestError> {
        match self {
            Store::Native(store) => store.put(key, value, mode).await,
            Store::Http(store) => store.put(key, &value, mode).await,
            Store::Redis(store) => store.put(key, value, mode).await,
            #[cfg(feature = "etcd")]
            Store::Etcd(store) => store.put(key, &value, mode).await,
        }
    }

    /// Reads distinct keys, and returns how many of them exist.
    pub(super) async fn get_batch(&self, keys: &[String]) -> Result<usize, RequestError> {
        match self {
            Store::Native(store) => store.get_batch(keys).await,
            Store::Http(store) => store.get_batch(keys).await,
            Store::Redis(store) => store.get_batch(keys).await,
            #[cfg(feature = "etcd")]
            Store::Etcd(_) => Err(RequestError::failed("--batch does not support etcd")),
        }
    }

    /// Writes distinct keys without contexts, and not atomically.
    pub(super) async fn put_batch(&self, entries: Vec<KeyValue>) -> Result<(), RequestError> {
        match self {
            Store::Native(store) => store.put_batch(entries).await,
            Store::Http(store) => store.put_batch(entries).await,
            Store::Redis(store) => store.put_batch(entries).await,
            #[cfg(feature = "etcd")]
            Store::Etcd(_) => Err(RequestError::failed("--batch does not support etcd")),
        }
    }

    /// Adds 1 to a counter.
    pub(super) async fn increment(&self, key: &str) -> Result<(), RequestError> {
        match self {
            Store::Native(store) => store.increment(key).await,
            Store::Http(store) => store.increment(key).await,
            Store::Redis(store) => store.increment(key).await,
            #[cfg(feature = "etcd")]
            Store::Etcd(_) => Err(RequestError::new(ErrorKind::Unsent, "etcd has no counters")),
        }
    }

    /// Sends a request from the command line, whose form [`BenchArgs::check`] has validated.
    pub(super) async fn send_custom(&self, words: Vec<String>) -> Result<(), RequestError> {
        match self {
            Store::Http(store) => store.send_custom(&words).await,
            Store::Redis(store) => store.send_custom(words).await,
            _ => unreachable!("custom requests require HTTP or Redis"),
        }
    }
}
