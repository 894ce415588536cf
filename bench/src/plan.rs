//! Runs the measurements. Each measurement is a row of the report. This module decides which system does
//! which work, how much work it does, and how often.
//!
//! The systems take turns: every system does the work of a row once before any system does it again.
//! Changes in the speed of the machine therefore affect all systems alike.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use crate::agents::Agent;
use crate::clock::{now_ns, seconds_since};
use crate::load::Load;
use crate::peers::Way;
use crate::rows::{Row, Work};
use crate::sizes::Sizes;
use crate::work::agent::Post;
use crate::work::{Measure, Stage};

/// The result of one system in one round of a measurement (a row of the report).
#[derive(Debug, Clone, Serialize)]
pub struct Outcome {
    /// The key of the measurement, which is a row of the report.
    pub row: &'static str,
    /// The system's name.
    pub system: &'static str,
    /// The number of the round, from 0.
    pub round: u32,
    /// How long the round took, including the time to start the server and fill it.
    pub seconds: f64,
    /// The measured figures; empty if the round failed.
    pub measures: Vec<Measure>,
    /// The error, if the round failed.
    pub error: Option<String>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {} {} ({:.1} s):", self.round + 1, self.system, self.seconds)?;
        for Measure { name, value, unit } in &self.measures {
            let digits = if *value < 100.0 { 2 } else { 0 };
            write!(f, " {name} {value:.digits$} {},", unit.sign())?;
        }
        match &self.error {
            Some(error) => write!(f, " failed: {error}"),
            None => Ok(()),
        }
    }
}

/// The systems that are measured.
pub struct Systems<'a> {
    /// The server configurations, such as Redis with one stream for all topics.
    pub ways: Vec<&'a dyn Way>,
    /// The agents: programs that measure the machine they run on.
    pub agents: Vec<&'a Agent>,
}

/// A measured system, and the work that is repeated with it in each round.
struct Entrant<'a> {
    name: &'static str,
    work: Box<dyn FnMut() -> anyhow::Result<Vec<Measure>> + 'a>,
    failures: u32,
}

impl<'a> Entrant<'a> {
    fn new(name: &'static str, work: impl FnMut() -> anyhow::Result<Vec<Measure>> + 'a) -> Self {
        Self { name, work: Box::new(work), failures: 0 }
    }
}

/// The number of failures after which a system is left out of the remaining rounds of a measurement. One
/// failure is tolerated, because a cluster may lose its leader in one round. The limit is low, because a
/// failed round can take half a minute.
const FAILURES_MAX: u32 = 2;

/// Does the work of one row of the report, round by round, and passes each outcome to `tell`. A system that fails twice
/// is left out of the remaining rounds.
///
/// # Errors
/// When the topics and payloads cannot be created.
pub fn run_row(
    row: &'static Row,
    systems: &Systems<'_>,
    sizes: &Sizes,
    rounds: u32,
    tell: &mut dyn FnMut(Outcome),
) -> anyhow::Result<()> {
    let mut entrants = entrants(row, systems, sizes)?;
    for round in 0..rounds {
        entrants.retain_mut(|entrant| {
            let begin_ns = now_ns();
            let done = (entrant.work)();
            let seconds = seconds_since(begin_ns);
            entrant.failures += u32::from(done.is_err());
            let error = done.as_ref().err().map(|error| format!("{error:#}"));
            let measures = done.unwrap_or_default();
            let system = entrant.name;
            tell(Outcome { row: row.key, system, round, seconds, measures, error });
            entrant.failures < FAILURES_MAX
        });
    }
    Ok(())
}

fn entrants<'a>(
    row: &'static Row,
    systems: &Systems<'a>,
    sizes: &'a Sizes,
) -> anyhow::Result<Vec<Entrant<'a>>> {
    let load = Arc::new(Load::new(sizes.topics, sizes.payload_bytes)?);
    let is_in = |name: &str| row.systems.contains(&name);
    Ok(match row.work {
        Work::Servers(work) => {
            let ways = systems.ways.iter().copied();
            let ways = ways.filter(|way| is_in(way.name()) && way.program().is_some());
            let entrant = |way: &'a dyn Way| {
                let load = Arc::clone(&load);
                let (safety, is_prompt) = (row.safety, row.is_prompt);
                let mut stage =
                    Stage { way, safety, is_prompt, sizes, load, fleet: None, stored: 0 };
                Entrant::new(way.name(), move || {
                    let done = work(&mut stage);
                    if done.is_err() {
                        // After a failure, the running servers (`fleet`) are dropped, so that the next round starts new
                        // ones.
                        stage.fleet = None;
                    }
                    done
                })
            };
            ways.map(entrant).collect()
        }
        Work::Agents(work) => {
            let agents = systems.agents.iter().copied();
            let agents = agents.filter(|agent| is_in(agent.name()) && agent.program().is_some());
            let entrant = |agent: &'a Agent| {
                let mut post = Post::new(agent, sizes.agent_seconds);
                Entrant::new(agent.name(), move || work(&mut post))
            };
            agents.map(entrant).collect()
        }
    })
}
