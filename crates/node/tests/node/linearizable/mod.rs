//! Linearizable buckets. `docs/design/linearizable.md` has the rules L1 to L14.
//!
//! - `buckets` tests properties, quorums and kinds (L1, L2).
//! - `rounds` tests Paxos itself (L3 to L10), and duelling proposers.
//! - `recovery` tests layout changes, lost state, full disks and dropped buckets (L11, L12).
//! - `time` tests expiry and fencing tokens (L13, L14).
//! - `skew` tests that an owner with a skewed clock steps aside (L13).
//! - `locks` tests leases and queues, and `cut_links` that leases end while a link is cut.
//! - `degraded` tests that a degraded replica loses its ownership.
//! - `costs` counts messages, syncs and rows, and `retransmissions` the bytes of a recovery.
//! - `jepsen` has the known faults of other stores.

mod buckets;
mod costs;
mod cut_links;
mod degraded;
mod jepsen;
mod locks;
mod recovery;
mod retransmissions;
mod rounds;
mod skew;
mod time;

use quorate_node::Caller;
use quorate_protocol::{BucketKind, ReplicaReply, Request, Vote};

use crate::harness::*;

/// Three nodes without exchanges, and the primaries of [`KEY`]. The first one is its owner.
fn empty(kind: BucketKind) -> (Cluster, [usize; 3]) {
    let c = Cluster::of(3).with_bucket(linearizable(kind));
    let primaries = c.primaries(KEY);
    (c, primaries)
}

/// Like [`empty`], with the value `old`. Only rounds and quorum reads move data between the nodes.
fn stocked() -> (Cluster, [usize; 3]) {
    stock(Cluster::of(3))
}

/// Like [`stocked`], with exchanges, so the owner has caught up.
fn caught_up() -> (Cluster, [usize; 3]) {
    stock(Cluster::at_rest_with_spares(3, 0, no_maintenance()))
}

/// Creates a multi-value bucket, stores `old`, and waits until all logs are empty.
fn stock(c: Cluster) -> (Cluster, [usize; 3]) {
    let mut c = c.with_bucket(linearizable(BucketKind::MultiValue));
    let primaries = c.primaries(KEY);
    c.store(primaries[0], put(KEY, "old"));
    (c.warmed_up(), primaries)
}

/// The values that a get of [`KEY`] returns. It may need time, because a ballot may be rejected.
#[track_caller]
fn current(c: &mut Cluster, at: usize) -> Vec<String> {
    c.call_and_wait(at, get(KEY)).values()
}

/// A write that may need time, and must succeed. Returns its fencing token.
#[track_caller]
fn fenced(c: &mut Cluster, at: usize, write: Request) -> u64 {
    c.call_and_wait(at, write).token()
}

/// Whether the time in a fencing token is later than the true time.
fn is_ahead(c: &Cluster, token: u64) -> bool {
    token / 1_000 > c.now_ms()
}

/// The owner and one other acceptor accept a write. So it is chosen, but no node knows that.
#[track_caller]
fn choose_unnoticed(c: &mut Cluster, at: usize, acceptor: usize, write: Request) -> Caller {
    let caller = c.propose(at, write);
    let accept = c.take_accept(acceptor);
    let reply = c.reply_to_proposer(accept);
    assert_eq!(reply, ReplicaReply::Vote(Vote::Accepted));
    caller
}

/// Only the owner accepts a write. It is then disconnected.
#[track_caller]
fn accept_alone(c: &mut Cluster, owner: usize, write: Request) {
    let caller = c.propose(owner, write);
    c.disconnect(owner);
    assert!(c.timeout(caller).may_have_written);
}
