//! Random buckets of every kind and consistency.
//!
//! The restore is interrupted and resumed. Then some keys are deleted and brought back. Each time,
//! the target must have the contents of the source. Set `QUORATE_SEED` to try another seed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate_backup::{BackupPayload, Paginator};
use quorate_client::{Client, Consistency, Kind};
use quorate_crdt::redis::{RedisValue, Score};
use quorate_crdt::{KeyCommand, Operation};
use quorate_protocol::{
    Action, Change, ExpirySpec, KeyWrite, ListRequest, NewValue, Options, Quorum, Request,
    VALUE_BYTES_MAX, Value, Write,
};
use quorate_testing::Cluster;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::missing_keys::missing_only;
use super::{Backup, back_up, client_of, repository, resuming};

const BUCKET: &str = "b";
const SMALL_KEYS: usize = 24;

/// A value that is built by `writes` writes, each with `items` items of `bytes` bytes.
#[derive(Clone, Copy, Debug)]
struct Shape {
    writes: usize,
    items: usize,
    bytes: usize,
}

struct Workload {
    kind: Kind,
    consistency: Consistency,
    rng: ChaCha8Rng,
}

impl Workload {
    fn has_siblings(&self) -> bool {
        self.kind == Kind::MultiValue && self.consistency == Consistency::Eventual
    }

    /// Shapes beyond the item limit and beyond the size limit. Collections need several requests.
    fn oversized_shapes(&mut self) -> Vec<Shape> {
        let shape = |writes, items, bytes| Shape {
            writes,
            items,
            bytes,
        };
        let extra = self.rng.random_range(1..100);
        match self.kind {
            _ if self.has_siblings() => vec![shape(2, 512 + extra, 1), shape(5, 1, 7 << 20)],
            Kind::MultiValue | Kind::Lww => vec![shape(1, 1, VALUE_BYTES_MAX + extra)],
            Kind::Counter => vec![shape(3 + extra % 5, 1, 0)],
            Kind::Set | Kind::Map => vec![shape(2, 10_000 + extra, 1), shape(3, 10, 200_000)],
            _ => vec![shape(2, 32_768 + extra, 1), shape(2, 3, 6 << 20)],
        }
    }

    async fn fill(&mut self, client: &Client, key: &str, shape: Shape, lifetime: ExpirySpec) {
        let variant: u8 = self.rng.random();
        for index in 0..shape.writes {
            let ids = index * shape.items..(index + 1) * shape.items;
            let text = |id| format!("{id}{}", "x".repeat(shape.bytes));
            let operation = match self.kind {
                Kind::MultiValue | Kind::Lww => {
                    let count = if self.has_siblings() { shape.items } else { 1 };
                    let values = ids.take(count).map(|id| NewValue {
                        value: Value {
                            meta: vec![("variant".to_owned(), variant.to_string())],
                            ..Value::new(text(id))
                        },
                        lifetime: Some(lifetime),
                    });
                    self.write(client, key, Action::Put(values.collect())).await;
                    continue;
                }
                Kind::Counter if shape.writes == 1 => {
                    Operation::Increment(self.rng.random_range(-5..5))
                }
                Kind::Counter => {
                    Operation::Increment([i64::MIN, i64::MAX][usize::from(variant % 2)])
                }
                Kind::Set => add(ids.map(text)),
                Kind::Map => update(ids.map(|id| self.random_field(id, text(id)))),
                _ => {
                    // Only small values may be strings.
                    let variants = if shape.writes == 1 { 5 } else { 4 };
                    let part = redis_value(variant % variants, ids, text);
                    Operation::Redis(match index {
                        0 => KeyCommand::restore(&part),
                        _ => KeyCommand::restore_more(&part),
                    })
                }
            };
            let change = Change {
                operations: vec![operation.encode()],
                lifetime: Some(lifetime),
                ..Change::default()
            };
            self.write(client, key, Action::Change(change)).await;
        }
    }

    fn random_field(&mut self, id: usize, text: String) -> (String, Operation) {
        let increment = Operation::Increment(self.rng.random_range(-99..99));
        let (kind, operation) = match self.rng.random_range(0..5) {
            _ if id == 0 => ("register", Operation::Assign(text)),
            0 => ("register", Operation::Assign(text)),
            1 => ("counter", increment),
            2 => ("flag", Operation::Flag(true)),
            3 => ("set", add([text])),
            _ => ("map", update([("inner_counter".to_owned(), increment)])),
        };
        (format!("f{id}_{kind}"), operation)
    }

    async fn write(&self, client: &Client, key: &str, action: Action) {
        let mut write = Write::one(KeyWrite::new(BUCKET, key, action));
        write.keys[0].context = self.has_siblings().then(Bytes::new);
        write.options.w = Some(Quorum::Majority);
        write.options.allow_oversized = true;
        client.call(Request::Write(write), None).await.unwrap();
    }
}

fn add(elements: impl IntoIterator<Item = String>) -> Operation {
    Operation::Change {
        add: elements.into_iter().collect(),
        remove: Vec::new(),
    }
}

fn update(fields: impl IntoIterator<Item = (String, Operation)>) -> Operation {
    Operation::Update {
        update: fields
            .into_iter()
            .map(|(name, operation)| (name.parse().unwrap(), operation))
            .collect(),
        remove: Vec::new(),
    }
}

fn redis_value(variant: u8, ids: Range<usize>, text: impl Fn(usize) -> String) -> RedisValue {
    let item = |id| Bytes::from(text(id));
    match variant {
        0 => RedisValue::Set(ids.map(item).collect()),
        1 => RedisValue::List(ids.map(item).collect()),
        2 => RedisValue::Hash(ids.map(|id| (id.to_string().into(), item(id))).collect()),
        3 => RedisValue::SortedSet(
            ids.map(|id| (item(id), Score::new(id as f64).unwrap()))
                .collect(),
        ),
        _ => RedisValue::String(item(ids.end)),
    }
}

async fn contents(client: &Client) -> BTreeMap<String, BackupPayload> {
    let mut pages = Paginator::new(ListRequest {
        bucket: BUCKET.to_owned(),
        options: Options {
            r: Some(Quorum::All),
            allow_oversized: true,
            ..Options::default()
        },
        ..ListRequest::default()
    });
    let mut contents = BTreeMap::new();
    while let Some(page) = pages.next(client, None).await.unwrap() {
        for mut entry in page {
            match &mut entry.content {
                BackupPayload::Values(values) => {
                    values.sort_by(|a, b| a.value.data.cmp(&b.value.data))
                }
                // A value that replaces a deleted one may expire a few milliseconds later.
                BackupPayload::Crdt(stored) => {
                    stored.expires_ms = stored.expires_ms.map(|ms| ms - ms % 100);
                }
            }
            contents.insert(entry.key, entry.content);
        }
    }
    contents
}

async fn round_trip(kind: Kind, consistency: Consistency, is_oversized: bool) {
    let seed = std::env::var("QUORATE_SEED").map_or(0, |seed| seed.parse().unwrap());
    println!("seed {seed}, {kind:?}, {consistency:?}");
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    rng.set_stream(2 * kind as u64 + consistency as u64);
    let mut workload = Workload {
        kind,
        consistency,
        rng,
    };
    let old = Cluster::start(1);
    let source = client_of(&old);
    let mut bucket = source
        .ensure_bucket(BUCKET)
        .kind(kind)
        .consistency(consistency);
    if consistency == Consistency::Eventual && workload.rng.random() {
        bucket = bucket.default_r(1).default_w(1);
    }
    bucket.await.unwrap();

    let mut shapes = Vec::new();
    for _ in 0..SMALL_KEYS {
        shapes.push(Shape {
            writes: 1,
            items: workload.rng.random_range(1..8),
            bytes: workload.rng.random_range(0..300),
        });
    }
    if is_oversized {
        shapes.extend(workload.oversized_shapes());
    }
    let expiry = UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(86_400);
    let (_dir, repository) = repository();
    // In half of the runs, the restored backup is incremental.
    let first_backup_at = workload.rng.random_range(0..2 * SMALL_KEYS);
    for (index, shape) in shapes.iter().enumerate() {
        let key = index.to_string();
        let lifetime = if workload.rng.random_bool(0.25) {
            ExpirySpec::Until(expiry.as_secs() * 1_000)
        } else {
            ExpirySpec::Unlimited
        };
        workload.fill(&source, &key, *shape, lifetime).await;
        if index == first_backup_at {
            back_up(&source, &repository).await;
        }
    }
    let manifest = back_up(&source, &repository).await;
    let backup = Backup {
        _dir,
        repository,
        manifest,
    };
    let backed_up = contents(&source).await;
    assert_eq!(backed_up.len(), shapes.len());
    if workload.has_siblings() {
        for (index, shape) in shapes.iter().enumerate() {
            assert_eq!(
                backed_up[&index.to_string()].siblings(),
                shape.writes * shape.items
            );
        }
    }

    let new = Cluster::start(workload.rng.random_range(2..=4));
    let target = client_of(&new);
    Box::pin(backup.interrupt_after_first_key(&target)).await;
    let resumed = backup.restore(&target, &resuming()).await.unwrap();
    assert!(resumed.is_complete(), "{resumed:?}");
    assert_contents(&target, &backed_up).await;

    let deleted = ["1", "10", "11"];
    for key in deleted {
        target.bucket(BUCKET).delete(key).await.unwrap();
    }
    let restored = backup
        .restore(&target, &missing_only(&[], &["1"]))
        .await
        .unwrap();
    assert_eq!(restored.keys, deleted.len() as u64, "{restored:?}");
    assert_contents(&target, &backed_up).await;
}

async fn assert_contents(client: &Client, expected: &BTreeMap<String, BackupPayload>) {
    let found = contents(client).await;
    assert!(found.keys().eq(expected.keys()));
    for (key, content) in &found {
        assert!(
            *content == expected[key],
            "key {key}: found {:.500}, expected {:.500}",
            format!("{content:?}"),
            format!("{:?}", expected[key]),
        );
    }
}

macro_rules! round_trips {
    ($($name:ident: $kind:ident),*) => {$(
        mod $name {
            use super::*;

            #[tokio::test]
            async fn small_values() {
                round_trip(Kind::$kind, Consistency::Eventual, false).await;
                round_trip(Kind::$kind, Consistency::Linearizable, false).await;
            }

            #[tokio::test]
            #[ignore = "slow"]
            async fn oversized_values() {
                round_trip(Kind::$kind, Consistency::Eventual, true).await;
                round_trip(Kind::$kind, Consistency::Linearizable, true).await;
            }
        }
    )*};
}

round_trips!(multi_value: MultiValue, lww: Lww, counter: Counter, set: Set, map: Map, redis: Redis);
