//! Reads a new password: from a terminal twice and without echo, or else from the first line of standard input.
//!
//! A password is never an argument, because other users of the host can read arguments, and shells store them.

use std::io::{self, BufRead, IsTerminal, Read};

use anyhow::{Context, ensure};
use rpassword::{Config, ConfigBuilder, prompt_password_with_config};

/// The maximum number of bytes that are read from a pipe. This is more than the longest password that a broker accepts.
const INPUT_BYTES_MAX: u64 = 4096;

/// Reads the new password of the user `name`.
pub fn read(name: &str) -> anyhow::Result<String> {
    if io::stdin().is_terminal() {
        let terminal = || ConfigBuilder::new().build();
        let password = prompt(&format!("New password of {name}: "), terminal())?;
        ensure!(
            password == prompt("Again: ", terminal())?,
            "the two passwords differ: nothing was changed"
        );
        return Ok(password);
    }
    let line = io::stdin().lock().take(INPUT_BYTES_MAX).lines().next();
    let line =
        line.context("standard input is empty: write the password there, or use a terminal")?;
    line.context("the password cannot be read")
}

fn prompt(text: &str, terminal: Config<'_>) -> anyhow::Result<String> {
    prompt_password_with_config(text, terminal)
        .context("no password was entered: nothing was changed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typed_password_can_be_corrected_and_cancelled() {
        let typed =
            |keys: &str| prompt("", ConfigBuilder::new().input_data(keys).output_discard().build());
        assert_eq!(typed("wrong\x15naï\x7five\rmore").expect("typed"), "naive");
        assert!(typed("\x04").is_err());
    }
}
