//! Prints the output of all processes, each line with the name of its process, as docker-compose does.
//!
//! Invariant: a line is printed whole and never mixed with another one. When standard output has no reader any more,
//! lines are dropped and [`PrefixedOutput::is_closed`] returns true.

use std::io::Write;

use anstream::AutoStream;
use anstyle::{AnsiColor, Color, Style};

/// The maximum length of a line. A longer one is split, so that memory stays bounded whatever a process writes.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The colours for the names of processes, used round-robin. All of them are readable on black and on white
/// backgrounds.
const COLOURS: [AnsiColor; 6] = [
    AnsiColor::Cyan,
    AnsiColor::Yellow,
    AnsiColor::Green,
    AnsiColor::Magenta,
    AnsiColor::Blue,
    AnsiColor::Red,
];

/// Standard output, shared by all processes.
pub struct PrefixedOutput {
    stream: AutoStream<std::io::Stdout>,
    width: usize,
    closed: bool,
}

impl PrefixedOutput {
    /// Creates a console for names of at most `width` characters.
    pub fn new(width: usize) -> Self {
        Self {
            stream: anstream::stdout(),
            width,
            closed: false,
        }
    }

    /// Prints a line with `name` as its prefix. `index` selects the colour of the prefix.
    pub fn line(&mut self, index: usize, name: &str, line: &[u8]) {
        if self.closed {
            return;
        }
        let colour = Color::Ansi(COLOURS[index % COLOURS.len()]);
        let style = Style::new().fg_color(Some(colour));
        let prefix = format!("{style}{name:<width$} | {style:#}", width = self.width);
        let bytes = [prefix.as_bytes(), line, b"\n"].concat();

        // A closed terminal or pipe stays closed, but a full disk may get space again.
        let written = self
            .stream
            .write_all(&bytes)
            .and_then(|()| self.stream.flush());
        self.closed = written.is_err_and(|error| error.kind() != std::io::ErrorKind::StorageFull);
    }

    /// Whether standard output is closed.
    pub fn is_closed(&self) -> bool {
        self.closed
    }
}

/// Splits the output of a process into lines.
#[derive(Debug, Default)]
pub struct LineSplitter {
    partial: Vec<u8>,
}

impl LineSplitter {
    /// Adds bytes, and calls `on_line` for each line that these bytes complete.
    pub fn push(&mut self, bytes: &[u8], mut on_line: impl FnMut(&[u8])) {
        for chunk in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend_from_slice(chunk);
            if self.partial.ends_with(b"\n") {
                on_line(self.partial.trim_ascii_end());
                self.partial.clear();
            } else if self.partial.len() > LINE_BYTES_MAX {
                on_line(&self.partial);
                self.partial.clear();
            }
        }
    }

    /// Passes the last line to `on_line` if it has no line end. Called when the output has ended.
    pub fn finish(&mut self, on_line: impl FnOnce(&[u8])) {
        if !self.partial.is_empty() {
            on_line(&self.partial);
            self.partial.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(chunks: &[&[u8]]) -> Vec<String> {
        let mut lines = LineSplitter::default();
        let mut out = Vec::new();
        let mut take = |line: &[u8]| out.push(String::from_utf8_lossy(line).into_owned());
        for chunk in chunks {
            lines.push(chunk, &mut take);
        }
        lines.finish(&mut take);
        out
    }

    #[test]
    fn lines_are_reassembled_from_chunks() {
        assert_eq!(
            split(&[b"a\nb", b"c\r\n", b"\n", b"d"]),
            ["a", "bc", "", "d"]
        );
    }

    #[test]
    fn an_overlong_line_is_split() {
        let overlong = vec![b'x'; LINE_BYTES_MAX];
        assert_eq!(split(&[&overlong, b"y", b"z\n"]).len(), 2);
    }
}
