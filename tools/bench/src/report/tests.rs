//! Tests that the charts name every system and show every median.

use super::results::ResultSet;
use super::{bar_chart, line_chart, tail_chart};
use crate::plan::RoundResult;
use crate::rows::{self, ReportRow};
use crate::tail_latency::{LatencySummary, PerSecondStats};
use crate::workloads::{Measurement, Unit, measure};

fn row(key: &str) -> &'static ReportRow {
    rows::all().find(|row| row.key == key).expect("the row")
}

fn outcome(row: &ReportRow, system: &'static str, measurements: Vec<Measurement>) -> RoundResult {
    RoundResult {
        row: row.key,
        system,
        round: 0,
        seconds: 1.0,
        measurements,
        error: None,
    }
}

fn assert_has_text(svg: &str, text: &str) {
    assert!(svg.lines().any(|line| line == text), "no {text} in {svg}");
}

#[test]
fn a_bar_chart_labels_any_number_of_systems() {
    let row = row("live");
    let mut outcomes = Vec::new();
    for system in row.systems {
        outcomes.push(outcome(
            row,
            system,
            vec![measure("p50", 1_234.0, Unit::Micros)],
        ));

        let svg = bar_chart::draw(row, &ResultSet::new(&outcomes))
            .expect("drawn")
            .expect("a chart");
        assert_has_text(&svg, "1,234 µs");
        for outcome in &outcomes {
            assert_has_text(&svg, outcome.system);
        }
    }
}

#[test]
fn counts_are_not_drawn() {
    let row = row("kill-synced");
    let outcomes = [outcome(
        row,
        "aklight",
        vec![measure("lost", 0.0, Unit::Lost)],
    )];
    let svg = bar_chart::draw(row, &ResultSet::new(&outcomes)).expect("drawn");
    assert_eq!(svg, None);
}

#[test]
fn a_line_chart_labels_its_points() {
    let row = row("scale-sizes");
    let measurements = vec![
        measure("16 B", 1_234.0, Unit::PerSecond),
        measure("16 B, CPU", 0.0, Unit::Micros),
        measure("64 B", 567.0, Unit::PerSecond),
        measure("64 B, CPU", 0.0, Unit::Micros),
    ];
    let outcomes = [outcome(row, row.systems[0], measurements)];

    let svg = line_chart::draw(row, &ResultSet::new(&outcomes)).expect("drawn");
    for text in ["16 B", "64 B", "1,234", "567"] {
        assert_has_text(&svg, text);
    }
}

#[test]
fn the_tail_chart_accepts_a_second_without_records() {
    let idle = LatencySummary {
        p99_us: 0.0,
        max_us: 0.0,
    };
    let second = PerSecondStats {
        acks: idle,
        deliveries: idle,
        memory_bytes: 50_000_000,
        disk_bytes: 0,
    };

    let svg = tail_chart::draw(&[second; 10]).expect("drawn");
    for text in ["10 µs", "1 ms", "1 s", "50 MB"] {
        assert_has_text(&svg, text);
    }
}
