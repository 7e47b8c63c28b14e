//! The plot of latency over time, with one panel for each row.

use std::error::Error;
use std::path::Path;
use std::time::{Duration, Instant};

use plotters::coord::Shift;
use plotters::prelude::*;

use crate::load::Timeline;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const FONT: (&str, u32) = ("sans-serif", 15);
/// The colours are from the palette of Okabe and Ito.
const PERCENTILES: [(f64, RGBColor); 2] = [
    (50.0, RGBColor(0x00, 0x9e, 0x73)),
    (99.0, RGBColor(0x00, 0x72, 0xb2)),
];
const FAILED: RGBColor = RGBColor(0xd5, 0x5e, 0x00);
const WIDTH: u32 = 900;
const PANEL_HEIGHT: u32 = 210;
const LEGEND_HEIGHT: u32 = 30;
/// A point stands for several seconds if a panel would have more points than this.
const POINTS_MAX: u64 = 200;
/// All panels have the same scale.
const MS_MIN: f64 = 0.5;
const MS_MAX: f64 = 10_100.0;

/// The plot data for one run. Times are seconds since its start.
pub(crate) struct Panel {
    title: &'static str,
    step: f64,
    /// For each step: the percentiles, and whether a request failed.
    points: Vec<([f64; 2], bool)>,
    events: Vec<(f64, &'static str)>,
}

impl Panel {
    pub(crate) fn new(title: &'static str, Timeline { samples, events }: &Timeline) -> Panel {
        let span = samples.span();
        let step = Duration::from_secs((span.end - span.start).as_secs() / POINTS_MAX + 1);
        let points = samples
            .intervals(span.clone(), step)
            .into_iter()
            .map(|summary| {
                let ms = PERCENTILES.map(|(percent, _)| summary.ms(percent).clamp(MS_MIN, MS_MAX));
                (ms, summary.failed() > 0.0)
            });
        let event = |&(at, name): &(Instant, _)| ((at - span.start).as_secs_f64(), name);
        Panel {
            title,
            step: step.as_secs_f64(),
            points: points.collect(),
            events: events.iter().map(event).collect(),
        }
    }

    fn draw(&self, area: &Area<'_>) -> Result<(), Box<dyn Error>> {
        let time = |index: usize| index as f64 * self.step;
        let mut chart = ChartBuilder::on(area)
            .caption(self.title, (FONT.0, 18))
            .margin(8)
            .margin_right(20)
            .x_label_area_size(22)
            .y_label_area_size(65)
            .build_cartesian_2d(0.0..time(self.points.len()), (MS_MIN..MS_MAX).log_scale())?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            .max_light_lines(0)
            .label_style(FONT)
            .x_labels(6)
            .x_label_formatter(&|seconds| format!("{seconds:.0} s"))
            .y_labels(6)
            .y_label_formatter(&|ms| format!("{ms:.0} ms"))
            .draw()?;
        let points = || self.points.iter().enumerate();
        chart.draw_series(
            points()
                .filter(|(_, (_, failed))| *failed)
                .map(|(index, _)| {
                    let corners = [(time(index), MS_MIN), (time(index + 1), 1.5 * MS_MIN)];
                    Rectangle::new(corners, FAILED.filled())
                }),
        )?;
        for (line, (_, colour)) in PERCENTILES.iter().enumerate() {
            let points = points().map(|(index, (ms, _))| (time(index) + self.step / 2.0, ms[line]));
            chart.draw_series(LineSeries::new(points, colour.stroke_width(2)))?;
        }
        for (place, &(at, name)) in (0..).zip(&self.events) {
            let line = PathElement::new([(at, MS_MIN), (at, MS_MAX)], BLACK.mix(0.5));
            chart.plotting_area().draw(&line)?;
            // Each label has its own height, because events may be close together.
            let label = Text::new(name, (3, 3 + 14 * place), FONT);
            chart
                .plotting_area()
                .draw(&(EmptyElement::at((at, MS_MAX)) + label))?;
        }
        Ok(())
    }
}

pub(crate) fn draw(path: &Path, panels: &[Panel]) -> Result<(), Box<dyn Error>> {
    let columns = panels.len().min(2);
    let lines = panels.len().div_ceil(columns);
    let size = (WIDTH, LEGEND_HEIGHT + PANEL_HEIGHT * lines as u32);
    let area = SVGBackend::new(path, size).into_drawing_area();
    area.fill(&WHITE)?;
    let (legend, rest) = area.split_vertically(LEGEND_HEIGHT);
    let entries = PERCENTILES.map(|(percent, colour)| (format!("p{percent} of puts"), colour));
    let failed = ("requests were rejected or failed".to_owned(), FAILED);
    for (x, (name, colour)) in (75..).step_by(130).zip(entries.into_iter().chain([failed])) {
        legend.draw(&Rectangle::new([(x, 13), (x + 22, 17)], colour.filled()))?;
        legend.draw(&Text::new(name, (x + 28, 10), FONT))?;
    }
    for (area, panel) in rest.split_evenly((lines, columns)).iter().zip(panels) {
        panel.draw(area)?;
    }
    Ok(area.present()?)
}
