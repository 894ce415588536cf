//! Asks before a command destroys data. A script is not asked, because it has no terminal.

use std::io::{self, IsTerminal};

use aklight_cli_support::output::printable;
use anyhow::ensure;
use clap::Args;

#[derive(Debug, Args)]
pub struct ConfirmationArgs {
    /// Do not ask for confirmation on a terminal
    #[arg(long, short)]
    yes: bool,
}

impl ConfirmationArgs {
    /// Fails unless the user agrees. `prompt` is awaited only if somebody is asked, because it may need requests, and
    /// permissions for them, that the action itself does not need.
    pub async fn ask(
        &self,
        prompt: impl Future<Output = anyhow::Result<String>>,
    ) -> anyhow::Result<()> {
        if self.yes || !io::stdin().is_terminal() {
            return Ok(());
        }
        anstream::eprint!("{} [y/N] ", printable(prompt.await?.as_bytes()));
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        ensure!(
            matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"),
            "cancelled: nothing was changed"
        );
        Ok(())
    }
}
