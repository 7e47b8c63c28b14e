//! Classifies rejections and requests, to decide whether rejections indicate a region outage.

use quorate_crdt::Operation;
use quorate_protocol::{Action, Change, ExpirySpec, LockOperation, Quorum, Rejection, Request};

/// The missing resource that causes a region's nodes to reject requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RejectionCause {
    Replicas,
    DiskSpace,
    Clock,
}

impl RejectionCause {
    /// Returns the cause of a request's first rejection. Returns `None` if any node rejected it for
    /// a reason that does not indicate an outage, such as overload.
    pub(super) fn from_rejections(rejections: &[Rejection], region: &str) -> Option<Self> {
        let first = Self::from_rejection(rejections.first()?, region)?;
        rejections
            .iter()
            .all(|rejection| Self::from_rejection(rejection, region).is_some())
            .then_some(first)
    }

    fn from_rejection(rejection: &Rejection, region: &str) -> Option<Self> {
        match rejection {
            // Count the rejection only if the region has lost its local majority. Even a healthy
            // region may reject a request with `r=all` or `each_quorum`.
            Rejection::Unavailable { regions, .. } => regions
                .iter()
                .any(|counts| counts.region == region && counts.responded <= counts.replicas / 2)
                .then_some(RejectionCause::Replicas),
            Rejection::Recovering(_) | Rejection::Draining | Rejection::NodeRemoved => {
                Some(RejectionCause::Replicas)
            }
            Rejection::DiskFull { .. } | Rejection::HintsFull { .. } | Rejection::DiskFailed(_) => {
                Some(RejectionCause::DiskSpace)
            }
            Rejection::ClockSkew(_) => Some(RejectionCause::Clock),
            _ => None,
        }
    }

    /// Returns the failover reason to log.
    pub(super) fn description(self) -> &'static str {
        match self {
            RejectionCause::Replicas => "not enough replicas available",
            RejectionCause::DiskSpace => "disks full",
            RejectionCause::Clock => "clock skew",
        }
    }
}

/// A class of requests that target the same bucket and need the same resources from a region.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct RequestClass {
    bucket: String,
    /// False if the request asks for a single replica.
    needs_quorum: bool,
    writes: bool,
    adds_data: bool,
    /// Whether the request explicitly stores a timestamp. Other writes also store one if their
    /// bucket has a default TTL or the kind `lww`.
    stores_time: bool,
}

impl RequestClass {
    /// Classifies a request. Returns `None` if it neither reads nor writes keys.
    pub(super) fn for_request(request: &Request) -> Option<RequestClass> {
        let options = request.options().copied().unwrap_or_default();
        let (quorum, keys) = match request {
            Request::Get(_) | Request::List(_) => (options.r, &[][..]),
            Request::Write(write) => (options.w, &write.keys[..]),
            _ => return None,
        };
        Some(RequestClass {
            bucket: request.buckets().next()?.to_owned(),
            needs_quorum: quorum != Some(Quorum::Count(1)),
            writes: request.is_write(),
            adds_data: keys.iter().any(|key| adds_data(&key.action)),
            stores_time: keys.iter().any(|key| stores_timestamp(&key.action)),
        })
    }

    /// Returns whether a successful request of this class proves that the region has recovered. The
    /// region previously rejected requests of the class `rejected` because of `cause`.
    ///
    /// A success in any bucket counts, because one unavailable key is not a region outage. The
    /// successful request must need the resource, however: a region without a quorum still serves
    /// `r=one`, and a region with full disks still serves deletes.
    pub(super) fn proves_recovery(&self, cause: RejectionCause, rejected: &RequestClass) -> bool {
        let writes_as_much = self.writes >= rejected.writes && self.adds_data >= rejected.adds_data;
        let needs_resource = match cause {
            RejectionCause::Replicas => true,
            RejectionCause::DiskSpace => writes_as_much,
            RejectionCause::Clock if self.stores_time => true,
            RejectionCause::Clock => {
                !rejected.stores_time && self.bucket == rejected.bucket && writes_as_much
            }
        };
        needs_resource && self.needs_quorum >= rejected.needs_quorum
    }
}

fn adds_data(action: &Action) -> bool {
    match action {
        Action::Put(_) => true,
        Action::Lock(operation) => matches!(operation, LockOperation::Acquire { .. }),
        Action::Change(change) => decode_operations(change).any(|operation| operation.adds()),
        Action::Delete | Action::Expire(_) => false,
    }
}

fn stores_timestamp(action: &Action) -> bool {
    match action {
        Action::Put(values) => values.iter().any(|value| {
            value
                .lifetime
                .is_some_and(|expiry| expiry != ExpirySpec::Unlimited)
        }),
        Action::Change(change) => {
            change.lifetime.is_some()
                || decode_operations(change).any(|operation| operation.assigns_register())
        }
        Action::Expire(_) => true,
        Action::Delete | Action::Lock(_) => false,
    }
}

fn decode_operations(change: &Change) -> impl Iterator<Item = Operation> {
    change
        .operations
        .iter()
        .filter_map(|operation| Operation::decode(operation).ok())
}
