//! The register workload, which runs in almost every seed. This module routes the clients' requests
//! and handles the responses. The [`oracle`](crate::oracle) checks the resulting history.

mod durability;
mod envelopes;
mod expiry;
mod waivers;

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_causal::Dot;
use quorate_node::{Caller, Overwrite};
use quorate_protocol::{
    Condition, Header, KeyResponse, KeyWrite, Request, Response, SessionResponse,
};
use rand::RngExt;

use self::durability::DurabilityChecker;
use self::envelopes::{unwrap_explanation, unwrap_session};
use self::expiry::ExpiryChecker;
use self::waivers::waive_guarantees;
use crate::clients::{BUCKET, Client, NOMINAL_N, OperationMix, ReplicaCounts};
use crate::formats::value_ids;
use crate::history::{Kind, Operation};
use crate::profile::Mutant;
use crate::requests::client_timeout_us;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Checker, Observation, Workload};
use crate::world::events::Event;
use crate::world::rpc::NodeResponse;

/// An impatient client waits for the request timeout divided by this number.
const IMPATIENCE: u64 = 20;

/// The workload on [`BUCKET`].
pub(crate) struct RegisterWorkload {
    mix: OperationMix,
    /// The number of operations started, which is also the id of the next one.
    begun: u32,
    clients: Vec<Client>,
    /// The finished operations.
    history: Vec<Operation>,
    /// The payload of each put, even if it was never replicated.
    payloads: BTreeMap<Dot, Bytes>,
    expiries: ExpiryChecker,
}

impl RegisterWorkload {
    pub(crate) fn new(mix: &OperationMix) -> Self {
        RegisterWorkload {
            mix: mix.clone(),
            begun: 0,
            clients: (0..mix.clients)
                .map(|process| Client::new(process, mix))
                .collect(),
            history: Vec::new(),
            payloads: BTreeMap::new(),
            expiries: ExpiryChecker::default(),
        }
    }

    /// Returns the client and operation id encoded in a caller id.
    fn decode_caller(&self, caller: u64) -> (usize, u64) {
        let clients = self.mix.clients as u64;
        ((caller % clients) as usize, caller / clients)
    }

    fn schedule_next(&self, world: &mut World, client: usize, at_least_us: u64) {
        let pause = at_least_us + self.mix.pause_us(&mut world.rng);
        world.schedule(pause, Event::Begin(self.callers(), client));
    }

    /// Handles a coordinator's report that a put replaced values which its client did not name. If
    /// the put had no context, records these values as its context. If it had one, ignores the
    /// report, so that the oracle finds the values lost.
    fn on_overwrite(&mut self, overwrite: &Overwrite) {
        let new = overwrite
            .by
            .iter()
            .map(|value| (value.range.dot, value.payload.clone()));
        self.payloads.extend(new);
        if overwrite.replaced.is_empty() {
            return;
        }
        let by = value_ids(overwrite.by.iter().map(|value| &value.payload));
        let replaced = overwrite.replaced.iter();
        let replaced = value_ids(replaced.filter_map(|dot| self.payloads.get(dot)));
        let in_flight = self
            .clients
            .iter_mut()
            .flat_map(|client| client.busy.iter_mut().chain(&mut client.batch));
        for op in in_flight.chain(&mut self.history) {
            // Also accept the report for a put in a session, because the session may have seen only
            // an earlier generation of the bucket.
            if by.contains(&op.id) && (op.seen.is_none() || op.session.is_some()) {
                op.seen.get_or_insert_default().extend(&replaced);
            }
        }
    }

    /// Ends the history. Operations that are still in flight have an unknown outcome.
    fn close_history(&mut self, world: &mut World) {
        for client in &mut self.clients {
            self.history.extend(client.end(u64::MAX, None));
        }
        self.history.sort_by_key(|op| op.id);
        let n = quorum_replica_count(world, &self.mix);
        self.expiries.check_ttls(world, &mut self.history, n);
        waive_guarantees(world, &mut self.history);
    }
}

/// Returns the region in which a request to `node` counts its local quorums. Returns `None` for a
/// bucket change, which needs a majority in every region.
fn local_quorum_region(request: &Request, node: usize, regions: usize) -> Option<usize> {
    // Preference lists start with the first region, so it hosts the write owners of all keys.
    const OWNERS_REGION: usize = 0;
    let needs_owner = |key: &KeyWrite| !matches!(key.condition, None | Some(Condition::Present));
    match request {
        Request::Bucket(_) => None,
        Request::Write(write) if write.keys.iter().any(needs_owner) => Some(OWNERS_REGION),
        _ => Some(node % regions),
    }
}

impl Workload for RegisterWorkload {
    fn callers(&self) -> u64 {
        0
    }

    fn start(&mut self, world: &mut World) {
        for client in 0..self.mix.clients {
            self.schedule_next(world, client, 400_000);
        }
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing || self.begun >= self.mix.operations {
            return;
        }
        let id = u64::from(self.begun);
        let caller = id * self.mix.clients as u64 + client as u64;
        let nodes = world.client_nodes();
        let mut node = nodes[world.rng.random_range(0..nodes.len())];
        if let Some(spared) = world.fault_log.spared_by_region_pause(world.now) {
            node = spared;
        }
        // A healthy region uses no fallbacks.
        let fallbacks = if self.mix.is_local {
            0
        } else if self.mix.has_named_quorums {
            // A keyspace may have so few replicas that fallbacks can replace all of them.
            quorum_replica_count(world, &self.mix)
        } else {
            world.cluster.hosts.len() - world.cluster.n
        };
        let replicas = ReplicaCounts {
            n: quorum_replica_count(world, &self.mix),
            fallbacks,
        };
        let client = &mut self.clients[client];
        let (header, request) =
            client.begin(id, world.now, node, replicas, &self.mix, &mut world.rng);
        if self.mix.is_local {
            let region = local_quorum_region(&request, node, world.profile.regions);
            for op in client.busy.iter_mut().chain(&mut client.batch) {
                op.region = region;
            }
        }
        // A restore can write several values. Each of them takes an operation number.
        self.begun += 1 + client.extra_values as u32;
        // In every eighth operation the client disconnects early, and its node cancels the request.
        let client_timeout_us = match id % 8 {
            0 => u64::from(header.timeout_ms) * 1_000 / IMPATIENCE,
            _ => client_timeout_us(header.timeout_ms),
        };
        world.call(node, client_timeout_us, caller, header, request);
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        self.expiries.check_client_expiries(world, &responded);
        let (client, id) = self.decode_caller(responded.caller);
        let client = &self.clients[client];
        let response = unwrap_explanation(world, client, id, responded.response);
        let Some((response, session_data)) =
            response.and_then(|a| unwrap_session(world, client, id, a))
        else {
            return;
        };
        let durability = DurabilityChecker {
            mix: &self.mix,
            history: &self.history,
            has_drops: self.history().any(|op| op.kind == Kind::Drop),
        };
        durability.check_durability(world, client, id, &response);
        let mut response = mutate_response(world, client, response);
        if let Some(session_data) = session_data {
            response = Response::InSession(SessionResponse::new(&response, session_data));
        }
        world.return_response(responded.caller, response);
    }

    /// Completes the operation, or requests the next page if the response is part of a listing.
    fn on_return(&mut self, world: &mut World, caller: u64, response: Option<Response>) {
        let (client, id) = self.decode_caller(caller);
        let busy = self.clients[client].busy.as_ref();
        let Some(coordinator) = busy.filter(|op| op.id == id).map(|op| op.node) else {
            return; // The operation has already completed.
        };
        world.record_trace_event(b"told", client, id);
        if response.is_none()
            && let Some(epoch) = world.cluster.running_epoch(coordinator)
        {
            world.schedule(0, Event::Leave(coordinator, epoch, Caller(caller)));
        }
        if let Some(request) = self.clients[client].next_page_request(response.as_ref()) {
            let nodes = world.client_nodes();
            let mut node = nodes[world.rng.random_range(0..nodes.len())];
            if self.mix.is_local && world.cluster.is_cross_region(coordinator, node) {
                node = coordinator;
            }
            if world.cluster.running_epoch(node).is_none() {
                // Treat this as a timeout, because this client does not try another node.
                return self.on_return(world, caller, None);
            }
            world.count("page turned");
            return world.submit(node, caller, Header::default(), request);
        }
        let ops = self.clients[client].end(world.now, response);
        self.history.extend(ops);
        self.schedule_next(world, client, 0);
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Overwritten(overwrite) => self.on_overwrite(overwrite),
            Observation::Healed => self.close_history(world),
            _ => self.expiries.observe(world, observation),
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        match need {
            ActorRequirement::TimeToExpire => self.mix.ttls > 0.0 || self.mix.expires > 0.0,
            ActorRequirement::MoreOperations => self.history.len() < self.mix.operations as usize,
            _ => false,
        }
    }

    fn history(&self) -> Box<dyn Iterator<Item = &Operation> + '_> {
        let in_flight = self
            .clients
            .iter()
            .filter_map(|client| client.busy.as_ref());
        Box::new(in_flight.chain(&self.history))
    }

    fn keys(&self) -> Vec<(String, String)> {
        self.mix
            .keys
            .iter()
            .map(|key| (BUCKET.to_owned(), key.clone()))
            .collect()
    }
}

/// Applies the mutants that affect client responses.
fn mutate_response(world: &World, client: &Client, response: Response) -> Response {
    let putting = client.busy.as_ref().is_some_and(|op| op.kind == Kind::Put);
    match (world.profile.mutant, response) {
        (Some(Mutant::GreedyContext), Response::Keys(mut keys)) if putting => {
            for key in &mut keys {
                let context = key.context().clone();
                *key = KeyResponse::Written { context };
            }
            Response::Keys(keys)
        }
        (_, response) => response,
    }
}

/// The number of replicas among which these clients count their quorums.
pub(crate) fn quorum_replica_count(world: &World, mix: &OperationMix) -> usize {
    if mix.is_local {
        world.profile.copies.into()
    } else if mix.has_named_quorums {
        NOMINAL_N
    } else {
        world.cluster.n
    }
}
