//! The end of a run: the audits of all workloads, and that of a cluster which is restored from the backup.

use std::io;

use tokio::task::JoinHandle;

use super::Simulation;
use crate::client::backup::Backup;
use crate::client::{self, AuditStatus, ClientContext};
use crate::host::{SimContext, SimHost, peer};
use crate::listeners::SimListeners;
use crate::recorder::CONVERGE_US_MAX;

/// How long a healthy cluster may take to compact all records, in microseconds. The limit allows for three rounds of
/// retention, and for the 15 seconds in which a replica does not compact after it has sent a snapshot.
const COMPACTION_US_MAX: u64 = 60_000_000;

/// The first id of a restored broker. The two clusters share the network, so their ids differ.
const FIRST_RESTORED_ID: u64 = 11;

struct RunningAudit {
    task: JoinHandle<()>,
    status: AuditStatus,
}

impl Simulation {
    /// Runs the audits. On a timeout, returns what one of them waits for.
    pub(super) fn audit(&mut self, healed_us: u64) -> io::Result<Option<String>> {
        let features = self.sim.features;
        let mut deadline_us = healed_us + CONVERGE_US_MAX;
        if features.streams {
            deadline_us += COMPACTION_US_MAX;
        }

        // The restored cluster comes first, so that the other audits notice if it harms the original.
        if features.backup {
            while self.progress.backup.lock().is_none() && self.now_us() < deadline_us {
                self.tick()?;
            }
            let Some(backup) = self.progress.backup.lock().take() else {
                return Ok(Some("a complete backup".to_owned()));
            };
            let audit = self.start_restored_cluster(backup)?;
            if let Some(status) = self.wait_for_audits(&[audit], deadline_us)? {
                return Ok(Some(status));
            }
        }

        let audits = self.start_audits();
        self.wait_for_audits(&audits, deadline_us)
    }

    fn start_audits(&self) -> Vec<RunningAudit> {
        let features = self.sim.features;
        let ctx = || self.client_context("auditor");
        let ids = || self.hosts.iter().map(|host| host.id).collect();

        let mut audits = Vec::new();
        if features.streams {
            // A record whose timestamp is in the future is not compacted until that time has come.
            let expects_compaction = self.nemesis.faults.clocks == 0;
            audits.push(self.spawn_audit(|status| {
                client::streams::audit(ctx(), ids(), status, expects_compaction)
            }));
        }

        if features.transactions {
            audits
                .push(self.spawn_audit(|status| client::transactions::audit(ctx(), ids(), status)));
        }
        if features.series {
            audits.push(self.spawn_audit(|status| client::series::audit(ctx(), status)));
        }
        if features.pipeline {
            audits.push(self.spawn_audit(|status| client::pipeline::audit(ctx(), ids(), status)));
        }
        if features.plain_clients {
            audits.push(self.spawn_audit(|status| client::audit(ctx(), ids(), status)));
        }
        audits
    }

    /// Restores a cluster of one to three brokers, which shares the object store of the original, and starts its audit.
    fn start_restored_cluster(&mut self, backup: Backup) -> io::Result<RunningAudit> {
        let sim = SimContext {
            listeners: SimListeners::default(),
            ..self.sim.clone()
        };
        let ids: Vec<_> = (FIRST_RESTORED_ID..FIRST_RESTORED_ID + self.rng.between(1, 3)).collect();
        for id in &ids {
            let mut host = SimHost::new(sim.clone(), *id, ids.iter().copied().map(peer).collect());
            host.restore(&backup.parts)?;
            host.start()?;
            self.restored_hosts.push(host);
        }

        let ctx = ClientContext {
            listeners: sim.listeners,
            ..self.client_context("restore")
        };
        Ok(
            self.spawn_audit(|status| {
                client::backup::audit(ctx, ids, status, sim.features, backup)
            }),
        )
    }

    fn spawn_audit<F>(&self, audit: impl FnOnce(AuditStatus) -> F) -> RunningAudit
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let status = AuditStatus::default();
        RunningAudit {
            task: self.clients.spawn(audit(status.clone())),
            status,
        }
    }

    fn wait_for_audits(
        &mut self,
        audits: &[RunningAudit],
        deadline_us: u64,
    ) -> io::Result<Option<String>> {
        while let Some(audit) = audits.iter().find(|audit| !audit.task.is_finished()) {
            if self.now_us() >= deadline_us {
                return Ok(Some(audit.status.lock().clone()));
            }
            self.tick()?;
        }
        Ok(None)
    }
}
