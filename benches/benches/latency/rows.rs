//! The measurement of each row.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_benches::options::{self, seconds};
use quorate_benches::process::average_us;
use quorate_ring::DEFAULT_PARTITIONS;
use quorate_tests::network::Link;
use quorate_tests::wait_until;
use rustix::process::Signal;
use serde_json::Value as Json;

use crate::keys;
use crate::load::LoadHandle;
use crate::nodes::{BUCKET, BenchCluster, LARGE_SET, SETS};
use crate::report::RunResult;
use crate::report::Threshold::{AtLeast, AtMost};
use crate::samples::Summary;

const SECOND: Duration = Duration::from_secs(1);
/// How long a load runs before and after its measurement.
const MARGIN: Duration = Duration::from_secs(3);
/// Only background work that starves takes this long.
const WORK_MAX: Duration = Duration::from_secs(1_800);
const PEAK: &str = "--mix put --in-flight 256";
/// The load of the second credential.
const MODEST: &str = "--mix 1:1 --rate 50";
/// Enough for the nodes to shed load before requests queue in the generator. By default, a node
/// accepts 2,048 connections from one address, including those of the base load.
const OVERLOAD_IN_FLIGHT_MAX: usize = 4_800;
/// The time that the cluster gets to detect a fault.
const DETECTION: Duration = Duration::from_secs(10);

/// Returns the options for a load on the stored keys. `client` selects nodes and a credential.
fn on_stored_keys(client: &str, load: &str) -> String {
    format!(
        "{client} --keys {} --preload 0 --write blind {load}",
        keys()
    )
}

/// Starts a load on all nodes, and warms it up.
fn start(nodes: &BenchCluster, load: &str) -> LoadHandle {
    let load = LoadHandle::start(&nodes.cluster, &on_stored_keys(&nodes.http("main"), load));
    sleep(MARGIN);
    load
}

fn overwrites(rate: f64) -> String {
    format!("--mix put --rate {rate:.0}")
}

fn calm_load() -> String {
    format!("--mix 1:1 --rate {}", options::number("BENCH_RATE", 1_500))
}

fn start_calm(nodes: &BenchCluster) -> LoadHandle {
    start(nodes, &calm_load())
}

/// Measures a load for this time. `first` adds the first figures, and gets the time when the
/// measurement began.
fn steady(
    nodes: &mut BenchCluster,
    load: LoadHandle,
    time: Duration,
    first: impl Fn(&mut RunResult, Instant),
) -> RunResult {
    let began = Instant::now();
    let servers = nodes.cpu_time();
    let generator = load.cpu_time();
    sleep(time);
    let servers = nodes.cpu_time() - servers;
    let generator = load.cpu_time() - generator;
    let mut run = RunResult::new(load.finish());
    first(&mut run, began);
    let all = run.samples().due_in(began..began + time);
    add_latency(&mut run, &all);
    run.aim("failed", all.failed(), AtMost(0.0));
    run.add(
        "CPU per request of the servers, µs",
        average_us(servers, all.served()),
    );
    run.add(
        "CPU per request of the generator, µs",
        average_us(generator, all.served()),
    );
    run
}

fn add_latency(run: &mut RunResult, summary: &Summary) {
    eprintln!("  measured: {} served, {summary}", summary.served());
    run.add("p99, ms", summary.ms(99.0));
    run.add("p50, ms", summary.ms(50.0));
}

pub(crate) fn peak(nodes: &mut BenchCluster, _: f64) -> RunResult {
    let load = start(nodes, PEAK);
    let time = seconds(20);
    steady(nodes, load, time, |run, began| {
        run.add("puts a second", run.samples().goodput(began..began + time));
    })
}

pub(crate) fn calm(nodes: &mut BenchCluster, _: f64) -> RunResult {
    let load = start_calm(nodes);
    steady(nodes, load, seconds(30), |_, _| {})
}

pub(crate) fn later_peak(nodes: &mut BenchCluster, first: f64) -> RunResult {
    let load = start(nodes, PEAK);
    let time = seconds(20);
    steady(nodes, load, time, |run, began| {
        let percent = 100.0 * run.samples().goodput(began..began + time) / first;
        run.aim("% of the first peak", percent, AtLeast(85.0));
    })
}

pub(crate) fn new_peak(nodes: &mut BenchCluster, first: f64) -> RunResult {
    let mut run = peak(nodes, f64::NAN);
    run.add("% of the first peak", 100.0 * run.first_figure() / first);
    run
}

pub(crate) fn sustained(nodes: &mut BenchCluster, peak: f64) -> RunResult {
    let minutes = options::number("BENCH_MINUTES", 30) as u32;
    let load = start(nodes, &overwrites(peak / 2.0));
    let began = Instant::now();
    let cpu_before = nodes.cpu_time();
    let interval = seconds(60);
    let mut level0_files = 0;
    for minute in 1..=minutes {
        sleep((began + interval * minute).saturating_duration_since(Instant::now()));
        level0_files = level0_files.max(nodes.most_level0_files());
    }
    let time = began..began + interval * minutes;
    let cpu = nodes.cpu_time() - cpu_before;
    let mut run = RunResult::new(load.finish());
    let all = run.samples().due_in(time.clone());
    let mut p99: f64 = 0.0;
    for (number, summary) in (1..).zip(run.samples().intervals(time.clone(), interval)) {
        eprintln!("  interval {number}: {summary}");
        p99 = p99.max(summary.ms(99.0));
    }
    run.add("puts a second", run.samples().goodput(time));
    let failed = 10_000.0 * all.failed() / (all.served() + all.failed());
    run.aim("failed, of 10,000", failed, AtMost(1.0));
    run.aim("p99 of the worst interval, ms", p99, AtMost(150.0));
    add_latency(&mut run, &all);
    run.add(
        "CPU per request of the servers, µs",
        average_us(cpu, all.served()),
    );
    run.add("most files in level 0", level0_files as f64);
    run
}

pub(crate) fn large_set(nodes: &mut BenchCluster, _: f64) -> RunResult {
    let read = format!("GET /v1/buckets/{SETS}/crdt/{LARGE_SET}");
    let modest = on_stored_keys(&nodes.http("modest"), MODEST);
    beside_readers(nodes, &nodes.http("main"), &read, &modest)
}

pub(crate) fn redis_large_set(nodes: &mut BenchCluster, _: f64) -> RunResult {
    let read = format!("SMEMBERS {LARGE_SET}");
    let client = nodes.redis("modest");
    let modest = format!("{client} --keys 500 --size 5 --write blind {MODEST}");
    beside_readers(nodes, &nodes.redis("main"), &read, &modest)
}

/// Measures the load `modest` from the moment at which `client` begins to read the large set.
fn beside_readers(nodes: &BenchCluster, client: &str, read: &str, modest: &str) -> RunResult {
    nodes.store_large_sets();
    let mut modest = LoadHandle::start(&nodes.cluster, modest);
    sleep(MARGIN);
    let began = modest.mark("readers");
    let readers = format!("{client} --in-flight 300 -- {read}");
    let readers = LoadHandle::start(&nodes.cluster, &readers);
    sleep(seconds(30));
    let time = began..modest.mark("end");
    let reads = readers.finish().samples.goodput(time.clone());
    let mut run = RunResult::new(modest.finish());
    let meanwhile = run.samples().due_in(time);
    run.aim(
        "second credential: p99, ms",
        meanwhile.ms(99.0),
        AtMost(100.0),
    );
    run.add("second credential: p50, ms", meanwhile.ms(50.0));
    run.aim("second credential: failed", meanwhile.failed(), AtMost(0.0));
    run.add("reads of the set a second", reads);
    run
}

/// Measures the latency while `work` runs. Failures count during the whole load.
fn during(
    mut load: LoadHandle,
    calm_p99: f64,
    event: &'static str,
    work: impl FnOnce(&mut LoadHandle),
) -> RunResult {
    let began = load.mark(event);
    work(&mut load);
    let ended = load.mark("done");
    sleep(MARGIN);
    let mut run = RunResult::new(load.finish());
    let meanwhile = run.samples().due_in(began..ended);
    add_latency(&mut run, &meanwhile);
    run.aim("p99 ÷ calm p99", meanwhile.ms(99.0) / calm_p99, AtMost(3.0));
    let all = run.samples().due_in(run.samples().span());
    run.aim("failed", all.failed(), AtMost(0.0));
    run.add("duration, s", (ended - began).as_secs_f64());
    run
}

/// Polls only once a second, because each poll costs the nodes CPU time.
fn await_work(is_done: impl Fn() -> bool) {
    let has_ended = wait_until(WORK_MAX, || {
        sleep(SECOND);
        is_done()
    });
    assert!(has_ended, "the work does not end");
}

/// Runs `trigger`, and waits until a counter has risen by `rise` on each node.
fn await_rise(nodes: &BenchCluster, counter: &str, rise: i64, trigger: impl FnOnce()) {
    let before = nodes.metric(counter);
    trigger();
    await_work(|| {
        let mut values = nodes.metric(counter).into_iter().zip(&before);
        values.all(|(now, before)| now >= before + rise)
    });
}

/// Measures a command that writes into the directory `out`.
fn during_command(
    nodes: &BenchCluster,
    calm_p99: f64,
    event: &'static str,
    line: &str,
) -> RunResult {
    let out = nodes.cluster.dir().join("out");
    fs::create_dir(&out).expect("a writable directory");
    let run = during(start_calm(nodes), calm_p99, event, |_| {
        drop(nodes.run(line))
    });
    fs::remove_dir_all(out).expect("a writable directory");
    run
}

pub(crate) fn export(nodes: &mut BenchCluster, calm_p99: f64) -> RunResult {
    let line = format!("export {BUCKET} --file out/lines");
    during_command(nodes, calm_p99, "export", &line)
}

pub(crate) fn backup(nodes: &mut BenchCluster, calm_p99: f64) -> RunResult {
    during_command(nodes, calm_p99, "backup", "backup create --to out")
}

pub(crate) fn scrub(nodes: &mut BenchCluster, calm_p99: f64) -> RunResult {
    during(start_calm(nodes), calm_p99, "one round", |_| {
        await_rise(
            nodes,
            "quorate_partitions_scrubbed_total",
            DEFAULT_PARTITIONS.into(),
            || {},
        );
    })
}

pub(crate) fn drop_bucket(nodes: &mut BenchCluster, calm_p99: f64) -> RunResult {
    nodes.fill("old", keys());
    nodes.settle();
    during(start_calm(nodes), calm_p99, "drop", |_| {
        await_rise(nodes, "quorate_dropped_buckets_purged_total", 1, || {
            nodes.run("bucket drop old --confirm old");
        });
    })
}

/// Starts the calm load, drains the subject, and stops it.
fn start_calm_and_stop_subject(nodes: &mut BenchCluster) -> LoadHandle {
    let mut load = start_calm(nodes);
    let others = on_stored_keys(&nodes.http_without_subject(), &calm_load());
    load.replace(&nodes.cluster, &others);
    sleep(SECOND);
    load.mark("node stops");
    nodes.cluster.stop_node(nodes.subject(), WORK_MAX);
    load
}

pub(crate) fn node_returns(nodes: &mut BenchCluster, calm_p99: f64) -> RunResult {
    let load = start_calm_and_stop_subject(nodes);
    sleep(seconds(40));
    during(load, calm_p99, "node returns", |load| {
        nodes.start_node(nodes.subject());
        nodes.cluster.await_node(nodes.subject());
        let all = on_stored_keys(&nodes.http("main"), &calm_load());
        load.replace(&nodes.cluster, &all);
        // The node has caught up when it has completed an exchange with each other replica.
        let name = format!("node-{}", nodes.subject());
        await_work(|| {
            let status = nodes.status().json();
            status["nodes"]
                .as_array()
                .expect("nodes")
                .iter()
                .any(|node| node["name"] == name && node["maintenance"]["oldest"]["never"] == false)
        });
    })
}

pub(crate) fn replacement(nodes: &mut BenchCluster, calm_p99: f64) -> RunResult {
    let load = start_calm_and_stop_subject(nodes);
    nodes.stage_replacement();
    let version = nodes.run("cluster plan -o json").json()["version"].take();
    during(load, calm_p99, "new node copies", |_| {
        nodes.run(&format!("cluster apply --version {version} --follow"));
    })
}

pub(crate) fn overload(nodes: &mut BenchCluster, peak: f64) -> RunResult {
    let modest = on_stored_keys(&nodes.http("modest"), MODEST);
    let modest = LoadHandle::start(&nodes.cluster, &modest);
    let mut load = start(nodes, &overwrites(peak / 2.0));
    let warm = Instant::now();
    sleep(2 * MARGIN);
    let began = load.mark("twice the peak");
    let excess = on_stored_keys(&nodes.http("main"), &overwrites(1.5 * peak));
    let excess = format!("{excess} --in-flight-max {OVERLOAD_IN_FLIGHT_MAX}");
    load.add(&nodes.cluster, &excess);
    sleep(seconds(60));
    let ended = load.mark("end");
    load.stop_last();
    let level0_files = nodes.most_level0_files();
    eprintln!("  status: {}", nodes.status().json()["warnings"]);
    sleep(5 * MARGIN);
    let recovery = ended..Instant::now();
    let mut run = RunResult::new(load.finish());
    let modest = modest.finish().samples.due_in(began..ended);

    let meanwhile = run.samples().due_in(began..ended);
    eprintln!("  measured: {} served, {meanwhile}", meanwhile.served());
    let later = run.samples().due_in(began + SECOND..ended);
    run.aim(
        "p99 after the first second, ms",
        later.ms(99.0),
        AtMost(300.0),
    );
    run.add("p50, ms", meanwhile.ms(50.0));
    let goodput = 100.0 * run.samples().goodput(began..ended) / peak;
    run.aim("goodput, % of the peak", goodput, AtLeast(60.0));
    // In a long overload, deferred background work has resumed by then.
    let last = run.samples().goodput(ended - (ended - began) / 10..ended);
    run.add("goodput in the last tenth, %", 100.0 * last / peak);
    run.add("rejected", meanwhile.rejected());
    run.add(
        "failed otherwise, or not sent",
        meanwhile.failed() - meanwhile.rejected(),
    );
    // The cluster is normal from the first three seconds in a row that have no failure, and at most
    // twice the earlier p99. That p99 omits the last second, whose requests meet the overload.
    let p99_max = 2.0 * run.samples().due_in(warm..began - SECOND).ms(99.0);
    let is_normal = |second: &Summary| second.failed() == 0.0 && second.ms(99.0) <= p99_max;
    let after = run.samples().intervals(recovery, SECOND);
    let normal = after
        .windows(3)
        .position(|three| three.iter().all(is_normal))
        .map_or(f64::INFINITY, |seconds| seconds as f64);
    run.aim("normal again after, s", normal, AtMost(5.0));
    let served = 100.0 * modest.served() / (modest.served() + modest.failed());
    run.aim("second credential: served, %", served, AtLeast(99.0));
    run.add("second credential: p99, ms", modest.ms(99.0));
    run.add("most files in level 0", level0_files as f64);
    run
}

/// Measures a fault of the subject. `inject` is called again after each check of the status.
fn faulty(
    nodes: &mut BenchCluster,
    failed_max: Option<f64>,
    mut inject: impl FnMut(&mut BenchCluster),
) -> RunResult {
    let others = nodes.http_without_subject();
    let puts = |kind| format!("{others} --mix put --size 4096 --rate 50 --write {kind}");
    let mut load = LoadHandle::start(&nodes.cluster, &puts("new"));
    load.add(&nodes.cluster, &puts("if-absent"));
    sleep(2 * MARGIN);
    let began = load.mark("fault") + DETECTION;
    let ended = began + seconds(30);
    let mut checks = 0.0;
    let mut named = 0.0;
    while Instant::now() < ended {
        inject(nodes);
        sleep(3 * SECOND);
        if Instant::now() >= began {
            checks += 1.0;
            named += f64::from(status_names_subject(nodes));
        }
    }
    let mut run = RunResult::new(load.finish());
    let meanwhile = run.samples().due_in(began..ended);
    match failed_max {
        Some(max) => run.aim("failed", meanwhile.failed(), AtMost(max)),
        None => run.add("failed", meanwhile.failed()),
    }
    add_latency(&mut run, &meanwhile);
    // A fault delays about 1 % of the puts, so the p99 is unstable. Their share varies less.
    run.add("over 100 ms, %", meanwhile.percent_slower_than(100.0));
    let named = 100.0 * named / checks;
    run.aim("`status --check` names the node, %", named, AtLeast(100.0));
    run
}

fn status_names_subject(nodes: &BenchCluster) -> bool {
    let status = nodes.status();
    let report: Json = serde_json::from_slice(&status.stdout).unwrap_or_default();
    let warnings = &report["warnings"];
    eprintln!("  status: {warnings}");
    let subject = Json::from(format!("node-{}", nodes.subject()));
    let warnings = warnings.as_array().into_iter().flatten();
    let mut affected = warnings.filter_map(|warning| warning["nodes"].as_array());
    status.code == Some(1) && affected.any(|names| names.contains(&subject))
}

pub(crate) fn killed(nodes: &mut BenchCluster, _: f64) -> RunResult {
    let mut alive = Some(nodes.subject());
    faulty(nodes, None, |nodes| {
        nodes.cluster.kill_nodes(alive.take().as_slice())
    })
}

/// Limits the traffic towards the subject to 700 kbit/s. The shaper limits each connection, so each
/// of the four peers gets a quarter.
pub(crate) fn slow_link(nodes: &mut BenchCluster, failed_max: f64) -> RunResult {
    let link = Link {
        bytes_per_second: Some(700_000 / 8 / 4),
        ..Link::default()
    };
    faulty(nodes, Some(failed_max), |nodes| {
        let network = nodes.network.as_ref().expect("the shaper runs");
        for peer in nodes.members() {
            network.set(*peer, nodes.subject(), link);
        }
    })
}

/// Freezes the subject for two of every five seconds. The status is checked while it runs.
pub(crate) fn flapping(nodes: &mut BenchCluster, failed_max: f64) -> RunResult {
    faulty(nodes, Some(failed_max), |nodes| {
        let subject = nodes.cluster.node(nodes.subject());
        subject.signal(Signal::STOP);
        sleep(2 * SECOND);
        subject.signal(Signal::CONT);
    })
}

pub(crate) fn hanging_sync(nodes: &mut BenchCluster, failed_max: f64) -> RunResult {
    faulty(nodes, Some(failed_max), |nodes| {
        fs::write(nodes.hanging_syncs_file(), "").expect("a writable directory");
    })
}
