//! The hosts, one line for each, above the list of containers.

use aklight_app::format::compact::{bytes, clock_skew, percent};
use aklight_app::format::format_decimal;
use ratatui::Frame;
use ratatui::layout::{Constraint, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Row, Table};

use super::bars::{bar, fit_name, fit_names, sparkline};
use super::theme::Theme;
use crate::app::App;
use crate::container::{FileSystemUsage, MonitoredHost, Throughput};
use crate::record::unescape;
use crate::rows::StatusLevel;

/// The maximum number of screen lines for the list of hosts. If there are more hosts, the last line says how many are
/// not shown.
const LINES_MAX: usize = 4;

/// The widths of the columns after a host's name.
#[derive(Clone, Copy)]
struct HostLayout {
    bar: u16,
    sparkline_width: u16,
    disk: u16,
    agent_usage: u16,
}

/// The possible column widths (layouts) of a host's line, the widest first. The first layout that leaves enough space
/// for the host names is used. If no layout does, the last one is used.
const LAYOUTS: [HostLayout; 4] = [
    HostLayout {
        bar: 10,
        sparkline_width: 12,
        disk: 26,
        agent_usage: 24,
    },
    HostLayout {
        bar: 10,
        sparkline_width: 12,
        disk: 26,
        agent_usage: 0,
    },
    HostLayout {
        bar: 10,
        sparkline_width: 12,
        disk: 0,
        agent_usage: 0,
    },
    HostLayout {
        bar: 6,
        sparkline_width: 0,
        disk: 0,
        agent_usage: 0,
    },
];

/// The maximum width that is reserved for a host's name when a layout is chosen.
const NAME_WIDTH: usize = 30;

/// The width that the column of the disk has for a mount point.
const MOUNT_POINT_WIDTH: usize = 8;

/// The time range that one character of a host's sparkline covers.
const SPARKLINE_STEP_MS: u64 = 5_000;

/// The minimum value, in percent, for the top of a sparkline's scale. It keeps the sparklines of idle hosts flat.
const PERCENT_AXIS_MIN: f64 = 10.0;

/// Returns the height of the list of hosts, in screen lines.
pub fn height(app: &App) -> u16 {
    u16::try_from(app.model.hosts.len().min(LINES_MAX)).unwrap_or(0)
}

pub fn draw(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let mut hosts: Vec<_> = app.model.hosts.iter().collect();
    // Hosts that have stopped sending samples need attention, so they are the last to be left out.
    hosts.sort_by_key(|(_, host)| !host.usage.is_stale);
    let shown = if hosts.len() > LINES_MAX {
        LINES_MAX - 1
    } else {
        hosts.len()
    };

    let names: Vec<String> = hosts.iter().map(|(name, _)| unescape(name)).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let longest = names
        .iter()
        .map(|name| Span::raw(*name).width())
        .max()
        .unwrap_or(0);
    let layout = HostLayout::fitting(longest.min(NAME_WIDTH), area.width);
    let name_width = layout.name_width(area.width);

    let mut rows: Vec<Row<'_>> = hosts[..shown]
        .iter()
        .zip(fit_names(&names, name_width))
        .map(|((_, host), name)| row(app, theme, name, host, layout))
        .collect();

    if shown < hosts.len() {
        let omitted = app.model.host_count.saturating_sub(shown);
        let omitted_note = format!("… and {omitted} more");
        rows.push(Row::new([
            Span::raw(""),
            Span::styled(omitted_note, theme.dim()),
        ]));
    }

    let name_width = u16::try_from(name_width).unwrap_or(u16::MAX);
    let widths = [1, name_width]
        .into_iter()
        .chain(layout.widths())
        .map(Constraint::Length);
    frame.render_widget(Table::new(rows, widths), area);
}

impl HostLayout {
    fn widths(self) -> impl Iterator<Item = u16> {
        let Self {
            bar,
            sparkline_width,
            disk,
            agent_usage,
        } = self;
        let optional = [disk, agent_usage].into_iter().filter(|width| *width > 0);
        [3, bar, 11, sparkline_width, 3, bar, 11, 18]
            .into_iter()
            .chain(optional)
    }

    /// Returns the width that remains for names on a line of `width` characters.
    fn name_width(self, width: u16) -> usize {
        // Each column needs a blank before it. The status symbol before the host's name needs two characters.
        let used: u16 = 2 + self.widths().map(|width| width + 1).sum::<u16>();
        usize::from(width.saturating_sub(used))
    }

    /// Chooses the widest layout that leaves space for a name of `longest` characters.
    fn fitting(longest: usize, width: u16) -> Self {
        let [.., narrowest] = LAYOUTS;
        LAYOUTS
            .into_iter()
            .find(|layout| layout.name_width(width) >= longest)
            .unwrap_or(narrowest)
    }
}

fn row<'a>(
    app: &App,
    theme: Theme,
    name: String,
    host: &MonitoredHost,
    layout: HostLayout,
) -> Row<'a> {
    let usage = &host.usage;
    let dim = theme.dim();
    let mark = if usage.is_stale {
        Span::styled("○", theme.level(StatusLevel::Neutral))
    } else {
        Span::styled("●", theme.level(StatusLevel::Good))
    };
    let mut cells = vec![
        Cell::from(mark),
        Cell::from(Span::styled(name, theme.accent())),
    ];
    match usage.cpu {
        Some(cpu) => {
            let used = percent(100.0 * cpu.utilization());
            let text = match cpu.available() {
                Some(cpus) => format!("{used}% of {}", format_decimal(cpus)),
                None => format!("{used}%"),
            };
            let min_top = PERCENT_AXIS_MIN * cpu.available().unwrap_or(1.0);
            let peaks = usage.cpu_series.peaks(
                app.now_ms,
                SPARKLINE_STEP_MS,
                usize::from(layout.sparkline_width),
            );
            cells.extend([
                Cell::from(Span::styled("CPU", dim)),
                Line::from(bar(theme, cpu.utilization(), layout.bar)).into(),
                right_aligned_cell(text),
                sparkline(&peaks, min_top, theme.sparkline()).into(),
            ]);
        }
        None => cells.extend([const { "" }; 4].map(Cell::from)),
    }

    match usage.memory {
        Some(memory) => cells.extend([
            Cell::from(Span::styled("MEM", dim)),
            Line::from(bar(theme, memory.percent / 100.0, layout.bar)).into(),
            right_aligned_cell(format!(
                "{}/{}",
                bytes(memory.bytes),
                bytes(memory.limit_bytes)
            )),
        ]),
        None => cells.extend([const { "" }; 3].map(Cell::from)),
    }

    let skew_warning = clock_skew(usage.clock_lag_ms);
    // `skew_warning` is empty unless the host's clock is wrong. The warning replaces the network use
    // in this cell, because there is no space for both.
    if skew_warning.is_empty() {
        cells.push(throughput_cell(
            theme,
            "NET",
            usage.network.as_ref(),
            ["↓", "↑"],
        ));
    } else {
        let warning = Line::styled(skew_warning, theme.level(StatusLevel::Warn));
        cells.push(warning.right_aligned().into());
    }

    if layout.disk > 0 {
        let label = host
            .fullest_disk
            .as_ref()
            .map(disk_label)
            .unwrap_or_default();
        cells.push(throughput_cell(
            theme,
            &label,
            usage.disk.as_ref(),
            ["r", "w"],
        ));
    }

    if layout.agent_usage > 0 {
        let agent_usage = host.agent_usage.map(|agent| {
            Line::from(vec![
                Span::styled("agent usage ", dim),
                Span::raw(format!(
                    "{}% {}",
                    percent(agent.cpu_percent),
                    bytes(agent.memory_bytes)
                )),
            ])
        });
        cells.push(agent_usage.unwrap_or_default().right_aligned().into());
    }
    let row = Row::new(cells);
    if usage.is_stale { row.style(dim) } else { row }
}

fn disk_label(disk: &FileSystemUsage) -> String {
    let name = match disk.mount_point.as_str() {
        "/" => "DISK".to_owned(),
        mount_point => fit_name(mount_point, MOUNT_POINT_WIDTH),
    };
    format!("{name} {:.0}%", disk.used_percent)
}

fn throughput_cell<'a>(
    theme: Theme,
    prefix: &str,
    throughput: Option<&Throughput>,
    [inbound_label, outbound_label]: [&'static str; 2],
) -> Cell<'a> {
    let Some(throughput) = throughput else {
        return Cell::from("");
    };
    Line::from(vec![
        Span::styled(format!("{prefix} "), theme.dim()),
        Span::styled(inbound_label, theme.primary_line()),
        Span::raw(format!("{:<6}", bytes(throughput.inbound))),
        Span::styled(outbound_label, theme.secondary_line()),
        Span::raw(format!("{:<5}", bytes(throughput.outbound))),
    ])
    .right_aligned()
    .into()
}

fn right_aligned_cell<'a>(text: String) -> Cell<'a> {
    Line::raw(text).right_aligned().into()
}
