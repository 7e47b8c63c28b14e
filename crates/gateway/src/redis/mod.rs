//! The Redis frontend.
//!
//! A number of `SELECT` stands for a bucket of kind `redis`. `quorate_redis` has the table of
//! commands. A command on a key travels to the node that coordinates the key, which runs it and
//! returns the reply.
//!
//! - `inbox` reads commands, and `connection` decides what to do with each of them. `session`,
//!   `multi` and `watch` have what a connection remembers.
//! - `pipeline` sorts the commands that a client has sent together by the hash tags of their keys.
//!   Different hash tags are handled at the same time.
//! - `commands` makes the plain commands of a hash tag one request, and `store` sends requests.
//! - A `transaction`, such as a script, runs on a `read_set`, and writes with a condition. `batch`
//!   runs the transactions of a hash tag together, and `scripts` knows the texts of scripts.
//! - `across_hash_tags`, `databases` and `scan` have the commands that need more than one hash tag.
//! - `channels` passes messages to each `subscriber`, and `subscriptions` says which ones it wants.
//!   `tenants` keeps them apart by credential, and `keyspace` reads the channels of keys.
//! - `budget` counts memory and time, and `stats` counts for operators.
//!
//! | term | meaning |
//! |---|---|
//! | step | What one command does to one key, or to the keys of a hash tag. It has one reply. |
//! | task | A step, with the place of its reply in the pipeline. |
//! | unit | The steps of one command or transaction on one hash tag. They are stored together. |
//! | part | A step of a plain unit, which the first replica runs. |
//! | optimistic transaction | A unit that the frontend runs on a read set. |
//!
//! *Invariant:* a command that is not in the table is refused, and changes nothing.
//!
//! *Invariant:* the frontend takes memory before a client makes it keep something, and lets other
//! tasks run after each slice of work.

mod across_hash_tags;
mod batch;
mod budget;
mod channels;
mod commands;
mod connection;
mod databases;
mod errors;
mod inbox;
mod info_text;
mod keyspace;
mod multi;
mod pipeline;
mod read_set;
mod scan;
mod scripts;
mod session;
mod stats;
mod store;
mod subscriber;
mod subscriptions;
mod tenants;
mod transaction;
mod watch;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use quorate_redis::Reply;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use crate::shared::access::{AccessRules, RestrictedBackend};
use crate::shared::backend::Backend;
use crate::shared::connections::{DRAIN_TIME_MAX, HANDSHAKE_MAX, OpenConnection, accept};
use crate::shared::limits::Limits;
use crate::shared::listener::Listener;
use crate::shared::min_rate::MinRateStream;
use crate::shared::notify::cluster_of;
use crate::shared::quotas::Quotas;
use crate::shared::shares::{Client, Shares};
use crate::shared::tls::Tls;
use channels::Channels;
use connection::Connection;
use databases::Databases;
use scan::Scans;
use scripts::Scripts;
pub use stats::{CommandCount, Outcome, RedisStats};

/// How long a connection may be silent before the system checks whether the client still exists.
/// Clients keep idle connections open, so they are not closed.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(300);

/// The reply to a connection beyond the limit.
const TOO_MANY: &str = "-ERR max number of clients reached\r\n";

/// How many requests of a frontend the store handles at the same time. With more, it would refuse
/// some.
const REQUESTS_MAX: usize = 1_024;

/// What all connections of a frontend share.
struct Frontend {
    backend: Arc<dyn Backend>,
    restricted: RestrictedBackend,
    rules: AccessRules,
    limits: Limits,
    quotas: Arc<Quotas>,
    /// A permit for each request that the store handles. Clients wait if none is free.
    permits: Arc<Semaphore>,
    /// The memory for unfinished commands.
    received: Arc<Shares>,
    /// The memory for replies.
    replies: Arc<Shares>,
    channels: Channels,
    databases: Databases,
    scans: Scans,
    scripts: Scripts,
    stats: Arc<RedisStats>,
    tcp_port: u16,
    next_client: AtomicI64,
}

impl Frontend {
    /// Counts a command that has got this reply. Logs the first refusal of each kind.
    fn count(&self, name: &'static str, reply: &Reply) {
        let outcome = reply.error().map_or(Outcome::Ok, errors::outcome_of);
        self.stats.count(name, outcome);
        if let Some(error) = reply.error().filter(|_| outcome.is_refusal()) {
            self.stats.log_first_refusal(name, outcome, error);
        }
    }
}

/// Serves Redis clients until `shutdown` completes, and then waits for their current commands.
///
/// The other parameters are those of [`serve`](crate::serve) and [`router`](crate::router). It
/// needs a tokio runtime with I/O and timer enabled.
pub async fn serve_redis<F>(
    listener: impl Into<Listener>,
    tls: Option<Arc<Tls>>,
    backend: Arc<dyn Backend>,
    limits: Limits,
    rules: AccessRules,
    stats: Arc<RedisStats>,
    shutdown: F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = listener.into();
    let frontend = Arc::new(Frontend {
        restricted: RestrictedBackend::new(Arc::clone(&backend), limits.requests()),
        channels: Channels::new(cluster_of(&backend), &limits),
        backend,
        rules,
        quotas: Quotas::new(&limits),
        permits: Arc::new(Semaphore::new(
            REQUESTS_MAX.min(limits.requests_max / 2).max(1),
        )),
        received: limits.bodies(),
        replies: limits.responses(),
        limits,
        databases: Databases::default(),
        scans: Scans::default(),
        scripts: Scripts::new(quorate_script::Settings::default()),
        stats,
        tcp_port: listener.local_addr().map_or(0, |address| address.port()),
        next_client: AtomicI64::new(1),
    });
    let (closes, closing) = tokio::sync::watch::channel(false);
    let connect = |stream, client, place| {
        let (frontend, tls, closing) = (Arc::clone(&frontend), tls.clone(), closing.clone());
        tokio::spawn(serve_one(frontend, stream, tls, client, place, closing));
    };
    let too_many = tls.is_none().then_some(TOO_MANY);
    accept(
        listener,
        &frontend.limits,
        frontend.stats.connections(),
        too_many,
        shutdown,
        connect,
    )
    .await;
    drop(closing);
    closes.send_replace(true);
    // Each connection has a receiver.
    if tokio::time::timeout(DRAIN_TIME_MAX, closes.closed())
        .await
        .is_err()
    {
        tracing::warn!("commands were still under way {DRAIN_TIME_MAX:?} after the shutdown began");
    }
}

async fn serve_one(
    frontend: Arc<Frontend>,
    stream: TcpStream,
    tls: Option<Arc<Tls>>,
    client: Client,
    _place: OpenConnection,
    closing: tokio::sync::watch::Receiver<bool>,
) {
    let Ok(address) = stream.peer_addr() else {
        // The client has reset the connection.
        return;
    };
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_AFTER);
    if let Err(error) = SockRef::from(&stream).set_tcp_keepalive(&keepalive) {
        tracing::debug!(%error, "TCP keep-alive could not be set");
    }
    let limits = &frontend.limits;
    let stream = MinRateStream::new(stream, limits.rate_window, limits.bytes_per_second_min);
    let connection = Connection::new(frontend, client, address);
    let served = match tls {
        None => connection.serve(stream, closing).await,
        Some(tls) => match tokio::time::timeout(HANDSHAKE_MAX, tls.accept(stream)).await {
            Ok(Ok(stream)) => connection.serve(stream, closing).await,
            Ok(Err(error)) => Err(error),
            Err(_) => return,
        },
    };
    if let Err(error) = served {
        tracing::trace!(%error, "a connection of a Redis client failed");
    }
}
