//! The progress of a run over many items: a bar on a terminal, and regular lines elsewhere.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::output::{human_bytes, remark};

/// The interval between two lines if there is no terminal. It is short enough to show that the
/// process works, and long enough for a log.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Progress in items, such as files, and in bytes.
pub(crate) struct RunProgress {
    /// The name of the items, in the plural.
    noun: &'static str,
    total: Option<u64>,
    bytes_total: Option<u64>,
    done: u64,
    bytes: u64,
    began: Instant,
    /// The progress bar. `None` if standard error is not a terminal.
    bar: Option<ProgressBar>,
    lines: Interval,
}

impl RunProgress {
    /// Starts at zero. The totals are given if they are known.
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
            let style = ProgressStyle::with_template(template);
            let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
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
            began: Instant::now(),
            bar,
            lines,
        }
    }

    /// Records that one more item of this size is done.
    pub(crate) fn advance(&mut self, size: u64) {
        self.done += 1;
        self.bytes += size;
        if let Some(bar) = &self.bar {
            // With many items, update the text only for every 64th, because formatting it may take
            // longer than processing an item.
            if self.done.is_multiple_of(64) || self.total.is_some_and(|t| t < 10_000) {
                bar.set_message(self.describe());
            }
            bar.set_position(match self.total {
                Some(_) => self.done,
                None => self.bytes,
            });
        }
    }

    /// Shows these numbers, for work that counts by itself. `total` is the number of items, as far
    /// as it is known.
    pub(crate) fn show(&mut self, done: u64, bytes: u64, total: Option<u64>) {
        (self.done, self.bytes) = (done, bytes);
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
    pub(crate) async fn due(&mut self) {
        self.lines.tick().await;
    }

    /// Prints a line with the progress, unless there is a progress bar.
    pub(crate) fn print_line(&self) {
        if self.bar.is_none() {
            remark(&format!("    {}", self.describe()));
        }
    }

    /// Lets `print` write lines above the progress bar.
    pub(crate) fn above<T>(&self, print: impl FnOnce() -> T) -> T {
        match &self.bar {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    fn describe(&self) -> String {
        let of = |total: Option<String>| total.map_or_else(String::new, |t| format!(" of {t}"));
        let seconds = self.began.elapsed().as_secs_f64().max(0.001);
        format!(
            "{}{} {}, {}{}, {:.0} per second",
            self.done,
            of(self.total.map(|t| t.to_string())),
            self.noun,
            human_bytes(self.bytes),
            of(self.bytes_total.map(human_bytes)),
            self.done as f64 / seconds
        )
    }

    /// Removes the bar, because the result follows.
    pub(crate) fn finish(self) {
        if let Some(bar) = self.bar {
            bar.finish_and_clear();
        }
    }
}
