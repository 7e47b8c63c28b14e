//! Clients that watch the keys and prefixes of the other workloads.
//!
//! A quarter of the seeds have them. Each client has a [`Listener`], which runs the production code
//! of a watch. These rules are checked:
//!
//! - After convergence, a client has what a read of all replicas returns. This also holds if its
//!   listener gets no notifications, or if the client has been slow.
//! - While nodes are healthy, a client never gets a value again that it has seen removed. The rule
//!   also holds during faults, until the watcher gives up the session of the key, or a disk loses
//!   data. It is checked for the registers and the CRDT clients, but not for counters, and not for
//!   values that may have expired.
//! - While nodes are healthy, a client that gets notifications has each change within
//!   [`DELAY_US_MAX`]. A *probe* lists the values of all replicas this often. If two probes in a
//!   row agree about a key, the client must agree with them, or have got an event in between.

mod client;
mod listener;

use std::collections::BTreeSet;

use quorate_notify::{Event as WatchEvent, Target};
use quorate_protocol::{KeyResponse, ListRequest, Quorum, Request, Response};
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use self::client::{Client, Values, comparable};
use self::listener::Listener;
use super::redis::is_healthy;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::reading;
use crate::world::World;
use crate::world::actors::{ActorRequirement, START_US, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The lowest caller id of these requests. The bits from [`PORT_SHIFT`] on have the number of the
/// listener.
const CALLERS: u64 = 3 << CALLER_BITS;
const PORT_SHIFT: u32 = 32;
const PORTS: usize = 6;
/// How often listeners look for lost requests and for new nodes, in microseconds.
const TICK_US: u64 = 500_000;
/// How long a change may take to reach a client, in microseconds. It allows for the skew of clocks
/// when a value expires, and is far below the 30 s after which a watcher reads by itself.
const DELAY_US_MAX: u64 = 4_000_000;

/// One client and its listener.
struct Watch {
    bucket: String,
    target: Target,
    listener: Listener,
    client: Client,
    is_ready: bool,
    /// Whether the client often takes no events for a long time.
    is_slow: bool,
    /// The client takes no events before this time.
    busy_until: u64,
    /// When the next probe is sent.
    probe_at: u64,
    /// When the last probe ended, and what it has found.
    probed: Option<(u64, Values)>,
}

/// All watches of a seed. In [`Event::Begin`], their numbers wake them, and [`PORTS`] is the
/// tick.
pub(crate) struct WatchWorkload {
    rng: ChaCha12Rng,
    watches: Vec<Watch>,
    is_over: bool,
}

fn are_healthy(world: &World) -> bool {
    world.scope.is_calm || is_healthy(world)
}

impl WatchWorkload {
    /// Creates the watchers, if the seed has any. Mutants of other rules run without them, so that
    /// the checks of these rules must catch them.
    pub(crate) fn draw(seed: u64, mutant: Option<Mutant>) -> Option<Self> {
        use Mutant::{NotifyOnlyFirst, WatchWithoutSession};
        let mut rng = stream(seed, 15);
        let may_watch = matches!(mutant, None | Some(NotifyOnlyFirst | WatchWithoutSession));
        (rng.random_bool(0.25) && may_watch).then(|| WatchWorkload {
            rng,
            watches: Vec::new(),
            is_over: false,
        })
    }

    /// Begins to watch a key of some workload, or a prefix of that key.
    fn add_watch(&mut self, world: &World) {
        let rng = &mut self.rng;
        let others = Vec::from_iter(world.actors.workloads());
        let keys = others.choose(rng).map(|workload| workload.keys());
        let Some((bucket, key)) = keys.unwrap_or_default().choose(rng).cloned() else {
            return;
        };
        let target = match rng.random_range(0..3) {
            0 => Target::Key(key),
            1 => Target::Prefix(key[..rng.random_range(1..=key.len())].to_owned()),
            _ => Target::Prefix(String::new()),
        };
        let listener = Listener::new(world, self.watches.len(), &bucket, &target, rng);
        self.watches.push(Watch {
            bucket,
            target,
            listener,
            client: Client::default(),
            is_ready: false,
            is_slow: rng.random_bool(0.15),
            busy_until: 0,
            probe_at: world.now + DELAY_US_MAX,
            probed: None,
        });
    }

    fn tick(&mut self, world: &mut World) {
        world.schedule(TICK_US, Event::Begin(CALLERS, PORTS));
        if self.watches.len() < PORTS && !world.healing {
            self.add_watch(world);
        }
        for watch in &mut self.watches {
            let has_one_key = matches!(watch.target, Target::Key(_));
            if has_one_key && !world.healing && self.rng.random_bool(0.05) {
                watch.listener.reconnect(world, &watch.target);
            }
            if watch.is_slow && !world.healing && self.rng.random_bool(0.5) {
                let busy_until = world.now + self.rng.random_range(0..15_000_000);
                watch.busy_until = watch.busy_until.max(busy_until);
            }
            watch.listener.tick(world);
            watch.probe(world);
            watch.act(world);
        }
    }
}

impl Watch {
    /// Lets the client take its events, and the listener send its requests.
    fn act(&mut self, world: &mut World) {
        while world.now >= self.busy_until
            && let Some(event) = self.listener.next_event(world.elapsed())
        {
            let WatchEvent::Key(key, content) = event else {
                self.is_ready = true;
                continue;
            };
            let content = content.as_ref().map(|shown| &shown.content);
            let is_protected = self.listener.has_kept_session(&key) && world.keeps_all_data();
            if let Some(dot) = self.client.take(world, &self.bucket, &key, content)
                && (are_healthy(world) || is_protected)
            {
                self.report(
                    world,
                    &format!("key {key} went back to write {dot}: {content:?}"),
                );
            }
        }
        self.listener.send_due(world);
    }

    fn probe(&mut self, world: &mut World) {
        let is_prompt = self.listener.listens && !self.is_slow && are_healthy(world);
        if is_prompt && world.now >= self.probe_at {
            self.probe_at = u64::MAX;
            let (Target::Key(prefix) | Target::Prefix(prefix)) = &self.target;
            let list = ListRequest {
                bucket: self.bucket.clone(),
                prefix: prefix.clone(),
                limit: 1_000,
                values: true,
                options: reading(Quorum::All),
                ..ListRequest::default()
            };
            self.listener.send_probe(world, Request::List(list));
        }
    }

    fn on_probe(&mut self, world: &mut World, response: Response) {
        self.probe_at = world.now + DELAY_US_MAX;
        let before = self.probed.take();
        let listing = match response {
            Response::Listed(listing) if listing.next.is_none() => listing,
            _ => return,
        };
        let found = listing.keys.into_iter().zip(listing.contents);
        let found = found.filter(|(key, _)| self.target.contains(key));
        let found: Values = found.map(|(key, is)| (key, comparable(is))).collect();
        if let Some((since, before)) = before.filter(|_| are_healthy(world)) {
            world.count("watch: probed");
            for key in self.client.differences(&found) {
                if before.get(&key) == found.get(&key) && !self.client.has_event_since(&key, since)
                {
                    self.report_stale(world, &format!("since {since}"), &key, &found);
                }
            }
        }
        self.probed = Some((world.now, found));
    }

    fn check_at_rest(&self, world: &mut World) {
        let keys = world
            .actors
            .workloads()
            .flat_map(|workload| workload.keys());
        let keys = keys.filter(|(bucket, key)| *bucket == self.bucket && self.target.contains(key));
        let keys = keys.map(|(_, key)| key);
        let keys: BTreeSet<String> = keys.chain(self.client.values.keys().cloned()).collect();
        let mut found = Values::new();
        for key in keys {
            match world.read_at_rest(&self.bucket, &key).map(Response::of_key) {
                Some(Ok(KeyResponse::Found(is))) => drop(found.insert(key, comparable(is))),
                Some(Ok(KeyResponse::Absent)) => {}
                other => self.report(world, &format!("a read of {key} gave {other:?}")),
            }
        }
        for key in self.client.differences(&found) {
            self.report_stale(world, "at rest", &key, &found);
        }
        if !self.is_ready {
            self.report(world, "it never became ready");
        }
        let name = if self.listener.listens {
            "watch: with notifications"
        } else {
            "watch: by the timer"
        };
        world.count(name);
    }

    fn report_stale(&self, world: &mut World, when: &str, key: &str, found: &Values) {
        let (has, is) = (self.client.values.get(key), found.get(key));
        let why = format!("{when}, key {key} holds {is:?}, but the client has {has:?}");
        self.report(world, &why);
    }

    fn report(&self, world: &mut World, why: &str) {
        let (target, bucket, now) = (&self.target, &self.bucket, world.now);
        let violation = format!("watch of {target:?} in {bucket} at {now}: {why}");
        world.violations.push(violation);
    }
}

fn listener_of(caller: u64) -> usize {
    ((caller - CALLERS) >> PORT_SHIFT) as usize
}

impl Workload for WatchWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.schedule(START_US, Event::Begin(CALLERS, PORTS));
    }

    fn begin(&mut self, world: &mut World, listener: usize) {
        match self.watches.get_mut(listener) {
            _ if self.is_over => {}
            Some(watch) => watch.act(world),
            None => self.tick(world),
        }
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        let listener = &mut self.watches[listener_of(responded.caller)].listener;
        listener.carry(world, responded);
    }

    fn on_return(&mut self, world: &mut World, caller: u64, response: Option<Response>) {
        if self.is_over {
            return;
        }
        let watch = &mut self.watches[listener_of(caller)];
        match watch.listener.on_return(world, caller, response) {
            Ok(Some(probed)) => watch.on_probe(world, probed),
            Ok(None) => {}
            Err(error) => {
                self.is_over = true;
                return watch.report(world, &format!("it has ended: {error}"));
            }
        }
        watch.act(world);
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToWatch
    }

    fn keys(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    fn check(&mut self, world: &mut World) {
        self.is_over = true;
        for watch in &self.watches {
            watch.check_at_rest(world);
        }
    }
}
