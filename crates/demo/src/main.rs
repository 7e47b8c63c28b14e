//! A demo of multi-region replication and failover: three regions on one machine, with three node
//! processes and some clients each. The links between the regions are simulated.
//!
//! [`mod@chapters`] runs the scenario, and each chapter prints live measurements. [`record`] stores
//! the outcome of every write as its client saw it, and [`check`] compares these outcomes with the
//! data on each node.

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
        // Install the handlers first, because a signal would otherwise leave node processes
        // running.
        let signal = stop_signal();
        tokio::select! {
            result = run(&args) => match result {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    eprintln!("error: {error}");
                    ExitCode::FAILURE
                }
            },
            // A signal cancels `run`. That drops the scenario, which kills the nodes and removes
            // their data.
            code = signal => {
                eprintln!("Stopped all nodes and removed their data.");
                ExitCode::from(code)
            }
        }
    })
}

/// Installs handlers for the termination signals. The future resolves to the exit code for the
/// signal received.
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
        save_logs(&scenario, &args.out);
        return Err(error);
    }
    let result = run_chapters(&mut scenario, args.chapter).await;
    if result.is_err() {
        save_logs(&scenario, &args.out);
    }
    let lost = if result.is_ok() {
        "0"
    } else {
        "failed (see error output)"
    };
    let totals = scenario.shop.record.totals();
    let bytes = scenario.regions.cross_region_bytes() as f64 / 1e6;
    scenario
        .report
        .add("cross-region traffic (MB)", format!("{bytes:.1}"));
    scenario.report.add_totals(totals, lost);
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

async fn run_chapters(scenario: &mut Scenario, chapter: Option<u8>) -> Result<(), String> {
    for number in chapters::selected(chapter) {
        chapters::run(scenario, number).await?;
    }
    scenario.view.print_line("");
    scenario
        .converge(Instant::now(), "the final scenario")
        .await
}

/// Saves the node logs for debugging, in a separate directory per failure.
fn save_logs(scenario: &Scenario, out: &Path) {
    let to = out.join(format!("failure-{}", std::process::id()));
    let result = copy_logs(scenario.regions.cluster.dir(), &to);
    scenario.view.print_line(match result {
        Ok(()) => format!("Node logs saved to {}.", to.display()),
        Err(error) => format!("Failed to copy node logs to {to:?}: {error}"),
    });
}

fn copy_logs(from: impl AsRef<Path>, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            fs::copy(&path, to.join(path.file_name().unwrap_or_default()))?;
        }
    }
    Ok(())
}
