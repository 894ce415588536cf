//! Reads a new password: from a terminal twice and without echo, or else from the first line of standard input.
//!
//! A password is never an argument, because other users of the host can read arguments, and shells store them.

use std::io::{self, BufRead, IsTerminal, Read};

use anyhow::{Context, ensure};
use ratatui::crossterm::terminal::{disable_raw_mode, enable_raw_mode};
use rpassword::{ConfigBuilder, read_password_with_config};

/// The maximum number of bytes that are read from a pipe. This is more than the longest password that a broker accepts.
const INPUT_BYTES_MAX: u64 = 4096;

/// The byte that a terminal in raw mode sends for Ctrl-C.
const CTRL_C: u8 = 0x03;

/// Reads the new password of the user `name`.
pub fn read(name: &str) -> anyhow::Result<String> {
    if io::stdin().is_terminal() {
        let password = prompt(&format!("New password of {name}: "))?;
        ensure!(
            password == prompt("Again: ")?,
            "the two passwords differ: nothing was changed"
        );
        return Ok(password);
    }

    let line = io::stdin().lock().take(INPUT_BYTES_MAX).lines().next();
    let line =
        line.context("standard input is empty: write the password there, or use a terminal")?;
    line.context("the password cannot be read")
}

/// Reads from standard input. rpassword would open `/dev/tty`, which a process started by `su -c` does not have.
fn prompt(text: &str) -> anyhow::Result<String> {
    // The echo is turned off first, so that nothing that is typed after the prompt is shown.
    enable_raw_mode().context("the terminal's echo cannot be turned off")?;
    anstream::eprint!("{text}");
    let password = read_typed(io::stdin());
    disable_raw_mode().context("the terminal cannot be restored: run `reset`")?;
    anstream::eprintln!();
    password
}

/// Returns the edited line. It is rejected if rpassword has dropped a tab from it, or replaced invalid UTF-8.
fn read_typed(input: impl Read) -> anyhow::Result<String> {
    let mut reader = RecordingReader {
        input,
        bytes: Vec::new(),
    };
    let config = ConfigBuilder::new()
        .input_reader(&mut reader)
        .output_discard()
        .build();
    let password = read_password_with_config(config).context("no password was entered")?;
    let typed = str::from_utf8(&reader.bytes).context("the password is not UTF-8")?;
    ensure!(
        !typed.contains('\t'),
        "a typed password cannot contain a tab: nothing was changed"
    );
    Ok(password)
}

/// Keeps the bytes that it reads, and fails at Ctrl-C or the end of the input.
struct RecordingReader<R> {
    input: R,
    bytes: Vec<u8>,
}

impl<R: Read> Read for RecordingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        // At Ctrl-C, rpassword would raise SIGINT, and the terminal would stay in raw mode.
        if count == 0 || buffer[..count].contains(&CTRL_C) {
            return Err(io::Error::other("cancelled"));
        }
        self.bytes.extend(&buffer[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typed_password_can_be_corrected_and_is_never_altered() {
        assert_eq!(
            read_typed("wrong\x15naï\x7five\rmore".as_bytes()).expect("typed"),
            "naive"
        );
        for keys in [&b"\x04"[..], b"no enter", b"a\tb\r", b"p\xe4ssword\r"] {
            assert!(read_typed(keys).is_err(), "{keys:?}");
        }
    }
}
