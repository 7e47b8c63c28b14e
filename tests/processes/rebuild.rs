//! A rebuild survives crashes of the receiver and of a sender, while a client writes and deletes.

use std::fs;
use std::io::ErrorKind;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::checker::{BOUND, StopOnDrop};
use quorate_tests::{Cluster, http, wait_until};
use rand::RngExt as _;

const SENDERS: [u16; 2] = [1, 2];
const RECEIVER: u16 = 3;
const BUCKET: &str = "rebuild";

/// With 4 partitions, each stream has about 8 pages, so the kills interrupt streams in the middle.
const PARTITIONS: &str = "4";
const PRELOADED_KEYS: usize = 512;
const PRELOADED_VALUE_BYTES: usize = 16 << 10;
const PRELOAD_THREADS: usize = 8;
/// Streaming takes over 10 seconds at this rate. Each kill follows the first page after a start.
const STREAM_BYTES_PER_SECOND: &str = "524288";
const REBUILD_MAX: Duration = Duration::from_secs(120);

/// Each phase of the test writes its own keys, so that later writes cannot hide a lost one. Most
/// keys belong to no phase, and reach the receiver only through the rebuild.
const PRELOADED_KEYS_PER_PHASE: usize = 32;
const NEW_KEYS_PER_PHASE: usize = 8;
const PHASES: usize = 5;
const ACKNOWLEDGED_PER_PHASE_MIN: usize = 20;

const PAGES: &str = "quorate_stream_pages_total";
const RECOVERING: &str = "quorate_partitions_recovering";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Acknowledged,
    Rejected,
    Unknown,
}

/// The expected state of a key. A value of `None` means that the key does not exist.
struct KeyModel {
    name: String,
    /// The result of the last acknowledged write.
    acknowledged: Option<String>,
    /// The causal context that covers `acknowledged`.
    context: String,
    /// The results of writes with an unknown outcome. There is at most one, because the key is not
    /// written afterwards.
    unknown: Vec<Option<String>>,
}

impl KeyModel {
    fn new(name: String) -> KeyModel {
        KeyModel {
            name,
            acknowledged: None,
            context: "none".to_owned(),
            unknown: Vec::new(),
        }
    }

    /// Puts `value`, or deletes the key if it is `None`, and records the outcome.
    fn write(&mut self, origin: &str, quorum: &str, value: Option<String>) -> Outcome {
        let name = &self.name;
        let url = format!("{origin}/v1/buckets/{BUCKET}/keys/{name}?w={quorum}&timeout=15s");
        // Use a new connection, so that a refused connection proves that nothing was sent.
        let agent = http();
        let context = self.context.as_str();
        let result = match &value {
            Some(value) => agent
                .put(&url)
                .header("quorate-context", context)
                .send(value.as_str()),
            None => agent.delete(&url).header("quorate-context", context).call(),
        };
        match result {
            Ok(response) if response.status() == 204 => {
                self.context = match &value {
                    Some(_) => {
                        let header = &response.headers()["quorate-context"];
                        header.to_str().unwrap().to_owned()
                    }
                    None => "none".to_owned(),
                };
                self.acknowledged = value;
                Outcome::Acknowledged
            }
            Ok(response) if response.status() == 503 => Outcome::Rejected,
            Ok(response) if response.status() != 504 => panic!("{url}: {}", response.status()),
            Err(ureq::Error::ConnectionFailed) => Outcome::Rejected,
            Err(ureq::Error::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => {
                Outcome::Rejected
            }
            _ => {
                self.unknown.push(value);
                Outcome::Unknown
            }
        }
    }

    /// Asserts that the receiver returns an expected value, without siblings.
    fn assert_on_receiver(&self, cluster: &Cluster) {
        let url = cluster.url(RECEIVER, BUCKET, &self.name);
        let request = http().get(format!("{url}?r=1&sloppy=false&timeout=15s"));
        let mut response = request.call().unwrap();
        let body = response.body_mut().read_to_string().unwrap();
        let found = match response.status().as_u16() {
            200 => Some(body),
            404 => None,
            status => panic!("{url}: {status}: {body:.500}"),
        };
        assert!(
            found == self.acknowledged || self.unknown.contains(&found),
            "{url}: found {:.60}, expected {:.60}",
            found.as_deref().unwrap_or("no value"),
            self.acknowledged.as_deref().unwrap_or("no value"),
        );
    }
}

fn throttle(_number: u16, server: &mut Command) {
    server.args(["--stream-bytes-per-second", STREAM_BYTES_PER_SECOND]);
}

/// Writes the initial values to all nodes. Returns the models of all keys, starting with those of
/// the phases.
fn preload(cluster: &Cluster) -> Vec<KeyModel> {
    let mut keys: Vec<KeyModel> = (0..PRELOADED_KEYS)
        .map(|number| KeyModel::new(format!("old-{number:04}")))
        .collect();
    thread::scope(|scope| {
        for chunk in keys.chunks_mut(PRELOADED_KEYS / PRELOAD_THREADS) {
            let origin = cluster.origin(SENDERS[0]);
            scope.spawn(move || {
                for key in chunk {
                    let value = key.name.repeat(PRELOADED_VALUE_BYTES / key.name.len());
                    let is_sent = wait_until(BOUND, || {
                        key.write(&origin, "all", Some(value.clone())) != Outcome::Rejected
                    });
                    assert!(is_sent, "{} was rejected", key.name);
                }
            });
        }
    });
    for phase in 0..PHASES {
        let index = phase * (PRELOADED_KEYS_PER_PHASE + NEW_KEYS_PER_PHASE);
        for number in 0..NEW_KEYS_PER_PHASE {
            keys.insert(index, KeyModel::new(format!("new-{phase}-{number}")));
        }
    }
    keys
}

/// Puts and deletes random keys at random nodes, until `action` has returned and enough writes are
/// acknowledged.
fn write_during<T>(
    origins: &[String],
    keys: &mut [KeyModel],
    quorum: &str,
    action: impl FnOnce() -> T,
) -> T {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut rng = rand::rng();
            let mut acknowledged = 0;
            let has_finished = wait_until(REBUILD_MAX + BOUND, || {
                let origin = &origins[rng.random_range(0..origins.len())];
                let index = rng.random_range(0..keys.len());
                let key = &mut keys[index];
                let value = if key.acknowledged.is_some() && rng.random_bool(0.5) {
                    None
                } else {
                    Some(format!("{} version {acknowledged}", key.name))
                };
                if key.unknown.is_empty()
                    && key.write(origin, quorum, value) == Outcome::Acknowledged
                {
                    acknowledged += 1;
                }
                is_done.load(Ordering::Relaxed) && acknowledged >= ACKNOWLEDGED_PER_PHASE_MIN
            });
            assert!(has_finished, "{acknowledged} writes were acknowledged");
        });
        let _stop = StopOnDrop(&is_done);
        action()
    })
}

/// Starts the receiver, and waits until it has merged a stream page and still needs more.
fn start_receiver(cluster: &mut Cluster) {
    cluster.start_node_with(RECEIVER, throttle);
    let is_streaming = wait_until(BOUND, || {
        cluster.metric(RECEIVER, PAGES) > Some(0) && cluster.metric(RECEIVER, RECOVERING) > Some(0)
    });
    assert!(is_streaming, "no rebuild is in progress");
}

fn sent_bytes(cluster: &Cluster) -> [i64; 2] {
    SENDERS.map(|node| {
        let metric = cluster.metric(node, "quorate_quic_sent_bytes_total");
        metric.expect("the sender is running")
    })
}

#[test]
#[ignore = "slow"]
fn a_rebuilt_node_has_every_key_after_receiver_and_sender_crashes() {
    let mut cluster = Cluster::init_as(3, 0, &["--partitions", PARTITIONS]);
    cluster.start_all_with(throttle);
    let origins: Vec<String> = (1..=3).map(|node| cluster.origin(node)).collect();
    let mut keys = preload(&cluster);
    let mut phases = keys.chunks_mut(PRELOADED_KEYS_PER_PHASE + NEW_KEYS_PER_PHASE);

    cluster.kill_node(RECEIVER);
    fs::remove_dir_all(cluster.data_dir(RECEIVER)).unwrap();
    write_during(&origins, phases.next().unwrap(), "2", || {
        start_receiver(&mut cluster);
        cluster.kill_node(RECEIVER);
    });
    // The receiver misses these writes.
    write_during(&origins, phases.next().unwrap(), "2", || {});

    let before = sent_bytes(&cluster);
    let (sender, pages_after_kill) = write_during(&origins, phases.next().unwrap(), "2", || {
        // A stream after the restart proves that the first kill interrupted the rebuild.
        start_receiver(&mut cluster);
        // All streams may come from one sender, so kill the busier one.
        let after = sent_bytes(&cluster);
        let sender = if after[0] - before[0] > after[1] - before[1] {
            SENDERS[0]
        } else {
            SENDERS[1]
        };
        cluster.kill_node(sender);
        (sender, cluster.metric(RECEIVER, PAGES).unwrap())
    });
    // The sender misses these writes, so each quorum includes the receiver.
    write_during(&origins, phases.next().unwrap(), "2", || {});

    // With a smaller quorum, a write to a recovered partition could miss the receiver.
    write_during(&origins, phases.next().unwrap(), "all", || {
        cluster.start_node_with(sender, throttle);
        let is_rebuilt = wait_until(REBUILD_MAX, || {
            cluster.metric(RECEIVER, RECOVERING) == Some(0)
        });
        assert!(is_rebuilt, "the rebuild has not finished");
    });
    assert!(
        cluster.metric(RECEIVER, PAGES) > Some(pages_after_kill),
        "the streams ended before the sender was killed"
    );

    // Read the receiver alone, so that neither a quorum nor read repair can supply a missing key.
    cluster.kill_nodes(&SENDERS);
    let is_alone = wait_until(BOUND, || {
        cluster.metric(RECEIVER, "quorate_peers_up") == Some(0)
    });
    assert!(is_alone, "the receiver still has peers");
    for key in &keys {
        key.assert_on_receiver(&cluster);
    }
}
