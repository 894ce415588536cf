//! Measures the resources of a server when it is idle and after a load, and its recovery time after `kill -9`.

use anyhow::Result;

use super::{Measurement, PEAK_MEMORY, Unit, WorkloadContext, measure, megabytes, to_f64};
use crate::clock::{now_ns, seconds_since};
use crate::sender::send_pipelined;
use crate::systems::ReadSelection;

/// Measures a server's startup time, memory, disk usage and recovery time.
pub fn run(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let mut servers = ctx.start(1)?;
    let idle = servers.memory();
    let mut sender = [ctx.sender(&servers)?];
    let empty_bytes = servers.disk_bytes();
    let records = ctx.sizes.stored_records;
    send_pipelined(&mut sender, records, ctx.sizes.window, f64::INFINITY)?;
    drop(sender);

    let loaded = servers.memory();
    let mut measurements = vec![
        measure("start", servers.startup_seconds * 1e3, Unit::Millis),
        megabytes("memory idle", idle.resident),
        megabytes("memory after", loaded.resident),
        megabytes(PEAK_MEMORY, loaded.peak),
    ];
    if ctx.driver.is_persistent() {
        let bytes = servers.disk_bytes().saturating_sub(empty_bytes);
        measurements.push(measure(
            "disk per record",
            to_f64(bytes) / to_f64(records),
            Unit::Bytes,
        ));
        servers.kill(0)?;

        let begin_ns = now_ns();
        servers.restart(0)?;
        ctx.receiver(&servers, ReadSelection::Topic(0))?
            .read_until(1)?;
        measurements.push(measure(
            "recovery time",
            seconds_since(begin_ns) * 1e3,
            Unit::Millis,
        ));
    }
    Ok(measurements)
}
