//! Draws a bar chart of one row of the report: a bar for each system's median, with a line from its minimum to its
//! maximum.

use super::number::format_number;
use super::results::ResultSet;
use super::svg::{
    AKLIGHT_COLOUR, AKLIGHT_PALE_COLOUR, COMPETITOR_COLOUR, SvgCanvas, TEXT_COLOUR, TextAnchor,
};
use crate::rows::ReportRow;
use crate::stats::RoundSummary;
use crate::workloads::Unit;

const WIDTH: f64 = 720.0;
/// Where bars begin, to the right of the systems' names.
const MARGIN_LEFT: f64 = 160.0;
/// The space to the right of the longest bar, in which the bar's value is written.
const MARGIN_RIGHT: f64 = 130.0;
const BAR_HEIGHT: f64 = 16.0;
const ROW_HEIGHT: f64 = 24.0;
const MARGIN_TOP: f64 = 34.0;
const GROUP_GAP: f64 = 14.0;

/// The maximum number of measured figures in one chart. Further figures appear only in the report's table.
const MEASUREMENTS_MAX: usize = 6;

/// Draws the chart of a row of the report. Returns `None` if there is nothing to draw.
pub fn draw(row: &ReportRow, results: &ResultSet<'_>) -> Option<String> {
    let mut groups = Vec::new();
    let measures = results
        .measures(row.key)
        .into_iter()
        .filter(|(_, unit)| unit.is_charted());
    for (measure, unit) in measures.take(MEASUREMENTS_MAX) {
        let bars = row
            .systems
            .iter()
            .filter_map(|system| Some((*system, results.summary(row.key, system, measure)?)));
        groups.push((measure, unit, bars.collect::<Vec<_>>()));
    }

    if groups.is_empty() {
        return None;
    }
    let height: f64 = groups
        .iter()
        .map(|group| MARGIN_TOP + ROW_HEIGHT * len(group.2.len()) + GROUP_GAP)
        .sum();
    let mut svg = SvgCanvas::new(WIDTH, height);
    let mut top = 0.0;
    for (measure, unit, bars) in groups {
        let better = if unit.higher_is_better() {
            "more is better"
        } else {
            "less is better"
        };
        let title = format!("{}: {measure}, {} ({better})", row.title, unit.symbol());
        svg.text(MARGIN_LEFT, top + 20.0, 14.0, TextAnchor::Start, &title);
        top += MARGIN_TOP;
        draw_group(&mut svg, top, &bars, unit);
        top += ROW_HEIGHT * len(bars.len()) + GROUP_GAP;
    }
    Some(svg.finish())
}

fn draw_group(svg: &mut SvgCanvas, top: f64, bars: &[(&str, RoundSummary)], unit: Unit) {
    let max = bars
        .iter()
        .map(|(_, summary)| summary.max)
        .fold(f64::MIN_POSITIVE, f64::max);
    let scale = (WIDTH - MARGIN_LEFT - MARGIN_RIGHT) / max;
    for (index, (system, summary)) in bars.iter().enumerate() {
        let y = top + ROW_HEIGHT * len(index);
        let middle = y + BAR_HEIGHT / 2.0;
        svg.text(
            MARGIN_LEFT - 8.0,
            middle + 4.5,
            13.0,
            TextAnchor::End,
            system,
        );
        svg.bar(
            MARGIN_LEFT,
            y,
            summary.median * scale,
            BAR_HEIGHT,
            colour(system),
        );

        let min = MARGIN_LEFT + summary.min * scale;
        let max = MARGIN_LEFT + summary.max * scale;
        svg.line(&[(min, middle), (max, middle)], 1.5, TEXT_COLOUR);
        let number = format!("{} {}", format_number(summary.median), unit.symbol());
        svg.text(
            max.max(MARGIN_LEFT) + 8.0,
            middle + 4.5,
            13.0,
            TextAnchor::Start,
            &number,
        );
    }
}

fn colour(system: &str) -> &'static str {
    match system {
        "aklight" => AKLIGHT_COLOUR,
        _ if system.starts_with("aklight") => AKLIGHT_PALE_COLOUR,
        _ => COMPETITOR_COLOUR,
    }
}

fn len(count: usize) -> f64 {
    crate::workloads::to_f64(count as u64)
}
