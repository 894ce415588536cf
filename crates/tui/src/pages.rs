//! The pages of the screen, and how keys move the selection on a page.

use ratatui::crossterm::event::KeyCode;

/// The number of lines by which Page Up and Page Down move, which is about one screen.
const PAGE_LINES: isize = 15;

/// A page of the screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Page {
    /// The page that lists hosts and containers.
    Containers,
    /// The page that lists pending, firing and recently ended alerts.
    Alerts,
    /// The brokers of the cluster.
    Cluster,
    /// Queues and their workers.
    Queues,
    /// Jobs, and their server with its workers.
    Jobs,
    /// Application metrics and the user's custom metrics.
    Metrics,
}

/// The pages with their names, in the order in which the screen numbers them from 1.
pub const PAGES: [(Page, &str); 6] = [
    (Page::Containers, "Containers"),
    (Page::Alerts, "Alerts"),
    (Page::Cluster, "Cluster"),
    (Page::Queues, "Queues"),
    (Page::Jobs, "Jobs"),
    (Page::Metrics, "Metrics"),
];

/// Returns by how many lines a key moves the selection.
pub fn steps(code: KeyCode) -> Option<isize> {
    match code {
        KeyCode::Down | KeyCode::Char('j') => Some(1),
        KeyCode::Up | KeyCode::Char('k') => Some(-1),
        KeyCode::PageDown => Some(PAGE_LINES),
        KeyCode::PageUp => Some(-PAGE_LINES),
        KeyCode::Home | KeyCode::Char('g') => Some(isize::MIN),
        KeyCode::End | KeyCode::Char('G') => Some(isize::MAX),
        _ => None,
    }
}

/// Returns the position that is `steps` away from `at`, but not outside the list. If `at` is `None`, the steps are
/// counted from the first position.
pub fn move_index(at: Option<usize>, count: usize, steps: isize) -> Option<usize> {
    let last = count.checked_sub(1)?;
    Some(at.unwrap_or(0).saturating_add_signed(steps).min(last))
}
