//! The role of this broker in a Raft group, derived from openraft's metrics.

use std::sync::Arc;

use aklight_common::{BrokerId, Term};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use crate::state_machine::StateMachineAdapter;
use crate::types::RaftTypes;

/// The role of this broker in a Raft group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// This broker leads and has applied all entries of earlier terms, so its state is complete.
    Leader(Term),
    /// This broker follows another one.
    Follower(BrokerId),
    /// No leader is known, or this broker was elected but is not ready to lead yet.
    #[default]
    NoLeader,
}

impl Role {
    /// Returns the leader, as far as this broker knows.
    pub const fn leader(self, me: BrokerId) -> Option<BrokerId> {
        match self {
            Self::Leader(_) => Some(me),
            Self::Follower(leader) => Some(leader),
            Self::NoLeader => None,
        }
    }
}

type Raft = openraft::Raft<RaftTypes, StateMachineAdapter>;
type Metrics = openraft::RaftMetrics<RaftTypes>;

/// Keeps `roles` up to date until the group stops.
///
/// openraft publishes two sets of metrics. The full metrics change three times for each record. The server metrics
/// change with the role, and on a follower once for each message of the leader. So the task watches only the server
/// metrics whenever it can (see `is_stable`).
pub(crate) fn follow(raft: &Raft, me: BrokerId, roles: Arc<watch::Sender<Role>>) {
    let mut metrics = raft.metrics();
    let mut server = raft.server_metrics();
    roles.send_replace(role_of(&metrics.borrow_watched(), me));
    tokio::spawn(async move {
        loop {
            let (current, is_stable) = {
                // `metrics` and `server` are borrowed together, so that openraft cannot update either while they are
                // compared. An update between the two reads could count as already seen, and `changed()` below would
                // not report it.
                let metrics = metrics.borrow_watched();
                let server = server.borrow_watched();
                (role_of(&metrics, me), is_stable(&metrics, &server))
            };
            roles.send_if_modified(|role| std::mem::replace(role, current) != current);

            let changed = if is_stable {
                server.changed().await
            } else {
                metrics.changed().await
            };
            if changed.is_err() {
                break;
            }
        }
        roles.send_replace(Role::NoLeader);
    });
}

/// Whether this broker's last change of role is complete. openraft publishes a change of role first in `server` and
/// later in `metrics`. The change is complete when both show it. After that, the caller need only watch `server`, which
/// changes far less often.
fn is_stable(metrics: &Metrics, server: &RaftServerMetrics<RaftTypes>) -> bool {
    metrics.running_state.is_ok()
        && (metrics.state, metrics.current_leader) == (server.state, server.current_leader)
        && metrics.vote == server.vote
        // openraft publishes a new term at once, but the new vote only when it is on disk. So the vote's term may lag
        // behind.
        && metrics.current_term == metrics.vote.leader_id.term
        && (metrics.state != ServerState::Leader || has_applied_noop(metrics))
}

/// Whether the no-op entry of the current term is applied. If so, the entries of all earlier terms are applied too.
fn has_applied_noop(metrics: &Metrics) -> bool {
    metrics.last_applied.as_ref().map(|id| id.leader_id.term) == Some(metrics.current_term)
}

pub(crate) fn role_of(metrics: &Metrics, me: BrokerId) -> Role {
    if metrics.running_state.is_err() {
        return Role::NoLeader;
    }
    if metrics.state == ServerState::Leader {
        let term = Term(metrics.current_term);
        return if has_applied_noop(metrics) {
            Role::Leader(term)
        } else {
            Role::NoLeader
        };
    }

    match metrics.current_leader {
        Some(leader) if leader != me.0 => Role::Follower(BrokerId(leader)),
        _ => Role::NoLeader,
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::types::{Vote, log_id};

    const ME: BrokerId = BrokerId(1);

    /// Builds openraft metrics for a test. `term` is the current term, `voted` is the term of the vote, and `applied`
    /// is the term of the last applied entry.
    fn metrics_with(
        state: ServerState,
        leader: Option<u64>,
        (term, voted): (u64, u64),
        applied: u64,
    ) -> Metrics {
        let mut metrics = Metrics::new_initial(ME.0);
        metrics.vote = Vote::new_committed(voted, 1);
        metrics.state = state;
        metrics.current_leader = leader;
        metrics.current_term = term;
        metrics.last_applied = Some(log_id(applied, 7));
        metrics
    }

    fn server_of(metrics: &Metrics) -> RaftServerMetrics<RaftTypes> {
        RaftServerMetrics {
            id: metrics.id,
            vote: metrics.vote,
            state: metrics.state,
            current_leader: metrics.current_leader,
            last_leader_contact: metrics.last_leader_contact,
            membership_config: metrics.membership_config.clone(),
            committed_membership_config: metrics.committed_membership_config.clone(),
        }
    }

    #[test]
    fn a_role_is_stable_once_only_server_metrics_can_change_it() {
        let candidate = metrics_with(ServerState::Candidate, None, (3, 3), 2);
        let elected = metrics_with(ServerState::Leader, Some(1), (3, 3), 2);
        let leader = metrics_with(ServerState::Leader, Some(1), (3, 3), 3);
        let unsaved = metrics_with(ServerState::Leader, Some(1), (3, 2), 3);
        let follower = metrics_with(ServerState::Follower, Some(2), (4, 4), 3);
        for (metrics, role, stable) in [
            (&candidate, Role::NoLeader, true),
            // A new leader has the role `NoLeader` until it has applied the first entry of its term.
            (&elected, Role::NoLeader, false),
            (&leader, Role::Leader(Term(3)), true),
            (&unsaved, Role::Leader(Term(3)), false),
            (&follower, Role::Follower(BrokerId(2)), true),
        ] {
            assert_eq!(role_of(metrics, ME), role);
            assert_eq!(is_stable(metrics, &server_of(metrics)), stable, "{role:?}");
        }

        // openraft publishes each change first in the server metrics, and then in the full metrics. In these cases,
        // only the server metrics show the change so far.
        for (metrics, newer) in [
            (&candidate, &elected),
            (&leader, &follower),
            (&unsaved, &leader),
        ] {
            assert!(!is_stable(metrics, &server_of(newer)));
        }

        let mut ended = leader;
        ended.running_state = Err(openraft::errors::Fatal::Stopped);
        assert_eq!(role_of(&ended, ME), Role::NoLeader);
        assert!(!is_stable(&ended, &server_of(&ended)));
    }
}
