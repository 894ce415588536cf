//! The page of jobs. It shows the state and the progress of each job, and the server with its workers.
//!
//! Errors and the hint for dead letters have lines of their own below the table, because a row has no space for them.

use aklight_cli_support::output::printable;
use aklight_protocol::jobs::{JobState, JobStatus, WorkerStatus, check_name};
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use super::bars::{fit, fit_name};
use super::queues::{NAME_WIDTH_DIVISOR, TableColumn, table};
use super::theme::Theme;
use super::{draw_placeholder, draw_scrolled, format_ago, response_or_placeholder, text_title};
use crate::app::App;
use crate::rows::StatusLevel;
use crate::snapshots::{JobsSnapshot, ServerState};

const JOB_COLUMNS: &[TableColumn] = &[
    TableColumn::text("JOB"),
    TableColumn::text("STATE"),
    TableColumn::number("TASKS"),
    TableColumn::number("RUNS"),
    TableColumn::number("ROWS"),
    TableColumn::number("RETRIES"),
    TableColumn::number("DEAD"),
    TableColumn::number("COMPLETED"),
];

const WORKER_COLUMNS: &[TableColumn] = &[
    TableColumn::text("WORKER"),
    TableColumn::number("SCORE"),
    TableColumn::number("BUSY"),
    TableColumn::number("DONE"),
    TableColumn::number("FAILED"),
];

const NO_JOBS: [&str; 4] = [
    "There are no jobs yet. A file describes one, and a server keeps it running:",
    "",
    "  aklight job run FILE.toml",
    "  aklight-jobs server",
];

pub fn draw(app: &mut App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let Some(snapshot) = response_or_placeholder(app.jobs.as_ref(), "jobs", theme, frame, area)
    else {
        return;
    };
    let JobsSnapshot { jobs, server } = snapshot;
    if jobs.is_empty() && !matches!(server, ServerState::Present(_)) {
        return draw_placeholder(theme, frame, area, &NO_JOBS);
    }

    let title = |text: String| text_title(theme, text, area.width);
    let width = usize::from(area.width);
    let shorten = |name: &str| fit_name(&printable(name.as_bytes()), width / NAME_WIDTH_DIVISOR);
    let mut lines = vec![title(format!("Jobs {}", jobs.len()))];
    let rows = jobs
        .iter()
        .map(|(name, job)| job_row(shorten(name), job, server, app.now_ms, theme));
    lines.extend(table(theme, JOB_COLUMNS, rows.collect()));

    for (name, status) in jobs {
        for problem in problems(name, status) {
            let text = fit(&format!(" {}: {}", shorten(name), problem.text), width);
            lines.push(Line::styled(text, theme.level(problem.level)));
        }
    }

    lines.extend([Line::default(), title("Server".to_owned())]);
    let note = |text: &'static str| Line::styled(text, theme.dim());
    match server {
        ServerState::Hidden => lines.push(note(
            " Not shown: it needs the permission 'read jobs/server'.",
        )),
        ServerState::Absent => lines.push(note(
            " No server running. Start one with: aklight-jobs server",
        )),
        ServerState::Present(lease) => {
            let name = shorten(&lease.server);
            let queries = lease.queries;
            let workers = &lease.workers;
            let text = format!(
                "{name}  running queries: {queries}  workers: {}",
                workers.len()
            );
            lines.push(Line::raw(text));
            if !workers.is_empty() {
                let rows = workers
                    .iter()
                    .map(|worker| worker_row(shorten(&worker.name), worker));
                lines.extend(table(theme, WORKER_COLUMNS, rows.collect()));
            }
        }
    }
    draw_scrolled(lines, &mut app.scroll, frame, area);
}

fn job_row(
    name: String,
    status: &JobStatus,
    server: &ServerState,
    now_ms: u64,
    theme: Theme,
) -> Vec<Span<'static>> {
    let (state, level) = match (status.state, server) {
        (JobState::Running, ServerState::Absent) => ("no server", StatusLevel::Warn),
        (state @ (JobState::Running | JobState::Done), _) => (state.as_str(), StatusLevel::Good),
        (state @ JobState::Failed, _) => (state.as_str(), StatusLevel::Bad),
        (state @ JobState::Stopped, _) => (state.as_str(), StatusLevel::Neutral),
    };
    let progress = status.progress();
    let dead = if status.dead > 0 {
        theme.level(StatusLevel::Warn)
    } else {
        Style::new()
    };
    vec![
        Span::raw(name),
        Span::styled(format!("● {state}"), theme.level(level)),
        Span::raw(format!("{}/{}", progress.done, progress.tasks)),
        Span::raw(status.runs.to_string()),
        Span::raw(status.rows.to_string()),
        Span::raw(status.retries.to_string()),
        Span::styled(status.dead.to_string(), dead),
        Span::raw(
            status
                .result_ts
                .map(|ms| format_ago(now_ms, ms))
                .unwrap_or_default(),
        ),
    ]
}

/// A line about a job, below the table.
struct JobProblem {
    text: String,
    level: StatusLevel,
}

/// Returns the job's error, and the command that lists its dead letters.
fn problems(name: &str, status: &JobStatus) -> Vec<JobProblem> {
    let mut problems = Vec::new();
    if let Some(error) = &status.error {
        let level = if status.state == JobState::Failed {
            StatusLevel::Bad
        } else {
            StatusLevel::Warn
        };
        problems.push(JobProblem {
            text: printable(error.as_bytes()),
            level,
        });
    }

    if status.dead > 0 {
        // Only a valid name is safe to copy into a shell.
        let name = check_name(name).unwrap_or_default();
        problems.push(JobProblem {
            text: format!("list the dead letters with: aklight job dead-letters {name}"),
            level: StatusLevel::Warn,
        });
    }
    problems
}

fn worker_row(name: String, worker: &WorkerStatus) -> Vec<Span<'static>> {
    let WorkerStatus {
        score,
        busy,
        slots,
        done,
        failed,
        ..
    } = worker;
    let busy = format!("{busy}/{slots}");
    [
        name,
        score.to_string(),
        busy,
        done.to_string(),
        failed.to_string(),
    ]
    .map(Span::raw)
    .into()
}
