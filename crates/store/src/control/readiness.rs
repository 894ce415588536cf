//! Checks whether a broker accepts writes and whether alerting works, for its health check.

use std::sync::Arc;

use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::{BrokerId, Pattern};
use aklight_partition::StoreError;
use aklight_partition::blocking::block_on;
use aklight_partition::read::latest::find_latest;
use aklight_partition::read::remote::read_at_positions;
use aklight_protocol::monitoring::topics::CONSUMER_STATUSES;
use aklight_protocol::monitoring::{ConsumerLease, LeaseState, Payload as _};
use aklight_raft::GroupId;
use aklight_raft::blocking::spawn_blocking_io;

use crate::store::Store;

/// The age, in microseconds, above which a consumer's status record shows that it makes no progress. A consumer that
/// evaluates rules writes one every four seconds.
const CONSUMER_TIMEOUT_US: u64 = 20_000_000;

/// A reason why a broker is not ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadinessFailure {
    /// The kind of problem. The text names no file, account or host, so it may be shown without a login.
    pub summary: &'static str,
    /// What is affected, and the cause.
    pub detail: String,
}

/// Whether readiness depends on alerting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlertingCheck {
    /// It does not.
    Skip,
    /// A consumer must be working, unless there has never been one or all were forgotten.
    IfKnown,
    /// A consumer must be working.
    Required,
}

impl Store {
    /// Returns the number of partitions that have fewer replicas on live brokers than their replication factor.
    #[must_use]
    pub fn under_replicated_partitions(&self) -> usize {
        super::status(self).under_replicated().count()
    }

    /// Returns the reasons why this broker is not ready; empty if it is.
    pub async fn readiness_failures(
        self: &Arc<Self>,
        alerting: AlertingCheck,
    ) -> Vec<ReadinessFailure> {
        let mut failures = write_failures(self);
        if alerting != AlertingCheck::Skip {
            let permit = self.readiness.clone().lock_owned().await;
            let store = self.clone();
            let checked = spawn_blocking_io(move || {
                let _permit = permit;
                alerting_problem(&store, alerting).map_err(std::io::Error::other)
            });
            let unreadable =
                |error| Some(format!("the consumers' records cannot be read: {error}"));
            let summary = "alerting is down: no consumer is evaluating rules";
            let problem = checked.await.unwrap_or_else(unreadable);
            if let Some(detail) = problem {
                failures.push(ReadinessFailure { summary, detail });
            }
        }
        failures
    }
}

fn write_failures(store: &Store) -> Vec<ReadinessFailure> {
    let mut failures = Vec::new();
    let mut add = |summary, detail| failures.push(ReadinessFailure { summary, detail });
    if store.is_removed(store.broker) {
        let detail = "it stops when no group needs it".to_owned();
        add("this broker was removed from the cluster", detail);
        return failures;
    }

    for group in store.groups() {
        if let Some(error) = group.status().failed {
            let summary = "writes are refused: a log has failed, for example after a disk error";
            add(summary, format!("{}: {error}", group.id()));
        } else if let Err(error) = group.log().check_space(LINE_BYTES_MAX as u64) {
            add(
                "writes are refused: the disk is full",
                format!("{}: {error}", group.id()),
            );
        }
    }

    // A leader keeps its role even if its followers have died. So having a leader is not enough: a majority of the
    // voters must be alive.
    // A partition with an assignment is unavailable at every broker alike, so it takes none of them out of service.
    let streams = store.partitions.streams();
    let is_placed = |number| match GroupId::from_number(number) {
        GroupId::Partition(id) => streams.assignment(id).is_some(),
        GroupId::Metadata => false,
    };
    let has_lost_quorum = store
        .failure_detector
        .local_status()
        .groups
        .iter()
        .filter(|group| !is_placed(group.group))
        .any(|group| {
            let alive = group
                .voters
                .iter()
                .filter(|id| store.failure_detector.is_alive(BrokerId(**id)));
            !group.voters.is_empty() && 2 * alive.count() <= group.voters.len()
        });
    if has_lost_quorum {
        let detail = "`aklight cluster` shows which brokers are unreachable".to_owned();
        add(
            "writes are refused: no majority of the brokers is alive",
            detail,
        );
    }

    for partition in store
        .partitions
        .all()
        .iter()
        .filter(|partition| streams.assignment(partition.id).is_none())
    {
        let status = partition.status();
        // If a leader died and no majority can elect another, `status.leader` still names the dead broker.
        let has_leader = status
            .leader
            .is_some_and(|leader| store.failure_detector.is_alive(leader))
            && partition.group().has_confirmed_leader();

        // The election in a new partition does not make the whole broker unready.
        let is_new = !store.partitions.is_default(partition.id)
            && partition.group().applied() <= Some(aklight_common::RaftIndex(1));
        if !has_leader && !is_new && status.failed.is_none() {
            let detail = format!("partition {}", partition.id);
            add("writes are refused: a partition has no leader", detail);
        }
    }
    failures
}

/// Returns why alerting counts as down, or `None` if it does not. Reads from the disk.
fn alerting_problem(store: &Store, check: AlertingCheck) -> Result<Option<String>, StoreError> {
    let pattern =
        Pattern::new(CONSUMER_STATUSES).map_err(|error| StoreError::Internal(error.to_string()))?;
    let mut records = Vec::from_iter(block_on(find_latest(&store.partitions, vec![pattern]))?);
    records.sort_by_key(|record| std::cmp::Reverse(record.time_us));
    let mut problem = None;
    for record in records {
        let mut lease = None;
        block_on(read_at_positions(
            &store.partitions,
            vec![(record.partition, record.offset)],
            |_, _, stored| {
                lease = ConsumerLease::from_json(stored.payload);
            },
        ))?;

        let lease = lease.unwrap_or_default();
        // The broker's own timestamp is used, because a consumer's clock may be wrong.
        let age_us = store.timestamps.now_us().saturating_sub(record.time_us);
        let is_recent = age_us <= CONSUMER_TIMEOUT_US;
        if is_recent && lease.state == LeaseState::Working && !lease.is_starting() {
            return Ok(None);
        }

        if problem.is_none() && lease.state != LeaseState::Forgotten {
            let topic = &record.topic;
            let seconds = age_us / 1_000_000;
            problem = Some(format!(
                "{topic} has shown no progress for at least {seconds} s"
            ));
        }

        if problem.is_some() && !is_recent {
            break;
        }
    }

    if problem.is_none() && check == AlertingCheck::Required {
        return Ok(Some("no consumer has reported yet".to_owned()));
    }
    Ok(problem)
}
