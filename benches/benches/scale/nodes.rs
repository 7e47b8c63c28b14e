//! Server processes: how to start them, to wait for them, and to read their figures.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use quorate_benches::cluster::command;
use quorate_benches::load::{BenchReport, bench};
use quorate_benches::options;
use quorate_benches::process::{IDLE_CORES, Memory, measure_cores, memory};
use quorate_tests::{Cluster, Process};
use rustix::fs::{Advice, fadvise};

pub(crate) const ALL: [u16; 3] = [1, 2, 3];
/// The node that is restarted, or loses its disk.
pub(crate) const SUBJECT: u16 = 3;
pub(crate) const PARTITIONS: u64 = quorate_ring::DEFAULT_PARTITIONS as u64;
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// Each look at metrics or at the status costs the nodes some CPU time, which is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this time, the metrics show everything that a node has done.
const METRICS_AGE_MAX: Duration = Duration::from_secs(2);

/// The interval of the scrub, of anti-entropy and of the garbage collection of tombstones.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum MaintenanceInterval {
    Default,
    /// Two seconds.
    Short,
}

/// Adds settings to the command that starts a node. It also gets the directory of the cluster.
type Settings = Box<dyn Fn(u16, &mut Command, &Path) + Sync>;

pub(crate) struct BenchCluster {
    pub(crate) cluster: Cluster,
    pids: Vec<u32>,
    settings: Settings,
    // Declared last, because a cgroup can only be removed after its processes have ended.
    cgroups: Vec<Cgroup>,
}

impl BenchCluster {
    /// Starts a new cluster, and waits until it is ready.
    pub(crate) fn start(interval: MaintenanceInterval) -> BenchCluster {
        BenchCluster::start_with(interval, Box::new(|_, _, _| {}))
    }

    pub(crate) fn start_with(interval: MaintenanceInterval, settings: Settings) -> BenchCluster {
        let mut nodes = BenchCluster {
            cluster: Cluster::init(ALL.len() as u16),
            pids: vec![0; ALL.len()],
            settings,
            cgroups: Vec::new(),
        };
        for node in ALL {
            nodes.start_node(node, interval);
        }
        nodes.cluster.await_all();
        nodes
    }

    fn start_node(&mut self, node: u16, interval: MaintenanceInterval) -> Instant {
        let index = usize::from(node) - 1;
        let mut server = match self.cgroups.get(index) {
            Some(cgroup) => self.cluster.server_after(node, &cgroup.line_to_enter()),
            None => self.cluster.server(node),
        };
        if std::env::var_os("QUORATE_DURABILITY").is_none() {
            server.env("QUORATE_DURABILITY", "os");
        }
        if interval == MaintenanceInterval::Short {
            server.env("QUORATE_TEST_INTERVAL", "2s");
        }
        (self.settings)(node, &mut server, self.cluster.dir());
        self.cluster.start_node_as(node, &mut server);
        self.pids[index] = self.cluster.node(node).id();
        Instant::now()
    }

    /// Restarts a node, and waits until it is ready. Returns when the new process began.
    pub(crate) fn restart(&mut self, node: u16, interval: MaintenanceInterval) -> Instant {
        self.cluster.stop_node(node, wait_max());
        let began = self.start_node(node, interval);
        let address = self.cluster.address(node);
        let seconds = wait_max().as_secs();
        self.run(&format!("ready --endpoint {address} --timeout {seconds}s"));
        began
    }

    /// Restarts each node with this much memory, in a new cgroup below `parent`.
    pub(crate) fn limit_memory(&mut self, parent: &Path, bytes: u64) {
        let create = |node| Cgroup::create(parent.join(format!("quorate-{node}")), bytes);
        self.cgroups = ALL.map(create).into();
        for node in ALL {
            self.restart(node, MaintenanceInterval::Default);
        }
        // Pages that were cached before would not count for the limit.
        self.empty_page_cache();
    }

    /// Removes the files of all nodes from the operating system's cache.
    pub(crate) fn empty_page_cache(&self) {
        for node in ALL {
            let entries = fs::read_dir(self.cluster.data_dir(node).join("db")).expect("a database");
            // A compaction may delete a file meanwhile.
            for file in entries.flatten().flat_map(|entry| File::open(entry.path())) {
                file.sync_data().expect("the disk works");
                fadvise(&file, 0, None, Advice::DontNeed).expect("an ordinary file");
            }
        }
    }

    /// Starts [`SUBJECT`] without its data. Returns when the new process began.
    pub(crate) fn lose_disk(&mut self) -> Instant {
        self.cluster.kill_node(SUBJECT);
        fs::remove_dir_all(self.cluster.data_dir(SUBJECT)).expect("the node had data");
        self.start_node(SUBJECT, MaintenanceInterval::Default)
    }

    /// Waits until [`SUBJECT`] has recovered, with at least `keys` keys. Returns the seconds from
    /// `began` until then.
    pub(crate) fn await_recovery(&self, began: Instant, keys: u64) -> f64 {
        let metric = |name| self.metric(SUBJECT, name);
        let seconds = self.wait("copying", began, || {
            let done = metric("quorate_partitions_recovered_total");
            (done < PARTITIONS).then(|| {
                let records = metric("quorate_records");
                format!("{done} of {PARTITIONS} partitions, about {records} of {keys} records")
            })
        });
        if !seconds.is_nan() {
            self.await_counted(SUBJECT, began, keys);
        }
        seconds
    }

    /// Waits until a node knows the number of its keys, for which it needs its Merkle trees.
    /// Returns the seconds from `began` until then. Panics if the node has fewer than `keys`.
    pub(crate) fn await_counted(&self, node: u16, began: Instant, keys: u64) -> f64 {
        let name = format!("node-{node}");
        self.wait("counting keys", began, || {
            let status = self.cluster.cli(&["status", "-o", "json"]).json();
            let all = status["nodes"].as_array().expect("nodes");
            let own = all.iter().find(|own| own["name"] == *name).expect("a node");
            if own["keys_counted"] != true {
                return Some(name.clone());
            }
            assert!(own["keys"].as_u64() >= Some(keys), "keys are lost: {own}");
            None
        })
    }

    /// Waits until the nodes have finished their compactions.
    pub(crate) fn await_quiet(&self) {
        self.wait("compacting", Instant::now(), || {
            let cores = measure_cores(&self.pids, Duration::from_secs(1));
            (cores >= IDLE_CORES).then(|| format!("{cores:.1} cores"))
        });
    }

    /// Waits until `count` reaches `goal`. Returns the seconds that this took.
    pub(crate) fn count_to(&self, what: &str, goal: u64, count: impl Fn() -> u64) -> f64 {
        self.wait(what, Instant::now(), || {
            let count = count();
            (count < goal).then(|| format!("{count} of {goal}"))
        })
    }

    /// Waits while `progress` returns a text, and shows it. Returns the seconds since `began`, or
    /// `NaN` if the step takes too long. Panics if a node has ended.
    pub(crate) fn wait(
        &self,
        what: &str,
        began: Instant,
        mut progress: impl FnMut() -> Option<String>,
    ) -> f64 {
        let mut shown = Instant::now();
        while let Some(text) = progress() {
            for node in ALL {
                assert!(memory(self.pid(node)).is_some(), "node {node} has ended");
            }
            if began.elapsed() > wait_max() {
                println!("{what}: not done after {:?}: {text}", wait_max());
                return f64::NAN;
            }
            if shown.elapsed() >= PROGRESS_EVERY {
                shown = Instant::now();
                eprintln!("  {what}, {} s: {text}", began.elapsed().as_secs());
            }
            thread::sleep(POLL_INTERVAL);
        }
        began.elapsed().as_secs_f64()
    }

    /// Runs a command of `quorate`. Returns its output, and the seconds that it took.
    pub(crate) fn run(&self, line: &str) -> (String, f64) {
        let name = line.split(' ').next().expect("a subcommand");
        let mut command = command(&self.cluster, line);
        let began = Instant::now();
        let mut process = Process::start(&mut command, self.cluster.dir(), name);
        let mut status = None;
        let seconds = self.wait(name, began, || {
            // Notice the end at once, so that the next command follows without a gap.
            quorate_tests::wait_until(PROGRESS_EVERY, || {
                status = process.status();
                status.is_some()
            });
            let last_line = || process.log().lines().last().unwrap_or("running").to_owned();
            status.is_none().then(last_line)
        });
        assert!(status.is_none_or(|status| status.success()), "{line}");
        (process.stdout(), seconds)
    }

    /// Runs `quorate bench` for one measurement window.
    pub(crate) fn bench(&self, options: &str) -> BenchReport {
        let seconds = crate::window().as_secs();
        bench(
            &self.cluster,
            &format!("--warmup 0 --seconds {seconds} {options}"),
        )
    }

    pub(crate) fn pids(&self) -> &[u32] {
        &self.pids
    }

    pub(crate) fn pid(&self, node: u16) -> u32 {
        self.pids[usize::from(node) - 1]
    }

    /// The value of a metric. 0 if the node does not respond yet.
    pub(crate) fn metric(&self, node: u16, name: &str) -> u64 {
        self.cluster.metric(node, name).unwrap_or(0) as u64
    }

    /// The value of a metric that includes everything until now.
    pub(crate) fn fresh_metric(&self, node: u16, name: &str) -> u64 {
        thread::sleep(METRICS_AGE_MAX);
        self.cluster.metric(node, name).expect("the node responds") as u64
    }

    /// The resident memory of a node.
    pub(crate) fn resident_mb(&self, node: u16) -> f64 {
        self.memory(node).resident_bytes as f64 / 1e6
    }

    /// The most resident memory that a node has had since its start.
    pub(crate) fn peak_mb(&self, node: u16) -> f64 {
        self.memory(node).peak_bytes as f64 / 1e6
    }

    fn memory(&self, node: u16) -> Memory {
        memory(self.pid(node)).expect("the node runs")
    }
}

fn wait_max() -> Duration {
    Duration::from_secs(options::number("BENCH_WAIT_SECONDS", 7_200))
}

/// A cgroup with a limit of memory. Dropping it removes the cgroup.
struct Cgroup(PathBuf);

impl Cgroup {
    fn create(dir: PathBuf, bytes: u64) -> Cgroup {
        fs::create_dir_all(&dir).expect("BENCH_CGROUP is writable");
        let version_1 = dir.join("memory.limit_in_bytes");
        let limit = if version_1.exists() {
            version_1
        } else {
            dir.join("memory.max")
        };
        fs::write(limit, bytes.to_string()).expect("BENCH_CGROUP has the memory controller");
        Cgroup(dir)
    }

    /// The line with which a shell moves itself into the cgroup.
    fn line_to_enter(&self) -> String {
        format!("echo $$ > '{}/cgroup.procs' || exit", self.0.display())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
