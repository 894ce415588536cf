//! `aklight-bench`: puts the same load on AKLight and on similar systems, and compares the results. It can also put
//! load on a running broker.
//!
//! In each round, all systems do the same work one after the other. Results are compared as ratios within a round
//! (`plan`, `stats`), because the speed of a shared host drifts by 15 % from minute to minute.
//!
//! The module `systems` has a small driver for each system. `sender` is the load generator, and `server` runs the
//! processes that are measured. `workloads` has the measurements, each of which is a row of the report. `report` writes
//! the report. Instructions and allocations are counted by `scripts/instructions.py`.
#![expect(
    clippy::disallowed_methods,
    reason = "measures real processes in real time"
)]

mod agents;
mod clock;
mod connection;
mod containers;
mod http;
mod order_checker;
mod plan;
mod port_reservation;
mod programs;
mod queue_consumer;
mod receiver;
mod record_generator;
mod report;
mod rows;
mod sender;
mod server;
mod sizes;
mod stats;
mod sync_latency;
mod systems;
mod tail_latency;
#[cfg(test)]
mod tests;
mod usage;
mod workloads;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};

use crate::agents::MonitoringAgent;
use crate::plan::{SystemSet, run_row};
use crate::receiver::RecordReceiver;
use crate::record_generator::RecordGenerator;
use crate::rows::{QUEUE_ROWS, ROWS, ReportRow};
use crate::sender::{RecordSender, send_pipelined};
use crate::sizes::WorkloadSizes;
use crate::systems::aklight::{AckMode, AklightFetcher, AklightPublisher, AklightSubscriber};
use crate::systems::{ConsumeCodec, Durability, LoadShard, SystemDriver};
use crate::tail_latency::TailConfig;
use crate::workloads::pubsub::PubSubClients;
use crate::workloads::to_f64;

/// Compare AKLight with similar systems on this host, or put load on a running broker
#[derive(Parser)]
#[command(version, about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Send records to a running broker, for example to profile it
    Load(LoadArgs),
    /// Measure AKLight and similar systems in five minutes
    Quick(RunArgs),
    /// Measure AKLight and similar systems with large sizes, and how costs scale; takes a night
    Full(RunArgs),
    /// Measure work queues (compared with similar systems), server-sent events and SQS, in three minutes
    Queue(QueueArgs),
    /// Measure latency for minutes at half of AKLight's highest rate, while retention deletes segments and a subscriber
    /// pauses
    Tail(TailArgs),
}

#[derive(Args)]
struct RunArgs {
    /// Measure only this row of the report; may be repeated
    #[arg(long, value_name = "ROW")]
    only: Vec<String>,

    /// Measure only systems whose names begin with one of these, for example aklight,redis
    #[arg(long, value_delimiter = ',')]
    systems: Vec<String>,

    /// Require authentication: AKLight's clients log in with keys, and its brokers use TLS between each other
    #[arg(long)]
    require_auth: bool,

    /// Number of rounds of each row
    #[arg(long)]
    rounds: Option<u32>,

    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out: PathBuf,

    /// The aklight program to measure [default: the one of this repository, built like the packages]
    #[arg(long, env = "AKLIGHT_BIN", value_name = "PATH")]
    aklight: Option<PathBuf>,
}

#[derive(Args)]
struct QueueArgs {
    /// Use the sizes and rounds of the full run
    #[arg(long)]
    full: bool,

    #[command(flatten)]
    run: RunArgs,
}

#[derive(Args)]
struct TailArgs {
    /// Length of the run in minutes
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,

    /// Number of records per second [default: half of the highest rate, which is measured first]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,

    /// Acknowledge records when they are in the page cache, without waiting for a sync
    #[arg(long)]
    cached: bool,

    /// Size of the records that each partition keeps, in MiB; if more records arrive while the subscriber pauses, it
    /// misses some and the run fails [default: one and a half times what arrives during the pause]
    #[arg(long)]
    retention_mib: Option<u64>,

    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out: PathBuf,

    /// The aklight program to measure [default: the one of this repository, built like the packages]
    #[arg(long, env = "AKLIGHT_BIN", value_name = "PATH")]
    aklight: Option<PathBuf>,
}

#[derive(Args)]
struct LoadArgs {
    /// Address of the broker
    #[arg(long, value_name = "HOST:PORT")]
    broker: SocketAddr,

    /// Number of records to send
    #[arg(long, default_value_t = 2_000_000)]
    records: u64,

    /// Maximum number of unacknowledged records on each connection
    #[arg(long, default_value_t = 4_096)]
    window: u64,

    /// Request an ACK line for each record, and check each line (the default)
    #[arg(long, conflicts_with = "cumulative")]
    per_record: bool,

    /// Request one ACKS line for many records
    #[arg(long)]
    cumulative: bool,

    /// Number of topics, which are used round-robin
    #[arg(long, default_value_t = 1_000)]
    topics: usize,

    /// Size of a payload in bytes
    #[arg(long, default_value_t = 100)]
    size: usize,

    /// Number of connections that share the records
    #[arg(long, default_value_t = 1)]
    connections: u64,

    /// Also connect a subscriber that receives each record; possible with one sending connection only
    #[arg(long, conflicts_with = "connections")]
    follow: bool,

    /// Then read all records this many times; the broker must have been empty before
    #[arg(long, default_value_t = 0, value_name = "TIMES")]
    read: u64,
}

fn main() -> Result<()> {
    match Cli::parse().command {
        Command::Load(args) => run_load(&args),
        Command::Quick(args) => run(ROWS, &WorkloadSizes::QUICK, &args),
        Command::Full(args) => run(ROWS, &WorkloadSizes::FULL, &args),
        Command::Queue(args) => {
            ensure!(
                !args.run.require_auth,
                "the bench has no key for queues: leave out --require-auth"
            );
            let sizes = if args.full {
                &WorkloadSizes::FULL
            } else {
                &WorkloadSizes::QUICK
            };
            run(QUEUE_ROWS, sizes, &args.run)
        }
        Command::Tail(args) => run_tail(&args),
    }
}

fn run_tail(args: &TailArgs) -> Result<()> {
    let program = programs::aklight(args.aklight.as_deref())?;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the length of a run is small; NaN and negative numbers become 0"
    )]
    let seconds = (args.minutes * 60.0) as u64;
    ensure!(
        seconds >= 10,
        "the run must last at least ten seconds: --minutes 0.2"
    );

    let config = TailConfig {
        seconds,
        rate: args.rate,
        durability: if args.cached {
            Durability::Cached
        } else {
            Durability::Synced
        },
        retention_bytes: args.retention_mib.map(|mib| mib << 20),
        topics: WorkloadSizes::QUICK.topics,
        payload_bytes: WorkloadSizes::QUICK.payload_bytes,
        window: WorkloadSizes::QUICK.window,
    };

    let sync = sync_latency::measure()?;
    let tail = tail_latency::run(&program, config)?;
    report::write_tail(&args.out, &tail, sync)?;
    eprintln!("{}", args.out.join("tail.md").display());
    Ok(())
}

fn run_load(args: &LoadArgs) -> Result<()> {
    let load = Arc::new(RecordGenerator::new(args.topics, args.size)?);
    let acks = if args.cumulative {
        AckMode::Cumulative
    } else {
        AckMode::PerRecord
    };
    let senders = (0..args.connections).map(|first| {
        let shard = LoadShard {
            first,
            step: args.connections,
        };
        let publisher = AklightPublisher::new(&load, shard, acks);
        RecordSender::connect(args.broker, Box::new(publisher))
    });
    let mut senders = senders.collect::<Result<Vec<_>>>()?;
    let reader = |codec: Box<dyn ConsumeCodec>| RecordReceiver::connect(args.broker, codec);
    if args.follow {
        let subscriber = reader(Box::<AklightSubscriber>::default())?;
        let sender = senders.pop().context("there is one connection")?;
        PubSubClients::new(sender, vec![subscriber], args.window)?
            .run(args.records, f64::INFINITY)?;
        println!("the subscriber received each of {} records", args.records);
    } else {
        let sent = send_pipelined(&mut senders, args.records, args.window, f64::INFINITY)?;
        let records = to_f64(sent.records);
        println!(
            "{:.0} records/s ({} in {:.3} s), client {:.3} µs of CPU per record",
            records / sent.seconds,
            sent.records,
            sent.seconds,
            sent.client_cpu_seconds * 1e6 / records,
        );
    }

    for _ in 0..args.read {
        reader(Box::new(AklightFetcher::new(b"metrics/#".to_vec())))?.read_until(args.records)?;
    }
    Ok(())
}

/// Returns the rows whose keys are in `only`. If it is empty, returns all rows of a run with these sizes.
fn select_rows(
    rows: &'static [ReportRow],
    sizes: &WorkloadSizes,
    only: &[String],
) -> Result<Vec<&'static ReportRow>> {
    let keys: Vec<_> = rows.iter().map(|row| row.key).collect();
    if let Some(unknown) = only.iter().find(|key| !keys.contains(&key.as_str())) {
        bail!(
            "there is no row {unknown}; the rows are {}",
            keys.join(", ")
        );
    }

    let is_selected = |row: &&ReportRow| match only {
        [] => sizes.is_full || !row.is_full_only,
        _ => only.iter().any(|key| key == row.key),
    };
    Ok(rows.iter().filter(is_selected).collect())
}

fn run(rows: &'static [ReportRow], sizes: &WorkloadSizes, args: &RunArgs) -> Result<()> {
    let program = programs::aklight(args.aklight.as_deref())?;
    let all_drivers = systems::all(&program, args.require_auth);
    let agents = agents::all(&program);
    let rows = select_rows(rows, sizes, &args.only)?;
    let is_selected = |name: &str| {
        let has_row = rows.iter().any(|row| row.systems.contains(&name));
        let has_prefix = args.systems.iter().any(|prefix| name.starts_with(prefix));
        has_row && (args.systems.is_empty() || has_prefix)
    };
    let drivers: Vec<&dyn SystemDriver> = all_drivers
        .iter()
        .map(AsRef::as_ref)
        .filter(|driver| is_selected(driver.name()))
        .collect();
    let agents: Vec<&MonitoringAgent> = agents
        .iter()
        .filter(|agent| is_selected(agent.name()))
        .collect();
    let systems = SystemSet { drivers, agents };

    let sync = sync_latency::measure()?;
    let mut outcomes = Vec::new();
    for row in rows {
        eprintln!("{}", row.title);
        run_row(
            row,
            &systems,
            sizes,
            args.rounds.unwrap_or(sizes.rounds),
            &mut |outcome| {
                eprintln!("  {outcome}");
                outcomes.push(outcome);
            },
        )?;
        // The report is written after every row, so that an interrupted run keeps its results.
        report::write(&args.out, &systems, sizes, sync, &outcomes)?;
    }

    eprintln!("{}", args.out.join("report.md").display());
    Ok(())
}
