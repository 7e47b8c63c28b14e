//! Latency and lag over time, with the chapters and workload pauses marked.

use std::collections::BTreeMap;

use plotters::coord::Shift;
use plotters::prelude::*;

use crate::chapters;
use crate::regions::Region;
use crate::samples::{Point, Series, format_ms, median};

const WIDTH: u32 = 1000;
const HEIGHT: u32 = 640;
/// The width of the legend, which is to the right of the chart so that it covers no data.
const NAMES_WIDTH: u32 = 120;

const FONT: &str = "sans-serif";
const INK: RGBColor = RGBColor(0x22, 0x22, 0x22);
const FAINT: RGBColor = RGBColor(0xd8, 0xd8, 0xd8);
const PAUSE_FILL: RGBAColor = RGBAColor(0x80, 0x80, 0x80, 0.2);
const PAUSE_LABEL: &str = "load paused";

/// One colour per region, from the colour-blind-safe Okabe-Ito palette.
fn colour(region: Region) -> RGBColor {
    match region {
        Region::Eu => RGBColor(0x00, 0x72, 0xb2),
        Region::Us => RGBColor(0xd5, 0x5e, 0x00),
        Region::Ap => RGBColor(0x00, 0x9e, 0x73),
    }
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawResult = Result<(), Box<dyn std::error::Error>>;
type RegionSeries = (Region, Vec<Point>);

/// Draws the plot as SVG text.
///
/// # Errors
/// A description of what failed.
pub(crate) fn svg(series: &Series) -> Result<String, String> {
    let mut text = String::new();
    draw(series, &mut text).map_err(|error| format!("failed to draw plot: {error}"))?;
    Ok(text)
}

fn draw(series: &Series, text: &mut String) -> DrawResult {
    let area = SVGBackend::with_string(text, (WIDTH, HEIGHT)).into_drawing_area();
    area.fill(&WHITE)?;
    let (above, below) = area.split_vertically(HEIGHT / 2);
    let latency = series.latency.iter().map(|(region, points)| {
        (
            *region,
            aggregate_per_second(points, |values| median(values.iter().copied())),
        )
    });
    let title = "Write latency at local_quorum (median per second)";
    draw_panel(series, &above, title, "in", &latency.collect::<Vec<_>>())?;
    let lag = series.lag.iter().map(|((_, to), points)| {
        (
            *to,
            aggregate_per_second(points, |values| values.iter().copied().reduce(f64::max)),
        )
    });
    let title = "Replication lag per region pair (maximum per second)";
    draw_panel(series, &below, title, "to", &lag.collect::<Vec<_>>())?;
    area.present()?;
    Ok(())
}

/// Reduces the points of each second to one. Seconds without measurements have no point.
fn aggregate_per_second(points: &[Point], reduce: impl Fn(&[f64]) -> Option<f64>) -> Vec<Point> {
    let mut seconds: BTreeMap<u64, Vec<f64>> = BTreeMap::new();
    for (time, ms) in points {
        seconds.entry(*time as u64).or_default().push(*ms);
    }
    seconds
        .iter()
        .filter_map(|(second, all)| Some((*second as f64 + 0.5, reduce(all)?)))
        .collect()
}

fn draw_panel(
    series: &Series,
    area: &Area<'_>,
    title: &str,
    legend_prefix: &str,
    lines: &[RegionSeries],
) -> DrawResult {
    let points = || lines.iter().flat_map(|(_, points)| points);
    // Both panels have the same time axis.
    let all = series.latency.values().chain(series.lag.values()).flatten();
    let end = all.map(|point| point.0).fold(1.0, f64::max);
    let min_ms = points().map(|point| point.1).fold(f64::MAX, f64::min);
    let max_ms = points().map(|point| point.1).fold(1.0, f64::max);
    let low = min_ms.max(0.1) * 0.7;
    // The top of the logarithmic axis is reserved for the chapter titles.
    let high = max_ms * (max_ms / low).powf(0.3);
    let (area, names) = area.split_horizontally(WIDTH - NAMES_WIDTH);
    let label = (FONT, 13).into_font().color(&INK);
    let mut chart = ChartBuilder::on(&area)
        .caption(title, (FONT, 16).into_font().color(&INK))
        .margin(10)
        .x_label_area_size(36)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..end + 1.0, (low..high).log_scale())?;
    chart
        .configure_mesh()
        .bold_line_style(FAINT)
        .max_light_lines(0)
        .axis_style(INK)
        .label_style(label.clone())
        .x_desc("seconds")
        .x_label_formatter(&|second| format!("{second:.0}"))
        .y_label_formatter(&|ms| {
            // Label only the ticks that start with 1, 2 or 5, because more labels would overlap.
            let is_named = format!("{ms:.0}").starts_with(['1', '2', '5']);
            if is_named {
                format_ms(*ms)
            } else {
                String::new()
            }
        })
        .draw()?;
    for pause in series.pauses.iter().filter(|pause| pause.start < end) {
        let corners = [(pause.start, low), (pause.end.min(end + 1.0), high)];
        chart.draw_series([Rectangle::new(corners, PAUSE_FILL.filled())])?;
        // Label only wide pause bands. The legend explains the narrow ones.
        if pause.end - pause.start > end / 10.0 {
            let position = (pause.start + end / 200.0, (low * high).sqrt());
            chart.draw_series([Text::new(PAUSE_LABEL, position, label.clone())])?;
        }
    }
    for (start, number) in &series.chapters {
        let mark = PathElement::new(
            [(*start, low), (*start, high)],
            INK.mix(0.5).stroke_width(1),
        );
        chart.draw_series([mark])?;
        // Labels rotate through three rows, because a chapter may be narrower than its label.
        let down = 0.01 + 0.07 * f64::from((number - 1) % 3);
        let position = (*start + end / 200.0, high * (low / high).powf(down));
        let name = chapters::title(*number);
        chart.draw_series([Text::new(name, position, label.clone())])?;
    }
    for (region, points) in lines {
        let style = colour(*region).stroke_width(2);
        // Leave a gap where the clients were paused, because nothing was measured then.
        let parts = points.chunk_by(|one, next| next.0 - one.0 < 3.0);
        for part in parts {
            chart.draw_series(LineSeries::new(part.iter().copied(), style))?;
        }
    }
    for (row, region) in (0..).zip(Region::ALL) {
        let y = 46 + 20 * row;
        let style = colour(region).stroke_width(2);
        names.draw(&PathElement::new([(0, y), (22, y)], style))?;
        let name = format!("{legend_prefix} {}", region.name());
        names.draw(&Text::new(name, (28, y - 6), label.clone()))?;
    }
    names.draw(&Rectangle::new([(0, 100), (22, 112)], PAUSE_FILL.filled()))?;
    names.draw(&Text::new(PAUSE_LABEL, (28, 100), label))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::ShopWorkload;

    #[tokio::test]
    async fn chapters_and_pauses_are_labelled() {
        let shop = ShopWorkload::new();
        drop(shop.pause().await);
        let mut series = shop.samples.all();
        assert_eq!(series.pauses.len(), 1);

        let points = vec![(1.0, 5.0), (20.0, 50.0)];
        series.latency.insert(Region::Eu, points.clone());
        series.lag.insert((Region::Eu, Region::Us), points);
        series.chapters.push((2.0, 7));
        series.pauses[0] = 2.0..19.0;
        let plot = svg(&series).expect("the series has points");
        assert!(plot.contains("7. Cross-region traffic"));
        // Each panel labels the band and has a legend.
        assert_eq!(plot.matches(PAUSE_LABEL).count(), 4);
    }
}
