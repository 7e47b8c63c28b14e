//! Accepts the connections of a machine's addresses, and hands each to one node.
//!
//! The acceptor has its own thread, so that it depends on no node. It does not use `SO_REUSEPORT`,
//! which would let a second cluster bind the same port, and would reset the connections that are
//! queued for a stopping node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use quorate_gateway::{ACCEPT_PAUSE, AcceptedConnection};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use super::colocated::{ColocatedNode, ColocatedNodes};
use super::serving::{Inbox, MachineInboxes};
use crate::config::MachineAddresses;
use crate::run::frontends;
use crate::run::start_error::StartError;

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
    loop {
        let accepted = listener.accept().await;
        match accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer))) {
            Ok(connection) => hand_out(connection, &nodes, inbox),
            Err(error) => {
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Gives a connection to the ready node with the fewest connections. If no node is ready, another
/// running one gets it, so that probes, metrics and requests with small quorums still work. If none
/// is running, the connection is closed.
fn hand_out(mut connection: AcceptedConnection, nodes: &ColocatedNodes, inbox: InboxSelector) {
    let mut running: Vec<_> = nodes
        .all()
        .iter()
        .filter_map(ColocatedNode::active)
        .collect();
    running.sort_by_cached_key(|node| {
        let connections = inbox(&node.inboxes).map(Inbox::connections);
        (!node.is_available(), !node.is_responsive(), connections)
    });
    for inbox in running.iter().filter_map(|node| inbox(&node.inboxes)) {
        match inbox.sender.try_send(connection) {
            Ok(()) => return,
            Err(error) => connection = error.into_inner(),
        }
    }
}
