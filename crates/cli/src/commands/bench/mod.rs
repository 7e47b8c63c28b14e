//! `quorate bench`
//!
//! `args` defines the options, `workload` generates and sends requests, and `load` schedules them.
//! `results` collects the statistics, and `cpu` measures CPU time.

mod args;
mod cpu;
mod load;
mod results;
mod workload;

use std::cell::RefCell;
use std::time::{Duration, Instant};

use quorate_protocol::TIMEOUT_DEFAULT;
use tokio::time::{sleep, sleep_until};

pub(crate) use args::{BenchArgs, OperationMix};

use self::cpu::CpuUsage;
use self::load::LoadMode;
use self::results::{Recorder, Report, RunResult};
use self::workload::Workload;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::runtime;

/// The default number of requests in flight. It is large enough that servers can batch their work,
/// and small enough that no request waits long.
const IN_FLIGHT: usize = 64;
/// The pause after a failure. Without it, a run against an unreachable cluster would measure only
/// how fast this machine can report the error.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);

impl BenchArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let report = runtime::block_on(self.measure())?;
        match format {
            Format::Json => output::json(&report)?,
            Format::Table => output::lines(&report.table())?,
        }
        for failure in report.failure_lines() {
            output::remark(&failure);
        }
        let (succeeded, failed) = report.success_and_failure_counts();
        if succeeded == 0 {
            return Err(Failure::new("no request succeeded"));
        }
        match self.max_errors {
            Some(max) if failed > max => Err(Failure::new(format!(
                "{failed} requests failed (--max-errors is {max})"
            ))),
            _ => Ok(()),
        }
    }

    /// Runs each requested load level in sequence.
    async fn measure(&self) -> Result<Report, Failure> {
        let client = self.cluster.connect().await?;
        let workload = Workload::new(self, client.bucket(&self.bucket));
        if !self.mix.is_put_only() || self.overwrite || self.workload.is_some() {
            workload
                .prepare()
                .await
                .map_err(|error| Failure::new(format!("failed to preload keys: {error}")))?;
        }
        let closed = self.in_flight.iter().copied().map(LoadMode::Closed);
        let open = self.rate.iter().copied().map(LoadMode::Open);
        let mut loads: Vec<LoadMode> = closed.chain(open).collect();
        if loads.is_empty() {
            loads.push(LoadMode::Closed(IN_FLIGHT));
        }
        let mut runs = Vec::new();
        for load in loads {
            runs.push(self.measure_load(&workload, load).await?);
        }
        Ok(Report { runs })
    }

    async fn measure_load(
        &self,
        workload: &Workload<'_>,
        load: LoadMode,
    ) -> Result<RunResult, Failure> {
        let begin = Instant::now() + self.warmup;
        let end = begin + self.seconds;
        let pids = self.pids.clone();
        let cpu = tokio::spawn(async move {
            sleep_until(begin.into()).await;
            let before = CpuUsage::read(&pids);
            sleep_until(end.into()).await;
            CpuUsage::read(&pids).since(before)
        });
        let recorder = RefCell::new(Recorder::new(begin..end));
        let timeout = self.timeout.timeout.unwrap_or(TIMEOUT_DEFAULT);
        let requests = load::run(load, end, async |due| {
            let kind = workload.choose_request_kind();
            // Fail the request if its timeout expired while it was queued behind earlier requests.
            // This can happen in an open loop.
            if due.elapsed() >= timeout {
                let reason = "request timed out in the client queue and was not sent";
                return recorder
                    .borrow_mut()
                    .record(kind, due, Err(reason.to_owned()));
            }
            let result = workload.send(kind).await;
            let failed = result.is_err();
            recorder.borrow_mut().record(kind, due, result);
            if failed {
                sleep(FAILURE_PAUSE).await;
            }
        });
        let end_interval = |interval_end| {
            let line = recorder.borrow_mut().end_interval(interval_end);
            output::remark(&format!("{load}, {line}"));
        };
        let intervals = async {
            let mut interval_end = begin + self.interval;
            while interval_end < end {
                sleep_until(interval_end.into()).await;
                end_interval(interval_end);
                interval_end += self.interval;
            }
        };
        tokio::join!(requests, intervals);
        // The last interval includes the requests that were in flight at the end.
        end_interval(end);
        let cpu = cpu.await.map_err(Failure::new)?;
        if cpu.servers.is_none() && !self.pids.is_empty() {
            output::remark("server CPU time unavailable: a process in --pids exited");
        }
        Ok(recorder.into_inner().into_run(load, cpu))
    }
}
