//! Decides which of several servers is active.
//!
//! The newest record of `jobs/server` is the lease. It names the active server, which renews it. Another server takes
//! over when the lease was not renewed within its `valid_ms`. Two servers may be active briefly, and the one that
//! wrote first then steps down. That only wastes work: commits, not the lease, keep a job from being published twice.

use std::time::Duration;

use aklight_client::job_journal::JobJournal;
use aklight_protocol::jobs::{JobsServerLease, Position, SERVER, WORKER_IDENTITY};
use anyhow::Result;
use tokio::time::{Instant, sleep};

use super::ServerActivity;

/// How often a waiting server reads the lease, and how often the active server checks whether it has work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time between two renewals of the lease while jobs run. An idle server renews less often, because
/// each renewal writes to the brokers' disks.
const BUSY_RENEW_INTERVAL: Duration = Duration::from_millis(400);
const IDLE_RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// A lease lasts for the time between two renewals plus this margin.
const LEASE_MARGIN: Duration = Duration::from_millis(1_000);

/// How often the workers' certificate is stored again. Retention may delete it, and a former server may replace it.
const IDENTITY_INTERVAL: Duration = Duration::from_secs(10);

/// Acquires, renews and releases the lease for one server. The lease says which jobs server is active.
pub struct LeaseManager {
    pub journal: JobJournal,
    pub name: String,
    /// Identifies the server's process.
    pub instance: String,
    /// The activity that the server reports in the lease.
    pub activity: ServerActivity,
}

impl LeaseManager {
    /// Waits until the lease is free, and takes it. Returns the position of the new record, and the previous
    /// lease. `is_new` means that this process has never held the lease. If the holder has the same name,
    /// such a process takes the lease at once, because it is probably that server after a restart.
    pub async fn acquire(&self, is_new: bool) -> Result<(Position, Option<JobsServerLease>)> {
        let mut last_offset = None;
        let mut unchanged_since = Instant::now();
        let previous = loop {
            let requested_at = Instant::now();
            let Some((offset, lease)) = self.journal.latest::<JobsServerLease>(SERVER).await?.pop()
            else {
                break None;
            };

            // The wait restarts after a renewal. It also restarts after a slow response, because slow brokers delay the
            // active server's renewals too.
            if last_offset != Some(offset) || requested_at.elapsed() > LEASE_MARGIN / 2 {
                last_offset = Some(offset);
                unchanged_since = Instant::now();
            }

            let is_own = lease.instance == self.instance || (is_new && lease.server == self.name);
            let is_expired = unchanged_since.elapsed() >= Duration::from_millis(lease.valid_ms);
            if is_own || is_expired || !lease.is_live(self.journal.pool.time_ms().await?) {
                break Some(lease);
            }
            sleep(POLL_INTERVAL).await;
        };

        let position = self.write(IDLE_RENEW_INTERVAL + LEASE_MARGIN).await?;
        Ok((position, previous))
    }

    /// Renews the lease until another server has taken it. Returns that server's name.
    pub async fn renew_until_lost(&self) -> Result<String> {
        loop {
            let renewed_at = Instant::now();
            let interval = || {
                if self.activity.is_busy() {
                    BUSY_RENEW_INTERVAL
                } else {
                    IDLE_RENEW_INTERVAL
                }
            };
            if let Some(successor) = self.successor().await? {
                return Ok(successor);
            }

            let renew_within = interval();
            self.write(renew_within + LEASE_MARGIN).await?;
            while renewed_at.elapsed() < interval().min(renew_within) {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Keeps the certificate for workers in the log. Returns only after an error.
    pub async fn publish_identity(&self) -> Result<!> {
        let Some(scheduler) = &self.activity.scheduler else {
            return std::future::pending().await;
        };
        loop {
            self.journal
                .write(WORKER_IDENTITY, &scheduler.identity)
                .await?;
            sleep(IDENTITY_INTERVAL).await;
        }
    }

    /// Releases the lease, so that another server takes over at once.
    pub async fn release(&self) -> Result<()> {
        if self.successor().await?.is_none() {
            self.write(Duration::ZERO).await?;
        }
        Ok(())
    }

    async fn successor(&self) -> Result<Option<String>> {
        let newest = self.journal.latest::<JobsServerLease>(SERVER).await?.pop();
        Ok(newest
            .filter(|(_, lease)| lease.instance != self.instance)
            .map(|(_, lease)| lease.server))
    }

    async fn write(&self, ttl: Duration) -> Result<Position> {
        let scheduler = self.activity.scheduler.as_deref();
        let lease = JobsServerLease {
            ts: self.journal.pool.time_ms().await?,
            valid_ms: ttl.as_millis() as u64,
            server: self.name.clone(),
            instance: self.instance.clone(),
            scheduler: scheduler.map(|scheduler| scheduler.identity.scheduler.clone()),
            queries: self.activity.running_queries(),
            workers: match scheduler {
                Some(scheduler) => scheduler.workers().await,
                None => Vec::new(),
            },
        };
        Ok(self.journal.write(SERVER, &lease).await?)
    }
}
