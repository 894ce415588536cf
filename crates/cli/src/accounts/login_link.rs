//! `aklight users login-link`: prints a link that logs a browser in. The link works once, and expires after an hour.
//!
//! A link for `root` can be signed with the cluster's secret alone, so it needs no broker. But only a broker knows the
//! address of its web UI and the current state of a user, so the command requests the link from a broker. It signs the
//! link itself only if the secret is given, and either the address is given too or the broker does not respond.

use std::time::Duration;

use aklight_auth::ROOT;
use aklight_cli_support::http::{HttpArgs, HttpSession};
use aklight_cli_support::login::is_login_error;
use aklight_cli_support::output::{OutputArgs, printable};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_protocol::api::ClusterView;
use anyhow::Context;
use clap::Args;
use serde_json::json;

use super::parse_name;

pub const VALIDITY_NOTE: &str = "The link works once, within an hour.";

/// How long `--wait` waits, in milliseconds. A broker with a large log needs minutes to start.
const READY_TIMEOUT_MS: u64 = 600_000;

/// The pause between two requests while `--wait` waits for the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const EXAMPLES: &str = "\
Examples:
  aklight users login-link              on a broker's host, as its user or as root
  aklight users login-link --user ada
  aklight users login-link --cluster-secret-file cluster.secret --public-url https://mon.example.com
  docker-compose exec broker1 aklight users login-link";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LoginLinkArgs {
    /// The user whom the link logs in [default: root, who may do everything]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    user: Option<String>,
    #[command(flatten)]
    link: PublicUrlArgs,
    /// Wait until the cluster is ready, for at most ten minutes
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The flag that sets the address of the web UI in a link.
#[derive(Debug, Args)]
pub struct PublicUrlArgs {
    /// The public address of the web UI, for the link [default: the broker's --public-url, or else the address used to
    /// reach the broker]
    #[arg(long, env = "AKLIGHT_PUBLIC_URL", value_name = "URL", value_parser = parse_url)]
    public_url: Option<String>,
}

fn parse_url(text: &str) -> Result<String, &'static str> {
    let rest = text
        .strip_prefix("http://")
        .or_else(|| text.strip_prefix("https://"));
    let is_valid = rest.is_some_and(|rest| !rest.is_empty() && !rest.contains(['#', '?', ' ']));
    if !is_valid {
        return Err("write http:// or https:// and a host, as in http://192.168.1.10:7070");
    }
    Ok(text.trim_end_matches('/').to_owned())
}

pub async fn print(args: &LoginLinkArgs) -> anyhow::Result<()> {
    let link = create_link(args).await?;
    args.output.print(&json!({ "link": link }), &link)
}

async fn create_link(args: &LoginLinkArgs) -> anyhow::Result<String> {
    let mut http = args.http.any_broker();
    if args.wait {
        wait_until_ready(&mut http).await?;
    }

    let user = args.user.as_deref().unwrap_or(ROOT);
    let secrets = args.http.brokers.login.secrets()?;
    // The secret alone can sign a link only for `root`.
    let secrets = if user == ROOT { secrets } else { None };
    let now = SystemClock::new().wall_ms() / 1000;
    match (secrets, &args.link.public_url) {
        (None, _) => from_broker(&http, user, &args.link).await,
        (Some(secrets), Some(url)) => Ok(secrets.login_link(url, now)),
        (Some(secrets), None) => match from_broker(&http, user, &args.link).await {
            Err(error) if !is_login_error(&error) => {
                anstream::eprintln!(
                    "{error:#}\nSo the link may have the wrong address: --public-url names another one."
                );
                let address = args.http.addresses().into_iter().next().unwrap_or_default();
                Ok(secrets.login_link(&format!("http://{address}"), now))
            }
            result => result,
        },
    }
}

/// Requests a login link for `user` from a broker.
pub async fn from_broker(
    http: &HttpSession,
    user: &str,
    public_url_args: &PublicUrlArgs,
) -> anyhow::Result<String> {
    let response = http.call(|admin| admin.create_login_link(user)).await?;
    let (url, token) = response
        .link
        .split_once("/#")
        .context("the broker's response contains no link")?;
    let url = public_url_args.public_url.as_deref().unwrap_or(url);
    Ok(printable(format!("{url}/#{token}").as_bytes()))
}

/// Waits until a broker knows a leader of the metadata and of every partition.
async fn wait_until_ready(http: &mut HttpSession) -> anyhow::Result<()> {
    let clock = SystemClock::new();
    let is_ready = |cluster: &ClusterView| {
        !cluster.groups.is_empty() && cluster.groups.iter().all(|group| group.leader.is_some())
    };
    loop {
        let error = match http.query(|admin| admin.cluster()).await {
            Ok(cluster) if is_ready(&cluster) => return Ok(()),
            Ok(_) => anyhow::anyhow!("a leader is missing: see `aklight cluster status`"),
            Err(error) if is_login_error(&error) => return Err(error),
            Err(error) => error,
        };
        if clock.monotonic_ms() >= READY_TIMEOUT_MS {
            return Err(error.context("the cluster is not ready after ten minutes"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
