//! A node's thread, as its owner sees it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;

use quorate_protocol::peer_frame_bytes_max;
use tokio::sync::{Notify, watch};

use super::node_thread::{NodeThread, should_retry};
use super::shared::Shared;
use crate::config::{ClientAddresses, NodeConfig};
use crate::node::event::{Event, EventSender};
use crate::start_error::StartError;

/// The error of a node that exited without a stop request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NodeFailure(pub String);

/// A node that runs on its own thread. Dropping it stops the node and waits for it to exit.
#[derive(Debug)]
pub struct RunningNode {
    name: String,
    quic: SocketAddr,
    addresses: ClientAddresses,
    events: EventSender,
    check_https: Arc<Notify>,
    thread: Option<JoinHandle<()>>,
    ended: watch::Receiver<Option<Result<(), NodeFailure>>>,
    /// The startup error, if the node is retrying because it has colocated nodes.
    pub(super) start_error: Option<StartError>,
}

impl RunningNode {
    /// Starts the node at this position in the machine, and waits until it listens.
    pub(super) fn start(
        machine: &Arc<Shared>,
        position: usize,
        config: NodeConfig,
    ) -> Result<RunningNode, StartError> {
        let name = config.name.clone();
        let configured_quic = config.quic_listen;
        let (events, queue) = EventSender::new(peer_frame_bytes_max(config.value_bytes_max));
        let (report, started) = sync_channel(1);
        let (end, ended) = watch::channel(None);
        let check_https = Arc::default();
        let body = NodeThread {
            machine: Arc::clone(machine),
            position,
            events: events.clone(),
            check_https: Arc::clone(&check_https),
            report: report.clone(),
        };
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .spawn(move || {
                end.send_replace(Some(body.run(config, queue).map_err(|error| {
                    let failure = NodeFailure(error.to_string());
                    // If a successful start was already reported, the caller never receives this
                    // error.
                    let _ = report.try_send(Err(error));
                    failure
                })));
            })
            .map_err(StartError::internal)?;
        let reported = started
            .recv()
            .unwrap_or_else(|_| Err(StartError::internal("node thread exited during startup")));
        let (quic, start_error) = match reported {
            Ok(quic) => (quic, None),
            Err(error) if should_retry(&error, true, machine.slots.len() > 1) => {
                (configured_quic, Some(error))
            }
            Err(error) => {
                // The thread is about to exit. Join it, so that its resources are released on
                // return.
                let _ = thread.join();
                return Err(error);
            }
        };
        Ok(RunningNode {
            name,
            quic,
            addresses: machine.node_services[position].local_addresses(),
            events,
            check_https,
            thread: Some(thread),
            ended,
            start_error,
        })
    }

    /// The node's name in the layout.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The addresses at which only this node serves HTTP and Redis clients.
    #[must_use]
    pub fn addresses(&self) -> ClientAddresses {
        self.addresses
    }

    /// The address on which the node listens for QUIC.
    #[must_use]
    pub fn quic_addr(&self) -> SocketAddr {
        self.quic
    }

    /// Starts a graceful shutdown: the node stops accepting requests, finishes the pending ones,
    /// and exits. Does not block.
    pub fn request_stop(&self) {
        self.events.push(Event::Stop);
    }

    /// Triggers an immediate check for replaced certificate files. The node also checks every
    /// minute.
    pub fn reload(&self) {
        self.events.push(Event::Reload);
        self.check_https.notify_one();
    }

    /// Stops the node, and blocks until it has exited. That takes up to 7 seconds for pending
    /// requests, plus the time to close the database.
    ///
    /// # Errors
    ///
    /// [`NodeFailure`] if the node had already failed.
    pub(super) fn stop(mut self) -> Result<(), NodeFailure> {
        self.stop_and_join();
        self.ended.borrow().clone().unwrap_or(Ok(()))
    }

    /// Whether the node has exited, for any reason.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        self.ended.borrow().is_some()
    }

    /// Waits until the node exits for any reason. This method is cancel safe, and can be called
    /// again.
    ///
    /// # Errors
    ///
    /// [`NodeFailure`] if the node exited without a stop request.
    pub(super) async fn wait(&mut self) -> Result<(), NodeFailure> {
        match self.ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            Err(_) => Err(NodeFailure("node thread exited".into())),
        }
    }

    fn stop_and_join(&mut self) {
        self.request_stop();
        if let Some(thread) = self.thread.take() {
            // The thread catches and reports its own panics.
            let _ = thread.join();
        }
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}
