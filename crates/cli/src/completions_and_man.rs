//! `aklight completions` and `aklight man`: generate the files that a package installs with the command.

use std::io::Write;
use std::path::PathBuf;

use aklight_cli_support::output::OutputError;
use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;

#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

#[derive(Debug, Args)]
pub struct ManArgs {
    /// An existing directory for the pages of all commands; without it, the first page is printed
    dir: Option<PathBuf>,
}

/// Prints the script that lets the chosen shell complete `aklight` commands.
pub fn completions(args: &CompletionsArgs, mut command: Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "aklight", &mut script);
    print(&script)
}

/// Prints the manual page of `aklight` itself. If a directory is given, writes the pages of all commands into it
/// instead.
pub fn man(args: &ManArgs, command: Command) -> anyhow::Result<()> {
    let Some(dir) = &args.dir else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page)?;
        return print(&page);
    };
    clap_mangen::generate_to(command, dir).with_context(|| {
        format!(
            "no pages could be written into {}: does this directory exist?",
            dir.display()
        )
    })
}

fn print(bytes: &[u8]) -> anyhow::Result<()> {
    Ok(std::io::stdout()
        .write_all(bytes)
        .map_err(OutputError::from)?)
}
