//! Draws a bar chart of one row of the report: a bar for each system's median, with a line from its minimum to its
//! maximum.

use anyhow::Result;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::chart::{
    self, AKLIGHT_COLOUR, AKLIGHT_PALE_COLOUR, COMPETITOR_COLOUR, CategoryAxis, Panel, TEXT_COLOUR,
};
use super::number::format_number;
use super::results::ResultSet;
use crate::rows::ReportRow;
use crate::stats::RoundSummary;
use crate::workloads::Unit;

/// The height of a panel's title and margins, in pixels.
const FRAME_HEIGHT: u32 = 50;
/// The height of a bar and of the gap to the next one, in pixels.
const ROW_HEIGHT: u32 = 24;

/// The maximum number of measured figures in one chart. Further figures appear only in the report's table.
const MEASUREMENTS_MAX: usize = 6;

/// The bars of one measured figure, which share a panel.
struct BarGroup {
    title: String,
    unit: Unit,
    bars: Vec<Bar>,
}

struct Bar {
    system: &'static str,
    summary: RoundSummary,
}

/// Draws the chart of a row of the report. Returns `None` if there is nothing to draw.
pub fn draw(row: &ReportRow, results: &ResultSet<'_>) -> Result<Option<String>> {
    let groups: Vec<_> = results
        .measures(row.key)
        .into_iter()
        .filter(|(_, unit)| unit.is_charted())
        .take(MEASUREMENTS_MAX)
        .map(|(measure, unit)| bar_group(row, results, measure, unit))
        .collect();
    if groups.is_empty() {
        return Ok(None);
    }

    let mut heights = Vec::new();
    for group in &groups {
        heights.push(FRAME_HEIGHT + ROW_HEIGHT * u32::try_from(group.bars.len())?);
    }
    let svg = chart::render(&heights, |panels| {
        for (panel, group) in panels.iter().zip(&groups) {
            draw_group(panel, group)?;
        }
        Ok(())
    })?;
    Ok(Some(svg))
}

fn bar_group(row: &ReportRow, results: &ResultSet<'_>, measure: &str, unit: Unit) -> BarGroup {
    let better = if unit.higher_is_better() {
        "more"
    } else {
        "less"
    };
    let title = format!(
        "{}: {measure}, {} ({better} is better)",
        row.title,
        unit.symbol()
    );

    let mut bars = Vec::new();
    for system in row.systems {
        if let Some(summary) = results.summary(row.key, system, measure) {
            bars.push(Bar { system, summary });
        }
    }
    BarGroup { title, unit, bars }
}

fn draw_group(panel: &Panel<'_>, group: &BarGroup) -> Result<()> {
    let systems = CategoryAxis {
        names: group.bars.iter().map(|bar| bar.system).collect(),
    };
    let positions = systems.range();
    let top_down = positions.end..positions.start;
    // The headroom is for the value that is written after the longest bar.
    let values = chart::value_range(group.bars.iter().map(|bar| bar.summary.max), 1.25);
    let mut plot = ChartBuilder::on(panel)
        .caption(&group.title, chart::title_style())
        .margin(10)
        .y_label_area_size(190)
        .build_cartesian_2d(values, top_down)?;
    plot.configure_mesh()
        .disable_mesh()
        .axis_style(TEXT_COLOUR)
        .label_style(chart::label_style())
        .y_labels(systems.names.len())
        .y_label_formatter(&|position| systems.label(*position))
        .draw()?;

    let area = plot.plotting_area();
    let value_style = chart::label_style().pos(Pos::new(HPos::Left, VPos::Center));
    for (index, Bar { system, summary }) in group.bars.iter().enumerate() {
        let y = CategoryAxis::position(index);
        let corners = [(0.0, y - 0.33), (summary.median, y + 0.33)];
        area.draw(&Rectangle::new(corners, colour(system).filled()))?;

        let spread = [(summary.min, y), (summary.max, y)];
        area.draw(&PathElement::new(spread, TEXT_COLOUR.stroke_width(2)))?;

        let value = format!("{} {}", format_number(summary.median), group.unit.symbol());
        let end = EmptyElement::at((summary.max, y));
        area.draw(&(end + Text::new(value, (8, 0), value_style.clone())))?;
    }
    Ok(())
}

fn colour(system: &str) -> RGBColor {
    match system {
        "aklight" => AKLIGHT_COLOUR,
        _ if system.starts_with("aklight") => AKLIGHT_PALE_COLOUR,
        _ => COMPETITOR_COLOUR,
    }
}
