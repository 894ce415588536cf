//! `aklight queue`: sends and receives the messages of queues, and manages queues.
//!
//! Messages travel over the line protocol ([`send`], [`receive`]). Queues are managed over HTTP. The broker checks all
//! limits and permissions, so nothing here repeats them.

mod receive;
mod send;

use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::{Output, OutputArgs, format_local_time, printable};
use aklight_client::QueueOptions;
use aklight_common::queue::{QueueCounts, QueueName, QueueView, header};
use aklight_protocol::api::PeekedMessage;
use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::confirmation::ConfirmationArgs;

const EXAMPLES: &str = "\
Examples:
  aklight queue send jobs 'resize 17.png'
  ls *.png | aklight queue send jobs
  aklight queue receive jobs --wait 10s
  aklight queue list
  aklight queue peek jobs.dead
  aklight queue redrive jobs.dead";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct QueueArgs {
    #[command(subcommand)]
    command: QueueCommand,
}

#[derive(Debug, Subcommand)]
enum QueueCommand {
    /// Create a queue with custom settings; other queues are created by their first message
    Create(CreateArgs),
    /// Send a message, or one for each line of standard input
    Send(send::SendArgs),
    /// Print the next messages, and acknowledge them
    Receive(receive::ReceiveArgs),
    /// Show the queues, and how many of their messages are ready, in flight and done
    #[command(visible_alias = "stats")]
    List(StatsArgs),
    /// Show the oldest messages without receiving them
    Peek(PeekArgs),
    /// Move dead letters back to the queues that they came from
    Redrive(RedriveArgs),
    /// Delete all messages of a queue
    Purge(DeleteArgs),
    /// Delete a queue with its messages and settings
    Delete(DeleteArgs),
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
struct DeleteArgs {
    #[command(flatten)]
    name: NameArgs,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
}

#[derive(Debug, Args)]
struct PeekArgs {
    #[command(flatten)]
    name: NameArgs,
    /// The maximum number of messages
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
    max: u32,
    /// The lowest id to show
    #[arg(long, value_name = "ID", default_value_t = 0)]
    from: u64,
}

#[derive(Debug, Args)]
struct CreateArgs {
    #[command(flatten)]
    name: NameArgs,
    /// The visibility timeout: how long a received message is hidden from other workers; 30s by default
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    visibility_timeout: Option<u64>,
    /// How long each message waits before it is delivered
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    delay: Option<u64>,
    /// The time after which a message is deleted, unless it is in flight; never by default
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    ttl: Option<u64>,
    /// The number of attempts before a message becomes a dead letter; 5 by default, 0 for no limit
    #[arg(long, value_name = "N")]
    attempts: Option<u32>,
    /// The queue for dead letters; by default the name with .dead
    #[arg(long, value_name = "QUEUE")]
    dead_letter_queue: Option<QueueName>,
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
    /// Move only this message. `aklight queue peek` prints the ids
    #[arg(long)]
    id: Option<u64>,
}

fn parse_duration_ms(text: &str) -> Result<u64, String> {
    let time =
        humantime::parse_duration(text).map_err(|error| format!("{error}: write 500ms or 10s"))?;
    u64::try_from(time.as_millis()).map_err(|_| "the duration is too long".to_owned())
}

pub async fn run(args: &QueueArgs) -> anyhow::Result<()> {
    match &args.command {
        QueueCommand::Create(args) => create(args).await,
        QueueCommand::Send(args) => send::run(args).await,
        QueueCommand::Receive(args) => receive::run(args).await,
        QueueCommand::List(args) => stats(args).await,
        QueueCommand::Peek(args) => peek(args).await,
        QueueCommand::Redrive(args) => redrive(args).await,
        QueueCommand::Purge(DeleteArgs { name, confirmation }) => {
            confirmation.ask(name.prompt("all messages of")).await?;
            let http = name.http.any_broker();
            let response = http.call(|admin| admin.purge_queue(&name.queue)).await?;
            let text = format!("Messages deleted from {}: {}", name.queue, response.deleted);
            name.output.print(&json!(response), &text)
        }
        QueueCommand::Delete(DeleteArgs { name, confirmation }) => {
            confirmation.ask(name.prompt("the queue")).await?;
            let http = name.http.any_broker();
            let response = http.call(|admin| admin.delete_queue(&name.queue)).await?;
            name.output.print(
                &json!(response),
                &format!("The queue {} is deleted.", name.queue),
            )
        }
    }
}

impl NameArgs {
    async fn prompt(&self, what: &str) -> anyhow::Result<String> {
        let QueueCounts { sent, done, .. } = self.fetch().await?.counts;
        Ok(format!(
            "Delete {what} {} (messages: {})?",
            self.queue,
            sent.saturating_sub(done)
        ))
    }

    async fn fetch(&self) -> anyhow::Result<QueueView> {
        self.http
            .any_broker()
            .query(|admin| admin.queue(&self.queue))
            .await
    }
}

async fn create(args: &CreateArgs) -> anyhow::Result<()> {
    let CreateArgs {
        name,
        visibility_timeout,
        delay,
        ttl,
        attempts,
        dead_letter_queue,
    } = args;
    let options = QueueOptions {
        visibility_timeout_ms: *visibility_timeout,
        delay_ms: *delay,
        ttl_ms: *ttl,
        max_attempts: attempts.map(|attempts| (attempts > 0).then_some(attempts)),
        dead_letter_queue: dead_letter_queue.clone(),
    };

    let http = name.http.any_broker();
    let view = http
        .call(|admin| admin.create_queue(&name.queue, &options))
        .await?;
    name.output.print(
        &json!(view),
        &format!("The queue {} is created.", name.queue),
    )
}

async fn redrive(RedriveArgs { name, to, id }: &RedriveArgs) -> anyhow::Result<()> {
    let queue = &name.queue;
    let http = name.http.any_broker();
    let response = http
        .call(|admin| admin.redrive_queue(queue, to.as_ref(), *id))
        .await?;
    let mut text = format!("Messages moved from {queue}: {}", response.moved);

    // An error in reading the counts is ignored, because the redrive has already succeeded.
    if let Ok(QueueView {
        counts, settings, ..
    }) = name.fetch().await
        && id.is_none()
    {
        if counts.in_flight > 0 {
            text += &format!(
                "\nNot moved, because they are in flight: {}",
                counts.in_flight
            );
        } else if response.moved == 0
            && let Some(dead) = settings.dead_letter_queue_for(queue)
        {
            text += &format!("\nThe dead letters of {queue} are in {dead}: redrive that queue.");
        }
    }
    name.output.print(&json!(response), &text)
}

async fn peek(PeekArgs { name, max, from }: &PeekArgs) -> anyhow::Result<()> {
    let mut http = name.http.any_broker();
    let page = http
        .query(|admin| admin.peek_messages(&name.queue, *from, *max))
        .await?;

    let rows: Vec<_> = page.messages.iter().map(peeked_message_row).collect();
    Output::new(&name.output).table(
        &["ID", "SENT", "ATTEMPTS", "REASON", "DATA"],
        &rows,
        &json!(page.messages),
    )?;
    if let Some(next) = page.next {
        anstream::eprintln!("There are more messages: add --from {next}");
    }
    Ok(())
}

fn peeked_message_row(message: &PeekedMessage) -> Vec<String> {
    vec![
        message.id.to_string(),
        format_local_time(message.sent_ms).unwrap_or_default(),
        message.attempts.to_string(),
        message
            .attributes
            .get(header::REASON)
            .map(printable)
            .unwrap_or_default(),
        printable(&message.data),
    ]
}

async fn stats(args: &StatsArgs) -> anyhow::Result<()> {
    let mut views = args.http.any_broker().query(|admin| admin.queues()).await?;
    if let Some(queue) = &args.queue {
        views.retain(|view| view.name == *queue);
        if views.is_empty() {
            bail!("there is no queue {queue}: `aklight queue list` shows all queues");
        }
    }

    let rows: Vec<_> = views.iter().map(queue_row).collect();
    let header = [
        "QUEUE",
        "READY",
        "DELAYED",
        "IN FLIGHT",
        "MOVING",
        "DONE",
        "DEAD-LETTERED",
        "SENT",
    ];
    Ok(Output::new(&args.output).table(&header, &rows, &json!(views))?)
}

fn queue_row(view: &QueueView) -> Vec<String> {
    let QueueCounts {
        sent,
        ready,
        delayed,
        in_flight,
        moving,
        done,
        dead_lettered,
    } = view.counts;
    vec![
        view.name.to_string(),
        ready.to_string(),
        delayed.to_string(),
        in_flight.to_string(),
        moving.to_string(),
        done.saturating_sub(dead_lettered).to_string(),
        dead_lettered.to_string(),
        sent.to_string(),
    ]
}
