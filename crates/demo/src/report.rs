//! The results of the demo: a table and a plot.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::plot;
use crate::record::OutcomeCounts;
use crate::samples::Series;

/// The figures of a run. The table contains only what was measured.
#[derive(Default, Debug)]
pub(crate) struct Report {
    rows: Vec<(String, String)>,
}

impl Report {
    pub(crate) fn add(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.rows.push((name.into(), value.into()));
    }

    /// Adds the time that the nodes took to converge after an event.
    pub(crate) fn converged(&mut self, after: &str, took: Duration) {
        let name = format!("seconds to converge after {after}");
        self.add(name, format!("{:.1}", took.as_secs_f64()));
    }

    /// Inserts the outcomes of the writes at the top.
    pub(crate) fn totals(&mut self, totals: OutcomeCounts, lost: &str) {
        let rows = [
            ("writes acknowledged", &*totals.acknowledged.to_string()),
            ("acknowledged writes lost", lost),
            ("writes rejected", &totals.rejected.to_string()),
            ("writes with unknown outcome", &totals.unknown.to_string()),
            (
                "conflicts resolved by clients",
                &totals.conflicts.to_string(),
            ),
        ];
        let rows = rows.map(|(name, value)| (name.to_owned(), value.to_owned()));
        self.rows.splice(0..0, rows);
    }

    pub(crate) fn table(&self) -> String {
        let width = |text: fn(&(String, String)) -> &String| {
            let widths = self.rows.iter().map(|row| text(row).len());
            widths.max().unwrap_or_default().max(6)
        };
        let (names, values) = (width(|row| &row.0), width(|row| &row.1));
        let mut table = format!("| {:names$} | {:>values$} |\n", "figure", "value");
        table += &format!("|{:-<1$}|", "", names + 2);
        table += &format!("{:->1$}|\n", ":", values + 2);
        for (name, value) in &self.rows {
            table += &format!("| {name:names$} | {value:>values$} |\n");
        }
        table
    }

    /// Writes the table and the plot into a directory.
    ///
    /// # Errors
    /// Names the file and the error of the operating system.
    pub(crate) fn write(&self, dir: &Path, series: &Series) -> Result<(), String> {
        let write = |name: &str, text: String| {
            let path = dir.join(name);
            fs::write(&path, text).map_err(|error| format!("failed to write {path:?}: {error}"))
        };
        fs::create_dir_all(dir).map_err(|error| format!("failed to create {dir:?}: {error}"))?;
        let text = format!(
            "# Three regions on one machine\n\nLatencies between regions are simulated: one way \
             eu-us 45 ms, us-ap 75 ms, eu-ap 110 ms.\n\n{}\n![latency and lag](plot.svg)\n",
            self.table()
        );
        write("report.md", text)?;
        write("plot.svg", plot::svg(series)?)
    }
}
