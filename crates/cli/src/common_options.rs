//! `aklight options`: describes the options that the commands for a running cluster share.
//!
//! The help of such a command only names these options, because their descriptions are longer than the rest of it.
//! Completions and manual pages have all options.

use aklight_app::logging::LogArgs;
use aklight_app::settings::with_config_flag;
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::print_rows;
use clap::{Arg, Args as _, Command};

/// A command that has this argument connects to a running cluster.
const CONTEXT_ID: &str = "context";

/// Begins the line of a command's help that names its common options.
pub const FOOTER: &str = "Common options, see `aklight options`";

pub fn common_options() -> Command {
    let command = Command::new("aklight")
        .max_term_width(100)
        .disable_help_flag(true);
    let command = LogArgs::augment_args(HttpArgs::augment_args(command));
    with_config_flag(command).help_template("{all-args}")
}

pub fn print() -> anyhow::Result<()> {
    let help = common_options().render_help().to_string();
    Ok(print_rows(help.as_bytes())?)
}

/// Removes the descriptions of the common options from the help of all subcommands that connect to a cluster.
pub fn hide(root: Command) -> Command {
    let common = common_options();
    root.mut_subcommands(|command| hide_in(command, &common))
}

fn hide_in(command: Command, common: &Command) -> Command {
    let command = command.mut_subcommands(|subcommand| hide_in(subcommand, common));
    if !command
        .get_arguments()
        .any(|arg| arg.get_id() == CONTEXT_ID)
    {
        return command;
    }

    // clap passes a global argument on only to the subcommands that lack it, so a copy can be hidden by itself.
    let globals = common.get_arguments().filter(|arg| arg.is_global_set());
    let is_common = |arg: &Arg| {
        common
            .get_arguments()
            .any(|other| other.get_id() == arg.get_id())
    };
    let command = command
        .args(globals.cloned())
        .mut_args(|arg| if is_common(&arg) { arg.hide(true) } else { arg });

    let flags: Vec<_> = command
        .get_arguments()
        .filter(|arg| is_common(arg))
        .filter_map(Arg::get_long)
        .map(|long| format!("--{long}"))
        .collect();
    let mut footer = format!("{FOOTER}: {}", flags.join(", "));
    if let Some(examples) = command.get_after_help() {
        footer = format!("{footer}\n\n{examples}");
    }
    command.after_help(footer)
}
