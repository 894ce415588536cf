//! The page of the cluster. It shows the brokers and, for each partition, the leader and the new records
//! per second. Like `aklight cluster status`, it also shows the replica lag.

use aklight_cli_support::cluster_view::{brokers_table, groups_table};
use aklight_cli_support::output::printable;
use aklight_client::{BrokerInfo, PartitionInfo};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Row, Table};

use super::theme::Theme;
use super::{draw_placeholder, text_title};
use crate::app::App;
use crate::rows::StatusLevel;
use crate::snapshots::ClusterSnapshot;

/// The heading and the rows of a table.
type TableText = (Vec<String>, Vec<Vec<String>>);

pub fn draw(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let Some(snapshot) = &app.cluster else {
        return draw_placeholder(theme, frame, area, &["Loading…"]);
    };
    let replicas = snapshot.view.as_ref().map(groups_table);
    let sections = [
        ("Brokers", Some(brokers(snapshot))),
        (
            "Partitions",
            Some(partitions(snapshot, app.previous_cluster.as_deref())),
        ),
        ("Replica lag", replicas),
    ];
    let heights = sections
        .each_ref()
        .map(|(_, texts)| section_height(texts.as_ref()));
    let areas: [Rect; 3] = Layout::vertical(heights).areas(area);
    for ((title, texts), area) in sections.into_iter().zip(areas) {
        let parts = [Constraint::Length(1), Constraint::Min(0)];
        let [line, below] = Layout::vertical(parts).areas(area);
        frame.render_widget(text_title(theme, title.to_owned(), area.width), line);
        match texts {
            Some(texts) => frame.render_widget(table(theme, texts), below),
            None => {
                let text =
                    " To see the replica lag, name the HTTP port of a broker: --http HOST:7070";
                frame.render_widget(Span::styled(text, theme.dim()), below);
            }
        }
    }
}

/// Returns the height of a section: its title, its table or a hint, and an empty line.
fn section_height(texts: Option<&TableText>) -> Constraint {
    let body_lines = texts.map_or(1, |(_, rows)| rows.len() + 1);
    Constraint::Length(u16::try_from(body_lines + 2).unwrap_or(u16::MAX))
}

fn brokers(snapshot: &ClusterSnapshot) -> TableText {
    if let Some(view) = &snapshot.view {
        return brokers_table(view);
    }
    let header = ["BROKER", "ADDRESS", "STATE"].map(str::to_owned).to_vec();
    (
        header,
        snapshot.info.brokers.iter().map(broker_row).collect(),
    )
}

fn broker_row(broker: &BrokerInfo) -> Vec<String> {
    vec![
        broker.id.to_string(),
        printable(broker.address.as_bytes()),
        printable(broker.state.as_bytes()),
    ]
}

fn partitions(snapshot: &ClusterSnapshot, before: Option<&ClusterSnapshot>) -> TableText {
    let header = [
        "PARTITION",
        "LEADER",
        "RETAINED",
        "NEXT OFFSET",
        "RECORDS/S",
    ];
    let mut rows = Vec::new();
    for partition in &snapshot.info.partitions {
        let leader = partition
            .leader
            .map_or_else(|| "none".to_owned(), |id| id.to_string());
        let retained = partition.end.get().saturating_sub(partition.start.get());
        let rate = before.and_then(|before| records_per_second(partition, snapshot.at_ms, before));
        rows.push(vec![
            partition.id.to_string(),
            leader,
            retained.to_string(),
            partition.end.to_string(),
            rate.map(|rate| format!("{rate:.0}")).unwrap_or_default(),
        ]);
    }
    (header.map(str::to_owned).to_vec(), rows)
}

/// Returns how fast a partition has grown between an earlier snapshot and `at_ms`.
fn records_per_second(
    partition: &PartitionInfo,
    at_ms: u64,
    before: &ClusterSnapshot,
) -> Option<f64> {
    let elapsed_ms = at_ms.saturating_sub(before.at_ms);
    if elapsed_ms == 0 {
        return None;
    }
    let previous = before
        .info
        .partitions
        .iter()
        .find(|previous| previous.id == partition.id)?;
    let added = partition.end.get().saturating_sub(previous.end.get());
    Some(added as f64 / (elapsed_ms as f64 / 1000.0))
}

fn table(theme: Theme, (header, rows): TableText) -> Table<'static> {
    let mut widths = Vec::new();
    for (index, title) in header.iter().enumerate() {
        let cells = rows.iter().filter_map(|row| row.get(index)).chain([title]);
        let width = cells
            .map(|cell| Span::raw(cell.as_str()).width())
            .max()
            .unwrap_or(0);
        widths.push(Constraint::Length(u16::try_from(width).unwrap_or(u16::MAX)));
    }

    let heading = theme.dim().add_modifier(Modifier::BOLD);
    let header = header
        .into_iter()
        .map(|text| Cell::from(Line::styled(text, heading)));
    let lines = rows
        .into_iter()
        .map(|row| Row::new(row.into_iter().map(|text| cell(theme, text))));
    Table::new(lines, widths)
        .header(Row::new(header))
        .column_spacing(3)
}

fn cell(theme: Theme, text: String) -> Cell<'static> {
    let style = match text.as_str() {
        "alive" | "leader" => theme.level(StatusLevel::Good),
        "dead" | "none" => theme.level(StatusLevel::Bad),
        _ => Style::new(),
    };
    Cell::from(Span::styled(text, style))
}
