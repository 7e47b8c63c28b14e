//! The client, and the state that its clones share.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use quorate_crdt::KeyGrouping;
use quorate_notify::WatchRegistry;
use quorate_protocol::{BucketDescription, BucketKind, Request, TIMEOUT_DEFAULT, Trace};
use quorate_ring::{Layout, NodeId, NodeSpec};
use tokio::time::Instant;

use crate::budget::RetryBudget;
use crate::client_metrics::ClientMetrics;
use crate::error::Error;
use crate::link::{Link, Transport};
use crate::op_id::OpIdClock;
use crate::regions::{RegionPolicy, Regions};
use crate::routing::Router;
use crate::session::Session;

/// The percentage of reads that may be hedged. Nodes apply the same limit to their own hedges.
const HEDGES_PERCENT: u64 = 10;
/// The burst size of the hedge budget, the same as on nodes. It covers the reads that are sent to a
/// stopped node before that node is marked unresponsive.
const HEDGES_BURST: u64 = 32;

/// The percentage of requests that may be retried.
const RETRIES_PERCENT: u64 = 20;
/// The burst size of the retry budget. It covers all requests that were in flight on a node when
/// that node stopped.
const RETRIES_BURST: u64 = 1_000;

/// A connection pool to a cluster. Create it with [`from_env`](Self::from_env) or
/// [`connect`](Self::connect), and access data through a [`bucket`](Self::bucket).
///
/// Cloning is cheap, and all clones share one connection per node. The client works from any thread
/// while the tokio runtime that connected it is running. It follows layout changes automatically.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    /// The distributed trace that this client's requests join.
    pub(crate) trace: Option<Trace>,
    /// The session whose guarantees apply to this client's requests.
    pub(crate) session: Option<Session>,
    /// Whether requests are sent as admin commands, which may access internal buckets.
    pub(crate) is_admin: bool,
    /// The default request timeout.
    pub(crate) timeout: Duration,
}

/// Omits the layout and the connections, which would swamp the output of every handle.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.shared.endpoints)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) transport: Transport,
    /// The configured seed addresses.
    pub(crate) endpoints: Vec<String>,
    /// The routes and connections for the newest known layout.
    pub(crate) view: Mutex<Arc<ClusterView>>,
    /// The region selection and failover state.
    regions: Mutex<Regions>,
    /// Held during a layout refresh, so that concurrent requests share one refresh. Stores the time
    /// of the last refresh that found no newer layout.
    pub(crate) refreshing: tokio::sync::Mutex<Option<Instant>>,
    /// Cached key groupings per bucket, used to route requests directly to a replica. If a grouping
    /// is unknown, a node forwards the request.
    groupings: Mutex<BTreeMap<String, KeyGrouping>>,
    /// The last known kind of each bucket that was read with `touch`.
    pub(crate) bucket_kinds: Mutex<BTreeMap<String, BucketKind>>,
    /// Limits the number of hedged requests.
    pub(crate) hedges: RetryBudget,
    /// Limits the number of retries.
    pub(crate) retries: RetryBudget,
    pub(crate) op_id_clock: OpIdClock,
    pub(crate) metrics: ClientMetrics,
    /// The shared watch registry, which is dropped with its last watch. The reference is weak
    /// because the registry owns a clone of the client.
    pub(crate) watches: Mutex<Weak<WatchRegistry>>,
    pub(crate) lock_watches: Mutex<Weak<WatchRegistry>>,
}

/// The routing table and node connections for one layout version.
#[derive(Debug)]
pub(crate) struct ClusterView {
    pub(crate) layout: Arc<Layout>,
    pub(crate) routes: Router,
    pub(crate) links: BTreeMap<NodeId, Arc<Link>>,
}

impl Shared {
    /// Locks the region state. Lock order: a `Link`'s state may be locked while this lock is held,
    /// never the other way round.
    pub(crate) fn regions(&self) -> MutexGuard<'_, Regions> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches a bucket's key grouping for routing.
    pub(crate) fn cache_grouping(&self, bucket: &BucketDescription) {
        let mut groupings = self
            .groupings
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match KeyGrouping::new(&bucket.kind, bucket.group_by.as_deref()) {
            KeyGrouping::None => _ = groupings.remove(&bucket.name),
            grouping => _ = groupings.insert(bucket.name.clone(), grouping),
        }
    }

    /// Returns the cached key grouping of the request's bucket, or the default if none is cached.
    pub(crate) fn cached_key_grouping(&self, request: &Request) -> KeyGrouping {
        let groupings = self
            .groupings
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        request
            .buckets()
            .next()
            .and_then(|name| groupings.get(name))
            .cloned()
            .unwrap_or_default()
    }
}

impl ClusterView {
    /// Creates the view for a layout. Reuses the links in `previous` to nodes whose address is
    /// unchanged.
    pub(crate) fn new(layout: Arc<Layout>, previous: Option<&ClusterView>) -> Self {
        let mut links = BTreeMap::new();
        for spec in layout.nodes() {
            let link = match previous.and_then(|view| view.reusable_link(spec)) {
                Some(link) => {
                    link.use_layout(layout.clone());
                    link
                }
                None => Arc::new(Link::new(spec, layout.clone())),
            };
            links.insert(spec.id, link);
        }
        ClusterView {
            links,
            routes: Router::new(Layout::clone(&layout)).with_scan_seed(rand::random()),
            layout,
        }
    }

    /// Returns this view's link to a node, unless the node's address has changed.
    fn reusable_link(&self, spec: &NodeSpec) -> Option<Arc<Link>> {
        if self.layout.node(spec.id)?.quic != spec.quic {
            return None;
        }
        self.links.get(&spec.id).cloned()
    }
}

impl Client {
    /// Creates a client. `first` is the node that responded first while connecting.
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
            groupings: Mutex::default(),
            bucket_kinds: Mutex::default(),
            hedges: RetryBudget::new(HEDGES_PERCENT, HEDGES_BURST),
            retries: RetryBudget::new(RETRIES_PERCENT, RETRIES_BURST),
            op_id_clock: OpIdClock::default(),
            metrics: ClientMetrics::default(),
            watches: Mutex::default(),
            lock_watches: Mutex::default(),
        };
        Client::from_shared(Arc::new(shared))
    }

    pub(crate) fn from_shared(shared: Arc<Shared>) -> Client {
        Client {
            shared,
            trace: None,
            session: None,
            is_admin: false,
            timeout: TIMEOUT_DEFAULT,
        }
    }

    /// Returns a clone with another default request timeout. The initial default is 5 seconds.
    ///
    /// Handles inherit the timeout from their client, and a request's own `timeout` overrides it.
    /// A request returns at most half a second after its timeout. The default does not apply to
    /// watches, mirrors or [locks](crate::LockRequest::timeout).
    ///
    /// ```no_run
    /// # async fn example() -> quorate_client::Result<()> {
    /// use quorate_client::Client;
    /// use std::time::Duration;
    ///
    /// let client = Client::from_env().await?.with_timeout(Duration::from_secs(1));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client {
            timeout,
            ..self.clone()
        }
    }

    /// Returns a clone whose requests join a distributed trace. `traceparent` is the value of the
    /// [W3C Trace Context](https://www.w3.org/TR/trace-context/) header. Nodes record child spans
    /// and include the trace id in their logs.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    /// client.with_traceparent(traceparent)?.bucket("users").put("ada", "countess").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if `traceparent` is malformed.
    pub fn with_traceparent(&self, traceparent: &str) -> Result<Client, Error> {
        let trace = traceparent.parse();
        Ok(Client {
            trace: Some(trace.map_err(|reason| Error::InvalidRequest { reason })?),
            ..self.clone()
        })
    }

    pub(crate) fn is_in_session(&self) -> bool {
        self.session.is_some()
    }

    /// Returns a clone whose requests have the guarantees of a [`Session`]. Its scans, watches,
    /// batches and locks fail with [`Error::InvalidRequest`], because they do not support sessions.
    #[must_use]
    pub fn in_session(&self, session: &Session) -> Client {
        Client {
            session: Some(session.clone()),
            ..self.clone()
        }
    }

    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.shared
            .view
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Returns the deadline for a timeout that starts now. The timeout is capped at one year, so that
/// the addition cannot overflow.
pub(crate) fn deadline(timeout: Duration) -> Instant {
    let one_year = Duration::from_secs(365 * 24 * 3600);
    Instant::now() + timeout.min(one_year)
}

pub(crate) fn remaining(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
