//! Which rejections can mean that a region is down, and which requests they concern.

use quorate_crdt::Operation;
use quorate_protocol::{Action, Change, ExpirySpec, LockOperation, Quorum, Rejection, Request};

/// The reason why a region's nodes reject requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RejectionCause {
    Replicas,
    DiskSpace,
    Clock,
}

impl RejectionCause {
    /// The first shortage in the rejections of a request. `None` if any node had another reason,
    /// such as overload.
    pub(super) fn of(rejections: &[Rejection], region: &str) -> Option<RejectionCause> {
        let of_one = |rejection: &Rejection| match rejection {
            // A request with `r=all` or `each_quorum` is also rejected in a healthy region.
            Rejection::Unavailable { regions, .. } => regions
                .iter()
                .any(|one| one.region == region && one.responded <= one.replicas / 2)
                .then_some(RejectionCause::Replicas),
            Rejection::Recovering(_) | Rejection::Draining | Rejection::NodeRemoved => {
                Some(RejectionCause::Replicas)
            }
            Rejection::DiskFull { .. } | Rejection::HintsFull { .. } | Rejection::DiskFailed(_) => {
                Some(RejectionCause::DiskSpace)
            }
            Rejection::ClockSkew(_) => Some(RejectionCause::Clock),
            _ => None,
        };
        let first = of_one(rejections.first()?)?;
        let mut all = rejections.iter().map(of_one);
        all.all(|cause| cause.is_some()).then_some(first)
    }

    /// The reason for a failover, for the log.
    pub(super) fn text(self) -> &'static str {
        match self {
            RejectionCause::Replicas => "not enough replicas available",
            RejectionCause::DiskSpace => "disks full",
            RejectionCause::Clock => "clock skew",
        }
    }
}

/// The requests to one bucket that need the same from a region.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct RequestClass {
    bucket: String,
    /// False if the request asks for a single replica.
    needs_quorum: bool,
    writes: bool,
    adds_data: bool,
    /// Whether the request itself shows that it stores a time. Other writes store one if their
    /// bucket has a default TTL or the kind `lww`.
    stores_time: bool,
}

impl RequestClass {
    /// `None` for requests that neither read nor write keys.
    pub(super) fn of(request: &Request) -> Option<RequestClass> {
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
            stores_time: keys.iter().any(|key| stores_time(&key.action)),
        })
    }

    /// Whether a success in this class shows that the region has what it lacked for `rejected`.
    ///
    /// The bucket does not matter, because one unavailable key is no outage of a region. But the
    /// success must need the resource: a region without a quorum still serves `r=one`, and one with
    /// full disks still serves deletes.
    pub(super) fn disproves(&self, cause: RejectionCause, rejected: &RequestClass) -> bool {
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
        Action::Change(change) => operations(change).any(|operation| operation.adds()),
        Action::Delete | Action::Expire(_) => false,
    }
}

fn stores_time(action: &Action) -> bool {
    let expires =
        |lifetime: Option<ExpirySpec>| lifetime.is_some_and(|it| it != ExpirySpec::Unlimited);
    match action {
        Action::Put(values) => values.iter().any(|new| expires(new.lifetime)),
        Action::Change(change) => {
            change.lifetime.is_some() || operations(change).any(|operation| operation.assigns())
        }
        Action::Expire(_) => true,
        Action::Delete | Action::Lock(_) => false,
    }
}

fn operations(change: &Change) -> impl Iterator<Item = Operation> {
    let encoded = change.operations.iter();
    encoded.filter_map(|operation| Operation::decode(operation).ok())
}
