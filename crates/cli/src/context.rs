//! `aklight context`: saves the brokers and the login of a cluster under a name.

use aklight_cli_support::connect::AddressList;
use aklight_cli_support::context::{ContextFile, SavedContext};
use aklight_cli_support::login::CommandLoginArgs;
use aklight_cli_support::output::{Output, OutputArgs, printable};
use anyhow::Context;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::accounts::parse_name;
use crate::client_keys;

const EXAMPLES: &str = "\
Examples:
  aklight context add prod --brokers broker1:7000 --key-file ada.key --ca ca.pem
  aklight context use prod
  aklight alerts list --context prod

The contexts are stored in ~/.config/aklight/contexts.toml. Flags and variables take precedence over a context.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Subcommand)]
enum ContextCommand {
    /// List the contexts
    List,
    /// Save a context, or replace one
    Add {
        /// The name of the context
        #[arg(value_parser = parse_name)]
        name: String,
        /// The brokers to try: host:port, separated by commas
        #[arg(long, env = "AKLIGHT_BROKERS", value_name = "HOST:PORT,…", value_parser = AddressList::parse)]
        brokers: AddressList,
        /// Where they serve HTTP, if not 70 ports above those of --brokers
        #[arg(long, env = "AKLIGHT_HTTP", value_name = "HOST:PORT,…", value_parser = AddressList::parse)]
        http: Option<AddressList>,
        #[command(flatten)]
        login: CommandLoginArgs,
    },
    /// Use a context in all commands that name no brokers
    Use {
        /// The name of the context
        name: String,
    },
    /// Use no context: commands connect to the broker on this host again
    Unset,
    /// Delete a context
    Remove {
        /// The name of the context
        name: String,
    },
}

#[expect(
    clippy::disallowed_methods,
    reason = "writes the user's configuration file"
)]
pub fn run(args: &ContextArgs) -> anyhow::Result<()> {
    let mut file = ContextFile::read()?;
    let confirmation = match &args.command {
        ContextCommand::List => return list(&file, &args.output),
        ContextCommand::Add {
            name,
            brokers,
            http,
            login,
        } => {
            let context = SavedContext {
                brokers: brokers.0.clone(),
                http: http.clone().map(|addresses| addresses.0),
                login: login.clone().with_absolute_paths()?,
            };
            file.contexts.insert(name.clone(), context);
            format!("The context {name} is saved. `aklight context use {name}` selects it.")
        }
        ContextCommand::Use { name } => {
            let brokers = file.get(name)?.brokers.join(",");
            file.current = Some(name.clone());
            format!("Commands now connect to {brokers}.")
        }
        ContextCommand::Unset => {
            file.current = None;
            "Commands now connect to the broker on this host.".to_owned()
        }
        ContextCommand::Remove { name } => {
            file.get(name)?;
            file.contexts.remove(name);
            file.current.take_if(|current| current == name);
            format!("The context {name} is removed.")
        }
    };

    let path = ContextFile::path()
        .context("there is no place for contexts: set HOME or XDG_CONFIG_HOME")?;
    let text = toml::to_string(&file)?;

    // The file may hold keys.
    aklight_app::file_mode::set_private_umask();
    let write_error = || format!("{} cannot be written", path.display());
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(write_error)?;
    }
    client_keys::replace(&path, &text).with_context(write_error)?;
    args.output.done(&confirmation)
}

fn list(file: &ContextFile, output: &OutputArgs) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    let mut json = Vec::new();
    for (name, SavedContext { brokers, http, .. }) in &file.contexts {
        let is_current = file.current.as_ref() == Some(name);
        let cells = [if is_current { "*" } else { "" }, name, &brokers.join(",")];
        rows.push(cells.map(|cell| printable(cell.as_bytes())).to_vec());
        json.push(json!({ "name": name, "current": is_current, "brokers": brokers, "http": http }));
    }
    Ok(Output::new(output).table(&["CURRENT", "NAME", "BROKERS"], &rows, &json.into())?)
}
