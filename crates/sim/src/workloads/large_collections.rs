//! Point operations on sets, maps, and Redis hashes, sets and sorted sets with tens of items.
//!
//! Each element is added by exactly one request. A read must return it after its addition, but not
//! after its removal. This holds after convergence, and for all reads if quorums are strict and no
//! disk loses data. Clients also overwrite one hot element, and set expiry times.

use std::collections::BTreeSet;

use quorate_crdt::redis::Reply;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, ExpirySpec, Get, KeyContent, KeyResponse, Options, Quorum, Request,
    Response,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::{Log, LoggedRequest};
use super::redis::{build_key_write, command, had_no_faults};
use crate::clients::YEARS_MS;
use crate::history::Outcome;
use crate::profile::Profile;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, properties_with_kind, read_options, set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The first caller id of this workload. The [small collections](super::collections) use the same
/// ids, but never in the same run.
const CALLERS: u64 = 7 << CALLER_BITS;
const KEYS: usize = 3;
/// The element that clients overwrite. It is never removed, so removals never empty a collection.
const HOT: &str = "hot";
const SHORT_TTL_MS: u64 = 2_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Type {
    Set,
    Map,
    Hash,
    RedisSet,
    SortedSet,
}

#[derive(Clone, Debug)]
struct Collection {
    key: String,
    of: Type,
    /// The TTL that some writes set.
    ttl_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Effect {
    CreateBucket,
    Add(Vec<String>),
    Remove(String),
    /// Reads one element, or all.
    Read(Option<String>),
}

#[derive(Debug)]
struct Op {
    effect: Effect,
    /// The elements in the response to a read.
    shown: Option<BTreeSet<String>>,
    /// Whether Redis replied 0 to a removal.
    removed_nothing: bool,
}

impl Collection {
    fn kind(&self) -> BucketKind {
        match self.of {
            Type::Set => BucketKind::Set,
            Type::Map => BucketKind::Map,
            _ => BucketKind::Redis,
        }
    }

    fn bucket(&self) -> String {
        format!("large-{}", self.kind())
    }

    /// Builds an operation that adds `names`, each with `id` as its value or score.
    fn add(&self, names: &[String], id: usize) -> Operation {
        let pairs = names.join(&format!(" {id} "));
        match self.of {
            Type::Set => Operation::Change {
                add: names.to_vec(),
                remove: Vec::new(),
            },
            Type::Map => Operation::Update {
                update: names
                    .iter()
                    .map(|name| (field(name), Operation::Assign(id.to_string())))
                    .collect(),
                remove: Vec::new(),
            },
            Type::Hash => command(&format!("HSET {pairs} {id}")),
            Type::RedisSet => command(&format!("SADD {}", names.join(" "))),
            Type::SortedSet => command(&format!("ZADD {id} {pairs}")),
        }
    }

    fn remove(&self, name: &str) -> Operation {
        match self.of {
            Type::Set => Operation::Change {
                add: Vec::new(),
                remove: vec![name.to_owned()],
            },
            Type::Map => Operation::Update {
                update: [].into(),
                remove: vec![field(name)],
            },
            Type::Hash => command(&format!("HDEL {name}")),
            Type::RedisSet => command(&format!("SREM {name}")),
            Type::SortedSet => command(&format!("ZREM {name}")),
        }
    }

    fn write(&self, operation: Operation, ttl_ms: Option<u64>, options: Options) -> Request {
        let is_redis = self.kind() == BucketKind::Redis;
        let mut operations = vec![operation];
        if is_redis && let Some(ms) = ttl_ms {
            operations.push(command(&format!("PEXPIRE {ms}")));
        }
        let mut write = build_key_write(&self.bucket(), &self.key, &operations);
        if let Action::Change(change) = &mut write.action
            && !is_redis
        {
            change.lifetime = ttl_ms.map(ExpirySpec::Ms);
        }
        write_one(write, options)
    }

    fn read(&self, name: Option<&str>, options: Options) -> Request {
        let get = Get::new(self.bucket(), self.key.clone(), options);
        let line = match (self.of, name) {
            (Type::Set | Type::Map, _) => return Request::Get(get),
            (Type::Hash, Some(name)) => format!("HGET {name}"),
            (Type::RedisSet, Some(name)) => format!("SISMEMBER {name}"),
            (Type::SortedSet, Some(name)) => format!("ZSCORE {name}"),
            (Type::Hash, None) => "HKEYS".to_owned(),
            (Type::RedisSet, None) => "SMEMBERS".to_owned(),
            (Type::SortedSet, None) => "ZRANGE 0 -1".to_owned(),
        };
        Request::Get(Get {
            commands: Some(vec![command(&line).encode()]),
            ..get
        })
    }
}

fn field(name: &str) -> quorate_crdt::Field {
    format!("{name}_register").parse().expect("a field")
}

/// Returns the elements in the response to a read of `name`, or of the whole collection. Returns
/// `None` for any other response.
fn parse_elements(response: Response, name: Option<&str>) -> Option<BTreeSet<String>> {
    let text = |reply: &Reply| match reply {
        Reply::Bulk(text) => String::from_utf8(text.to_vec()).ok(),
        _ => None,
    };
    match response.into_key_response().ok()? {
        KeyResponse::Absent => Some(BTreeSet::new()),
        KeyResponse::Found(KeyContent::Crdt(crdt)) => match Value::decode(&crdt.value).ok()? {
            Value::Set(elements) => Some(elements),
            Value::Map(fields) => Some(
                fields
                    .keys()
                    .map(|field| field.to_string().replace("_register", ""))
                    .collect(),
            ),
            _ => None,
        },
        KeyResponse::Replies(replies) => match Reply::decode(&replies).ok()?.first()? {
            Reply::Array(all) | Reply::Set(all) => all.iter().map(text).collect(),
            Reply::Bulk(_) | Reply::Double(_) | Reply::Int(1) => Some([name?.to_owned()].into()),
            Reply::Nil | Reply::Int(0) => Some(BTreeSet::new()),
            _ => None,
        },
        _ => None,
    }
}

fn is_zero_reply(response: &Response) -> bool {
    matches!(response.clone().into_key_response(), Ok(KeyResponse::Replies(replies))
        if Reply::decode(&replies).is_ok_and(|replies| replies == [Reply::Int(0)]))
}

/// An open-loop client of a few large collections.
pub(crate) struct LargeCollectionWorkload {
    rng: ChaCha12Rng,
    collections: Vec<Collection>,
    operations: usize,
    sloppy: bool,
    log: Log<Op>,
}

impl LargeCollectionWorkload {
    pub(crate) fn new(seed: u64, profile: &Profile) -> Self {
        let mut rng = stream(seed, 82);
        let types = [
            Type::Set,
            Type::Map,
            Type::Hash,
            Type::RedisSet,
            Type::SortedSet,
        ];
        let collections: Vec<_> = (0..KEYS)
            .map(|i| {
                let of = types[rng.random_range(0..types.len())];
                let ttl_ms =
                    [None, None, None, Some(YEARS_MS), Some(SHORT_TTL_MS)][rng.random_range(0..5)];
                Collection {
                    key: format!("{of:?}-{i}"),
                    of,
                    ttl_ms,
                }
            })
            .collect();
        LargeCollectionWorkload {
            collections,
            operations: rng.random_range(profile.operations.0..=profile.operations.1) as usize,
            sloppy: rng.random_bool(0.3),
            log: Log::new(CALLERS),
            rng,
        }
    }

    /// The elements that may have been added to a key, each with its request.
    fn additions<'a>(
        &'a self,
        key: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a LoggedRequest<Op>)> {
        self.log.requests_for_key(key).flat_map(|sent| {
            let names: &[String] = match &sent.op.effect {
                Effect::Add(names) => names,
                _ => &[],
            };
            names.iter().map(move |name| (name, sent))
        })
    }

    fn draw_request(&mut self, collection: &Collection) -> (Effect, Request) {
        if !self
            .log
            .requests_for_key(&collection.key)
            .any(LoggedRequest::is_acknowledged)
        {
            return (
                Effect::CreateBucket,
                set_bucket(collection.bucket(), properties_with_kind(collection.kind())),
            );
        }
        let options = Options {
            sloppy: Some(self.sloppy),
            ..Options::default()
        };
        let id = self.log.sent.len();
        // Prefer recent elements, which are the most likely to differ between replicas.
        let skipped = self.rng.random_range(0..8);
        let names: Vec<_> = self
            .additions(&collection.key)
            .map(|(name, _)| name)
            .collect();
        let name = names
            .into_iter()
            .rev()
            .filter(|name| *name != HOT)
            .nth(skipped)
            .cloned();
        let count = match (name, self.rng.random_range(0..20)) {
            (None, _) => self.rng.random_range(8..24),
            (Some(name), 0..3) => {
                let request = collection.write(collection.remove(&name), None, options);
                return (Effect::Remove(name), request);
            }
            (name, choice @ 3..10) => {
                let is_point_read = choice < 8 && collection.kind() == BucketKind::Redis;
                let name = if is_point_read { name } else { None };
                let request = collection.read(name.as_deref(), options);
                return (Effect::Read(name), request);
            }
            (_, 10..14) => 0,
            _ => 1,
        };
        let mut names: Vec<_> = (0..count).map(|i| format!("e{id}x{i}")).collect();
        let has_hot = self
            .additions(&collection.key)
            .any(|(name, sent)| name == HOT && sent.is_acknowledged());
        if names.is_empty() || !has_hot || self.sloppy {
            names.push(HOT.to_owned());
        }
        let ttl_ms = match collection.ttl_ms {
            Some(ms) if self.rng.random_bool(0.2) => Some(ms),
            _ => None,
        };
        let request = collection.write(collection.add(&names, id), ttl_ms, options);
        (Effect::Add(names), request)
    }

    /// Checks a read. `is_at_rest` is true for the final read of all replicas after convergence.
    fn check_read(
        &self,
        world: &World,
        collection: &Collection,
        read: &LoggedRequest<Op>,
        is_at_rest: bool,
    ) -> Result<(), String> {
        let (Effect::Read(selected), Some(shown)) = (&read.op.effect, &read.op.shown) else {
            return Ok(());
        };
        let additions: Vec<_> = self.additions(&collection.key).collect();
        if let Some(name) = shown
            .iter()
            .find(|name| additions.iter().all(|(added, _)| added != name))
        {
            return Err(format!("{name} was never added"));
        }
        let quorums_overlap = !self.sloppy && !world.fault_log.has_lost_data();
        let may_expire = collection
            .ttl_ms
            .is_some_and(|ms| ms == SHORT_TTL_MS || world.fault_log.has_unpredictable_values());
        if may_expire || !(quorums_overlap || is_at_rest) {
            return Ok(());
        }
        let precedes = |first: &LoggedRequest<Op>, second: &LoggedRequest<Op>| {
            first.is_acknowledged() && first.end < second.start
        };
        let removals: Vec<_> = self
            .log
            .requests_for_key(&collection.key)
            .filter_map(|sent| match &sent.op.effect {
                Effect::Remove(name) if sent.start <= read.end => Some((name, sent)),
                _ => None,
            })
            .collect();
        // During faults, a removal that replied 0 may have missed the addition, because two
        // replicas may act as the write owner.
        let may_have_missed =
            |removal: &LoggedRequest<Op>| removal.op.removed_nothing && !had_no_faults(world);
        for (name, add) in additions {
            let mut removals = removals.iter().filter(|(removed, _)| *removed == name);
            let is_fragile = world
                .fault_log
                .losses
                .iter()
                .any(|loss| (add.start..=add.end).contains(&loss.at));
            // The permanent loss of several nodes may have destroyed all replicas.
            let disaster = world.fault_log.disaster.as_ref();
            let may_be_destroyed = disaster.is_some_and(|disaster| !disaster.is_before(add.start));
            if shown.contains(name) {
                if quorums_overlap
                    && removals
                        .filter(|(_, removal)| !may_have_missed(removal))
                        .any(|(_, removal)| precedes(add, removal) && precedes(removal, read))
                {
                    return Err(format!("{name} was removed"));
                }
            } else if selected.as_ref().is_none_or(|selected| selected == name)
                && precedes(add, read)
                && !is_fragile
                && !may_be_destroyed
                && removals.next().is_none()
            {
                return Err(format!("{name} is missing"));
            }
        }
        Ok(())
    }

    fn check_collection(&self, world: &mut World, collection: &Collection) -> Result<(), String> {
        for read in self.log.requests_for_key(&collection.key) {
            self.check_read(world, collection, read, false)
                .map_err(|reason| format!("{reason}: {read:?}"))?;
        }
        let start = world.now;
        let response = world.submit_and_wait(collection.read(None, read_options(Quorum::All)));
        let shown = response
            .clone()
            .and_then(|response| parse_elements(response, None));
        if shown.is_none() {
            return Err(format!("at rest, a read gave {response:?}"));
        }
        let read = LoggedRequest {
            key: collection.key.clone(),
            op: Op {
                effect: Effect::Read(None),
                shown,
                removed_nothing: false,
            },
            start,
            end: world.now,
            outcome: Outcome::Ok,
        };
        self.check_read(world, collection, &read, true)
            .map_err(|reason| format!("at rest, {reason}: {read:?}"))
    }

    fn written_collections(&self) -> impl Iterator<Item = &Collection> {
        self.collections
            .iter()
            .filter(|collection| self.additions(&collection.key).next().is_some())
    }
}

impl Workload for LargeCollectionWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing {
            return;
        }
        // Bursts make reads overlap with writes. The pauses leave time for garbage collection.
        let gap_us_max = [2_000, 400_000][self.rng.random_range(0..2)];
        world.schedule(
            self.rng.random_range(0..gap_us_max),
            Event::Begin(CALLERS, client),
        );
        // Most requests go to one key, because a node indexes only records that it uses repeatedly.
        let index = self.rng.random_range(0..2 * KEYS).saturating_sub(KEYS);
        let collection = self.collections[index].clone();
        let (effect, request) = self.draw_request(&collection);
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        let op = Op {
            effect,
            shown: None,
            removed_nothing: false,
        };
        self.log
            .send(world, node, timeout_ms, collection.key, op, request);
        world.count(REQUESTS_SENT);
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        let response = responded.response;
        let sent = self
            .log
            .record_response(world.now, responded.caller, &response);
        if !sent.is_acknowledged() {
            return;
        }
        world.count(REQUESTS_SUCCEEDED);
        sent.op.removed_nothing =
            matches!(sent.op.effect, Effect::Remove(_)) && is_zero_reply(&response);
        // Ignore `Absent`, which a node returns if it has not learned of the bucket.
        if let Effect::Read(name) = &sent.op.effect
            && response != KeyResponse::Absent.into()
        {
            sent.op.shown = parse_elements(response.clone(), name.as_deref());
            if sent.op.shown.is_none() {
                world.violations.push(format!("{sent:?} got {response:?}"));
            }
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::OneWrongClock
            || (need == ActorRequirement::MoreOperations && self.log.sent.len() < self.operations)
    }

    fn keys(&self) -> Vec<(String, String)> {
        self.written_collections()
            .map(|collection| (collection.bucket(), collection.key.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        for collection in self.written_collections() {
            if let Err(reason) = self.check_collection(world, collection) {
                world
                    .violations
                    .push(format!("key {}: {reason}", collection.key));
            }
        }
    }
}
