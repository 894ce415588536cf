//! Runs the measurements. Each measurement is a row of the report. This module decides which system does
//! which work, how much work it does, and how often.
//!
//! The systems are interleaved: every system does the work of a row once before any system does it again.
//! Changes in the speed of the host therefore affect all systems alike.

use std::fmt;
use std::sync::Arc;

use anyhow::Result;
use serde::Serialize;

use crate::agents::MonitoringAgent;
use crate::clock::{now_ns, seconds_since};
use crate::record_generator::RecordGenerator;
use crate::rows::{ReportRow, Workload};
use crate::sizes::WorkloadSizes;
use crate::systems::SystemDriver;
use crate::workloads::agent::AgentContext;
use crate::workloads::{Measurement, WorkloadContext};

/// The result of one system in one round of a measurement (a row of the report).
#[derive(Debug, Clone, Serialize)]
pub struct RoundResult {
    /// The key of the measurement, which is a row of the report.
    pub row: &'static str,
    pub system: &'static str,
    /// The number of the round, from 0.
    pub round: u32,
    /// How long the round took, including the time to start the server and fill it.
    pub seconds: f64,
    /// The measured figures; empty if the round failed.
    pub measurements: Vec<Measurement>,
    pub error: Option<String>,
}

impl fmt::Display for RoundResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "round {} {} ({:.1} s):",
            self.round + 1,
            self.system,
            self.seconds
        )?;
        for Measurement { name, value, unit } in &self.measurements {
            let digits = if *value < 100.0 { 2 } else { 0 };
            write!(f, " {name} {value:.digits$} {},", unit.symbol())?;
        }

        match &self.error {
            Some(error) => write!(f, " failed: {error}"),
            None => Ok(()),
        }
    }
}

pub struct SystemSet<'a> {
    /// The server configurations, such as Redis with one stream for all topics.
    pub drivers: Vec<&'a dyn SystemDriver>,
    /// The agents: programs that measure the host they run on.
    pub agents: Vec<&'a MonitoringAgent>,
}

/// A measured system, and the work that is repeated with it in each round.
struct MeasuredSystem<'a> {
    name: &'static str,
    work: Box<dyn FnMut() -> Result<Vec<Measurement>> + 'a>,
    failures: u32,
}

impl<'a> MeasuredSystem<'a> {
    fn new(name: &'static str, work: impl FnMut() -> Result<Vec<Measurement>> + 'a) -> Self {
        Self {
            name,
            work: Box::new(work),
            failures: 0,
        }
    }

    fn with_servers(
        mut ctx: WorkloadContext<'a>,
        work: fn(&mut WorkloadContext<'_>) -> Result<Vec<Measurement>>,
    ) -> Self {
        Self::new(ctx.driver.name(), move || {
            let result = work(&mut ctx);
            if result.is_err() {
                // After a failure, the running servers are dropped, so that the next round starts new ones.
                ctx.servers = None;
            }
            result
        })
    }
}

/// The number of failures after which a system is left out of the remaining rounds of a measurement. One
/// failure is tolerated, because a cluster may lose its leader in one round. The limit is low, because a
/// failed round can take half a minute.
const FAILURES_MAX: u32 = 2;

/// Runs one row of the report, round by round, and passes each result to `on_result`. A system that fails twice
/// is left out of the remaining rounds.
pub fn run_row(
    row: &'static ReportRow,
    systems: &SystemSet<'_>,
    sizes: &WorkloadSizes,
    rounds: u32,
    on_result: &mut dyn FnMut(RoundResult),
) -> Result<()> {
    let mut measured = measured_systems(row, systems, sizes)?;
    for round in 0..rounds {
        measured.retain_mut(|system| {
            let begin_ns = now_ns();
            let result = (system.work)();
            let seconds = seconds_since(begin_ns);
            let (measurements, error) = match result {
                Ok(measurements) => (measurements, None),
                Err(error) => {
                    system.failures += 1;
                    (Vec::new(), Some(format!("{error:#}")))
                }
            };
            on_result(RoundResult {
                row: row.key,
                system: system.name,
                round,
                seconds,
                measurements,
                error,
            });
            system.failures < FAILURES_MAX
        });
    }
    Ok(())
}

fn measured_systems<'a>(
    row: &'static ReportRow,
    systems: &SystemSet<'a>,
    sizes: &'a WorkloadSizes,
) -> Result<Vec<MeasuredSystem<'a>>> {
    let load = Arc::new(RecordGenerator::new(sizes.topics, sizes.payload_bytes)?);
    let is_in_row = |name: &str| row.systems.contains(&name);
    Ok(match row.workload {
        Workload::Servers(work) => {
            let drivers = systems.drivers.iter().copied();
            let drivers =
                drivers.filter(|driver| is_in_row(driver.name()) && driver.program().is_some());
            let contexts = drivers.map(|driver| WorkloadContext {
                driver,
                durability: row.durability,
                tuning: row.tuning,
                sizes,
                load: Arc::clone(&load),
                servers: None,
                stored: 0,
            });
            contexts
                .map(|ctx| MeasuredSystem::with_servers(ctx, work))
                .collect()
        }
        Workload::Agents(work) => {
            let agents = systems.agents.iter().copied();
            let agents =
                agents.filter(|agent| is_in_row(agent.name()) && agent.program().is_some());
            let to_system = |agent: &'a MonitoringAgent| {
                let mut agent_ctx = AgentContext::new(agent, sizes.agent_seconds);
                MeasuredSystem::new(agent.name(), move || work(&mut agent_ctx))
            };
            agents.map(to_system).collect()
        }
    })
}
