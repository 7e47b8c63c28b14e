//! With `durability = "fsync"`, acknowledged writes survive when all machines lose power under
//! load.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use quorate_client::{Client, ClientConfig, Error};
use quorate_tests::{Cluster, disk};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The number of concurrent writers. They are enough that the committer has unfinished batches when
/// the processes die.
const WRITERS: u64 = 8;
/// The number of acknowledged rounds, of two writes each, before the processes are killed. More
/// rounds would only make the test longer, because only the last batch is at risk.
const ROUNDS_MIN: usize = 200;
/// The timeout for each step, also on a busy machine.
const BOUND: Duration = Duration::from_secs(60);

/// The writes of one writer that were acknowledged before the cluster died.
struct AcknowledgedWrites {
    writer: u64,
    /// The writer writes keys with ascending numbers once each. All keys below this number were
    /// acknowledged.
    written: u64,
    /// The writer also overwrites one key again and again, each time with the previous context.
    /// This is the last value that was acknowledged.
    overwritten: u64,
}

fn value(writer: u64, number: u64) -> String {
    format!("value {number} of writer {writer} {}", "x".repeat(300))
}

async fn write_until_rejected(
    client: Client,
    writer: u64,
    acknowledged: mpsc::UnboundedSender<()>,
) -> AcknowledgedWrites {
    let mut acknowledged_writes = AcknowledgedWrites {
        writer,
        written: 0,
        overwritten: 0,
    };
    let mut context = None;
    loop {
        let outcome: Result<(), Error> = async {
            let number = acknowledged_writes.written;
            client
                .bucket("once")
                .put(format!("{writer}/{number}"), value(writer, number))
                .await?;
            acknowledged_writes.written += 1;
            let number = acknowledged_writes.overwritten + 1;
            let put = client
                .bucket("again")
                .put(writer.to_string(), value(writer, number))
                .context(context.take());
            context = Some(put.await?);
            acknowledged_writes.overwritten = number;
            Ok(())
        }
        .await;
        if outcome.is_err() {
            return acknowledged_writes;
        }
        // The receiver may be gone, because it stops after enough rounds.
        let _ = acknowledged.send(());
    }
}

async fn connect(cluster: &Cluster) -> Client {
    let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");
    Client::connect(config).await.expect("the nodes are ready")
}

/// Removes what was written to the logs of a database after the last sync. The operating system
/// keeps it when a process is killed, but not when the power fails. Returns the number of bytes.
fn forget_unsynced(database: &Path, synced_lengths: &str) -> u64 {
    let mut lengths: BTreeMap<&Path, u64> = BTreeMap::new();
    for line in synced_lengths.lines() {
        let (length, path) = line.split_once(' ').expect("a length and a path");
        let length: u64 = length.parse().expect("a number");
        let longest = lengths.entry(Path::new(path)).or_default();
        *longest = length.max(*longest);
    }
    let database = database.canonicalize().expect("a directory");
    let mut forgotten = 0;
    for entry in fs::read_dir(database).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let synced = lengths.get(&*path).copied().unwrap_or(0);
            let log = File::options().write(true).open(&path).expect("a log");
            let written = log.metadata().expect("a log").len();
            log.set_len(synced.min(written)).expect("a writable log");
            forgotten += written.saturating_sub(synced);
        }
    }
    forgotten
}

#[tokio::test]
#[ignore = "slow"]
async fn acknowledged_writes_survive_a_power_failure_of_all_machines() {
    let mut cluster = Cluster::init(3);
    let synced_lengths = cluster.dir().join("synced");
    let dir = cluster.dir().to_owned();
    cluster.start_all_with(|_, server| {
        disk::control(server, &dir);
        server.env("SYNCED_LENGTHS", &synced_lengths);
    });
    let client = connect(&cluster).await;
    let (acknowledged, mut rounds) = mpsc::unbounded_channel();
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            tokio::spawn(write_until_rejected(
                client.clone(),
                writer,
                acknowledged.clone(),
            ))
        })
        .collect();
    drop((client, acknowledged));
    let enough = async {
        for _ in 0..ROUNDS_MIN {
            rounds
                .recv()
                .await
                .expect("a writer goes on as long as the cluster lives");
        }
    };
    timeout(BOUND, enough)
        .await
        .expect("the cluster takes writes");
    for number in 1..=3 {
        cluster.node(number).signal(Signal::KILL);
    }
    for number in 1..=3 {
        cluster.node(number).ended(BOUND);
    }
    let mut acknowledged_writes = Vec::new();
    for writer in writers {
        let ended = timeout(BOUND, writer)
            .await
            .expect("a writer ends when its cluster is gone");
        acknowledged_writes.push(ended.expect("a writer does not panic"));
    }

    let synced_lengths = fs::read_to_string(synced_lengths).expect("the nodes have synced");
    let mut forgotten = 0;
    for number in 1..=3 {
        let database = cluster.data_dir(number).join("db");
        forgotten += forget_unsynced(&database, &synced_lengths);
        cluster.start_node(number);
    }
    cluster.await_all();
    let client = connect(&cluster).await;
    let mut acknowledged = 0;
    for AcknowledgedWrites {
        writer,
        written,
        overwritten,
    } in acknowledged_writes
    {
        acknowledged += written + overwritten;
        for number in 0..written {
            let key = format!("{writer}/{number}");
            let held = client
                .bucket("once")
                .get(&key)
                .await
                .expect("the nodes respond")
                .unwrap_or_else(|| panic!("{key} was acknowledged and is lost"));
            assert_eq!(held.siblings.len(), 1, "{key}");
            assert_eq!(held.siblings[0].value.data, value(writer, number), "{key}");
        }
        if overwritten == 0 {
            continue;
        }
        // The put after the last acknowledged one has an unknown outcome. It had the context of the
        // previous put. So exactly one of the two values is there.
        let held = client
            .bucket("again")
            .get(writer.to_string())
            .await
            .expect("the nodes respond")
            .expect("it was overwritten and never deleted");
        let values: Vec<_> = held
            .siblings
            .iter()
            .map(|sibling| &sibling.value.data)
            .collect();
        let last = value(writer, overwritten);
        let next = value(writer, overwritten + 1);
        assert!(
            values.len() == 1 && (values[0] == &last || values[0] == &next),
            "writer {writer}: {values:?}"
        );
    }
    eprintln!(
        "{acknowledged} writes were acknowledged, and none is lost with {forgotten} bytes that \
         were not synced"
    );
}
