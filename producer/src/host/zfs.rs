//! ZFS: the space that datasets share, and the part of the ARC that the kernel can reclaim.
//!
//! `statvfs` reports a dataset's own data as used, and the free space of its pool as available, or less if the dataset
//! or an ancestor has a quota. So the datasets that share a limit are measured together. Snapshots, volumes and
//! datasets that are not mounted are not visible here. They reduce the available space, so that the percentage still
//! reaches 100 when the pool is full.

use super::FsRoot;

const ARCSTATS: &str = "/proc/spl/kstat/zfs/arcstats";

/// Two datasets share a limit if their available space differs by at most this fraction of the pool's size. They are
/// measured one after the other, while programs write.
const TOLERANCE_DIVISOR: u64 = 200;

/// A mounted dataset, such as `tank/media`. The sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct ZfsDataset<'a> {
    pub name: &'a str,
    pub used: u64,
    pub available: u64,
}

/// The space that several datasets share.
#[derive(Debug, Clone, Copy)]
pub struct SharedUsage<'a> {
    /// The name of the pool, or of the dataset with the quota.
    pub limited_by: &'a str,
    /// The bytes that are used within that limit.
    pub used: u64,
}

impl<'a> ZfsDataset<'a> {
    fn is_within(&self, ancestor: &str) -> bool {
        self.name
            .strip_prefix(ancestor)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Returns the usage of the pool or quota that limits this dataset. `mounted` has each mounted dataset once.
    pub fn shared_usage(&self, mounted: &[ZfsDataset<'a>]) -> SharedUsage<'a> {
        let within = |name| {
            mounted
                .iter()
                .filter(move |dataset| dataset.is_within(name))
        };
        let used = |name| {
            within(name)
                .map(|dataset| dataset.used)
                .fold(0, u64::saturating_add)
        };
        let pool = self.name.split('/').next().unwrap_or_default();
        let pool_available = within(pool)
            .map(|dataset| dataset.available)
            .max()
            .unwrap_or_default();
        let tolerance = used(pool).saturating_add(pool_available) / TOLERANCE_DIVISOR;
        let has_same_limit = |available: u64| available.abs_diff(self.available) <= tolerance;
        if has_same_limit(pool_available) {
            return SharedUsage {
                limited_by: pool,
                used: used(pool),
            };
        }

        let ancestors = mounted
            .iter()
            .filter(|dataset| self.is_within(dataset.name) && has_same_limit(dataset.available));
        let mut limit = ancestors
            .map(|dataset| dataset.name)
            .min_by_key(|name| name.len())
            .unwrap_or(self.name);

        // A parent that is not mounted may have the quota. Siblings with equal quotas of their own can have similar
        // available space, so only exactly the same shows that.
        for (end, _) in limit.rmatch_indices('/') {
            let parent = &self.name[..end];
            let has_peer = within(parent).any(|dataset| !dataset.is_within(limit));
            let is_shared = within(parent).all(|dataset| dataset.available == self.available);
            if has_peer && is_shared {
                limit = parent;
            }
        }
        SharedUsage {
            limited_by: limit,
            used: used(limit),
        }
    }
}

/// Returns the bytes of the ARC above its minimum size, or 0 without ZFS. `MemAvailable` does not include them.
pub fn reclaimable_arc_bytes(root: &FsRoot) -> u64 {
    let text = root.read(ARCSTATS).unwrap_or_default();
    match (arc_stat(&text, "size"), arc_stat(&text, "c_min")) {
        (Some(size), Some(min)) => size.saturating_sub(min),
        _ => 0,
    }
}

/// Returns a value of `arcstats`, in which a line has a name, a type and a value.
fn arc_stat(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        if fields.next()? != name {
            return None;
        }
        fields.nth(1)?.parse::<u64>().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datasets_share_the_space_of_their_pool_or_of_a_quota() {
        let mounted = [
            ("tank", 4, 400),
            ("tank/media", 9_000, 398),
            ("tank/home", 1, 20),
            ("tank/home/ann", 599, 20),
            ("tank/home/bob", 10, 20),
            ("tank2/ROOT/debian", 50, 950),
            ("tank2/var/log", 7, 3),
        ]
        .map(|(name, used, available)| ZfsDataset {
            name,
            used,
            available,
        });

        let tank = ("tank", 9_614);
        let home = ("tank/home", 610);
        assert_eq!(
            mounted
                .map(|dataset| dataset.shared_usage(&mounted))
                .map(|shared| (shared.limited_by, shared.used)),
            [
                tank,
                tank,
                home,
                home,
                home,
                ("tank2", 57),
                ("tank2/var/log", 7)
            ]
        );
    }

    #[test]
    fn a_quota_of_a_parent_that_is_not_mounted_is_shared() {
        let mounted = [
            ("tank", 4, 90_000),
            ("tank/data/home/ann", 500, 20),
            ("tank/data/home/bob", 480, 20),
            ("tank/guests/eve", 70, 30),
            ("tank/guests/ida", 70, 30),
            ("tank/guests/joe", 71, 29),
        ]
        .map(|(name, used, available)| ZfsDataset {
            name,
            used,
            available,
        });

        let limits = mounted
            .map(|dataset| dataset.shared_usage(&mounted))
            .map(|shared| (shared.limited_by, shared.used));
        let home = ("tank/data/home", 980);
        assert_eq!(limits[1..4], [home, home, ("tank/guests/eve", 70)]);
    }
}
