//! Records which requests this node has sent to each peer, and the latest one that it has received
//! from each. If a peer has received a request that this node never sent, this node has gone back
//! in time (rule R20).
//!
//! Counting requests would not do, because a reverted node continues to send on its dead
//! connections, and may catch up with the count. So request ids advance by a step that depends on
//! the time, and two continuations of one snapshot use different ids. Timers can fire at the same
//! times in both, so each received request advances the ids too.

use std::collections::VecDeque;

use quorate_protocol::RequestId;
use quorate_ring::NodeId;

use crate::small_map::SmallMap;
use crate::time::Time;

/// The largest step between two request ids. At a million ids per second, a run has ids for over a
/// century.
const ID_STEP_MAX: u64 = 4_096;
/// Ids that are further apart than this belong to different runs, each of which starts at a random
/// id. It spans about 30 million requests. Commit numbers reveal a revert by more than that.
const RUN_SPAN: u64 = 1 << 36;
/// The maximum number of unanswered requests that are recorded per peer. Older ones count as
/// answered.
const UNANSWERED_MAX: usize = 1 << 16;

/// The source of this node's request ids, and the requests that it has exchanged with each peer.
#[derive(Debug)]
pub(crate) struct RequestLedger {
    last_id: RequestId,
    peers: SmallMap<NodeId, PeerRequests>,
}

#[derive(Debug, Default)]
struct PeerRequests {
    /// The latest request that the peer has answered.
    answered: Option<RequestId>,
    /// The requests after `answered` that were sent to the peer, in ascending order.
    unanswered: VecDeque<RequestId>,
    /// The latest request from the peer.
    received: Option<RequestId>,
}

fn is_same_run(one: RequestId, other: RequestId) -> bool {
    one.0.abs_diff(other.0) < RUN_SPAN
}

impl RequestLedger {
    /// Creates a ledger whose ids follow `start`.
    pub(crate) fn new(start: RequestId) -> Self {
        RequestLedger {
            last_id: start,
            peers: SmallMap::new(),
        }
    }

    /// Returns a new id, which is greater than all earlier ones.
    pub(crate) fn next_id(&mut self, now: Time) -> RequestId {
        self.last_id.0 += 1 + now.0 % ID_STEP_MAX;
        self.last_id
    }

    /// An upper bound of the ids so far. All later ids are greater.
    pub(crate) fn last_id(&self) -> RequestId {
        self.last_id
    }

    /// Records a request that may reach `to`, directly or through a relay.
    pub(crate) fn record_sent(&mut self, to: NodeId, id: RequestId) {
        let peer = self.peers.entry(to).or_default();
        if Some(id) <= peer.answered {
            return;
        }
        // A request that has waited is sent after requests with greater ids.
        if let Err(position) = peer.unanswered.binary_search(&id) {
            peer.unanswered.insert(position, id);
        }
        if peer.unanswered.len() > UNANSWERED_MAX {
            peer.answered = peer.unanswered.pop_front();
        }
    }

    /// Records a reply. Returns whether it answers a later request than all earlier replies from
    /// that peer.
    pub(crate) fn record_reply(&mut self, from: NodeId, id: RequestId) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else {
            return false;
        };
        let Ok(position) = peer.unanswered.binary_search(&id) else {
            return false;
        };
        peer.unanswered.drain(..=position);
        peer.answered = Some(id);
        true
    }

    /// Records a request from another node.
    pub(crate) fn record_received(&mut self, from: NodeId, id: RequestId) {
        self.last_id.0 += 1;
        let peer = self.peers.entry(from).or_default();
        let is_overtaken = peer
            .received
            .is_some_and(|latest| id < latest && is_same_run(id, latest));
        if !is_overtaken {
            peer.received = Some(id);
        }
    }

    /// The latest request from another node.
    pub(crate) fn last_received(&self, from: NodeId) -> Option<RequestId> {
        self.peers.get(&from)?.received
    }

    /// Whether `id`, the latest request that a peer has received from this node, belongs to this
    /// run although this node never sent it to that peer.
    pub(crate) fn was_never_sent(&self, to: NodeId, id: RequestId) -> bool {
        let may_have_been_sent = self.peers.get(&to).is_some_and(|peer| {
            Some(id) <= peer.answered || peer.unanswered.binary_search(&id).is_ok()
        });
        is_same_run(id, self.last_id) && !may_have_been_sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);
    const START: RequestId = RequestId(1 << 50);

    fn send(ledger: &mut RequestLedger, at_us: u64) -> RequestId {
        let id = ledger.next_id(Time(at_us));
        ledger.record_sent(PEER, id);
        id
    }

    #[test]
    fn lost_and_reordered_messages_are_no_revert() {
        let mut ledger = RequestLedger::new(START);
        let delayed = ledger.next_id(Time(5));
        let mut ids: Vec<_> = (0..10).map(|at_us| send(&mut ledger, at_us)).collect();
        ledger.record_sent(PEER, delayed);
        assert!(!ledger.was_never_sent(PEER, delayed));
        assert!(ledger.record_reply(PEER, ids[4]));
        assert!(!ledger.record_reply(PEER, ids[2]));
        ids.extend((0..UNANSWERED_MAX as u64).map(|at_us| send(&mut ledger, at_us)));
        assert_eq!(ledger.peers[&PEER].unanswered.len(), UNANSWERED_MAX);
        assert!(ids.iter().all(|id| !ledger.was_never_sent(PEER, *id)));
    }

    #[test]
    fn revert_is_detected_after_any_number_of_new_requests() {
        for count in [0, 1, 1_000] {
            let mut original = RequestLedger::new(START);
            let mut reverted = RequestLedger::new(START);
            let forgotten = send(&mut original, 1_234);
            for index in 0..count {
                send(&mut reverted, 777 + index);
            }
            assert!(reverted.was_never_sent(PEER, forgotten), "{count} requests");
        }
    }

    #[test]
    fn requests_of_another_run_prove_nothing_and_are_replaced() {
        let mut ledger = RequestLedger::new(START);
        let other_run = RequestId(START.0 + 2 * RUN_SPAN);
        assert!(!ledger.was_never_sent(PEER, other_run));

        for id in [other_run, RequestId(9), RequestId(8)] {
            ledger.record_received(PEER, id);
        }
        assert_eq!(ledger.last_received(PEER), Some(RequestId(9)));
    }
}
