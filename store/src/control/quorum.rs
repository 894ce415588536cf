//! Checks whether a cluster can continue without one of its brokers.
//!
//! To remove a broker, every Raft group needs two majorities of live brokers. The first is a majority of the present
//! voters, because they have to agree to the removal. The second is a majority of the voters after the removal. Only
//! brokers that already vote count toward this second majority, because other brokers may still lack entries that a
//! majority must have. A broker that was removed a moment ago is not counted even if it is still a voter, because it
//! will soon stop.
//!
//! The check requests a new status from all brokers. An earlier status could show a broker as alive although
//! it has just died.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use aklight_common::BrokerId;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::keeper::target_voters;
use super::view::group_ids;
use crate::cluster::{BrokerStatus, GroupStatus, from_json, newest_leader};
use crate::replication::{GroupId, Kind};
use crate::store::Store;

/// How long to wait for another broker's reply.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// Before a broker is removed, a check makes sure that each Raft group keeps a majority. This is how long the check
/// waits for a group that has no leader or is changing its members. The time is enough for several elections.
const QUIET_WAIT: Duration = Duration::from_secs(6);

/// Pause between two rounds of status requests.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Checks that the cluster can continue after the broker `without` is removed. If it cannot, returns an error
/// with the reason.
pub(super) async fn survives_without(store: &Store, without: BrokerId) -> Result<(), String> {
    let until = Instant::now() + QUIET_WAIT;
    loop {
        let brokers = store.sessions.metadata().brokers();
        let joined = brokers.iter().filter(|(_, info)| !info.incarnation.is_empty());
        let joined: BTreeSet<_> = joined.map(|(id, _)| *id).collect();
        let said = ask_all(store, &joined).await;
        let left: BTreeSet<_> = joined.iter().copied().filter(|id| *id != without).collect();
        let there: BTreeSet<_> = said.keys().copied().collect();
        let looked = group_ids(store).try_for_each(|id| {
            let group = as_its_leader_says(store.broker, id, &said);
            goes_on(id, &group, without, &left, &there)
        });
        match looked {
            Ok(()) => return Ok(()),
            Err(Doubt::Unsettled(_)) if Instant::now() < until => sleep(LOOK_EVERY).await,
            Err(Doubt::Unsettled(why) | Doubt::Outvoted(why)) => return Err(why),
        }
    }
}

/// Sends a status request to `broker`, and returns whether it replies.
pub(super) async fn answers(store: &Store, broker: BrokerId) -> bool {
    ask(store, broker).await.is_some()
}

async fn ask_all(store: &Store, brokers: &BTreeSet<BrokerId>) -> BTreeMap<BrokerId, BrokerStatus> {
    let asked = brokers.iter().map(|id| async move { Some((*id, ask(store, *id).await?)) });
    futures_util::future::join_all(asked).await.into_iter().flatten().collect()
}

async fn ask(store: &Store, broker: BrokerId) -> Option<BrokerStatus> {
    if broker == store.broker {
        return Some(store.pulse.own());
    }
    let call = store.peers.call(broker, GroupId::Metadata, Kind::Status, Bytes::new(), ANSWER_WAIT);
    from_json(&call.await.ok()?).ok()
}

fn as_its_leader_says(
    me: BrokerId,
    id: GroupId,
    said: &BTreeMap<BrokerId, BrokerStatus>,
) -> GroupStatus {
    let of = |status: &BrokerStatus| {
        status.groups.iter().find(|group| group.group == id.number()).cloned()
    };
    let own = said.get(&me).and_then(of).unwrap_or_default();
    newest_leader(own, said.values().filter_map(of))
}

/// Why a Raft group might not be able to continue after one of its brokers is removed.
#[derive(Debug, PartialEq, Eq)]
enum Doubt {
    /// It is not known yet whether the Raft group can continue without the broker. For example, the group has no
    /// leader, or its voters are being changed.
    Unsettled(String),
    /// Too few of the group's voters are alive.
    Outvoted(String),
}

/// Checks whether a Raft group can continue after the broker `without` is removed. `left` are the brokers that
/// remain in the cluster, and `there` are the brokers that replied to the status request.
fn goes_on(
    id: GroupId,
    group: &GroupStatus,
    without: BrokerId,
    left: &BTreeSet<BrokerId>,
    there: &BTreeSet<BrokerId>,
) -> Result<(), Doubt> {
    let voters: BTreeSet<_> = group.voters.iter().copied().map(BrokerId).collect();
    if voters.is_empty() || !group.leads || group.changing {
        return Err(Doubt::Unsettled(format!(
            "{id} has no leader at the moment, or its members are being changed: try again when cluster status shows a leader"
        )));
    }
    let future = target_voters(&voters, left);
    if future.is_empty() {
        return Err(Doubt::Outvoted(format!(
            "broker {without} is the last broker of its cluster: no broker would be left"
        )));
    }
    let dead = &future - there;
    if !is_majority(&(&future - &dead), &future) {
        return Err(Doubt::Outvoted(format!(
            "without broker {without}, no majority of the brokers would be alive (dead: {}): start the dead brokers again, or remove them first",
            list(&dead)
        )));
    }
    let counted: BTreeSet<_> = left.iter().copied().chain([without]).collect();
    let missing = &voters - &(&counted & there);
    if !is_majority(&(&voters - &missing), &voters) {
        return Err(Doubt::Outvoted(format!(
            "{id} would have no majority: brokers {} vote in it, and of those {} do not answer or were just removed; start them again, or wait until cluster status shows other brokers in their place",
            list(&voters),
            list(&missing)
        )));
    }
    let new = &future - &voters;
    if !is_majority(&(&(&future - &new) - &dead), &future) {
        return Err(Doubt::Unsettled(format!(
            "broker {} has no vote in {id} yet: wait until it has caught up, and cluster status shows it as a voter",
            list(&new)
        )));
    }
    Ok(())
}

fn is_majority(some: &BTreeSet<BrokerId>, of: &BTreeSet<BrokerId>) -> bool {
    some.len() * 2 > of.len()
}

/// Formats broker ids as a comma-separated list.
pub(super) fn list(ids: impl IntoIterator<Item = impl ToString>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<BrokerId> {
        ids.iter().copied().map(BrokerId).collect()
    }

    fn voters(voters: &[u64]) -> GroupStatus {
        GroupStatus { voters: voters.to_vec(), leads: true, ..GroupStatus::default() }
    }

    fn check(group: &GroupStatus, without: u64, left: &[u64], there: &[u64]) -> Result<(), Doubt> {
        goes_on(GroupId::Metadata, group, BrokerId(without), &ids(left), &ids(there))
    }

    #[test]
    fn a_majority_of_those_who_stay_must_be_alive() {
        let three = voters(&[1, 2, 3]);
        assert_eq!(check(&three, 3, &[1, 2], &[1, 2]), Ok(()));
        assert_eq!(check(&voters(&[1, 2]), 2, &[1], &[1, 2]), Ok(()), "it agrees to its removal");
        let dead = check(&three, 1, &[2, 3], &[1, 2]).expect_err("one of two is no majority");
        assert!(matches!(&dead, Doubt::Outvoted(why) if why.contains("dead: 3")), "{dead:?}");
        let last = check(&voters(&[1]), 1, &[], &[1]).expect_err("none is left");
        assert!(matches!(&last, Doubt::Outvoted(why) if why.contains("the last")), "{last:?}");
    }

    #[test]
    fn a_majority_of_those_who_vote_now_must_be_alive() {
        // Broker 1 was replaced a moment ago, and its replacement, broker 4, does not vote yet. So the voters are still
        // 1, 2 and 3. Broker 3 must not be removed as well, because broker 2 alone is not a majority of them.
        let error = check(&voters(&[1, 2, 3]), 3, &[2, 4], &[2, 4]).expect_err("one of three");
        assert!(
            matches!(&error, Doubt::Outvoted(why) if why.contains("of those 1, 3 do")),
            "{error:?}"
        );
    }

    #[test]
    fn a_broker_that_has_not_caught_up_takes_nobodys_place() {
        // Broker 2 was added a moment ago, so broker 1 is still the only one that votes.
        let error = check(&voters(&[1]), 1, &[2], &[1, 2]).expect_err("2 has no vote yet");
        assert!(
            matches!(&error, Doubt::Unsettled(why) if why.contains("broker 2 has no vote")),
            "{error:?}"
        );
        let two_new = check(&voters(&[1, 2, 3]), 2, &[1, 3, 4, 5], &[1, 2, 3, 4, 5]);
        assert!(matches!(two_new, Err(Doubt::Unsettled(_))), "two of four: {two_new:?}");
        assert_eq!(check(&voters(&[1, 2, 3]), 3, &[1, 2, 4], &[1, 2, 4]), Ok(()));
    }

    #[test]
    fn a_group_without_a_leader_or_in_a_change_is_waited_for() {
        let leaderless = GroupStatus { leads: false, ..voters(&[1, 2, 3]) };
        let changing = GroupStatus { changing: true, ..voters(&[1, 2, 3]) };
        for unsettled in [leaderless, changing, voters(&[])] {
            let doubt = check(&unsettled, 3, &[1, 2], &[1, 2, 3]);
            assert!(matches!(doubt, Err(Doubt::Unsettled(_))), "{doubt:?}");
        }
    }
}
