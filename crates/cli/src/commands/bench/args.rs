//! The options of `quorate bench` and their value parsers.

use std::ffi::OsStr;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use quorate_protocol::VALUE_BYTES_MAX;
use url::Url;

use super::cpu;
use crate::failure::Failure;
use crate::options::{self, ClusterArgs, ReadArgs, TimeoutArgs, WriteArgs};

/// The maximum duration of a benchmark phase.
pub(super) const PHASE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The maximum number of operations in an HTTP batch.
const BATCH_KEYS_MAX: u64 = 1000;

/// Benchmark a cluster
///
/// Requests use the native protocol, or with --url HTTP or the Redis protocol. The Redis mode also
/// works with other servers, such as Valkey.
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
/// Per-interval statistics are printed to standard error. Ctrl-C ends the run early, with a report.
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

    /// Open loop: maximum number of concurrent requests; further requests are queued
    #[arg(
        long,
        value_name = "N",
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=65_536),
        default_value = "1024",
        requires = "rate",
        help_heading = "Load"
    )]
    pub(super) in_flight_max: usize,

    /// Send this number of requests per run, without a warm-up
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..),
        conflicts_with_all = ["seconds", "warmup"],
        help_heading = "Load"
    )]
    pub(super) requests: Option<u64>,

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
        conflicts_with_all = ["mix", "overwrite", "write_kind", "batch"],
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

    /// The kind of write in --mix
    #[arg(
        long = "write",
        value_name = "KIND",
        default_value = "new",
        help_heading = "Data"
    )]
    write_kind: WriteKind,

    /// Short for --write overwrite
    #[arg(long, conflicts_with = "write_kind", help_heading = "Data")]
    overwrite: bool,

    /// Keys per request: an HTTP batch, a Redis pipeline, or the Rust client's `get_all` and
    /// concurrent puts. The report counts a batch as one request
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..=BATCH_KEYS_MAX),
        help_heading = "Data"
    )]
    pub(super) batch: Option<u64>,

    /// Concurrent requests while preloading the working set; 0 skips the preload
    #[arg(long, value_name = "N", default_value = "64", help_heading = "Data")]
    pub(super) preload: usize,

    /// Bucket name; create it first with `quorate bucket create`
    #[arg(
        long,
        value_name = "BUCKET",
        default_value = "bench",
        help_heading = "Data"
    )]
    pub(super) bucket: String,

    /// Send only this request: a Redis command, or METHOD PATH and optionally a JSON body. Each
    /// __key__ becomes another key of the working set, and each __number__ a random number below
    /// --keys
    #[arg(
        last = true,
        value_name = "REQUEST",
        requires = "urls",
        conflicts_with_all = [
            "mix", "workload", "size", "write_kind", "overwrite", "batch", "preload", "bucket",
            "r", "pr", "w", "pw", "dw",
        ]
    )]
    pub(super) custom_request: Vec<String>,

    /// Servers that get requests in turn: http://HOST:PORT or redis://HOST:PORT/DATABASE; for TLS,
    /// https:// or rediss://
    #[arg(
        long = "url",
        value_name = "URL,…",
        value_delimiter = ',',
        value_parser = UrlParser,
        help_heading = "HTTP and Redis"
    )]
    pub(super) urls: Vec<Url>,

    /// File with a token or a Redis password, such as the token.header from `quorate init`
    #[arg(
        long,
        value_name = "FILE",
        requires = "urls",
        help_heading = "HTTP and Redis"
    )]
    token_file: Option<PathBuf>,

    /// CA certificate for TLS, instead of the system trust store
    #[arg(long, value_name = "FILE", help_heading = "HTTP and Redis")]
    pub(super) ca_file: Option<PathBuf>,

    /// Local address to connect from; nodes limit clients per address
    #[arg(
        long,
        value_name = "IP",
        requires = "urls",
        help_heading = "HTTP and Redis"
    )]
    pub(super) bind: Option<IpAddr>,

    /// Follow each Redis write or REQUEST with a WAIT for this number of replicas
    #[arg(long, value_name = "N", help_heading = "HTTP and Redis")]
    pub(super) wait: Option<u16>,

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

    /// Write the scheduled time, latency and outcome of each request to this CSV file
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    pub(super) request_log: Option<PathBuf>,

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
    /// Rejects combinations of values that cannot work.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let mut urls = self.urls.windows(2);
        let problem = if urls.any(|pair| pair[0].scheme() != pair[1].scheme()) {
            "all URLs must have the same scheme"
        } else if self.ca_file.is_some() && !self.uses_tls() {
            "--ca-file requires an https:// or rediss:// URL"
        } else if self.wait.is_some() && self.protocol() != Protocol::Redis {
            "--wait requires a redis:// or rediss:// URL"
        } else if self.write_kind() == WriteKind::Overwrite && self.preload == 0 {
            "overwrites need the contexts from the preload; use --write blind"
        } else if self.write_kind() == WriteKind::Increment && !self.mix.is_put_only() {
            "--write increment requires --mix put"
        } else if self.batch.is_some()
            && !matches!(self.write_kind(), WriteKind::New | WriteKind::Blind)
        {
            "--batch requires --write new or --write blind"
        } else if self.batch.is_some_and(|batch| batch > self.keys) {
            "--batch must not exceed --keys"
        } else if !self.is_custom_request_valid() {
            "invalid request: expected METHOD (not HEAD), PATH and optionally a JSON body"
        } else {
            return Ok(());
        };
        Err(Failure::Usage(problem.to_owned()))
    }

    fn is_custom_request_valid(&self) -> bool {
        match (self.protocol(), &self.custom_request[..]) {
            (_, []) | (Protocol::Redis, _) => true,
            (Protocol::Http, [method, path] | [method, path, _]) => {
                method != "HEAD" && path.starts_with('/')
            }
            _ => false,
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        let protocol = self.urls.first().and_then(Protocol::of);
        protocol.unwrap_or(Protocol::Native)
    }

    pub(super) fn uses_tls(&self) -> bool {
        self.urls
            .iter()
            .any(|url| matches!(url.scheme(), "https" | "rediss"))
    }

    /// Returns the last word of `--token-file`, which may follow `Authorization: Bearer`.
    pub(super) fn read_token(&self) -> Result<Option<String>, Failure> {
        let Some(path) = &self.token_file else {
            return Ok(None);
        };
        let text = quorate_protocol::read_text(path)
            .map_err(|error| Failure::io(format_args!("read {}", path.display()), &error))?;
        match text.split_whitespace().next_back() {
            Some(token) => Ok(Some(token.to_owned())),
            None => Err(Failure::new(format!("no token in {}", path.display()))),
        }
    }

    /// Returns the kind of write that the options select.
    pub(super) fn write_kind(&self) -> WriteKind {
        match self.workload {
            Some(YcsbWorkload::F) => WriteKind::ReadModifyWrite,
            Some(_) => WriteKind::Blind,
            None if self.overwrite => WriteKind::Overwrite,
            None => self.write_kind,
        }
    }

    /// Returns whether the working set must be written before the runs.
    pub(super) fn needs_preload(&self) -> bool {
        if self.preload == 0 || !self.custom_request.is_empty() {
            return false;
        }
        match self.write_kind() {
            WriteKind::New | WriteKind::IfAbsent => !self.mix.is_put_only(),
            WriteKind::Overwrite | WriteKind::Blind | WriteKind::ReadModifyWrite => true,
            WriteKind::Increment => false,
        }
    }
}

/// The protocol of the requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Native,
    Http,
    Redis,
    #[cfg(feature = "etcd")]
    Etcd,
}

impl Protocol {
    /// Returns the protocol that a URL's scheme selects.
    pub(crate) fn of(url: &Url) -> Option<Protocol> {
        match url.scheme() {
            "http" | "https" => Some(Protocol::Http),
            "redis" | "rediss" => Some(Protocol::Redis),
            #[cfg(feature = "etcd")]
            "etcd" => Some(Protocol::Etcd),
            _ => None,
        }
    }
}

/// What a write does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum WriteKind {
    /// Put a new key
    New,
    /// Put a new key, on the condition that it is absent
    IfAbsent,
    /// Put a key of the working set with the context of its last write; in a linearizable bucket,
    /// a compare-and-set
    Overwrite,
    /// Put a key of the working set without a context
    Blind,
    /// Get a key of the working set and put it with that context, repeating both after a conflict
    ReadModifyWrite,
    /// Increment one of --keys counters; needs a counter bucket, except with Redis
    Increment,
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

/// Unlike a function, this parser does not make clap repeat the value, which may have a password.
#[derive(Clone)]
struct UrlParser;

impl TypedValueParser for UrlParser {
    type Value = Url;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Url, clap::Error> {
        parse_url(&value.to_string_lossy()).map_err(|reason| {
            let message = format!("invalid --url: {reason}");
            command.clone().error(ErrorKind::ValueValidation, message)
        })
    }
}

/// Parses a server's URL. Only Redis has a path, which is the database number.
fn parse_url(text: &str) -> Result<Url, &'static str> {
    const EXPECTED: &str = "expected http[s]://HOST:PORT or redis[s]://HOST:PORT/DATABASE";
    let url = Url::parse(text).map_err(|_| EXPECTED)?;
    let protocol = Protocol::of(&url).ok_or(EXPECTED)?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err("credentials in the URL are not supported; use --token-file");
    }
    let path = url.path().trim_start_matches('/');
    let is_database = protocol == Protocol::Redis && path.parse::<u32>().is_ok();
    if !url.has_host() || url.query().is_some() || !(path.is_empty() || is_database) {
        return Err(EXPECTED);
    }
    Ok(url)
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
        duration if duration > PHASE_MAX => Err("duration must not exceed one week".to_owned()),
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

    #[test]
    fn url_errors_do_not_repeat_a_password() {
        for url in ["redis://:secret@h", "redis://:secret/@h"] {
            let parsed = UrlParser.parse_ref(&clap::Command::new("bench"), None, url.as_ref());
            let error = parsed.unwrap_err().to_string();
            assert!(
                error.contains("--url") && !error.contains("secret"),
                "{error}"
            );
        }
    }

    #[test]
    fn urls_name_only_a_server_and_a_database() {
        for valid in [
            "http://h",
            "https://[::1]:8/",
            "redis://h:1",
            "rediss://h/3",
        ] {
            assert!(parse_url(valid).is_ok(), "{valid}");
        }
        for invalid in [
            "h:1",
            "ftp://h",
            "http://h/3",
            "http://h?r=1",
            "redis:",
            "redis://h/x",
            "redis://:secret@h",
        ] {
            assert!(parse_url(invalid).is_err(), "{invalid}");
        }
    }
}
