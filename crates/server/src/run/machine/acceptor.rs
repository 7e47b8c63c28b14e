//! Accepts the connections of a machine's addresses, and hands each to one node.
//!
//! The acceptor has its own thread, so that it depends on no node. It does not use `SO_REUSEPORT`,
//! which would let a second cluster bind the same port, and would reset the connections that are
//! queued for a stopping node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_gateway::{ACCEPT_PAUSE, AcceptedConnection, MachineProbe};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::sync::mpsc::error::TrySendError;

use super::colocated::ColocatedNodes;
use super::serving::{Inbox, MachineInboxes};
use crate::config::MachineAddresses;
use crate::observe::metrics::MachineEncoder;
use crate::run::frontends;
use crate::run::start_error::StartError;

/// After a start, connections wait this long for all nodes to be ready. Otherwise the first ready
/// node would get all clients that are reconnecting, and keep them.
const START_WAIT_MAX: Duration = Duration::from_secs(3);

/// How often the acceptor checks the nodes during a start.
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often the acceptor retries while the inboxes are full.
const INBOX_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Selects a node's inbox for one address.
type InboxSelector = fn(&MachineInboxes) -> Option<&Inbox>;

/// The thread that listens on the machine addresses. Dropping it closes them.
#[derive(Debug)]
pub(crate) struct Acceptor {
    /// The addresses, with the ports that the system has chosen for port 0.
    addresses: MachineAddresses,
    stop: Arc<Notify>,
    thread: Option<JoinHandle<()>>,
}

impl Acceptor {
    /// Binds the addresses, and starts the thread.
    pub(crate) fn start(
        mut addresses: MachineAddresses,
        nodes: Arc<ColocatedNodes>,
    ) -> Result<Acceptor, StartError> {
        let internal = |error: std::io::Error| StartError::Internal(error.to_string());
        let encoder = MachineEncoder::start().map_err(internal)?;
        nodes.encoder.get_or_init(|| encoder);
        let stop = Arc::new(Notify::new());
        let stopped = Arc::clone(&stop);
        let (report, bound) = std::sync::mpsc::sync_channel(1);
        // The runtime lives on the new thread only, because the caller may be in another one.
        let run = move || -> Result<_, StartError> {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(internal)?;
            let _context = runtime.enter();
            let http = bind(&mut addresses.http)?;
            let admin = bind(&mut addresses.admin)?;
            let redis = bind(&mut addresses.redis)?;
            runtime.spawn(accept(http, Arc::clone(&nodes), |to| to.http.as_ref()));
            runtime.spawn(accept(admin, Arc::clone(&nodes), |to| to.admin.as_ref()));
            runtime.spawn(accept(redis, nodes, |to| to.redis.as_ref()));
            Ok((runtime, addresses))
        };
        let thread = std::thread::Builder::new()
            .name("acceptor".to_owned())
            .spawn(move || match run() {
                Ok((runtime, addresses)) => {
                    let _ = report.send(Ok(addresses));
                    runtime.block_on(stopped.notified());
                }
                Err(error) => drop(report.send(Err(error))),
            })
            .map_err(internal)?;
        Ok(Acceptor {
            addresses: bound.recv().expect("the thread reports its result")?,
            stop,
            thread: Some(thread),
        })
    }

    pub(crate) fn addresses(&self) -> MachineAddresses {
        self.addresses
    }

    /// Closes the addresses. Open connections are not affected.
    pub(crate) fn request_stop(&self) {
        self.stop.notify_one();
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.request_stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Binds an address if it is configured, and replaces it with the bound one.
fn bind(address: &mut Option<SocketAddr>) -> Result<Option<TcpListener>, StartError> {
    let Some(address) = address else {
        return Ok(None);
    };
    let listener = frontends::listen_at(*address)?;
    *address = listener.local_addr().unwrap_or(*address);
    Ok(Some(listener))
}

async fn accept(listener: Option<TcpListener>, nodes: Arc<ColocatedNodes>, inbox: InboxSelector) {
    let Some(listener) = listener else {
        return;
    };
    // Opening the databases may take minutes. Close connections meanwhile, so that their requests
    // do not run long after their clients have given up.
    let is_any_running = || nodes.all().iter().any(|node| node.active().is_some());
    tokio::select! {
        biased;
        () = wait_until(is_any_running) => {}
        () = async { loop { drop(next_connection(&listener).await) } } => {}
    }
    let all_ready = wait_until(|| nodes.probe(MachineProbe::AllReady).is_ok());
    let _ = tokio::time::timeout(START_WAIT_MAX, all_ready).await;
    loop {
        let mut connection = next_connection(&listener).await;
        while let Some(waiting) = hand_out(connection, &nodes, inbox) {
            connection = waiting;
            tokio::time::sleep(INBOX_POLL_INTERVAL).await;
        }
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(START_POLL_INTERVAL).await;
    }
}

async fn next_connection(listener: &TcpListener) -> AcceptedConnection {
    loop {
        let accepted = listener.accept().await;
        match accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer))) {
            Ok(connection) => return connection,
            Err(error) => {
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Gives a connection to the ready node with the fewest connections. If no node is ready, another
/// running one gets it, so that probes, metrics and requests with small quorums still work. Members
/// come first then, because a removed node rejects all requests. If no node is running, the
/// connection is closed.
///
/// Returns the connection if the inboxes of all suitable nodes are full.
fn hand_out(
    connection: AcceptedConnection,
    nodes: &ColocatedNodes,
    inbox: InboxSelector,
) -> Option<AcceptedConnection> {
    let running: Vec<_> = nodes
        .all()
        .iter()
        .filter_map(|node| Some((node.active()?, node.is_member())))
        .collect();
    let (.., inbox) = running
        .iter()
        .filter_map(|(node, is_member)| Some((node, *is_member, inbox(&node.inboxes)?)))
        .filter(|(.., inbox)| !inbox.sender.is_closed())
        .min_by_key(|(node, is_member, inbox)| {
            let is_available = node.is_available();
            let is_full = inbox.sender.capacity() == 0;
            (
                !is_available,
                !node.is_responsive(),
                !is_available && !is_member,
                is_full,
                inbox.connections(),
            )
        })?;
    inbox
        .sender
        .try_send(connection)
        .err()
        .map(TrySendError::into_inner)
}
