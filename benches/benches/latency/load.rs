//! Loads that run in the background, as `quorate bench` processes.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_benches::load::bench_command;
use quorate_benches::process::cpu_time;
use quorate_tests::Cluster;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::samples::{Sample, Samples};

/// A running load. Its processes print their progress to standard error.
pub(crate) struct LoadHandle {
    generators: Vec<Generator>,
    events: Vec<(Instant, &'static str)>,
}

/// The requests of a load, and the events meanwhile.
pub(crate) struct Timeline {
    pub(crate) samples: Samples,
    pub(crate) events: Vec<(Instant, &'static str)>,
}

struct Generator {
    process: Child,
    request_log: NamedTempFile,
}

impl LoadHandle {
    /// Starts `quorate bench` with these options.
    pub(crate) fn start(cluster: &Cluster, options: &str) -> LoadHandle {
        let mut load = LoadHandle {
            generators: Vec::new(),
            events: Vec::new(),
        };
        load.add(cluster, options);
        load
    }

    /// Starts one more process. The rates of open loops add up to one Poisson process.
    pub(crate) fn add(&mut self, cluster: &Cluster, options: &str) {
        let request_log = NamedTempFile::new_in(cluster.dir()).expect("a writable directory");
        let log = request_log.path().file_name().expect("a file").display();
        let options = format!("--warmup 0 --seconds 7d --interval 5 --request-log {log} {options}");
        let process = bench_command(cluster, &options)
            .stdout(Stdio::null())
            .spawn()
            .expect("the binary runs");
        self.generators.push(Generator {
            process,
            request_log,
        });
    }

    /// Lets the process that started last send no further requests.
    pub(crate) fn stop_last(&self) {
        self.generators.last().expect("a process").stop();
    }

    /// Continues the load with other options, for example with other nodes.
    pub(crate) fn replace(&mut self, cluster: &Cluster, options: &str) {
        self.stop_last();
        self.add(cluster, options);
    }

    /// Returns the CPU time of the processes.
    pub(crate) fn cpu_time(&self) -> Duration {
        let pids: Vec<u32> = self
            .generators
            .iter()
            .map(|generator| generator.process.id())
            .collect();
        cpu_time(&pids)
    }

    /// Records an event for the plot, and returns its time.
    pub(crate) fn mark(&mut self, event: &'static str) -> Instant {
        eprintln!("  {event}");
        let now = Instant::now();
        self.events.push((now, event));
        now
    }

    /// Ends the load, and waits for the requests in flight.
    pub(crate) fn finish(self) -> Timeline {
        self.generators.iter().for_each(Generator::stop);
        let samples = self.generators.into_iter().flat_map(Generator::finish);
        Timeline {
            samples: Samples::new(samples.collect()),
            events: self.events,
        }
    }
}

impl Generator {
    fn stop(&self) {
        // The process id is valid until `finish` has waited for it.
        kill_process(Pid::from_child(&self.process), Signal::TERM).expect("a child process");
    }

    fn finish(mut self) -> Vec<Sample> {
        let status = self.process.wait().expect("a child process");
        assert!(status.success(), "`quorate bench` has failed: {status}");
        let now = Instant::now();
        let now_since_epoch = UNIX_EPOCH.elapsed().expect("a time after 1970");
        let log = BufReader::new(File::open(&self.request_log).expect("a request log"));
        let mut samples = Vec::new();
        for line in log.lines().skip(1) {
            let line = line.expect("a readable log");
            let fields: Vec<&str> = line.split(',').collect();
            let time = |index: usize| Duration::from_micros(fields[index].parse().expect("a time"));
            samples.push(Sample {
                due: now - now_since_epoch.saturating_sub(time(0)),
                ms: time(1).as_secs_f32() * 1e3,
                is_put: fields[2] == "put",
                is_served: fields[3] == "ok",
                is_rejected: fields[3] == "rejected",
            });
        }
        samples
    }
}

impl Drop for Generator {
    fn drop(&mut self) {
        let _ = self.process.kill();
    }
}
