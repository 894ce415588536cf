//! `aklight queue`: sends and receives the messages of queues, and manages queues.
//!
//! Messages travel over the line protocol ([`send`], [`receive`]). Queues are managed over HTTP. The broker checks all
//! limits and rights, so nothing here repeats them.

mod receive;
mod send;

use std::process::ExitCode;

use aklight_common::queue::{Counts, QueueName, QueueView};
use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::connect::block_on;
use crate::http::HttpArgs;
use crate::output::{Format, Output, OutputArgs};

const EXAMPLES: &str = "\
Examples:
  aklight queue send jobs 'resize 17.png'
  ls *.png | aklight queue send jobs
  aklight queue receive jobs --wait 10s
  aklight queue stats
  aklight queue redrive jobs.dead";

const QUEUES: &str = "/messages/queues";

/// The arguments of `aklight queue`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct QueueArgs {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Create a queue with settings of its own; other queues are created by their first message
    Create(CreateArgs),
    /// Send a message, or one for each line of standard input
    Send(send::SendArgs),
    /// Print the next messages, and finish them
    Receive(receive::ReceiveArgs),
    /// Show how many messages wait, are held and are done
    Stats(StatsArgs),
    /// Move dead letters back to the queues that they came from
    Redrive(RedriveArgs),
    /// Delete all messages of a queue
    Purge(NameArgs),
    /// Delete a queue with its messages and settings
    Delete(NameArgs),
}

/// The arguments of a subcommand that needs only the name of a queue.
#[derive(Debug, Args)]
struct NameArgs {
    /// The name of the queue
    queue: QueueName,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
struct CreateArgs {
    #[command(flatten)]
    name: NameArgs,
    /// How long a worker may hold a message before another gets it; 30s by default
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    hold: Option<u64>,
    /// How long each message waits before it is handed out
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    delay: Option<u64>,
    /// The time after which a message is deleted, unless a worker holds it; never by default
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    ttl: Option<u64>,
    /// The number of attempts before a message becomes a dead letter; 5 by default, 0 for no limit
    #[arg(long, value_name = "N")]
    attempts: Option<u32>,
    /// The queue for dead letters; by default the name with .dead
    #[arg(long, value_name = "QUEUE")]
    dead: Option<QueueName>,
}

#[derive(Debug, Args)]
struct StatsArgs {
    /// The name of the queue; all queues if it is left out
    queue: Option<QueueName>,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
struct RedriveArgs {
    #[command(flatten)]
    name: NameArgs,
    /// Move the messages to this queue instead
    #[arg(long, value_name = "QUEUE")]
    to: Option<QueueName>,
}

fn milliseconds(text: &str) -> Result<u64, String> {
    let time =
        humantime::parse_duration(text).map_err(|error| format!("{error}: write 500ms or 10s"))?;
    u64::try_from(time.as_millis()).map_err(|_| "this time is too long".to_owned())
}

/// Runs the subcommand.
pub fn run(args: &QueueArgs) -> anyhow::Result<ExitCode> {
    block_on(async {
        match &args.what {
            What::Create(args) => create(args).await,
            What::Send(args) => send::run(args).await,
            What::Receive(args) => receive::run(args).await,
            What::Stats(args) => stats(args).await,
            What::Redrive(args) => redrive(args).await,
            What::Purge(name) => {
                let answer = name.order(Method::POST, "/purge", Some(&json!({}))).await?;
                name.print(&answer, &format!("The messages of {} are deleted.", name.queue))
            }
            What::Delete(name) => {
                let answer = name.order(Method::DELETE, "", None).await?;
                name.print(&answer, &format!("The queue {} is deleted.", name.queue))
            }
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

impl NameArgs {
    async fn order(
        &self,
        method: Method,
        action: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        self.http.any()?.order(method, &format!("{QUEUES}/{}{action}", self.queue), body).await
    }

    /// Prints the broker's `answer` if the output format is JSON, and `line` otherwise.
    fn print(&self, answer: &Value, line: &str) -> anyhow::Result<()> {
        let mut output = Output::new(&self.output);
        match output.format() {
            Format::Json => Ok(output.line(&format!("{answer:#}"))?),
            Format::Table => Ok(output.line(line)?),
        }
    }
}

async fn create(args: &CreateArgs) -> anyhow::Result<()> {
    let CreateArgs { name, hold, delay, ttl, attempts, dead } = args;
    let given = [
        ("name", Some(json!(name.queue))),
        ("hold_ms", hold.map(Value::from)),
        ("delay_ms", delay.map(Value::from)),
        ("ttl_ms", ttl.map(Value::from)),
        ("attempts", attempts.map(|n| json!((n > 0).then_some(n)))),
        ("dead", dead.as_ref().map(|dead| json!(dead))),
    ];
    let fields: Map<_, _> =
        given.into_iter().filter_map(|(field, value)| Some((field.to_owned(), value?))).collect();
    let answer = name.http.any()?.order(Method::POST, QUEUES, Some(&fields.into())).await?;
    name.print(&answer, &format!("The queue {} is created.", name.queue))
}

async fn redrive(RedriveArgs { name, to }: &RedriveArgs) -> anyhow::Result<()> {
    let queue = &name.queue;
    let answer = name.order(Method::POST, "/redrive", Some(&json!({ "to": to }))).await?;
    let mut text = format!("Messages moved from {queue}: {}", answer["moved"]);
    // An error in reading the counts is ignored, because the redrive has already succeeded.
    let view = name.http.any()?.get(&format!("{QUEUES}/{queue}")).await;
    let view = view.ok().and_then(|view| QueueView::deserialize(view).ok());
    if let Some(QueueView { counts, settings, .. }) = view {
        if counts.in_hand > 0 {
            text += &format!("\nNot moved, because workers hold them: {}", counts.in_hand);
        } else if answer["moved"] == 0
            && let Some(dead) = settings.dead_of(queue)
        {
            text += &format!("\nThe dead letters of {queue} are in {dead}: redrive that queue.");
        }
    }
    name.print(&answer, &text)
}

async fn stats(args: &StatsArgs) -> anyhow::Result<()> {
    let answer = args.http.any()?.get(QUEUES).await?;
    let mut views = Vec::<QueueView>::deserialize(&answer["queues"])
        .context("the broker's answer holds no list of queues")?;
    if let Some(queue) = &args.queue {
        views.retain(|view| view.name == *queue);
        if views.is_empty() {
            bail!("there is no queue {queue}: `aklight queue stats` lists all queues");
        }
    }
    let row = |view: &QueueView| {
        let Counts { sent, waiting, delayed, in_hand, moving, done } = view.counts;
        let counts = [waiting, delayed, in_hand, moving, done, sent].map(|count| count.to_string());
        [view.name.to_string()].into_iter().chain(counts).collect()
    };
    let rows: Vec<_> = views.iter().map(row).collect();
    let header = ["QUEUE", "WAITING", "DELAYED", "IN HAND", "MOVING", "DONE", "SENT"];
    Ok(Output::new(&args.output).table(&header, &rows, &json!(views))?)
}
