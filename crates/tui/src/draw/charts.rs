//! A chart over time: its lines, axes with round numbers, and gaps where nothing was measured.

use aklight_app::format::compact;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::symbols::Marker;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Axis, Block, Borders, Chart, Dataset, GraphType};

use super::theme::Theme;
use crate::series::Series;

/// The minimum values for the top of the vertical axis. They keep small values near the bottom of the chart, so that an
/// idle container does not look busy.
const PERCENT_AXIS_MIN: f64 = 5.0;
const BYTES_AXIS_MIN: f64 = 1024.0;

/// The unit of a chart's numbers.
#[derive(Debug, Clone, Copy)]
pub enum AxisUnit {
    /// A percentage: of one CPU in a CPU chart, or of the available memory in a memory chart.
    Percent,
    /// Bytes per second.
    Bytes,
    /// A number without a unit, which may be negative.
    Plain,
}

impl AxisUnit {
    fn label(self, value: f64) -> String {
        match self {
            Self::Percent => format!("{:>5}", format!("{}%", compact::number(value))),
            Self::Bytes => format!("{:>5}", compact::bytes(value)),
            Self::Plain => format!("{:>6}", compact::si_prefixed(value)),
        }
    }

    /// Returns the value at the top of the axis: a round number that is not below the highest value.
    fn top(self, highest: f64) -> f64 {
        match self {
            Self::Percent => round_up(highest.max(PERCENT_AXIS_MIN)),
            Self::Plain => round_up(if highest > 0.0 { highest } else { 1.0 }),
            Self::Bytes => {
                let highest = highest.max(BYTES_AXIS_MIN);
                let unit = 1024_f64.powf(highest.log(1024.0).floor());
                unit * round_up(highest / unit)
            }
        }
    }
}

/// A chart to draw.
pub struct ChartSpec<'a> {
    /// The text above the chart.
    pub title: Vec<Span<'a>>,
    /// The samples and the drawing style of each line.
    pub series: Vec<(&'a Series, Style)>,
    pub scale: AxisUnit,
    /// The value at which the resource is fully used, or `None` if there is no such value. The vertical axis goes
    /// beyond this value only if a sample is higher.
    pub max: Option<f64>,
    pub span_ms: u64,
    /// The longest time between two samples that a line still connects.
    pub gap_ms: u64,
    /// The label at the left end of the time axis.
    pub start_label: String,
}

pub fn draw(theme: Theme, spec: ChartSpec<'_>, now_ms: u64, frame: &mut Frame<'_>, area: Rect) {
    let from_ms = now_ms.saturating_sub(spec.span_ms);
    let segments: Vec<(Vec<(f64, f64)>, Style)> = spec
        .series
        .iter()
        .flat_map(|(series, style)| {
            let segments = segments(series, from_ms, now_ms, spec.gap_ms);
            segments.into_iter().map(|segment| (segment, *style))
        })
        .collect();
    let values = segments
        .iter()
        .flat_map(|(points, _)| points)
        .map(|(_, y)| *y);
    let lowest = values.clone().fold(0.0, f64::min);
    let highest = values.fold(0.0, f64::max);
    let mut top = spec.scale.top(highest);
    if let Some(max) = spec.max
        && highest <= max
    {
        top = top.min(max);
    }
    let bottom = if lowest < 0.0 {
        -round_up(-lowest)
    } else {
        0.0
    };

    let datasets = segments
        .iter()
        .map(|(points, style)| {
            Dataset::default()
                .marker(Marker::Braille)
                .graph_type(GraphType::Line)
                .style(*style)
                .data(points)
        })
        .collect();

    let dim = theme.dim();
    let label = |value: f64| Span::styled(spec.scale.label(value), dim);
    let x = Axis::default()
        .bounds([0.0, spec.span_ms as f64])
        .style(theme.track())
        .labels([
            Span::styled(spec.start_label.clone(), dim),
            Span::styled("now", dim),
        ]);
    let labels = [bottom, bottom.midpoint(top), top].map(label);
    let y = Axis::default()
        .bounds([bottom, top])
        .style(theme.track())
        .labels(labels);
    let block = Block::new()
        .borders(Borders::TOP)
        .border_style(theme.track())
        .title(Line::from(spec.title));
    let chart = Chart::new(datasets)
        .block(block)
        .x_axis(x)
        .y_axis(y)
        .legend_position(None);
    frame.render_widget(chart, area);
}

/// Returns the samples since `from_ms` as points, split into segments at each gap. A segment with a single
/// sample is extended to a short line, because a single point would be invisible.
fn segments(series: &Series, from_ms: u64, now_ms: u64, gap_ms: u64) -> Vec<Vec<(f64, f64)>> {
    let mut segments: Vec<Vec<(f64, f64)>> = Vec::new();
    let mut previous = None;
    for (ts, value) in series
        .iter()
        .filter(|(ts, _)| (from_ms..=now_ms).contains(ts))
    {
        let point = ((ts - from_ms) as f64, value);
        match segments.last_mut() {
            Some(segment) if previous.is_some_and(|previous| ts - previous <= gap_ms) => {
                segment.push(point)
            }
            _ => segments.push(vec![point]),
        }
        previous = Some(ts);
    }

    for segment in &mut segments {
        if let [(x, y)] = segment[..] {
            segment.push((x + 1.0, y));
        }
    }
    segments
}

/// Rounds a value up to a round number, such as 40 or 60. Half of the result is round too, so that it
/// can label the middle of the axis.
fn round_up(value: f64) -> f64 {
    let unit = 10_f64.powf(value.max(f64::MIN_POSITIVE).log10().floor());
    let steps = [1.0, 1.5, 2.0, 3.0, 4.0, 6.0, 8.0, 10.0];
    steps
        .iter()
        .map(|step| step * unit)
        .find(|round| *round >= value)
        .unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_end_with_round_numbers() {
        let round = [0.35, 1.0, 13.0, 55.0, 61.0, 4_100.0].map(round_up);
        assert_eq!(round, [0.4, 1.0, 15.0, 60.0, 80.0, 6_000.0]);
        let bytes = [0.0, 1_500.0, 700_000.0, 5e6].map(|value| AxisUnit::Bytes.top(value) / 1024.0);
        assert_eq!(bytes, [1.0, 1.5, 800.0, 6.0 * 1024.0]);
    }

    #[test]
    fn a_line_breaks_at_gaps_in_the_samples() {
        let mut series = Series::default();
        for ts in [500, 1_000, 2_000, 9_000] {
            series.insert(ts, 1.0);
        }
        let found = segments(&series, 1_000, 10_000, 1_500);
        assert_eq!(
            found,
            [
                vec![(0.0, 1.0), (1000.0, 1.0)],
                vec![(8000.0, 1.0), (8001.0, 1.0)]
            ]
        );
    }
}
