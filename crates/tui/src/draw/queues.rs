//! The page of queues. It shows the message counts of each queue, and each worker with its circuit breaker.

use aklight_app::format::compact;
use aklight_cli_support::output::printable;
use aklight_common::queue::{QueueCounts, QueueView};
use aklight_protocol::worker_report::BreakerState;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::{Modifier, Style};
use ratatui::text::{Line, Span};

use super::bars::fit_name;
use super::theme::Theme;
use super::{draw_placeholder, draw_scrolled, response_or_placeholder, text_title};
use crate::app::App;
use crate::rows::StatusLevel;
use crate::snapshots::{QueueWorker, QueuesSnapshot};

/// A column of a [`table`].
pub struct TableColumn {
    title: &'static str,
    /// Numbers are aligned to the right.
    is_number: bool,
}

impl TableColumn {
    pub const fn text(title: &'static str) -> Self {
        Self {
            title,
            is_number: false,
        }
    }

    pub const fn number(title: &'static str) -> Self {
        Self {
            title,
            is_number: true,
        }
    }
}

const QUEUE_COLUMNS: &[TableColumn] = &[
    TableColumn::text("QUEUE"),
    TableColumn::number("READY"),
    TableColumn::number("DELAYED"),
    TableColumn::number("IN FLIGHT"),
    TableColumn::number("MOVING"),
    TableColumn::number("DONE"),
    TableColumn::number("SENT"),
    TableColumn::number("OLDEST"),
];

const WORKER_COLUMNS: &[TableColumn] = &[
    TableColumn::text("QUEUE"),
    TableColumn::text("WORKER"),
    TableColumn::text("BREAKER"),
    TableColumn::number("RUNNING"),
    TableColumn::number("DONE"),
    TableColumn::number("FAILED"),
    TableColumn::text("LAST FAILURE"),
];

/// A name is shortened to the screen's width divided by this constant. That leaves space for the columns of numbers,
/// even on the smallest screen.
pub const NAME_WIDTH_DIVISOR: usize = 5;

const NO_QUEUES: [&str; 4] = [
    "There are no queues yet. The first message creates one:",
    "",
    "  aklight queue send jobs 'resize 17.png'",
    "  aklight work jobs -- ./resize.sh",
];

pub fn draw(app: &mut App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let Some(snapshot) = response_or_placeholder(app.queues.as_ref(), "queues", theme, frame, area)
    else {
        return;
    };
    let QueuesSnapshot { queues, workers } = snapshot;
    if queues.is_empty() && workers.as_ref().is_none_or(Vec::is_empty) {
        return draw_placeholder(theme, frame, area, &NO_QUEUES);
    }

    let title = |text: String| text_title(theme, text, area.width);
    let name_width = usize::from(area.width) / NAME_WIDTH_DIVISOR;
    let mut lines = vec![title(format!("Queues {}", queues.len()))];
    let rows: Vec<_> = queues
        .iter()
        .map(|queue| queue_row(queue, app.now_ms, theme, name_width))
        .collect();
    lines.extend(table(theme, QUEUE_COLUMNS, rows));
    lines.extend([Line::default(), title("Workers".to_owned())]);

    let note = |text: &'static str| Line::styled(text, theme.dim());
    match workers.as_deref() {
        None => lines.push(note(
            " Not shown: they need the permission 'read workers/#'.",
        )),
        Some([]) => lines.push(note(
            " No workers running. Start one with: aklight work QUEUE -- COMMAND",
        )),
        Some(workers) => {
            let rows = workers
                .iter()
                .map(|worker| worker_row(worker, theme, name_width))
                .collect();
            lines.extend(table(theme, WORKER_COLUMNS, rows));
        }
    }
    draw_scrolled(lines, &mut app.scroll, frame, area);
}

fn queue_row(view: &QueueView, now_ms: u64, theme: Theme, name_width: usize) -> Vec<Span<'static>> {
    let QueueCounts {
        sent,
        ready,
        delayed,
        in_flight,
        moving,
        done,
        dead_lettered,
    } = view.counts;
    let done = done.saturating_sub(dead_lettered);
    let has_dead_letters = view.name.source_queue().is_some() && ready > 0;
    let style = if has_dead_letters {
        theme.level(StatusLevel::Warn)
    } else {
        Style::new()
    };
    let mut cells = vec![Span::styled(
        fit_name(view.name.as_str(), name_width),
        style,
    )];
    cells.extend(
        [ready, delayed, in_flight, moving, done, sent].map(|count| Span::raw(count.to_string())),
    );

    let age = view
        .oldest_ms
        .map(|ms| compact::duration(now_ms.saturating_sub(ms)));
    cells.push(Span::raw(age.unwrap_or_default()));
    cells
}

fn worker_row(worker: &QueueWorker, theme: Theme, name_width: usize) -> Vec<Span<'static>> {
    let report = &worker.report;
    let fit = |text: &str| Span::raw(fit_name(&printable(text.as_bytes()), name_width));
    let level = match report.breaker {
        BreakerState::Closed => StatusLevel::Good,
        BreakerState::HalfOpen => StatusLevel::Warn,
        BreakerState::Open => StatusLevel::Bad,
    };
    let reason = printable(report.reason.as_deref().unwrap_or_default().as_bytes());
    vec![
        fit(&worker.queue),
        fit(&worker.name),
        Span::styled(format!("● {}", report.breaker.as_str()), theme.level(level)),
        Span::raw(format!("{}/{}", report.running, report.jobs)),
        Span::raw(report.done.to_string()),
        Span::raw(report.failed.to_string()),
        Span::styled(reason, theme.dim()),
    ]
}

/// Returns the lines of a table with its heading. Each column is as wide as its widest cell.
pub fn table(
    theme: Theme,
    columns: &[TableColumn],
    mut rows: Vec<Vec<Span<'static>>>,
) -> Vec<Line<'static>> {
    let heading = theme.dim().add_modifier(Modifier::BOLD);
    rows.insert(
        0,
        columns
            .iter()
            .map(|column| Span::styled(column.title, heading))
            .collect(),
    );

    let width = |index: usize| rows.iter().map(|row| row[index].width()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns.len()).map(width).collect();
    rows.into_iter()
        .map(|row| table_line(row, columns, &widths))
        .collect()
}

fn table_line(row: Vec<Span<'static>>, columns: &[TableColumn], widths: &[usize]) -> Line<'static> {
    let mut spans = Vec::new();
    for ((cell, column), width) in row.into_iter().zip(columns).zip(widths) {
        let padding = Span::raw(" ".repeat(width - cell.width()));
        if column.is_number {
            spans.extend([padding, cell]);
        } else {
            spans.extend([cell, padding]);
        }
        spans.push(Span::raw("  "));
    }
    Line::from(spans)
}
