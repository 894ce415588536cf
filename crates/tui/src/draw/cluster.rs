//! The page of the cluster. It shows the brokers and, for each partition, the leader and the new records
//! per second. Like `aklight cluster status`, it also shows the replica lag.

use aklight_cli_support::cluster_view::{brokers_table, groups_table};
use aklight_cli_support::output::printable;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Modifier;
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
    let lines = |texts: &Option<TableText>| {
        let rows = texts.as_ref().map_or(1, |(_, rows)| rows.len() + 1);
        Constraint::Length(u16::try_from(rows + 2).unwrap_or(u16::MAX))
    };
    let heights = sections.each_ref().map(|(_, texts)| lines(texts));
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

fn brokers(snapshot: &ClusterSnapshot) -> TableText {
    if let Some(view) = &snapshot.view {
        return brokers_table(view);
    }
    let header = ["BROKER", "ADDRESS", "STATE"].map(str::to_owned).to_vec();
    let row = |broker: &aklight_client::BrokerInfo| {
        let text = |text: &str| printable(text.as_bytes());
        vec![
            broker.id.to_string(),
            text(&broker.address),
            text(&broker.state),
        ]
    };
    (header, snapshot.info.brokers.iter().map(row).collect())
}

fn partitions(snapshot: &ClusterSnapshot, before: Option<&ClusterSnapshot>) -> TableText {
    let header = [
        "PARTITION",
        "LEADER",
        "RETAINED",
        "NEXT OFFSET",
        "RECORDS/S",
    ];
    let rows = snapshot.info.partitions.iter().map(|partition| {
        let previous = before.and_then(|before| {
            let seconds = snapshot.at_ms.saturating_sub(before.at_ms) as f64 / 1000.0;
            let previous = before
                .info
                .partitions
                .iter()
                .find(|previous| previous.id == partition.id)?;
            (seconds > 0.0).then(|| {
                let added = partition.end.get().saturating_sub(previous.end.get());
                format!("{:.0}", added as f64 / seconds)
            })
        });
        vec![
            partition.id.to_string(),
            partition
                .leader
                .map_or_else(|| "none".to_owned(), |id| id.to_string()),
            partition
                .end
                .get()
                .saturating_sub(partition.start.get())
                .to_string(),
            partition.end.to_string(),
            previous.unwrap_or_default(),
        ]
    });
    (header.map(str::to_owned).to_vec(), rows.collect())
}

fn table(theme: Theme, (header, rows): TableText) -> Table<'static> {
    let width = |n: usize| {
        let cells = rows.iter().filter_map(|row| row.get(n)).chain([&header[n]]);
        cells
            .map(|cell| Span::raw(cell.as_str()).width())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<Constraint> = (0..header.len())
        .map(|n| Constraint::Length(u16::try_from(width(n)).unwrap_or(u16::MAX)))
        .collect();
    let heading = theme.dim().add_modifier(Modifier::BOLD);
    let header = header
        .into_iter()
        .map(|text| Cell::from(Line::styled(text, heading)));
    let lines = rows.into_iter().map(|row| {
        Row::new(row.into_iter().map(|text| {
            let style = match text.as_str() {
                "alive" | "leader" => theme.level(StatusLevel::Good),
                "dead" | "none" => theme.level(StatusLevel::Bad),
                _ => ratatui::style::Style::new(),
            };
            Cell::from(Span::styled(text, style))
        }))
    });
    Table::new(lines, widths)
        .header(Row::new(header))
        .column_spacing(3)
}
