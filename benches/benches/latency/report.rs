//! The table of results and targets.

use std::fs;

use quorate_benches::options::output_dir;
use quorate_benches::{Distribution, Table};

use crate::load::Timeline;
use crate::plot::{self, Panel};
use crate::samples::Samples;

#[derive(Clone, Copy)]
pub(crate) enum Threshold {
    AtMost(f64),
    AtLeast(f64),
}

struct Measurement {
    name: &'static str,
    value: f64,
    aim: Option<Threshold>,
}

/// The results of one run. All runs of a row have the same figures, and the main one comes first.
pub(crate) struct RunResult {
    timeline: Timeline,
    figures: Vec<Measurement>,
}

impl RunResult {
    pub(crate) fn new(timeline: Timeline) -> RunResult {
        let figures = Vec::new();
        RunResult { timeline, figures }
    }

    pub(crate) fn samples(&self) -> &Samples {
        &self.timeline.samples
    }

    pub(crate) fn first_figure(&self) -> f64 {
        self.figures[0].value
    }

    pub(crate) fn add(&mut self, name: &'static str, value: f64) {
        let aim = None;
        self.figures.push(Measurement { name, value, aim });
    }

    pub(crate) fn aim(&mut self, name: &'static str, value: f64, aim: Threshold) {
        let aim = Some(aim);
        self.figures.push(Measurement { name, value, aim });
    }
}

pub(crate) struct Report {
    table: Table,
    first_figures: Vec<(&'static str, f64)>,
    panels: Vec<Panel>,
}

impl Report {
    pub(crate) fn new() -> Report {
        Report {
            table: Table::new(["row", "figure", "median", "runs", "aim", ""]),
            first_figures: Vec::new(),
            panels: Vec::new(),
        }
    }

    /// Adds a row, and writes the table and the plot so far. The plot shows the run whose first
    /// figure is the median.
    pub(crate) fn add(&mut self, row: &'static str, mut runs: Vec<RunResult>) {
        for index in 0..runs[0].figures.len() {
            let values: Vec<f64> = runs.iter().map(|run| run.figures[index].value).collect();
            let cells = table_row(row, &runs[0].figures[index], &values);
            eprintln!("{}", cells.join(" | "));
            self.table.add_row(cells);
        }
        runs.sort_by(|a, b| a.figures[0].value.total_cmp(&b.figures[0].value));
        let median = &runs[runs.len() / 2];
        self.first_figures.push((row, median.figures[0].value));
        self.panels.push(Panel::new(row, &median.timeline));
        let dir = output_dir("latency");
        fs::write(dir.join("latency.md"), self.table.to_string()).expect("BENCH_OUT is writable");
        plot::draw(&dir.join("latency.svg"), &self.panels).expect("BENCH_OUT is writable");
    }

    /// The median of the first figure of a row.
    pub(crate) fn first_figure(&self, row: &str) -> Option<f64> {
        let found = self.first_figures.iter().find(|(name, _)| *name == row);
        found.map(|(_, value)| *value)
    }

    pub(crate) fn print(&self) {
        println!(
            "\nLatencies are those of successful puts.\n\n{}",
            self.table
        );
        println!(
            "The table and the plot are in {}",
            output_dir("latency").display()
        );
    }
}

fn table_row(row: &str, figure: &Measurement, values: &[f64]) -> Vec<String> {
    let runs: Vec<String> = values.iter().copied().map(rounded).collect();
    let median = values.iter().copied().collect::<Distribution>().median();
    let (aim, verdict) = match figure.aim {
        Some(Threshold::AtMost(max)) => (format!("≤ {max}"), verdict(median <= max)),
        Some(Threshold::AtLeast(min)) => (format!("≥ {min}"), verdict(median >= min)),
        None => (String::new(), ""),
    };
    vec![
        row.to_owned(),
        figure.name.to_owned(),
        rounded(median),
        runs.join(", "),
        aim,
        verdict.to_owned(),
    ]
}

fn verdict(is_met: bool) -> &'static str {
    if is_met { "met" } else { "**missed**" }
}

fn rounded(value: f64) -> String {
    let decimals = usize::from(value < 100.0 && value.fract() != 0.0);
    format!("{value:.decimals$}")
}
