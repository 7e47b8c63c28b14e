//! The metrics of the Redis frontend, and its part of the node's status.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use prometheus_client::metrics::counter::ConstCounter;
use quorate_gateway::{CommandCount, Outcome, RedisStats};
use quorate_protocol::{RedisRejection, RedisTraffic};

use super::registry::{Metric, Registry, Series};
use super::table::scraped;
use super::traffic::SECONDS;

/// How long the status reports a kind of rejection after its last occurrence, in seconds.
const REJECTION_AGE_S_MAX: u64 = 3_600;
/// The maximum number of rejection kinds in the status. The most frequent ones are kept.
const REJECTIONS_MAX: usize = 20;

pub(super) fn register(registry: &mut Registry, stats: &Arc<RedisStats>) {
    let help = "Redis commands, by name and outcome";
    registry.register("redis_commands", help, CommandCounters(Arc::clone(stats)));
    scraped!(registry, stats, {
        redis_connections_accepted: Counter = stats.connections().accepted(),
            "Redis connections opened";
        redis_connections_rejected: Counter = stats.connections().rejected(),
            "Redis connections rejected by the per-node or per-client limit";
        redis_received_bytes: Counter = stats.received_bytes(),
            "Bytes received from Redis clients";
        redis_sent_bytes: Counter = stats.sent_bytes(), "Bytes sent to Redis clients";
        redis_hits: Counter = stats.hits(), "Redis keyspace hits";
        redis_misses: Counter = stats.misses(), "Redis keyspace misses";
        redis_connections: Gauge = stats.connections().open(), "Open Redis connections";
    });
}

/// Exports a counter for each combination of Redis command and outcome that has occurred.
#[derive(Debug)]
struct CommandCounters(Arc<RedisStats>);

impl Metric for CommandCounters {
    fn series(self: Arc<Self>) -> Vec<Series> {
        // Always export this series, so that queries find the metric on an idle node.
        let mut counts = BTreeMap::from([(("unknown", Outcome::Unsupported), 0)]);
        let counted = self.0.commands().into_iter();
        counts.extend(counted.map(|c| ((c.name, c.outcome), c.count)));
        counts
            .into_iter()
            .map(|((name, outcome), count)| Series {
                labels: vec![
                    ("command", name.to_owned()),
                    ("outcome", outcome.name().to_owned()),
                ],
                value: Arc::new(ConstCounter::new(count)),
            })
            .collect()
    }
}

/// Earlier samples of the Redis frontend's counters, from which recent traffic is computed.
#[derive(Debug, Default)]
pub(super) struct SampleHistory {
    /// The number of samples so far, which serves as a clock in seconds.
    second: u64,
    /// The total and rejected command counts of the latest samples, oldest first.
    latest: VecDeque<(u64, u64)>,
    /// The count of each kind of rejection, and the second in which it last grew.
    rejections: BTreeMap<(&'static str, Outcome), (u64, u64)>,
}

impl SampleHistory {
    /// Takes a sample, and returns the Redis traffic for the node status. Call this once a second.
    pub(super) fn take(&mut self, stats: &RedisStats) -> RedisTraffic {
        self.second += 1;
        let mut commands = 0;
        let mut rejected = 0;
        let mut rejections = Vec::new();
        for counted in stats.commands() {
            commands += counted.count;
            if counted.outcome.is_rejection() {
                rejected += counted.count;
                rejections.extend(self.track_rejection(counted));
            }
        }
        rejections.sort_by_key(|rejection| Reverse(rejection.count));
        rejections.truncate(REJECTIONS_MAX);
        self.latest.push_back((commands, rejected));
        if self.latest.len() > SECONDS + 1 {
            self.latest.pop_front();
        }
        RedisTraffic {
            connections: stats.connections().open() as u64,
            commands: commands - self.latest[0].0,
            rejected: rejected - self.latest[0].1,
            rejections,
        }
    }

    /// Records the count of a kind of rejection, and returns its status entry if it occurred
    /// recently.
    fn track_rejection(&mut self, counted: CommandCount) -> Option<RedisRejection> {
        let kind = (counted.name, counted.outcome);
        let (count, last_seen_s) = self.rejections.entry(kind).or_default();
        if *count < counted.count {
            *count = counted.count;
            *last_seen_s = self.second;
        }
        let ago_s = self.second - *last_seen_s;
        (ago_s < REJECTION_AGE_S_MAX).then(|| RedisRejection {
            command: counted.name.to_owned(),
            outcome: counted.outcome.name().to_owned(),
            count: counted.count,
            ago_s,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_reports_a_rejection_for_an_hour() {
        let stats = RedisStats::default();
        let mut samples = SampleHistory::default();
        samples.take(&stats);
        stats.count("get", Outcome::Ok);
        stats.count("get", Outcome::Invalid);
        stats.count("lpush", Outcome::Unsupported);
        let now = samples.take(&stats);
        assert_eq!(
            (now.commands, now.rejected, now.rejections.len()),
            (3, 1, 1)
        );
        let later = (1..REJECTION_AGE_S_MAX)
            .map(|_| samples.take(&stats))
            .last()
            .unwrap();
        assert_eq!((later.commands, later.rejected), (0, 0));
        assert_eq!(later.rejections[0].ago_s, REJECTION_AGE_S_MAX - 1);
        assert_eq!(samples.take(&stats).rejections, []);
        stats.count("lpush", Outcome::Unsupported);
        assert_eq!(samples.take(&stats).rejections[0].count, 2);
    }
}
