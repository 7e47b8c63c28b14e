//! The results of the demo: a table and a plot.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::plot;
use crate::record::OutcomeCounts;
use crate::samples::Series;

/// The measurements of a run, as name-value rows.
#[derive(Default, Debug)]
pub(crate) struct Report {
    rows: Vec<(String, String)>,
}

impl Report {
    pub(crate) fn add(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.rows.push((name.into(), value.into()));
    }

    /// Adds the time that the nodes took to converge after an event.
    pub(crate) fn add_convergence_time(&mut self, after: &str, took: Duration) {
        let name = format!("seconds to converge after {after}");
        self.add(name, format!("{:.1}", took.as_secs_f64()));
    }

    /// Inserts the write outcome counts at the top of the table.
    pub(crate) fn add_totals(&mut self, totals: OutcomeCounts, lost: &str) {
        let rows = [
            ("writes acknowledged", &*totals.acknowledged.to_string()),
            ("acknowledged writes lost", lost),
            ("writes rejected", &totals.rejected.to_string()),
            ("writes with unknown outcome", &totals.unknown.to_string()),
            (
                "conflicts resolved by clients",
                &totals.conflicts.to_string(),
            ),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        self.rows.splice(0..0, rows);
    }

    pub(crate) fn table(&self) -> String {
        let mut name_width = 6;
        let mut value_width = 6;
        for (name, value) in &self.rows {
            name_width = name.len().max(name_width);
            value_width = value.len().max(value_width);
        }
        let mut table = format!("| {:name_width$} | {:>value_width$} |\n", "figure", "value");
        table += &format!("|{:-<1$}|", "", name_width + 2);
        table += &format!("{:->1$}|\n", ":", value_width + 2);
        for (name, value) in &self.rows {
            table += &format!("| {name:name_width$} | {value:>value_width$} |\n");
        }
        table
    }

    /// Writes the table and the plot into a directory.
    ///
    /// # Errors
    /// A message with the path and the I/O error.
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
