//! The page of one container: its description, four charts, its events, and the CPU and memory use in the minute before
//! the selected event.

use aklight_app::format::compact::{bytes, duration, in_unit, percent};
use aklight_app::format::format_decimal;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Row, Table, TableState};

use super::bars::{bar, fit_name, sparkline};
use super::charts::{self, AxisUnit, ChartSpec};
use super::theme::Theme;
use super::{draw_placeholder, format_ago, section_title};
use crate::app::App;
use crate::container::{Container, ContainerEvent, ContainerInfo, Throughput};
use crate::detail::{ContainerDetail, TIME_RANGES};
use crate::rows::{ContainerRow, StatusLevel};

/// The number of screen lines for the container's description (`SUMMARY_LINES`) and for its events (`EVENT_LINES`).
const SUMMARY_LINES: u16 = 3;
const EVENT_LINES: u16 = 6;

/// The two possible widths, in characters, of the small chart that shows the minute before an event. One
/// character covers one second on a wide screen, and two seconds on a narrow screen.
const LAST_MINUTE_WIDTHS: [usize; 2] = [60, 30];

/// From this screen width on, the chart of the minute before an event has one character per second.
const WIDE_SCREEN_WIDTH: u16 = 130;

/// The total width of the two labels next to the chart that shows the minute before an event. The left label is the
/// metric's name, and the right label is the metric's highest value.
const LABELS_WIDTH: usize = 11;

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
    let no_info = ContainerInfo::default();
    let info = container.info.as_ref().unwrap_or(&no_info);
    let dim = theme.dim();
    let mut first = vec![
        Span::styled(format!(" {}/", detail.key.producer), dim),
        Span::styled(fit_name(&row.name, usize::from(width) / 3), theme.accent()),
        Span::raw("  "),
        Span::styled(
            format!("{}{}", row.glyph(), row.status),
            theme.level(row.level),
        ),
    ];

    let mut add_field = |name: &str, value: String| {
        first.push(Span::styled(format!("   {name} "), dim));
        first.push(Span::raw(value));
    };
    if let Some(ms) = row.uptime_ms {
        add_field("up", duration(ms));
    }
    if let Some(restarts) = container.restarts {
        add_field("restarts", restarts.to_string());
    }

    if row.alerts > 0 {
        first.push(Span::styled(
            format!("   ▲ {} firing", row.alerts),
            theme.level(StatusLevel::Bad),
        ));
    }

    if container.is_removed {
        first.push(Span::styled("   removed", theme.level(StatusLevel::Warn)));
    }
    let mut second = vec![Span::raw(" ")];
    let mut add_field = |name: &str, value: String| {
        if !value.is_empty() {
            second.push(Span::styled(format!("{name} "), dim));
            second.push(Span::raw(value + "   "));
        }
    };
    add_field("image", fit_name(&info.image, usize::from(width) / 3));
    add_field("id", info.id.clone());
    add_field("service", info.service.clone());

    if row.is_running() {
        for number in &container.numbers {
            let metric = number.descriptor;
            let suffix = match number.limit {
                Some(limit) => format!(" of {}", in_unit(limit, metric.unit)),
                None => String::new(),
            };
            add_field(
                &metric.short.to_lowercase(),
                in_unit(number.value, metric.unit) + &suffix,
            );
        }
    }

    add_field("previous name", info.previous_name.clone());
    add_field("network", info.network.clone());
    add_field("source", info.source.clone());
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
        _ if !detail.is_loaded() => spans.push(Span::styled(" reading stored records…", dim)),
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

    Text::from(vec![
        Line::from(first),
        Line::from(second),
        section_title(theme, spans, width),
    ])
}

fn chart_specs<'a>(
    theme: Theme,
    detail: &'a ContainerDetail,
    container: &'a Container,
) -> [ChartSpec<'a>; 4] {
    let usage = &container.usage;
    let primary = theme.primary_line();
    let second = theme.secondary_line();
    let dim = theme.dim();
    let charts = detail
        .charts
        .as_ref()
        .and_then(|charts| charts.as_ref().ok());
    let step_ms = charts
        .map_or(0, |charts| charts.step_ms)
        .max(usage.interval_ms);
    let spec = |title, series, scale, max| ChartSpec {
        title,
        series,
        scale,
        max,
        span_ms: detail.range.ms,
        gap_ms: step_ms.saturating_mul(GAP_STEPS).max(SAMPLE_GAP_MS),
        start_label: format!("-{}", detail.range.name),
    };

    let title_span = |name: &'static str| Span::styled(format!("─ {name} "), theme.accent());
    let info = container.info.as_ref();

    let mut cpu = vec![title_span("CPU")];
    if container.is_running()
        && let Some(sample) = usage.cpu
    {
        let utilization = sample.utilization();
        cpu.push(Span::styled(
            format!("{}% ", percent(sample.percent)),
            theme.utilization(utilization),
        ));
        cpu.extend(bar(theme, utilization, 8));
        let limit_cpus = info.map_or(sample.limit_cpus, |info| info.limit_cpus);
        let suffix = match (limit_cpus, sample.cpus) {
            (Some(limit), _) => format!(" limit {} CPUs ", format_decimal(limit)),
            (None, Some(cpus)) => format!(" of {} CPUs ", format_decimal(cpus)),
            (None, None) => " ".to_owned(),
        };
        cpu.push(Span::styled(suffix, dim));
    }

    let mut memory = vec![title_span("Memory")];
    if container.is_running()
        && let Some(sample) = usage.memory
    {
        let utilization = sample.percent / 100.0;
        memory.push(Span::styled(
            format!("{}% ", percent(sample.percent)),
            theme.utilization(utilization),
        ));
        memory.extend(bar(theme, utilization, 8));

        let limited = info.is_some_and(|info| info.limit_bytes.is_some());
        let suffix = if limited { "limit" } else { "of" };
        let suffix = format!(
            " {} {suffix} {} ",
            bytes(sample.bytes),
            bytes(sample.limit_bytes)
        );
        memory.push(Span::styled(suffix, dim));
    }

    let throughput_title = |name, throughput: Option<&Throughput>, labels: [&'static str; 2]| {
        let mut title = vec![title_span(name)];
        if container.is_running()
            && let Some(throughput) = throughput
        {
            let [inbound, outbound] = [throughput.inbound, throughput.outbound].map(bytes);
            title.push(Span::styled(format!("{} {inbound}/s ", labels[0]), primary));
            title.push(Span::styled(format!("{} {outbound}/s ", labels[1]), second));
        }
        title
    };
    let network = throughput_title("Network", usage.network.as_ref(), ["received", "sent"]);
    let disk = throughput_title("Disk", usage.disk.as_ref(), ["read", "written"]);

    let lines = |names: &[&str]| {
        let styled = names.iter().zip([primary, second]);
        styled
            .filter_map(|(name, style)| Some((charts?.lines.get(*name)?, style)))
            .collect()
    };
    [
        spec(cpu, lines(&["cpu/value"]), AxisUnit::Percent, None),
        spec(
            memory,
            lines(&["memory/value"]),
            AxisUnit::Percent,
            Some(100.0),
        ),
        spec(
            network,
            lines(&["network/rx_bytes_s", "network/tx_bytes_s"]),
            AxisUnit::Bytes,
            None,
        ),
        spec(
            disk,
            lines(&["disk/read_bytes_s", "disk/written_bytes_s"]),
            AxisUnit::Bytes,
            None,
        ),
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

    let glyphs = LAST_MINUTE_WIDTHS[usize::from(area.width < WIDE_SCREEN_WIDTH)];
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
    let dim = theme.dim();
    let line = |name: &str, samples: &[f64], min_top: f64| {
        let per_glyph = samples.len().div_ceil(glyphs).max(1);
        let peak = |samples: &[f64]| samples.iter().copied().reduce(f64::max);
        let peaks: Vec<Option<f64>> = samples.chunks(per_glyph).map(peak).collect();
        let highest = samples.iter().copied().fold(0.0, f64::max);
        Line::from(vec![
            Span::styled(format!("{name} "), dim),
            sparkline(&peaks, min_top, theme.sparkline()),
            Span::styled(format!(" {}%", percent(highest)), dim),
        ])
    };
    Text::from(vec![
        Line::styled(format!("the last minute before {}", event.kind), dim),
        line("CPU", &event.last_cpu, 5.0),
        line("MEM", &event.last_memory, 100.0),
    ])
}
