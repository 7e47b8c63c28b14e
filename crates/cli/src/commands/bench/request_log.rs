//! The file of `--request-log`, with one line per request.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use super::store::RequestError;
use super::workload::RequestKind;
use crate::failure::Failure;

/// Writes requests as CSV, in the order of their completion.
pub(super) struct RequestLog {
    path: PathBuf,
    file: BufWriter<File>,
    /// The first write error, which [`RequestLog::finish`] reports.
    status: io::Result<()>,
    created: Instant,
    created_since_epoch: Duration,
}

impl RequestLog {
    pub(super) fn create(path: &Path) -> Result<RequestLog, Failure> {
        let mut file = File::create(path)
            .map(BufWriter::new)
            .map_err(|error| Failure::io(format_args!("create {}", path.display()), &error))?;
        Ok(RequestLog {
            path: path.to_owned(),
            status: writeln!(file, "scheduled_unix_us,latency_us,request,outcome"),
            file,
            created: Instant::now(),
            created_since_epoch: UNIX_EPOCH.elapsed().unwrap_or_default(),
        })
    }

    /// Appends a request that has just completed.
    pub(super) fn append(
        &mut self,
        kind: RequestKind,
        due: Instant,
        result: &Result<(), RequestError>,
    ) {
        if self.status.is_err() {
            return;
        }
        let due_us = (self.created_since_epoch + (due - self.created)).as_micros();
        let latency_us = due.elapsed().as_micros();
        let outcome = match result {
            Ok(()) => "ok",
            Err(error) => error.kind.name(),
        };
        self.status = writeln!(self.file, "{due_us},{latency_us},{},{outcome}", kind.name());
    }

    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.status
            .and_then(|()| self.file.flush())
            .map_err(|error| Failure::io(format_args!("write {}", self.path.display()), &error))
    }
}
