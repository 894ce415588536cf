//! Draws line charts that plot a measured figure against the record size, the number of connections or the
//! number of topics.

use anyhow::Result;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::chart::{self, AKLIGHT_COLOUR, CategoryAxis, Panel, TEXT_COLOUR};
use super::number::format_number;
use super::results::ResultSet;
use crate::rows::ReportRow;
use crate::stats::RoundSummary;
use crate::workloads::Unit;

const PANEL_HEIGHT: u32 = 250;

/// The unit and the title of each panel.
const PANELS: [(Unit, &str); 2] = [
    (Unit::PerSecond, "records/s"),
    (Unit::Micros, "server CPU per record, µs"),
];

struct Point {
    /// The label on the x-axis, such as `64 KiB`.
    label: &'static str,
    summary: RoundSummary,
}

/// Draws two charts for a row of the report that has one system. They show the records per second and the CPU time per
/// record.
pub fn draw(row: &ReportRow, results: &ResultSet<'_>) -> Result<String> {
    chart::render(&[PANEL_HEIGHT; PANELS.len()], |panels| {
        for (panel, (unit, title)) in panels.iter().zip(PANELS) {
            let title = format!("{}: {title}", row.title);
            draw_line(panel, &title, &points(row, results, unit))?;
        }
        Ok(())
    })
}

fn points(row: &ReportRow, results: &ResultSet<'_>, unit: Unit) -> Vec<Point> {
    let mut points = Vec::new();
    for (measure, measure_unit) in results.measures(row.key) {
        if measure_unit == unit
            && let Some(system) = row.systems.first()
            && let Some(summary) = results.summary(row.key, system, measure)
        {
            let label = measure.trim_end_matches(", CPU");
            points.push(Point { label, summary });
        }
    }
    points
}

fn draw_line(panel: &Panel<'_>, title: &str, points: &[Point]) -> Result<()> {
    let categories = CategoryAxis {
        names: points.iter().map(|point| point.label).collect(),
    };
    // The headroom is for the value that is written above the highest point.
    let values = chart::value_range(points.iter().map(|point| point.summary.max), 1.2);
    let mut plot = ChartBuilder::on(panel)
        .caption(title, chart::title_style())
        .margin(10)
        .x_label_area_size(30)
        .y_label_area_size(85)
        .build_cartesian_2d(categories.range(), values)?;
    plot.configure_mesh()
        .disable_mesh()
        .axis_style(TEXT_COLOUR)
        .label_style(chart::label_style())
        .x_labels(points.len())
        .x_label_formatter(&|position| categories.label(*position))
        .y_labels(5)
        .y_label_formatter(&|value| format_number(*value))
        .draw()?;

    let area = plot.plotting_area();
    let value_style = chart::label_style().pos(Pos::new(HPos::Center, VPos::Bottom));
    let mut medians = Vec::new();
    for (index, Point { summary, .. }) in points.iter().enumerate() {
        let x = CategoryAxis::position(index);
        let spread = [(x, summary.min), (x, summary.max)];
        area.draw(&PathElement::new(spread, TEXT_COLOUR.stroke_width(2)))?;
        area.draw(&Circle::new(
            (x, summary.median),
            4,
            AKLIGHT_COLOUR.filled(),
        ))?;
        medians.push((x, summary.median));

        let value = format_number(summary.median);
        let top = EmptyElement::at((x, label_height(points, index)));
        area.draw(&(top + Text::new(value, (0, -8), value_style.clone())))?;
    }
    area.draw(&PathElement::new(medians, AKLIGHT_COLOUR.stroke_width(2)))?;
    Ok(())
}

/// Returns the height above which the value of a point crosses neither its spread nor the lines to its neighbours.
fn label_height(points: &[Point], index: usize) -> f64 {
    let summary = points[index].summary;
    let mut height = summary.max;
    for neighbour in points.iter().take(index + 2).skip(index.saturating_sub(1)) {
        // A label extends about a third of the way to the next point.
        let rise = (neighbour.summary.median - summary.median) / 3.0;
        height = height.max(summary.median + rise);
    }
    height
}
