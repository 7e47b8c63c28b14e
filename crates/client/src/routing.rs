//! Token-aware routing: chooses the node for a request, and what to do after each outcome. This
//! module performs no I/O and reads no clock; the request driver reports the events.

use std::collections::VecDeque;
use std::sync::OnceLock;
use std::time::Duration;

use quorate_crdt::KeyGrouping;
use quorate_protocol::{Explanation, Rejection, Request, Response};
use quorate_ring::{Keyspace, Layout, NodeId, Partition, PreferenceList};

use crate::dispatch_error::DispatchError;
use crate::error::Error;
use crate::regions::RegionName;

/// The default replication factor per region, which routing assumes. For buckets with another
/// factor, the receiving node forwards the request if necessary.
const DEFAULT_N: u8 = 3;

/// The number of fallback nodes per region that a request may try. A few suffice, because the first
/// nodes of a preference list are on different machines. Without this limit, every request would
/// rank all nodes, and a rejected request would be sent to all of them.
const FALLBACKS_PER_REGION: usize = 5;

/// A node's connection state, ordered best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum LinkStatus {
    /// A connection is open.
    Open,
    /// The node has not been dialled yet, or its backoff has expired.
    Untried,
    /// A connection is open, but the node does not respond.
    Unresponsive,
    /// The last dial failed, and its backoff has not expired.
    Failing,
}

/// Orders the nodes of a layout for a request.
#[derive(Debug)]
pub(crate) struct Router {
    layout: Layout,
    /// The truncated preference list of each partition, computed on first use.
    preferences: Vec<OnceLock<PreferenceList>>,
    /// The partition whose nodes coordinate this client's scans of whole buckets.
    scan_partition: Partition,
}

impl Router {
    pub(crate) fn new(layout: Layout) -> Self {
        Router {
            preferences: vec![OnceLock::new(); layout.partitions().into()],
            scan_partition: Partition(0),
            layout,
        }
    }

    /// Selects the node for scans by a random number, so that clients use different nodes.
    pub(crate) fn with_scan_seed(mut self, seed: u16) -> Self {
        self.scan_partition = Partition(seed % self.layout.partitions());
        self
    }

    /// Returns a partition's primaries and first fallbacks.
    fn preference(&self, partition: Partition) -> &PreferenceList {
        self.preferences[usize::from(partition.0)].get_or_init(|| {
            // Use the system keyspace, because its replication settings never change and it has
            // replicas in every region.
            let keyspace =
                Keyspace::system_keyspace(DEFAULT_N).expect("replication factor 3 is valid");
            let mut preference = self.layout.preference(partition, &keyspace);
            let regions = self.layout.regions().count();
            preference
                .fallbacks
                .truncate(FALLBACKS_PER_REGION * regions);
            preference.fallbacks.shrink_to_fit();
            preference
        })
    }

    /// Returns the candidate nodes in `region`: the first nodes of the key's preference list, plus
    /// the recently responsive node `contact`. The cost is independent of the cluster size.
    ///
    /// Candidates are sorted best first, by these criteria in order:
    /// 1. A node that responds comes before one that does not.
    /// 2. The key's primaries come before other nodes.
    /// 3. A node with an open connection comes before one without.
    /// 4. The key's preference list decides the rest, so that keys spread over the nodes.
    ///
    /// A bucket may have fewer replicas than this function assumes, or none in the region. The
    /// receiving node then forwards the request.
    ///
    /// `grouping` is the bucket's cached key grouping.
    pub(crate) fn candidates(
        &self,
        request: &Request,
        grouping: &KeyGrouping,
        region: &str,
        contact: Option<NodeId>,
        status: impl Fn(NodeId) -> LinkStatus,
    ) -> VecDeque<NodeId> {
        // Each node's status is read only once, because it may change at any moment.
        let rank = |node: NodeId, is_fallback: bool| {
            let status = status(node);
            let is_unhealthy = status >= LinkStatus::Unresponsive;
            // Any node can forward the request, so an unhealthy primary ranks no higher than an
            // unhealthy fallback.
            (is_unhealthy, is_fallback && !is_unhealthy, status)
        };
        let partition_of = |bucket: &str, key: &str| {
            let (bucket, key) = grouping.partition_key(bucket, key);
            self.layout.partition_of(bucket, &key)
        };
        let partition = match request {
            Request::List(list) => {
                let is_group = grouping.group_prefix(&list.prefix).is_some();
                let group = is_group.then(|| partition_of(&list.bucket, &list.prefix));
                list.partition.or(group)
            }
            _ => request
                .target()
                .map(|(bucket, key)| partition_of(bucket, key)),
        };
        let partition = partition.filter(|partition| partition.0 < self.layout.partitions());
        // Any node can serve a request without a partition. Scans spread over the nodes. The others
        // are rare admin requests, and prefer the lowest node id so that they see one node's state.
        let is_scan = matches!(request, Request::List(_));
        let default = if is_scan {
            self.scan_partition
        } else {
            Partition(0)
        };
        let PreferenceList {
            primaries,
            fallbacks,
        } = self.preference(partition.unwrap_or(default));
        let is_in_region =
            |node: &NodeId| self.layout.node(*node).is_some_and(|n| n.region == region);
        let contact = contact.filter(|node| !primaries.contains(node) && !fallbacks.contains(node));
        let others = fallbacks
            .iter()
            .copied()
            .chain(contact)
            .filter(is_in_region)
            .map(|node| (rank(node, partition.is_some()), node));
        let primaries = primaries
            .iter()
            .copied()
            .filter(is_in_region)
            .map(|node| (rank(node, false), node));
        let mut ranked: Vec<_> = primaries.chain(others).collect();
        if partition.is_some() || is_scan {
            ranked.sort_by_key(|(rank, _)| *rank);
        } else {
            ranked.sort_unstable();
        }
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// The node that would get the request if every connection were open.
    pub(crate) fn preferred_node(
        &self,
        request: &Request,
        grouping: &KeyGrouping,
        region: &str,
    ) -> Option<NodeId> {
        self.candidates(request, grouping, region, None, |_| LinkStatus::Open)
            .front()
            .copied()
    }
}

/// The outcome of an attempt on one node.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The request was not sent.
    NotSent(DispatchError),
    /// The request was sent, and the connection broke before a response came.
    Lost(String),
    /// The node responded.
    Responded(Response),
}

/// One request and the nodes of one region that it may still be sent to.
#[derive(Debug)]
pub(crate) struct RequestProgress {
    pub(crate) region: RegionName,
    /// The rejections that led to trying another node.
    pub(crate) rejections: Vec<Rejection>,
    /// Whether the request ended without a final response and had no effect.
    pub(crate) is_exhausted: bool,
    /// Whether the request is a write, which could be applied twice if it were resent.
    write: bool,
    candidates: VecDeque<NodeId>,
    /// The first rejection. If all nodes fail, it is reported as the most informative error.
    rejected: Option<Error>,
    lost: Option<Error>,
    /// Whether a node was overloaded, or its connection broke after the request was sent. Further
    /// attempts then draw on the retry budget.
    pub(crate) counts_as_retry: bool,
    tried: Vec<DispatchError>,
    /// The explanation that belongs to the reported result.
    pub(crate) explanation: Option<Explanation>,
    /// Whether a node may have received the request.
    sent: bool,
}

impl RequestProgress {
    pub(crate) fn new(request: &Request, region: RegionName, candidates: VecDeque<NodeId>) -> Self {
        let mut tried = Vec::new();
        if candidates.is_empty() {
            tried.push(DispatchError::retryable(format!(
                "region {region} has no nodes"
            )));
        }
        RequestProgress {
            region,
            rejections: Vec::new(),
            is_exhausted: false,
            write: request.is_write(),
            candidates,
            rejected: None,
            lost: None,
            counts_as_retry: false,
            tried,
            explanation: None,
            sent: false,
        }
    }

    /// Whether a node may have received the request when it timed out.
    pub(crate) fn was_sent(&self) -> bool {
        self.sent
    }

    /// Removes and returns the next node to try, or `None` if no candidate is left.
    pub(crate) fn next(&mut self) -> Option<NodeId> {
        self.candidates.pop_front()
    }

    /// Returns the untried nodes, best first.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = NodeId> {
        self.candidates.iter().copied()
    }

    /// Removes a node from the candidates, because it is about to be tried out of order.
    pub(crate) fn remove_candidate(&mut self, node: NodeId) {
        self.candidates.retain(|candidate| *candidate != node);
    }

    /// Records the outcome at a node. Returns the final result, or `None` if the next node should
    /// be tried.
    pub(crate) fn on_outcome(
        &mut self,
        node: &str,
        outcome: Outcome,
    ) -> Option<Result<Response, Error>> {
        let node = node.to_owned();
        let outcome = match outcome {
            Outcome::Responded(Response::Explained(explained)) => match explained.open() {
                Ok((response, explanation)) => {
                    if self.rejected.is_none() || !response.may_succeed_elsewhere() {
                        self.explanation = Some(explanation);
                    }
                    Outcome::Responded(response)
                }
                Err(what) => {
                    let write = self.write;
                    return Some(Err(Error::UnexpectedResponse { node, what, write }));
                }
            },
            outcome => outcome,
        };
        match outcome {
            Outcome::NotSent(error) => self.tried.push(error.with_node(&node)),
            Outcome::Lost(reason) => {
                let write = self.write;
                let lost = Error::ConnectionLost {
                    node,
                    reason,
                    write,
                };
                if write {
                    return Some(Err(lost));
                }
                self.counts_as_retry = true;
                self.lost = Some(lost);
            }
            Outcome::Responded(Response::Rejected(rejection)) => {
                let may_succeed_elsewhere = rejection.may_succeed_elsewhere();
                self.counts_as_retry |= rejection == Rejection::Overloaded;
                let rejected = Error::Rejected { node, rejection };
                if !may_succeed_elsewhere {
                    return Some(Err(rejected));
                }
                self.record_rejection(rejected);
            }
            Outcome::Responded(Response::QuorumTimeout(timeout)) => {
                return Some(Err(Error::QuorumTimeout { node, timeout }));
            }
            Outcome::Responded(response) => return Some(Ok(response)),
        }
        None
    }

    /// Whether a node has rejected the request.
    pub(crate) fn is_rejected(&self) -> bool {
        self.rejected.is_some()
    }

    /// Records a node's rejection of a request that another node may still accept.
    pub(crate) fn record_rejection(&mut self, rejected: Error) {
        if let Error::Rejected { rejection, .. } = &rejected {
            self.rejections.push(rejection.clone());
        }
        self.rejected.get_or_insert(rejected);
    }

    /// Marks the candidates as exhausted, and returns the error to report.
    pub(crate) fn finish_with_error(&mut self) -> Error {
        self.is_exhausted = true;
        let last_error = self.rejected.take().or_else(|| self.lost.take());
        last_error.unwrap_or_else(|| Error::unreachable(std::mem::take(&mut self.tried)))
    }

    /// The error to report if the request timed out. `sent` says whether the current node may have
    /// received it.
    pub(crate) fn timeout_error(&mut self, after: Duration, sent: bool) -> Error {
        self.sent |= sent;
        if sent || (self.rejected.is_none() && self.tried.is_empty() && self.lost.is_none()) {
            let write = self.write && sent;
            return Error::TimedOut { after, write };
        }
        self.finish_with_error()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use quorate_protocol::{
        Action, ExplainResponse, Get, KeyResponse, KeyWrite, Options, QuorumTimeout, Value, Write,
    };
    use quorate_ring::{ClusterId, LayoutSpec, NodeSpec};

    use super::*;

    fn layout(nodes: u64) -> Layout {
        let node = |id: u64| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "eu".into(),
            zone: format!("z{id}"),
            weight: 1,
            quic: format!("10.0.0.{id}:7400"),
            http: format!("10.0.0.{id}:8080"),
            machine: None,
        };
        Layout::first(
            ClusterId(7),
            LayoutSpec::new(1, (1..=nodes).map(node).collect()),
        )
        .unwrap()
    }

    fn get() -> Request {
        Request::Get(Get::new("b", "k", Options::default()))
    }

    fn put() -> Request {
        let put = Action::put(Value::new("v"));
        Request::Write(Write::one(KeyWrite::new("b", "k", put)))
    }

    #[test]
    fn primaries_come_first_and_failing_nodes_last() {
        let layout = layout(5);
        let keyspace = Keyspace::new(3, None).unwrap();
        let preference = layout.preference(layout.partition_of("b", b"k"), &keyspace);
        let routes = Router::new(layout);

        let all: Vec<NodeId> = routes
            .candidates(&get(), &KeyGrouping::None, "eu", None, |_| {
                LinkStatus::Untried
            })
            .into();
        assert_eq!(all[..3], preference.primaries);
        assert_eq!(all[3..], preference.fallbacks);

        let open = preference.primaries[2];
        let failing = preference.primaries[0];
        let status = |node| match node {
            n if n == open => LinkStatus::Open,
            n if n == failing => LinkStatus::Failing,
            _ => LinkStatus::Untried,
        };
        let ranked = routes.candidates(&get(), &KeyGrouping::None, "eu", None, status);
        assert_eq!((ranked[0], ranked[4], ranked.len()), (open, failing, 5));
        assert_eq!(
            routes.preferred_node(&get(), &KeyGrouping::None, "eu"),
            Some(failing)
        );
        assert_eq!(
            routes.candidates(&Request::Describe, &KeyGrouping::None, "eu", None, status)[0],
            open
        );
    }

    #[test]
    fn all_candidates_are_in_the_region_however_slow_it_is() {
        let mut nodes = layout(10).nodes().to_vec();
        for node in &mut nodes[5..] {
            node.region = "us".into();
        }
        let layout = Layout::first(ClusterId(7), LayoutSpec::new(1, nodes)).unwrap();
        let routes = Router::new(layout);
        let status = |node: NodeId| match node.0 {
            ..=5 => LinkStatus::Unresponsive,
            _ => LinkStatus::Open,
        };
        for request in [get(), put(), Request::Describe] {
            // Node 11 is unknown to the router, as if the contact came from a newer layout.
            for contact in [6, 11].map(|id| Some(NodeId(id))) {
                let all = routes.candidates(&request, &KeyGrouping::None, "eu", contact, status);
                assert_eq!(BTreeSet::from_iter(all), (1..=5).map(NodeId).collect());
            }
        }
    }

    /// Builds a layout of `count` machines with 16 nodes each.
    fn layout_with_machines(count: u64) -> Layout {
        let mut nodes = layout(16 * count).nodes().to_vec();
        for (index, node) in nodes.iter_mut().enumerate() {
            node.zone = format!("machine-{}", index / 16);
            node.machine = Some(node.zone.clone());
        }
        Layout::first(ClusterId(7), LayoutSpec::new(1, nodes)).unwrap()
    }

    #[test]
    fn the_work_for_a_request_does_not_grow_with_the_cluster() {
        let work = |nodes| {
            let routes = Router::new(layout(nodes));
            [get(), put(), Request::Describe].map(|request| {
                let lookups = Cell::new(0);
                let status = |_| {
                    lookups.set(lookups.get() + 1);
                    LinkStatus::Failing
                };
                let all = routes.candidates(&request, &KeyGrouping::None, "eu", None, status);
                routes.preferred_node(&request, &KeyGrouping::None, "eu");
                (all.len(), lookups.get())
            })
        };
        assert_eq!(work(10), [(8, 8); 3]);
        assert_eq!(work(1_000), work(10));
    }

    #[test]
    fn candidates_include_all_of_six_machines_and_the_only_reachable_node() {
        let routes = Router::new(layout_with_machines(6));
        for request in [get(), Request::Describe] {
            for contact in (1..=96).map(NodeId) {
                let status = |node| {
                    if node == contact {
                        LinkStatus::Open
                    } else {
                        LinkStatus::Failing
                    }
                };
                let all =
                    routes.candidates(&request, &KeyGrouping::None, "eu", Some(contact), status);
                assert_eq!(all.iter().rposition(|node| *node == contact), Some(0));
                let machines: BTreeSet<u64> = all.iter().map(|node| (node.0 - 1) / 16).collect();
                assert_eq!(machines, (0..6).collect());
            }
        }
    }

    #[test]
    fn a_write_with_an_unknown_outcome_is_not_sent_twice() {
        let nodes = || VecDeque::from([NodeId(1), NodeId(2)]);
        let mut progress = RequestProgress::new(&put(), "eu".into(), nodes());
        progress.next();
        assert!(
            progress
                .on_outcome(
                    "node-1",
                    Outcome::NotSent(DispatchError::retryable("rejected"))
                )
                .is_none()
        );
        progress.next();
        let error = progress
            .on_outcome("node-2", Outcome::Lost("reset".into()))
            .unwrap()
            .unwrap_err();
        assert!(error.is_outcome_unknown());
        assert!(error.to_string().contains("outcome unknown"), "{error}");

        let mut progress = RequestProgress::new(&get(), "eu".into(), nodes());
        progress.next();
        assert!(
            progress
                .on_outcome("node-1", Outcome::Lost("reset".into()))
                .is_none()
        );
        assert_eq!(progress.next(), Some(NodeId(2)));
        let absent = Response::from(KeyResponse::Absent);
        let response = progress.on_outcome("node-2", Outcome::Responded(absent.clone()));
        assert_eq!(response.unwrap().unwrap(), absent);
    }

    #[test]
    fn after_temporary_rejections_the_first_one_is_reported() {
        let mut progress =
            RequestProgress::new(&put(), "eu".into(), VecDeque::from([NodeId(1), NodeId(2)]));
        let rejection = Rejection::Unavailable {
            needed: 2,
            responded: 1,
            regions: Vec::new(),
        };
        let rejected = Outcome::Responded(Response::Rejected(rejection.clone()));
        assert!(progress.on_outcome("node-1", rejected).is_none());
        assert!(
            progress
                .on_outcome(
                    "node-2",
                    Outcome::NotSent(DispatchError::retryable("no response"))
                )
                .is_none()
        );
        let error = progress.finish_with_error();
        assert_eq!(crate::internal::rejection(&error), Some(&rejection));
        assert!(!error.is_outcome_unknown());

        let mut progress =
            RequestProgress::new(&put(), "eu".into(), VecDeque::from([NodeId(1), NodeId(2)]));
        let rejected = Outcome::Responded(Response::Rejected(Rejection::InvalidArgument(
            "w > n".into(),
        )));
        assert!(progress.on_outcome("node-1", rejected).unwrap().is_err());
        let timeout = QuorumTimeout {
            needed: 2,
            responded: 1,
            timed_out: true,
            may_have_written: true,
            regions: Vec::new(),
            rejected_for: None,
        };
        let error = progress.on_outcome(
            "node-1",
            Outcome::Responded(Response::QuorumTimeout(timeout)),
        );
        assert!(error.unwrap().unwrap_err().is_outcome_unknown());
    }

    #[test]
    fn the_explanation_matches_the_reported_result() {
        let explained = |response: &Response, coordinator: &str| {
            let explanation = Explanation {
                coordinator: coordinator.to_owned(),
                ..Explanation::default()
            };
            Outcome::Responded(Response::Explained(ExplainResponse::new(
                response,
                explanation,
            )))
        };
        let unavailable = Response::Rejected(Rejection::Unavailable {
            needed: 2,
            responded: 1,
            regions: Vec::new(),
        });
        let coordinator_of = |progress: &RequestProgress| {
            progress
                .explanation
                .as_ref()
                .map(|explanation| explanation.coordinator.clone())
        };
        let progress =
            || RequestProgress::new(&put(), "eu".into(), VecDeque::from([NodeId(1), NodeId(2)]));

        // Both nodes reject. The first rejection is reported and explained.
        let mut rejected = progress();
        assert!(
            rejected
                .on_outcome("a", explained(&unavailable, "a"))
                .is_none()
        );
        assert!(
            rejected
                .on_outcome("b", explained(&unavailable, "b"))
                .is_none()
        );
        assert!(
            matches!(rejected.finish_with_error(), Error::Rejected { node, .. } if node == "a")
        );
        assert_eq!(coordinator_of(&rejected).as_deref(), Some("a"));

        // The second node responds.
        let mut responded = progress();
        assert!(
            responded
                .on_outcome("a", explained(&unavailable, "a"))
                .is_none()
        );
        let absent = Response::from(KeyResponse::Absent);
        let response = responded.on_outcome("b", explained(&absent, "b"));
        assert_eq!(response.unwrap().unwrap(), absent);
        assert_eq!(coordinator_of(&responded).as_deref(), Some("b"));

        // A failed condition also has an explanation.
        let mut failed = progress();
        let rejection = Response::Rejected(Rejection::ConditionFailed("it stands".into()));
        let error = failed
            .on_outcome("a", explained(&rejection, "a"))
            .expect("no other node is asked")
            .unwrap_err();
        assert_eq!(
            error.rejection(),
            Some(crate::RejectionKind::ConditionFailed)
        );
        assert_eq!(coordinator_of(&failed).as_deref(), Some("a"));

        // An undecodable response may belong to a write that was applied.
        let nested = Response::Explained(ExplainResponse::new(&absent, Explanation::default()));
        let error = progress().on_outcome("a", explained(&nested, "a"));
        assert!(error.unwrap().unwrap_err().is_outcome_unknown());
    }

    #[test]
    fn a_timeout_before_sending_has_a_known_outcome() {
        let after = Duration::from_secs(5);
        let progress = || RequestProgress::new(&put(), "eu".into(), VecDeque::new());
        assert!(progress().timeout_error(after, true).is_outcome_unknown());
        assert!(!progress().timeout_error(after, false).is_outcome_unknown());
    }
}
