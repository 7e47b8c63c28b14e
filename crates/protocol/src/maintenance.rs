//! Messages for background maintenance: Merkle-tree anti-entropy, tombstone garbage collection,
//! detection of rolled-back disks, and votes on whether a missing value was deleted or lost.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::BucketEntry;
use crate::codec;
use crate::consensus::{AcceptorReport, ProposalVersion};
use crate::health::HealthReport;
use crate::ids::{BucketId, VnodeId};
use crate::layouts::Promise;
use crate::repair::RepairSummary;

/// The maximum number of Merkle tree ranges in one request. The reply for each range may contain
/// 256 hashes or a few dozen keys.
pub const RANGES_MAX: usize = 64;
/// If a Merkle tree range has at most this many keys, a reply lists them. Otherwise, the reply
/// contains the hashes of the subranges.
pub const RANGE_KEYS_MAX: usize = 64;
/// The maximum number of keys in one message.
pub const MAINTENANCE_KEYS_MAX: usize = 256;
/// The maximum number of Merkle tree roots that one message requests.
pub const ROOTS_MAX: usize = 1024;

/// A maintenance request from one replica to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum MaintenanceRequest {
    /// Reports the sender's last commit number. The receiver stores it, and returns the greatest
    /// number that the sender reported before its latest restart (rule R2).
    CommitReport(CommitReport),
    /// Requests the root hash of a vnode's Merkle tree. A recovering sender also requests the dots
    /// that the vnode has seen.
    Root(RootRequest),
    /// Requests the hashes or keys in these ranges of a vnode's Merkle tree.
    Parts(TreeRangesRequest),
    /// Requests a page of a vnode's tombstones.
    Tombstones(TombstonesRequest),
    /// Asks the receiver to merge these records into its own, and to return the results.
    Reconcile(ReconcileRequest),
    /// Requests the status of these dots, for a missing-value check (rule R3).
    DotStatuses(DotStatusRequest),
    /// Asks the receiver to merge these tombstones, and to return those that it has stored durably
    /// and is ready to purge.
    ConfirmTombstones(VnodeTombstones),
    /// Asks the receiver to purge these tombstones, which every replica has confirmed.
    PurgeTombstones(VnodeTombstones),
    /// Asks the receiver to run anti-entropy with every other replica of this vnode now, on behalf
    /// of a client.
    Repair(VnodeId),
    /// Requests the Merkle root hashes of up to [`ROOTS_MAX`] vnodes.
    Roots(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<VnodeId>),
    /// Requests the next records of a vnode, in storage order.
    Stream(StreamRequest),
    /// Requests the cluster state that a node needs after starting empty or losing state.
    Handshake(HandshakeRequest),
}

impl MaintenanceRequest {
    /// A short description of the request, for logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            MaintenanceRequest::CommitReport(_) => "get last commit",
            MaintenanceRequest::Root(_) => "get Merkle root",
            MaintenanceRequest::Parts(_) => "get Merkle ranges",
            MaintenanceRequest::Tombstones(_) => "list tombstones",
            MaintenanceRequest::Reconcile(_) => "reconcile records",
            MaintenanceRequest::DotStatuses(_) => "get dot status",
            MaintenanceRequest::ConfirmTombstones(_) => "confirm tombstones",
            MaintenanceRequest::PurgeTombstones(_) => "purge tombstones",
            MaintenanceRequest::Repair(_) => "exchange now",
            MaintenanceRequest::Roots(_) => "get Merkle roots",
            MaintenanceRequest::Stream(_) => "stream records",
            MaintenanceRequest::Handshake(_) => "handshake",
        }
    }

    /// Returns the encoded size in bytes, excluding the message envelope. This encodes the request.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        codec::to_bytes(self).len() as u64
    }
}

impl MaintenanceReply {
    /// Returns the encoded size in bytes, excluding the message envelope. This encodes the reply.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        codec::to_bytes(self).len() as u64
    }
}

/// The state of the sender's store, for rollback detection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct CommitReport {
    /// A random session id, chosen each time the store is opened.
    pub open: u128,
    /// The number of the last commit that the store had when it was opened.
    pub base: u64,
    /// The number of the last commit that is durable enough to be acknowledged.
    pub number: u64,
    /// A hash of the sender's live layouts. Equal states have equal hashes.
    pub layouts: u64,
    /// The sender's clock, in milliseconds since the Unix epoch. 0 if unknown.
    pub clock_ms: u64,
    /// The id of the secret with which the sender authenticates contexts. Equal secrets have equal
    /// ids.
    pub secret: u32,
    /// The free and the required disk space in bytes, if the sender's disk is nearly full.
    pub full: Option<(u64, u64)>,
    /// The sender's health observations. `None` counts as an empty report.
    pub health: Option<HealthReport>,
    /// The number of times the sender has lost its connection to the receiver since startup.
    pub disconnects: u64,
    /// Whether the sender's wall clock disagrees with the clocks of a majority of the nodes.
    pub is_outvoted: bool,
}

/// Sent to every peer by a node that has started empty, or has lost state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct HandshakeRequest {
    /// The random id of the sender's data directory, if the sender may be a new node.
    pub directory: Option<u64>,
    /// The digest of the sender's bucket table.
    pub buckets_digest: u128,
}

/// A peer's view of the cluster and of the sender of a [`HandshakeRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct HandshakeResponse {
    /// The version of the peer's newest layout.
    pub layout_version: u64,
    /// Whether the peer's cluster state can be trusted: the peer founded the cluster or learned its
    /// state, and has not been restored since.
    pub is_intact: bool,
    /// The peer's bucket table. `None` if both tables are equal.
    #[cfg_attr(test, proptest(strategy = "maybe(few())"))]
    pub buckets: Option<Vec<BucketEntry>>,
    /// The first data directory id that the handshake's sender ever reported to this peer.
    pub first_directory: Option<u64>,
    /// Whether `quorate create-cluster` has just founded the cluster on this peer.
    pub admits_founders: bool,
    /// The peer's acceptor state for the next layout.
    pub promise: Option<Promise>,
}

/// Asks for the root hash of a vnode's Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct RootRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// Whether to return the vnode's dot clock. A sender that has lost state requests it, to adopt
    /// its dots.
    pub seen: bool,
    /// If set, also requests the Paxos acceptor state of a linearizable vnode. Holds the version of
    /// the sender's own proposal.
    pub acceptor: Option<ProposalVersion>,
}

/// Asks for the contents of ranges of a vnode's Merkle tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TreeRangesRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// For each range, its first position, and the number of leading bytes that all its positions
    /// share. At most [`RANGES_MAX`].
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub ranges: Vec<(u64, u8)>,
    /// Whether the request belongs to routine anti-entropy, so that an overloaded node may defer
    /// it.
    pub is_routine: bool,
}

/// Asks for tombstones that are not garbage-collected yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TombstonesRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// The position from which to continue, from the last reply. `None` to start at the beginning.
    #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))]
    pub from: Option<Bytes>,
}

/// Requests the next page of a vnode's records, in storage order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct StreamRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// The position from which to continue: partition, bucket and key. Empty for the beginning.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub from: Bytes,
    /// The receiver declines to stream if its vnode has fewer keys than this. 0 once the stream has
    /// begun.
    pub keys_min: u64,
    /// The encoded dots that the requesting vnode has seen, for an incremental stream. The other
    /// replica then omits the records that have no other live dot. It agrees to stream if many of
    /// its dots are missing, whatever `keys_min` is.
    #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))]
    pub seen: Option<Bytes>,
}

/// One page of a vnode's records, in reply to a [`StreamRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct StreamPage {
    /// Whole records, in ascending order of their buckets and keys.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub records: Vec<KeyRecord>,
    /// The position from which to continue. `None` at the end.
    #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))]
    pub next: Option<Bytes>,
    /// The number of keys in the sender's vnode, for progress reporting. 0 if unknown.
    pub keys: u64,
}

/// Sends records to merge, and requests the merged results.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ReconcileRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// The sender's records, at most [`MAINTENANCE_KEYS_MAX`].
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub records: Vec<KeyRecord>,
    /// Whether the request belongs to routine anti-entropy, so that an overloaded node may defer
    /// it.
    pub is_routine: bool,
}

/// A key and its record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyRecord {
    /// The bucket id, including its generation.
    pub bucket: BucketId,
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// The encoded record. Empty if there is none.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub record: Bytes,
}

/// Requests a replica's status for some dots of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct DotStatusRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// The bucket id, including its generation.
    pub bucket: BucketId,
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// The dots, each as actor and counter.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub dots: Vec<(u128, u64)>,
}

/// Tombstones of some keys of one vnode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct VnodeTombstones {
    /// The vnode.
    pub vnode: VnodeId,
    /// The tombstones per key, for at most [`MAINTENANCE_KEYS_MAX`] keys.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub keys: Vec<KeyTombstones>,
}

/// The tombstones of one key, or its expired values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyTombstones {
    /// The bucket id, including its generation.
    pub bucket: BucketId,
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// The dots of the tombstones or of the expired values, as an encoded set.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub dots: Bytes,
    /// Whether these are the dots of expired values, which have no tombstones.
    pub expired: bool,
}

/// The reply to a [`MaintenanceRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum MaintenanceReply {
    /// The reply to a [`CommitReport`].
    Known {
        /// The greatest commit number that the sender reported before it last opened its store. 0
        /// if there is none.
        commit: u64,
        /// The replying node's clock, in milliseconds since the Unix epoch. 0 if unknown.
        clock_ms: u64,
        /// The run of the sender that reported directly before its current one, if the replying
        /// node has been running since. It lets a restarted node resume its actor ids.
        previous_run: Option<u128>,
    },
    /// The root hash of the vnode's Merkle tree and, if requested, the dots that the vnode has seen
    /// and its acceptor state.
    Root(
        u128,
        #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))] Option<Bytes>,
        Option<Box<AcceptorReport>>,
    ),
    /// The contents of each range, in the order of the request.
    Parts(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<RangeSummary>),
    /// Tombstones, and the position from which to continue if there are more.
    Tombstones(
        #[cfg_attr(test, proptest(strategy = "few()"))] Vec<KeyTombstones>,
        #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))] Option<Bytes>,
    ),
    /// The encoded records after the merge, in the order of the request. `None` for a record that
    /// equals the one that was sent.
    Records(#[cfg_attr(test, proptest(strategy = "few_of(maybe(bytes()))"))] Vec<Option<Bytes>>),
    /// The status of the dots.
    DotStatuses(DotStatuses),
    /// For each key, the encoded set of tombstones that are durable here and may be purged.
    TombstonesConfirmed(#[cfg_attr(test, proptest(strategy = "few_of(bytes())"))] Vec<Bytes>),
    /// The tombstones are purged.
    TombstonesPurged,
    /// The result of the anti-entropy exchanges that the repair ran.
    Repaired(RepairSummary),
    /// The root hashes, in the order of the request. `None` for a vnode whose tree cannot be read
    /// now, or that the replica does not hold.
    Roots(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<Option<u128>>),
    /// The next records of a stream. `None` if the replica declines.
    Stream(Option<StreamPage>),
    /// The response to a handshake.
    Handshake(HandshakeResponse),
}

/// The contents of a Merkle tree range.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum RangeSummary {
    /// For a range with more than [`RANGE_KEYS_MAX`] keys: the hashes of its 256 subranges,
    /// omitting empty ones.
    Hashes(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<(u8, u128)>),
    /// All keys of the range.
    Keys(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<KeyDigest>),
}

/// A key and the digest of its live dots.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyDigest {
    /// The bucket id, including its generation.
    pub bucket: BucketId,
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// The digest.
    #[serde(with = "crate::ids::sixteen_bytes")]
    pub digest: [u8; 16],
}

/// The status of some dots of one key on a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct DotStatuses {
    /// One status for each dot, in the order of the request.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub statuses: Vec<DotStatus>,
    /// The encoded record. It also contains the values that replaced removed ones.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub record: Bytes,
}

/// The status of one dot on a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum DotStatus {
    /// The value is live on this replica, and the vnode is intact (known to have all its data).
    Live,
    /// The value is live on this replica, but the vnode is not intact. It may be bootstrapping, or
    /// recovering lost state.
    LiveUnsure,
    /// This replica has a tombstone for the value.
    Removed,
    /// This replica once stored the value, but no longer has it.
    Missing,
    /// This replica cannot determine the value's status.
    Unknown,
    /// This replica never stored the value, but adopted its dot during bootstrap, from a source
    /// that had seen the value and no longer had it.
    BootstrappedWithout,
    /// This replica never stored the value and has lost no state, and none of its bootstrap sources
    /// had seen the value.
    Unseen,
    /// This replica's record of the key is corrupt.
    Corrupt,
}
