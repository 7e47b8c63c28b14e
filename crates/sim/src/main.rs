//! The `quorate-sim` binary, which runs a range of seeds in parallel.
//!
//! It is separate from `quorate`, so that the production binary contains neither the simulator nor
//! its deliberate defects.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};
use quorate_sim::{Profile, Report};
use serde_json::json;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The same allocator as in `quorate`, because the simulated nodes allocate as real ones do.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Run deterministic cluster simulations
///
/// Prints one line per failing seed, with its replay command. The exit code is 1 if any seed
/// failed. Every tenth seed runs twice, to check determinism. With a single seed, all violations
/// are printed, and `--log quorate_node=debug` prints the node logs.
#[derive(Parser)]
#[command(name = "quorate-sim", version)]
struct SimArgs {
    /// Seeds to run: A..B (exclusive), A..=B, A, or A.. with --hours
    #[arg(long, value_name = "A..B")]
    seeds: SeedRange,

    /// Stop starting new seeds after this many hours, such as 0.5
    #[arg(long, value_name = "H", value_parser = parse_hours)]
    hours: Option<Duration>,

    /// Simulation profile, which sets the run length and fault types
    #[arg(
        long,
        value_name = "NAME",
        default_value = Profile::SHORT.name,
        value_parser = profile_parser()
    )]
    profile: Profile,

    /// Number of parallel jobs [default: number of CPUs]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,

    /// Write the history of a single seed to this file, as one JSON line per operation
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,

    /// Print a line `trace SEED HASH` per seed, to compare two builds
    #[arg(long, conflicts_with = "output")]
    traces: bool,

    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,

    /// Log filter: a level, or directives such as `info,quorate_node=debug`
    // Off by default, because injected faults make the nodes log warnings.
    #[arg(
        long,
        value_name = "FILTER",
        env = "QUORATE_LOG",
        default_value = "off",
        value_parser = parse_log_filter
    )]
    log: Targets,
}

/// The format of the results on standard output.
#[derive(Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable text
    #[default]
    Table,
    /// One JSON document
    Json,
}

/// A range of seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SeedRange {
    first: u64,
    /// The exclusive upper bound. `None` if the range is unbounded.
    end: Option<u64>,
}

impl SeedRange {
    fn is_single(self) -> bool {
        self.end.is_some_and(|end| end - self.first == 1)
    }
}

impl FromStr for SeedRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            text.parse::<u64>().map_err(|_| {
                format!("invalid seed '{text}': expected a number or a range such as 0..1000")
            })
        };
        let after = |seed: u64| {
            seed.checked_add(1)
                .ok_or_else(|| "seed out of range".to_owned())
        };
        let (first, end) = match text.split_once("..") {
            None => (number(text)?, Some(after(number(text)?)?)),
            Some((first, "")) => (number(first)?, None),
            Some((first, last)) => match last.strip_prefix('=') {
                Some(last) => (number(first)?, Some(after(number(last)?)?)),
                None => (number(first)?, Some(number(last)?)),
            },
        };
        if end.is_some_and(|end| end <= first) {
            return Err(format!("empty seed range: {text}"));
        }
        Ok(SeedRange { first, end })
    }
}

fn profile_parser() -> impl TypedValueParser<Value = Profile> {
    PossibleValuesParser::new(Profile::ALL.map(|profile| profile.name))
        .try_map(|name| name.parse::<Profile>())
}

fn parse_hours(text: &str) -> Result<Duration, String> {
    let hours: f64 = text
        .parse()
        .map_err(|_| "expected a number of hours, such as 2 or 0.5".to_owned())?;
    Duration::try_from_secs_f64(hours * 3600.0).map_err(|error| error.to_string())
}

/// Parses a log filter. The `Targets` parser alone would accept a misspelled level as a target
/// name, which silences the logs.
fn parse_log_filter(text: &str) -> Result<Targets, String> {
    for directive in text.split(',') {
        let level = directive
            .split_once('=')
            .map_or(directive, |(_, level)| level);
        if level.parse::<LevelFilter>().is_err() {
            return Err(format!(
                "unknown log level '{level}': expected off, error, warn, info, debug or trace"
            ));
        }
    }
    text.parse::<Targets>().map_err(|error| error.to_string())
}

/// A seed that failed.
struct SeedFailure {
    seed: u64,
    violations: Vec<String>,
}

/// Totals across all seeds.
#[derive(Default)]
struct RunSummary {
    seeds: u64,
    operations: u64,
    succeeded: u64,
    virtual_time: Duration,
    failed: Vec<SeedFailure>,
}

fn main() -> ExitCode {
    let args = SimArgs::parse();
    if let Err(message) = args.validate() {
        SimArgs::command()
            .error(ErrorKind::ArgumentConflict, message)
            .exit();
    }
    // The span that adds the virtual time to each log line has level `ERROR`, so enable at least
    // that level.
    let default_level = args.log.default_level().unwrap_or(LevelFilter::ERROR);
    let log_lines = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal());
    tracing_subscriber::registry()
        .with(args.log.clone().with_default(default_level))
        .with(log_lines)
        .init();
    match args.run() {
        Ok(totals) if totals.failed.is_empty() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            print_stderr(&format!("error: {error}"));
            ExitCode::FAILURE
        }
    }
}

impl SimArgs {
    /// Rejects invalid combinations of arguments.
    fn validate(&self) -> Result<(), &'static str> {
        if self.seeds.end.is_none() && self.hours.is_none() {
            return Err("an unbounded seed range requires --hours");
        }
        if self.history.is_some() && !self.seeds.is_single() {
            return Err("--history requires a single seed");
        }
        Ok(())
    }

    /// Runs the seeds and prints their totals.
    fn run(&self) -> io::Result<RunSummary> {
        let first = self.seeds.first;
        let began = wall_clock();
        let totals = self.run_seeds(began)?;
        let elapsed = began.elapsed();
        let per_seed = elapsed.as_secs_f64() * 1000.0 / totals.seeds.max(1) as f64;
        let virtual_seconds = totals.virtual_time.as_secs_f64();
        match self.output {
            Format::Json => {
                let failed: Vec<_> = totals
                    .failed
                    .iter()
                    .map(|f| {
                        json!({
                            "seed": f.seed,
                            "violations": f.violations,
                            "replay": self.replay_command(f.seed),
                        })
                    })
                    .collect();
                let document = json!({
                    "profile": self.profile.name,
                    "seeds": totals.seeds,
                    "first": first,
                    "failed": failed,
                    "operations": totals.operations,
                    "succeeded": totals.succeeded,
                    "virtual_seconds": virtual_seconds,
                    "seconds": elapsed.as_secs_f64(),
                    "ms_per_seed": per_seed,
                });
                print_stdout(&document.to_string())?;
            }
            Format::Table => print_stdout(&format!(
                "{} seeds from {first}, {} failed; {} operations, {} successful; {:.1} virtual \
                 hours in {:.1} s, {per_seed:.1} ms per seed, {:.0} virtual seconds per second",
                totals.seeds,
                totals.failed.len(),
                totals.operations,
                totals.succeeded,
                virtual_seconds / 3600.0,
                elapsed.as_secs_f64(),
                virtual_seconds / elapsed.as_secs_f64().max(f64::MIN_POSITIVE),
            ))?,
        }
        Ok(totals)
    }

    /// Runs the seeds on `--jobs` threads, and prints each failure as it occurs.
    fn run_seeds(&self, began: Instant) -> io::Result<RunSummary> {
        let jobs = self
            .jobs
            .or_else(|| std::thread::available_parallelism().ok())
            .map_or(1, NonZeroUsize::get);
        let next = AtomicU64::new(self.seeds.first);
        let stop = AtomicBool::new(false);
        let next_seed = || {
            let is_expired = self.hours.is_some_and(|hours| began.elapsed() >= hours);
            if is_expired || stop.load(Ordering::Relaxed) {
                return None;
            }
            let seed = next.fetch_add(1, Ordering::Relaxed);
            self.seeds.end.is_none_or(|end| seed < end).then_some(seed)
        };
        // Bounded, so that reports do not pile up if they are printed slowly.
        let (sender, reports) = mpsc::sync_channel::<Report>(jobs);
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                let sender = sender.clone();
                let next_seed = &next_seed;
                scope.spawn(move || {
                    while let Some(seed) = next_seed() {
                        if sender
                            .send(quorate_sim::check_seed(seed, &self.profile))
                            .is_err()
                        {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            let collected = self.summarize_reports(reports);
            stop.store(true, Ordering::Relaxed);
            collected
        })
    }

    fn summarize_reports(&self, reports: mpsc::Receiver<Report>) -> io::Result<RunSummary> {
        let mut totals = RunSummary::default();
        let mut last_progress = wall_clock();
        for report in reports {
            totals.seeds += 1;
            totals.operations += report.operations;
            totals.succeeded += report.succeeded;
            totals.virtual_time += report.elapsed;
            if let Some(file) = &self.history {
                write_history(file, &report).map_err(|error| {
                    io::Error::other(format!("failed to write {}: {error}", file.display()))
                })?;
            }
            if self.traces {
                print_stdout(&format!("trace {} {}", report.seed, trace_hex(&report)))?;
            }
            if self.seeds.is_single() && self.output == Format::Table {
                print_counts(&report);
            }
            if !report.violations.is_empty() {
                if self.output == Format::Table {
                    self.print_failure(&report)?;
                }
                totals.failed.push(SeedFailure {
                    seed: report.seed,
                    violations: report.violations,
                });
            }
            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                last_progress = wall_clock();
                print_stderr(&format!(
                    "    {} seeds, {} failed",
                    totals.seeds,
                    totals.failed.len()
                ));
            }
        }
        Ok(totals)
    }

    fn print_failure(&self, report: &Report) -> io::Result<()> {
        if self.seeds.is_single() {
            return report
                .violations
                .iter()
                .try_for_each(|violation| print_stdout(violation));
        }
        let first = &report.violations[0];
        let others = report.violations.len() - 1;
        let more = if others > 0 {
            format!(" (and {others} more)")
        } else {
            String::new()
        };
        print_stdout(&format!(
            "seed {} failed: {first}{more}; replay: {}",
            report.seed,
            self.replay_command(report.seed)
        ))
    }

    fn replay_command(&self, seed: u64) -> String {
        format!("quorate-sim --seeds {seed} --profile {}", self.profile.name)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "only progress lines and --hours use it, never a simulation"
)]
fn wall_clock() -> Instant {
    Instant::now()
}

/// Prints a result to standard output. Unlike `println!`, it does not panic if the pipe is closed.
fn print_stdout(line: &str) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}

/// Prints a message to standard error, ignoring I/O errors.
fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Prints the event counts of a single seed to standard error.
fn print_counts(report: &Report) {
    for (name, count) in &report.counts {
        print_stderr(&format!("{count:>8} {name}"));
    }
    print_stderr(&format!("   trace {}", trace_hex(report)));
}

fn trace_hex(report: &Report) -> String {
    blake3::Hash::from_bytes(report.trace).to_string()
}

fn write_history(file: &Path, report: &Report) -> io::Result<()> {
    let mut out = BufWriter::new(File::create(file)?);
    for operation in &report.history {
        writeln!(out, "{}", operation.to_json())?;
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_ranges_are_parsed() {
        let seeds = |text: &str| text.parse::<SeedRange>().map(|s| (s.first, s.end));
        assert_eq!(seeds("0..1000"), Ok((0, Some(1000))));
        assert_eq!(seeds("7..=7"), Ok((7, Some(8))));
        assert_eq!(seeds("7"), Ok((7, Some(8))));
        assert_eq!(seeds("5.."), Ok((5, None)));
        for wrong in [
            "",
            "..5",
            "5..5",
            "6..5",
            "a..b",
            "-1..3",
            "18446744073709551615",
        ] {
            assert!(seeds(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn fractional_hours_are_accepted() {
        assert_eq!(parse_hours("0.5"), Ok(Duration::from_secs(1800)));
        assert!(parse_hours("-1").is_err());
        assert!(parse_hours("soon").is_err());
    }

    #[test]
    fn misspelled_log_levels_are_rejected() {
        assert!(parse_log_filter("off").is_ok());
        assert!(parse_log_filter("info,quorate_node=debug").is_ok());
        assert!(parse_log_filter("verbose").is_err());
        assert!(parse_log_filter("info,quorate_node=verbose").is_err());
    }
}
