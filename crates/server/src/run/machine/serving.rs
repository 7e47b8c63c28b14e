//! A node's side of the machine addresses: it serves the connections that the acceptor hands to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_gateway::{AcceptedConnection, ConnectionQueue, ConnectionStats, Listener};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::active::ActiveNode;
use super::colocated::{ColocatedNode, ColocatedNodes};
use crate::config::MachineAddresses;
use crate::observe::metrics::FrontendStats;
use crate::run::frontends::{Frontends, Listeners};

/// The connections that may wait for one frontend. They hold file descriptors outside its
/// connection limit, so further ones stay in the kernel's backlog.
const INBOX_CONNECTIONS_MAX: usize = 16;

/// A node closes its connections once it has not been ready for this long while a sibling is. The
/// delay keeps a short stall from disconnecting clients.
const UNREADY_TIME_MAX: Duration = Duration::from_secs(3);

/// How often a node checks for that condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The acceptor's end of one frontend's queue.
#[derive(Debug)]
pub(super) struct Inbox {
    pub(super) sender: mpsc::Sender<AcceptedConnection>,
    stats: Arc<ConnectionStats>,
}

impl Inbox {
    /// The frontend's connections, including those that it has not taken yet.
    pub(super) fn connections(&self) -> usize {
        self.stats.open() + self.sender.max_capacity() - self.sender.capacity()
    }
}

/// A node's inbox for each machine address.
#[derive(Debug)]
pub(crate) struct MachineInboxes {
    pub(super) http: Option<Inbox>,
    pub(super) admin: Option<Inbox>,
    pub(super) redis: Option<Inbox>,
}

/// The node's end of its [`MachineInboxes`].
#[derive(Debug)]
pub(crate) struct MachineQueues {
    http: Option<ConnectionQueue>,
    admin: Option<ConnectionQueue>,
    redis: Option<ConnectionQueue>,
}

impl MachineQueues {
    /// Creates a queue for each address.
    pub(crate) fn new(
        addresses: MachineAddresses,
        stats: &FrontendStats,
    ) -> (MachineInboxes, MachineQueues) {
        let channel = |address: Option<SocketAddr>, stats: &Arc<ConnectionStats>| {
            let ends = address.map(|address| {
                let (sender, receiver) = mpsc::channel(INBOX_CONNECTIONS_MAX);
                let stats = Arc::clone(stats);
                (
                    Inbox { sender, stats },
                    ConnectionQueue::new(address, receiver),
                )
            });
            ends.unzip()
        };
        let (http_inbox, http) = channel(addresses.http, &stats.http);
        let (admin_inbox, admin) = channel(addresses.admin, &stats.http);
        let (redis_inbox, redis) = channel(addresses.redis, stats.redis.connections());
        let inboxes = MachineInboxes {
            http: http_inbox,
            admin: admin_inbox,
            redis: redis_inbox,
        };
        (inboxes, MachineQueues { http, admin, redis })
    }

    fn listeners(&self) -> Listeners {
        Listeners {
            clients: self.http.clone().map(Listener::from),
            admin: self.admin.clone().map(Listener::from),
            redis: self.redis.clone().map(Listener::from),
        }
    }

    fn is_empty(&self) -> bool {
        self.http.is_none() && self.admin.is_none() && self.redis.is_none()
    }
}

/// Serves the connections from the machine addresses until `shutdown` becomes true.
///
/// If the node stays unready while a sibling is ready, it closes these connections, so that their
/// clients reconnect and get that sibling. Unlike a node's own port, the machine address gives a
/// load balancer no reason to move them.
pub(crate) async fn serve_machine_addresses(
    frontends: Arc<Frontends>,
    queues: MachineQueues,
    own: Arc<ActiveNode>,
    colocated: Arc<ColocatedNodes>,
    mut shutdown: watch::Receiver<bool>,
) {
    if queues.is_empty() {
        return;
    }
    // Each round serves the connections that arrive until the next one begins.
    let mut rounds = JoinSet::new();
    let mut is_shutting_down = false;
    while !is_shutting_down {
        let (close, closing) = watch::channel(false);
        rounds.spawn(Arc::clone(&frontends).serve(queues.listeners(), closing));
        is_shutting_down = tokio::select! {
            _ = shutdown.wait_for(|shutdown| *shutdown) => true,
            () = wait_until_superseded(&own, &colocated) => false,
        };
        close.send_replace(true);
        while rounds.try_join_next().is_some() {}
    }
    // Close the inboxes, so that the acceptor turns to other nodes.
    drop(queues);
    rounds.join_all().await;
}

/// Completes once the node has been unready for [`UNREADY_TIME_MAX`], and a sibling is ready.
async fn wait_until_superseded(own: &ActiveNode, colocated: &ColocatedNodes) {
    let mut ready_at = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if own.node.readiness.is_ready() {
            ready_at = Instant::now();
        } else if ready_at.elapsed() >= UNREADY_TIME_MAX {
            let mut nodes = colocated.all().iter().filter_map(ColocatedNode::active);
            if nodes.any(|node| node.is_available()) {
                return;
            }
        }
    }
}
