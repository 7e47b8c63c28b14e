//! Verifies the address of each node that connects, by dialling that address and asking whether
//! the connection is its own. [`AddressMessage`] has the messages, and [`AddressBook`] the rules.
//!
//! The source address of a connection would not do. NAT changes it, and may give a copy the same
//! one as its original.
//!
//! *Invariant:* the driver and gossip see a connection between nodes only once it is accepted.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_access::audit::bounded;
use quorate_protocol::{AddressClaim, AddressMessage};
use quorate_ring::NodeId;
use quorate_storage::FeatureLevel;
use quorate_transport::{Connection, DiscoveryError, Endpoint, Identity};
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::address_book::{AddressBook, Requirement};
use super::own_address::OwnAddress;

/// The interval between keep-alives while a message is awaited.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// An exchange fails if the peer acknowledges no keep-alive for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The time limit for a message from a live peer, which may have to resolve and dial a name first.
const MESSAGE_TIME_MAX: Duration = Duration::from_secs(30);
/// For this long after the start, clients wait for the outcome of the first dials. A dial to a
/// dead peer in another region fails after two seconds.
const FIRST_DIALS_TIME_MAX: Duration = Duration::from_secs(3);

/// The tokens of the open connections that this process has dialled.
type Tokens = Arc<Mutex<HashSet<u64>>>;

fn lock(tokens: &Tokens) -> MutexGuard<'_, HashSet<u64>> {
    tokens.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A token that this process confirms until the value is dropped.
pub(crate) struct Token {
    value: u64,
    all: Tokens,
}

impl Drop for Token {
    fn drop(&mut self) {
        lock(&self.all).remove(&self.value);
    }
}

/// An outbound connection that the peer has accepted.
pub(crate) struct AcceptedDial {
    pub(crate) connection: Connection,
    /// The frames that arrived together with the acceptance.
    pub(crate) frames: Vec<Bytes>,
    /// Must live as long as the connection, because the peer may verify it again.
    pub(crate) token: Token,
}

/// Why a peer did not accept an outbound connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Connection(String),
}

/// Why an inbound connection is refused. The peer receives the message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "duplicate node identity: another process runs as this node at its address {0}; stop \
         this copy, or see `quorate cluster move --help`"
    )]
    Duplicate(String),
    #[error(
        "node not found at its address {address}: {reason}; if it has moved, run `quorate \
         cluster move`"
    )]
    NotFound { address: String, reason: String },
    #[error("unsupported feature level: cluster is at level 2 or higher; upgrade this node")]
    OldVersion,
}

/// Both sides of the dial-back. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Dialback {
    endpoint: Endpoint,
    book: watch::Receiver<AddressBook>,
    tokens: Tokens,
    own_address: Arc<watch::Sender<OwnAddress>>,
    started: Instant,
}

impl Dialback {
    pub(crate) fn new(endpoint: Endpoint, book: watch::Receiver<AddressBook>) -> Dialback {
        Dialback {
            endpoint,
            book,
            tokens: Tokens::default(),
            own_address: Arc::new(watch::Sender::new(OwnAddress::Unknown(BTreeSet::new()))),
            started: Instant::now(),
        }
    }

    /// The current addresses. Do not hold the result across an `await`.
    pub(crate) fn book(&self) -> watch::Ref<'_, AddressBook> {
        self.book.borrow()
    }

    /// Dials a node at this address, or at that of another member with which it has swapped.
    pub(crate) async fn find(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<Connection, DiscoveryError> {
        let address_of = |other| self.book().address_of(NodeId(other)).map(str::to_owned);
        self.endpoint.find(node.0, address, address_of).await
    }

    fn new_token(&self) -> Token {
        // A copy that includes the memory of this process would repeat the thread's generator.
        let value = SysRng.try_next_u64().unwrap_or_else(|_| rand::random());
        lock(&self.tokens).insert(value);
        Token {
            value,
            all: Arc::clone(&self.tokens),
        }
    }

    /// Waits until the peer has accepted a connection that this node has dialled.
    pub(crate) async fn claim(
        &self,
        mut connection: Connection,
    ) -> Result<AcceptedDial, ClaimError> {
        let token = self.new_token();
        let mut frames = Vec::new();
        if supports_dialback(&connection) {
            let claim = AddressMessage::Claim(self.book().claim(token.value));
            send(&connection, &claim);
            let received = receive(&mut connection).await;
            match received.map_err(ClaimError::Connection)? {
                (AddressMessage::Accepted, rest) => frames = rest,
                (AddressMessage::Refused(reason), _) => {
                    return Err(ClaimError::Refused(bounded(reason)));
                }
                _ => return Err(ClaimError::Connection(UNEXPECTED.to_owned())),
            }
        }
        Ok(AcceptedDial {
            connection,
            frames,
            token,
        })
    }

    /// Reads how a node opens an inbound connection. Returns the check that the connection must
    /// pass, or `None` if there is nothing more to do with it.
    pub(crate) async fn read_opening(&self, connection: &mut Connection) -> Option<PeerCheck> {
        let Identity::Node(node) = *connection.peer() else {
            return None;
        };
        let mut claim = None;
        if supports_dialback(connection) {
            match receive(connection).await.ok()?.0 {
                AddressMessage::Claim(received) => claim = Some(received),
                AddressMessage::Verify(token) => {
                    let is_own = lock(&self.tokens).contains(&token);
                    send(connection, &AddressMessage::Verified(is_own));
                    connection.sender().finish(SILENCE_MAX).await;
                    return None;
                }
                _ => {
                    connection.close(UNEXPECTED);
                    return None;
                }
            }
        }
        Some(PeerCheck {
            dialback: self.clone(),
            node: NodeId(node),
            claim,
            verified_at: None,
        })
    }

    /// Checks that the process at a node's address confirms this token.
    async fn verify(&self, node: NodeId, address: &str, token: u64) -> Result<(), Refusal> {
        let not_found = |reason: String| Refusal::NotFound {
            address: address.to_owned(),
            reason,
        };
        let found = self.find(node, address).await;
        let mut connection = found.map_err(|error| not_found(error.to_string()))?;
        if !supports_dialback(&connection) {
            return Err(Refusal::Duplicate(address.to_owned()));
        }
        send(&connection, &AddressMessage::Verify(token));
        match receive(&mut connection).await.map_err(not_found)?.0 {
            AddressMessage::Verified(true) => Ok(()),
            AddressMessage::Verified(false) => Err(Refusal::Duplicate(address.to_owned())),
            _ => Err(not_found(UNEXPECTED.to_owned())),
        }
    }

    /// Dials this node's own address, if no other machine can verify it. Only a response from
    /// another process counts against this one, because NAT may hide a host's address from itself.
    pub(crate) async fn verify_self(self, node: NodeId) {
        let book = self.book().clone();
        if !book.is_enforced() || !book.remote_members().is_empty() {
            return;
        }
        let token = self.new_token();
        match self.verify(node, book.own_address(), token.value).await {
            Err(refusal @ Refusal::Duplicate(_)) => {
                tracing::warn!("{refusal}");
                self.own_address
                    .send_modify(|own| own.on_refused(node, &refusal.to_string()));
            }
            _ => self.confirm_own_address(),
        }
    }

    /// Records that this process runs at its node's address.
    pub(crate) fn confirm_own_address(&self) {
        self.own_address.send_replace(OwnAddress::Confirmed);
    }

    /// Records the outcome of a dial. Nodes of this machine do not count, because they are copied
    /// together with this one.
    pub(crate) fn record_dial(&self, peer: NodeId, error: Option<&ClaimError>) {
        if !self.book().remote_members().contains(&peer) {
            return;
        }
        self.own_address.send_modify(|own| match error {
            None => own.on_accepted(peer),
            Some(ClaimError::Refused(reason)) => own.on_refused(peer, reason),
            Some(ClaimError::Connection(_)) => own.on_unreachable(peer),
        });
    }

    /// Why this process is not regarded as its node, if it is not.
    pub(crate) fn own_refusal(&self) -> Option<String> {
        match &*self.own_address.borrow() {
            OwnAddress::Refused(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// Waits until [`Dialback::own_refusal`] reflects the first dials after the start.
    pub(crate) async fn wait_for_first_dials(&self) {
        let mut own_address = self.own_address.subscribe();
        let decided = own_address.wait_for(|own| {
            let book = self.book();
            !book.is_enforced() || !own.is_pending(book.remote_members())
        });
        let _ = timeout_at(self.started + FIRST_DIALS_TIME_MAX, decided).await;
    }

    /// Waits until this process is known to run at its node's address, if it must.
    pub(crate) async fn wait_for_confirmation(&self) {
        if self.book().is_enforced() {
            let mut own_address = self.own_address.subscribe();
            let confirmed = own_address.wait_for(OwnAddress::is_confirmed);
            let _ = confirmed.await;
        }
    }
}

/// The verification of one inbound connection from a node.
pub(crate) struct PeerCheck {
    dialback: Dialback,
    node: NodeId,
    claim: Option<AddressClaim>,
    /// The address at which the connection was last confirmed.
    verified_at: Option<String>,
}

impl PeerCheck {
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// Verifies a new connection, and sends the result to the peer.
    pub(crate) async fn admit(&mut self, connection: &Connection) -> Result<(), Refusal> {
        let result = self.verify().await;
        match (&result, &self.claim) {
            (Ok(()), Some(_)) => send(connection, &AddressMessage::Accepted),
            (Ok(()), None) => {}
            (Err(refusal), Some(_)) => {
                send(connection, &AddressMessage::Refused(refusal.to_string()));
                connection.sender().finish(SILENCE_MAX).await;
            }
            (Err(refusal), None) => connection.close(&refusal.to_string()),
        }
        result
    }

    /// Verifies the connection again whenever its node moves or the feature level rises. Returns
    /// once that fails.
    pub(crate) async fn wait_for_refusal(&mut self) -> Refusal {
        while self.dialback.book.changed().await.is_ok() {
            if let Err(refusal) = self.verify().await {
                return refusal;
            }
        }
        // The driver has ended, and this task will be aborted.
        std::future::pending().await
    }

    async fn verify(&mut self) -> Result<(), Refusal> {
        let requirement = self
            .dialback
            .book
            .borrow_and_update()
            .requirement(self.node, self.claim.as_ref());
        match requirement {
            Requirement::None => Ok(()),
            Requirement::NewerVersion => Err(Refusal::OldVersion),
            Requirement::Confirmation { address, token } => {
                if self.verified_at.as_ref() != Some(&address) {
                    self.dialback.verify(self.node, &address, token).await?;
                    self.verified_at = Some(address);
                }
                Ok(())
            }
        }
    }
}

const UNEXPECTED: &str = "unexpected message during address verification";

fn supports_dialback(connection: &Connection) -> bool {
    connection.sender().feature_level() >= Some(FeatureLevel::SECOND.number)
}

fn send(connection: &Connection, message: &AddressMessage) {
    // Ignore the error, because the next read reports a closed connection.
    let _ = connection.send(message.encode());
}

/// Returns the next message, and the frames that arrived after it. This function detects a dead
/// peer itself, because the driver's failure detector does not know the connection yet.
async fn receive(connection: &mut Connection) -> Result<(AddressMessage, Vec<Bytes>), String> {
    let sender = connection.sender();
    let began = Instant::now();
    let mut packets = sender.received_packets();
    let mut last_seen = began;
    let mut frames = loop {
        match timeout(PING_INTERVAL, connection.recv()).await {
            Ok(Some(frames)) => break frames,
            Ok(None) => return Err("connection closed during address verification".to_owned()),
            Err(_) => sender.ping(),
        }
        if sender.received_packets() > packets {
            packets = sender.received_packets();
            last_seen = Instant::now();
        }
        if last_seen.elapsed() > SILENCE_MAX || began.elapsed() > MESSAGE_TIME_MAX {
            return Err("address verification timed out".to_owned());
        }
    };
    match AddressMessage::decode(&frames.remove(0)) {
        Some(Ok(message)) => Ok((message, frames)),
        Some(Err(error)) => Err(error.to_string()),
        None => Err(UNEXPECTED.to_owned()),
    }
}
