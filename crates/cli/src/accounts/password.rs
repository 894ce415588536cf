//! Reads a new password: from a terminal twice and without an echo, or else from the first line of standard input.
//!
//! A password is never an argument, because other users of the host can read arguments, and shells store them.

use std::io::{self, BufRead, IsTerminal, Read};

use anyhow::{Context, bail, ensure};
use ratatui::crossterm::terminal::{disable_raw_mode, enable_raw_mode};

/// The maximum number of bytes that are read for a password. This is more than the longest one that a broker accepts.
const BYTES_MAX: u64 = 4096;

// The bytes that a terminal in raw mode sends for these keys.
const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const CTRL_H: u8 = 0x08;
const CTRL_U: u8 = 0x15;
const BACKSPACE: u8 = 0x7f;

/// Reads the new password of the user `name`.
pub fn read(name: &str) -> anyhow::Result<String> {
    if io::stdin().is_terminal() {
        let password = prompt_for(&format!("New password of {name}: "))?;
        ensure!(
            password == prompt_for("Again: ")?,
            "the two passwords differ: nothing was changed"
        );
        return Ok(password);
    }
    let line = io::stdin().lock().take(BYTES_MAX).lines().next();
    let line =
        line.context("standard input is empty: write the password there, or use a terminal")?;
    line.context("the password cannot be read")
}

fn prompt_for(prompt: &str) -> anyhow::Result<String> {
    // The echo is turned off first, so that nothing that is typed after the prompt is shown.
    enable_raw_mode().context("the terminal's echo cannot be turned off")?;
    anstream::eprint!("{prompt}");
    let password = read_raw_line(io::stdin().lock());
    disable_raw_mode().context("the terminal cannot be restored: run `reset`")?;
    anstream::eprintln!();
    password
}

/// Returns the text that is typed up to the key Enter.
fn read_raw_line(keys: impl BufRead) -> anyhow::Result<String> {
    let mut line = Vec::new();
    for key in keys.take(BYTES_MAX).bytes() {
        match key? {
            b'\r' | b'\n' => return String::from_utf8(line).context("the password is not UTF-8"),
            CTRL_C | CTRL_D => break,
            CTRL_U => line.clear(),
            // A UTF-8 character may have several bytes. Each byte after the first begins with the bits 10.
            BACKSPACE | CTRL_H => while line.pop().is_some_and(|byte| byte >> 6 == 0b10) {},
            byte => line.push(byte),
        }
    }
    bail!("no password was entered: nothing was changed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typed_password_can_be_corrected_and_cancelled() {
        assert_eq!(read_raw_line("wrong\x15naï\x7five\rmore".as_bytes()).expect("typed"), "naive");
        assert!(read_raw_line("secret\x03\r".as_bytes()).is_err());
    }
}
