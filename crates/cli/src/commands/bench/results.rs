//! Collects request statistics, and renders them as JSON or as a table.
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
use super::store::RequestError;
use super::workload::RequestKind;
use crate::output;

/// The maximum recorded latency in nanoseconds, which covers the longest timeout plus client-side
/// queueing. Higher latencies are clamped to it.
const LATENCY_NS_MAX: u64 = 1_000_000_000_000;
/// The maximum number of distinct error messages. Further failures are counted together.
const MESSAGES_MAX: usize = 20;

/// Collects the statistics of one run.
pub(super) struct Recorder {
    measured: Range<Instant>,
    total: Stats,
    /// The statistics of the requests that have completed since `interval_start`.
    interval: Stats,
    interval_start: Instant,
    kinds: BTreeMap<&'static str, Stats>,
}

/// Raw statistics for a group of requests.
struct Stats {
    /// The latencies of requests that succeeded, in nanoseconds.
    latency: Histogram<u64>,
    /// The number of successful responses within the measurement window.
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
    /// The summary across all request kinds.
    total: RequestSummary,
    operations: BTreeMap<&'static str, RequestSummary>,
    cpu: CpuPerRequest,
}

/// Summary statistics for a group of requests.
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
    /// Server CPU time per request, in microseconds. `None` without `--pids`, or if one of the
    /// processes has exited.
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

    /// Records a request that has just completed.
    pub(super) fn record(
        &mut self,
        kind: RequestKind,
        due: Instant,
        result: &Result<(), RequestError>,
    ) {
        let now = Instant::now();
        let kind_stats = self.kinds.entry(kind.name()).or_insert_with(Stats::new);
        for stats in [&mut self.total, &mut self.interval, kind_stats] {
            stats.responded += u64::from(result.is_ok() && self.measured.contains(&now));
            if !self.measured.contains(&due) {
                continue;
            }
            match result {
                Ok(()) => {
                    let ns = u64::try_from((now - due).as_nanos()).unwrap_or(u64::MAX);
                    stats.latency.saturating_record(ns);
                }
                Err(error) => {
                    let reason = &error.message;
                    let failures = &mut stats.failures;
                    let is_listed = failures.len() < MESSAGES_MAX || failures.contains_key(reason);
                    let reason = if is_listed { reason } else { "other failures" };
                    *failures.entry(reason.to_owned()).or_default() += 1;
                }
            }
        }
    }

    /// Moves the end of the measurement window, for a run that has ended early.
    pub(super) fn end_at(&mut self, end: Instant) {
        self.measured.end = end;
    }

    /// Ends the current reporting interval, and returns its summary line.
    pub(super) fn end_interval(&mut self, end: Instant) -> String {
        let seconds = (end - replace(&mut self.interval_start, end)).as_secs_f64();
        let results = replace(&mut self.interval, Stats::new()).into_results(seconds);
        let ms = |field: fn(&Latency) -> f64| format_number(results.latency_ms.as_ref().map(field));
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
        line.extend(failures.map(|(reason, count)| format!(" [{count}: {reason}]")));
        line
    }

    pub(super) fn into_run(self, load: LoadMode, cpu: CpuUsage) -> RunResult {
        let seconds = (self.measured.end - self.measured.start).as_secs_f64();
        let responded = self.total.responded as f64;
        let us_per_request = |used: Duration| used.as_secs_f64() * 1e6 / responded;
        let operations = self
            .kinds
            .into_iter()
            .map(|(name, stats)| (name, stats.into_results(seconds)));
        RunResult {
            load,
            operations: operations.collect(),
            total: self.total.into_results(seconds),
            cpu: CpuPerRequest {
                client_us_per_request: us_per_request(cpu.client),
                servers_us_per_request: cpu.servers.map(us_per_request),
            },
        }
    }
}

impl Report {
    /// Returns the numbers of successful and failed requests.
    pub(super) fn success_and_failure_counts(&self) -> (u64, u64) {
        let succeeded = self.runs.iter().map(|run| run.total.count).sum();
        let failed = self.runs.iter().map(|run| run.total.failed).sum();
        (succeeded, failed)
    }

    /// Returns one line per run and distinct error message.
    pub(super) fn failure_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for run in &self.runs {
            for (reason, count) in &run.total.failures {
                lines.push(format!("{}: {count} failed: {reason}", run.load));
            }
        }
        lines
    }

    /// Renders a table with one row per request kind, preceded by a total if there are several
    /// kinds.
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
            let total = (run.operations.len() != 1).then_some(("all", &run.total));
            let kinds = run
                .operations
                .iter()
                .map(|(name, results)| (*name, results));
            let mut cpu = vec![
                format_number(Some(run.cpu.client_us_per_request)),
                format_number(run.cpu.servers_us_per_request),
            ];
            for (name, results) in total.into_iter().chain(kinds) {
                let ms = |field: fn(&Latency) -> f64| {
                    format_number(results.latency_ms.as_ref().map(field))
                };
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
                // CPU time is not measured per request kind, so only the first row shows it.
                row.append(&mut cpu);
                table.add_row(row);
            }
        }
        table.trim_fmt()
    }
}

/// Formats a number, or `-` if it is missing or not finite. A per-request cost is not finite if no
/// request completed.
fn format_number(number: Option<f64>) -> String {
    let number = number.filter(|number| number.is_finite());
    number.map_or("-".to_owned(), |number| format!("{number:.2}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::bench::WriteKind;

    const PUT: RequestKind = RequestKind::Write(WriteKind::New);

    #[test]
    fn an_interval_shows_only_its_own_requests() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut recorder = Recorder::new(start..at(3600));
        for _ in 0..6 {
            recorder.record(RequestKind::Get, start, &Ok(()));
        }
        let line = recorder.end_interval(at(2));
        assert!(line.starts_with("2.0 s: 3 req/s, p50 "), "{line}");
        assert!(line.ends_with(", 0 failed"), "{line}");
        for reason in ["late", "rejected", "late"] {
            recorder.record(PUT, start, &Err(RequestError::failed(reason)));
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
        recorder.record(RequestKind::Get, ago(2100), &Ok(()));
        recorder.record(RequestKind::Get, ago(100), &Ok(()));
        recorder.record(PUT, ago(2100), &Err(RequestError::failed("before")));
        for failure in 0..30 {
            let error = RequestError::failed(format!("failure {failure}"));
            recorder.record(PUT, ago(5), &Err(error));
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
        // Both gets completed within the measurement window.
        assert_eq!(json["cpu"]["client_us_per_request"], 12.5);
        assert!(
            json["operations"]["get"]["latency_ms"]["p50"].as_f64() >= Some(99.0),
            "{json}"
        );
        assert_eq!(json["operations"]["put"]["failed"], 30);

        let report = Report { runs: vec![run] };
        assert_eq!(report.success_and_failure_counts(), (1, 30));
        let table = report.table();
        assert_eq!(table.lines().count(), 1 + 3, "{table}");
        let failures = report.failure_lines();
        assert_eq!(failures.len(), MESSAGES_MAX + 1);
        assert!(failures.contains(&"64 in flight: 10 failed: other failures".to_owned()));
    }
}
