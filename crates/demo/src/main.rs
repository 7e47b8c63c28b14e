//! A demo of multi-region replication and failover: three regions on one machine, with three node
//! processes and some clients each. The links between the regions are simulated.
//!
//! [`mod@chapters`] runs the scenario. Each chapter prints figures that are measured while the
//! viewer watches. [`record`] stores the outcome of every write as its client saw it. [`check`]
//! compares these outcomes with the data on each node.

mod chapters;
mod check;
mod http;
mod plot;
mod record;
mod regions;
mod report;
mod samples;
mod scenario;
mod view;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use crate::scenario::Scenario;
use crate::view::View;

/// Run a local three-region cluster with simulated link latency.
#[derive(Parser, Debug)]
#[command(name = "demo-multi-region")]
struct Args {
    /// Run a single chapter (3 and 4 run together)
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(chapters::LAST))
    )]
    chapter: Option<u8>,
    /// Shorten the pauses between steps
    #[arg(long)]
    fast: bool,
    /// Run unattended, with short pauses and plain output; exit with 0 only if no acknowledged
    /// write was lost and all nodes converged
    #[arg(long)]
    check: bool,
    /// Output directory for the report and plot
    #[arg(long, value_name = "DIR", default_value = "target/demo-multi-region")]
    out: PathBuf,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("failed to create runtime");
    runtime.block_on(async {
        // Listen before any process starts, because a signal would otherwise leave it running.
        let signal = stop_signal();
        tokio::select! {
            result = run(&args) => match result {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    eprintln!("error: {error}");
                    ExitCode::FAILURE
                }
            },
            // The scenario owns all processes and their data. It has been dropped here.
            code = signal => {
                eprintln!("Stopped all nodes and removed their data.");
                ExitCode::from(code)
            }
        }
    })
}

/// Starts to listen for signals that end the demo. The future resolves to the exit code for the
/// signal.
fn stop_signal() -> impl Future<Output = u8> {
    let listen = |kind| signal(kind).expect("failed to install signal handler");
    let mut interrupt = listen(SignalKind::interrupt());
    let mut terminate = listen(SignalKind::terminate());
    let mut hangup = listen(SignalKind::hangup());
    let mut quit = listen(SignalKind::quit());
    async move {
        tokio::select! {
            _ = interrupt.recv() => 130,
            _ = terminate.recv() => 143,
            _ = hangup.recv() => 129,
            _ = quit.recv() => 131,
        }
    }
}

async fn run(args: &Args) -> Result<(), String> {
    let view = View::new(args.check);
    let mut scenario = Scenario::new(view, args.fast || args.check);
    if let Err(error) = scenario.begin().await {
        keep_logs(&scenario, &args.out);
        return Err(error);
    }
    let result = chapters(&mut scenario, args.chapter).await;
    if result.is_err() {
        keep_logs(&scenario, &args.out);
    }
    let lost = if result.is_ok() {
        "0"
    } else {
        "failed (see error output)"
    };
    let totals = scenario.shop.record.totals();
    let bytes = scenario.regions.bytes_between() as f64 / 1e6;
    scenario
        .report
        .add("cross-region traffic (MB)", format!("{bytes:.1}"));
    scenario.report.totals(totals, lost);
    scenario.view.print_line("");
    for line in scenario.report.table().lines() {
        scenario.view.print_line(line);
    }
    let written = scenario
        .report
        .write(&args.out, &scenario.shop.samples.all());
    if written.is_ok() {
        let line = format!("Report and plot written to {}.", args.out.display());
        scenario.view.print_line(line);
    }
    result.and(written)
}

async fn chapters(scenario: &mut Scenario, chapter: Option<u8>) -> Result<(), String> {
    for number in chapters::selected(chapter) {
        chapters::run(scenario, number).await?;
    }
    scenario.view.print_line("");
    scenario
        .converge(Instant::now(), "the final scenario")
        .await
}

/// Keeps the logs of the nodes for the analysis of a failure. Each failure gets its own directory.
fn keep_logs(scenario: &Scenario, out: &Path) {
    let to = out.join(format!("failure-{}", std::process::id()));
    let copy = || {
        fs::create_dir_all(&to)?;
        for entry in fs::read_dir(scenario.regions.cluster.dir())? {
            let path = entry?.path();
            if path.extension().is_some_and(|end| end == "log") {
                fs::copy(&path, to.join(path.file_name().unwrap_or_default()))?;
            }
        }
        Ok::<(), std::io::Error>(())
    };
    scenario.view.print_line(match copy() {
        Ok(()) => format!("Node logs saved to {}.", to.display()),
        Err(error) => format!("Failed to copy node logs to {to:?}: {error}"),
    });
}
