//! Clients that watch the keys and prefixes of the other workloads.
//!
//! Runs in a quarter of the seeds. Each client has a [`Listener`], which runs the production watch
//! code. The invariants are:
//!
//! - After convergence, a client's state matches a read of all replicas, even if its listener
//!   receives no notifications or the client was slow.
//! - In a healthy cluster, a value that a client has seen removed never reappears. This also holds
//!   during faults, until the watcher drops the key's session or a disk loses data. It is checked
//!   for the register and CRDT workloads, except for counters and values that may have expired.
//! - In a healthy cluster, a client with notifications receives each change within
//!   [`DELAY_US_MAX`]. A *probe* lists the values of all replicas at this interval. If two
//!   consecutive probes agree on a key, the client must match them or have received an event in
//!   between.

mod client;
mod listener;

use std::collections::BTreeSet;

use quorate_notify::{Event as WatchEvent, Target};
use quorate_protocol::{KeyResponse, ListRequest, Quorum, Request, Response};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use self::client::{Client, Values, normalize_content};
use self::listener::Listener;
use super::redis::had_no_faults;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::read_options;
use crate::world::World;
use crate::world::actors::{ActorRequirement, START_US, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The first caller id of this workload. The bits from [`PORT_SHIFT`] upwards hold the listener's
/// index.
const CALLERS: u64 = 3 << CALLER_BITS;
const PORT_SHIFT: u32 = 32;
const PORTS: usize = 6;
/// How often listeners look for lost requests and for new nodes, in microseconds.
const TICK_US: u64 = 500_000;
/// How long a change may take to reach a client, in microseconds. It allows for clock skew when a
/// value expires, and is far below the watcher's 30 s polling interval.
const DELAY_US_MAX: u64 = 4_000_000;

/// One client and its listener.
struct Watch {
    bucket: String,
    target: Target,
    listener: Listener,
    client: Client,
    is_ready: bool,
    /// Whether the client often stops consuming events for a long time.
    is_slow: bool,
    /// The client consumes no events before this time.
    busy_until: u64,
    /// When the next probe is sent.
    probe_at: u64,
    /// The completion time and result of the last probe.
    probed: Option<(u64, Values)>,
}

/// All watches of a run. In [`Event::Begin`], a watch's index wakes that watch, and [`PORTS`]
/// denotes the periodic tick.
pub(crate) struct WatchWorkload {
    rng: ChaCha12Rng,
    watches: Vec<Watch>,
    is_finished: bool,
}

fn is_fault_free(world: &World) -> bool {
    world.scope.is_calm || had_no_faults(world)
}

impl WatchWorkload {
    /// Creates the workload, or returns `None` if this seed does not run it. It is disabled for
    /// mutants unrelated to watches, so that the checks meant for those mutants must catch them.
    pub(crate) fn draw(seed: u64, mutant: Option<Mutant>) -> Option<Self> {
        use Mutant::{NotifyOnlyFirst, WatchWithoutSession};
        let mut rng = stream(seed, 15);
        let may_watch = matches!(mutant, None | Some(NotifyOnlyFirst | WatchWithoutSession));
        (rng.random_bool(0.25) && may_watch).then(|| WatchWorkload {
            rng,
            watches: Vec::new(),
            is_finished: false,
        })
    }

    /// Starts watching a key of another workload, or a prefix of that key.
    fn add_watch(&mut self, world: &World) {
        let rng = &mut self.rng;
        let others: Vec<_> = world.actors.workloads().collect();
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
            watch.send_probe_if_due(world);
            watch.poll(world);
        }
    }
}

impl Watch {
    /// Delivers pending events to the client, and sends the listener's due requests.
    fn poll(&mut self, world: &mut World) {
        while world.now >= self.busy_until
            && let Some(event) = self.listener.next_event(world.elapsed())
        {
            let WatchEvent::Key(key, content) = event else {
                self.is_ready = true;
                continue;
            };
            let content = content.as_ref().map(|shown| &shown.content);
            let is_protected = self.listener.has_kept_session(&key) && world.has_kept_all_data();
            if let Some(dot) = self.client.apply_event(world, &self.bucket, &key, content)
                && (is_fault_free(world) || is_protected)
            {
                self.report_violation(
                    world,
                    &format!("key {key} went back to write {dot}: {content:?}"),
                );
            }
        }
        self.listener.send_due(world);
    }

    fn send_probe_if_due(&mut self, world: &mut World) {
        let is_prompt = self.listener.listens && !self.is_slow && is_fault_free(world);
        if is_prompt && world.now >= self.probe_at {
            self.probe_at = u64::MAX;
            let (Target::Key(prefix) | Target::Prefix(prefix)) = &self.target;
            let list = ListRequest {
                bucket: self.bucket.clone(),
                prefix: prefix.clone(),
                limit: 1_000,
                values: true,
                options: read_options(Quorum::All),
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
        let found: Values = listing
            .keys
            .into_iter()
            .zip(listing.contents)
            .filter(|(key, _)| self.target.contains(key))
            .map(|(key, content)| (key, normalize_content(content)))
            .collect();
        if is_fault_free(world)
            && let Some((since, before)) = before
        {
            world.count("watch: probed");
            for key in self.client.differing_keys(&found) {
                if before.get(&key) == found.get(&key) && !self.client.has_event_since(&key, since)
                {
                    self.report_stale(world, &format!("since {since}"), &key, &found);
                }
            }
        }
        self.probed = Some((world.now, found));
    }

    fn check_at_rest(&self, world: &mut World) {
        let keys: BTreeSet<String> = world
            .actors
            .workloads()
            .flat_map(|workload| workload.keys())
            .filter(|(bucket, key)| *bucket == self.bucket && self.target.contains(key))
            .map(|(_, key)| key)
            .chain(self.client.values.keys().cloned())
            .collect();
        let mut found = Values::new();
        for key in keys {
            match world
                .read_at_rest(&self.bucket, &key)
                .map(Response::into_key_response)
            {
                Some(Ok(KeyResponse::Found(content))) => {
                    found.insert(key, normalize_content(content));
                }
                Some(Ok(KeyResponse::Absent)) => {}
                other => self.report_violation(world, &format!("a read of {key} gave {other:?}")),
            }
        }
        for key in self.client.differing_keys(&found) {
            self.report_stale(world, "at rest", &key, &found);
        }
        if !self.is_ready {
            self.report_violation(world, "it never became ready");
        }
        let name = if self.listener.listens {
            "watch: with notifications"
        } else {
            "watch: by the timer"
        };
        world.count(name);
    }

    fn report_stale(&self, world: &mut World, when: &str, key: &str, found: &Values) {
        let at_client = self.client.values.get(key);
        let stored = found.get(key);
        let problem =
            format!("{when}, key {key} holds {stored:?}, but the client has {at_client:?}");
        self.report_violation(world, &problem);
    }

    fn report_violation(&self, world: &mut World, problem: &str) {
        let target = &self.target;
        let bucket = &self.bucket;
        let now = world.now;
        let violation = format!("watch of {target:?} in {bucket} at {now}: {problem}");
        world.violations.push(violation);
    }
}

fn listener_index(caller: u64) -> usize {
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
            _ if self.is_finished => {}
            Some(watch) => watch.poll(world),
            None => self.tick(world),
        }
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        let listener = &mut self.watches[listener_index(responded.caller)].listener;
        listener.deliver_response(world, responded);
    }

    fn on_return(&mut self, world: &mut World, caller: u64, response: Option<Response>) {
        if self.is_finished {
            return;
        }
        let watch = &mut self.watches[listener_index(caller)];
        match watch.listener.on_return(world, caller, response) {
            Ok(Some(probed)) => watch.on_probe(world, probed),
            Ok(None) => {}
            Err(error) => {
                self.is_finished = true;
                return watch.report_violation(world, &format!("it has ended: {error}"));
            }
        }
        watch.poll(world);
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToWatch
    }

    fn keys(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    fn check(&mut self, world: &mut World) {
        self.is_finished = true;
        for watch in &self.watches {
            watch.check_at_rest(world);
        }
    }
}
