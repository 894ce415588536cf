//! `aklight channels`: manages and tests notification channels.

use std::path::PathBuf;

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, printable};
use aklight_notify::service_names;
use aklight_protocol::api::SettingKind::Channels;
use aklight_protocol::api::{ChannelSetting, ChannelTest, TestDelivery};
use clap::{Args, Subcommand};
use serde_json::json;

use super::{NameArgs, NewNameArgs, list, read_secret};

const WEBHOOK: &str = "webhook";

/// The types that the broker stores. A service, such as ntfy, is stored as a webhook.
const CHANNEL_TYPES: [&str; 3] = ["email", "whatsapp", WEBHOOK];

const EXAMPLES: &str = "\
Examples:
  aklight channels add phone --type ntfy --url https://ntfy.sh/YOUR-SECRET-TOPIC \\
      --selector '{severity=\"critical\"}'
  aklight channels add team --type slack --url https://hooks.slack.com/services/… --default
  aklight channels add mail --type email --server smtps://mail.example.org --from aklight@example.org \\
      --to ada@example.org --username aklight --password-file password.txt
  aklight channels test phone";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ChannelsArgs {
    #[command(subcommand)]
    command: ChannelsCommand,
}

#[derive(Debug, Subcommand)]
enum ChannelsCommand {
    /// List the channels, without their secrets
    List(AdminArgs),
    /// Add a channel; consumers use it within seconds
    Add(Box<AddArgs>),
    /// Send a test notification through a channel
    Test(NameArgs),
    /// Delete a channel
    Remove(NameArgs),
}

#[derive(Debug, Args)]
struct AddArgs {
    #[command(flatten)]
    name: NewNameArgs,
    /// The service; with webhook, the URL decides
    #[arg(long, value_parser = [&CHANNEL_TYPES[..], &service_names()].concat())]
    r#type: String,
    /// Webhook: the URL
    #[arg(long, env = "AKLIGHT_CHANNEL_URL", hide_env_values = true)]
    url: Option<String>,
    /// Webhook: a file that holds the URL; it takes precedence over --url
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// E-mail: smtps://host, or smtp://host:587
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// E-mail: the user at the mail server
    #[arg(long)]
    username: Option<String>,
    /// E-mail: a file that holds the password
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// WhatsApp: the Twilio account
    #[arg(long, value_name = "SID")]
    account_sid: Option<String>,
    /// WhatsApp: a file that holds the account's token
    #[arg(long, value_name = "FILE")]
    auth_token_file: Option<PathBuf>,
    /// WhatsApp: the approved template to use outside the 24-hour window
    #[arg(long, value_name = "SID")]
    content_sid: Option<String>,
    /// E-mail and WhatsApp: the sender
    #[arg(long)]
    from: Option<String>,
    /// E-mail and WhatsApp: the recipients, separated by commas
    #[arg(long)]
    to: Option<String>,
    /// The address of the web UI for the links in notifications; by default the consumer's --public-url
    #[arg(long, value_name = "URL")]
    link_url: Option<String>,
    /// The labels of the alerts that the channel gets, as in '{severity="critical"}'; by default it gets all
    #[arg(long)]
    selector: Option<String>,
    /// Send it the alerts that no selector matches; without --selector, only those
    #[arg(long)]
    default: bool,
    /// The time between two reminders; by default only critical alerts are repeated, every 12h
    #[arg(long, value_name = "DURATION")]
    repeat: Option<String>,
}

pub async fn run(args: ChannelsArgs) -> anyhow::Result<()> {
    match args.command {
        ChannelsCommand::List(args) => list(&args, Channels).await,
        ChannelsCommand::Add(args) => {
            let is_service = !CHANNEL_TYPES.contains(&args.r#type.as_str());
            let service = is_service.then(|| args.r#type.clone());
            let setting = ChannelSetting {
                r#type: if is_service {
                    WEBHOOK.to_owned()
                } else {
                    args.r#type
                },
                url: read_secret(args.url_file.as_deref())?.or(args.url),
                service,
                server: args.server,
                username: args.username,
                password: read_secret(args.password_file.as_deref())?,
                account_sid: args.account_sid,
                auth_token: read_secret(args.auth_token_file.as_deref())?,
                content_sid: args.content_sid,
                from: args.from,
                to: args.to,
                link_url: args.link_url,
                selector: args.selector,
                default: args.default.then_some(true),
                repeat: args.repeat,
            };
            args.name.add(Channels, &setting).await
        }
        ChannelsCommand::Test(NameArgs { name, common }) => {
            let http = common.http.any_broker();
            let request = ChannelTest {
                channel: Some(name),
                by: None,
            };
            let result = http.call(|admin| admin.test_channels(&request)).await?;
            let rows: Vec<_> = result.deliveries.iter().map(delivery_row).collect();
            Output::new(&common.output).table(
                &["TO", "STATUS", "REASON"],
                &rows,
                &json!(result),
            )?;
            anyhow::ensure!(result.is_success, "the test notification was not delivered");
            Ok(())
        }
        ChannelsCommand::Remove(name) => name.remove(Channels).await,
    }
}

fn delivery_row(delivery: &TestDelivery) -> Vec<String> {
    vec![
        printable(&delivery.to),
        printable(&delivery.status),
        printable(delivery.reason.as_deref().unwrap_or_default()),
    ]
}
