//! The figures of `sizes`, as a table and as a plot.
//!
//! Each figure is appended to `sizes.tsv` at once. The table and the plot show the whole file, so
//! the sizes can be measured in separate runs. A later figure replaces an earlier one.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use plotters::coord::Shift;
use plotters::prelude::*;
use quorate_benches::Table;
use quorate_benches::options::output_dir;

const FONT: &str = "sans-serif";
/// The colour-blind-safe Okabe-Ito palette.
const COLOURS: [RGBColor; 6] = [
    RGBColor(0x00, 0x72, 0xb2),
    RGBColor(0xd5, 0x5e, 0x00),
    RGBColor(0x00, 0x9e, 0x73),
    RGBColor(0xcc, 0x79, 0xa7),
    RGBColor(0xe6, 0x9f, 0x00),
    RGBColor(0x56, 0xb4, 0xe9),
];
const WIDTH: u32 = 800;
const PANEL_HEIGHT: u32 = 260;
/// The width of the legend. It is to the right of the chart, so that it covers no line.
const LEGEND_WIDTH: u32 = 240;

#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Seconds,
    Megabytes,
    /// The CPU time of a request, in all nodes together.
    CpuMicroseconds,
    Milliseconds,
}

impl Unit {
    const ALL: [Unit; 4] = [
        Unit::Seconds,
        Unit::Megabytes,
        Unit::CpuMicroseconds,
        Unit::Milliseconds,
    ];

    fn name(self) -> &'static str {
        match self {
            Unit::Seconds => "s",
            Unit::Megabytes => "MB",
            Unit::CpuMicroseconds => "µs of CPU",
            Unit::Milliseconds => "ms",
        }
    }
}

/// The values of each figure, by its name and by the number of keys.
type Rows<'a> = BTreeMap<&'a str, BTreeMap<u64, f64>>;

/// Records the figures of one size.
pub(crate) struct Report {
    keys: u64,
    path: PathBuf,
}

impl Report {
    pub(crate) fn open(keys: u64) -> Report {
        let path = output_dir("scale").join("sizes.tsv");
        Report { keys, path }
    }

    pub(crate) fn add(&self, name: &str, unit: Unit, value: f64) {
        let keys = self.keys;
        let unit = unit.name();
        println!("{name}: {} {unit}", rounded(value));
        let file = File::options().create(true).append(true).open(&self.path);
        let written = file.and_then(|mut file| writeln!(file, "{unit}\t{name}\t{keys}\t{value}"));
        written.expect("BENCH_OUT is writable");
    }

    /// Prints the table of all sizes so far, and draws their plot.
    pub(crate) fn finish(self) {
        let text = fs::read_to_string(&self.path).expect("it was just written");
        let units = Unit::ALL.map(|unit| (unit.name(), rows_of(&text, unit)));
        let rows = units.iter().flat_map(|(_, rows)| rows.values());
        let sizes: BTreeSet<u64> = rows.flat_map(|row| row.keys().copied()).collect();
        let mut header = vec!["keys".to_owned(), String::new()];
        header.extend(sizes.iter().map(|keys| millions(*keys as f64)));
        let mut table = Table::new(header);
        for (unit, rows) in &units {
            for (name, row) in rows {
                let mut cells = vec![name.to_string(), unit.to_string()];
                for keys in &sizes {
                    cells.push(row.get(keys).copied().map(rounded).unwrap_or_default());
                }
                table.add_row(cells);
            }
        }
        print!("\n{table}");
        let path = self.path.with_extension("svg");
        let size = (WIDTH, PANEL_HEIGHT * units.len() as u32);
        let area = SVGBackend::new(&path, size).into_drawing_area();
        area.fill(&WHITE).expect("memory");
        for (area, (unit, rows)) in area.split_evenly((units.len(), 1)).iter().zip(&units) {
            panel(area, unit, rows, &sizes).expect("a plot");
        }
        area.present().expect("BENCH_OUT is writable");
        println!("\nthe plot is in {}", path.display());
    }
}

/// The rows with this unit, without the figures of steps that took too long.
fn rows_of(text: &str, wanted: Unit) -> Rows<'_> {
    let mut rows = Rows::new();
    for line in text.lines() {
        let fields: Vec<&str> = line.split('\t').collect();
        let [unit, name, keys, value] = fields.try_into().expect("four fields");
        let value: f64 = value.parse().expect("a number");
        if unit == wanted.name() && value > 0.0 {
            let row = rows.entry(name).or_default();
            row.insert(keys.parse().expect("a whole number"), value);
        }
    }
    rows
}

fn rounded(value: f64) -> String {
    let decimals = usize::from(value < 10.0) + usize::from(value < 1.0);
    format!("{value:.decimals$}")
}

fn millions(keys: f64) -> String {
    format!("{} million", keys.round() / 1e6)
}

/// Draws the rows of one unit. Both axes are logarithmic.
fn panel(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    unit: &str,
    rows: &Rows<'_>,
    sizes: &BTreeSet<u64>,
) -> Result<(), Box<dyn Error>> {
    let sizes: Vec<f64> = sizes.iter().map(|keys| *keys as f64).collect();
    let keys = sizes[0] / 1.3..sizes[sizes.len() - 1] * 1.3;
    let values = || rows.values().flat_map(|row| row.values().copied());
    // The axis has labels only at powers of ten, so it begins and ends at one.
    let low = values().fold(f64::MAX, f64::min).log10().floor();
    let high = values().fold(0.0, f64::max).log10().floor() + 1.0;
    let values = 10f64.powf(low)..10f64.powf(high) * 1.01;
    let (area, legend) = area.split_horizontally(WIDTH - LEGEND_WIDTH);
    let mut chart = ChartBuilder::on(&area)
        .margin(15)
        .x_label_area_size(40)
        .y_label_area_size(70)
        .build_cartesian_2d(keys.log_scale().with_key_points(sizes), values.log_scale())?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style((FONT, 15))
        .x_desc("keys on each node")
        .x_label_formatter(&|keys| millions(*keys))
        .y_desc(unit)
        .y_labels(6)
        .y_label_formatter(&|value| rounded(*value))
        .draw()?;
    for ((place, (name, row)), colour) in (1..).zip(rows).zip(COLOURS.iter().cycle()) {
        let style = colour.filled().stroke_width(2);
        let points = row.iter().map(|(keys, value)| (*keys as f64, *value));
        chart.draw_series(LineSeries::new(points, style).point_size(3))?;
        let y = 22 * place;
        legend.draw(&PathElement::new([(0, y), (22, y)], style))?;
        legend.draw(&Text::new(*name, (28, y - 6), (FONT, 15)))?;
    }
    Ok(())
}
