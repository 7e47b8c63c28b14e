//! The clients of registers, which almost every seed has: which node each client asks, and how it
//! handles the answers. The [`oracle`](crate::oracle) checks their history.

use quorate_protocol::Condition;

use super::checks::value_ids;
use super::*;
use crate::clients::Replicas;
use crate::losses::excuse;

/// The workload on [`BUCKET`]. The world holds its clients and their history, because mutants and
/// the checks of disks read them, too.
pub(super) struct Registers {
    mix: Mix,
    /// The number of operations that clients have begun. The next operation gets this number.
    begun: u32,
}

impl Registers {
    pub(super) fn new(mix: &Mix) -> Self {
        let mix = mix.clone();
        Registers { mix, begun: 0 }
    }

    /// The client and the operation that have this caller id.
    fn operation_of(&self, caller: u64) -> (usize, u64) {
        let clients = self.mix.clients as u64;
        ((caller % clients) as usize, caller / clients)
    }

    fn pause(&self, world: &mut World, client: usize, at_least_us: u64) {
        let pause = at_least_us + self.mix.pause_us(&mut world.rng);
        world.schedule(pause, Event::Begin(self.callers(), client));
    }
}

/// The region in which the local quorums of a request to this node count. `None` for a change of
/// the bucket, which needs a majority in each region.
fn region_of_quorums(request: &Request, node: usize, regions: usize) -> Option<usize> {
    // Preference lists begin with the first region, so it has the owners of all keys.
    const OWNERS_REGION: usize = 0;
    let needs_owner = |key: &KeyWrite| !matches!(key.condition, None | Some(Condition::Present));
    match request {
        Request::Bucket(_) => None,
        Request::Write(write) if write.keys.iter().any(needs_owner) => Some(OWNERS_REGION),
        _ => Some(node % regions),
    }
}

impl Workload for Registers {
    fn callers(&self) -> u64 {
        0
    }

    fn start(&mut self, world: &mut World) {
        (0..self.mix.clients).for_each(|client| self.pause(world, client, 400_000));
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing || self.begun >= self.mix.operations {
            return;
        }
        let id = u64::from(self.begun);
        let caller = id * self.mix.clients as u64 + client as u64;
        let nodes = world.client_nodes();
        let mut node = nodes[world.rng.random_range(0..nodes.len())];
        if let Some(spared) = world.spared_by_region_pause() {
            node = spared;
        }
        // In a healthy region, no fallback takes part.
        let fallbacks = if self.mix.is_local {
            0
        } else if self.mix.has_named_quorums {
            // A set may have so few replicas that fallbacks can replace all of them.
            world.n()
        } else {
            world.hosts.len() - world.n
        };
        let replicas = Replicas {
            n: world.n(),
            fallbacks,
        };
        let client = &mut world.clients[client];
        let (header, request) =
            client.begin(id, world.now, node, replicas, &self.mix, &mut world.rng);
        if self.mix.is_local {
            let region = region_of_quorums(&request, node, world.profile.regions);
            for op in client.busy.iter_mut().chain(&mut client.batch) {
                op.region = region;
            }
        }
        // A restore can write several values. Each of them takes an operation number.
        self.begun += 1 + client.extra_values as u32;
        // Every eighth operation has a client that leaves early. Its node then ends the request.
        let patience_us = match id % 8 {
            0 => u64::from(header.timeout_ms) * 1_000 / IMPATIENCE,
            _ => patience_us(header.timeout_ms),
        };
        world.call(node, patience_us, caller, header, request);
    }

    fn on_answer(&mut self, world: &mut World, answered: NodeAnswer) {
        world.check_client_expiries(&answered);
        let (client, id) = self.operation_of(answered.caller);
        let answer = world.open_explanation(client, id, answered.answer);
        let Some((answer, told)) = answer.and_then(|a| world.open_session(client, id, a)) else {
            return;
        };
        world.check_copies(client, id, &answer);
        let mut answer = world.mutate_answer(client, answer);
        if let Some(told) = told {
            answer = Answer::InSession(InSession::new(&answer, told));
        }
        world.return_answer(answered.caller, answer);
    }

    /// If the answer is a page of a listing, the client asks for the next page.
    fn on_return(&mut self, world: &mut World, caller: u64, answer: Option<Answer>) {
        let (client, id) = self.operation_of(caller);
        let busy = world.clients[client].busy.as_ref();
        let Some(asked) = busy.filter(|op| op.id == id).map(|op| op.node) else {
            return; // The client has its answer already.
        };
        world.note(b"told", client, id);
        if let Some(epoch) = world.running_epoch(asked).filter(|_| answer.is_none()) {
            world.schedule(0, Event::Leave(asked, epoch, Caller(caller)));
        }
        if let Some(request) = world.clients[client].turn_page(answer.as_ref()) {
            let nodes = world.client_nodes();
            let mut node = nodes[world.rng.random_range(0..nodes.len())];
            if self.mix.is_local && world.is_far(asked, node) {
                node = asked;
            }
            if world.running_epoch(node).is_none() {
                // This client does not try another node.
                return self.on_return(world, caller, None);
            }
            *world.counts.entry("page turned").or_default() += 1;
            return world.ask(node, caller, Header::default(), request);
        }
        let ops = world.clients[client].end(world.now, answer);
        world.history.extend(ops);
        self.pause(world, client, 0);
    }

    fn needs(&self, need: Need) -> bool {
        need == Need::TimeToExpire && (self.mix.ttls > 0.0 || self.mix.expires > 0.0)
    }

    fn keys(&self) -> Vec<(String, String)> {
        let keys = self.mix.keys.iter();
        keys.map(|key| (BUCKET.to_owned(), key.clone())).collect()
    }
}

impl World {
    /// A put has replaced values that its client did not name. If the put has no context, these
    /// values count like those in a context. Otherwise the report is ignored, so the oracle finds
    /// them lost.
    pub(crate) fn on_overwrite(&mut self, overwrite: &Overwrite) {
        let new = overwrite.by.iter();
        let new = new.map(|value| (value.range.dot, value.payload.clone()));
        self.payloads.extend(new);
        if overwrite.replaced.is_empty() {
            return;
        }
        let by = value_ids(overwrite.by.iter().map(|value| &value.payload));
        let replaced = overwrite.replaced.iter();
        let replaced = value_ids(replaced.filter_map(|dot| self.payloads.get(dot)));
        self.overwriting.extend(&by);
        let clients = self.clients.iter_mut();
        let under_way = clients.flat_map(|client| client.busy.iter_mut().chain(&mut client.batch));
        for op in under_way.chain(&mut self.history) {
            // A session may have seen only an earlier generation of the bucket.
            if by.contains(&op.id) && (op.seen.is_none() || op.session.is_some()) {
                op.seen.get_or_insert_default().extend(&replaced);
            }
        }
    }

    /// Ends the history. Operations that are still under way have an unknown outcome.
    pub(crate) fn close_history(&mut self) {
        for client in &mut self.clients {
            self.history.extend(client.end(u64::MAX, None));
        }
        self.history.sort_by_key(|op| op.id);
        if !self.is_calm {
            // A replica that missed a batch gets its keys one by one.
            let gets = self.history.iter_mut().filter(|op| !op.kind.is_write());
            gets.for_each(|get| get.together = None);
        }
        self.check_lifetimes();
        if self.may_declare_dead && !self.losses.is_empty() {
            // A node that was declared dead or lost its data may be the only primary that stored a
            // write. The other copies are then hints on fallbacks. Reads may miss the write until
            // the hints are handed off.
            for op in &mut self.history {
                if op.strict.0 < 2 {
                    op.strict.0 = 0;
                }
            }
        }
        let silent = self.possible_faults.contains(&FaultKind::RecordLoss);
        excuse(&mut self.history, &self.losses, silent);
        if let Some(last) = self.losses.last().filter(|_| self.profile.lifecycle) {
            // Several disks may be lost in turn, before a hint has reached enough primaries.
            for op in self.history.iter_mut().filter(|op| op.kind.is_write()) {
                op.fragile |= op.strict.0 < 2 && op.start <= last.at;
            }
        }
        if self.profile.focus == Some(Focus::Zombies) && !self.unaware_dead.is_empty() {
            // The zombie has heard only of later layouts, which no longer name it as dead.
            self.heard_dead_at = self.now;
        }
        // Until a node hears that it was declared dead, it accepts writes. Later it deletes them.
        // If no other node has such a write, the write is lost.
        for op in self.history.iter_mut().filter(|op| op.kind.is_write()) {
            let has_one_copy = !op.acknowledged() || op.quorum.0 < 2;
            op.fragile |= has_one_copy && op.start <= self.heard_dead_at;
        }
        if let Some(disaster) = &self.disaster {
            disaster.excuse(&mut self.history);
        }
    }
}
