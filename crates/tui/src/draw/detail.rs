//! The page of one container: its description, four charts, its events, and the CPU and memory use in the minute before
//! the selected event.

use aklight_app::format::compact::{bytes, duration, in_unit, percent};
use aklight_app::format::format_decimal;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Row, Table, TableState};

use super::bars::{bar, fit_name, sparkline};
use super::charts::{self, AxisUnit, ChartSpec};
use super::theme::Theme;
use super::{draw_placeholder, format_ago, section_title};
use crate::app::App;
use crate::container::{Container, ContainerEvent, ContainerInfo, Throughput};
use crate::detail::{ContainerCharts, ContainerDetail, TIME_RANGES};
use crate::rows::{ContainerRow, StatusLevel};
use crate::series::Series;

/// The number of screen lines for the container's description (`SUMMARY_LINES`) and for its events (`EVENT_LINES`).
const SUMMARY_LINES: u16 = 3;
const EVENT_LINES: u16 = 6;

/// The width, in characters, of the small chart that shows the minute before an event, on a wide and on a narrow
/// screen.
const LAST_MINUTE_WIDTH_WIDE: usize = 60;
const LAST_MINUTE_WIDTH_NARROW: usize = 30;

/// From this screen width on, the chart of the minute before an event has one character per second.
const WIDE_SCREEN_WIDTH: u16 = 130;

/// The total width of the two labels next to the chart that shows the minute before an event. The left label is the
/// metric's name, and the right label is the metric's highest value.
const LABELS_WIDTH: usize = 11;

/// The width of the bar in the title of a chart.
const TITLE_BAR_WIDTH: u16 = 8;

/// The minimum value, in percent, for the top of a CPU sparkline's scale. It keeps that of an idle container flat.
const CPU_AXIS_MIN: f64 = 5.0;

/// A chart connects two points with a line only if they are at most this far apart in time, or this many steps.
const SAMPLE_GAP_MS: u64 = 15_000;
const GAP_STEPS: u64 = 3;

pub fn draw(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let Some(detail) = &app.detail else { return };
    let Some(container) = app.model.containers.get(&detail.key) else {
        let lines = ["This container was removed.", "", "esc goes back"];
        return draw_placeholder(theme, frame, area, &lines);
    };

    let parts = [
        Constraint::Length(SUMMARY_LINES),
        Constraint::Fill(1),
        Constraint::Fill(1),
        Constraint::Length(EVENT_LINES),
    ];
    let [top, upper, lower, bottom] = Layout::vertical(parts).areas(area);
    frame.render_widget(summary(app, theme, detail, container, top.width), top);

    let halves = Layout::horizontal([Constraint::Fill(1), Constraint::Fill(1)]).spacing(2);
    let [cpu, memory] = halves.areas(upper);
    let [network, disk] = halves.areas(lower);
    for (spec, area) in chart_specs(theme, detail, container)
        .into_iter()
        .zip([cpu, memory, network, disk])
    {
        charts::draw(theme, spec, app.now_ms, frame, area);
    }
    draw_events(app, theme, detail, container, frame, bottom);
}

fn summary(
    app: &App,
    theme: Theme,
    detail: &ContainerDetail,
    container: &Container,
    width: u16,
) -> Text<'static> {
    let row = ContainerRow::new(&detail.key, container, app.now_ms);
    let name_width = usize::from(width) / 3;
    Text::from(vec![
        status_line(theme, &row, name_width),
        description_line(theme, container, name_width),
        section_title(theme, charts_title(theme, detail), width),
    ])
}

fn status_line(theme: Theme, row: &ContainerRow<'_>, name_width: usize) -> Line<'static> {
    let dim = theme.dim();
    let mut spans = vec![
        Span::styled(format!(" {}/", row.key.producer), dim),
        Span::styled(fit_name(&row.name, name_width), theme.accent()),
        Span::raw("  "),
        Span::styled(
            format!("{}{}", row.glyph(), row.status),
            theme.level(row.level),
        ),
    ];

    if let Some(ms) = row.uptime_ms {
        spans.push(Span::styled("   up ", dim));
        spans.push(Span::raw(duration(ms)));
    }
    if let Some(restarts) = row.container.restarts {
        spans.push(Span::styled("   restarts ", dim));
        spans.push(Span::raw(restarts.to_string()));
    }
    if row.alerts > 0 {
        let text = format!("   ▲ {} firing", row.alerts);
        spans.push(Span::styled(text, theme.level(StatusLevel::Bad)));
    }
    if row.container.is_removed {
        spans.push(Span::styled("   removed", theme.level(StatusLevel::Warn)));
    }
    Line::from(spans)
}

fn description_line(theme: Theme, container: &Container, name_width: usize) -> Line<'static> {
    let no_info = ContainerInfo::default();
    let info = container.info.as_ref().unwrap_or(&no_info);
    let mut spans = vec![Span::raw(" ")];
    spans.extend(field(theme, "image", &fit_name(&info.image, name_width)));
    spans.extend(field(theme, "id", &info.id));
    spans.extend(field(theme, "service", &info.service));

    if container.is_running() {
        for number in &container.numbers {
            let metric = number.descriptor;
            let mut text = in_unit(number.value, metric.unit);
            if let Some(limit) = number.limit {
                text = format!("{text} of {}", in_unit(limit, metric.unit));
            }
            spans.extend(field(theme, &metric.short.to_lowercase(), &text));
        }
    }

    spans.extend(field(theme, "previous name", &info.previous_name));
    spans.extend(field(theme, "network", &info.network));
    spans.extend(field(theme, "source", &info.source));
    Line::from(spans)
}

/// Returns a field of the description, or nothing if its value is empty.
fn field(theme: Theme, name: &str, value: &str) -> Vec<Span<'static>> {
    if value.is_empty() {
        return Vec::new();
    }
    vec![
        Span::styled(format!("{name} "), theme.dim()),
        Span::raw(format!("{value}   ")),
    ]
}

/// Returns the time ranges, and whether the charts have been read.
fn charts_title(theme: Theme, detail: &ContainerDetail) -> Vec<Span<'static>> {
    let dim = theme.dim();
    let mut spans = vec![Span::styled("Charts ", theme.accent())];
    for range in TIME_RANGES {
        let style = if range == detail.range {
            theme.selected()
        } else {
            dim
        };
        spans.push(Span::styled(format!(" {} ", range.name), style));
    }

    match &detail.charts {
        _ if !detail.is_loaded() => spans.push(Span::styled(" reading stored messages…", dim)),
        None => spans.push(Span::styled(" reading the history…", dim)),
        Some(Ok(_)) if detail.range.is_live() => {}
        Some(Ok(charts)) => {
            let text = format!(" peaks of {} ", duration(charts.step_ms));
            spans.push(Span::styled(text, dim));
        }
        Some(Err(error)) => {
            spans.push(Span::styled(
                format!(" {error} "),
                theme.level(StatusLevel::Bad),
            ));
        }
    }
    spans
}

fn chart_specs<'a>(
    theme: Theme,
    detail: &'a ContainerDetail,
    container: &Container,
) -> [ChartSpec<'a>; 4] {
    let usage = &container.usage;
    let mut cpu = vec![chart_name(theme, "CPU")];
    let mut memory = vec![chart_name(theme, "Memory")];
    let mut network = vec![chart_name(theme, "Network")];
    let mut disk = vec![chart_name(theme, "Disk")];
    if container.is_running() {
        cpu.extend(cpu_spans(theme, container));
        memory.extend(memory_spans(theme, container));
        network.extend(throughput_spans(theme, usage.network, ["received", "sent"]));
        disk.extend(throughput_spans(theme, usage.disk, ["read", "written"]));
    }

    let charts = detail
        .charts
        .as_ref()
        .and_then(|charts| charts.as_ref().ok());
    let step_ms = charts
        .map_or(0, |charts| charts.step_ms)
        .max(usage.interval_ms);
    let spec = |title: Vec<Span<'static>>, line_names: &[&str], scale: AxisUnit| ChartSpec {
        title,
        series: chart_lines(theme, charts, line_names),
        scale,
        max: None,
        span_ms: detail.range.ms,
        gap_ms: step_ms.saturating_mul(GAP_STEPS).max(SAMPLE_GAP_MS),
        start_label: format!("-{}", detail.range.name),
    };
    [
        spec(cpu, &["cpu/value"], AxisUnit::Percent),
        ChartSpec {
            max: Some(100.0),
            ..spec(memory, &["memory/value"], AxisUnit::Percent)
        },
        spec(
            network,
            &["network/rx_bytes_s", "network/tx_bytes_s"],
            AxisUnit::Bytes,
        ),
        spec(
            disk,
            &["disk/read_bytes_s", "disk/written_bytes_s"],
            AxisUnit::Bytes,
        ),
    ]
}

/// Returns those of the named lines that have been read, each with its style.
fn chart_lines<'a>(
    theme: Theme,
    charts: Option<&'a ContainerCharts>,
    names: &[&str],
) -> Vec<(&'a Series, Style)> {
    let Some(charts) = charts else {
        return Vec::new();
    };
    let mut lines = Vec::new();
    for (name, style) in names
        .iter()
        .zip([theme.primary_line(), theme.secondary_line()])
    {
        if let Some(series) = charts.lines.get(*name) {
            lines.push((series, style));
        }
    }
    lines
}

fn chart_name(theme: Theme, name: &str) -> Span<'static> {
    Span::styled(format!("─ {name} "), theme.accent())
}

/// Returns the current CPU use, for the title of its chart.
fn cpu_spans(theme: Theme, container: &Container) -> Vec<Span<'static>> {
    let Some(sample) = container.usage.cpu else {
        return Vec::new();
    };
    let limit_cpus = container
        .info
        .as_ref()
        .map_or(sample.limit_cpus, |info| info.limit_cpus);
    let suffix = match (limit_cpus, sample.cpus) {
        (Some(limit), _) => format!(" limit {} CPUs ", format_decimal(limit)),
        (None, Some(cpus)) => format!(" of {} CPUs ", format_decimal(cpus)),
        (None, None) => " ".to_owned(),
    };
    gauge_spans(theme, sample.percent, sample.utilization(), suffix)
}

/// Returns the current memory use, for the title of its chart.
fn memory_spans(theme: Theme, container: &Container) -> Vec<Span<'static>> {
    let Some(sample) = container.usage.memory else {
        return Vec::new();
    };
    let has_limit = container
        .info
        .as_ref()
        .is_some_and(|info| info.limit_bytes.is_some());
    let relation = if has_limit { "limit" } else { "of" };
    let suffix = format!(
        " {} {relation} {} ",
        bytes(sample.bytes),
        bytes(sample.limit_bytes)
    );
    gauge_spans(theme, sample.percent, sample.percent / 100.0, suffix)
}

/// Returns a percentage, a bar that shows `utilization`, and `suffix`.
fn gauge_spans(
    theme: Theme,
    used_percent: f64,
    utilization: f64,
    suffix: String,
) -> Vec<Span<'static>> {
    let text = format!("{}% ", percent(used_percent));
    let mut spans = vec![Span::styled(text, theme.utilization(utilization))];
    spans.extend(bar(theme, utilization, TITLE_BAR_WIDTH));
    spans.push(Span::styled(suffix, theme.dim()));
    spans
}

fn throughput_spans(
    theme: Theme,
    throughput: Option<Throughput>,
    [inbound_label, outbound_label]: [&str; 2],
) -> Vec<Span<'static>> {
    let Some(throughput) = throughput else {
        return Vec::new();
    };
    let inbound = format!("{inbound_label} {}/s ", bytes(throughput.inbound));
    let outbound = format!("{outbound_label} {}/s ", bytes(throughput.outbound));
    vec![
        Span::styled(inbound, theme.primary_line()),
        Span::styled(outbound, theme.secondary_line()),
    ]
}

fn draw_events(
    app: &App,
    theme: Theme,
    detail: &ContainerDetail,
    container: &Container,
    frame: &mut Frame<'_>,
    area: Rect,
) {
    let [line, below] = Layout::vertical([Constraint::Length(1), Constraint::Min(1)]).areas(area);
    let title = vec![
        Span::styled("Events ", theme.accent()),
        Span::styled(detail.events.len().to_string(), theme.dim()),
    ];
    frame.render_widget(section_title(theme, title, area.width), line);

    if detail.events.is_empty() {
        let text = if detail.is_loaded() {
            " No event was recorded in the last day."
        } else {
            ""
        };
        return frame.render_widget(Span::styled(text, theme.dim()), below);
    }

    let glyphs = if area.width < WIDE_SCREEN_WIDTH {
        LAST_MINUTE_WIDTH_NARROW
    } else {
        LAST_MINUTE_WIDTH_WIDE
    };
    let width = u16::try_from(glyphs + LABELS_WIDTH).unwrap_or(u16::MAX);
    let halves = [Constraint::Fill(1), Constraint::Length(width)];
    let [list, last] = Layout::horizontal(halves).spacing(1).areas(below);
    let newest_first: Vec<&ContainerEvent> = detail.events.iter().rev().collect();
    let selected_index = detail.selected_event();
    let rows = newest_first.iter().enumerate().map(|(index, event)| {
        let level = if event.is_problem {
            StatusLevel::Bad
        } else {
            StatusLevel::Neutral
        };
        let ts_ms = event
            .ts_ms
            .saturating_add_signed(container.usage.clock_lag_ms);
        let row = Row::new([
            Line::styled(format_ago(app.now_ms, ts_ms), theme.dim()).right_aligned(),
            Line::styled(event.kind.clone(), theme.level(level)),
            Line::raw(event.details.clone()),
        ]);
        if index == selected_index {
            row.style(theme.selected())
        } else {
            row
        }
    });

    let widths = [
        Constraint::Length(10),
        Constraint::Length(8),
        Constraint::Fill(1),
    ];
    let table = Table::new(rows, widths).row_highlight_style(theme.selected_background());
    let mut scroll = TableState::new().with_selected(selected_index);
    frame.render_stateful_widget(table, list, &mut scroll);
    frame.render_widget(
        last_minute(theme, newest_first[selected_index], glyphs),
        last,
    );
}

/// Returns small charts of the container's CPU and memory use in the minute before an event.
fn last_minute(theme: Theme, event: &ContainerEvent, glyphs: usize) -> Text<'static> {
    if event.last_cpu.is_empty() && event.last_memory.is_empty() {
        return Text::default();
    }
    Text::from(vec![
        Line::styled(
            format!("the last minute before {}", event.kind),
            theme.dim(),
        ),
        last_minute_line(theme, "CPU", &event.last_cpu, CPU_AXIS_MIN, glyphs),
        last_minute_line(theme, "MEM", &event.last_memory, 100.0, glyphs),
    ])
}

fn last_minute_line(
    theme: Theme,
    name: &str,
    samples: &[f64],
    min_top: f64,
    glyphs: usize,
) -> Line<'static> {
    let samples_per_glyph = samples.len().div_ceil(glyphs).max(1);
    let peaks: Vec<Option<f64>> = samples
        .chunks(samples_per_glyph)
        .map(|chunk| chunk.iter().copied().reduce(f64::max))
        .collect();
    let highest = samples.iter().copied().fold(0.0, f64::max);
    Line::from(vec![
        Span::styled(format!("{name} "), theme.dim()),
        sparkline(&peaks, min_top, theme.sparkline()),
        Span::styled(format!(" {}%", percent(highest)), theme.dim()),
    ])
}
