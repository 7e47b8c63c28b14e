#![doc = include_str!("../README.md")]
//!
//! Data lives in [`Bucket`]s, each of one [`Kind`]. A bucket method returns a request builder: set
//! any [options](#request-options), then `.await` it. Buckets for bytes or JSON need no setup by
//! default. Create the others with [`Client::ensure_bucket`], which is idempotent.
//!
//! # A shopping cart
//!
//! Two devices can update a cart at the same time, even on opposite sides of a network partition.
//! [`Set`], [`Counter`] and [`Map`] are CRDTs, so the cluster merges such updates for you:
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! use quorate_client::Kind;
//! use std::collections::{BTreeMap, BTreeSet};
//!
//! let carts = client.ensure_bucket("carts").kind(Kind::Set).await?;
//! let cart = carts.set("ada"); // a handle to the set at key "ada"
//! cart.add_all(["milk", "tea"]).await?;
//! cart.remove("milk").await?;
//! let items: BTreeSet<String> = cart.get().await?;
//!
//! // With quantities, use a map of counters.
//! let baskets = client.ensure_bucket("baskets").kind(Kind::Map).await?;
//! let basket = baskets.map("ada");
//! basket.counter("tea").add(2).await?;
//! basket.counter("milk").delete().await?;
//! let quantities: BTreeMap<String, i64> = basket.get().await?;
//! println!("{}", quantities["tea_counter"]); // stored field names have a type suffix
//! # Ok(())
//! # }
//! ```
//!
//! # A counter
//!
//! An increment returns the new value. If its response is lost, the client retries it, and it still
//! [counts once](IncrementRequest#retries).
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! use quorate_client::{Consistency, Kind};
//!
//! let views = client.ensure_bucket("views").kind(Kind::Counter).await?;
//! let total: i64 = views.counter("home").incr().await?;
//! let possibly_stale: i64 = views.counter("home").get().r(1).await?;
//!
//! // Only a linearizable bucket enforces a bound during node failures and network partitions.
//! let stock = client.ensure_bucket("stock").kind(Kind::Counter);
//! let stock = stock.consistency(Consistency::Linearizable).await?;
//! match stock.counter("tea").add(-2).min(0).await {
//!     Ok(left) => println!("{left} left"),
//!     Err(error) if error.is_condition_failed() => println!("sold out"),
//!     Err(error) => return Err(error),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # A lock
//!
//! Locks need a linearizable bucket. The [`Lock`] guard renews its lease in the background. Stop
//! working if the lease is lost, and pass the fencing token to any resource that the lock protects.
//! [`Lock::fencing_token`] shows how to protect a write with it. [`Bucket::lock`] waits forever by
//! default, and [`Bucket::try_lock`] does not wait.
//!
//! ```no_run
//! # async fn send_invoices(fencing_token: u64) {}
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! use quorate_client::{Consistency, Error};
//! use std::time::Duration;
//!
//! let locks = client.ensure_bucket("locks").consistency(Consistency::Linearizable).await?;
//! match locks.lock("invoices").timeout(Duration::from_secs(10)).await {
//!     Ok(lock) => {
//!         tokio::select! {
//!             () = send_invoices(lock.fencing_token()) => {}
//!             () = lock.lost() => eprintln!("lease lost"),
//!         }
//!         lock.release().await?;
//!     }
//!     Err(Error::Locked { holder, .. }) => println!("still held by {holder}"),
//!     Err(error) => return Err(error),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # JSON values and siblings
//!
//! By default, concurrent puts of a key are all kept, as *siblings*, and reading a single value
//! fails with [`Error::Siblings`]. Supply a merge function: [`Bucket::update_json`] stores the
//! merged value, and [`GetJsonRequest::resolve`] and [`Range::resolve`] only return it.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! use std::collections::BTreeSet;
//!
//! type Badges = BTreeSet<String>;
//!
//! // `siblings` is empty if the key does not exist.
//! fn merge(siblings: Vec<Badges>) -> Badges {
//!     siblings.into_iter().flatten().collect()
//! }
//!
//! let badges = client.bucket("badges");
//! let update = badges.update_json("ada", |siblings| {
//!     let mut earned = merge(siblings);
//!     earned.insert("first-order".to_owned());
//!     earned
//! });
//! update.await?;
//! let earned: Option<Badges> = badges.get_json("ada").resolve(merge).await?;
//! let all: Vec<(String, Badges)> = badges.range().prefix("a").json().resolve(merge).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A union would resurrect concurrently removed items, so use a CRDT if you need removal. CRDT,
//! [last-writer-wins](Kind::Lww) and [linearizable](Consistency) buckets have no siblings.
//!
//! An update closure can also fail. The outer `Result` has the request error, and the inner yours:
//!
//! ```no_run
//! # async fn example(seats: quorate_client::Bucket) -> Result<(), Box<dyn std::error::Error>> {
//! let booking = seats.update_json("12a", |holders: Vec<String>| {
//!     if holders.is_empty() { Ok("ada".to_owned()) } else { Err("seat taken") }
//! });
//! let holder: String = booking.await??;
//! # Ok(())
//! # }
//! ```
//!
//! # Conditional writes
//!
//! [`if_absent`](PutRequest::if_absent), [`if_unchanged`](PutRequest::if_unchanged),
//! [`if_match`](PutRequest::if_match) and [counter bounds](IncrementRequest::min) make a write
//! conditional. If the condition fails, nothing changes and [`Error::is_condition_failed`] is true.
//!
//! Only one of several competing writes succeeds. This needs a majority of the key's primaries in
//! the bucket's home region. A write with an unknown outcome can still take effect beside the
//! winner, unless the bucket is [linearizable](Consistency::Linearizable).
//!
//! # Request options
//!
//! | requests | options |
//! |---|---|
//! | all reads and writes | [`r`](GetRequest::r), [`pr`](GetRequest::pr), [`sloppy`](GetRequest::sloppy), [`timeout`](GetRequest::timeout) |
//! | all writes | [`w`](PutRequest::w), [`pw`](PutRequest::pw), [`dw`](PutRequest::dw), [`return_fencing_token`](PutRequest::return_fencing_token) |
//! | reads by key | [`touch`](GetRequest::touch) |
//! | writes that store a value | [`ttl`](PutRequest::ttl), [`ttl_if_new`](PutRequest::ttl_if_new) |
//! | increments | [`min`](IncrementRequest::min) or [`max`](IncrementRequest::max), [`op_id`](IncrementRequest::op_id) (idempotency key), [`as_retry`](IncrementRequest::as_retry) |
//! | all except scans and `get_all` | [`explain`](GetRequest::explain) |
//!
//! Quorums default to the bucket's settings. The timeout defaults to 5 seconds, which
//! [`Client::with_timeout`] changes. The wait for a lock has [its own](LockRequest::timeout).
//!
//! An option is never ignored. If it is set twice or does not apply, such as `r` on a plain put or
//! an unbounded increment, the request fails with [`Error::InvalidRequest`] before it is sent.
//!
//! # Scans and watches
//!
//! [`Bucket::keys`] and [`Bucket::range`] scan a bucket with automatic pagination, and
//! [`Bucket::watch`] reports changes. All are [`Stream`](futures_core::Stream)s, with inherent
//! `next` and `try_next` methods. [`Bucket::mirror`] keeps a key prefix cached in memory.
//!
//! # Errors
//!
//! [`Error::is_retryable`] reports whether a failure is transient. Before retrying a write, check
//! [`Error::is_outcome_unknown`]: if it is true, the outcome is unknown and a retry may apply the
//! write twice. [`Error`] lists both properties for every variant.
//!
//! An increment is safe to retry for about a minute, if you resend the *same* request:
//!
//! ```no_run
//! # async fn example(views: quorate_client::Bucket) -> quorate_client::Result<()> {
//! let increment = views.counter("home").incr(); // clones share its operation id
//! let total = match increment.clone().await {
//!     Err(error) if error.is_retryable() => increment.as_retry().await?,
//!     result => result?,
//! };
//! # Ok(())
//! # }
//! ```
//!
//! If the retry is rejected, the first attempt may still have been applied.
//!
//! # Concurrency and cancellation
//!
//! Requests implement [`IntoFuture`], and their futures are `Send`. Where a `Future` is required,
//! as in `tokio::spawn` or `join_all`, call `.into_future()` or use an `async` block.
//!
//! Dropping a future cancels the request. A cancelled read has no effect. A cancelled write,
//! `touch` or bucket change has an unknown outcome, but a batch remains atomic. A cancelled lock
//! acquisition may block other clients for one lease.
//!
//! # Routing and retries
//!
//! The client sends each request to a replica of its key, over one multiplexed QUIC connection per
//! node. It tries the next node if the request could not be sent or was rejected for a transient
//! reason. Slow or unavailable nodes are tried last, and get one request per second.
//!
//! **Hedging.** An unusually slow read is also sent to a second node, and the first response wins.
//! At most 10% of reads are hedged, plus a burst of 32.
//!
//! **Retries.** Reads, and increments without a `ttl`, are retried with exponential backoff. Other
//! writes are never resent after an unknown outcome. The retry budget is 20% of requests, plus a
//! burst of 1,000; beyond it, errors are returned immediately.
//!
//! # Regions
//!
//! Requests go to the local region: [`ClientConfig::region`], or the one with the lowest round-trip
//! time. The client fails over to the nearest other region while one of these holds:
//!
//! - No local node accepts a connection.
//! - No local node has responded to a probe for a second.
//! - Local nodes have rejected requests for a second because of missing replicas, full disks or
//!   clock skew. Overload does not trigger a failover.
//!
//! Another region may lack recent writes, so [`ClientConfig::region_failover`] can disable this.
//! Failovers and failbacks are logged through `tracing`.
//!
//! Conditional writes, including [`Bucket::update_json`], are forwarded to the key's write owner,
//! which may be in another region.
//!
//! # Examples and testing
//!
//! The crate's examples are `cart`, `page_views`, `sessions`, `presence` and `feature_flags`. Start
//! `quorate dev`, and run one with `cargo run --example cart`.
//!
//! For tests, `quorate_testing::Cluster::start(3)` starts an in-memory cluster, whose `client`
//! method returns a [`Client`].
//!
//! # Metrics
//!
//! The client reports through the [`metrics`](https://docs.rs/metrics) crate. Install the recorder
//! before connecting.
//!
//! | name | labels | meaning |
//! |---|---|---|
//! | `quorate_client_requests_total` | `request`, `outcome` | Finished requests |
//! | `quorate_client_request_duration_seconds` | `request` | Request latency |
//! | `quorate_client_hedges_total` | | Hedged reads |
//! | `quorate_client_hedges_won_total` | | Hedged reads won by the second node |
//! | `quorate_client_retries_total` | | Retries |
//! | `quorate_client_retries_suppressed_total` | | Retries denied by the retry budget |
//! | `quorate_client_region_failovers_total` | | Failovers from a region that was down |
//! | `quorate_client_region_failbacks_total` | | Failbacks to the client's local region |
//! | `quorate_client_cross_region_retries_total` | | Rejected requests retried in another region |
//!
//! The `outcome` label has these values:
//!
//! - `done`: the request succeeded.
//! - `rejected`: a node did not accept it, and it was not applied.
//! - `unknown`: it failed, but may have been applied.
//! - `failed`: it failed, and was not applied.
//! - `dropped`: the caller cancelled it.
//!
//! # Compatibility
//!
//! Code that uses the documented API compiles with later 0.x versions. The client works with nodes
//! from 0.3.0 on that are up to two minor versions older or newer. After an upgrade, nodes may
//! reject a stored [`Context`] or [`Session`], but never misread it. The content of an
//! [`Explanation`] is unstable. The public types are independent of the wire protocol.

// Module overview:
//
// - `bucket`, `counter` and `handles` are the entry points for requests.
// - `reads`, `writes`, `crdt`, `json`, `listing` and `batch` build the requests, and `options`
//   defines each option once.
// - `routing` selects the node for a request and the next step after each outcome, and `regions`
//   selects the region. Neither performs I/O.
// - `link` keeps one connection per node, `retry` tries the candidate nodes in turn, and `failover`
//   probes regions and restarts requests after a failover. `execute` drives all three, and `client`
//   holds their shared state.
// - `internal` is the API for Quorate's own programs.

mod batch;
mod bucket;
mod bucket_properties;
mod budget;
mod client;
mod client_metrics;
mod config;
mod connect;
mod context;
mod counter;
mod crdt;
mod crdt_serde;
mod dial;
mod dispatch_error;
mod entry;
mod error;
mod execute;
mod explain;
mod failover;
mod fencing;
mod handles;
#[doc(hidden)]
pub mod internal;
mod json;
mod latency;
mod link;
mod listing;
mod liveness;
mod local;
mod lock;
mod op_id;
mod options;
mod prefixes;
mod quorum;
mod reads;
mod regions;
mod rejection;
mod requests;
mod retry;
mod routing;
mod session;
mod stream;
mod ttl;
mod value;
mod value_path;
mod watch;
mod writes;

pub use batch::{BatchOperation, BatchRequest};
pub use bucket::Bucket;
pub use bucket_properties::{BucketDescription, Consistency, EnsureBucketRequest, Kind};
pub use bytes::Bytes;
pub use client::Client;
pub use config::{ClientConfig, ConfigError, Pem};
pub use context::{Context, ParseContextError};
pub use counter::{Counter, IncrementRequest};
pub use crdt::CrdtUpdateRequest;
pub use entry::{CrdtValue, Entry};
pub use error::{Error, Result};
pub use explain::{ExplainOutput, ExplainRequest, Explanation};
pub use fencing::{FencedOutput, FencedRequest};
pub use handles::{Flag, Map, Register, Set};
pub use json::{GetJsonRequest, UpdateJsonRequest, UpdateOutput};
pub use listing::Range;
pub use lock::{Lock, LockRequest};
pub use prefixes::{CountRequest, DeletePrefixRequest};
pub use quorum::{IntoQuorum, Quorum};
pub use reads::{GetAllJsonRequest, GetAllRequest, GetRequest};
pub use rejection::RejectionKind;
pub use session::{ParseSessionError, Session};
pub use ttl::{RemainingTtl, Ttl};
pub use value::{IntoBytes, Object, Sibling, Value};
pub use watch::{Mirror, Watch, WatchEvent};
pub use writes::{DeleteRequest, ExpireRequest, PutRequest};
