//! Collects the metrics of queues and their workers.
//!
//! A queue's metrics come from its leader, so all brokers report the same values. A worker's metrics come
//! from its newest report. A worker is left out if it has exited or its report has expired.

use aklight_auth::{Acl, Permission};
use aklight_common::queue::{QueueCounts, QueueView};
use aklight_common::record::Record;
use aklight_protocol::worker_report::{
    BreakerState, REPORT_TTL_MS, REPORTS_PATTERN, WorkerReport, parse_topic,
};
use aklight_store::{StoreError, StoreHandle};

use super::snapshot::{Family, Labels, ScrapeSnapshot};
use crate::api::readable_pattern;

const MESSAGES: Family = Family::new("aklight_queue_messages", "Unfinished messages, by state.");
const SENT: Family = Family::new(
    "aklight_queue_sent_total",
    "Messages that the queue has accepted.",
);
const DONE: Family = Family::new(
    "aklight_queue_done_total",
    "Messages that were finished, moved, expired or purged.",
);
const SIZE: Family = Family::new(
    "aklight_queue_size_bytes",
    "Size of the unfinished messages.",
);
const OLDEST: Family = Family::new(
    "aklight_queue_oldest_message_age_seconds",
    "Age of the oldest unfinished message, or 0 if there is none.",
);
const DEAD_LETTERS: Family = Family::new(
    "aklight_queue_dead_letters",
    "Unfinished messages in a queue that receives dead letters.",
);
const BREAKER: Family = Family::new(
    "aklight_worker_breaker",
    "1 for the state that the worker's circuit breaker is in.",
);
const JOBS: Family = Family::new(
    "aklight_worker_jobs",
    "Commands that the worker may run at a time.",
);
const RUNNING: Family = Family::new(
    "aklight_worker_running",
    "Commands that the worker runs now.",
);
const SUCCEEDED: Family = Family::new("aklight_worker_done_total", "Commands that have succeeded.");
const FAILED: Family = Family::new("aklight_worker_failed_total", "Commands that have failed.");

/// Whether the permissions cover at least one queue or worker.
pub(super) fn can_read_any(acl: &Acl) -> bool {
    acl.has_any(Permission::Consume)
        || ["$queue/+", REPORTS_PATTERN]
            .into_iter()
            .any(|pattern| readable_pattern(acl, pattern).is_some())
}

/// Adds the metrics of these queues, and of the workers whose reports the principal may read.
pub(super) fn collect(
    store: &StoreHandle,
    queues: &[QueueView],
    snapshot: &mut ScrapeSnapshot,
) -> Result<(), StoreError> {
    let now_ms = store.now_ms();
    for queue in queues {
        add_queue(snapshot, queue, now_ms);
    }

    let targets: foldhash::HashSet<_> = queues
        .iter()
        .filter_map(|queue| queue.settings.dead_letter_queue.as_ref())
        .collect();
    for QueueView { name, counts, .. } in queues
        .iter()
        .filter(|queue| queue.name.dead_letter_queue().is_none() || targets.contains(&queue.name))
    {
        let count = counts.ready + counts.delayed + counts.in_flight + counts.moving;
        snapshot.add(
            DEAD_LETTERS,
            &Labels::new([("queue", name.as_str())]),
            Some(count as f64),
        );
    }

    if let Some(pattern) = readable_pattern(&store.principal().acl()?, REPORTS_PATTERN) {
        let mut reports = store.blocking_latest(&[pattern])?;
        reports.retain(|newest| newest.time_us / 1000 + REPORT_TTL_MS > now_ms);
        store.blocking_read_latest(&reports, &mut |_, _, record: &Record<'_>| {
            add_worker(snapshot, record)
        })?;
    }
    Ok(())
}

fn add_queue(snapshot: &mut ScrapeSnapshot, queue: &QueueView, now_ms: u64) {
    let labels = Labels::new([("queue", queue.name.as_str())]);
    let QueueCounts {
        sent,
        ready,
        delayed,
        in_flight,
        moving,
        done,
        ..
    } = queue.counts;
    let states = [
        ("ready", ready),
        ("delayed", delayed),
        ("in_flight", in_flight),
        ("moving", moving),
    ];
    for (state, count) in states {
        snapshot.add(MESSAGES, &labels.with(("state", state)), Some(count as f64));
    }

    for (family, count) in [(SENT, sent), (DONE, done), (SIZE, queue.bytes)] {
        snapshot.add(family, &labels, Some(count as f64));
    }
    let age_ms = queue.oldest_ms.map_or(0, |ms| now_ms.saturating_sub(ms));
    snapshot.add(OLDEST, &labels, Some(age_ms as f64 / 1000.0));
}

fn add_worker(snapshot: &mut ScrapeSnapshot, record: &Record<'_>) {
    let Ok(report) = serde_json::from_slice::<WorkerReport>(record.payload) else {
        return;
    };
    let Some((queue, worker)) = parse_topic(record.topic) else {
        return;
    };
    if report.ended {
        return;
    }

    let labels = Labels::new([("queue", queue), ("worker", worker)]);
    for state in BreakerState::ALL {
        let value = f64::from(state == report.breaker);
        snapshot.add(
            BREAKER,
            &labels.with(("state", state.as_str())),
            Some(value),
        );
    }

    snapshot.add(JOBS, &labels, Some(report.jobs.into()));
    snapshot.add(RUNNING, &labels, Some(report.running.into()));
    snapshot.add(SUCCEEDED, &labels, Some(report.done as f64));
    snapshot.add(FAILED, &labels, Some(report.failed as f64));
}
