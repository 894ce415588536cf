//! Measures the cost of an agent, a program that measures the host once a second.
//!
//! The agents run at the same time and are not restarted between the rounds of the benchmark, as in real use. Each
//! round counts the resources that an agent has used since the previous round. All agents are therefore measured over
//! the same minutes, and the bench does not wait for each of them separately.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use super::{Measurement, Unit, measure, megabytes};
use crate::agents::{MonitoringAgent, RunningAgent};
use crate::clock::{now_ns, seconds_since};
use crate::usage::{CpuTime, MemoryUsage, proportional_bytes};

/// How long a monitoring agent runs before its cost is measured.
const WARM_UP: Duration = Duration::from_secs(5);

/// The state of a monitoring agent, kept from one round of the bench to the next.
pub struct AgentContext<'a> {
    agent: &'a MonitoringAgent,
    seconds: f64,
    running: Option<RunningAgent<'a>>,
    last: CpuSample,
}

/// One reading of the total CPU time that a monitoring agent has used.
struct CpuSample {
    at_ns: u64,
    cpu: CpuTime,
}

impl<'a> AgentContext<'a> {
    /// Creates the state of a monitoring agent whose cost is measured for `seconds` in each round.
    pub fn new(agent: &'a MonitoringAgent, seconds: f64) -> Self {
        Self {
            agent,
            seconds,
            running: None,
            last: CpuSample {
                at_ns: 0,
                cpu: CpuTime::default(),
            },
        }
    }
}

/// Measures the CPU time and memory of all processes of a monitoring agent.
///
/// # Errors
/// When the agent does not run, or has produced no output.
pub fn cost(ctx: &mut AgentContext<'_>) -> Result<Vec<Measurement>> {
    if ctx.running.is_none() {
        let started = ctx.agent.start()?;
        sleep(WARM_UP);
        ctx.last = CpuSample {
            at_ns: now_ns(),
            cpu: CpuTime::from_pids(&started.pids()),
        };
        ctx.running = Some(started);
    }

    let Some(running) = ctx.running.as_mut() else {
        return Ok(Vec::new());
    };
    let remaining = ctx.seconds - seconds_since(ctx.last.at_ns);
    sleep(Duration::from_secs_f64(remaining.max(0.0)));

    let pids = running.pids();
    let cpu = CpuTime::from_pids(&pids);
    let seconds = seconds_since(ctx.last.at_ns);
    let percent = cpu.seconds_since(&ctx.last.cpu) / seconds * 100.0;
    ctx.last = CpuSample {
        at_ns: now_ns(),
        cpu,
    };
    running.check()?;
    Ok(vec![
        measure("CPU", percent, Unit::Percent),
        megabytes("memory, PSS", proportional_bytes(&pids)),
        megabytes("memory, RSS", MemoryUsage::from_pids(&pids).resident),
    ])
}
