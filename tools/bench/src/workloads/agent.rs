//! Measures the cost of an agent, a program that measures the host once a second.
//!
//! The agents run at the same time and are not restarted between the rounds of the benchmark, as in real use. Each
//! round counts the resources that an agent has used since the previous round. All agents are therefore measured over
//! the same minutes, and the bench does not wait for each of them separately.
//!
//! With containers, the agents run one after another instead. Part of their work is done by the container engine, whose
//! CPU time could not be attributed otherwise.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use super::{Measurement, Unit, measure, megabytes, to_f64};
use crate::agents::{MonitoringAgent, RunningAgent};
use crate::clock::{now_ns, seconds_since};
use crate::containers::{IdleContainers, engine_cpu};
use crate::usage::{CpuTime, MemoryUsage, exited_children_cpu_seconds, proportional_bytes};

/// How long a monitoring agent runs before its cost is measured.
const WARM_UP: Duration = Duration::from_secs(5);

/// The warm-up with containers. It is longer, because an agent has to discover them first.
const CONTAINERS_WARM_UP: Duration = Duration::from_secs(15);

/// The number of containers that an agent measures.
const CONTAINERS: usize = 50;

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

/// Measures a monitoring agent on a host with idle containers, and the CPU time that it causes in the engine.
///
/// # Errors
/// When the containers or the agent do not start, or the agent has produced no output.
pub fn cost_with_containers(ctx: &mut AgentContext<'_>) -> Result<Vec<Measurement>> {
    let _containers = IdleContainers::start(CONTAINERS)?;
    sleep(CONTAINERS_WARM_UP);
    let idle = measure_cpu(ctx.seconds, Vec::new);

    let mut running = ctx.agent.start()?;
    sleep(CONTAINERS_WARM_UP);
    let busy = measure_cpu(ctx.seconds, || running.pids());
    running.check()?;

    let pids = running.pids();
    Ok(vec![
        measure("CPU", busy.agent, Unit::Percent),
        measure(
            "additional CPU of the engine",
            busy.engine - idle.engine,
            Unit::Percent,
        ),
        megabytes("memory, PSS", proportional_bytes(&pids)),
        megabytes("memory, RSS", MemoryUsage::from_pids(&pids).resident),
        measure("running", to_f64(pids.len() as u64), Unit::Processes),
    ])
}

/// CPU usage in percent of one CPU.
struct CpuPercent {
    agent: f64,
    engine: f64,
}

/// Measures the CPU usage of the container engine and of an agent's processes for `seconds`.
fn measure_cpu(seconds: f64, agent_pids: impl Fn() -> Vec<u32>) -> CpuPercent {
    let begin_ns = now_ns();
    let pids = agent_pids();
    let agent_before = CpuTime::from_pids(&pids);
    // netdata does part of its work in short-lived processes.
    let children_before = exited_children_cpu_seconds(&pids);
    let engine_before = engine_cpu();
    sleep(Duration::from_secs_f64(seconds));

    let pids = agent_pids();
    let agent_seconds = CpuTime::from_pids(&pids).seconds_since(&agent_before);
    let children_seconds = exited_children_cpu_seconds(&pids) - children_before;
    let engine_seconds = engine_cpu().seconds_since(&engine_before);
    let elapsed = seconds_since(begin_ns);
    CpuPercent {
        agent: (agent_seconds + children_seconds) / elapsed * 100.0,
        engine: engine_seconds / elapsed * 100.0,
    }
}
