//! `quorate bench`
//!
//! The load generator of users and of this project's benchmarks. `args` defines the options, `load`
//! schedules requests, `workload` chooses them, and `store` sends them in one of the protocols.
//! `results` collects the statistics, `request_log` lists requests, and `cpu` measures CPU time.

mod args;
mod cpu;
mod load;
mod request_log;
mod results;
mod store;
mod workload;

use std::cell::RefCell;
use std::future::pending;
use std::time::{Duration, Instant};

use tokio::time::{sleep, sleep_until};

pub(crate) use args::{BenchArgs, OperationMix, Protocol, WriteKind};

use self::args::PHASE_MAX;
use self::cpu::CpuUsage;
use self::load::{LoadMode, Schedule};
use self::request_log::RequestLog;
use self::results::{Recorder, Report, RunResult};
use self::store::Store;
use self::workload::Workload;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::runtime;

/// The default number of requests in flight. It is large enough that servers can batch their work,
/// and small enough that no request waits long.
const IN_FLIGHT: usize = 64;
/// The pause after a failure in a closed loop. Without it, a run against an unreachable cluster
/// would measure only how fast this machine can report the error.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);

impl BenchArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        self.check()?;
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

    /// Runs each requested load level in sequence, until a signal arrives.
    async fn measure(&self) -> Result<Report, Failure> {
        let log = self.request_log.as_deref().map(RequestLog::create);
        let log = log.transpose()?.map(RefCell::new);
        let workload = Workload::new(self, Store::open(self).await?);
        if self.needs_preload() {
            workload.preload().await.map_err(|error| {
                Failure::new(format!("failed to preload keys: {}", error.message))
            })?;
        }
        let closed = self.in_flight.iter().copied().map(LoadMode::Closed);
        let open = self.rate.iter().copied().map(LoadMode::Open);
        let mut loads: Vec<LoadMode> = closed.chain(open).collect();
        if loads.is_empty() {
            loads.push(LoadMode::Closed(IN_FLIGHT));
        }
        let mut signal = Box::pin(runtime::stop_signal()?);
        let mut is_interrupted = false;
        let mut runs = Vec::new();
        for load in loads {
            let interrupt = async {
                signal.as_mut().await;
                is_interrupted = true;
            };
            let run = self.measure_load(&workload, load, log.as_ref(), interrupt);
            runs.push(run.await);
            if is_interrupted {
                break;
            }
        }
        if let Some(log) = log {
            log.into_inner().finish()?;
        }
        Ok(Report { runs })
    }

    /// Measures one run. If `--requests` or `interrupt` ends it early, its measurement window ends
    /// with the last response.
    async fn measure_load(
        &self,
        workload: &Workload<'_>,
        load: LoadMode,
        log: Option<&RefCell<RequestLog>>,
        interrupt: impl Future<Output = ()>,
    ) -> RunResult {
        let (warmup, seconds) = match self.requests {
            Some(_) => (Duration::ZERO, PHASE_MAX),
            None => (self.warmup, self.seconds),
        };
        let begin = Instant::now() + warmup;
        let end = begin + seconds;
        let recorder = RefCell::new(Recorder::new(begin..end));
        let schedule = Schedule::new(load, end, self.requests.unwrap_or(u64::MAX));
        let in_flight = match load {
            LoadMode::Closed(in_flight) => in_flight,
            LoadMode::Open(_) => self.in_flight_max,
        };
        let requests = schedule.run(in_flight, async |due| {
            let kind = workload.choose_request_kind();
            let result = workload.send(kind, due.elapsed()).await;
            recorder.borrow_mut().record(kind, due, &result);
            if let Some(log) = log {
                log.borrow_mut().append(kind, due, &result);
            }
            if result.is_err() && matches!(load, LoadMode::Closed(_)) {
                sleep(FAILURE_PAUSE).await;
            }
        });
        let end_interval = |interval_end| {
            let line = recorder.borrow_mut().end_interval(interval_end);
            output::remark(&format!("{load}, {line}"));
        };
        let mut cpu_before = CpuUsage::read(&self.pids);
        let mut cpu_after = None;
        let clock = async {
            sleep_until(begin.into()).await;
            cpu_before = CpuUsage::read(&self.pids);
            let mut interval_end = begin + self.interval;
            while interval_end < end {
                sleep_until(interval_end.into()).await;
                end_interval(interval_end);
                interval_end += self.interval;
            }
            sleep_until(end.into()).await;
            cpu_after = Some(CpuUsage::read(&self.pids));
            pending::<()>().await;
        };
        let stop_on_interrupt = async {
            interrupt.await;
            schedule.stop();
            pending::<()>().await;
        };
        // Only `requests` completes.
        tokio::select! {
            biased;
            () = clock => {}
            () = stop_on_interrupt => {}
            () = requests => {}
        }
        let cpu_after = cpu_after.unwrap_or_else(|| CpuUsage::read(&self.pids));
        let cpu = cpu_after.since(cpu_before);
        let end = Instant::now().clamp(begin, end);
        recorder.borrow_mut().end_at(end);
        // The last interval includes the requests that were in flight at the end.
        end_interval(end);
        if cpu.servers.is_none() && !self.pids.is_empty() {
            output::remark("server CPU time unavailable: a process in --pids exited");
        }
        recorder.into_inner().into_run(load, cpu)
    }
}
