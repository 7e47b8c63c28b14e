//! Measurements over time, for the live view and the plot.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::regions::Region;

/// A time in seconds since the start, and a measured duration in milliseconds.
pub(crate) type Point = (f64, f64);

/// The region where a value was written, and the region where it appeared.
pub(crate) type RegionPair = (Region, Region);

#[derive(Clone, Default, Debug)]
pub(crate) struct Series {
    /// How long each write of the workload took.
    pub(crate) latency: BTreeMap<Region, Vec<Point>>,
    /// How long writes took to appear in another region.
    pub(crate) lag: BTreeMap<RegionPair, Vec<Point>>,
    /// When each chapter began.
    pub(crate) chapters: Vec<(f64, u8)>,
    /// When the demo paused its clients, in seconds since the start.
    pub(crate) pauses: Vec<Range<f64>>,
}

#[derive(Debug)]
pub(crate) struct Samples {
    began: Instant,
    series: Mutex<Series>,
}

impl Samples {
    pub(crate) fn new() -> Samples {
        Samples {
            began: Instant::now(),
            series: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Series> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    pub(crate) fn record_latency(&self, region: Region, took: Duration) {
        let point = (self.now(), as_millis_f64(took));
        self.lock().latency.entry(region).or_default().push(point);
    }

    /// The number of acknowledged writes of a region's clients.
    pub(crate) fn acknowledged_writes(&self, region: Region) -> usize {
        self.lock().latency.get(&region).map_or(0, Vec::len)
    }

    pub(crate) fn record_lag(&self, pair: RegionPair, after: Duration) {
        let point = (self.now(), as_millis_f64(after));
        self.lock().lag.entry(pair).or_default().push(point);
    }

    pub(crate) fn record_chapter(&self, number: u8) {
        let now = self.now();
        self.lock().chapters.push((now, number));
    }

    /// Records a workload pause that ends now.
    pub(crate) fn record_pause(&self, start: Instant) {
        let pause = start.duration_since(self.began).as_secs_f64()..self.now();
        self.lock().pauses.push(pause);
    }

    pub(crate) fn all(&self) -> Series {
        self.lock().clone()
    }

    /// The median latency of a region's writes in the last two seconds. `None` if there were none.
    pub(crate) fn recent_latency(&self, region: Region) -> Option<f64> {
        let since = self.now() - 2.0;
        let series = self.lock();
        let points = series.latency.get(&region)?.iter().rev();
        median(points.take_while(|(at, _)| *at >= since).map(|(_, ms)| *ms))
    }

    /// The latest measured replication lag from one region to another, in milliseconds.
    pub(crate) fn latest_lag(&self, pair: RegionPair) -> Option<f64> {
        let series = self.lock();
        series.lag.get(&pair)?.last().map(|(_, ms)| *ms)
    }
}

pub(crate) fn as_millis_f64(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Formats a duration in milliseconds or seconds, depending on its magnitude.
pub(crate) fn format_ms(ms: f64) -> String {
    match ms {
        ms if ms < 9.95 => format!("{ms:.1} ms"),
        ms if ms < 999.5 => format!("{ms:.0} ms"),
        ms => format!("{:.1} s", ms / 1000.0),
    }
}
