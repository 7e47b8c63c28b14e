//! The options of `quorate bench` and their value parsers.

use std::str::FromStr;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use quorate_protocol::{Options, VALUE_BYTES_MAX};

use super::cpu;
use crate::options::{self, ClusterArgs, ReadArgs, TimeoutArgs, WriteArgs};

/// Benchmark a cluster
///
/// A closed loop (--in-flight) keeps a fixed number of requests in flight. No new requests are sent
/// while the cluster stalls, so a stall affects only the requests in flight.
///
/// An open loop (--rate) schedules requests at random times to model independent clients. Latency
/// is measured from the scheduled time, which avoids coordinated omission.
///
/// Puts write new keys with random values. Gets read a working set, which is preloaded if needed.
/// With --overwrite, puts update the working set. Data is not cleaned up afterwards.
///
/// Per-interval statistics are printed to standard error.
///
/// Latencies include only requests that succeeded. The exit code is 1 if no request succeeded, or
/// if more failed than --max-errors allows.
#[derive(clap::Args)]
pub(crate) struct BenchArgs {
    /// Closed loop: concurrent requests; one run per value [default: 64]
    #[arg(
        long,
        value_name = "N,…",
        value_delimiter = ',',
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=65_536),
        help_heading = "Load"
    )]
    pub(super) in_flight: Vec<usize>,

    /// Open loop: requests per second; one run per value
    #[arg(
        long,
        value_name = "R,…",
        value_delimiter = ',',
        value_parser = parse_rate,
        help_heading = "Load"
    )]
    pub(super) rate: Vec<f64>,

    /// Measurement duration in seconds
    #[arg(
        long,
        value_name = "S",
        value_parser = parse_measured_seconds,
        default_value = "10",
        help_heading = "Load"
    )]
    pub(super) seconds: Duration,

    /// Warm-up duration in seconds
    #[arg(
        long,
        value_name = "S",
        value_parser = parse_seconds,
        default_value = "2",
        help_heading = "Load"
    )]
    pub(super) warmup: Duration,

    /// Operation mix: a put:get ratio such as 1:9, `put` or `get`
    #[arg(
        long,
        value_name = "PUT:GET",
        default_value = "1:1",
        help_heading = "Data"
    )]
    pub(super) mix: OperationMix,

    /// Run a YCSB core workload with Zipfian keys instead of --mix
    #[arg(
        long,
        ignore_case = true,
        conflicts_with_all = ["mix", "overwrite"],
        help_heading = "Data"
    )]
    pub(super) workload: Option<YcsbWorkload>,

    /// Value size in bytes
    #[arg(
        long,
        value_name = "BYTES",
        value_parser = RangedU64ValueParser::<usize>::new().range(..=VALUE_BYTES_MAX as u64),
        default_value = "1024",
        help_heading = "Data"
    )]
    pub(super) size: usize,

    /// Number of keys in the working set
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..),
        default_value = "10000",
        help_heading = "Data"
    )]
    pub(super) keys: u64,

    /// Overwrite keys in the working set instead of writing new keys
    #[arg(long, help_heading = "Data")]
    pub(super) overwrite: bool,

    /// Bucket name; create it first with `quorate bucket create`
    #[arg(
        long,
        value_name = "BUCKET",
        default_value = "bench",
        help_heading = "Data"
    )]
    pub(super) bucket: String,

    /// Progress reporting interval in seconds
    #[arg(
        long,
        value_name = "S",
        value_parser = parse_measured_seconds,
        default_value = "1",
        help_heading = "Report"
    )]
    pub(super) interval: Duration,

    /// PIDs of local server processes, for measuring CPU time per request
    #[arg(
        long,
        value_name = "PID,…",
        value_delimiter = ',',
        value_parser = cpu::parse_pid,
        help_heading = "Report"
    )]
    pub(super) pids: Vec<i32>,

    /// Exit with code 1 if the number of failed requests exceeds this limit
    #[arg(long, value_name = "N", help_heading = "Report")]
    pub(super) max_errors: Option<u64>,

    #[command(flatten)]
    pub(super) timeout: TimeoutArgs,

    #[command(flatten)]
    pub(super) read: ReadArgs,

    #[command(flatten)]
    pub(super) write: WriteArgs,

    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
}

impl BenchArgs {
    /// Returns the request options for gets.
    pub(super) fn read_options(&self) -> Options {
        self.read.into_options(Options::default())
    }

    /// Returns the request options for puts.
    pub(super) fn write_options(&self) -> Options {
        self.write.into_options(Options::default())
    }
}

/// The core workloads of YCSB (Cooper et al., 2010) that need no inserts and no scans.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum YcsbWorkload {
    /// 50 % gets, 50 % overwrites
    A,
    /// 95 % gets, 5 % overwrites
    B,
    /// Only gets
    C,
    /// 50 % gets, 50 % read-modify-writes
    F,
}

/// The ratio of puts to gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OperationMix {
    pub(super) put: u32,
    pub(super) get: u32,
}

impl OperationMix {
    pub(crate) fn is_put_only(&self) -> bool {
        self.get == 0
    }
}

impl FromStr for OperationMix {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = match text {
            "put" => Some((1, 0)),
            "get" => Some((0, 1)),
            _ => text
                .split_once(':')
                .and_then(|(put, get)| Some((put.parse().ok()?, get.parse().ok()?))),
        };
        match parts {
            // Limit both parts, so that their sum fits into 32 bits.
            Some((put, get)) if (1..=1_000_000).contains(&u32::max(put, get)) => {
                Ok(OperationMix { put, get })
            }
            _ => Err("expected PUT:GET (such as 1:9), 'put' or 'get'"),
        }
    }
}

/// Parses an open-loop request rate. Below the minimum, even a day-long run has too few requests
/// for percentiles. Above the maximum, a single thread cannot keep up.
fn parse_rate(text: &str) -> Result<f64, &'static str> {
    match text.parse() {
        Ok(rate) if (0.001..=1e6).contains(&rate) => Ok(rate),
        _ => Err("expected a rate between 0.001 and 1000000 requests per second"),
    }
}

/// Parses the nonzero duration of a run or a reporting interval.
fn parse_measured_seconds(text: &str) -> Result<Duration, String> {
    match parse_seconds(text)? {
        Duration::ZERO => Err("duration must be greater than 0".to_owned()),
        duration => Ok(duration),
    }
}

/// Parses the duration of a benchmark phase, up to one week.
fn parse_seconds(text: &str) -> Result<Duration, String> {
    match options::duration(text)? {
        duration if duration > Duration::from_secs(7 * 24 * 3600) => {
            Err("duration must not exceed one week".to_owned())
        }
        duration => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mixes_and_rates_are_checked() {
        assert_eq!("1:9".parse(), Ok(OperationMix { put: 1, get: 9 }));
        assert_eq!("put".parse(), Ok(OperationMix { put: 1, get: 0 }));
        assert_eq!("get".parse(), Ok(OperationMix { put: 0, get: 1 }));
        for invalid in ["", "1", "0:0", "1:2:3", "-1:2", "a:b", "1:9999999999"] {
            assert!(invalid.parse::<OperationMix>().is_err(), "{invalid}");
        }
        assert_eq!(parse_rate("0.5"), Ok(0.5));
        for invalid in ["0", "-1", "1e-9", "nan", "inf", "2000000", "x"] {
            assert!(parse_rate(invalid).is_err(), "{invalid}");
        }
        assert!(parse_seconds("1e15").is_err());
    }
}
