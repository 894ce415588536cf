//! `aklight login-link`: prints a link that logs a browser in. The link works once, and expires after an hour.
//!
//! A link for `root` can be signed with the cluster's secret alone, so it needs no broker. But only a broker knows the
//! address of its web page, and the present state of a user. So the command asks the broker for the link. It signs the
//! link itself only if the secret is given, and either the address is given too or the broker does not answer.

use std::process::ExitCode;
use std::time::Duration;

use aklight_auth::ROOT;
use aklight_common::clock::{Clock as _, SystemClock};
use anyhow::Context;
use clap::Args;
use reqwest::Method;
use serde_json::{Value, json};

use crate::accounts;
use crate::connect::block_on;
use crate::http::{Http, HttpArgs};
use crate::login::has_failed;
use crate::output::{Format, Output, OutputArgs, printable};

/// The notice that tells the user how long a link is valid.
pub const TERMS: &str = "The link works once, within an hour.";

/// How long `--wait` waits, in milliseconds. A broker with a large log needs minutes to start.
const WAIT_MS_MAX: u64 = 600_000;

/// The pause between two requests while `--wait` waits for the cluster.
const ASK_EVERY: Duration = Duration::from_millis(500);

const EXAMPLES: &str = "\
Examples:
  aklight login-link                    on a broker's machine, as its user or as root
  aklight login-link --user ada
  aklight login-link --cluster-secret-file cluster.secret --public-url https://mon.example.com
  docker-compose exec broker1 aklight login-link";

/// The arguments of `aklight login-link`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LoginLinkArgs {
    /// The user whom the link logs in [default: root, who may do everything]
    #[arg(long, value_name = "NAME", value_parser = accounts::name)]
    user: Option<String>,
    #[command(flatten)]
    page: PageArgs,
    /// Wait until the cluster is ready, for at most ten minutes
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The flag that names the page in a link.
#[derive(Debug, Args)]
pub struct PageArgs {
    /// The address of the web page as people type it, for the link [default: the broker's --public-url, or else the
    /// address at which the broker is asked]
    #[arg(long, env = "AKLIGHT_PUBLIC_URL", value_name = "URL", value_parser = url)]
    public_url: Option<String>,
}

fn url(text: &str) -> Result<String, &'static str> {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    let is_valid = rest.is_some_and(|rest| !rest.is_empty() && !rest.contains(['#', '?', ' ']));
    let url = is_valid.then(|| text.trim_end_matches('/').to_owned());
    url.ok_or("write http:// or https:// and a host, as in http://192.168.1.10:7070")
}

/// Prints a link.
pub fn run(args: &LoginLinkArgs) -> anyhow::Result<ExitCode> {
    let link = block_on(link(args))?;
    let mut output = Output::new(&args.output);
    match output.format() {
        Format::Json => output.line(&format!("{:#}", json!({ "link": link })))?,
        Format::Table => output.line(&link)?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn link(args: &LoginLinkArgs) -> anyhow::Result<String> {
    let mut http = args.http.any()?;
    if args.wait {
        until_ready(&mut http).await?;
    }
    let user = args.user.as_deref().unwrap_or(ROOT);
    let secrets = args.http.brokers.login.secrets()?.filter(|_| user == ROOT);
    let now = SystemClock::new().wall_ms() / 1000;
    match (secrets, &args.page.public_url) {
        (None, _) => from_broker(&http, user, &args.page).await,
        (Some(secrets), Some(url)) => Ok(secrets.login_link(url, now)),
        (Some(secrets), None) => match from_broker(&http, user, &args.page).await {
            Err(error) if !has_failed(&error) => {
                anstream::eprintln!(
                    "{error:#}\nSo the link may have the wrong address: --public-url names another one."
                );
                let address = args.http.addresses().into_iter().next().unwrap_or_default();
                Ok(secrets.login_link(&format!("http://{address}"), now))
            }
            answer => answer,
        },
    }
}

/// Asks a broker for a link that logs `user` in.
pub async fn from_broker(http: &Http, user: &str, page: &PageArgs) -> anyhow::Result<String> {
    let answer =
        http.order(Method::POST, "/auth/links", Some(&json!({ "username": user }))).await?;
    let link = answer["link"].as_str().and_then(|link| link.split_once("/#"));
    let (url, token) = link.context("the broker's answer holds no link")?;
    let url = page.public_url.as_deref().unwrap_or(url);
    Ok(printable(format!("{url}/#{token}").as_bytes()))
}

/// Waits until a broker knows a leader of the metadata and of every partition.
async fn until_ready(http: &mut Http) -> anyhow::Result<()> {
    let clock = SystemClock::new();
    let is_ready = |cluster: &Value| {
        let groups = cluster["groups"].as_array().filter(|groups| !groups.is_empty());
        groups.is_some_and(|groups| groups.iter().all(|group| !group["leader"].is_null()))
    };
    loop {
        let trouble = match http.get("/cluster").await {
            Ok(cluster) if is_ready(&cluster) => return Ok(()),
            Ok(_) => anyhow::anyhow!("a leader is missing: see `aklight cluster status`"),
            Err(error) if has_failed(&error) => return Err(error),
            Err(error) => error,
        };
        if clock.monotonic_ms() >= WAIT_MS_MAX {
            return Err(trouble.context("the cluster is not ready after ten minutes"));
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}
