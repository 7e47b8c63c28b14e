//! Starts and supervises the tasks that find, dial and accept peers.

use std::pin::Pin;
use std::sync::Arc;

use quorate_ring::NodeSpec;
use quorate_transport::Acceptor;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::address_book::AddressBook;
use super::clients::ClientLimits;
use super::dialback::Dialback;
use super::gossip::{self, GossipTask, GossipTransport, LocalGossipState};
use super::links::{self, LinkContext, ReaderTask, ReconnectPolicy};
use crate::node::environment::Environment;
use crate::node::supervision::propagate_panics;

/// What the driver tells the tasks.
pub(crate) struct PeerChannels {
    /// The nodes to dial.
    pub(crate) roster: watch::Sender<Vec<NodeSpec>>,
    /// The other nodes of the live layouts, with the addresses that these layouts list. Gossip does
    /// not change these addresses.
    pub(crate) layout_members: watch::Sender<Vec<NodeSpec>>,
    /// The addresses at which the members must run.
    pub(crate) address_book: watch::Sender<AddressBook>,
    pub(crate) local_info: watch::Sender<LocalGossipState>,
    /// Knows whether peers have found this process at its address.
    pub(crate) dialback: Dialback,
}

/// The tasks that must outlive the node's other tasks during a shutdown.
pub(crate) struct PeerTasks {
    /// Aborting this task rejects new connections, and keeps the existing ones.
    pub(crate) accepting: AbortHandle,
    gossip: Pin<Box<dyn Future<Output = ()>>>,
    leave: Option<oneshot::Sender<()>>,
    new_readers: UnboundedReceiver<ReaderTask>,
    /// The readers keep their connections open until the peers have received the last responses.
    readers: JoinSet<()>,
}

impl PeerTasks {
    /// `generation` distinguishes this run of the node in gossip.
    pub(crate) fn spawn(
        env: &Environment<'_>,
        tasks: &mut JoinSet<()>,
        acceptor: Acceptor,
        generation: u64,
    ) -> (PeerTasks, PeerChannels) {
        let (address_book, book_updates) = watch::channel(AddressBook::default());
        let channels = PeerChannels {
            roster: watch::Sender::default(),
            layout_members: watch::Sender::default(),
            address_book,
            local_info: watch::Sender::default(),
            dialback: Dialback::new(env.endpoint.clone(), book_updates),
        };
        let (transport, packets) = GossipTransport::new();
        let cx = LinkContext {
            endpoint: env.endpoint.clone(),
            events: env.handle.events.clone(),
            redials: ReconnectPolicy::default(),
            transport,
            dialback: channels.dialback.clone(),
            log: env.log.clone(),
        };
        let (readers, new_readers) = unbounded_channel();
        let access = env.handle.access.clone();
        let limits = ClientLimits::new(env.checked);
        let accepting = tasks.spawn(links::accept(acceptor, cx.clone(), access, limits, readers));
        let roster = channels.roster.subscribe();
        tasks.spawn(links::maintain_connections(cx.clone(), roster));
        tasks.spawn(cx.dialback.clone().verify_self(env.checked.id));
        if !env.config.seeds.is_empty() {
            tasks.spawn(gossip::dial_seeds(
                cx.endpoint,
                cx.dialback,
                env.config.seeds.clone(),
                cx.transport.clone(),
                cx.events.clone(),
            ));
        }
        let task = GossipTask {
            core: gossip::new_core(env.checked, generation),
            transport: cx.transport,
            events: cx.events,
            metrics: Arc::clone(&env.metrics),
        };
        let (leave, left) = oneshot::channel();
        let local_info = channels.local_info.subscribe();
        let peer_tasks = PeerTasks {
            accepting,
            gossip: Box::pin(gossip::run(task, packets, local_info, left)),
            leave: Some(leave),
            new_readers,
            readers: JoinSet::new(),
        };
        (peer_tasks, channels)
    }

    /// Runs gossip and the readers of new connections. Never returns, but propagates panics.
    pub(crate) async fn run(&mut self) {
        loop {
            tokio::select! {
                Some(reader) = self.new_readers.recv() => {
                    self.readers.spawn(reader);
                }
                () = &mut self.gossip => unreachable!("gossip task exited unexpectedly"),
                () = propagate_panics(&mut self.readers) => {}
            }
        }
    }

    /// Announces this node's departure through gossip, so that its peers need not wait for failure
    /// detection.
    pub(crate) async fn leave(&mut self) {
        if let Some(leave) = self.leave.take() {
            let _ = leave.send(());
            self.gossip.as_mut().await;
        }
    }
}
