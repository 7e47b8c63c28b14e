//! Checks the handover of write ownership among three replicas, without failures or timeouts. It
//! follows `state.rs` and `grant.rs` in `crates/node/src/coordinator/ownership`.
//!
//! - There is no deadlock: if no step is possible, all writes have ended.
//! - There is no livelock: each replica sends a bounded number of requests.
//! - All tokens of a write stay valid while it is in flight.
//!
//! A holder may ask again while its permission is being recalled. If its claim is better than that
//! of the recall, the grantor cancels the recall, repeats the grant, and starts a recall with a new
//! id. Continuing the recall for the holder's own claim would end in a deadlock or a livelock.

use stateright::{Model, Property};

const NODES: usize = 3;

/// More requests than this to one peer count as a livelock.
const REQUESTS_MAX: u8 = 16;

fn others(me: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| *node != me)
}

/// A rule that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A replica revokes its permission instead of recalling it.
    NoRecall,
    /// A holder returns a permission while its writes are in flight.
    ReturnsWhileWriting,
    /// A recall carries no claim, so a holder that has waiting writes defers it.
    RecallWithoutClaim,
    /// If the holder asks again with the best claim, the recall continues for that claim.
    RecallsForHolder,
    /// Like [`Defect::RecallsForHolder`], but the holder meets a recall with its own claim.
    ReturnsForOwnClaim,
    /// The holder gets the permission again with any claim, while the recall continues.
    GrantsDuringRecall,
    /// A holder that returns a permission still accepts the reply to its earlier request.
    RecallKeepsRequest,
    /// Claims with equal tickets are not ordered by their node ids.
    NoTieBreak,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The number of writes that arrive at each replica.
    pub writes: [u8; NODES],
    /// The rule that is left out.
    pub without: Option<Defect>,
}

/// The lowest claim wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    ticket: u8,
    claimant: u8,
}

/// What a replica asks of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Demand {
    Recall,
    Permission,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Request {
    demand: Demand,
    id: u8,
    claim: Claim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Payload {
    Request(Request),
    Granted { id: u8, token: u8 },
    Returned { id: u8 },
}

/// A message in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Message {
    from: u8,
    to: u8,
    payload: Payload,
}

impl Message {
    /// Messages in the same stream stay in order. Requests and replies use different connections.
    fn stream(&self) -> (u8, u8, bool) {
        let is_request = matches!(self.payload, Payload::Request(_));
        (self.from, self.to, is_request)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PendingDemand {
    request: Request,
    has_waited_one_round: bool,
}

/// A replica's state for one other replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Peer {
    /// The token of the peer's permission.
    permission: Option<u8>,
    is_requested: bool,
    last_request_id: u8,
    last_recall_id: u8,
    /// The latest token that this node has issued to the peer.
    last_token: u8,
    /// The peer's unanswered demands, indexed by [`Demand`].
    demands: [Option<PendingDemand>; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    arrived_writes: u8,
    has_waiting: bool,
    has_running: bool,
    ticket: Option<u8>,
    ticket_max: u8,
    /// The holder of this node's permission.
    holder: Option<u8>,
    /// The claim of the outstanding recall.
    recall: Option<Claim>,
    peers: [Peer; NODES],
}

impl Node {
    fn claim(&mut self, me: usize) -> Claim {
        Claim {
            ticket: *self.ticket.get_or_insert(self.ticket_max + 1),
            claimant: me as u8,
        }
    }

    fn is_held_by(&self, node: usize, token: u8) -> bool {
        self.holder == Some(node as u8) && self.peers[node].last_token == token
    }

    fn revoke(&mut self) {
        self.holder = None;
        self.recall = None;
    }

    fn demands(&mut self) -> impl Iterator<Item = &mut PendingDemand> {
        self.peers
            .iter_mut()
            .flat_map(|peer| peer.demands.iter_mut().flatten())
    }
}

/// The state of all replicas and messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct World {
    nodes: [Node; NODES],
    /// Sorted by stream, and then by age.
    messages: Vec<Message>,
}

impl World {
    fn send(&mut self, from: usize, to: usize, payload: Payload) {
        self.messages.push(Message {
            from: from as u8,
            to: to as u8,
            payload,
        });
        self.messages.sort_by_key(Message::stream);
    }

    fn receive(&mut self, message: Message) {
        let from = usize::from(message.from);
        let node = &mut self.nodes[usize::from(message.to)];
        let peer = &mut node.peers[from];
        match message.payload {
            Payload::Request(request) => {
                node.ticket_max = node.ticket_max.max(request.claim.ticket);
                let pending = &mut peer.demands[request.demand as usize];
                *pending = Some(PendingDemand {
                    request,
                    has_waited_one_round: pending.is_some_and(|it| it.has_waited_one_round),
                });
            }
            Payload::Granted { id, token } => {
                if peer.is_requested && peer.last_request_id == id {
                    peer.is_requested = false;
                    peer.permission = Some(token);
                    // The peer has given up this node's permission in order to grant its own.
                    if node.holder == Some(message.from) {
                        node.revoke();
                    }
                }
            }
            Payload::Returned { id } => {
                let is_latest = peer.last_recall_id == id;
                if is_latest && node.recall.is_some() && node.holder == Some(message.from) {
                    node.revoke();
                }
            }
        }
    }

    /// Requests the missing permissions, and starts the waiting writes once none is missing.
    fn acquire(&mut self, me: usize) {
        for other in others(me) {
            let node = &mut self.nodes[me];
            let peer = &mut node.peers[other];
            if peer.permission.is_none() && !peer.is_requested {
                peer.is_requested = true;
                peer.last_request_id += 1;
                let request = Request {
                    demand: Demand::Permission,
                    id: peer.last_request_id,
                    claim: node.claim(me),
                };
                self.send(me, other, Payload::Request(request));
            }
        }
        let node = &mut self.nodes[me];
        if others(me).any(|other| node.peers[other].permission.is_none())
            || node.demands().any(|pending| pending.has_waited_one_round)
        {
            return;
        }
        for pending in node.demands() {
            pending.has_waited_one_round = true;
        }
        node.revoke();
        node.ticket_max = node.ticket_max.max(node.ticket.take().unwrap_or(0));
        node.has_waiting = false;
        node.has_running = true;
    }

    fn is_deadlocked(&self) -> bool {
        self.messages.is_empty()
            && self.nodes.iter().any(|node| node.has_waiting)
            && !self.nodes.iter().any(|node| node.has_running)
    }

    fn is_livelocked(&self) -> bool {
        let mut peers = self.nodes.iter().flat_map(|node| &node.peers);
        peers.any(|peer| peer.last_request_id.max(peer.last_recall_id) > REQUESTS_MAX)
    }

    fn has_invalid_token(&self, me: usize) -> bool {
        let node = &self.nodes[me];
        node.has_running
            && !others(me).all(|other| {
                let permission = node.peers[other].permission;
                permission.is_some_and(|token| self.nodes[other].is_held_by(me, token))
            })
    }
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A write arrives at this replica.
    Write(usize),
    /// The writes in flight at this replica end.
    Finish(usize),
    /// A message arrives.
    Deliver(Message),
}

impl Bounds {
    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    /// Whether a node meets a demand now. `own` is the claim of its waiting writes.
    fn is_due(&self, node: &Node, own: Option<Claim>, pending: &PendingDemand) -> bool {
        let is_recall = pending.request.demand == Demand::Recall;
        if node.has_running {
            return is_recall && self.has(Defect::ReturnsWhileWriting);
        }
        let claim = pending.request.claim;
        match own {
            None => true,
            Some(_) if pending.has_waited_one_round => true,
            Some(_) if is_recall && self.has(Defect::RecallWithoutClaim) => false,
            Some(own) if claim == own => self.has(Defect::ReturnsForOwnClaim),
            Some(own) if self.has(Defect::NoTieBreak) => claim.ticket < own.ticket,
            Some(own) => claim < own,
        }
    }

    fn meet_demands(&self, world: &mut World, me: usize) {
        let node = &mut world.nodes[me];
        let own = node.has_waiting.then(|| node.claim(me));
        let mut due = Vec::new();
        for other in others(me) {
            for pending in node.peers[other].demands.iter().flatten() {
                if self.is_due(node, own, pending) {
                    due.push((other, pending.request));
                }
            }
        }
        due.sort_by_key(|(_, request)| request.claim);
        for (other, Request { demand, id, claim }) in due {
            if demand == Demand::Permission && !self.try_reclaim(world, me, claim) {
                continue;
            }
            let node = &mut world.nodes[me];
            let peer = &mut node.peers[other];
            let reply = match demand {
                Demand::Recall => Payload::Returned { id },
                Demand::Permission => {
                    if node.holder.is_none() {
                        node.holder = Some(other as u8);
                        peer.last_token += 1;
                    }
                    let token = peer.last_token;
                    Payload::Granted { id, token }
                }
            };
            peer.demands[demand as usize] = None;
            peer.permission = None;
            peer.is_requested &= demand == Demand::Recall && self.has(Defect::RecallKeepsRequest);
            world.send(me, other, reply);
        }
    }

    /// Returns whether a node's permission is available for a claim. Otherwise recalls it.
    fn try_reclaim(&self, world: &mut World, me: usize, claim: Claim) -> bool {
        let node = &mut world.nodes[me];
        let Some(holder) = node.holder else {
            return true;
        };
        if holder == claim.claimant {
            // The holder would defer a recall for a worse claim, so its own claim cancels it.
            if !self.has(Defect::RecallsForHolder) && !self.has(Defect::ReturnsForOwnClaim) {
                node.recall.take_if(|recalled| claim < *recalled);
            }
            if node.recall.is_none() || self.has(Defect::GrantsDuringRecall) {
                return true;
            }
        }
        if self.has(Defect::NoRecall) {
            node.revoke();
            return true;
        }
        if node.recall.is_none_or(|recalled| claim < recalled) {
            let holder = usize::from(holder);
            if node.recall.replace(claim).is_none() {
                node.peers[holder].last_recall_id += 1;
            }
            let request = Request {
                demand: Demand::Recall,
                id: node.peers[holder].last_recall_id,
                claim,
            };
            world.send(me, holder, Payload::Request(request));
        }
        false
    }
}

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        for (me, node) in world.nodes.iter().enumerate() {
            if node.arrived_writes < self.writes[me] && !node.has_waiting {
                steps.push(Step::Write(me));
            }
            if node.has_running {
                steps.push(Step::Finish(me));
            }
        }
        for stream in world.messages.chunk_by(|a, b| a.stream() == b.stream()) {
            steps.push(Step::Deliver(stream[0]));
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        let me = match step {
            Step::Write(me) => {
                next.nodes[me].arrived_writes += 1;
                next.nodes[me].has_waiting = true;
                me
            }
            Step::Finish(me) => {
                next.nodes[me].has_running = false;
                me
            }
            Step::Deliver(message) => {
                let index = next.messages.iter().position(|it| *it == message)?;
                next.messages.remove(index);
                next.receive(message);
                usize::from(message.to)
            }
        };
        self.meet_demands(&mut next, me);
        if next.nodes[me].has_waiting {
            next.acquire(me);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("judged", |_, world: &World| {
            !world.is_deadlocked()
                && !world.is_livelocked()
                && !(0..NODES).any(|me| world.has_invalid_token(me))
        })]
    }
}
