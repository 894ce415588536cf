//! Draws line charts that plot a measured figure against the record size, the number of connections or the
//! number of topics.

use super::number::format_number;
use super::results::ResultSet;
use super::svg::{AKLIGHT_COLOUR, SvgCanvas, TEXT_COLOUR, TextAnchor};
use crate::rows::ReportRow;
use crate::workloads::Unit;

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 220.0;
const LEFT: f64 = 60.0;
const RIGHT: f64 = 60.0;
const HEAD: f64 = 48.0;
const FOOT: f64 = 30.0;

/// Draws two charts for a row of the report, one below the other. They show the records per second and the
/// CPU time per record.
pub fn draw(row: &ReportRow, results: &ResultSet<'_>) -> String {
    let mut svg = SvgCanvas::new(WIDTH, 2.0 * HEIGHT);
    let charts = [(Unit::PerSecond, "records/s"), (Unit::Micros, "server CPU a record, µs")];
    for ((unit, label), top) in charts.into_iter().zip([0.0, HEIGHT]) {
        svg.text(LEFT, top + 20.0, 14.0, TextAnchor::Start, &format!("{}: {label}", row.title));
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
    let measures = results.measures(row.key).into_iter().filter(|(_, of)| *of == unit);
    let points: Vec<_> = measures
        .filter_map(|(name, _)| Some((name, results.spread(row.key, system, name)?)))
        .collect();
    let max = points.iter().map(|(_, spread)| spread.max).fold(f64::MIN_POSITIVE, f64::max);
    let steps = crate::workloads::float(points.len().saturating_sub(1).max(1) as u64);
    let (bottom, high) = (top + HEIGHT - FOOT, HEIGHT - HEAD - FOOT);
    svg.line(&[(LEFT, bottom), (WIDTH - RIGHT, bottom)], 1.0, TEXT_COLOUR);
    let mut line = Vec::with_capacity(points.len());
    for (at, (name, spread)) in points.iter().enumerate() {
        let x = LEFT + (WIDTH - LEFT - RIGHT) * crate::workloads::float(at as u64) / steps;
        let y = |value: f64| bottom - high * value / max;
        svg.line(&[(x, y(spread.min)), (x, y(spread.max))], 1.5, TEXT_COLOUR);
        svg.dot(x, y(spread.median), AKLIGHT_COLOUR);
        let label = name.split(", CPU").next().unwrap_or(name);
        svg.text(x, bottom + 18.0, 12.0, TextAnchor::Middle, label);
        svg.text(x, y(spread.max) - 8.0, 12.0, TextAnchor::Middle, &format_number(spread.median));
        line.push((x, y(spread.median)));
    }
    svg.line(&line, 2.0, AKLIGHT_COLOUR);
}
