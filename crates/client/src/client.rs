//! The driver: sends requests to the nodes that the routing chooses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::Grouping;
use quorate_notify::Watches;
use quorate_protocol::{
    Answer, BucketDescription, Header, Refusal, Request, TIMEOUT_DEFAULT, Trace,
};
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_transport::{Endpoint, Expected, Identity, Tuning, resolve};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument, field};

use crate::budget::Budget;
use crate::client_metrics::{ClientMetrics, RequestTimer};
use crate::config::{ClientConfig, ConfigError};
use crate::error::Error;
use crate::explain::{Explained, Explanation};
use crate::failover::Failover;
use crate::internal::NodeDescription;
use crate::latency::RpcKind;
use crate::link::{Link, NodeConnection, Transport};
use crate::op_id::OpIds;
use crate::regions::{DefaultHome, RegionPolicy, Regions};
use crate::routing::{RequestProgress, Routes};
use crate::session::Session;
use crate::unsent::Unsent;

/// The timeout of [`Client::connect`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for one endpoint before the next is dialled too. A node that can be reached
/// answers in a fraction of this time. Without the second dial, a dead node would delay every
/// command by nearly a second.
pub(crate) const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(150);

/// The largest answer that the client accepts, in bytes. The client trusts the cluster's own
/// limits. Memory is allocated as bytes arrive, regardless of the announced length.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// The maximum size of the requests that wait for one node, in bytes: 32 puts of the largest value.
/// At this limit, a bulk load waits for its answers instead of being refused.
const QUEUED_BYTES_MAX: usize = 256 << 20;

/// The timeout for finding a newer layout. It does not depend on the timeout of the request that
/// needs the layout.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a search that found no newer layout.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How often one request is restarted because the cluster's layout changed.
const REFRESHES_MAX: u32 = 3;

/// How many percent of the reads may be hedged, and the size of a burst. Nodes use the same limits
/// among themselves. After a node has stopped, its reads use up hedges until the node is known to
/// be silent.
const HEDGES_PERCENT: u64 = 10;
const HEDGES_BURST: u64 = 32;

/// How many percent of the requests may be retried, and the size of a burst. The burst covers all
/// the requests that a node had when it stopped.
const RETRIES_PERCENT: u64 = 20;
const RETRIES_BURST: u64 = 1_000;

/// A client of a cluster. It is cheap to clone and can be used from any thread. All clones share
/// one connection per node. The client lives on the tokio runtime in which it was connected.
///
/// The client follows the cluster's layout. If nodes refuse a request because it was made with an
/// older layout, they have done nothing. The client then asks for the new layout and restarts the
/// request.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    /// The trace that its requests belong to.
    trace: Option<Trace>,
    /// The session in which it makes its requests.
    session: Option<Session>,
    /// Whether its requests are the cluster's own commands, which may touch internal buckets.
    pub(crate) is_command: bool,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) transport: Transport,
    /// The configured addresses, where the client looked for nodes at first.
    pub(crate) endpoints: Vec<String>,
    /// The cluster by the newest layout that the client knows.
    view: Mutex<Arc<ClusterView>>,
    /// Which region gets the requests.
    regions: Mutex<Regions>,
    /// Locked while a task looks for a newer layout, so that many requests cause one search. Holds
    /// the time of the last search that found none.
    refreshing: tokio::sync::Mutex<Option<Instant>>,
    op_ids: OpIds,
    /// The groupings of the buckets whose properties the client was told. With them, it sends
    /// requests directly to a replica. If it does not know a grouping, a node forwards the request.
    groupings: Mutex<BTreeMap<String, Grouping>>,
    /// Whether each touched bucket had CRDTs when the client last asked.
    pub(crate) has_crdts: Mutex<BTreeMap<String, bool>>,
    /// The limits on hedged requests and on retries.
    pub(crate) hedges: Budget,
    pub(crate) retries: Budget,
    pub(crate) metrics: ClientMetrics,
    /// The watches own a clone of the client. They end with the last watch.
    pub(crate) watches: Mutex<Weak<Watches>>,
}

/// The cluster according to one layout.
#[derive(Debug)]
pub(crate) struct ClusterView {
    pub(crate) layout: Arc<Layout>,
    routes: Routes,
    pub(crate) links: BTreeMap<NodeId, Arc<Link>>,
}

impl Shared {
    /// Lock order: a link's state may be locked while this lock is held, never the other way round.
    pub(crate) fn regions(&self) -> MutexGuard<'_, Regions> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers whether a bucket has groups.
    pub(crate) fn learn_groups(&self, bucket: &BucketDescription) {
        let groupings = self.groupings.lock();
        let mut known = groupings.unwrap_or_else(PoisonError::into_inner);
        match Grouping::new(&bucket.kind, bucket.group_by.as_deref()) {
            Grouping::None => _ = known.remove(&bucket.name),
            grouping => _ = known.insert(bucket.name.clone(), grouping),
        }
    }

    /// The grouping of the bucket of a request, as far as the client knows it.
    fn grouping(&self, request: &Request) -> Grouping {
        let groupings = self.groupings.lock();
        let known = groupings.unwrap_or_else(PoisonError::into_inner);
        let grouping = request.buckets().next().and_then(|name| known.get(name));
        grouping.cloned().unwrap_or_default()
    }
}

impl ClusterView {
    /// Creates the view of this layout. Connections to nodes whose address has not changed are
    /// kept.
    pub(crate) fn new(layout: Arc<Layout>, before: Option<&ClusterView>) -> Self {
        let link = |spec: &NodeSpec| {
            let known = before.and_then(|view| {
                let same = view
                    .layout
                    .node(spec.id)
                    .is_some_and(|old| old.quic == spec.quic);
                view.links.get(&spec.id).filter(|_| same).cloned()
            });
            let known = known.inspect(|link| link.use_layout(layout.clone()));
            known.unwrap_or_else(|| Arc::new(Link::new(spec, layout.clone())))
        };
        ClusterView {
            links: layout.nodes().iter().map(|n| (n.id, link(n))).collect(),
            routes: Routes::new(Layout::clone(&layout)),
            layout,
        }
    }
}

impl Client {
    /// Connects to the cluster that the environment names ([`ClientConfig::from_env`]):
    /// `QUORATE_CONFIG` is the path of its `client.toml`. Without this variable, it is the cluster
    /// that the same user runs with `quorate dev`.
    ///
    /// # Errors
    ///
    /// As [`Client::connect`]. [`Error::Config`] if the environment names no cluster.
    pub async fn from_env() -> Result<Client, Error> {
        Client::connect(ClientConfig::from_env()?).await
    }

    /// Connects to the cluster of a [`ClientConfig`], or of the `client.toml` at a path:
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorate_client::Error> {
    /// let client = quorate_client::Client::connect("cluster/client.toml").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// This takes at most 5 seconds. The client dials the endpoints in order. It dials the next one
    /// as soon as a dial fails or takes long. The first endpoint that answers tells it the layout.
    /// Without a configured region, it then looks for the nearest one. Dropping the future leaves
    /// nothing behind.
    ///
    /// # Errors
    ///
    /// - [`Error::Config`] if the file cannot be read, if no endpoint is given, if the cluster has
    ///   no region of the configured name, or if [`ClientConfig::region_failover`] needs a region.
    /// - [`Error::Credentials`] or [`Error::Socket`] if the client cannot dial at all.
    /// - [`Error::Unreachable`], with what happened at each endpoint.
    pub async fn connect<C>(config: C) -> Result<Client, Error>
    where
        C: TryInto<ClientConfig>,
        Error: From<C::Error>,
    {
        Client::connect_within(config.try_into()?, CONNECT_TIMEOUT).await
    }

    /// Like [`Client::connect`], with another timeout.
    ///
    /// # Errors
    ///
    /// As [`Client::connect`].
    pub async fn connect_within(config: ClientConfig, within: Duration) -> Result<Client, Error> {
        let deadline = deadline(Some(within));
        let client = Client::connect_to_first(config, within).await?;
        client.find_nearest_region(deadline).await;
        Ok(client)
    }

    /// Like [`Client::connect`], for a command. Without a configured region, the home region is
    /// that of the first listed endpoint.
    ///
    /// # Errors
    ///
    /// As [`Client::connect`].
    #[doc(hidden)]
    pub async fn connect_for_command(config: ClientConfig) -> Result<Client, Error> {
        Client::open(config, CONNECT_TIMEOUT, DefaultHome::FirstEndpoint).await
    }

    /// Like [`Client::connect_within`], without the search for the nearest region. So the first
    /// request goes to the endpoint that has answered.
    ///
    /// # Errors
    ///
    /// As [`Client::connect`].
    #[doc(hidden)]
    pub async fn connect_to_first(config: ClientConfig, within: Duration) -> Result<Client, Error> {
        Client::open(config, within, DefaultHome::Nearest).await
    }

    async fn open(
        config: ClientConfig,
        within: Duration,
        default_home: DefaultHome,
    ) -> Result<Client, Error> {
        let deadline = deadline(Some(within));
        if config.endpoints.is_empty() {
            return Err(ConfigError::NoEndpoints.into());
        }
        let credentials = config.credentials();
        let credentials = credentials.map_err(|error| Error::Credentials {
            reason: error.to_string(),
        })?;
        let tuning = Tuning {
            max_frame: FRAME_BYTES_MAX,
            max_queued: QUEUED_BYTES_MAX,
            ..Tuning::default()
        };
        let endpoint = Endpoint::dialler(&credentials, tuning);
        let transport = Transport::Quic(endpoint.map_err(|error| Error::Socket {
            reason: error.to_string(),
        })?);
        let (node, open, described) = find_node(&transport, &config.endpoints, deadline).await?;
        let policy = RegionPolicy {
            region: default_home.resolve(&config, &described.layout, node)?,
            allows_failover: config.region_failover,
        };
        let view = ClusterView::new(described.layout, None);
        let round_trip = open.round_trip();
        if let Some(link) = view.links.get(&node) {
            link.opened(open);
        }
        let client = Client::new(transport, config.endpoints, view, policy, node);
        client.shared.regions().measured(node, round_trip);
        Ok(client)
    }

    /// `first` is a node that the client has reached.
    pub(crate) fn new(
        transport: Transport,
        endpoints: Vec<String>,
        view: ClusterView,
        policy: RegionPolicy,
        first: NodeId,
    ) -> Client {
        let now = Instant::now().into_std();
        let regions = Regions::new(policy, &view.layout, first, rand::random(), now);
        let shared = Shared {
            transport,
            endpoints,
            view: Mutex::new(Arc::new(view)),
            regions: Mutex::new(regions),
            refreshing: tokio::sync::Mutex::default(),
            op_ids: OpIds::default(),
            groupings: Mutex::default(),
            has_crdts: Mutex::default(),
            hedges: Budget::new(HEDGES_PERCENT, HEDGES_BURST),
            retries: Budget::new(RETRIES_PERCENT, RETRIES_BURST),
            metrics: ClientMetrics::default(),
            watches: Mutex::default(),
        };
        Client::of(Arc::new(shared))
    }

    pub(crate) fn of(shared: Arc<Shared>) -> Client {
        Client {
            shared,
            trace: None,
            session: None,
            is_command: false,
        }
    }

    /// The same client, whose requests belong to a trace. `traceparent` is the value of the header
    /// of this name, as defined by [W3C Trace Context](https://www.w3.org/TR/trace-context/). The
    /// spans that nodes record for these requests are children of the span in that value. Nodes
    /// name the trace in everything that they log about a request.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    /// client.traced(traceparent)?.bucket("users").put("ada", "countess").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if the text is not the value of such a header.
    pub fn traced(&self, traceparent: &str) -> Result<Client, Error> {
        let trace = traceparent.parse();
        Ok(Client {
            trace: Some(trace.map_err(|reason| Error::InvalidRequest { reason })?),
            ..self.clone()
        })
    }

    pub(crate) fn is_in_session(&self) -> bool {
        self.session.is_some()
    }

    /// The same client, which makes its requests on keys in this session. Its listings, watches and
    /// batches fail with [`Error::InvalidRequest`], because they have no sessions.
    #[must_use]
    pub fn in_session(&self, session: &Session) -> Client {
        Client {
            session: Some(session.clone()),
            ..self.clone()
        }
    }

    pub(crate) fn view(&self) -> Arc<ClusterView> {
        let view = self.shared.view.lock();
        view.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Uses this layout from now on, unless the client already knows a newer one.
    fn use_layout(&self, layout: Arc<Layout>) {
        let view = self.shared.view.lock();
        let mut view = view.unwrap_or_else(PoisonError::into_inner);
        if layout.version() > view.layout.version() {
            self.update_regions(|regions| regions.use_layout(&layout));
            *view = Arc::new(ClusterView::new(layout, Some(&view)));
        }
    }

    /// A globally unique id for an operation.
    pub(crate) fn next_op_id(&self) -> String {
        self.shared.op_ids.next()
    }

    /// Sends a request, and also returns the explanation that it asks for, even of a failure.
    pub(crate) async fn call_explained(
        &self,
        request: Request,
        timeout: Option<Duration>,
    ) -> Explained<Answer> {
        let name = request.name();
        let span = tracing::debug_span!("quorate request", request = name, trace_id = field::Empty);
        let trace = match (self.trace, span.is_disabled()) {
            (None, true) => None,
            (parent, _) => Some(Trace {
                trace_id: parent.map_or_else(|| rand::random::<u128>() | 1, |t| t.trace_id),
                span_id: parent.map_or(0, |t| t.span_id),
                flags: parent.map_or(0, |t| t.flags),
            }),
        };
        if let Some(trace) = trace {
            span.record("trace_id", format!("{:032x}", trace.trace_id));
        }
        let timer = self.begin(&request);
        let execution = async {
            match &self.session {
                Some(session) => {
                    self.execute_in_session(session, request, timeout, trace)
                        .await
                }
                None => self.execute(request, timeout, trace, None).await,
            }
        };
        let explained = execution.instrument(span).await;
        timer.finish(&explained.result);
        explained
    }

    /// Counts a request for the metrics and for the limits on hedges and retries.
    pub(crate) fn begin(&self, request: &Request) -> RequestTimer<'_> {
        if RpcKind::of(request) == Some(RpcKind::Read) {
            self.shared.hedges.deposit();
        }
        self.shared.retries.deposit();
        self.shared.metrics.begin(request.name())
    }

    /// Sends a request. `session` is what the client's session has seen of the key.
    pub(crate) async fn execute(
        &self,
        request: Request,
        timeout: Option<Duration>,
        trace: Option<Trace>,
        session: Option<Vec<Bytes>>,
    ) -> Explained<Answer> {
        let deadline = deadline(timeout);
        let timeout = timeout.unwrap_or(TIMEOUT_DEFAULT);
        let header = Header {
            trace,
            session,
            is_command: self.is_command,
            ..Header::default()
        };
        let mut refreshed = 0;
        let mut failover = Failover::default();
        loop {
            let view = self.view();
            self.probe_rtts(&view);
            let region = self.region_for(&request, &failover);
            let contact = self.shared.regions().contact(&region);
            let grouping = self.shared.grouping(&request);
            let status = |node: NodeId| view.links[&node].status();
            let routes = &view.routes;
            let candidates = routes.candidates(&request, &grouping, &region, contact, status);
            if request.target().is_some()
                && let Some(preferred) = routes.preferred(&request, &grouping, &region)
                && candidates.front() != Some(&preferred)
            {
                self.preconnect(&view.links[&preferred]);
            }
            let mut progress = RequestProgress::new(&request, region, candidates);
            let sending = self.send_with_retries(
                &view,
                request.clone(),
                (timeout, deadline, &header),
                &mut progress,
            );
            let result = sending.await;
            let settling = self.settle(&request, result, &progress, &mut failover, deadline);
            let Some(result) = settling.await else {
                continue;
            };
            let is_outdated = match &result {
                Err(Error::Refused {
                    refusal: Refusal::WrongLayout { .. },
                    ..
                }) => true,
                // All the nodes of this layout may have left the cluster.
                Err(Error::Unreachable { .. }) => true,
                Err(Error::TimedOut { .. }) if !progress.was_sent() => true,
                _ => false,
            };
            refreshed += 1;
            if is_outdated && refreshed <= REFRESHES_MAX {
                // The search goes on after this request has timed out, so that the next request can
                // use its result.
                let client = self.clone();
                let known = view.layout.version();
                let has_other_contact = || {
                    let regions = self.shared.regions();
                    regions.contact(&progress.region) != contact
                        || regions.has_left(&progress.region)
                };
                let looking = tokio::spawn(async move { client.refresh(known).await });
                // The search may also find a node that was no candidate, and can forward.
                if let Ok(Ok(is_newer)) = timeout_at(deadline, looking).await
                    && (is_newer || has_other_contact())
                {
                    continue;
                }
            }
            return Explained {
                result,
                explanation: progress.explanation.map(Explanation),
            };
        }
    }

    /// Looks for a layout newer than `version`. Asks the connected nodes first, then every known
    /// address. Returns whether the client knows a newer one now.
    pub(crate) async fn refresh(&self, version: u64) -> bool {
        let is_known = || self.view().layout.version() > version;
        let mut last = self.shared.refreshing.lock().await;
        if is_known() {
            return true;
        }
        if last.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL) {
            return false;
        }
        let deadline = Instant::now() + REFRESH_TIMEOUT;
        let view = self.view();
        let open = view.links.values().filter_map(|link| link.current());
        for open in open.collect::<Vec<_>>() {
            let asked = open.send(Header::default(), Request::Describe);
            if let Ok(mut sent) = asked
                && let Ok(Ok(Answer::Described(described))) =
                    tokio::time::timeout(CONNECTION_ATTEMPT_DELAY, sent.answer()).await
                && let Ok(described) = NodeDescription::parse(described)
            {
                self.use_layout(described.layout);
                if is_known() {
                    return true;
                }
            }
        }
        let links = view.links.values().map(|link| link.address().to_owned());
        let all = self.shared.endpoints.iter().cloned().chain(links);
        let addresses: Vec<String> = all.collect::<BTreeSet<_>>().into_iter().collect();
        if let Ok((node, open, described)) =
            find_node(&self.shared.transport, &addresses, deadline).await
        {
            self.use_layout(described.layout);
            if let Some(link) = self.view().links.get(&node) {
                link.opened(open);
                self.update_regions(|regions| regions.answered(node));
            }
        }
        *last = (!is_known()).then(Instant::now);
        is_known()
    }

    /// Connects to the preferred node of a request in the background, if there is no connection
    /// yet. This request may use another node, because that one is connected already. The next
    /// request can then use the preferred node.
    fn preconnect(&self, link: &Arc<Link>) {
        if link.status() == crate::routing::LinkStatus::Untried && !link.is_being_dialled() {
            let (link, transport) = (link.clone(), self.shared.transport.clone());
            tokio::spawn(async move {
                // The link records a failure.
                let _ = link.connect(&transport).await;
            });
        }
    }
}

/// When a request times out. Timeouts are capped at one year, because a longer one may exceed the
/// range of the clock.
pub(crate) fn deadline(timeout: Option<Duration>) -> Instant {
    let most = Duration::from_secs(365 * 24 * 3600);
    Instant::now() + timeout.unwrap_or(TIMEOUT_DEFAULT).min(most)
}

/// Dials the addresses and returns the first node that answers.
async fn find_node(
    transport: &Transport,
    addresses: &[String],
    deadline: Instant,
) -> Result<(NodeId, Arc<NodeConnection>, NodeDescription), Error> {
    let mut waiting = addresses.iter();
    let mut dials = JoinSet::new();
    let mut tried = Vec::new();
    loop {
        if let Some(address) = waiting.next() {
            dials.spawn(dial_endpoint(transport.clone(), address.clone()));
        }
        let next_dial = match waiting.len() {
            0 => deadline,
            _ => deadline.min(Instant::now() + CONNECTION_ATTEMPT_DELAY),
        };
        match timeout_at(next_dial, dials.join_next()).await {
            Ok(Some(Ok(Ok(found)))) => return Ok(found),
            Ok(Some(Ok(Err(why)))) => tried.push(why),
            Ok(Some(Err(panic))) => std::panic::resume_unwind(panic.into_panic()),
            Ok(None) if waiting.len() == 0 => return Err(Error::unreachable(tried)),
            Ok(None) => {}
            Err(_) if Instant::now() >= deadline => {
                tried.push(Unsent::retryable("the others did not answer in time"));
                return Err(Error::unreachable(tried));
            }
            Err(_) => {}
        }
    }
}

/// Dials one endpoint and asks it for the layout.
pub(crate) async fn dial_endpoint(
    transport: Transport,
    name: String,
) -> Result<(NodeId, Arc<NodeConnection>, NodeDescription), Unsent> {
    let endpoint = match &transport {
        Transport::Quic(endpoint) => endpoint,
        Transport::InProcess(cluster) => {
            let layout = cluster.layout();
            let node = layout.nodes().iter().find(|node| node.quic == name);
            let node =
                node.ok_or_else(|| Unsent::permanent(format!("there is no node at {name}")))?;
            let node = node.id;
            let open = NodeConnection::in_process(cluster.clone(), node);
            let described = describe(&name, &open).await?;
            return Ok((node, open, described));
        }
    };
    let mut last = Unsent::permanent(format!("{name} has no address"));
    for address in resolve(&name).await? {
        let connection = match endpoint.dial(address, Expected::AnyNode).await {
            Ok(connection) => connection,
            Err(error) => {
                last = error.into();
                continue;
            }
        };
        let Identity::Node(id) = *connection.peer() else {
            return Err(Unsent::permanent(format!("{address} is not a node")));
        };
        let open = NodeConnection::new(connection);
        let described = describe(&address.to_string(), &open).await?;
        return Ok((NodeId(id), open, described));
    }
    Err(last)
}

async fn describe(address: &str, open: &NodeConnection) -> Result<NodeDescription, Unsent> {
    let mut sent = open.send(Header::default(), Request::Describe)?;
    let described = match sent.answer().await.map_err(Unsent::retryable)? {
        Answer::Described(description) => description,
        Answer::Refused(refusal) => {
            return Err(Unsent::retryable(refusal.to_string()).at(address));
        }
        _ => {
            let what = format!("{address} answered with something other than the layout");
            return Err(Unsent::permanent(what));
        }
    };
    NodeDescription::parse(described).map_err(|error| Unsent::permanent(error.to_string()))
}
