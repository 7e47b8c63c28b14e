//! The requests of the client protocol, with tunable consistency. Any node accepts them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::{BucketAction, BucketRequest};
use crate::erasure::ErasureRequest;
use crate::layouts::ApplyLayoutRequest;
use crate::listing::ListRequest;
use crate::notify::NotifyRequest;
use crate::options::Options;
use crate::repair::RepairRequest;
use crate::revocations::Revocations;
use crate::top::TopRequest;
use crate::write::Write;

/// The maximum length of a bucket name, in bytes.
pub const BUCKET_BYTES_MAX: usize = 128;
/// The maximum length of a key, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 1024;
/// The default maximum size of a value, in bytes. Larger values would need chunking, because
/// otherwise a slow link could keep many of them in memory.
pub const VALUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The default maximum number of siblings that a key may have after a put.
pub const SIBLINGS_MAX: usize = 64;
/// A put may grow the siblings of a key to at most this multiple of the value size limit. Replicas
/// exchange whole records, so the largest record must fit into a frame.
pub const SIBLINGS_BYTES_FACTOR: usize = 4;
/// The maximum total size of the content type and metadata of one value, in bytes.
pub const META_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of metadata pairs per value. Over HTTP, each pair is a response header, and
/// common clients reject responses with more than 100 headers.
pub const META_PAIRS_MAX: usize = 64;
/// The default request timeout.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// The longest timeout that a request may set.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// A client request.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Request {
    /// Change one or several keys.
    Write(Write),
    /// Read a key.
    Get(Get),
    /// Return the layout and the name of the responding node.
    Describe,
    /// List keys.
    List(ListRequest),
    /// Show, create, change or drop a bucket.
    Bucket(BucketRequest),
    /// Return the buckets that clients have created or written to, sorted by name.
    Buckets,
    /// Return the status of the nodes.
    Status,
    /// Start anti-entropy exchanges between the replicas of a partition now.
    Repair(RepairRequest),
    /// Propose the next layout.
    Apply(Box<ApplyLayoutRequest>),
    /// Return the layouts that the node knows.
    Layouts,
    /// Set the bootstrap throttle, in bytes per second, as in
    /// [`BootstrapThrottle`](crate::BootstrapThrottle).
    SetThrottle(Option<u64>),
    /// Poll one node's notifications, or append one. Handled by the I/O driver rather than the
    /// sans-I/O node.
    Notify(NotifyRequest),
    /// Return the node's revocation list. Handled by the I/O driver.
    Revocations,
    /// Add these revocations, and return those that were new. Handled by the I/O driver.
    Revoke(#[cfg_attr(test, proptest(strategy = "revocations()"))] Box<Revocations>),
    /// Sample the requests of this node's clients. Handled by the I/O driver.
    Top(TopRequest),
    /// Start or poll a step of an erasure on this node.
    Erase(ErasureRequest),
}

/// Reads a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Get {
    /// The bucket's name.
    pub bucket: String,
    /// The key.
    pub key: String,
    /// The quorums and other options.
    pub options: Options,
    /// For `redis` buckets: read-only commands, each an encoded `quorate_crdt::Operation`. The
    /// response then contains their replies instead of the value.
    #[cfg_attr(test, proptest(strategy = "maybe(few_of(bytes()))"))]
    pub commands: Option<Vec<Bytes>>,
}

impl Get {
    /// Reads the whole value of a key.
    #[must_use]
    pub fn new(bucket: impl Into<String>, key: impl Into<String>, options: Options) -> Get {
        Get {
            bucket: bucket.into(),
            key: key.into(),
            options,
            commands: None,
        }
    }
}

impl Request {
    /// Returns the bucket and key of the request, if it has a key. For a multi-key write, this is
    /// the first key, because all its keys are on the same replicas.
    #[must_use]
    pub fn target(&self) -> Option<(&str, &str)> {
        match self {
            Request::Write(write) => {
                let first = write.keys.first()?;
                Some((&first.bucket, &first.key))
            }
            Request::Get(get) => Some((&get.bucket, &get.key)),
            _ => None,
        }
    }

    /// The buckets of the request. A write may have several.
    pub fn buckets(&self) -> impl Iterator<Item = &str> {
        let (named, keys) = match self {
            Request::Write(write) => (&[][..], &write.keys[..]),
            Request::Get(Get { bucket, .. })
            | Request::List(ListRequest { bucket, .. })
            | Request::Bucket(BucketRequest { bucket, .. }) => {
                (std::slice::from_ref(bucket), &[][..])
            }
            Request::Notify(notify) => (notify.buckets(), &[][..]),
            _ => (&[][..], &[][..]),
        };
        let buckets = named.iter().chain(keys.iter().map(|key| &key.bucket));
        buckets.map(String::as_str)
    }

    /// A short name of the request, for logs and traces.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Request::Write(write) => write.name(),
            Request::Get(_) => "get",
            Request::Describe => "describe",
            Request::List(_) => "list",
            Request::Bucket(_) => "bucket",
            Request::Buckets => "buckets",
            Request::Status => "status",
            Request::Repair(_) => "repair",
            Request::Layouts => "layouts",
            Request::SetThrottle(_) => "set_throttle",
            Request::Apply(_) => "apply",
            Request::Notify(_) => "notify",
            Request::Revocations => "revocations",
            Request::Revoke(_) => "revoke",
            Request::Top(_) => "top",
            Request::Erase(_) => "erase",
        }
    }

    /// Whether executing the request twice may have more effect than executing it once.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Request::Write(_) | Request::Apply(_) => true,
            Request::Notify(notify) => notify.publishes(),
            Request::Bucket(request) => !matches!(request.action, BucketAction::Show),
            Request::Get(_)
            | Request::Describe
            | Request::Layouts
            | Request::SetThrottle(_)
            | Request::Revocations
            | Request::Revoke(_)
            | Request::Top(_)
            | Request::Erase(_)
            | Request::List(_)
            | Request::Buckets
            | Request::Status
            | Request::Repair(_) => false,
        }
    }

    /// The size of the values and operations in the request, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Request::Write(write) => write.bytes(),
            Request::Get(get) => get.commands.iter().flatten().map(Bytes::len).sum(),
            _ => 0,
        }
    }

    /// The options of the request, if it has a key.
    #[must_use]
    pub fn options(&self) -> Option<&Options> {
        match self {
            Request::Write(write) => Some(&write.options),
            Request::Get(get) => Some(&get.options),
            _ => None,
        }
    }

    /// The mutable version of [`Request::options`].
    pub fn options_mut(&mut self) -> Option<&mut Options> {
        match self {
            Request::Write(write) => Some(&mut write.options),
            Request::Get(get) => Some(&mut get.options),
            _ => None,
        }
    }

    /// Whether the client wants an explanation of the request.
    #[must_use]
    pub fn wants_explanation(&self) -> bool {
        self.options().is_some_and(|options| options.explain)
    }
}
