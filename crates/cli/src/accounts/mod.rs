//! `aklight users` and `aklight keys`: manage the accounts of a cluster, over HTTP.
//!
//! Users ([`users`]) and keys ([`keys`]) have the same permissions and limits. This module holds what both commands
//! share. The broker decides what is allowed, so nothing here checks a permission.
//!
//! A command that prints a key or a login link prints nothing else on standard output, so that the output can be
//! redirected into a file. Other messages go to standard error.

pub mod keys;
mod login_link;
mod password;
pub mod users;

use std::num::NonZeroU32;

use aklight_app::settings::parse_size_limit;
use aklight_auth::{AccountKind, AccountLimits, PermissionGrant};
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, printable};
use aklight_client::AccountChange;
use aklight_protocol::api::AccountResponse;
use aklight_protocol::monitoring::topics;
use anyhow::Context;
use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use crate::confirmation::ConfirmationArgs;

/// The arguments of a subcommand that needs only the name of an account.
#[derive(Debug, Args)]
struct NameArgs {
    /// The name of the user, or the id of the key
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// The arguments of `users remove` and `keys remove`.
#[derive(Debug, Args)]
struct RemoveArgs {
    #[command(flatten)]
    account: NameArgs,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
}

/// The flags that set permissions and limits.
#[derive(Debug, Args)]
#[command(next_help_heading = "Permissions and limits")]
struct PermissionArgs {
    /// A role; may be repeated. An operator is a viewer who also handles alerts and rules; an agent is a producer
    #[arg(long, value_parser = ["admin", "operator", "viewer", "agent", "producer", "consumer"])]
    role: Vec<String>,
    /// A permission; may be repeated: read, write, work or admin and a topic pattern ('write metrics/shop/#'), or
    /// producer or consumer and the ids that may be used ('producer web-*')
    #[arg(long, value_parser = parse_permission)]
    permission: Vec<String>,
    /// Allow a producer with this --id to report its host, its containers, its local exporters and its StatsD
    /// metrics, and nothing about other hosts; may be repeated
    #[arg(long, value_name = "ID",
          value_parser = |id: &str| parse_permission(&format!("host {id}")))]
    host: Vec<String>,
    /// The maximum number of HTTP requests and protocol lines per second and broker; 0 for no limit
    #[arg(long, value_name = "N")]
    requests_per_second: Option<u32>,
    /// How much the account may send per second and broker, as in 1MiB; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    bytes_per_second: Option<u32>,
    /// The maximum number of connections to each broker; 0 for no limit
    #[arg(long, value_name = "N")]
    connections: Option<u32>,
}

/// The arguments of `users set` and `keys set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true)
    .args(["role", "permission", "host", "requests_per_second", "bytes_per_second", "connections"]))]
struct SetAccountArgs {
    #[command(flatten)]
    account: NameArgs,
    #[command(flatten)]
    grants: PermissionArgs,
}

/// Parses a name. The broker checks the details. This check only makes sure that the name is one segment of a path.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_valid = text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
    if !is_valid {
        return Err("a name must begin with a letter or digit, and contain only letters, digits and . _ - @".to_owned());
    }
    Ok(text.to_ascii_lowercase())
}

fn parse_rate(text: &str) -> Result<u32, String> {
    parse_size_limit(text)?
        .0
        .try_into()
        .map_err(|_| "write less than 4GiB".to_owned())
}

fn parse_permission(text: &str) -> Result<String, String> {
    text.parse::<PermissionGrant>()
        .map(|grant| grant.to_string())
        .map_err(|error| error.to_string())
}

/// Returns what the broker stores for a role. The web UI offers the same choices (`web/views/access.js`).
fn expand_role(role: &str) -> Vec<String> {
    match role {
        "operator" => vec!["viewer".to_owned(), format!("write {}", topics::ACTIONS)],
        "agent" => vec!["producer".to_owned()],
        role => vec![role.to_owned()],
    }
}

impl PermissionArgs {
    /// Returns the change that these flags make. `limits` holds the account's current limits. They are sent again,
    /// because a request replaces all limits.
    fn to_change(&self, limits: AccountLimits) -> AccountChange {
        // The value 0 removes a limit.
        let limits = AccountLimits {
            requests_per_second: self
                .requests_per_second
                .map_or(limits.requests_per_second, NonZeroU32::new),
            bytes_per_second: self
                .bytes_per_second
                .map_or(limits.bytes_per_second, NonZeroU32::new),
            connections: self.connections.map_or(limits.connections, NonZeroU32::new),
        };
        let roles: Vec<_> = self
            .role
            .iter()
            .flat_map(|role| expand_role(role))
            .collect();
        let permissions = [&roles[..], &self.permission, &self.host].concat();
        AccountChange {
            password: None,
            permissions: (!permissions.is_empty()).then_some(permissions),
            limits: Some(limits),
        }
    }
}

impl NameArgs {
    /// Changes the account, and returns it.
    async fn alter(
        &self,
        kind: AccountKind,
        change: &AccountChange,
    ) -> anyhow::Result<AccountResponse> {
        self.common
            .http
            .any_broker()
            .call(|admin| admin.alter_account(kind, &self.name, change))
            .await
    }
}

/// Prints the broker's `response` if the output format is JSON, and a table of `accounts` otherwise.
fn print_table(
    args: &AdminArgs,
    kind: AccountKind,
    accounts: &[AccountResponse],
    response: &Value,
) -> anyhow::Result<()> {
    let header: &[&str] = match kind {
        AccountKind::User => &["NAME", "PERMISSIONS", "LIMITS", "PASSWORD"],
        AccountKind::Key => &["ID", "PERMISSIONS", "LIMITS", "NOTE"],
    };
    let rows: Vec<_> = accounts
        .iter()
        .map(|account| account_row(kind, account))
        .collect();
    Ok(Output::new(&args.output).table(header, &rows, response)?)
}

fn account_row(kind: AccountKind, account: &AccountResponse) -> Vec<String> {
    let limits = [
        (account.limits.bytes_per_second, "bytes per second"),
        (account.limits.connections, "connections"),
        (account.limits.requests_per_second, "requests per second"),
    ];
    let limits = limits
        .into_iter()
        .filter_map(|(limit, unit)| Some(format!("{} {unit}", limit?)));
    let note = match kind {
        AccountKind::User if account.has_password => "yes",
        AccountKind::User => "no",
        AccountKind::Key if account.built_in => "built-in: used by AKLight",
        AccountKind::Key => "-",
    };
    let name = printable(&account.name);
    vec![
        name,
        format_permissions(account),
        join_or_dash(limits),
        note.to_owned(),
    ]
}

async fn list(kind: AccountKind, args: &AdminArgs) -> anyhow::Result<()> {
    let accounts = args
        .http
        .any_broker()
        .query(|admin| admin.accounts(kind))
        .await?;
    print_table(args, kind, &accounts, &json!(accounts))
}

async fn set(kind: AccountKind, args: &SetAccountArgs) -> anyhow::Result<()> {
    let SetAccountArgs { account, grants } = args;
    // The list is read instead of the one account, because the response for one key includes its secret.
    let accounts = account
        .common
        .http
        .any_broker()
        .query(|admin| admin.accounts(kind))
        .await?;
    let old = accounts
        .iter()
        .find(|old| old.name == account.name)
        .with_context(|| {
            let kind = kind.name();
            let name = &account.name;
            format!("there is no {kind} {name} that you may change: see `aklight {kind}s`")
        })?;

    let changed = account.alter(kind, &grants.to_change(old.limits)).await?;
    print_table(
        &account.common,
        kind,
        std::slice::from_ref(&changed),
        &json!(changed),
    )
}

async fn remove(kind: AccountKind, args: &RemoveArgs) -> anyhow::Result<()> {
    let NameArgs { name, common } = &args.account;
    let prompt = format!("Delete the {} {name}?", kind.name());
    args.confirmation.ask(async { Ok(prompt) }).await?;

    let http = common.http.any_broker();
    let response = http.call(|admin| admin.delete_account(kind, name)).await?;
    let text = format!("The {} {name} is removed.", kind.name());
    common.output.print(&json!(response), &text)
}

fn format_permissions(account: &AccountResponse) -> String {
    join_or_dash(account.permissions.iter().cloned())
}

fn join_or_dash(parts: impl Iterator<Item = String>) -> String {
    parts
        .map(|part| printable(part.as_bytes()))
        .reduce(|text, part| text + ", " + &part)
        .unwrap_or_else(|| "-".to_owned())
}
