//! Draws line charts that plot a measured figure against the record size, the number of connections or the
//! number of topics.

use super::number::format_number;
use super::results::ResultSet;
use super::svg::{AKLIGHT_COLOUR, SvgCanvas, TEXT_COLOUR, TextAnchor};
use crate::rows::ReportRow;
use crate::workloads::Unit;

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 220.0;
const MARGIN_LEFT: f64 = 60.0;
const MARGIN_RIGHT: f64 = 60.0;
const MARGIN_TOP: f64 = 48.0;
const MARGIN_BOTTOM: f64 = 30.0;

/// Draws two charts for a row of the report, one below the other. They show the records per second and the
/// CPU time per record.
pub fn draw(row: &ReportRow, results: &ResultSet<'_>) -> String {
    let mut svg = SvgCanvas::new(WIDTH, 2.0 * HEIGHT);
    let charts = [
        (Unit::PerSecond, "records/s"),
        (Unit::Micros, "server CPU per record, µs"),
    ];
    for ((unit, label), top) in charts.into_iter().zip([0.0, HEIGHT]) {
        svg.text(
            MARGIN_LEFT,
            top + 20.0,
            14.0,
            TextAnchor::Start,
            &format!("{}: {label}", row.title),
        );
        for system in row.systems {
            draw_series(&mut svg, top, row, system, unit, results);
        }
    }
    svg.finish()
}

fn draw_series(
    svg: &mut SvgCanvas,
    top: f64,
    row: &ReportRow,
    system: &str,
    unit: Unit,
    results: &ResultSet<'_>,
) {
    let measures = results
        .measures(row.key)
        .into_iter()
        .filter(|(_, other)| *other == unit);
    let points: Vec<_> = measures
        .filter_map(|(name, _)| Some((name, results.summary(row.key, system, name)?)))
        .collect();
    let max = points
        .iter()
        .map(|(_, summary)| summary.max)
        .fold(f64::MIN_POSITIVE, f64::max);
    let steps = crate::workloads::to_f64(points.len().saturating_sub(1).max(1) as u64);
    let bottom = top + HEIGHT - MARGIN_BOTTOM;
    let plot_height = HEIGHT - MARGIN_TOP - MARGIN_BOTTOM;
    svg.line(
        &[(MARGIN_LEFT, bottom), (WIDTH - MARGIN_RIGHT, bottom)],
        1.0,
        TEXT_COLOUR,
    );

    let mut line = Vec::with_capacity(points.len());
    for (index, (name, summary)) in points.iter().enumerate() {
        let x = MARGIN_LEFT
            + (WIDTH - MARGIN_LEFT - MARGIN_RIGHT) * crate::workloads::to_f64(index as u64) / steps;
        let y = |value: f64| bottom - plot_height * value / max;
        svg.line(
            &[(x, y(summary.min)), (x, y(summary.max))],
            1.5,
            TEXT_COLOUR,
        );
        svg.dot(x, y(summary.median), AKLIGHT_COLOUR);

        let label = name.split(", CPU").next().unwrap_or(name);
        svg.text(x, bottom + 18.0, 12.0, TextAnchor::Middle, label);
        svg.text(
            x,
            y(summary.max) - 8.0,
            12.0,
            TextAnchor::Middle,
            &format_number(summary.median),
        );
        line.push((x, y(summary.median)));
    }
    svg.line(&line, 2.0, AKLIGHT_COLOUR);
}
