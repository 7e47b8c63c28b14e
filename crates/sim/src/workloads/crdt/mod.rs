//! Clients of counters, sets, maps and last-writer-wins buckets.
//!
//! Runs in half of the seeds. Each client has one operation in flight at a time.

mod clients;
mod mix;

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use quorate_crdt::{Operation, Value};
use quorate_node::Event as NodeEvent;
use quorate_protocol::{
    Action, BucketKind, Change, Condition, KeyContent, KeyResponse, KeyWrite, ListRequest, Options,
    Quorum, Rejection, Request, Response,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use self::mix::CrdtMix;
use crate::focus::{ID_EXPIRY_US, TargetScenario};
use crate::history::Outcome;
use crate::profile::Profile;
use crate::random::stream;
use crate::requests::{
    client_timeout_us, draw_timeout_ms, header_with_timeout, properties_with_kind, read_options,
    set_bucket,
};
use crate::sessions::Session;
use crate::topology::{HOME, node_region};
use crate::types::{
    CrdtEvent, Effect, KINDS, Names, SLOTS, Snapshot, Timing, check_history, collect_items,
    increment_amount,
};
use crate::world::World;
use crate::world::actors::{ActorRequirement, START_US, Workload};
use crate::world::events::Event;
use crate::world::rpc::NodeResponse;

/// The first caller id of this workload.
const CALLERS: u64 = 1 << 47;
/// How long clients in the counter profiles wait for the first bucket to be created.
const CREATION_US_MAX: u64 = 30_000_000;

/// An in-flight request. Each retry of an operation is a separate request.
struct PendingRequest {
    /// The client, or `None` for an operator's bucket creation.
    client: Option<usize>,
    request: Request,
}

#[derive(Default)]
struct Client {
    /// The operation in flight.
    busy: Option<CrdtEvent>,
    /// The latest reads: the key, the context and the result of each.
    reads: Vec<(String, Bytes, Rc<Snapshot>)>,
    session: Option<Session<Bytes>>,
    has_waited_for_id_expiry: bool,
}

/// The CRDT clients, and their operations.
pub(crate) struct CrdtWorkload {
    rng: ChaCha12Rng,
    clients: Vec<Client>,
    mix: CrdtMix,
    /// The faults continue until the clients have begun this many operations.
    operations_min: u64,
    /// The mean pause between two operations of a client, in microseconds.
    think_us: u64,
    /// Whether requests use sloppy quorums.
    sloppy: bool,
    /// Overrides the default quorum, whose reads and writes overlap only within a region.
    quorum: Option<Quorum>,
    /// Whether each read quorum of primaries overlaps with each write quorum.
    quorums_overlap: bool,
    /// Whether at most one node's clock jumps in this run, so that the other nodes' timestamps are
    /// correct.
    one_clock_jumps: bool,
    /// The buckets that have been created, by kind.
    created: Vec<BucketKind>,
    /// The in-flight requests, by caller id.
    pending_requests: BTreeMap<u64, PendingRequest>,
    next_caller: u64,
    next_id: u64,
    /// The number of increments issued per counter.
    slots: BTreeMap<String, u32>,
    /// The number of the current key for each kind of bucket. The checks can distinguish only a
    /// limited number of increments of one counter. After that, the clients use a new key.
    key_number: BTreeMap<BucketKind, u32>,
    /// The finished operations.
    done: Vec<CrdtEvent>,
}

pub(crate) fn bucket_name(kind: BucketKind) -> String {
    format!("sim-{kind}")
}

impl Client {
    /// Creates a client. Every second client has a session.
    fn new(client: usize) -> Self {
        Client {
            session: (client % 2 == 1).then(|| Session::new(client << 16)),
            ..Client::default()
        }
    }
}

impl CrdtWorkload {
    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut rng = stream(seed, 1);
        let clients = rng.random_range(1..=3);
        rng.random_bool(0.5).then(|| Self::new(rng, clients))
    }

    /// Creates the workload for a profile that uses only counters.
    pub(crate) fn for_counters(seed: u64, profile: &Profile) -> Self {
        let mut rng = stream(seed, 1);
        let clients = rng.random_range(3..=6);
        let operations = rng.random_range(profile.operations.0..=profile.operations.1);
        let (quorum, quorums_overlap) = if expires_operation_ids(profile) {
            // Use a quorum of one, so that the isolated node accepts increments. They trigger the
            // pruning of expired operation ids.
            (Some(Quorum::Count(1)), false)
        } else if rng.random_bool(0.5) {
            (Some(Quorum::Majority), true)
        } else {
            (None, profile.regions == 1)
        };
        CrdtWorkload {
            mix: CrdtMix::COUNTERS,
            operations_min: operations.into(),
            think_us: rng.random_range(100_000..400_000),
            quorum,
            quorums_overlap,
            ..Self::new(rng, clients)
        }
    }

    fn new(mut rng: ChaCha12Rng, clients: usize) -> Self {
        CrdtWorkload {
            mix: CrdtMix::ALL_KINDS,
            operations_min: 0,
            clients: (0..clients).map(Client::new).collect(),
            think_us: rng.random_range(10_000..300_000),
            sloppy: rng.random_bool(0.5),
            quorum: None,
            quorums_overlap: true,
            one_clock_jumps: rng.random_bool(0.8),
            created: Vec::new(),
            pending_requests: BTreeMap::new(),
            next_caller: CALLERS,
            next_id: 0,
            slots: BTreeMap::new(),
            key_number: BTreeMap::new(),
            done: Vec::new(),
            rng,
        }
    }

    fn options(&self) -> Options {
        Options {
            sloppy: Some(self.sloppy),
            r: self.quorum,
            w: self.quorum,
            ..Options::default()
        }
    }

    /// Requests the creation of one CRDT bucket and schedules a retry, unless the bucket exists.
    /// Each kind in [`CrdtMix::kinds`] has a simulated operator that creates its bucket. `operator`
    /// is the number of clients plus the index of that kind.
    fn create_bucket(&mut self, world: &mut World, operator: usize) {
        let kind = self.mix.kinds[operator - self.clients.len()];
        if !self.created.contains(&kind) {
            let mut changes = properties_with_kind(kind);
            changes.regions = restricts_crdts(world).then(|| vec![HOME.to_owned()]);
            self.submit(world, None, set_bucket(bucket_name(kind), changes));
            world.schedule(3_000_000, Event::Begin(CALLERS, operator));
        }
    }

    fn schedule_next(&mut self, world: &mut World, client: usize) {
        let mut pause = self.rng.random_range(0..self.think_us * 2);
        let has_waited = &mut self.clients[client].has_waited_for_id_expiry;
        if expires_operation_ids(&world.profile)
            && !*has_waited
            && 2 * self.next_id >= self.operations_min
        {
            *has_waited = true;
            pause += ID_EXPIRY_US;
        }
        world.schedule(pause, Event::Begin(CALLERS, client));
    }

    /// Sends a request to a random node.
    fn submit(&mut self, world: &mut World, client: Option<usize>, request: Request) {
        self.next_caller += 1;
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let mut header = header_with_timeout(draw_timeout_ms(&mut self.rng));
        let session = client.and_then(|client| self.clients[client].session.as_ref());
        let key = request.target().map_or("", |(_, key)| key);
        header.session = session.map(|session| session.token(key).cloned().into_iter().collect());
        let client_timeout_us = client_timeout_us(header.timeout_ms);
        world.call(
            node,
            client_timeout_us,
            self.next_caller,
            header,
            request.clone(),
        );
        let pending = PendingRequest { client, request };
        self.pending_requests.insert(self.next_caller, pending);
    }

    /// Reads each key from all replicas, and lists the keys of each bucket. Returns the items of
    /// each CRDT object.
    fn read_all(&self, world: &mut World) -> BTreeMap<String, Names> {
        let mut at_rest = BTreeMap::new();
        let mut listed: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (bucket, key) in self.keys() {
            let response = world.read_at_rest(&bucket, &key);
            let exists = response
                .as_ref()
                .is_some_and(|response| response.name() == "Found");
            // Tolerate a rejection after a permanent loss of nodes, because the survivors may not
            // know the bucket or its kind.
            let is_rejected = matches!(
                response,
                Some(
                    Response::Rejected(Rejection::InvalidArgument(_)) | Response::QuorumTimeout(_)
                )
            );
            let is_gone = world.fault_log.disaster.is_some() && is_rejected;
            let keys = listed.entry(bucket.clone()).or_default();
            if exists {
                keys.push(key.clone());
            } else if response != Some(KeyResponse::Absent.into()) && !is_gone {
                world.violations.push(format!(
                    "key {key}: at rest, a read of all replicas gave {response:?}"
                ));
            }
            // The surviving nodes may not know that this is an `lww` bucket, and thus keep
            // siblings.
            let mut found = BTreeMap::new();
            collect_contents(&key, response, &mut found);
            let has_siblings = bucket == bucket_name(BucketKind::Lww)
                && found.values().any(|names| names.len() > 1);
            if world.fault_log.disaster.is_some() && has_siblings {
                continue;
            }
            at_rest.extend(found);
        }
        for (bucket, mut keys) in listed {
            keys.sort_unstable();
            let list = Request::List(ListRequest {
                bucket: bucket.clone(),
                limit: 1_000,
                options: read_options(Quorum::All),
                ..ListRequest::default()
            });
            let response = world.submit_and_wait(list);
            // Tolerate a timeout after a permanent loss of nodes. The survivors may know the bucket
            // only from writes, and not know its kind.
            let is_unknown =
                matches!(response, Some(Response::QuorumTimeout(_))) && keys.is_empty();
            if world.fault_log.disaster.is_some() && is_unknown {
                continue;
            }
            if !matches!(&response, Some(Response::Listed(listing)) if listing.keys == keys) {
                world.violations.push(format!(
                    "at rest a listing of {bucket} gives {response:?}, but the keys with values \
                     are {keys:?}"
                ));
            }
        }
        at_rest
    }

    /// Ends all in-flight operations, and marks those whose guarantees are waived because of lost
    /// data or permanently lost nodes.
    fn close_history(&mut self, world: &World) {
        for client in &mut self.clients {
            if let Some(mut done) = client.busy.take() {
                done.end = u64::MAX;
                self.done.push(done);
            }
        }
        let has_lost_data =
            !world.fault_log.losses.is_empty() || !world.fault_log.lost_disks.is_empty();
        // With several regions, these buckets have only two replicas. If one has lost a record and
        // the other has lost its latest state, the replicas cannot determine whether the data was
        // deleted.
        let may_lose_both =
            restricts_crdts(world) && world.stats.events.contains_key(&NodeEvent::LossDetected);
        for done in &mut self.done {
            let key = crate::types::root_key(&done.object);
            let overlaps_loss = world.fault_log.losses.iter().any(|loss| {
                let affects_key = loss.key.as_deref().is_none_or(|lost| lost == key);
                affects_key && done.start <= loss.at && (loss.at <= done.end || may_lose_both)
            });
            done.fragile = overlaps_loss || world.fault_log.disaster.is_some();
            done.strict &= !has_lost_data;
            if let Effect::Read(seen) | Effect::Remove(_, Some(seen)) = &mut done.effect
                && has_lost_data
            {
                *seen = Rc::new(Snapshot {
                    strict: false,
                    session: None,
                    ..Snapshot::clone(seen)
                });
            }
        }
    }
}

/// Adds the key's contents from a response to `into`, and returns the response's context.
fn collect_contents(
    key: &str,
    response: Option<Response>,
    into: &mut BTreeMap<String, Names>,
) -> Option<Bytes> {
    let Ok(KeyResponse::Found(content)) = response?.into_key_response() else {
        return None;
    };
    match &content {
        KeyContent::Crdt(crdt) => {
            let value = Value::decode(&crdt.value).ok()?;
            collect_items(key, &value, into);
        }
        KeyContent::Values { siblings, .. } => {
            let names = siblings
                .iter()
                .map(|sibling| (String::from_utf8_lossy(&sibling.value.data).into_owned(), 1))
                .collect();
            into.insert(key.to_owned(), names);
        }
    }
    Some(content.context().clone())
}

impl Workload for CrdtWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        if world.profile.alters_regions() {
            self.quorum = Some(Quorum::Majority);
        }
        for (operator, &kind) in (self.clients.len()..).zip(self.mix.kinds) {
            if kind != BucketKind::MultiValue {
                world.schedule(START_US, Event::Begin(CALLERS, operator));
            }
        }
        for client in 0..self.clients.len() {
            let delay = 1_000_000 + self.rng.random_range(0..self.think_us);
            world.schedule(delay, Event::Begin(CALLERS, client));
        }
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing {
            return;
        }
        if client >= self.clients.len() {
            return self.create_bucket(world, client);
        }
        if self.created.is_empty() {
            // The run must end even if the faults prevent every bucket creation.
            if world.profile.counters && world.now > CREATION_US_MAX {
                self.operations_min = 0;
            }
            return self.schedule_next(world, client);
        }
        let (event, request) = self.draw_request(client, world.now);
        self.clients[client].busy = Some(event);
        self.submit(world, Some(client), request);
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        world.return_response(responded.caller, responded.response);
    }

    fn on_return(&mut self, world: &mut World, caller: u64, response: Option<Response>) {
        let Some(PendingRequest { client, request }) = self.pending_requests.remove(&caller) else {
            return; // The request has already completed.
        };
        let Some(client) = client else {
            if let Some(Response::Bucket(bucket)) = response
                && let Ok(kind) = bucket.kind.parse()
                && !self.created.contains(&kind)
            {
                self.created.push(kind);
            }
            return;
        };
        match self.finish_request(client, request, world.now, response) {
            Some(retry) if !world.healing => {
                world.count("sent again");
                self.submit(world, Some(client), retry);
            }
            Some(_) => {}
            None => self.schedule_next(world, client),
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        match need {
            ActorRequirement::MoreOperations => self.next_id < self.operations_min,
            // Profiles that run only this workload do not compare bucket tables.
            ActorRequirement::TimeToCompareTables => self.operations_min == 0,
            ActorRequirement::OneWrongClock => self.one_clock_jumps,
            _ => false,
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        KINDS
            .into_iter()
            .filter(|kind| self.created.contains(kind))
            .flat_map(|kind| {
                let last = self.key_number.get(&kind).copied().unwrap_or(0);
                (0..=last).map(move |i| (bucket_name(kind), format!("{kind}-{i}")))
            })
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        let at_rest = self.read_all(world);
        self.close_history(world);
        for done in &self.done {
            let name = match (&done.effect, done.outcome) {
                (_, Outcome::Fail) => "CRDT: rejected",
                (_, Outcome::Unknown) => "CRDT: unknown",
                (Effect::Read(_), _) => "CRDT: read",
                (Effect::Add(_), _) => "CRDT: added",
                (Effect::Remove(_, None), _) => "CRDT: removed without context",
                (Effect::Remove(_, Some(_)), _) => "CRDT: removed",
            };
            world.count(name);
        }
        let timing = Timing {
            clocks_jumped: world.fault_log.clocks_jumped.len(),
            // A write reaches its coordinator in two messages: from the client to a node, and
            // from that node to the coordinator. Each message can take `late_us`.
            late_us: 2 * world.scope.late_us,
            has_lost_data: !world.fault_log.losses.is_empty()
                || !world.fault_log.lost_disks.is_empty(),
        };
        world
            .violations
            .extend(check_history(&self.done, &at_rest, timing));
    }
}

/// Whether the clients work in two bursts, between which their operation ids expire.
fn expires_operation_ids(profile: &Profile) -> bool {
    profile.focus == Some(TargetScenario::ExpiredIds)
}

/// Whether a node is allowed to store data of the CRDT buckets.
pub(crate) fn may_hold_crdt(world: &World, node: usize) -> bool {
    !restricts_crdts(world) || node_region(node, world.profile.regions) == HOME
}

/// Whether the CRDT buckets are restricted to the region [`HOME`]. They are unrestricted in
/// profiles with replication changes, which could move them to another region.
pub(crate) fn restricts_crdts(world: &World) -> bool {
    world.profile.regions > 1 && !world.profile.alterations && !world.profile.counters
}
