//! Recognises the messages between nodes, and builds them.

use bytes::Bytes;
use quorate_causal::{Dot, DotSet, Record};
use quorate_protocol::{
    BucketId, DotStatus, DotStatusRequest, Header, KeyTombstones, LayoutRequest, MaintenanceReply,
    MaintenanceRequest, MergeRequest, Message, ReadRequest, ReplicaReply, ReplicaRequest,
    RequestId, VnodeTombstones,
};
use quorate_ring::NodeId;

use super::*;

impl Envelope {
    pub(crate) fn goes(&self, from: usize, to: usize) -> bool {
        (self.from, self.to) == (from, to)
    }

    pub(crate) fn involves(&self, node: usize) -> bool {
        self.from == node || self.to == node
    }

    pub(crate) fn as_merge(&self) -> Option<&MergeRequest> {
        match &self.message {
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) => Some(merge),
            _ => None,
        }
    }

    pub(crate) fn as_layout_request(&self) -> Option<&LayoutRequest> {
        match &self.message {
            Message::Replica(_, _, ReplicaRequest::Layout(asked)) => Some(asked),
            _ => None,
        }
    }

    pub(crate) fn as_maintenance(&self) -> Option<&MaintenanceRequest> {
        match &self.message {
            Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) => Some(asked),
            _ => None,
        }
    }

    pub(crate) fn as_maintenance_reply(&self) -> Option<&MaintenanceReply> {
        match &self.message {
            Message::Reply(_, ReplicaReply::Maintenance(reply)) => Some(reply),
            _ => None,
        }
    }
}

pub(crate) fn is_merge(e: &Envelope) -> bool {
    e.as_merge().is_some()
}

/// Whether a message asks a replica for its data of a key.
pub(crate) fn is_read(e: &Envelope) -> bool {
    matches!(e.message, Message::Replica(_, _, ReplicaRequest::Read(_)))
}

/// Whether a message is a client's request that a node forwards.
pub(crate) fn is_forwarded(e: &Envelope) -> bool {
    matches!(e.message, Message::Request(..))
}

pub(crate) fn is_ownership_request(envelope: &Envelope) -> bool {
    matches!(
        envelope.message,
        Message::Replica(_, _, ReplicaRequest::Ownership(_))
    )
}

/// Whether a message is part of an exchange.
pub(crate) fn is_exchange(e: &Envelope) -> bool {
    use {MaintenanceReply as Reply, MaintenanceRequest as Asked};
    let is_request = matches!(
        e.as_maintenance(),
        Some(
            Asked::Roots(_)
                | Asked::Root(_)
                | Asked::Parts(_)
                | Asked::Tombstones(_)
                | Asked::Reconcile(_)
                | Asked::Stream(_)
        )
    );
    let is_reply = matches!(
        e.as_maintenance_reply(),
        Some(
            Reply::Roots(_)
                | Reply::Root(..)
                | Reply::Parts(_)
                | Reply::Tombstones(..)
                | Reply::Records(_)
                | Reply::Stream(_)
        )
    );
    is_request || is_reply
}

/// Whether a message contains the votes of a replica about dots, with its record.
pub(crate) fn has_dot_statuses(e: &Envelope) -> bool {
    let reply = e.as_maintenance_reply();
    matches!(reply, Some(MaintenanceReply::DotStatuses(_)))
}

/// Whether a message tells a node to delete confirmed tombstones and expired values.
pub(crate) fn is_handshake_response(e: &Envelope) -> bool {
    matches!(
        e.as_maintenance_reply(),
        Some(MaintenanceReply::Handshake(_))
    )
}

pub(crate) fn is_purge(e: &Envelope) -> bool {
    let asked = e.as_maintenance();
    matches!(asked, Some(MaintenanceRequest::PurgeTombstones(_)))
}

impl Cluster {
    /// The message with which a peer asks to merge a record.
    pub(crate) fn merge(&self, id: u64, key: &str, record: &Record) -> Message {
        self.merge_bytes(id, key, record.encode())
    }

    pub(crate) fn merge_bytes(&self, id: u64, key: &str, record: Bytes) -> Message {
        let key_bytes = Bytes::copy_from_slice(key.as_bytes());
        let merge = MergeRequest::new(self.vnode(key), BucketId::new(BUCKET, 0), key_bytes, record);
        Message::Replica(RequestId(id), self.header(), ReplicaRequest::Merge(merge))
    }

    /// Like [`Cluster::merge`], with a change to the request.
    pub(crate) fn merge_as(
        &self,
        id: u64,
        key: &str,
        record: &Record,
        change: impl FnOnce(&mut MergeRequest),
    ) -> Message {
        let mut message = self.merge(id, key, record);
        if let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = &mut message {
            change(merge);
        }
        message
    }

    /// The message with which a peer asks to keep a record of [`KEY`] as a hint for `target`.
    pub(crate) fn hint(&self, id: u64, record: &Record, target: usize) -> Message {
        let target = Some(NodeId(target as u64));
        self.merge_as(id, KEY, record, |merge| merge.hint_for = target)
    }

    /// The message with which a peer asks for the record of a key, or for the digest.
    pub(crate) fn read_message(&self, id: u64, key: &str, digest_only: bool) -> Message {
        let read = ReadRequest {
            vnode: self.vnode(key),
            bucket: BucketId::new(BUCKET, 0),
            key: Bytes::copy_from_slice(key.as_bytes()),
            digest_only,
            strict: false,
            hinted: false,
            known_dots: Bytes::new(),
            checksum: None,
        };
        Message::Replica(RequestId(id), self.header(), ReplicaRequest::Read(read))
    }

    /// The message with which a peer asks for a step of maintenance.
    pub(crate) fn maintenance(&self, id: u64, asked: MaintenanceRequest) -> Message {
        let asked = ReplicaRequest::Maintenance(Box::new(asked));
        Message::Replica(RequestId(id), self.header(), asked)
    }

    /// These tombstones of [`KEY`], as garbage collection names them.
    pub(crate) fn tombstones(&self, dots: &[Dot]) -> VnodeTombstones {
        let tombstones = KeyTombstones {
            bucket: BucketId::new(BUCKET, 0),
            key: KEY.into(),
            dots: DotSet::from_iter(dots.iter().copied()).encode(),
            expired: false,
        };
        VnodeTombstones {
            vnode: self.vnode(KEY),
            keys: vec![tombstones],
        }
    }

    /// The message with which a peer asks what became of a dot of [`KEY`].
    pub(crate) fn dot_status_request(&self, id: u64, dot: Dot) -> Message {
        let asked = DotStatusRequest {
            vnode: self.vnode(KEY),
            bucket: BucketId::new(BUCKET, 0),
            key: KEY.into(),
            dots: vec![(dot.actor.0, dot.counter)],
        };
        self.maintenance(id, MaintenanceRequest::DotStatuses(asked))
    }

    /// `by` asks a node what it knows of a dot of [`KEY`]. `None` if the node rejects.
    pub(crate) fn dot_status(&mut self, of: usize, by: usize, dot: Dot) -> Option<DotStatus> {
        self.inject(by, of, self.dot_status_request(u64::MAX, dot));
        self.sync(of);
        let replies = self.hold(|e| matches!(e.message, Message::Reply(RequestId(u64::MAX), _)));
        match replies[0].as_maintenance_reply()? {
            MaintenanceReply::DotStatuses(reply) if reply.statuses.len() == 1 => {
                Some(reply.statuses[0])
            }
            other => panic!("{other:?}"),
        }
    }

    /// The header of requests between nodes that know this layout.
    pub(crate) fn header(&self) -> Header {
        Header {
            layout_version: self.layout.version(),
            ..Header::default()
        }
    }
}
