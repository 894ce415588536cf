//! Measures the cost of an agent, a program that measures the machine once a second.
//!
//! The agents run at the same time and are not restarted between the rounds of the benchmark, as in real use. Each
//! round counts the resources that an agent has used since the previous round. All agents are therefore measured over
//! the same minutes, and the bench does not wait for each of them in turn.

use std::thread::sleep;
use std::time::Duration;

use super::{Measure, Unit, float, measure};
use crate::agents::{Agent, Running};
use crate::clock::{now_ns, seconds_since};
use crate::usage::{Cpu, Memory, proportional_bytes};

/// How long a monitoring agent, such as collectd, runs before its cost is measured.
const WARM_UP: Duration = Duration::from_secs(5);

/// The state of a monitoring agent (a program that measures the machine), kept from one round of the bench to the next.
pub struct Post<'a> {
    agent: &'a Agent,
    seconds: f64,
    running: Option<Running<'a>>,
    last: Look,
}

/// One reading of the total processor time that a monitoring agent (such as collectd) has used.
struct Look {
    at_ns: u64,
    cpu: Cpu,
}

impl<'a> Post<'a> {
    /// Creates the state of a monitoring agent whose cost is measured for `seconds` in each round.
    pub fn new(agent: &'a Agent, seconds: f64) -> Self {
        Self { agent, seconds, running: None, last: Look { at_ns: 0, cpu: Cpu::default() } }
    }
}

/// Measures the processor time and memory of all processes of a monitoring agent.
///
/// # Errors
/// When the agent does not run, or has produced no output.
pub fn cost(post: &mut Post<'_>) -> anyhow::Result<Vec<Measure>> {
    if post.running.is_none() {
        let started = post.agent.start()?;
        sleep(WARM_UP);
        post.last = Look { at_ns: now_ns(), cpu: Cpu::of(&started.pids()) };
        post.running = Some(started);
    }
    let Some(running) = post.running.as_mut() else { return Ok(Vec::new()) };
    let left = post.seconds - seconds_since(post.last.at_ns);
    sleep(Duration::from_secs_f64(left.max(0.0)));
    let pids = running.pids();
    let (cpu, seconds) = (Cpu::of(&pids), seconds_since(post.last.at_ns));
    let percent = cpu.seconds_since(&post.last.cpu) / seconds * 100.0;
    post.last = Look { at_ns: now_ns(), cpu };
    running.check()?;
    Ok(vec![
        measure("CPU", percent, Unit::Percent),
        measure("memory, PSS", float(proportional_bytes(&pids)) / 1e6, Unit::Megabytes),
        measure("memory, RSS", float(Memory::of(&pids).now) / 1e6, Unit::Megabytes),
    ])
}
