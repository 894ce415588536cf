//! Deletes samples when the blocks exceed their space. Whoever holds most loses samples first.
//!
//! A topic belongs to the account with the narrowest permission to write it. All brokers agree on that, also after a
//! restart. The account with the most bytes loses its days in the future, and then its oldest days. If one host, job or
//! application has most of that account's bytes, only it does. If no account has a large part, or one job or
//! application of several accounts has more, many lose the same day, so that sums over hosts stay complete. Those far
//! below their average lose nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use aklight_auth::TopicWriters;
use aklight_partition::partition::Partition;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_tsdb::{Compaction, DAY_MS, TsdbError};
use tokio_util::sync::CancellationToken;

use crate::maintenance::{SeriesTasks, rewrite_block};

/// An account loses samples alone if it holds more than this part of the space.
const ACCOUNT_DIVISOR: u64 = 10;

/// The account and the source to which the series of a topic are charged.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SampleOwner {
    /// Empty if no stored account may write the topic.
    account: String,
    source: String,
}

impl SampleOwner {
    fn of(topic: &str, writers: &mut TopicWriters) -> Self {
        let has_host_or_job = matches!(topic.split('/').nth(1), Some("docker" | "series"));
        let levels: Vec<_> = topic
            .split('/')
            .take(if has_host_or_job { 3 } else { 2 })
            .collect();
        Self {
            account: writers.narrowest(topic).unwrap_or_default().to_owned(),
            source: levels.join("/"),
        }
    }
}

/// The bytes of each owner on each day.
type BlockUsage = BTreeMap<SampleOwner, BTreeMap<i64, u64>>;

/// The owners that lose their samples of each day.
type EvictionPlan = BTreeMap<i64, BTreeSet<SampleOwner>>;

fn owner_bytes(usage: &BlockUsage, owner: &SampleOwner) -> u64 {
    usage[owner].values().sum()
}

fn total_bytes(usage: &BlockUsage, owners: &[SampleOwner]) -> u64 {
    owners.iter().map(|owner| owner_bytes(usage, owner)).sum()
}

/// Returns the owners that hold at least half of their average.
fn without_small_owners(usage: &BlockUsage, owners: &[SampleOwner]) -> Vec<SampleOwner> {
    // The average is weighted by size, so that many small owners do not lower it.
    let squares: u128 = owners
        .iter()
        .map(|owner| u128::from(owner_bytes(usage, owner)).pow(2))
        .sum();
    let average = (squares / u128::from(total_bytes(usage, owners).max(1))) as u64;
    owners
        .iter()
        .filter(|owner| owner_bytes(usage, owner) >= average / 2)
        .cloned()
        .collect()
}

/// Returns the owners that lose a day next.
fn largest_owners(usage: &BlockUsage, bytes_max: u64) -> Vec<SampleOwner> {
    let all_owners: Vec<_> = usage.keys().cloned().collect();
    let largest_account_owners = all_owners
        .chunk_by(|one, next| one.account == next.account)
        .max_by_key(|owners| total_bytes(usage, owners))
        .unwrap_or_default();
    let account_bytes = total_bytes(usage, largest_account_owners);

    let mut by_source = all_owners.clone();
    by_source.sort_by(|one, other| one.source.cmp(&other.source));
    let largest_source_owners = by_source
        .chunk_by(|one, next| one.source == next.source)
        .max_by_key(|owners| total_bytes(usage, owners))
        .unwrap_or_default();
    let source_bytes = total_bytes(usage, largest_source_owners);

    if account_bytes.max(source_bytes) <= bytes_max / ACCOUNT_DIVISOR {
        return without_small_owners(usage, &all_owners);
    }
    if source_bytes > account_bytes {
        return without_small_owners(usage, largest_source_owners);
    }

    let largest_owner = largest_account_owners
        .iter()
        .max_by_key(|owner| owner_bytes(usage, owner));
    match largest_owner {
        Some(owner) if owner_bytes(usage, owner) > account_bytes / 2 => vec![owner.clone()],
        _ => largest_account_owners.to_vec(),
    }
}

/// Chooses what to delete so that at most `bytes_max` remain. Days count from the Unix epoch.
fn plan_eviction(mut usage: BlockUsage, bytes_max: u64, today: i64) -> EvictionPlan {
    let mut plan = EvictionPlan::new();
    let mut bytes: u64 = usage.values().flat_map(BTreeMap::values).sum();
    while bytes > bytes_max {
        let owners = largest_owners(&usage, bytes_max);
        let days = owners.iter().flat_map(|owner| usage[owner].keys().copied());
        let Some(day) = days.min_by_key(|day| (Reverse(today.max(*day)), *day)) else {
            break;
        };
        for owner in owners {
            if let Some(freed) = usage.get_mut(&owner).and_then(|days| days.remove(&day)) {
                bytes -= freed;
                plan.entry(day).or_default().insert(owner);
            }
        }
    }
    plan
}

/// Returns the bytes of each topic in a block. A corrupt block has one topic without a name.
fn bytes_by_topic(block: &Compaction) -> io::Result<BTreeMap<String, u64>> {
    match block.bytes_by_topic() {
        Err(TsdbError::Corrupt(meta)) => Ok([(String::new(), meta.bytes)].into()),
        result => result.map_err(io::Error::other),
    }
}

/// Reads the index of every block.
fn read_block_usage(
    partitions: &[Arc<Partition>],
    writers: &mut TopicWriters,
) -> io::Result<BlockUsage> {
    let mut usage = BlockUsage::new();
    for partition in partitions {
        for block in partition.series().tsdb.rewrites() {
            if partition.stop.is_cancelled() {
                break;
            }
            for (topic, bytes) in bytes_by_topic(&block)? {
                let days = usage.entry(SampleOwner::of(&topic, writers)).or_default();
                *days.entry(block.first_input().day()).or_default() += bytes;
            }
        }
    }
    Ok(usage)
}

impl SeriesTasks {
    /// Deletes samples if the blocks exceed their space.
    pub(crate) async fn evict(&self, stop: &CancellationToken) -> Result<(), TsdbError> {
        let partitions = self.partitions();
        let bytes: u64 = partitions
            .iter()
            .map(|partition| partition.series().tsdb.stats().block_bytes)
            .sum();
        let exceeded_limit = || {
            self.effective_config()
                .bytes_max
                .filter(|bytes_max| bytes > *bytes_max)
        };
        if exceeded_limit().is_none() || !self.partitions.confirm_settings().await {
            return Ok(());
        }
        let Some(bytes_max) = exceeded_limit() else {
            return Ok(());
        };

        let today = partitions[0].now_ms().cast_signed().div_euclid(DAY_MS);
        let mut writers = self.authenticator.topic_writers();
        let measured = partitions.clone();
        let (plan, mut writers) = spawn_blocking_io(move || {
            let usage = read_block_usage(&measured, &mut writers)?;
            Ok((plan_eviction(usage, bytes_max, today), writers))
        })
        .await?;
        self.report_eviction(&plan, bytes_max);

        let mut result = Ok(());
        for partition in &partitions {
            let _guard = partition.series().compaction_lock.lock().await;
            for block in partition.series().tsdb.rewrites() {
                if let Some(owners) = plan.get(&block.first_input().day())
                    && !stop.is_cancelled()
                {
                    // Another block may free the space that this one lacks.
                    let removed = remove_owners(partition, block, owners, &mut writers).await;
                    result = result.and(removed);
                }
            }
        }

        // The objects of a day can be deleted once none of its blocks is left.
        let first_day = partitions
            .iter()
            .filter_map(|partition| partition.series().tsdb.days().pop_first())
            .min();
        let emptied = plan
            .range(..first_day.unwrap_or(today).min(today))
            .next_back()
            .map(|(day, _)| *day);
        let mut last_deleted_day = self.shared.last_deleted_day.lock();
        *last_deleted_day = emptied.max(*last_deleted_day);
        result
    }

    fn report_eviction(&self, plan: &EvictionPlan, bytes_max: u64) {
        let sources: BTreeSet<_> = plan.values().flatten().map(|owner| &owner.source).collect();
        let Some(first) = sources.first() else { return };
        let others = if sources.len() > 1 {
            format!(" and {} other sources", sources.len() - 1)
        } else {
            String::new()
        };
        let text = format!(
            "the series store has reached its limit of {} MiB, and deletes {} days of {first}/#{others}: raise --series-retention-size, or give the broker a larger disk",
            bytes_max >> 20,
            plan.len()
        );
        self.events.warn("series", text);
    }
}

/// Removes the series of some owners from a block.
async fn remove_owners(
    partition: &Arc<Partition>,
    block: Compaction,
    owners: &BTreeSet<SampleOwner>,
    writers: &mut TopicWriters,
) -> Result<(), TsdbError> {
    let (mut kept, mut block) =
        spawn_blocking_io(move || Ok((bytes_by_topic(&block)?, block))).await?;
    let removed = kept.extract_if(.., |topic, _| {
        owners.contains(&SampleOwner::of(topic, writers))
    });
    block.removed_topics = removed.map(|(topic, _)| topic).collect();
    if block.removed_topics.is_empty() {
        return Ok(());
    }

    let needed_bytes = if kept.is_empty() {
        0
    } else {
        kept.values().sum::<u64>().max(1)
    };
    rewrite_block(partition, block, needed_bytes).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const TODAY: i64 = 30;

    fn owner(account: &str, source: &str) -> SampleOwner {
        SampleOwner {
            account: account.to_owned(),
            source: source.to_owned(),
        }
    }

    fn month() -> BTreeMap<i64, u64> {
        (1..=TODAY).map(|day| (day, 1)).collect()
    }

    #[test]
    fn the_largest_source_loses_its_future_before_its_past() {
        for account in ["db", "shop"] {
            let flood = owner(account, "flood");
            let days = [(1, 10), (TODAY, 10), (TODAY + 1, 100)].into();
            let usage = [(owner("db", "db"), month()), (flood.clone(), days)].into();
            assert_eq!(
                plan_eviction(usage, 100, TODAY),
                [(TODAY + 1, [flood].into())].into()
            );
        }
    }

    #[test]
    fn more_sources_give_an_account_no_more_space() {
        let flood = (0..100).map(|index| (owner("shop", &index.to_string()), [(TODAY, 1)].into()));
        let plan = plan_eviction(
            flood.chain([(owner("db", "db"), month())]).collect(),
            100,
            TODAY,
        );
        assert!(plan.len() == 1 && plan[&TODAY].iter().all(|owner| owner.account == "shop"));
    }

    #[test]
    fn more_accounts_give_a_source_no_more_space() {
        let flood = (0..100).map(|index| (owner(&index.to_string(), "shop"), [(TODAY, 1)].into()));
        let plan = plan_eviction(
            flood.chain([(owner("db", "db"), month())]).collect(),
            100,
            TODAY,
        );
        assert!(plan.len() == 1 && plan[&TODAY].iter().all(|owner| owner.source == "shop"));
    }

    #[test]
    fn many_small_accounts_lose_the_same_days() {
        let hosts = (0..20).map(|index| (owner(&index.to_string(), "host"), month()));
        let plan = plan_eviction(hosts.collect(), 570, TODAY);
        assert_eq!(
            Vec::from_iter(plan.iter().map(|(day, owners)| (*day, owners.len()))),
            [(1, 20), (2, 20)]
        );
    }
}
