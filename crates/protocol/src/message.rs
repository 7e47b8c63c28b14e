//! The RPC envelope of all messages between nodes and clients, and its encoding.
//!
//! The body of a frame is one message: its kind (1 byte), then its fields as MessagePack arrays.
//! The TLS handshake ensures that both sides have the same [`FORMAT`].

use bytes::Bytes;
use quorate_ring::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

#[cfg(test)]
use crate::arbitrary::*;
use crate::bounded::{self, REQUEST_VALUES_MAX};
use crate::bucket::BucketEntry;
use crate::codec;
use crate::consensus::{ConsensusRequest, Vote};
use crate::ids::{BucketId, RequestId, VnodeId};
use crate::key_change::{KeyChange, MissingDependencies};
use crate::layouts::{LayoutReply, LayoutRequest};
use crate::listing::{ScanPage, ScanRequest};
use crate::maintenance::{MaintenanceReply, MaintenanceRequest};
use crate::ownership::{OwnershipClaim, OwnershipId, PermissionToken};
use crate::principal::Principal;
use crate::quorum_timeout::QuorumTimeout;
use crate::request::Request;
use crate::response::{Rejection, Response};
use crate::status::NodeStatus;
use crate::trace::Trace;
use crate::value::Value;

/// The version of the storage and wire formats. It is stored in the `FORMAT` file of each data
/// directory, and sent in the handshake. A node rejects a directory or a peer with any other
/// version.
///
/// **It never changes,** because a rolling upgrade needs equal versions. Feature levels gate each
/// change of a row or a message instead.
pub const FORMAT: u32 = 22;

/// The header of every request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Header {
    /// The version of the layout by which the sender chose the replicas. 0 from a client that knows
    /// no layout.
    pub layout_version: u64,
    /// The time until the deadline when the request was sent, in milliseconds. 0 for the default of
    /// the receiver.
    pub timeout_ms: u32,
    /// Whether a node forwarded the request for a client. A forwarded request is not forwarded
    /// again.
    pub forwarded: bool,
    /// Whether every reachable primary has rejected this forwarded linearizable request. If so, the
    /// receiver serves it instead of deferring to another primary.
    pub is_last_resort: bool,
    /// The trace that the request belongs to.
    pub trace: Option<Trace>,
    /// The session history of the key. Each element comes from an earlier
    /// [`SessionResponse`](crate::SessionResponse). Empty if the session has not seen the key, and
    /// `None` outside a session.
    #[cfg_attr(test, proptest(strategy = "maybe(few_of(bytes()))"))]
    pub session: Option<Vec<Bytes>>,
    /// Whether this is one of the cluster's own requests. It belongs to an administrative command,
    /// such as `quorate cluster join`, or it reads the credentials for a node. Only such requests
    /// may access buckets whose names begin with [`RESERVED_PREFIX`](crate::RESERVED_PREFIX).
    pub is_admin: bool,
    /// The credentials that authenticated the request: first the end user's, then the gateway's, if
    /// any. Each hop appends the credential that it verified, and the limits of every credential
    /// apply. Empty if authentication is disabled. Gets and listings have only the name of the end
    /// user, and only from a standalone gateway.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub principals: Vec<Principal>,
    /// For [`Request::Buckets`]: whether the node first merges the bucket tables of its peers, and
    /// responds with [`Response::MergedBuckets`].
    pub merges_tables: Option<bool>,
    /// For an exclusive write and its pre-read: the receiver's permission, which the sender holds.
    /// The receiver replies with [`ReplicaReply::Revoked`] if it is no longer valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permission: Option<PermissionToken>,
    /// Whether the value of this get counts against the frontends' response memory limit. The
    /// node's driver sets this field, which is not part of the wire format.
    #[serde(skip)]
    #[cfg_attr(test, proptest(value = "false"))]
    pub uses_response_memory: bool,
}

impl Header {
    /// The name of the token on whose behalf the gateway with this certificate sends the request.
    #[must_use]
    pub fn end_user(&self, certificate: &str) -> Option<&str> {
        let name = self.principals.first()?.name.as_str();
        (name != certificate).then_some(name)
    }
}

/// A request from a coordinator to a replica, or from one node to another.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum ReplicaRequest {
    /// Merges records into the replica's own. The replica replies once they are as durable as
    /// requested.
    Merge(MergeRequest),
    /// Requests the replica's record of a key.
    Read(ReadRequest),
    /// Requests a range of keys from some of the receiver's partitions.
    Scan(ScanRequest),
    /// Merges this entry into the receiver's bucket table. The receiver returns the merged entry
    /// once it is on disk.
    Bucket(Box<BucketEntry>),
    /// Requests the receiver's bucket table, unless its digest matches.
    Buckets(BucketsRequest),
    /// Requests the receiver's status.
    Status,
    /// Background maintenance between replicas.
    Maintenance(Box<MaintenanceRequest>),
    /// A message about layouts.
    Layout(Box<LayoutRequest>),
    /// Like [`ReplicaRequest::Permission`], but the reply has no token. Linearizable buckets use
    /// it, and all buckets at feature level 1.
    Ownership(OwnershipId),
    /// Announces that the sender is shutting down. The receiver stops forwarding requests to the
    /// sender, and replies once all previously forwarded requests have completed.
    Stopping,
    /// A Paxos request to an acceptor of a linearizable vnode.
    Consensus(Box<ConsensusRequest>),
    /// Requests the receiver's permission to be the write owner. The receiver grants it once its
    /// own writes have finished, and gives up the sender's permission.
    Permission(OwnershipClaim),
    /// Asks the receiver to finish its writes and to give up the sender's permission, because a
    /// third replica has claimed it.
    Recall(OwnershipClaim),
}

/// Asks for the bucket table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BucketsRequest {
    /// The digest of the sender's own table.
    pub digest: u128,
}

/// Merges records into the records of a replica. Writes, read repair and hinted handoff use it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct MergeRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// The changes, one per key. The replica stores them atomically.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub changes: Vec<KeyChange>,
    /// Whether the replica must sync the changes to disk before it replies, regardless of its own
    /// setting.
    pub durable: bool,
    /// For a hint: the unreachable primary for which the receiver stores the record. The receiver
    /// is then a fallback and not a replica of this vnode.
    #[cfg_attr(test, proptest(strategy = "maybe(node())"))]
    pub hint_for: Option<NodeId>,
    /// How the message reaches the replicas.
    pub route: Route,
    /// For trimmed deltas: an encoded set of dots that must be live in the replica's records. If
    /// any is missing, the replica merges nothing and replies with
    /// [`ReplicaReply::MissingDependencies`].
    #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))]
    pub dependencies: Option<Bytes>,
}

impl MergeRequest {
    /// Creates a background merge for one key, which no request waits for.
    #[must_use]
    pub fn new(vnode: VnodeId, bucket: BucketId, key: Bytes, record: Bytes) -> Self {
        let change = KeyChange {
            bucket,
            key,
            record,
        };
        MergeRequest::from_changes(vnode, vec![change])
    }

    /// Like [`MergeRequest::new`], for several keys.
    #[must_use]
    pub fn from_changes(vnode: VnodeId, changes: Vec<KeyChange>) -> Self {
        MergeRequest {
            vnode,
            changes,
            durable: false,
            hint_for: None,
            route: Route::default(),
            dependencies: None,
        }
    }

    /// The size of the keys and records, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.changes
            .iter()
            .map(|c| c.key.len() + c.record.len())
            .sum()
    }
}

/// How a [`MergeRequest`] reaches the replicas of a region, and which replies its coordinator gets.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Route {
    /// Whether this is a background merge that no request waits for. If so, it may be sent after
    /// other messages, or dropped on a slow link.
    pub may_wait: bool,
    /// Whether the coordinator needs no acknowledgement. If so, the receiver replies only if it
    /// rejects the merge.
    pub quiet: bool,
    /// Other replicas in the receiver's region, to which the receiver forwards the merge.
    #[serde(with = "crate::ids::node_numbers")]
    #[cfg_attr(test, proptest(strategy = "few_of(node())"))]
    pub forward_to: Vec<NodeId>,
    /// The coordinator, if another replica forwarded the merge. The receiver replies to it and not
    /// to the sender.
    #[cfg_attr(test, proptest(strategy = "maybe(node())"))]
    pub coordinator: Option<NodeId>,
}

/// Reads the record of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ReadRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// The bucket id, including its generation.
    pub bucket: BucketId,
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// Whether to return only the record's digest.
    pub digest_only: bool,
    /// Whether the read needs more than one replica, or belongs to a session. If so, a replica
    /// responds only once it knows that it has lost no state.
    pub strict: bool,
    /// Whether to read hints instead of the record. If so, the receiver is a fallback, and returns
    /// the hints that it holds for this key.
    pub hinted: bool,
    /// The dots of values that the coordinator knows from the client's session or from hints, as an
    /// encoded set. Usually empty. If the replica has neither one of these values nor a tombstone
    /// for it, it replies with [`ReplicaReply::Incomplete`].
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub known_dots: Bytes,
    /// The checksum of the coordinator's own encoded record. A replica whose record has the same
    /// checksum replies with [`ReplicaReply::SameRecord`] instead of sending it.
    pub checksum: Option<u128>,
    /// Whether a counter, set or map with a TTL is returned in full despite `digest_only`.
    pub record_if_ttl: Option<bool>,
}

/// The reply to a [`ReplicaRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum ReplicaReply {
    /// The record is merged, and as durable as requested.
    Merged {
        /// Whether the merged record is synced to disk.
        synced: bool,
    },
    /// The encoded record. Empty if there is none.
    Record(#[cfg_attr(test, proptest(strategy = "bytes()"))] Bytes),
    /// The digest of the record's live dots.
    Digest(#[serde(with = "crate::ids::sixteen_bytes")] [u8; 16]),
    /// The replica rejected the request and changed nothing.
    Rejected(#[serde(with = "crate::response::envelope")] Rejection),
    /// The keys of a scan.
    Scanned(ScanPage),
    /// The merged bucket table entry, which is now on disk.
    Bucket(Box<BucketEntry>),
    /// The whole bucket table. `None` if the sender of the request has the same table.
    Buckets(#[cfg_attr(test, proptest(strategy = "maybe(few())"))] Option<Vec<BucketEntry>>),
    /// The status of the node.
    Status(Box<NodeStatus>),
    /// The reply to a maintenance request.
    Maintenance(Box<MaintenanceReply>),
    /// A message about layouts.
    Layout(Box<LayoutReply>),
    /// The record lacks some of the `known_dots` of the read.
    Incomplete {
        /// The encoded record, as in [`ReplicaReply::Record`].
        #[cfg_attr(test, proptest(strategy = "bytes()"))]
        record: Bytes,
        /// The dots of the missing values that this replica once stored, as an encoded set.
        #[cfg_attr(test, proptest(strategy = "bytes()"))]
        removed: Bytes,
    },
    /// The relay could not forward a merge request to these replicas, because they are unreachable.
    NotForwarded(
        #[cfg_attr(test, proptest(strategy = "few_of(node())"))]
        #[serde(with = "crate::ids::node_numbers")]
        Vec<NodeId>,
    ),
    /// The reply to [`ReplicaRequest::Ownership`], [`ReplicaRequest::Recall`] and
    /// [`ReplicaRequest::Stopping`].
    Done,
    /// The reply to [`ReplicaRequest::Consensus`].
    Vote(Vote),
    /// The replica has merged nothing, because it lacks [dependencies](MergeRequest::dependencies).
    MissingDependencies(Box<MissingDependencies>),
    /// The replica's record has the [checksum](ReadRequest::checksum) in the request.
    SameRecord,
    /// The reply to [`ReplicaRequest::Permission`].
    Granted(PermissionToken),
    /// The replica has done nothing, because the request's [permission](Header::permission) is no
    /// longer valid.
    Revoked(PermissionToken),
}

/// A protocol message. Certificate renewal uses the separate
/// [`CertificateMessage`](crate::CertificateMessage).
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Message {
    /// A client's request, from a client or forwarded by a node.
    Request(RequestId, Header, Request),
    /// The response to a client's request.
    Response(RequestId, Response),
    /// A request to a replica. Only nodes send it.
    Replica(RequestId, Header, ReplicaRequest),
    /// The reply to a replica request. Only nodes send it.
    Reply(RequestId, ReplicaReply),
    /// Cancels these [`Message::Request`]s. The receiver ends them without a response.
    Abandon(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<RequestId>),
}

/// An error from decoding a message.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// The frame is empty.
    #[error("empty frame")]
    Empty,
    /// The message kind is unknown to this version.
    #[error("unknown message kind {0}")]
    Kind(u8),
    /// A client sent a message that only nodes may send.
    #[error("message kind {0} is not allowed on client connections")]
    OnlyForNodes(u8),
    /// The kind is known, but the fields do not match it.
    #[error("malformed message of kind {kind}: {why}")]
    Body {
        /// The kind of the message.
        kind: u8,
        /// The cause.
        why: String,
    },
}

/// Named message kinds, for use outside the `messages!` table.
pub(crate) mod kind {
    pub(crate) const ADDRESS: u8 = 29;
    pub(crate) const CERTIFICATE: u8 = 13;
    pub(crate) const CERTIFICATE_RESPONSE: u8 = 14;
    /// The message kind of a response to a client. Later versions must keep using it for all such
    /// responses.
    pub(crate) const RESPONSE: u8 = 15;
    pub(crate) const HELLO: u8 = 30;
}

/// Defines `encode_message` and `decode_message` from one row for each kind of message.
///
/// The left side of a row is the message on the wire: its kind, and its fields in order. The right
/// side is the same message in Rust. `encode_message` matches the right side and writes the left
/// side. `decode_message` reads the left side and builds the right side. For example, this row:
///
/// ```text
/// 2 (id, header, get) => Message::Request(id, header, Request::Get(get));
/// ```
///
/// becomes this arm of `encode_message`, and this arm of `decode_message`:
///
/// ```text
/// Message::Request(id, header, Request::Get(get)) => encode_body(2, hint, &(id, header, get)),
///
/// 2 => {
///     let (id, header, get) = decode_body(kind, rest)?;
///     Ok(Message::Request(id, header, Request::Get(get)))
/// }
/// ```
///
/// A message without a row is a compile error.
macro_rules! messages {
    ($($kind:literal ($($field:ident),*) => Message::$variant:ident($($content:tt)*);)*) => {
        /// Encodes a message. `hint` is the size of its large fields.
        fn encode_message(message: &Message, hint: usize) -> Bytes {
            match message {
                $(Message::$variant($($content)*) => encode_body($kind, hint, &($($field,)*)),)*
            }
        }

        /// Decodes the fields of a message of this kind.
        fn decode_message(kind: u8, rest: &[u8]) -> Result<Message, DecodeError> {
            match kind {
                $($kind => {
                    let ($($field,)*) = decode_body(kind, rest)?;
                    Ok(Message::$variant($($content)*))
                })*
                _ => Err(DecodeError::Kind(kind)),
            }
        }
    };
}

messages! {
    // Clients may send only the following messages. Keep `is_client_kind` in sync with their kinds.
    1 (id, header, write) => Message::Request(id, header, Request::Write(write));
    2 (id, header, get) => Message::Request(id, header, Request::Get(get));
    3 (ids) => Message::Abandon(ids);
    4 (id, header) => Message::Request(id, header, Request::Describe);
    5 (id, header, list) => Message::Request(id, header, Request::List(list));
    6 (id, header, bucket) => Message::Request(id, header, Request::Bucket(bucket));
    7 (id, header) => Message::Request(id, header, Request::Buckets);
    8 (id, header) => Message::Request(id, header, Request::Status);
    9 (id, header, repair) => Message::Request(id, header, Request::Repair(repair));
    10 (id, header, apply) => Message::Request(id, header, Request::Apply(apply));
    11 (id, header) => Message::Request(id, header, Request::Layouts);
    12 (id, header, throttle) => Message::Request(id, header, Request::SetThrottle(throttle));
    32 (id, header, notify) => Message::Request(id, header, Request::Notify(notify));
    33 (id, header) => Message::Request(id, header, Request::Revocations);
    34 (id, header, revoked) => Message::Request(id, header, Request::Revoke(revoked));
    35 (id, header, top) => Message::Request(id, header, Request::Top(top));
    36 (id, header, erase) => Message::Request(id, header, Request::Erase(erase));

    // Kinds 13 and 14 are certificate messages: see the `kind` module.
    15 (id, response) => Message::Response(id, response);

    16 (id, header, merge) => Message::Replica(id, header, ReplicaRequest::Merge(merge));
    17 (id, header, read) => Message::Replica(id, header, ReplicaRequest::Read(read));
    18 (id, header, scan) => Message::Replica(id, header, ReplicaRequest::Scan(scan));
    19 (id, header, entry) => Message::Replica(id, header, ReplicaRequest::Bucket(entry));
    20 (id, header, request) => Message::Replica(id, header, ReplicaRequest::Buckets(request));
    21 (id, header) => Message::Replica(id, header, ReplicaRequest::Status);
    22 (id, header, request) => Message::Replica(id, header, ReplicaRequest::Maintenance(request));
    23 (id, header, layout) => Message::Replica(id, header, ReplicaRequest::Layout(layout));
    24 (id, header, owned) => Message::Replica(id, header, ReplicaRequest::Ownership(owned));
    25 (id, header) => Message::Replica(id, header, ReplicaRequest::Stopping);

    26 (id, header, request) => Message::Replica(id, header, ReplicaRequest::Consensus(request));
    27 (id, header, claim) => Message::Replica(id, header, ReplicaRequest::Permission(claim));
    28 (id, header, claim) => Message::Replica(id, header, ReplicaRequest::Recall(claim));
    // Kind 30 is the hello: see the `kind` module.
    31 (id, reply) => Message::Reply(id, reply);
}

/// Whether `kind` is in the ranges reserved for [`Message::Replica`] and [`Message::Reply`],
/// including future ones.
fn is_peer_kind(kind: u8) -> bool {
    matches!(kind, 16..=31 | 128..)
}

/// Whether `kind` is in the ranges reserved for [`Message::Request`] and [`Message::Abandon`],
/// including future ones.
fn is_client_kind(kind: u8) -> bool {
    matches!(kind, 1..=12 | 32..=127)
}

impl Message {
    /// The shutdown notice that a node sends to each client. The client stops sending requests, and
    /// disconnects once it has all responses. No request has this id.
    pub const STOPPING: Message =
        Message::Response(RequestId(0), Response::Rejected(Rejection::Draining));

    /// Encodes the message as the body of one frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_message(self, self.large_bytes())
    }

    /// The approximate size of the message's large fields.
    fn large_bytes(&self) -> usize {
        match self {
            Message::Request(_, _, request) => match request {
                Request::Write(write) => write.bytes() + 128 * write.keys.len(),
                _ => 0,
            },
            Message::Response(_, response) => response.large_bytes(),
            Message::Replica(_, _, request) => match request {
                ReplicaRequest::Merge(merge) => merge.bytes() + 24 * merge.changes.len(),
                ReplicaRequest::Consensus(paxos) => paxos.bytes() + 32 * paxos.changes().count(),
                ReplicaRequest::Maintenance(maintenance) => match &**maintenance {
                    MaintenanceRequest::Reconcile(reconcile) => reconcile
                        .records
                        .iter()
                        .map(|r| r.key.len() + r.record.len() + 32)
                        .sum(),
                    _ => 0,
                },
                _ => 0,
            },
            Message::Reply(_, reply) => match reply {
                ReplicaReply::Record(record) | ReplicaReply::Incomplete { record, .. } => {
                    record.len()
                }
                ReplicaReply::Scanned(scanned) => scanned
                    .entries
                    .iter()
                    .map(|e| e.key.len() + e.record.len() + 20)
                    .sum(),
                _ => 0,
            },
            Message::Abandon(ids) => ids.len() * size_of::<RequestId>(),
        }
    }

    /// Checks that an encoded client request is within the limit that nodes accept.
    ///
    /// # Errors
    /// Returns an error message if it has more than [`REQUEST_VALUES_MAX`] values.
    pub fn check_request(frame: &[u8]) -> Result<(), String> {
        bounded::check(frame.get(1..).unwrap_or_default(), REQUEST_VALUES_MAX)
    }

    /// Decodes the body of one frame that a client sent to a node. Rejects messages that only nodes
    /// may send, and requests with more than [`REQUEST_VALUES_MAX`] values.
    ///
    /// # Errors
    /// As [`Message::decode`].
    pub fn decode_request(frame: &[u8]) -> Result<Self, DecodeError> {
        let kind = *frame.first().ok_or(DecodeError::Empty)?;
        if !is_client_kind(kind) {
            return Err(DecodeError::OnlyForNodes(kind));
        }
        Message::check_request(frame).map_err(|why| DecodeError::Body { kind, why })?;
        Message::decode(frame)
    }

    /// Decodes the body of one frame.
    ///
    /// # Errors
    /// If the bytes are not exactly one message that this version knows. See [`Message::failure`].
    pub fn decode(frame: &[u8]) -> Result<Self, DecodeError> {
        let (&kind, rest) = frame.split_first().ok_or(DecodeError::Empty)?;
        decode_message(kind, rest)
    }

    /// The id of a client's request, given the first bytes of its frame.
    #[must_use]
    pub fn request_id(head: &[u8]) -> Option<RequestId> {
        let (&kind, rest) = head.split_first()?;
        if !is_client_kind(kind) {
            return None;
        }
        codec::first_number(rest).map(RequestId)
    }

    /// Returns a message that fails only the request to which an undecodable frame belongs. A later
    /// version may have sent the frame, so other requests on the same connection continue.
    ///
    /// If the frame is a request, the receiver replies with this message. If it is a response, the
    /// receiver processes this message instead. Returns `None` if the frame belongs to no request:
    /// the peer then does not speak this protocol, and the receiver should close the connection.
    #[must_use]
    pub fn failure(frame: &[u8], error: &DecodeError) -> Option<Message> {
        if let DecodeError::OnlyForNodes(_) = error {
            return None;
        }
        let (&kind, rest) = frame.split_first()?;
        let id = codec::first_number(rest).map(RequestId)?;
        let rejection = || {
            Rejection::InvalidArgument(format!(
                "unsupported message: version {} cannot decode it ({error}); upgrade the receiving \
                 node",
                env!("CARGO_PKG_VERSION")
            ))
        };
        Some(match kind {
            // The response is undecodable, but the request may have been executed, so its outcome
            // is unknown.
            kind::RESPONSE => Message::Response(
                id,
                Response::QuorumTimeout(QuorumTimeout::no_response(false, true)),
            ),
            kind if is_peer_kind(kind) => Message::Reply(id, ReplicaReply::Rejected(rejection())),
            _ => Message::Response(id, Response::Rejected(rejection())),
        })
    }
}

/// Encodes the kind and the fields of a message. `hint` is the size of its large field, so that the
/// buffer is allocated only once.
pub(crate) fn encode_body<T: Serialize>(kind: u8, hint: usize, value: &T) -> Bytes {
    let mut out = Vec::with_capacity(hint + 192);
    out.push(kind);
    codec::append(out, value)
}

pub(crate) fn decode_body<T: DeserializeOwned>(kind: u8, rest: &[u8]) -> Result<T, DecodeError> {
    codec::from_bytes(rest).map_err(|why| {
        // The error may quote an arbitrarily long string from the message.
        let why = why.chars().take(200).collect();
        DecodeError::Body { kind, why }
    })
}

/// Encodes a multi-value key's value as the payload of a sibling.
#[must_use]
pub fn encode_value(value: &Value) -> Bytes {
    codec::append(Vec::with_capacity(value.data.len() + 64), value)
}

/// Decodes the payload of a multi-value key's sibling. The value's `data` is a slice of `payload`,
/// so a node that returns a large value holds it in memory only once, and accounts for it until the
/// client has received it.
///
/// # Errors
/// Returns an error message if the bytes are not a valid value.
pub fn decode_value(payload: &Bytes) -> Result<Value, String> {
    /// The fields of [`Value`], in the same order.
    #[derive(Deserialize)]
    struct ValueRef<'a> {
        data: &'a [u8],
        content_type: Option<String>,
        meta: Vec<(String, String)>,
    }
    let value: ValueRef<'_> =
        codec::from_bytes(payload).map_err(|e| format!("invalid stored value: {e}"))?;
    Ok(Value {
        data: payload.slice_ref(value.data),
        content_type: value.content_type,
        meta: value.meta,
    })
}
