//! `aklight transactions`: lists the open transactions of Kafka producers, and aborts them, over HTTP.

use aklight_app::format::format_duration;
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, printable};
use aklight_protocol::api::{TransactionSelector, TransactionView};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::confirmation::ConfirmationArgs;

const EXAMPLES: &str = "\
Examples:
  aklight transactions list
  aklight transactions abort billing-1";

/// The arguments of `aklight transactions`. Without a subcommand, it lists the transactions.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, after_help = EXAMPLES)]
pub struct TransactionsArgs {
    #[command(subcommand)]
    command: Option<TransactionsCommand>,
    #[command(flatten)]
    list: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum TransactionsCommand {
    /// List the transactions that are not complete
    List(AdminArgs),
    /// Abort an open transaction, so that readers no longer wait for it. Its producer is fenced
    Abort {
        /// The transactional.id of the producer
        #[arg(value_name = "ID")]
        transactional_id: String,
        /// The account; needed only if several accounts have an open transaction with the id
        #[arg(long)]
        account: Option<String>,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
        #[command(flatten)]
        common: AdminArgs,
    },
}

pub async fn run(args: &TransactionsArgs) -> anyhow::Result<()> {
    match &args.command {
        None => list(&args.list).await,
        Some(TransactionsCommand::List(args)) => list(args).await,
        Some(TransactionsCommand::Abort {
            transactional_id: id,
            account,
            confirmation,
            common,
        }) => {
            let prompt = format!("Abort the open transaction of {id}, and fence its producer?");
            confirmation.ask(async { Ok(prompt) }).await?;

            let selector = TransactionSelector {
                id: id.clone(),
                account: account.clone(),
            };
            common
                .http
                .any_broker()
                .call(|admin| admin.abort_transaction(&selector))
                .await?;
            common.output.done(&format!(
                "The transaction of {} is aborted.",
                printable(id.as_bytes())
            ))
        }
    }
}

async fn list(AdminArgs { http, output }: &AdminArgs) -> anyhow::Result<()> {
    let transactions = http.any_broker().call(|admin| admin.transactions()).await?;

    let rows: Vec<_> = transactions.iter().map(transaction_row).collect();
    let header = [
        "ID", "ACCOUNT", "STATUS", "AGE", "TIMEOUT", "TOPICS", "GROUPS",
    ];
    Ok(Output::new(output).table(&header, &rows, &json!(transactions))?)
}

fn text_or_dash(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        printable(text.as_bytes())
    }
}

fn transaction_row(transaction: &TransactionView) -> Vec<String> {
    vec![
        text_or_dash(&transaction.id),
        text_or_dash(&transaction.account),
        transaction.status.as_str().to_owned(),
        format_duration(transaction.age_ms - transaction.age_ms % 1000),
        format_duration(transaction.timeout_ms),
        text_or_dash(&transaction.topics.join(", ")),
        text_or_dash(&transaction.groups.join(", ")),
    ]
}
