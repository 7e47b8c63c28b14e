#![doc = include_str!("../README.md")]
//!
//! The folder `examples` has five small programs, which run against the cluster that `quorate dev`
//! starts. Run one with `cargo run --example cart` in the folder of this crate.
//!
//! | example | what it shows |
//! |---|---|
//! | `cart` | A shopping cart that several devices fill: merges siblings |
//! | `page_views` | Counts page views: every view counts once, even if an answer is lost |
//! | `sessions` | Web sessions that end after half an hour without a request |
//! | `presence` | Who is online: keys that expire, and a listing |
//! | `feature_flags` | Flags in memory, which follow the cluster: a mirror |
//!
//! # Values and siblings
//!
//! Two clients can write the same key at the same time, also while nodes are down. The key then has
//! two values, which are called *siblings*. A [linearizable](Consistency) bucket has none. In
//! other buckets, there are three ways to deal with them:
//!
//! - **No siblings.** In buckets of kind [`Counter`](Kind::Counter), [`Set`](Kind::Set) and
//!   [`Map`](Kind::Map), operations change the values, and all of them take effect. In buckets of
//!   kind [`Lww`](Kind::Lww), the last writer wins.
//! - **Merge when you write.** [`Bucket::update_json`] reads all siblings, and stores one value in
//!   their place.
//! - **Merge when you read.** [`GetJsonRequest::resolve`] merges the siblings without storing the
//!   result.
//!
//! A [`put`](Bucket::put) replaces the values that the key has. To replace only the values that the
//! program has read, pass on their [`context`](PutRequest::context).
//!
//! # Linearizable buckets
//!
//! In a bucket with [`Consistency::Linearizable`], a key has no siblings, and a condition has one
//! winner, also during crashes and network partitions. Requests fail without a majority of the
//! primaries. Each write has a fencing token: [`PutRequest::fenced`] returns it, and all other
//! writes have the same method.
//!
//! # Expiry
//!
//! Every kind of value can have a time to live. [`PutRequest::ttl`] and
//! [`CrdtUpdateRequest::ttl`] set
//! it with a write, [`Bucket::expire`] without one, and [`GetRequest::touch`] with a read. If none
//! of them is used, the property of the [bucket](Bucket::ttl) applies to new values.
//!
//! # Watches
//!
//! [`Bucket::watch`] and [`Bucket::watch_prefix`] report the present values and then each change.
//! [`Bucket::mirror`] keeps the keys of a prefix in memory, and answers without a request.
//!
//! # Locks
//!
//! [`Bucket::lock`] acquires a lock in a linearizable bucket. The [`Lock`] renews its lease, has a
//! fencing token, and signals when the lease is lost.
//!
//! # Errors
//!
//! Every failed request returns an [`Error`]. [`Error::is_retryable`] says whether to try again,
//! and [`Error::may_have_happened`] whether a write may have taken effect. The table in [`Error`]
//! lists both for every error.
//!
//! An option has its effect, or the request fails with [`Error::InvalidRequest`] before it is sent.
//! So a request takes each option once, and has one condition, one bound and one time to live.
//!
//! # Cancellation and concurrency
//!
//! A program can send any number of requests at the same time, from any thread. It can also drop
//! the future of a request, for example by a timeout of its own:
//!
//! | method | requests at once | after the future was dropped |
//! |---|---|---|
//! | `get`, `get_json`, `get_crdt`, `get_entry`, and `get` of all handles | 1, and another one if the first node is slow | nothing remains |
//! | `keys`, `range` | 1 | nothing remains |
//! | `put`, `put_json`, `delete` | 1 | the write may happen or not |
//! | `add`, `incr`, `decr`, `remove`, `update`, `set` and `delete` of the handles | 1 | the operation may happen or not |
//! | `expire`, `persist`, and reads with `touch` | 1 | the expiry may change or not |
//! | `batch` | 1 | either all writes may happen or none |
//! | `update_json` | 1 | the last result of the closure may be stored or not |
//! | `lock` | 1 | the lock may stay taken for one lease |
//! | `get_all` | 64 | nothing remains |
//! | `ensure` and `drop` of a bucket | 1 | the change may happen or not |
//! | `connect`, `from_env` | one for each endpoint | nothing remains |
//!
//! `update_json` can call its closure several times. The result of the closure must therefore
//! depend only on its argument.
//!
//! # Slow and failing nodes
//!
//! The client asks any node for the layout. From then on it sends every request to a replica of its
//! key, over one multiplexed QUIC connection per node. It tries the next node if a request could
//! not be sent, or if a node refused it for a temporary reason. It does not resend a write whose
//! connection broke after the write was sent, because the write may have happened.
//!
//! **Hedging.** If a read takes longer than its node usually needs, the client also sends it to
//! another node and takes the first answer. It does so for at most 10% of the reads, plus a burst
//! of 32.
//!
//! **Unresponsive nodes.** The client asks a node last if its answer is overdue, or if it says that
//! it cannot serve any request now. The node still gets one request a second.
//!
//! **Retries.** The client resends reads, and increments without a `ttl` (they count once),
//! after a failure. Where the cluster may need time to recover, it waits first and doubles the
//! pause each time. It resends at most 20% of the requests, plus a burst of 1,000. Beyond that it
//! returns the error at once, because retries do not help when so much fails.
//!
//! # Regions
//!
//! Requests go to the client's local region: [`ClientConfig::region`], or the region with the
//! shortest round trip. The client moves to the nearest other region only while its own is down:
//!
//! - None of its nodes accepts a connection.
//! - None of its nodes has answered a probe for a second.
//! - Its nodes have refused requests for a second, because they lack replicas, have full disks or
//!   have clock skew. Overload is no reason.
//!
//! Another region may lack the latest writes. [`ClientConfig::region_failover`] forbids the move.
//! The client logs each move and each return through the crate `tracing`.
//!
//! The nodes send the conditional writes of a key to one of its replicas, which may be in another
//! region. This includes [`Bucket::update_json`].
//!
//! # Tests
//!
//! The crate `quorate-testing` starts a cluster inside a test, without sockets or files. Its
//! `Cluster::client` returns a [`Client`].
//!
//! # Metrics
//!
//! The client reports these metrics through the crate [`metrics`](https://docs.rs/metrics). The
//! program has to install its recorder before it connects.
//!
//! | name | labels | meaning |
//! |---|---|---|
//! | `quorate_client_requests_total` | `request`, `outcome` | Finished requests |
//! | `quorate_client_request_duration_seconds` | `request` | Their duration |
//! | `quorate_client_hedges_total` | | Reads that were also sent to another node |
//! | `quorate_client_hedges_won_total` | | Of these, reads that the other node answered first |
//! | `quorate_client_retries_total` | | Retries |
//! | `quorate_client_retries_suppressed_total` | | Retries not made, at the limit |
//! | `quorate_client_region_failovers_total` | | Failovers from a region that was down |
//! | `quorate_client_region_failbacks_total` | | Failbacks to the client's local region |
//! | `quorate_client_cross_region_retries_total` | | Refused requests sent to another region |
//!
//! The outcome of a request is one of these:
//!
//! - `done`: it succeeded.
//! - `refused`: a node refused it, and nothing was changed.
//! - `unknown`: it failed, and may have happened.
//! - `failed`: it failed, and nothing was changed.
//! - `dropped`: the program dropped the request before it ended.
//!
//! # Later versions
//!
//! A program that uses this crate also compiles with later 0.x versions, and older versions of the
//! client work with newer clusters. The types here belong to this crate and not to the protocol, so
//! that either can get new fields and variants without a change of the other.

// `routing` decides which node gets a request and what follows from an outcome. `regions` decides
// which region gets it. Both do no I/O. `failover` probes the regions, and follows a move.
// `link` keeps one connection per node, `retry` sends a request to one node after the other, and
// `execute` drives them. `client` has their shared state. `reads`, `writes`, `crdt`, `json`,
// `listing` and `batch` build the requests, for which `bucket`, `counter` and `handles` are the
// entry points. `internal` has what only Quorate's own programs use.

mod batch;
mod bucket;
mod bucket_properties;
mod budget;
mod client;
mod client_metrics;
mod config;
mod connect;
mod counter;
mod crdt;
mod dial;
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
mod quorum;
mod reads;
mod refusal;
mod regions;
mod requests;
mod retry;
mod routing;
mod session;
mod ttl;
mod unsent;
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
pub use counter::{Counter, Increment};
pub use crdt::{CrdtUpdate, CrdtUpdateRequest};
pub use entry::{CrdtValue, Entry};
pub use error::Error;
pub use explain::{ExplainOutput, ExplainRequest, Explanation};
pub use fencing::{FencedOutput, FencedRequest};
pub use handles::{Flag, Map, Register, Set};
pub use json::{GetJsonRequest, UpdateJsonRequest, UpdateOutput};
pub use listing::{Keys, Range};
pub use lock::{Lock, LockRequest};
pub use quorum::{IntoQuorum, Quorum};
pub use reads::{GetCrdtRequest, GetRequest};
pub use refusal::Refusal;
pub use session::{ParseSessionError, Session};
pub use ttl::Ttl;
pub use value::{Object, Sibling, Value};
pub use watch::{Mirror, Watch, WatchEvent};
pub use writes::{DeleteRequest, ExpireRequest, PutRequest};
