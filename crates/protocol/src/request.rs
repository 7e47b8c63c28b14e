//! The requests of the client protocol, with tunable consistency. Any node accepts them.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::{ApplyLayout, BucketAction, BucketRequest, List, NotifyRequest, Repair, Write};

/// The longest bucket name, in bytes.
pub const BUCKET_BYTES_MAX: usize = 128;
/// The longest key, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 1024;
/// The default maximum size of a value, in bytes. Larger values would need chunking, because
/// otherwise a slow link could keep many of them in memory.
pub const VALUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The default maximum number of siblings that a key may have after a put.
pub const SIBLINGS_MAX: usize = 64;
/// The maximum total size of the siblings of one key when a put adds one, as a multiple of the
/// largest value. Replicas send each other whole records, and a frame must hold the largest record.
pub const SIBLINGS_BYTES_FACTOR: usize = 4;
/// The maximum total size of the content type and metadata of one value, in bytes.
pub const META_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of metadata pairs of one value. Over HTTP, each pair is a header of the
/// answer, and common clients reject answers with more than 100 headers.
pub const META_PAIRS_MAX: usize = 64;
/// The default timeout of a request.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// The longest timeout that a request may set.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// A value with its content type and metadata. It is also the payload of a sibling in a register's
/// record.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Value {
    /// The bytes, exactly as the client sent them.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub data: Bytes,
    /// The media type that the client sent, if any.
    pub content_type: Option<String>,
    /// The client's own metadata (`Quorate-Meta-*` over HTTP): names and values, in the order that
    /// the client sent.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub meta: Vec<(String, String)>,
}

impl Value {
    /// A value without content type and metadata.
    #[must_use]
    pub fn new(data: impl Into<Bytes>) -> Self {
        Value {
            data: data.into(),
            content_type: None,
            meta: Vec::new(),
        }
    }

    /// The value as text. `None` if JSON documents show it in base64.
    ///
    /// This is so if it is not UTF-8, and also if it has control characters other than line breaks
    /// and tabs. In JSON, each of these would take six bytes, and most tools display them badly.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        let is_shown = |byte: &u8| !byte.is_ascii_control() || b"\n\r\t".contains(byte);
        let text = std::str::from_utf8(&self.data).ok();
        text.filter(|text| text.as_bytes().iter().all(is_shown))
    }
}

/// How many replicas must take part in a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Quorum {
    /// This number of replicas, in any region.
    Count(#[cfg_attr(test, proptest(strategy = "0..=QUORUM_COUNT_MAX"))] u8),
    /// More than half of all replicas.
    Majority,
    /// Every replica.
    All,
    /// More than half of the replicas in the coordinator's region.
    Local,
    /// More than half of the replicas in each region.
    Each,
}

/// The highest number in a [`Quorum::Count`].
pub const QUORUM_COUNT_MAX: u8 = 200;

impl Quorum {
    const MAJORITY: u8 = 250;
    const ALL: u8 = 251;
    const LOCAL: u8 = 252;
    const EACH: u8 = 253;
}

impl From<Quorum> for u8 {
    fn from(quorum: Quorum) -> u8 {
        match quorum {
            Quorum::Count(count) => count.min(QUORUM_COUNT_MAX),
            Quorum::Majority => Quorum::MAJORITY,
            Quorum::All => Quorum::ALL,
            Quorum::Local => Quorum::LOCAL,
            Quorum::Each => Quorum::EACH,
        }
    }
}

impl TryFrom<u8> for Quorum {
    type Error = String;

    fn try_from(code: u8) -> Result<Self, String> {
        Ok(match code {
            0..=QUORUM_COUNT_MAX => Quorum::Count(code),
            Quorum::MAJORITY => Quorum::Majority,
            Quorum::ALL => Quorum::All,
            Quorum::LOCAL => Quorum::Local,
            Quorum::EACH => Quorum::Each,
            _ => return Err(format!("{code} is not the code of a quorum")),
        })
    }
}

impl std::str::FromStr for Quorum {
    type Err = String;

    /// Parses what users write: a number, `one`, `quorum`, `all`, `local_quorum` or `each_quorum`.
    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match text {
            "one" => Quorum::Count(1),
            "quorum" => Quorum::Majority,
            "all" => Quorum::All,
            "local_quorum" => Quorum::Local,
            "each_quorum" => Quorum::Each,
            _ => match text.parse::<u8>() {
                Ok(count) if count <= QUORUM_COUNT_MAX => Quorum::Count(count),
                _ => {
                    return Err(format!(
                        "'{text}' is not a quorum: give a number up to {QUORUM_COUNT_MAX}, or one \
                         of one, quorum, all, local_quorum, each_quorum"
                    ));
                }
            },
        })
    }
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Quorum::Count(count) => write!(f, "{count}"),
            Quorum::Majority => f.write_str("quorum"),
            Quorum::All => f.write_str("all"),
            Quorum::Local => f.write_str("local_quorum"),
            Quorum::Each => f.write_str("each_quorum"),
        }
    }
}

impl Serialize for Quorum {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8((*self).into())
    }
}

impl<'de> Deserialize<'de> for Quorum {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Quorum::try_from(u8::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// The options of a request. `None` means the default of the bucket or the cluster.
///
/// A get uses `r` and `pr`. A put or delete uses `w`, `pw` and `dw`. A write that reads first, such
/// as a delete without a context, uses all of these.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Options {
    /// The number of replicas that must answer a read.
    pub r: Option<Quorum>,
    /// The number of replicas that must accept a write.
    pub w: Option<Quorum>,
    /// The number of primaries that must be among the replicas that answer a read. See also
    /// [`Options::needs_primary`].
    pub pr: Option<Quorum>,
    /// The number of primaries that must be among the replicas that accept a write.
    pub pw: Option<Quorum>,
    /// The number of replicas that must have synced a write to disk.
    pub dw: Option<Quorum>,
    /// Whether fallbacks may replace unreachable primaries (sloppy quorum). `None` for the bucket's
    /// setting.
    pub sloppy: Option<bool>,
    /// Whether the answer to a put contains the values that the key has afterwards.
    pub return_body: bool,
    /// Whether the answer contains an explanation of how the request was handled.
    pub explain: bool,
    /// Whether a write will follow on condition that the value is unchanged. Then the node that
    /// will check the condition also coordinates the read, so that one clock decides whether the
    /// value has expired. `None` means no.
    pub before_write: Option<bool>,
    /// A random number that joins a read with `before_write` and the write after it. Between the
    /// two, the coordinator holds back other exclusive requests for the key, for a short time. A
    /// client asks for this after its condition has failed, so that it succeeds on a busy key.
    pub reservation: Option<u32>,
    /// In a bucket of kind `redis`: the memory that the client has for the answer, in bytes. If the
    /// answer needs more, the request is refused with [`TooLarge`](crate::Refusal::TooLarge), which
    /// says how much. `None` for no limit.
    pub answer_bytes_max: Option<u32>,
    /// The size of the largest session token that the client can take, in bytes. Instead of a
    /// larger one, it gets a token with which its next read needs all replicas. `None`: no limit.
    pub session_bytes_max: Option<u32>,
}

impl Options {
    /// Whether a primary must answer before a key counts as absent, and before a write that depends
    /// on the value. Only an explicit `pr=0` accepts the hints of fallbacks alone (decision 50).
    #[must_use]
    pub fn needs_primary(&self) -> bool {
        self.pr != Some(Quorum::Count(0))
    }
}

/// The condition of a conditional write.
///
/// First the coordinator checks the condition with a read quorum. Then it checks its own replica
/// again, in the same step as it writes. So if two concurrent conditional writes have the same
/// coordinator, only one succeeds. Nodes therefore send all of them to one coordinator, except
/// those with [`Present`](Condition::Present), which can all succeed. If nodes disagree about which
/// one that is, two writes may succeed and leave siblings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has exactly one value, and its dot is in this list. Dots are written as answers show
    /// them. The write replaces the value.
    Dots(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<String>),
    /// The key has at least one value. The write replaces the values that the read found.
    Present,
    /// The key has no value besides those in the request's context. A counter, set or map must also
    /// still have everything in it. In a bucket of kind register, the coordinator asks only its own
    /// replica, because a value that it lacks stays as a sibling.
    Unchanged,
}

/// A request of a client.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Request {
    /// Change one or several keys.
    Write(Write),
    /// Read a key.
    Get(Get),
    /// Return the layout and the name of the answering node.
    Describe,
    /// List keys.
    List(List),
    /// Show, create, change or drop a bucket.
    Bucket(BucketRequest),
    /// Return the buckets that clients have created or written to, sorted by name.
    Buckets,
    /// Return the status of the nodes.
    Status,
    /// Start anti-entropy exchanges between the replicas of a partition now.
    Repair(Repair),
    /// Make these nodes the next layout.
    Apply(Box<ApplyLayout>),
    /// Return the layouts that the node knows.
    Layouts,
    /// Set the bootstrap throttle, in bytes per second, as in
    /// [`BootstrapThrottle`](crate::BootstrapThrottle).
    SetThrottle(Option<u64>),
    /// Poll the notifications of one node, or append one. The driver answers this, and not the
    /// core.
    Notify(NotifyRequest),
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
    /// In a bucket of kind `redis`: commands that only read, each an encoded
    /// `quorate_crdt::Operation`. The answer then has their replies in place of the value.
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
    /// The bucket and key of the request, if it has a key. All keys of a write are on the same
    /// replicas, so the first one stands for all.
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
            | Request::List(List { bucket, .. })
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

    /// Like [`Request::options`], to change them.
    pub fn options_mut(&mut self) -> Option<&mut Options> {
        match self {
            Request::Write(write) => Some(&mut write.options),
            Request::Get(get) => Some(&mut get.options),
            _ => None,
        }
    }

    /// Whether the client wants an explanation of the request.
    #[must_use]
    pub fn explains(&self) -> bool {
        self.options().is_some_and(|options| options.explain)
    }
}
