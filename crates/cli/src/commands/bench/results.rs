//! Counts requests, and presents the results as JSON and as a table.
//!
//! A request belongs to a run if it was scheduled within the measurement window. Throughput and CPU
//! time are based on the requests that completed within that window.

use std::collections::BTreeMap;
use std::mem::replace;
use std::ops::Range;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::cpu::CpuUsage;
use super::load::LoadMode;
use super::workload::RequestKind;
use crate::output;

/// The longest latency that is recorded, in nanoseconds: the longest timeout, and the wait before a
/// request was sent. Longer ones are recorded with this value.
const LATENCY_NS_MAX: u64 = 1_000_000_000_000;
/// The maximum number of distinct error messages. Further failures are counted together.
const MESSAGES_MAX: usize = 20;

/// Counts the requests of one run.
pub(super) struct Recorder {
    measured: Range<Instant>,
    total: Stats,
    /// The requests that have ended since `interval_start`.
    interval: Stats,
    interval_start: Instant,
    kinds: BTreeMap<&'static str, Stats>,
}

/// Counts some requests.
struct Stats {
    /// The latencies of requests that succeeded, in nanoseconds.
    latency: Histogram<u64>,
    /// Successful responses within the measured time.
    responded: u64,
    failures: BTreeMap<String, u64>,
}

/// The results of a benchmark.
#[derive(Serialize)]
pub(super) struct Report {
    pub(super) runs: Vec<RunResult>,
}

/// The results of one run.
#[derive(Serialize)]
pub(super) struct RunResult {
    #[serde(flatten)]
    load: LoadMode,
    /// All kinds of requests together.
    total: RequestSummary,
    operations: BTreeMap<&'static str, RequestSummary>,
    cpu: CpuPerRequest,
}

/// The results of some requests.
#[derive(Serialize)]
struct RequestSummary {
    /// The number of requests that succeeded.
    count: u64,
    per_second: f64,
    /// `None` if no request succeeded.
    latency_ms: Option<Latency>,
    failed: u64,
    /// The number of failures by message.
    failures: BTreeMap<String, u64>,
}

#[derive(Serialize)]
struct Latency {
    p50: f64,
    p90: f64,
    p99: f64,
    p99_9: f64,
    max: f64,
}

#[derive(Serialize)]
struct CpuPerRequest {
    client_us_per_request: f64,
    /// `None` without `--pids`, or if one of them has ended.
    servers_us_per_request: Option<f64>,
}

impl Stats {
    fn new() -> Stats {
        Stats {
            latency: Histogram::new_with_max(LATENCY_NS_MAX, 3)
                .expect("histogram bounds and precision are valid"),
            responded: 0,
            failures: BTreeMap::new(),
        }
    }

    fn into_results(self, seconds: f64) -> RequestSummary {
        let ms = |quantile| self.latency.value_at_quantile(quantile) as f64 / 1e6;
        RequestSummary {
            count: self.latency.len(),
            per_second: self.responded as f64 / seconds,
            latency_ms: (!self.latency.is_empty()).then(|| Latency {
                p50: ms(0.5),
                p90: ms(0.9),
                p99: ms(0.99),
                p99_9: ms(0.999),
                max: ms(1.0),
            }),
            failed: self.failures.values().sum(),
            failures: self.failures,
        }
    }
}

impl Recorder {
    pub(super) fn new(measured: Range<Instant>) -> Recorder {
        Recorder {
            interval: Stats::new(),
            interval_start: measured.start,
            measured,
            total: Stats::new(),
            kinds: BTreeMap::new(),
        }
    }

    /// Records a request that ends now.
    pub(super) fn record(&mut self, kind: RequestKind, due: Instant, result: Result<(), String>) {
        let now = Instant::now();
        let of_kind = self.kinds.entry(kind.name()).or_insert_with(Stats::new);
        for stats in [&mut self.total, &mut self.interval, of_kind] {
            stats.responded += u64::from(result.is_ok() && self.measured.contains(&now));
            if !self.measured.contains(&due) {
                continue;
            }
            match &result {
                Ok(()) => {
                    let ns = u64::try_from((now - due).as_nanos()).unwrap_or(u64::MAX);
                    stats.latency.saturating_record(ns);
                }
                Err(why) => {
                    let failures = &mut stats.failures;
                    let is_listed = failures.len() < MESSAGES_MAX || failures.contains_key(why);
                    let why = if is_listed { why } else { "other failures" };
                    *failures.entry(why.to_owned()).or_default() += 1;
                }
            }
        }
    }

    /// Ends the current interval, and returns its line.
    pub(super) fn end_interval(&mut self, end: Instant) -> String {
        let seconds = (end - replace(&mut self.interval_start, end)).as_secs_f64();
        let results = replace(&mut self.interval, Stats::new()).into_results(seconds);
        let ms = |of: fn(&Latency) -> f64| number(results.latency_ms.as_ref().map(of));
        let mut line = format!(
            "{:.1} s: {:.0} req/s, p50 {} ms, p99 {}, p99.9 {}, {} failed",
            (end - self.measured.start).as_secs_f64(),
            results.per_second,
            ms(|latency| latency.p50),
            ms(|latency| latency.p99),
            ms(|latency| latency.p99_9),
            results.failed,
        );
        let failures = results.failures.iter();
        line.extend(failures.map(|(why, count)| format!(" [{count}: {why}]")));
        line
    }

    pub(super) fn into_run(self, load: LoadMode, cpu: CpuUsage) -> RunResult {
        let seconds = (self.measured.end - self.measured.start).as_secs_f64();
        let responded = self.total.responded as f64;
        let each = |used: Duration| used.as_secs_f64() * 1e6 / responded;
        let kinds = self.kinds.into_iter();
        let operations = kinds.map(|(name, stats)| (name, stats.into_results(seconds)));
        RunResult {
            load,
            operations: operations.collect(),
            total: self.total.into_results(seconds),
            cpu: CpuPerRequest {
                client_us_per_request: each(cpu.client),
                servers_us_per_request: cpu.servers.map(each),
            },
        }
    }
}

impl Report {
    /// How many requests succeeded, and how many failed.
    pub(super) fn counts(&self) -> (u64, u64) {
        let total =
            |of: fn(&RequestSummary) -> u64| self.runs.iter().map(|run| of(&run.total)).sum();
        (
            total(|results| results.count),
            total(|results| results.failed),
        )
    }

    /// The failures of all runs, one line for each message.
    pub(super) fn failures(&self) -> Vec<String> {
        let of_run = |run: &RunResult| {
            let load = run.load.to_string();
            let failures = run.total.failures.clone().into_iter();
            failures.map(move |(why, count)| format!("{load}: {count} failed: {why}"))
        };
        self.runs.iter().flat_map(of_run).collect()
    }

    /// A table with one row for each kind of request. If there are several kinds, a row for all of
    /// them comes first.
    pub(super) fn table(&self) -> String {
        let mut table = output::table(&[
            "LOAD",
            "REQUESTS",
            "COUNT",
            "REQ/S",
            "P50 MS",
            "P90",
            "P99",
            "P99.9",
            "MAX",
            "FAILED",
            "CLIENT µS/REQ",
            "SERVER µS/REQ",
        ]);
        table.align_right(2);
        for run in &self.runs {
            let mut first = vec![("all", &run.total)];
            if run.operations.len() == 1 {
                first.clear();
            }
            let kinds = run
                .operations
                .iter()
                .map(|(name, results)| (*name, results));
            let mut cpu = vec![
                number(Some(run.cpu.client_us_per_request)),
                number(run.cpu.servers_us_per_request),
            ];
            for (name, results) in first.into_iter().chain(kinds) {
                let ms = |of: fn(&Latency) -> f64| number(results.latency_ms.as_ref().map(of));
                let mut row = vec![
                    run.load.to_string(),
                    name.to_owned(),
                    results.count.to_string(),
                    format!("{:.0}", results.per_second),
                    ms(|latency| latency.p50),
                    ms(|latency| latency.p90),
                    ms(|latency| latency.p99),
                    ms(|latency| latency.p99_9),
                    ms(|latency| latency.max),
                    results.failed.to_string(),
                ];
                // The CPU time is known only for all kinds together.
                row.append(&mut cpu);
                table.add_row(row);
            }
        }
        table.trim_fmt()
    }
}

/// Formats a number. A cost per request is not finite if no request completed.
fn number(number: Option<f64>) -> String {
    let number = number.filter(|number| number.is_finite());
    number.map_or("-".to_owned(), |number| format!("{number:.2}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_shows_only_its_own_requests() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut recorder = Recorder::new(start..at(3600));
        for _ in 0..6 {
            recorder.record(RequestKind::Get, start, Ok(()));
        }
        let line = recorder.end_interval(at(2));
        assert!(line.starts_with("2.0 s: 3 req/s, p50 "), "{line}");
        assert!(line.ends_with(", 0 failed"), "{line}");
        for why in ["late", "rejected", "late"] {
            recorder.record(RequestKind::Put, start, Err(why.to_owned()));
        }
        assert_eq!(
            recorder.end_interval(at(4)),
            "4.0 s: 0 req/s, p50 - ms, p99 -, p99.9 -, 3 failed [2: late] [1: rejected]"
        );
    }

    #[test]
    fn requests_that_were_due_in_the_measured_time_count() {
        let now = Instant::now();
        let ago = |ms| now - Duration::from_millis(ms);
        let mut recorder = Recorder::new(ago(2000)..now + Duration::from_secs(60));
        recorder.record(RequestKind::Get, ago(2100), Ok(()));
        recorder.record(RequestKind::Get, ago(100), Ok(()));
        recorder.record(RequestKind::Put, ago(2100), Err("before".to_owned()));
        for failure in 0..30 {
            recorder.record(RequestKind::Put, ago(5), Err(format!("failure {failure}")));
        }
        let cpu = CpuUsage {
            client: Duration::from_micros(25),
            servers: None,
        };
        let run = recorder.into_run(LoadMode::Closed(64), cpu);
        let json = serde_json::to_value(&run).unwrap();
        assert_eq!(
            (&json["in_flight"], &json["total"]["count"]),
            (&64.into(), &1.into())
        );
        // Both gets completed in that time.
        assert_eq!(json["cpu"]["client_us_per_request"], 12.5);
        assert!(
            json["operations"]["get"]["latency_ms"]["p50"].as_f64() >= Some(99.0),
            "{json}"
        );
        assert_eq!(json["operations"]["put"]["failed"], 30);

        let report = Report { runs: vec![run] };
        assert_eq!(report.counts(), (1, 30));
        let table = report.table();
        assert_eq!(table.lines().count(), 1 + 3, "{table}");
        let failures = report.failures();
        assert_eq!(failures.len(), MESSAGES_MAX + 1);
        assert!(failures.contains(&"64 in flight: 10 failed: other failures".to_owned()));
    }
}
