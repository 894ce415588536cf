//! `aklight keys`: manages the keys with which programs log in.
//!
//! A key's secret is not stored. It is derived from the cluster's secret, so `show` can print it at any time.

use aklight_auth::AccountKind::Key;
use aklight_auth::{AccountLimits, SHORT_SECRET_CHARS};
use aklight_cli_support::output::printable;
use aklight_protocol::api::AccountResponse;
use anyhow::Context;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use super::{AdminArgs, NameArgs, PermissionArgs, RemoveArgs, SetAccountArgs, list, remove, set};

const EXAMPLES: &str = "\
Examples:
  (umask 077; aklight keys add web1 --host web1 > web1.key)
  aklight keys add shop --permission 'write metrics/shop/#' --requests-per-second 100
  aklight keys add prometheus --role viewer
  aklight keys renew web1 > web1.key

A program presents its key with --key-file, as `Authorization: Bearer ID.SECRET`, or as
`AUTH|ID.SECRET`.";

/// The arguments of `aklight keys`. Without a subcommand, it lists the keys.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, after_help = EXAMPLES)]
pub struct KeysArgs {
    #[command(subcommand)]
    command: Option<KeysCommand>,
    #[command(flatten)]
    list: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum KeysCommand {
    /// List the keys, without their secrets
    List(AdminArgs),
    /// Create a key, and print it as ID.SECRET
    Add(AddArgs),
    /// Print a key as ID.SECRET
    Show(KeyArgs),
    /// Replace all permissions of a key, or change some of its limits
    Set(SetAccountArgs),
    /// Give a key a new secret, and print it as ID.SECRET; the old one is refused at once
    Renew(KeyArgs),
    /// Delete a key, and close its connections; the built-in keys producer and consumer cannot be deleted
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("permissions").required(true).multiple(true).args(["role", "permission", "host"]))]
struct AddArgs {
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    grants: PermissionArgs,
}

#[derive(Debug, Args)]
struct KeyArgs {
    #[command(flatten)]
    key: NameArgs,
    /// Print the short form of the secret, for a device that cannot store a long password. It has 22 characters, and
    /// the device sends ID as its user name
    #[arg(long)]
    short: bool,
}

pub async fn run(args: &KeysArgs) -> anyhow::Result<()> {
    match &args.command {
        None => list(Key, &args.list).await,
        Some(KeysCommand::List(args)) => list(Key, args).await,
        Some(KeysCommand::Add(AddArgs {
            key: args @ KeyArgs { key, .. },
            grants,
        })) => {
            let settings = grants.to_change(AccountLimits::default());
            let http = key.common.http.any_broker();
            let account = http
                .call(|admin| admin.create_key(&key.name, &settings))
                .await?;
            print(args, account)
        }
        Some(KeysCommand::Show(args @ KeyArgs { key, .. })) => {
            let mut http = key.common.http.any_broker();
            print(args, http.query(|admin| admin.key(&key.name)).await?)
        }
        Some(KeysCommand::Set(args)) => set(Key, args).await,
        Some(KeysCommand::Renew(args @ KeyArgs { key, .. })) => {
            let http = key.common.http.any_broker();
            let account = http
                .call(|admin| admin.renew_account(Key, &key.name))
                .await?;
            print(args, account)
        }
        Some(KeysCommand::Remove(key)) => remove(Key, key).await,
    }
}

fn print(args: &KeyArgs, mut account: AccountResponse) -> anyhow::Result<()> {
    let key = account.key.as_ref().and_then(|key| key.rsplit_once('.'));
    let (id, secret) = key.context("the broker's response contains no key")?;
    let secret = if args.short {
        secret.get(..SHORT_SECRET_CHARS).unwrap_or(secret)
    } else {
        secret
    };
    let key = format!("{id}.{secret}");
    account.key = Some(key.clone());
    args.key
        .common
        .output
        .print(&json!(account), &printable(key.as_bytes()))
}
