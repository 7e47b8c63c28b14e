//! A client that lists keys while the puts of deleted keys reach one replica late.
//!
//! In each round, one node, the *victim*, misses the puts and deletes of some keys. It then gets
//! one of these puts after each scan, so that each rescan finds a key that no other replica has
//! confirmed. The pages must together contain exactly the keys that were not deleted.

use std::collections::{BTreeSet, VecDeque};

use quorate_causal::Record;
use quorate_protocol::{
    Action, KeyWrite, ListRequest, Listing, Message, NewValue, Options, PropertyChanges, Quorum,
    ReplicaReply, ReplicaRequest, Request, RequestId, Response, ScanEntry, ScanPage, Value,
};
use quorate_ring::Partition;
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{read_options, set_bucket, write_one};
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::world::{SETTLE_US, World};

const CALLERS: u64 = 11 << CALLER_BITS;
const BUCKET: &str = "late-puts";
const ROUNDS: usize = 8;
const KEYS_PER_ROUND: usize = 16;
/// The number of scans after which a coordinator ends a page before an unconfirmed key.
const SCANS_MAX: usize = 5;
/// The time between requests, in which all messages of the previous one arrive.
const PAUSE_US: u64 = 5_000;

#[derive(Default)]
struct Round {
    /// The replica that coordinates the writes.
    coordinator: usize,
    victim: usize,
    /// The node that coordinates the listing. It is no replica, so all scans are messages.
    lister: usize,
    /// The writes that are still to be sent.
    writes: VecDeque<Request>,
    /// The request for the next page.
    list: ListRequest,
    is_listing: bool,
    live: BTreeSet<String>,
    deleted: BTreeSet<String>,
    /// The puts that the victim has not received yet, each with its key.
    held: Vec<(String, Message)>,
    /// The keys of the puts that the victim has received late.
    released: Vec<String>,
    /// The number of scans that the victim has received for the current page.
    scans: usize,
    listed: Vec<String>,
}

pub(crate) struct LatePutWorkload {
    rng: ChaCha12Rng,
    log: Log<()>,
    finished_rounds: usize,
    round: Round,
}

fn write(key: &str, action: Action, w: Quorum) -> Request {
    let options = Options {
        w: Some(w),
        ..Options::default()
    };
    write_one(KeyWrite::new(BUCKET, key, action), options)
}

impl LatePutWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        LatePutWorkload {
            rng: stream(seed, 25),
            log: Log::new(CALLERS),
            finished_rounds: 0,
            round: Round::default(),
        }
    }

    fn plan_round(&mut self, world: &World) {
        let mut replicas = world.cluster.replicas_of_partition(Partition(0));
        replicas.shuffle(&mut self.rng);
        let lister = (0..world.cluster.hosts.len()).find(|node| !replicas.contains(node));
        let prefix = format!("{}/", self.finished_rounds);
        let mut round = Round {
            coordinator: replicas[0],
            victim: replicas[1],
            lister: lister.expect("there are more nodes than replicas"),
            ..Round::default()
        };
        let mut numbers: Vec<usize> = (0..KEYS_PER_ROUND).collect();
        numbers.shuffle(&mut self.rng);
        for number in numbers {
            let key = format!("{prefix}{number:02}");
            let put = Action::Put(vec![NewValue {
                value: Value::new(vec![b'v']),
                lifetime: None,
            }]);
            if self.rng.random_bool(0.3) {
                round.writes.push_back(write(&key, put, Quorum::All));
                round.live.insert(key);
            } else {
                for action in [put, Action::Delete] {
                    let request = write(&key, action, Quorum::Majority);
                    round.writes.push_back(request);
                }
                round.deleted.insert(key);
            }
        }
        round.list = ListRequest {
            bucket: BUCKET.to_owned(),
            prefix,
            limit: 100,
            reverse: self.rng.random(),
            values: self.rng.random(),
            options: read_options(Quorum::All),
            ..ListRequest::default()
        };
        self.round = round;
    }

    /// Delivers the next late put to the victim.
    fn release_put(&mut self, world: &mut World) {
        let Some((key, message)) = self.round.held.pop() else {
            return;
        };
        self.round.released.push(key);
        let event = Event::Deliver {
            from: self.round.coordinator,
            to: self.round.victim,
            epoch: world.cluster.hosts[self.round.victim].epoch,
            message,
        };
        world.schedule(0, event);
    }

    fn on_page(&mut self, world: &mut World, page: Listing) {
        self.round.listed.extend(page.keys);
        if page.next.is_some() {
            if self.round.scans >= SCANS_MAX {
                world.count("page ended before an unconfirmed key");
            }
            self.round.scans = 0;
            self.round.list.after = page.next;
            return;
        }
        let mut expected: Vec<String> = self.round.live.iter().cloned().collect();
        if self.round.list.reverse {
            expected.reverse();
        }
        if self.round.listed != expected {
            world.violations.push(format!(
                "a listing shows {:?}, but the keys with values are {expected:?}",
                self.round.listed
            ));
        }
        self.finished_rounds += 1;
        self.plan_round(world);
    }

    /// Adds an empty record for each late key that a page lacks, for
    /// [`Mutant::ShowUnconfirmedKeys`]. The coordinator then merges that key without its tombstone.
    fn confirm_late_keys(&self, page: &mut ScanPage) {
        // Keys beyond the end of a shortened page would make it invalid.
        if page.upto.is_some() {
            return;
        }
        for key in &self.round.released {
            if page.entries.iter().all(|entry| entry.key != *key) {
                page.entries.push(ScanEntry {
                    key: key.clone().into(),
                    digest: 0,
                    record: Record::new().encode(),
                });
            }
        }
        page.entries.sort_by(|a, b| a.key.cmp(&b.key));
        if self.round.list.reverse {
            page.entries.reverse();
        }
    }
}

impl Workload for LatePutWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.run_for(SETTLE_US);
        world.submit_and_wait(set_bucket(BUCKET, PropertyChanges::default()));
        self.plan_round(world);
        world.schedule(SETTLE_US, Event::Begin(CALLERS, 0));
    }

    fn begin(&mut self, world: &mut World, _: usize) {
        if self.finished_rounds == ROUNDS {
            return;
        }
        let request = self.round.writes.pop_front().unwrap_or_else(|| {
            self.round.is_listing = true;
            self.release_put(world);
            Request::List(self.round.list.clone())
        });
        let node = if self.round.is_listing {
            self.round.lister
        } else {
            self.round.coordinator
        };
        self.log.send(world, node, 0, String::new(), (), request);
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        match reply.response {
            Response::Keys(_) => {}
            Response::Listed(page) => self.on_page(world, page),
            response => {
                let violation = format!("a request failed without a fault: {response:?}");
                world.violations.push(violation);
                self.finished_rounds = ROUNDS;
            }
        }
        world.schedule(PAUSE_US, Event::Begin(CALLERS, 0));
    }

    fn on_delivery(&mut self, world: &mut World, _: usize, to: usize, message: &mut Message) {
        let round = &mut self.round;
        match message {
            Message::Replica(_, _, ReplicaRequest::Merge(merge))
                if to == round.victim && !round.is_listing =>
            {
                let key = String::from_utf8_lossy(&merge.changes[0].key).into_owned();
                if !round.deleted.contains(&key) {
                    return;
                }
                // The victim ignores a reply to a request that it has not sent.
                let ignored = Message::Reply(RequestId(0), ReplicaReply::Done);
                let merge = std::mem::replace(message, ignored);
                if round.held.iter().all(|(held, _)| *held != key) {
                    round.held.push((key, merge));
                }
            }
            Message::Replica(_, _, ReplicaRequest::Scan(_)) if to == round.victim => {
                round.scans += 1;
                self.release_put(world);
            }
            Message::Reply(_, ReplicaReply::Scanned(page))
                if world.profile.mutant == Some(Mutant::ShowUnconfirmedKeys)
                    && round.scans >= SCANS_MAX
                    && round.list.after.is_none() =>
            {
                self.confirm_late_keys(page);
            }
            _ => {}
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::MoreOperations && self.finished_rounds < ROUNDS
    }

    fn keys(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}
