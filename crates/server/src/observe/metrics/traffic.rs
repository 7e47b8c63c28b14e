//! Request statistics over a sliding window, for the status of the node.

use std::collections::VecDeque;

use quorate_protocol::{RedisTraffic, TrafficStats};

use super::labels::{OPERATIONS, OUTCOMES};
use super::{Metrics, lock};

/// The operations of clients on keys.
const READS: [&str; 2] = ["get", "list"];
const WRITES: [&str; 6] = ["put", "delete", "change", "expire", "lock", "batch"];
const FAILURES: [&str; 2] = ["rejected", "quorum_timeout"];

/// How many seconds the recent numbers cover, with one sample for each second.
pub(super) const SECONDS: usize = 10;
/// How many minutes the node remembers.
const MINUTES: usize = 60;

/// The totals since the start of the node, at some moment.
#[derive(Clone, Debug, Default)]
struct TrafficSample {
    reads: u64,
    writes: u64,
    failed: u64,
    /// For each bucket of the histograms: its upper bound in microseconds, and its count.
    durations: Vec<(u64, u64)>,
}

impl TrafficSample {
    /// The node's activity since an earlier sample.
    fn since(&self, before: &TrafficSample) -> TrafficSample {
        let durations = self.durations.iter().enumerate();
        let durations = durations.map(|(at, (bound, count))| {
            let before = before.durations.get(at).map_or(0, |(_, count)| *count);
            (*bound, count - before)
        });
        TrafficSample {
            reads: self.reads - before.reads,
            writes: self.writes - before.writes,
            failed: self.failed - before.failed,
            durations: durations.collect(),
        }
    }
}

/// The samples of the last seconds, and a summary of the last hour.
#[derive(Debug, Default)]
pub(super) struct SampleHistory {
    /// The latest samples, the oldest first.
    latest: VecDeque<TrafficSample>,
    /// How many samples the current minute has, and the last one before it.
    minute: (usize, TrafficSample),
    /// The requests and the p99 in microseconds of each full minute, the oldest first.
    minutes: VecDeque<(u64, u64)>,
}

impl SampleHistory {
    fn push(&mut self, sample: TrafficSample) {
        self.minute.0 += 1;
        if self.minute.0 == 60 {
            let done = sample.since(&self.minute.1);
            let p99_us = quantile(&done.durations, 0.99);
            self.minutes.push_back((done.reads + done.writes, p99_us));
            self.minute = (0, sample.clone());
        }
        if self.minutes.len() > MINUTES {
            self.minutes.pop_front();
        }
        self.latest.push_back(sample);
        if self.latest.len() > SECONDS + 1 {
            self.latest.pop_front();
        }
    }

    fn traffic(&self) -> TrafficStats {
        let (first, last) = (&self.latest[0], &self.latest[self.latest.len() - 1]);
        let recent = last.since(first);
        TrafficStats {
            seconds: self.latest.len() as u64 - 1,
            reads: recent.reads,
            writes: recent.writes,
            failed: recent.failed,
            p50_us: quantile(&recent.durations, 0.5),
            p99_us: quantile(&recent.durations, 0.99),
            requests_by_minute: self.minutes.iter().map(|minute| minute.0).collect(),
            p99_us_by_minute: self.minutes.iter().map(|minute| minute.1).collect(),
            slow: Vec::new(),
            redis: None,
            overload: None,
            throttled_clients: Vec::new(),
        }
    }
}

impl Metrics {
    /// Takes a sample. Returns what the node has done in the last ten seconds and in the last hour,
    /// without the slow requests. Call this once a second.
    pub(crate) fn recent_traffic(&self) -> TrafficStats {
        let mut samples = lock(&self.samples);
        samples.push(self.sample());
        samples.traffic()
    }

    /// The same for the commands of Redis clients.
    pub(crate) fn recent_redis_traffic(&self) -> RedisTraffic {
        let mut samples = lock(&self.redis_samples);
        samples.take(&self.redis)
    }

    fn sample(&self) -> TrafficSample {
        let (reads, writes) = (places(&READS, &OPERATIONS), places(&WRITES, &OPERATIONS));
        let failures = places(&FAILURES, &OUTCOMES);
        let responded = |operations: &[usize]| -> u64 {
            let counters = operations.iter().flat_map(|at| &self.requests[*at]);
            counters.map(|counter| counter.get()).sum()
        };
        let all = || reads.iter().chain(&writes);
        let mut durations: Vec<(u64, u64)> = Vec::new();
        for operation in all() {
            for (at, (bound, count)) in self.durations[*operation].0.buckets().enumerate() {
                if at == durations.len() {
                    // The last bucket has no bound.
                    let bound = bound.or(durations.last().map(|last| last.0));
                    durations.push((bound.unwrap_or(0), 0));
                }
                durations[at].1 += count;
            }
        }
        let failed = all().flat_map(|operation| {
            let outcomes = &self.requests[*operation];
            failures.iter().map(|at| outcomes[*at].get())
        });
        TrafficSample {
            reads: responded(&reads),
            writes: responded(&writes),
            failed: failed.sum(),
            durations,
        }
    }
}

/// The places of these names in the list of all names.
fn places(names: &[&str], all: &[&str]) -> Vec<usize> {
    let place = |name| all.iter().position(|other| other == name);
    let places = names.iter().map(place);
    places.map(|at| at.expect("a known name")).collect()
}

/// Estimates a quantile: numbers within a bucket are taken to be spread evenly.
fn quantile(buckets: &[(u64, u64)], part: f64) -> u64 {
    let total: u64 = buckets.iter().map(|(_, count)| count).sum();
    let wanted = part * total as f64;
    let (mut below, mut lower) = (0.0, 0);
    for (upper, count) in buckets {
        let with = below + *count as f64;
        if *count > 0 && with >= wanted {
            let within = (wanted - below) / *count as f64;
            return lower + ((upper - lower) as f64 * within) as u64;
        }
        (below, lower) = (with, *upper);
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_hour_is_remembered_by_minute() {
        let mut samples = SampleHistory::default();
        let total = |reads| TrafficSample {
            reads,
            durations: vec![(100, 0), (200, reads)],
            ..TrafficSample::default()
        };
        // One request a second in the first hour, and two a second after it.
        for second in 1..=3_600 {
            samples.push(total(second));
        }
        assert_eq!(samples.traffic().requests_by_minute, [60; 60]);
        for second in 1..=90 {
            samples.push(total(3_600 + 2 * second));
        }
        let traffic = samples.traffic();
        assert_eq!((traffic.seconds, traffic.reads), (10, 20));
        assert_eq!(traffic.requests_by_minute.len(), 60);
        assert_eq!(traffic.requests_by_minute[58..], [60, 120]);
        assert_eq!(traffic.p99_us_by_minute[59], 199);
    }

    #[test]
    fn quantiles_are_estimated_within_their_bucket() {
        let buckets = [(100, 0), (200, 50), (500, 49), (1_000, 1), (1_000, 0)];
        assert_eq!(quantile(&buckets, 0.25), 150);
        assert_eq!(quantile(&buckets, 0.5), 200);
        assert_eq!(quantile(&buckets, 0.99), 500);
        assert_eq!(quantile(&buckets, 1.0), 1_000);
        assert_eq!(quantile(&[(100, 0)], 0.5), 0);
    }
}
