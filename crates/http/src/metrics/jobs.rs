//! Collects the metrics of jobs, their server and its workers.
//!
//! A job's metrics come from its newest status record. The others come from the server's newest lease, unless
//! the lease has expired. The label of a job is `job_name`, because Prometheus uses `job` for the scraped target.

use std::collections::BTreeMap;

use aklight_auth::Acl;
use aklight_common::record::Record;
use aklight_protocol::jobs::{JobState, JobStatus, JobsServerLease, SERVER, STATUS, StageProgress};
use aklight_store::{StoreError, StoreHandle};

use super::snapshot::{Family, Labels, ScrapeSnapshot};
use crate::api::readable_pattern;

const STATE: Family = Family::new("aklight_job_state", "1 for the state that the job is in.");
const TASKS: Family = Family::new(
    "aklight_job_tasks",
    "Tasks of the current run, or of the last one.",
);
const FINISHED: Family = Family::new("aklight_job_finished_tasks", "Finished tasks of that run.");
const RUNS: Family = Family::new("aklight_job_runs_total", "Runs whose output is published.");
const ROWS: Family = Family::new("aklight_job_rows_total", "Rows that the job has published.");
const RETRIES: Family = Family::new(
    "aklight_job_retries_total",
    "Runs, tasks and programs that were started again after a failure.",
);
const DEAD: Family = Family::new(
    "aklight_job_dead_letters",
    "Inputs for which a program has failed in every attempt.",
);
const RESULT_TIMESTAMP: Family = Family::new(
    "aklight_job_result_timestamp_seconds",
    "When the input of the last published run was frozen, in Unix time.",
);
const PRESENT: Family = Family::new("aklight_jobs_server_present", "1 if a jobs server runs.");
const QUERIES: Family = Family::new(
    "aklight_jobs_running_queries",
    "Queries that the server runs.",
);
const SCORE: Family = Family::new(
    "aklight_jobs_worker_score_ratio",
    "The worker's score from 0 to 1. The worker with the highest one gets the next task.",
);
const SLOTS: Family = Family::new(
    "aklight_jobs_worker_slots",
    "Tasks that the worker can run at a time.",
);
const BUSY: Family = Family::new(
    "aklight_jobs_worker_busy_slots",
    "Tasks that the worker runs now.",
);
const DONE: Family = Family::new(
    "aklight_jobs_worker_tasks_done_total",
    "Tasks that have succeeded.",
);
const FAILED: Family = Family::new(
    "aklight_jobs_worker_tasks_failed_total",
    "Tasks that have failed.",
);

/// Whether the permissions allow reading the status of any job, or the job server's lease.
pub(super) fn can_read_any(acl: &Acl) -> bool {
    [&format!("{STATUS}/+"), SERVER]
        .into_iter()
        .any(|pattern| readable_pattern(acl, pattern).is_some())
}

/// Adds the metrics of the jobs whose status the principal may read, and of the job server if it may read the lease.
pub(super) fn collect(
    store: &StoreHandle,
    snapshot: &mut ScrapeSnapshot,
) -> Result<(), StoreError> {
    let acl = store.principal().acl()?;
    let mut has_jobs = false;
    if let Some(pattern) = readable_pattern(&acl, &format!("{STATUS}/+")) {
        let statuses = store.blocking_latest(&[pattern])?;
        has_jobs = !statuses.is_empty();
        store.blocking_read_latest(&statuses, &mut |_, _, record: &Record<'_>| {
            add_job(snapshot, record)
        })?;
    }

    if let Some(pattern) = readable_pattern(&acl, SERVER) {
        let mut lease = None;
        let latest = store.blocking_latest(&[pattern])?;
        store.blocking_read_latest(&latest, &mut |_, _, record: &Record<'_>| {
            lease = serde_json::from_slice::<JobsServerLease>(record.payload).ok();
        })?;

        // The metrics of the jobs server are left out if jobs were never used. Otherwise it would be reported as down.
        if has_jobs || lease.is_some() {
            add_server(
                snapshot,
                lease.filter(|lease| lease.is_live(store.now_ms())),
            );
        }
    }
    Ok(())
}

fn add_job(snapshot: &mut ScrapeSnapshot, record: &Record<'_>) {
    let Ok(status) = serde_json::from_slice::<JobStatus>(record.payload) else {
        return;
    };
    // The job's name is taken from the topic. A name in the payload could duplicate the series of another job.
    let Some((_, name)) = record.topic.rsplit_once('/') else {
        return;
    };

    let labels = Labels::new([("job_name", name)]);
    for state in JobState::ALL {
        let value = f64::from(state == status.state);
        snapshot.add(STATE, &labels.with(("state", state.as_str())), Some(value));
    }

    // The counts are added as floats, because huge counts in a record could overflow an integer sum.
    let sum = |count: fn(&StageProgress) -> u64| {
        status
            .stages
            .iter()
            .fold(0.0, |sum, stage| sum + count(stage) as f64)
    };
    snapshot.add(TASKS, &labels, Some(sum(|stage| stage.tasks)));
    snapshot.add(FINISHED, &labels, Some(sum(|stage| stage.done)));

    let JobStatus {
        runs,
        rows,
        retries,
        dead,
        ..
    } = status;
    for (family, count) in [(RUNS, runs), (ROWS, rows), (RETRIES, retries), (DEAD, dead)] {
        snapshot.add(family, &labels, Some(count as f64));
    }

    snapshot.add(
        RESULT_TIMESTAMP,
        &labels,
        status.result_ts.map(|ms| ms as f64 / 1000.0),
    );
}

fn add_server(snapshot: &mut ScrapeSnapshot, lease: Option<JobsServerLease>) {
    snapshot.add(
        PRESENT,
        &Labels::default(),
        Some(f64::from(lease.is_some())),
    );

    let Some(lease) = lease else { return };
    snapshot.add(QUERIES, &Labels::default(), Some(lease.queries as f64));

    // A series must not appear twice, so only the last worker is reported if several have the same name.
    let workers: BTreeMap<_, _> = lease
        .workers
        .iter()
        .map(|worker| (&worker.name, worker))
        .collect();
    for (name, worker) in workers {
        let labels = Labels::new([("worker", name)]);
        snapshot.add(SCORE, &labels, Some(f64::from(worker.score) / 100.0));
        snapshot.add(SLOTS, &labels, Some(worker.slots.into()));
        snapshot.add(BUSY, &labels, Some(worker.busy.into()));
        snapshot.add(DONE, &labels, Some(worker.done as f64));
        snapshot.add(FAILED, &labels, Some(worker.failed as f64));
    }
}
