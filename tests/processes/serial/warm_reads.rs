//! A busy CPU is not taken for a slow disk: a node prefetches nothing from a warm page cache.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, http, wait_until};

const BOUND: Duration = Duration::from_secs(60);
const BUSY_THREADS_PER_CORE: usize = 3;
/// Each client reads a key of its own. Together they keep the node busy, so that it is preempted.
const CLIENTS: i64 = 4;
const READS_PER_CLIENT: i64 = 400;
/// A value does not fit into the block cache. Its read is long enough to be preempted often.
const VALUE_BYTES: usize = 1 << 20;

fn small_cache(_number: u16, server: &mut Command) {
    server.env("QUORATE_BLOCK_CACHE_BYTES", "256 KiB");
}

/// Lets the node read each value this often. `HEAD` spares the transfer of the values.
fn read_values(cluster: &Cluster, times: i64) {
    thread::scope(|scope| {
        for key in 0..CLIENTS {
            let agent = http();
            let url = cluster.url(1, "b", &key.to_string());
            scope.spawn(move || {
                for _ in 0..times {
                    assert_eq!(agent.head(&url).call().unwrap().status(), 200);
                }
            });
        }
    });
}

#[test]
#[ignore = "measures latency or memory"]
fn preempted_reads_do_not_turn_prefetch_on() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start_with(1, small_cache);
    let value = "v".repeat(VALUE_BYTES);
    for key in 0..CLIENTS {
        let url = cluster.url(1, "b", &key.to_string());
        assert_eq!(http().put(&url).send(&value).unwrap().status(), 204);
    }
    // The restart writes the values into files, which stay in the page cache.
    cluster.kill_node(1);
    cluster.start_all_with(small_cache);

    let metric = |name: &str| cluster.metric(1, name).expect("the node has this metric");
    let prefetches = || metric("quorate_storage_read_wait_seconds_count");
    let block_reads = || metric("quorate_storage_block_reads_total");
    // The first reads may really block, for example to load the code of the binary.
    let is_warm = wait_until(BOUND, || {
        let before = prefetches();
        read_values(&cluster, 10);
        prefetches() == before
    });
    assert!(is_warm, "the node prefetches on an idle machine");

    let prefetches_before = prefetches();
    let block_reads_before = block_reads();
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        let cores = thread::available_parallelism().unwrap().get();
        for _ in 0..BUSY_THREADS_PER_CORE * cores {
            scope.spawn(|| {
                while !ended.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        read_values(&cluster, READS_PER_CLIENT);
    });
    let misses = block_reads() - block_reads_before;
    assert!(misses >= CLIENTS * READS_PER_CLIENT, "{misses} misses");
    assert_eq!(prefetches(), prefetches_before);
    assert_eq!(metric("quorate_storage_reads_slow"), 0);
}
