//! Prints the events of a run, and the report at its end: the faults, the counts, and the errors.
//!
//! If the reader closes the output (`| head`), the run continues, because the brokers must be stopped in any case.

use std::io::Write;

use aklight_common::clock::SharedClock;
use aklight_oracle::{QueueCounts, RecordCounts, Rule, StreamOracle};
use aklight_workloads::EventRecorder;

use super::nemesis::FaultCounts;
use super::recorder::{AckGap, HistoryRecorder, RunFindings};

/// The results of a chaos run, apart from what its clients observed.
pub struct ChaosReport {
    /// The number of injected faults of each kind, or `None` if this program did not inject faults itself.
    pub fault_counts: Option<FaultCounts>,
    /// The number of records that each broker holds at the end.
    pub replica_records: Vec<u64>,
    /// The number of bytes that each broker's data takes on the disk.
    pub disk_bytes: Vec<u64>,
}

impl ChaosReport {
    /// Prints the report. Returns true if nothing is wrong.
    pub fn print(&self, timeline: &Timeline, recorder: &HistoryRecorder, seed: u64) -> bool {
        let elections = recorder.elections();
        let (counts, ack_gap) = recorder.counts();
        let messages = recorder.queue_counts();
        let in_streams = recorder.with_streams(StreamOracle::counts);
        let findings = recorder.finish();
        timeline.line("");

        let sent = counts.sent;
        timeline.line(&format!(
            "records      {sent} sent, {} acknowledged, {} with an unknown result, {} refused",
            counts.acked, counts.unknown, counts.refused
        ));
        timeline.line(&format!(
            "consumers    {} records delivered, with repeats",
            counts.delivered
        ));
        print_queue(timeline, messages);
        print_streams(timeline, in_streams);

        let replica_records: Vec<_> = self.replica_records.iter().map(u64::to_string).collect();
        timeline.line(&format!(
            "replicas     {} records, read at the end",
            replica_records.join(", ")
        ));

        if let Some(fault_counts) = &self.fault_counts {
            timeline.line(&format!(
                "faults       {} kills, {} kills of all at once, {} restarts, {} pauses, \
                 {} isolations, {} slow, {} full disks",
                fault_counts.kills,
                fault_counts.cluster_kills,
                fault_counts.restarts,
                fault_counts.pauses,
                fault_counts.isolations,
                fault_counts.slowdowns,
                fault_counts.full_disks
            ));
        }

        timeline.line(&format!(
            "elections    {elections} observed after the first ones"
        ));
        let AckGap {
            longest_us,
            ended_us,
        } = ack_gap;
        let seconds = |us: u64| us as f64 / 1e6;
        timeline.line(&format!(
            "ack gap      {:.2} s at most between two ACKs, until {:.1} s",
            seconds(longest_us),
            seconds(ended_us)
        ));

        let disk_bytes: u64 = self.disk_bytes.iter().sum();
        if disk_bytes > 0 && sent > 0 {
            timeline.line(&format!(
                "disk         {} MiB on all brokers, {} bytes per record and replica",
                disk_bytes >> 20,
                disk_bytes / sent / self.disk_bytes.len().max(1) as u64
            ));
        }

        print_findings(timeline, findings, seed)
    }
}

/// Returns true if there are no findings.
fn print_findings(timeline: &Timeline, findings: RunFindings, seed: u64) -> bool {
    let RunFindings {
        errors,
        violations,
        omitted,
    } = findings;

    // If there are very many violations, only the first ones are listed, so the counts below may be too low.
    let at_least = if omitted > 0 { "at least " } else { "" };
    let count_violations = |rules: &[Rule]| {
        violations
            .iter()
            .filter(|violation| rules.contains(&violation.rule))
            .count()
    };
    let lost = count_violations(&[Rule::Durability, Rule::AtLeastOnce, Rule::NoMessageLoss]);
    timeline.line(&format!("lost         {at_least}{lost}"));
    timeline.line(&format!(
        "duplicated   {at_least}{}",
        count_violations(&[Rule::NoDuplicates, Rule::DeadLetterOnce])
    ));
    for text in &errors {
        timeline.line(&format!("ERROR        {text}"));
    }

    for violation in &violations {
        timeline.line(&format!("VIOLATION    {violation}"));
    }
    if omitted > 0 {
        timeline.line(&format!("VIOLATION    and {omitted} more"));
    }

    let total = (errors.len() + violations.len()) as u64 + omitted;
    match total {
        0 => timeline.line("no violations found"),
        _ => timeline.line(&format!("{total} findings with seed {seed}")),
    }
    total == 0
}

fn print_queue(
    timeline: &Timeline,
    QueueCounts {
        sent,
        finished,
        dead,
        received,
    }: QueueCounts,
) {
    if sent > 0 {
        timeline.line(&format!(
            "queue        {sent} messages sent, {finished} finished, {dead} of them as dead letters; {received} attempts"
        ));
    }
}

fn print_streams(
    timeline: &Timeline,
    RecordCounts {
        sent,
        acked,
        delivered,
        read,
        ..
    }: RecordCounts,
) {
    if sent > 0 {
        timeline.line(&format!(
            "streams      {sent} records sent, {acked} acknowledged, {delivered} delivered, {read} read at the end"
        ));
    }
}

/// Prints the events of a run, one line for each, with the seconds since the beginning. Cheap to clone.
#[derive(Clone)]
pub struct Timeline {
    clock: SharedClock,
}

impl Timeline {
    pub fn new(clock: SharedClock) -> Self {
        Self { clock }
    }

    /// Prints an event with its time.
    pub fn event(&self, text: &str) {
        let seconds = self.clock.monotonic_ms() as f64 / 1000.0;
        self.line(&format!("{seconds:8.1} s  {text}"));
    }

    /// Prints a line without a time.
    pub fn line(&self, text: &str) {
        let mut out = anstream::stdout();
        let _ = writeln!(out, "{text}").and_then(|()| out.flush());
    }
}
