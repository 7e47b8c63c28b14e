//! Collects the skipped files and errors of an import or verification.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;

use crate::output;
use crate::tree::SkipReason;

/// The maximum number of skipped files, and of errors, that are listed individually. The rest are
/// only counted, to bound memory use and keep the output readable.
const LISTED_MAX: usize = 100;

/// The skipped files and the errors of a run.
#[derive(Default)]
pub(crate) struct ErrorReport {
    skipped: BTreeMap<SkipReason, u64>,
    skips: Vec<(String, SkipReason)>,
    failed: u64,
    failures: Vec<ItemError>,
}

/// An error with one key or file.
#[derive(Clone, Serialize)]
pub(crate) struct ItemError {
    item: String,
    reason: String,
}

/// A skipped file, in the format of the JSON output.
#[derive(Serialize)]
struct SkippedFile {
    path: String,
    reason: &'static str,
}

impl ErrorReport {
    /// Records a file that was skipped on purpose.
    pub(crate) fn skip(&mut self, path: &Path, reason: SkipReason) {
        *self.skipped.entry(reason).or_default() += 1;
        if self.skips.len() < LISTED_MAX {
            self.skips.push((path.display().to_string(), reason));
        }
    }

    /// Records an error with a key or file.
    pub(crate) fn fail(&mut self, item: &str, reason: &str) {
        self.failed += 1;
        if self.failures.len() < LISTED_MAX {
            self.failures.push(ItemError {
                item: item.to_owned(),
                reason: reason.to_owned(),
            });
        }
    }

    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.values().sum()
    }

    /// Whether a regular file was skipped.
    pub(crate) fn has_skipped_data(&self) -> bool {
        self.skipped
            .keys()
            .any(|reason| !matches!(reason, SkipReason::Symlink | SkipReason::NotAFile))
    }

    pub(crate) fn failed(&self) -> u64 {
        self.failed
    }

    /// Prints the listed files and errors to standard error, followed by a count of the rest.
    pub(crate) fn print(&self) {
        for (path, reason) in &self.skips {
            let path = output::escape(path);
            output::remark(&format!("skipped {path}: {}", reason.describe()));
        }
        let unlisted = self.skipped() - self.skips.len() as u64;
        if unlisted > 0 {
            output::remark(&format!("skipped {unlisted} more"));
        }
        for problem in &self.failures {
            let item = output::escape(&problem.item);
            let reason = output::escape(&problem.reason);
            output::remark(&format!("failed {item}: {reason}"));
        }
        let unlisted = self.failed - self.failures.len() as u64;
        if unlisted > 0 {
            output::remark(&format!("{unlisted} more failed"));
        }
    }

    /// Returns the report as JSON: skip counts by reason, and lists of at most [`LISTED_MAX`]
    /// entries.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        let by_reason: BTreeMap<&str, u64> = SkipReason::ALL
            .iter()
            .map(|reason| {
                (
                    reason.name(),
                    self.skipped.get(reason).copied().unwrap_or(0),
                )
            })
            .collect();
        let skips: Vec<SkippedFile> = self
            .skips
            .iter()
            .map(|(path, reason)| SkippedFile {
                path: path.clone(),
                reason: reason.name(),
            })
            .collect();
        serde_json::json!({
            "skipped": by_reason,
            "skipped_paths": skips,
            "failed": self.failed,
            "failures": self.failures,
        })
    }
}
