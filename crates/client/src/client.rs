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
use crate::regions::{RegionPolicy, Regions};
use crate::routing::Router;
use crate::session::Session;

/// How many percent of the reads may be hedged, and the size of a burst. Nodes use the same limits
/// among themselves. After a node has stopped, its reads use up hedges until the node is known to
/// be silent.
const HEDGES_PERCENT: u64 = 10;
const HEDGES_BURST: u64 = 32;

/// How many percent of the requests may be retried, and the size of a burst. The burst covers all
/// the requests that a node had when it stopped.
const RETRIES_PERCENT: u64 = 20;
const RETRIES_BURST: u64 = 1_000;

/// A connection pool to a cluster. Create it with [`from_env`](Self::from_env) or
/// [`connect`](Self::connect), and access data through a [`bucket`](Self::bucket).
///
/// Cloning is cheap, and all clones share one connection per node. The client works from any thread
/// while the tokio runtime that connected it is running. It follows layout changes automatically.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    /// The trace that its requests belong to.
    pub(crate) trace: Option<Trace>,
    /// The session in which it makes its requests.
    pub(crate) session: Option<Session>,
    /// Whether its requests are the cluster's own commands, which may touch internal buckets.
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
    /// The configured addresses, where the client looked for nodes at first.
    pub(crate) endpoints: Vec<String>,
    /// The cluster by the newest layout that the client knows.
    pub(crate) view: Mutex<Arc<ClusterView>>,
    /// Which region gets the requests.
    regions: Mutex<Regions>,
    /// Locked while a task looks for a newer layout, so that many requests cause one search. Holds
    /// the time of the last search that found none.
    pub(crate) refreshing: tokio::sync::Mutex<Option<Instant>>,
    /// Cached key groupings per bucket, used to route requests directly to a replica. If a grouping
    /// is unknown, a node forwards the request.
    groupings: Mutex<BTreeMap<String, KeyGrouping>>,
    /// The last known kind of each bucket that was read with `touch`.
    pub(crate) bucket_kinds: Mutex<BTreeMap<String, BucketKind>>,
    /// The limits on hedged requests and on retries.
    pub(crate) hedges: RetryBudget,
    pub(crate) retries: RetryBudget,
    pub(crate) metrics: ClientMetrics,
    /// The watches own a clone of the client. They end with the last watch.
    pub(crate) watches: Mutex<Weak<WatchRegistry>>,
    pub(crate) lock_watches: Mutex<Weak<WatchRegistry>>,
}

/// The cluster according to one layout.
#[derive(Debug)]
pub(crate) struct ClusterView {
    pub(crate) layout: Arc<Layout>,
    pub(crate) routes: Router,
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
        match KeyGrouping::new(&bucket.kind, bucket.group_by.as_deref()) {
            KeyGrouping::None => _ = known.remove(&bucket.name),
            grouping => _ = known.insert(bucket.name.clone(), grouping),
        }
    }

    /// The grouping of the bucket of a request, as far as the client knows it.
    pub(crate) fn grouping(&self, request: &Request) -> KeyGrouping {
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
            routes: Router::new(Layout::clone(&layout)),
            layout,
        }
    }
}

impl Client {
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
            groupings: Mutex::default(),
            bucket_kinds: Mutex::default(),
            hedges: RetryBudget::new(HEDGES_PERCENT, HEDGES_BURST),
            retries: RetryBudget::new(RETRIES_PERCENT, RETRIES_BURST),
            metrics: ClientMetrics::default(),
            watches: Mutex::default(),
            lock_watches: Mutex::default(),
        };
        Client::of(Arc::new(shared))
    }

    pub(crate) fn of(shared: Arc<Shared>) -> Client {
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
    /// # async fn example() -> Result<(), quorate_client::Error> {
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
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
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
        let view = self.shared.view.lock();
        view.unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// When a request times out. Timeouts are capped at one year, because a longer one may exceed the
/// range of the clock.
pub(crate) fn deadline(timeout: Duration) -> Instant {
    let most = Duration::from_secs(365 * 24 * 3600);
    Instant::now() + timeout.min(most)
}

pub(crate) fn remaining(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
