//! Prints the results of commands: tables for humans, JSON for programs.
//!
//! Invariant: bytes that came from outside reach a terminal only through [`printable`], so that no record can move the
//! cursor or change the window title. There is no paging, because `| less` does it.

use std::fmt::Write as _;
use std::io::{self, Write};

use aklight_client::Message;
use aklight_common::text::{escape_controls, is_control_char};
use anstream::AutoStream;
use anstyle::{AnsiColor, Style};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::merge_reader::{timestamp_ms, to_local_time};

/// The width of the result of [`format_local_time`].
const TIME_WIDTH: usize = "2026-12-17 22:00:00".len();

/// How a command prints its results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Columns, for humans.
    // `aklight consumer` calls its format `text`. All commands accept this name, because they all read AKLIGHT_OUTPUT.
    #[value(alias = "text")]
    Table,
    /// JSON, for programs.
    Json,
}

/// The flag that selects the output format.
#[derive(Debug, Clone, Args)]
pub struct OutputArgs {
    /// How to print: table or json
    #[arg(
        long,
        short,
        global = true,
        value_enum,
        hide_possible_values = true,
        env = "AKLIGHT_OUTPUT",
        default_value = "table"
    )]
    pub output: Format,
}

impl OutputArgs {
    /// Prints the sentence that confirms a change. In JSON it is the field `done`, as in the HTTP API.
    pub fn done(&self, text: &str) -> anyhow::Result<()> {
        self.print(&json!({ "done": text }), &escape_controls(text))
    }

    /// Prints `json` if the output format is JSON, and `text` otherwise.
    pub fn print(&self, json: &Value, text: &str) -> anyhow::Result<()> {
        let mut output = Output::new(self);
        match self.output {
            Format::Json => Ok(output.line(&format!("{json:#}"))?),
            Format::Table => Ok(output.line(text)?),
        }
    }
}

/// An error in writing to standard output.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    /// The reader has closed the pipe, as `head` does after some lines. This is not a failure.
    #[error("the reader closed the output")]
    Closed,
    /// The output cannot be written.
    #[error("the output cannot be written: is the disk full?")]
    Failed(#[source] io::Error),
}

impl From<io::Error> for OutputError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::Closed,
            _ => Self::Failed(error),
        }
    }
}

/// Standard output, in the requested format.
pub struct Output {
    format: Format,
    stream: AutoStream<io::Stdout>,
    topic_width: usize,
    /// Whether any record so far had a timestamp. The table gets a time column only from the first such
    /// record on.
    has_times: bool,
}

impl Output {
    /// Creates an output that prints to standard output. `anstream` decides whether to print
    /// colours, based on the terminal and on environment variables such as `NO_COLOR`.
    pub fn new(args: &OutputArgs) -> Self {
        let stream = anstream::stdout();
        Self {
            format: args.output,
            stream,
            topic_width: 0,
            has_times: false,
        }
    }

    /// Returns the requested format.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Prints a line.
    pub fn line(&mut self, line: &str) -> Result<(), OutputError> {
        // JSON itself escapes only the control characters of ASCII. A table has colors.
        let line = if self.format == Format::Json {
            escape_controls(line)
        } else {
            line.into()
        };
        writeln!(self.stream, "{line}")?;
        Ok(())
    }

    /// Prints one record, as a table row or as a JSON object. Any number of records may follow.
    pub fn record(&mut self, message: &Message) -> Result<(), OutputError> {
        match self.format {
            Format::Json => self.line(&message_json(message).to_string()),
            Format::Table => {
                let topic = printable(message.topic.as_str().as_bytes());
                self.topic_width = self.topic_width.max(topic.chars().count());
                let position = format!("p{}@{}", message.partition, message.offset);
                let time = timestamp_ms(message).and_then(format_local_time);
                if time.is_some() {
                    self.has_times = true;
                }

                let time = if self.has_times {
                    format!("{:<TIME_WIDTH$}  ", time.unwrap_or_default())
                } else {
                    String::new()
                };
                let style = Style::new().fg_color(Some(AnsiColor::Cyan.into()));
                let line = format!(
                    "{time}{position:<10}  {style}{topic:<width$}{style:#}  {}  {}",
                    printable(&message.key),
                    printable(&message.payload),
                    width = self.topic_width,
                );
                self.line(&line)
            }
        }
    }

    /// Prints a complete table, or the equivalent JSON.
    pub fn table(
        &mut self,
        header: &[&str],
        rows: &[Vec<String>],
        json: &Value,
    ) -> Result<(), OutputError> {
        match self.format {
            Format::Json => self.line(&format!("{json:#}")),
            Format::Table => {
                let bold = Style::new().bold();
                let lines = format_table(header, rows);
                self.line(&format!("{bold}{}{bold:#}", lines[0]))?;
                for line in &lines[1..] {
                    self.line(line)?;
                }
                Ok(())
            }
        }
    }
}

/// Copies rows of CSV or JSON to standard output. For a terminal, control characters are escaped.
pub fn print_rows(mut rows: impl io::BufRead) -> Result<(), OutputError> {
    let mut out = io::stdout().lock();
    if !io::IsTerminal::is_terminal(&out) {
        io::copy(&mut rows, &mut out)?;
        return Ok(());
    }
    for line in rows.split(b'\n') {
        writeln!(out, "{}", escape_controls(&String::from_utf8_lossy(&line?)))?;
    }
    Ok(())
}

/// Returns a record as JSON. Keys and payloads are strings if they are valid UTF-8, and arrays of bytes otherwise.
fn message_json(message: &Message) -> Value {
    let attributes = message.attributes.get();
    let value = |bytes, is_null| {
        if is_null {
            Value::Null
        } else {
            bytes_json(bytes)
        }
    };
    let mut record = json!({
        "topic": message.topic.as_str(),
        "partition": message.partition.get(),
        "offset": message.offset.get(),
        "timestamp": message.time_ms.or_else(|| timestamp_ms(message)),
        "key": value(&message.key, attributes.has_null_key()),
        "payload": value(&message.payload, attributes.has_null_payload()),
    });

    // Header names may repeat, so the headers are printed as a list of pairs in their original order.
    let headers: Vec<_> = attributes
        .headers()
        .map(|(name, value)| json!([name, bytes_json(value)]))
        .collect();
    if !headers.is_empty() {
        record["headers"] = headers.into();
    }
    record
}

/// Returns bytes as a string if they are valid UTF-8, and as an array otherwise.
pub fn bytes_json(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).map_or_else(|_| json!(bytes), |text| json!(text))
}

/// Returns bytes as text that is safe to print on a terminal. Control characters are escaped.
pub fn printable(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let mut escaped = String::with_capacity(bytes.len());
    for c in String::from_utf8_lossy(bytes).chars() {
        if is_control_char(c) {
            let _ = write!(escaped, "{}", c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Formats a time in the time zone of this host, as in `2026-12-17 22:00:00`.
pub fn format_local_time(unix_ms: u64) -> Option<String> {
    Some(to_local_time(unix_ms)?.strftime("%F %T").to_string())
}

/// Returns the number of characters in the widest cell of a column, including its title.
fn column_width(header: &[&str], rows: &[Vec<String>], column: usize) -> usize {
    rows.iter()
        .filter_map(|row| row.get(column))
        .map(|cell| cell.chars().count())
        .fold(header[column].chars().count(), usize::max)
}

/// Formats rows under a header. Each column is as wide as its widest cell.
fn format_table(header: &[&str], rows: &[Vec<String>]) -> Vec<String> {
    let widths: Vec<usize> = (0..header.len())
        .map(|column| column_width(header, rows, column))
        .collect();
    let line = |cells: &mut dyn Iterator<Item = &str>| {
        let padded: Vec<String> = cells
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:<width$}"))
            .collect();
        padded.join("  ").trim_end().to_owned()
    };
    let mut lines = vec![line(&mut header.iter().copied())];
    lines.extend(
        rows.iter()
            .map(|row| line(&mut row.iter().map(String::as_str))),
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = vec![
            vec!["a".to_owned(), "1".to_owned()],
            vec!["long é".into(), "22".into()],
        ];
        assert_eq!(
            format_table(&["NAME", "N"], &rows),
            ["NAME    N", "a       1", "long é  22"]
        );
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable(b"a\x1b[2Jb\n"), "a\\u{1b}[2Jb\\n");
        assert_eq!(printable("naïve ✓".as_bytes()), "naïve ✓");
    }

    #[test]
    fn invalid_utf8_is_printed_as_a_byte_array() {
        assert_eq!(bytes_json(b"x"), json!("x"));
        assert_eq!(bytes_json(b"\xff\x00"), json!([255, 0]));
    }
}
