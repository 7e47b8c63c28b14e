//! The outcomes of requests, and their percentiles.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::ops::Range;
use std::time::{Duration, Instant};

use quorate_benches::Distribution;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Failure {
    Status(u16),
    Io(ErrorKind),
    /// The request was not sent, because all connections were busy.
    NoConnection,
}

/// One request.
pub(crate) struct Sample {
    pub(crate) due: Instant,
    pub(crate) ms: f32,
    pub(crate) is_put: bool,
    pub(crate) failure: Option<Failure>,
}

/// At least one request, in the order in which they were due.
pub(crate) struct Samples(Vec<Sample>);

impl Samples {
    pub(crate) fn new(mut samples: Vec<Sample>) -> Samples {
        samples.sort_unstable_by_key(|sample| sample.due);
        Samples(samples)
    }

    pub(crate) fn span(&self) -> Range<Instant> {
        self.0[0].due..self.0[self.0.len() - 1].due
    }

    /// The requests that were due in this time, whenever they ended.
    pub(crate) fn due_in(&self, time: Range<Instant>) -> Summary {
        let index = |at| self.0.partition_point(|sample| sample.due < at);
        Summary::of(&self.0[index(time.start)..index(time.end)])
    }

    /// The summary of each whole interval in this time.
    pub(crate) fn intervals(&self, time: Range<Instant>, length: Duration) -> Vec<Summary> {
        let starts = (0..)
            .map(|number| time.start + length * number)
            .take_while(|start| *start + length <= time.end);
        starts
            .map(|start| self.due_in(start..start + length))
            .collect()
    }

    /// The successful responses per second in this time.
    pub(crate) fn goodput(&self, time: Range<Instant>) -> f64 {
        let served = self.0.iter().filter(|sample| sample.failure.is_none());
        let ends = served.map(|sample| sample.due + Duration::from_secs_f32(sample.ms / 1e3));
        ends.filter(|end| time.contains(end)).count() as f64 / (time.end - time.start).as_secs_f64()
    }
}

/// The counts of some requests, and the latencies of the successful puts among them.
pub(crate) struct Summary {
    served: u64,
    puts_ms: Distribution,
    failures: BTreeMap<Failure, u64>,
}

impl Summary {
    pub(crate) fn of(samples: &[Sample]) -> Summary {
        let mut served = 0;
        let mut puts_ms = Vec::new();
        let mut failures = BTreeMap::new();
        for sample in samples {
            if let Some(failure) = sample.failure {
                *failures.entry(failure).or_default() += 1;
                continue;
            }
            served += 1;
            if sample.is_put {
                puts_ms.push(f64::from(sample.ms));
            }
        }
        Summary {
            served,
            puts_ms: puts_ms.into_iter().collect(),
            failures,
        }
    }

    pub(crate) fn served(&self) -> f64 {
        self.served as f64
    }

    pub(crate) fn failed(&self) -> f64 {
        self.failures.values().sum::<u64>() as f64
    }

    /// The requests that the nodes have rejected before they began.
    pub(crate) fn rejected(&self) -> f64 {
        let count = |status| self.failures.get(&Failure::Status(status)).unwrap_or(&0);
        (count(429) + count(503)) as f64
    }

    /// The percentage of the successful puts that have taken longer than this.
    pub(crate) fn percent_slower_than(&self, ms: f64) -> f64 {
        self.puts_ms.percent_above(ms)
    }

    /// A percentile of the latency of puts. It is infinite if no put has succeeded.
    pub(crate) fn ms(&self, percent: f64) -> f64 {
        self.puts_ms.percentile(percent)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99, p99_9] = [50.0, 99.0, 99.9].map(|percent| self.ms(percent));
        write!(f, "p50 {p50:.1} ms, p99 {p99:.1}, p99.9 {p99_9:.1}")?;
        self.failures
            .iter()
            .try_for_each(|(failure, count)| match failure {
                Failure::Status(status) => write!(f, "; {count} × {status}"),
                Failure::Io(kind) => write!(f, "; {count} × {kind}"),
                Failure::NoConnection => write!(f, "; {count} × no free connection"),
            })
    }
}
