//! Predicates and constructors for messages between nodes.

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
    pub(crate) fn has_endpoints(&self, from: usize, to: usize) -> bool {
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
            Message::Replica(_, _, ReplicaRequest::Layout(request)) => Some(request),
            _ => None,
        }
    }

    pub(crate) fn is_about_layouts(&self) -> bool {
        self.as_layout_request().is_some()
            || matches!(self.message, Message::Reply(_, ReplicaReply::Layout(_)))
    }

    pub(crate) fn as_maintenance(&self) -> Option<&MaintenanceRequest> {
        match &self.message {
            Message::Replica(_, _, ReplicaRequest::Maintenance(request)) => Some(request),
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

/// Whether a message is a replica read request.
pub(crate) fn is_read(e: &Envelope) -> bool {
    matches!(e.message, Message::Replica(_, _, ReplicaRequest::Read(_)))
}

/// Whether a message is a forwarded client request.
pub(crate) fn is_forwarded(e: &Envelope) -> bool {
    matches!(e.message, Message::Request(..))
}

pub(crate) fn is_ownership_request(envelope: &Envelope) -> bool {
    matches!(
        envelope.message,
        Message::Replica(
            _,
            _,
            ReplicaRequest::Ownership(_)
                | ReplicaRequest::Permission(_)
                | ReplicaRequest::Recall(_)
        )
    )
}

/// Whether a message is part of an exchange.
pub(crate) fn is_exchange(e: &Envelope) -> bool {
    is_exchange_message(&e.message)
}

pub(super) fn is_exchange_message(message: &Message) -> bool {
    match message {
        Message::Replica(_, _, ReplicaRequest::Maintenance(request)) => matches!(
            **request,
            MaintenanceRequest::Roots(_)
                | MaintenanceRequest::Root(_)
                | MaintenanceRequest::Parts(_)
                | MaintenanceRequest::Tombstones(_)
                | MaintenanceRequest::Reconcile(_)
                | MaintenanceRequest::Stream(_)
        ),
        Message::Reply(_, ReplicaReply::Maintenance(reply)) => matches!(
            **reply,
            MaintenanceReply::Roots(_)
                | MaintenanceReply::Root(..)
                | MaintenanceReply::Parts(_)
                | MaintenanceReply::Tombstones(..)
                | MaintenanceReply::Records(_)
                | MaintenanceReply::Stream(_)
        ),
        _ => false,
    }
}

/// Whether a message is a commit report or the reply to one.
pub(crate) fn is_commit_report(e: &Envelope) -> bool {
    matches!(
        e.as_maintenance(),
        Some(MaintenanceRequest::CommitReport(_))
    ) || matches!(
        e.as_maintenance_reply(),
        Some(MaintenanceReply::Known { .. })
    )
}

/// Whether a message carries a replica's dot statuses and record.
pub(crate) fn has_dot_statuses(e: &Envelope) -> bool {
    let reply = e.as_maintenance_reply();
    matches!(reply, Some(MaintenanceReply::DotStatuses(_)))
}

/// Whether a message is the reply to a maintenance handshake.
pub(crate) fn is_handshake_response(e: &Envelope) -> bool {
    matches!(
        e.as_maintenance_reply(),
        Some(MaintenanceReply::Handshake(_))
    )
}

/// Whether a message requests the purge of confirmed tombstones and expired values.
pub(crate) fn is_purge(e: &Envelope) -> bool {
    matches!(
        e.as_maintenance(),
        Some(MaintenanceRequest::PurgeTombstones(_))
    )
}

impl Cluster {
    /// Builds a peer's request to merge a record.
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

    /// Builds a peer's request to store a record of [`KEY`] as a hint for `target`.
    pub(crate) fn hint(&self, id: u64, record: &Record, target: usize) -> Message {
        let target = Some(NodeId(target as u64));
        self.merge_as(id, KEY, record, |merge| merge.hint_for = target)
    }

    /// Builds a peer's request for a key's record or digest.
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
            record_if_ttl: None,
        };
        Message::Replica(RequestId(id), self.header(), ReplicaRequest::Read(read))
    }

    /// Wraps a maintenance request in a peer message.
    pub(crate) fn maintenance(&self, id: u64, request: MaintenanceRequest) -> Message {
        let request = ReplicaRequest::Maintenance(Box::new(request));
        Message::Replica(RequestId(id), self.header(), request)
    }

    /// Builds the garbage collector's representation of these tombstones of [`KEY`].
    pub(crate) fn tombstones(&self, dots: &[Dot]) -> VnodeTombstones {
        let tombstones = KeyTombstones {
            bucket: BucketId::new(BUCKET, 0),
            key: KEY.into(),
            dots: dots.iter().copied().collect::<DotSet>().encode(),
            expired: false,
        };
        VnodeTombstones {
            vnode: self.vnode(KEY),
            keys: vec![tombstones],
        }
    }

    /// Builds a peer's request for the status of a dot of [`KEY`].
    pub(crate) fn dot_status_request(&self, id: u64, dot: Dot) -> Message {
        let request = DotStatusRequest {
            vnode: self.vnode(KEY),
            bucket: BucketId::new(BUCKET, 0),
            key: KEY.into(),
            dots: vec![(dot.actor.0, dot.counter)],
        };
        self.maintenance(id, MaintenanceRequest::DotStatuses(request))
    }

    /// Queries node `to` for the status of a dot of [`KEY`], on behalf of node `from`. Returns
    /// `None` if the request is rejected.
    pub(crate) fn dot_status(&mut self, to: usize, from: usize, dot: Dot) -> Option<DotStatus> {
        self.inject(from, to, self.dot_status_request(u64::MAX, dot));
        self.sync(to);
        let replies = self.hold(|e| matches!(e.message, Message::Reply(RequestId(u64::MAX), _)));
        match replies[0].as_maintenance_reply()? {
            MaintenanceReply::DotStatuses(reply) if reply.statuses.len() == 1 => {
                Some(reply.statuses[0])
            }
            other => panic!("{other:?}"),
        }
    }

    /// Returns the header for peer requests under the cluster's layout.
    pub(crate) fn header(&self) -> Header {
        Header {
            layout_version: self.layout.version(),
            ..Header::default()
        }
    }
}
