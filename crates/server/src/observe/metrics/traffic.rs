//! Request statistics over a sliding window, for the status of the node.

use std::collections::VecDeque;

use quorate_protocol::{RedisTraffic, TrafficStats};

use super::labels::{OPERATIONS, OUTCOMES};
use super::{Metrics, lock};

/// The client operations that count as reads in the traffic statistics.
const READS: [&str; 2] = ["get", "list"];
const WRITES: [&str; 6] = ["put", "delete", "change", "expire", "lock", "batch"];
const FAILURES: [&str; 2] = ["rejected", "quorum_timeout"];

/// The length of the sliding window in seconds, with one sample per second.
pub(super) const SECONDS: usize = 10;
/// The number of minutes in the per-minute history.
const MINUTES: usize = 60;

/// A snapshot of the cumulative request counters.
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
        let durations = self
            .durations
            .iter()
            .enumerate()
            .map(|(index, (bound, count))| {
                let before = before.durations.get(index).map_or(0, |(_, count)| *count);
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
    /// The number of samples in the current minute, and the last sample of the previous minute.
    minute: (usize, TrafficSample),
    /// The request count and the p99 latency in microseconds of each full minute, oldest first.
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
        let first = &self.latest[0];
        let last = &self.latest[self.latest.len() - 1];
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
    /// Takes a sample, and returns the traffic statistics for the last ten seconds and the last
    /// hour. The list of slow requests is left empty. Call this once a second.
    pub(crate) fn recent_traffic(&self) -> TrafficStats {
        let mut samples = lock(&self.samples);
        samples.push(self.sample());
        samples.traffic()
    }

    /// Like [`Self::recent_traffic`], for Redis commands.
    pub(crate) fn recent_redis_traffic(&self) -> RedisTraffic {
        let mut samples = lock(&self.frontends.redis_samples);
        samples.take(&self.frontends.redis)
    }

    fn sample(&self) -> TrafficSample {
        let reads = find_indices(&READS, &OPERATIONS);
        let writes = find_indices(&WRITES, &OPERATIONS);
        let failures = find_indices(&FAILURES, &OUTCOMES);
        let count_responses = |operations: &[usize]| -> u64 {
            let counters = operations.iter().flat_map(|index| &self.requests[*index]);
            counters.map(|counter| counter.get()).sum()
        };
        let operations_on_keys = || reads.iter().chain(&writes);
        let mut durations: Vec<(u64, u64)> = Vec::new();
        for operation in operations_on_keys() {
            for (index, (bound, count)) in self.durations[*operation].0.buckets().enumerate() {
                if index == durations.len() {
                    // The overflow bucket has no upper bound, so use that of the previous bucket.
                    let bound = bound.or(durations.last().map(|last| last.0));
                    durations.push((bound.unwrap_or(0), 0));
                }
                durations[index].1 += count;
            }
        }
        let failed = operations_on_keys().flat_map(|operation| {
            let outcomes = &self.requests[*operation];
            failures.iter().map(|index| outcomes[*index].get())
        });
        TrafficSample {
            reads: count_responses(&reads),
            writes: count_responses(&writes),
            failed: failed.sum(),
            durations,
        }
    }
}

/// Returns the index of each of `names` in `all`.
fn find_indices(names: &[&str], all: &[&str]) -> Vec<usize> {
    names
        .iter()
        .map(|name| {
            all.iter()
                .position(|other| other == name)
                .expect("a known name")
        })
        .collect()
}

/// Estimates a quantile by linear interpolation within its histogram bucket.
fn quantile(buckets: &[(u64, u64)], fraction: f64) -> u64 {
    let total: u64 = buckets.iter().map(|(_, count)| count).sum();
    let wanted = fraction * total as f64;
    let mut below = 0.0;
    let mut lower = 0;
    for (upper, count) in buckets {
        let cumulative = below + *count as f64;
        if *count > 0 && cumulative >= wanted {
            let within = (wanted - below) / *count as f64;
            return lower + ((upper - lower) as f64 * within) as u64;
        }
        below = cumulative;
        lower = *upper;
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_one_hour_of_per_minute_totals() {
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
