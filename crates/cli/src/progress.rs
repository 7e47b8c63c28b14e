//! Progress reporting for bulk operations: a progress bar on a terminal, and periodic lines
//! otherwise.

use std::io::IsTerminal;
use std::time::Duration;

use futures_util::FutureExt as _;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::output::{human_bytes, remark};

/// The interval between progress lines without a terminal: short enough to show that the process is
/// alive, and long enough not to flood a log.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Progress in items, such as files, and in bytes.
pub(crate) struct RunProgress {
    /// The name of the items, in the plural.
    noun: &'static str,
    total: Option<u64>,
    bytes_total: Option<u64>,
    done: u64,
    bytes: u64,
    has_bytes: bool,
    started: Instant,
    /// The progress bar. `None` if standard error is not a terminal.
    bar: Option<ProgressBar>,
    lines: Interval,
}

impl RunProgress {
    /// Starts reporting from zero. Pass the totals if they are known.
    pub(crate) fn start(
        noun: &'static str,
        total: Option<u64>,
        bytes_total: Option<u64>,
    ) -> RunProgress {
        let bar = std::io::stderr().is_terminal().then(|| {
            // The bar shows the number of items if their total is known, and otherwise the bytes.
            let (template, length) = match (total, bytes_total) {
                (Some(total), _) => ("{bar:30} {msg}, {eta} left", Some(total)),
                (None, Some(bytes)) => ("{bar:30} {msg}, {eta} left", Some(bytes)),
                (None, None) => ("{spinner} {msg}", None),
            };
            let style = ProgressStyle::with_template(template)
                .unwrap_or_else(|_| ProgressStyle::default_bar());
            match length {
                Some(length) => ProgressBar::new(length).with_style(style),
                None => ProgressBar::new_spinner().with_style(style),
            }
        });
        let mut lines = interval_at(Instant::now() + LINE_INTERVAL, LINE_INTERVAL);
        lines.set_missed_tick_behavior(MissedTickBehavior::Delay);
        RunProgress {
            noun,
            total,
            bytes_total,
            done: 0,
            bytes: 0,
            has_bytes: true,
            started: Instant::now(),
            bar,
            lines,
        }
    }

    /// Like [`RunProgress::start`], for items without a size.
    pub(crate) fn start_counting(noun: &'static str, total: Option<u64>) -> RunProgress {
        let mut progress = RunProgress::start(noun, total, None);
        progress.has_bytes = false;
        progress.show(0, 0, total);
        progress
    }

    /// Sets the number of items that are done, and prints a line if one is due.
    pub(crate) fn show_count(&mut self, done: u64) {
        self.show(done, 0, self.total);
        if self.lines.tick().now_or_never().is_some() {
            self.print_line();
        }
    }

    /// Records that one more item of this size is done.
    pub(crate) fn advance(&mut self, size: u64) {
        self.done += 1;
        self.bytes += size;
        if let Some(bar) = &self.bar {
            // With many items, update the message only on every 64th, because formatting it can
            // take longer than processing an item.
            if self.done.is_multiple_of(64) || self.total.is_some_and(|t| t < 10_000) {
                bar.set_message(self.describe());
            }
            bar.set_position(match self.total {
                Some(_) => self.done,
                None => self.bytes,
            });
        }
    }

    /// Sets the absolute progress, for operations that keep their own counters. `total` is the
    /// expected number of items, if known.
    pub(crate) fn show(&mut self, done: u64, bytes: u64, total: Option<u64>) {
        self.done = done;
        self.bytes = bytes;
        let Some(bar) = &self.bar else {
            self.total = total;
            return;
        };
        if let (Some(total), None) = (total, self.total) {
            let style = ProgressStyle::with_template("{bar:30} {msg}, {eta} left");
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
            bar.set_length(total);
            self.total = Some(total);
        }
        if total.is_none() {
            self.total = None;
        }
        bar.set_position(done);
        bar.set_message(self.describe());
    }

    /// Waits until the next line is due.
    pub(crate) async fn tick(&mut self) {
        self.lines.tick().await;
    }

    /// Prints a line with the progress, unless there is a progress bar.
    pub(crate) fn print_line(&self) {
        if self.bar.is_none() {
            remark(&format!("    {}", self.describe()));
        }
    }

    /// Hides the progress bar while `print` runs, so that its output appears above the bar.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        match &self.bar {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    fn describe(&self) -> String {
        let of_total =
            |total: Option<String>| total.map_or_else(String::new, |t| format!(" of {t}"));
        let seconds = self.started.elapsed().as_secs_f64().max(0.001);
        let bytes = if self.has_bytes {
            let total = of_total(self.bytes_total.map(human_bytes));
            format!(", {}{total}", human_bytes(self.bytes))
        } else {
            String::new()
        };
        format!(
            "{}{} {}{bytes}, {:.0} per second",
            self.done,
            of_total(self.total.map(|t| t.to_string())),
            self.noun,
            self.done as f64 / seconds
        )
    }

    /// Clears the progress bar before the result is printed.
    pub(crate) fn finish(self) {
        if let Some(bar) = self.bar {
            bar.finish_and_clear();
        }
    }
}
