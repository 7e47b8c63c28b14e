//! The outcomes of requests, and their percentiles.

use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use quorate_benches::Distribution;

/// One request.
pub(crate) struct Sample {
    pub(crate) due: Instant,
    pub(crate) ms: f32,
    pub(crate) is_put: bool,
    pub(crate) is_served: bool,
    pub(crate) is_rejected: bool,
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
        let served = self.0.iter().filter(|sample| sample.is_served);
        let ends = served.map(|sample| sample.due + Duration::from_secs_f32(sample.ms / 1e3));
        ends.filter(|end| time.contains(end)).count() as f64 / (time.end - time.start).as_secs_f64()
    }
}

/// The counts of some requests, and the latencies of the successful puts among them.
pub(crate) struct Summary {
    served: usize,
    failed: usize,
    rejected: usize,
    puts_ms: Distribution,
}

impl Summary {
    fn of(samples: &[Sample]) -> Summary {
        let served = samples.iter().filter(|sample| sample.is_served).count();
        Summary {
            served,
            failed: samples.len() - served,
            rejected: samples.iter().filter(|sample| sample.is_rejected).count(),
            puts_ms: samples
                .iter()
                .filter(|sample| sample.is_served && sample.is_put)
                .map(|sample| f64::from(sample.ms))
                .collect(),
        }
    }

    pub(crate) fn served(&self) -> f64 {
        self.served as f64
    }

    pub(crate) fn failed(&self) -> f64 {
        self.failed as f64
    }

    /// The failed requests that the nodes have rejected before they began.
    pub(crate) fn rejected(&self) -> f64 {
        self.rejected as f64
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
        write!(f, "p50 {p50:.1} ms, p99 {p99:.1}, p99.9 {p99_9:.1}; ")?;
        write!(
            f,
            "{} failed, {} of them rejected",
            self.failed, self.rejected
        )
    }
}
