//! A terminal for tests. It runs a program on a real pty, sends it key presses, and records the content
//! of the screen. The program `script` of util-linux provides the pty.
//!
//! The screen supports what the tested programs write: text, cursor movements, clearing, and the
//! alternate screen. Colours are ignored.

use std::io::{Read, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};

use super::{children, wait_until};

/// The content of the screen.
#[derive(Clone, Default)]
pub struct Screen {
    cells: Vec<Vec<char>>,
    row: usize,
    column: usize,
    /// Whether a program uses the alternate screen.
    pub is_alternate: bool,
    pub is_cursor_hidden: bool,
    /// Everything that was written outside of the alternate screen.
    pub log: String,
    escape: Option<String>,
}

impl Screen {
    /// Returns the lines, without blanks at their ends.
    pub fn text(&self) -> String {
        let lines = self
            .cells
            .iter()
            .map(|line| line.iter().collect::<String>());
        lines
            .map(|line| line.trim_end().to_owned())
            .collect::<Vec<_>>()
            .join("\n")
    }

    fn write(&mut self, c: char) {
        if let Some(mut escape) = self.escape.take() {
            escape.push(c);
            let is_complete =
                escape.len() > 1 && c.is_ascii_alphabetic() || !escape.starts_with('[');
            if is_complete {
                self.apply_escape(&escape);
            } else {
                self.escape = Some(escape);
            }
            return;
        }
        match c {
            '\x1b' => self.escape = Some(String::new()),
            '\r' => self.column = 0,
            '\n' => {
                self.row = (self.row + 1).min(self.cells.len() - 1);
                self.log_char(c);
            }
            c if c.is_control() => {}
            c => {
                self.log_char(c);
                let row = self.row;
                let column = self.column;
                if let Some(cell) = self
                    .cells
                    .get_mut(row)
                    .and_then(|line| line.get_mut(column))
                {
                    *cell = c;
                }
                self.column += 1;
            }
        }
    }

    fn log_char(&mut self, c: char) {
        if !self.is_alternate {
            self.log.push(c);
        }
    }

    fn apply_escape(&mut self, escape: &str) {
        let (arguments, command) = escape.split_at(escape.len() - 1);
        let arguments = arguments.trim_start_matches('[');
        let number = |n: usize| {
            let number = arguments
                .split(';')
                .nth(n)
                .and_then(|text| text.parse().ok());
            number.unwrap_or(1_usize).max(1) - 1
        };
        match (command, arguments) {
            ("H", _) => (self.row, self.column) = (number(0), number(1)),
            ("J", _) => self.cells.iter_mut().for_each(|line| line.fill(' ')),
            ("h" | "l", "?1049") => {
                self.is_alternate = command == "h";
                self.cells.iter_mut().for_each(|line| line.fill(' '));
            }
            ("h" | "l", "?25") => self.is_cursor_hidden = command == "l",
            _ => {}
        }
    }
}

/// A program on a terminal. Killed when dropped.
pub struct Terminal {
    script: Child,
    keys: Option<ChildStdin>,
    screen: Arc<Mutex<Screen>>,
}

impl Terminal {
    /// Starts a shell command on a terminal of 30 lines and 120 columns.
    pub fn start(command: &str) -> Self {
        let rows = 30;
        let columns = 120;
        let mut script = Command::new("script")
            .args(["-q", "-e", "-f", "-c"])
            .arg(format!("stty rows {rows} cols {columns}; {command}"))
            .arg("/dev/null")
            .env("SHELL", "/bin/sh")
            .env("TERM", "xterm-256color")
            .env_remove("NO_COLOR")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("script is part of util-linux");
        let keys = script.stdin.take();
        let mut output = script.stdout.take().expect("piped");
        let cells = vec![vec![' '; columns]; rows];
        let screen = Arc::new(Mutex::new(Screen {
            cells,
            ..Screen::default()
        }));
        let shared = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut chunk = [0; 4096];
            let mut rest = Vec::new();
            while let Ok(read @ 1..) = output.read(&mut chunk) {
                rest.extend_from_slice(&chunk[..read]);
                // A chunk may end in the middle of a character.
                let valid = match std::str::from_utf8(&rest) {
                    Ok(text) => text.len(),
                    Err(error) => error.valid_up_to(),
                };
                let text: Vec<u8> = rest.drain(..valid).collect();
                let mut screen = shared.lock().expect("not poisoned");
                String::from_utf8_lossy(&text)
                    .chars()
                    .for_each(|c| screen.write(c));
            }
        });
        Self {
            script,
            keys,
            screen,
        }
    }

    pub fn screen(&self) -> Screen {
        self.screen.lock().expect("not poisoned").clone()
    }

    pub fn press(&mut self, keys: &str) {
        let stdin = self.keys.as_mut().expect("open");
        stdin
            .write_all(keys.as_bytes())
            .and_then(|()| stdin.flush())
            .expect("typed");
    }

    /// Waits until the screen contains all of these parts. Returns the text of the screen.
    pub fn wait_for(&self, parts: &[&str]) -> String {
        let what = format!("{parts:?} on the screen");
        wait_until_or(&what, &|| self.screen().text(), || {
            let text = self.screen().text();
            parts.iter().all(|part| text.contains(part))
        });
        self.screen().text()
    }

    /// Waits until this text was written outside of the alternate screen.
    pub fn wait_for_log(&self, part: &str) {
        wait_until_or(part, &|| self.screen().log, || {
            self.screen().log.contains(part)
        });
    }

    /// Waits until the shell in the terminal has started the command `name`, and returns its process
    /// id.
    pub fn process(&self, name: &str) -> u32 {
        wait_until(name, || descendant(self.script.id(), name))
    }

    /// Closes the terminal, like a user who closes its window.
    pub fn close(&mut self) {
        self.keys = None;
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.close();
    }
}

fn descendant(pid: u32, name: &str) -> Option<u32> {
    children(pid).into_iter().find_map(|(child, words)| {
        let program = words.split(' ').next().unwrap_or_default();
        if program.ends_with(name) {
            Some(child)
        } else {
            descendant(child, name)
        }
    })
}

/// Waits like `wait_until`. If the condition never holds, the failure message also includes the text
/// that the function `context` returns.
fn wait_until_or(what: &str, context: &dyn Fn() -> String, mut condition: impl FnMut() -> bool) {
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        wait_until(what, &mut condition);
    }));
    assert!(
        outcome.is_ok(),
        "timed out waiting for {what}; found:\n{}",
        context()
    );
}
