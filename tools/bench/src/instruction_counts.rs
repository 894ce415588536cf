//! Counts the instructions and allocations that a record costs, in the broker and in its client.
//!
//! Each workload runs twice, the second time with twice as many records. The difference is the
//! cost of the additional records, without the cost of starting and ending. The client is this program's
//! own `load` command. In each run, either the broker or the client runs under valgrind, but not both.
//!
//! Only the instructions and allocations of the two programs are counted. Most of the remaining cost is in
//! the kernel, which reads, writes and wakes up threads for each record.

use std::env::current_exe;
use std::fmt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde::Serialize;

use crate::server::ServerGroup;
use crate::systems::Durability;
use crate::systems::aklight::Aklight;
use crate::valgrind::{ValgrindTool, ensure_success};
use crate::workloads::to_f64;

/// The maximum number of instructions that a record may cost the broker and the client together.
pub const INSTRUCTIONS_MAX: f64 = 1_500.0;

/// The limit on the mean number of memory allocations per record, for the broker and the client together.
pub const ALLOCATIONS_MAX: f64 = 0.01;

/// A workload whose instructions and allocations are counted under valgrind.
struct CountedWorkload {
    /// The short name of this work. It is used in the names of valgrind's output files.
    key: &'static str,
    title: &'static str,
    /// The flags of the `load` command that select this work.
    flags: &'static [&'static str],
    /// Whether this workload measures the cost of reading records instead of the cost of sending them. If so, the
    /// records are sent only once, and are read repeatedly.
    is_reading: bool,
}

const WORKLOADS: [CountedWorkload; 4] = [
    CountedWorkload {
        key: "own",
        title: "send, one ACK per record",
        flags: &["--per-record"],
        is_reading: false,
    },
    CountedWorkload {
        key: "cumulative",
        title: "send, one ACKS for many records",
        flags: &["--cumulative"],
        is_reading: false,
    },
    CountedWorkload {
        key: "push",
        title: "send, one ACKS for many records, and push to a subscriber",
        flags: &["--cumulative", "--follow"],
        is_reading: false,
    },
    CountedWorkload {
        key: "read",
        title: "read back",
        flags: &["--cumulative"],
        is_reading: true,
    },
];

/// The cost of one record, either in the broker or in the client.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct ResourceCost {
    pub instructions: f64,
    pub allocations: f64,
}

/// What one record costs the broker and the client in one workload, such as sending or reading back.
#[derive(Debug, Clone, Serialize)]
pub struct WorkloadCost {
    pub title: &'static str,
    pub server: ResourceCost,
    /// The cost on the side of the client, which is the bench.
    pub client: ResourceCost,
}

impl fmt::Display for WorkloadCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            title,
            server,
            client,
        } = self;
        write!(
            f,
            "  {title}: {:.0} + {:.0} instructions, {:.4} + {:.4} allocations",
            server.instructions, client.instructions, server.allocations, client.allocations
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MeasuredSide {
    Server,
    Client,
}

/// Runs each workload with `records` records under valgrind, and passes its cost to `on_cost` as soon as it is known.
/// The output of valgrind stays in `dir`.
///
/// # Errors
/// When the broker or the client fails, or valgrind is not on this host.
pub fn measure(
    aklight: &Path,
    records: u64,
    dir: &Path,
    on_cost: &mut dyn FnMut(&WorkloadCost),
) -> Result<Vec<WorkloadCost>> {
    std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    // The path must be absolute, because the broker runs in a directory of its own.
    let runner = CountRunner {
        aklight,
        records,
        dir: &dir.canonicalize()?,
    };

    let mut costs = Vec::new();
    for workload in &WORKLOADS {
        let server = runner.cost_per_record(workload, MeasuredSide::Server)?;
        let client = runner.cost_per_record(workload, MeasuredSide::Client)?;
        let cost = WorkloadCost {
            title: workload.title,
            server,
            client,
        };
        on_cost(&cost);
        costs.push(cost);
    }
    Ok(costs)
}

struct CountRunner<'a> {
    aklight: &'a Path,
    records: u64,
    dir: &'a Path,
}

impl CountRunner<'_> {
    fn cost_per_record(
        &self,
        workload: &CountedWorkload,
        side: MeasuredSide,
    ) -> Result<ResourceCost> {
        let per_record = |tool| -> Result<f64> {
            let once = self.total(workload, side, tool, 1)?;
            let twice = self.total(workload, side, tool, 2)?;
            // `once` and `twice` are the counts for doing the work once and twice. If the work costs nothing per
            // record, noise can make `once` the higher one, so the subtraction saturates.
            Ok(to_f64(twice.saturating_sub(once)) / to_f64(self.records))
        };
        let instructions = per_record(ValgrindTool::Instructions)?;
        let allocations = per_record(ValgrindTool::Allocations)?;
        Ok(ResourceCost {
            instructions,
            allocations,
        })
    }

    /// Returns how many instructions or allocations the broker or the client needs to do the work `times` times.
    fn total(
        &self,
        workload: &CountedWorkload,
        side: MeasuredSide,
        tool: ValgrindTool,
        times: u64,
    ) -> Result<u64> {
        let name = format!("{}-{side:?}-{tool:?}-{times}.log", workload.key).to_lowercase();
        let log = self.dir.join(name);
        let valgrind = (side == MeasuredSide::Server).then(|| (tool, log.clone()));
        let server = Aklight {
            valgrind,
            ..Aklight::new(self.aklight)
        };
        let mut servers = ServerGroup::start(&server, Durability::Cached, false, 1)?;
        let mut client = Command::new(current_exe().context("looking for this program")?);
        client
            .args(["load", "--broker", &servers.address(0).to_string()])
            .args(workload.flags);

        let (sends, reads) = if workload.is_reading {
            (1, times)
        } else {
            (times, 0)
        };
        client.args(["--records", &(sends * self.records).to_string()]);
        client.args(["--read", &reads.to_string()]);
        if side == MeasuredSide::Client {
            client = tool.wrap(&client, &log)?;
        }

        let status = client
            .stdout(Stdio::null())
            .status()
            .context("starting the client")?;
        ensure_success("the client", status, &log)?;
        ensure_success("the broker", servers.stop(0)?, &log)?;
        tool.total(&log)
    }
}
