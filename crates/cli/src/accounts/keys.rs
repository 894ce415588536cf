//! `aklight keys`: manages the keys with which programs log in.
//!
//! A key's secret is not stored. It is derived from the cluster's secret, so `show` can print it at any time.

use aklight_auth::AccountKind::Key;
use aklight_cli_support::output::printable;
use aklight_client::Method;
use anyhow::Context;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Map, Value, json};

use super::{
    AdminArgs, NameArgs, PermissionArgs, SetAccountArgs, collection_path, list, remove, set,
};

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
    Show(NameArgs),
    /// Replace all permissions of a key, or change some of its limits
    Set(SetAccountArgs),
    /// Give a key a new secret, and print it as ID.SECRET; the old one is refused at once
    Renew(NameArgs),
    /// Delete a key, and close its connections; the built-in keys producer and consumer cannot be deleted
    Remove(NameArgs),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("permissions").required(true).multiple(true).args(["role", "permission", "host"]))]
struct AddArgs {
    #[command(flatten)]
    key: NameArgs,
    #[command(flatten)]
    grants: PermissionArgs,
}

pub async fn run(args: &KeysArgs) -> anyhow::Result<()> {
    match &args.command {
        None => list(Key, &args.list).await,
        Some(KeysCommand::List(args)) => list(Key, args).await,
        Some(KeysCommand::Add(AddArgs { key, grants })) => {
            let mut fields = grants.to_request(Map::new());
            fields["id"] = key.name.clone().into();
            let http = key.common.http.any_broker();
            print(key, &http.mutate(Method::POST, &collection_path(Key), Some(&fields)).await?)
        }
        Some(KeysCommand::Show(key)) => {
            print(key, &key.common.http.any_broker().get(&key.path(Key)).await?)
        }
        Some(KeysCommand::Set(args)) => set(Key, args).await,
        Some(KeysCommand::Renew(key)) => {
            print(key, &key.patch(Key, &json!({ "renew": true })).await?)
        }
        Some(KeysCommand::Remove(key)) => remove(Key, key).await,
    }
}

fn print(args: &NameArgs, account: &Value) -> anyhow::Result<()> {
    let key = account["key"].as_str().context("the broker's response contains no key")?;
    args.common.output.print(account, &printable(key.as_bytes()))
}
