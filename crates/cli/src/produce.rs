//! `aklight produce`: appends one record from the command line, or one for each line of standard input.
//!
//! All lines that are available are sent as one batch. So a typed line is sent at once, and piped lines
//! are sent several hundred at a time. A refused line is reported with its number and does not stop the
//! others. Records are not retried after a connection loss. A program that needs retries must
//! register as a producer with a name, and keep its records until they are acknowledged.

use std::io::{BufRead, Read};
use std::thread;

use aklight_cli_support::connect::BrokerListArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs};
use aklight_client::{Client, ProducerRecord};
use aklight_common::Topic;
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::record::RecordAttributesBuf;
use anyhow::{Context, bail, ensure};
use clap::Args;
use nix::sys::stat::{SFlag, fstat};
use serde_json::json;
use tokio::sync::mpsc;

/// The maximum number of lines in one batch. It is large enough that the round trip to the broker adds
/// little time per line. It is small enough that the first responses arrive while more input is being
/// read.
pub const BATCH_LINES_MAX: usize = 500;

#[derive(Debug, Args)]
#[command(override_usage = "aklight produce [OPTIONS] <TOPIC> [[KEY] VALUE]")]
pub struct ProduceArgs {
    /// The topic of the record, as in metrics/docker/web/cpu
    #[arg(value_parser = Topic::new)]
    topic: Topic,
    /// The value, or a key and the value. If the value is - or left out, each line of standard input becomes a
    /// record. The key selects the partition; without one, the partitions are used round-robin
    #[arg(value_name = "KEY_OR_VALUE")]
    first: Option<String>,
    /// The value, if a key is given
    #[arg(value_name = "VALUE")]
    second: Option<String>,
    /// A header of the record; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_header)]
    header: Vec<(String, String)>,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl ProduceArgs {
    /// Returns the key and the value. The value `-` stands for standard input.
    fn record(&self) -> anyhow::Result<(&str, &str)> {
        match (self.first.as_deref(), self.second.as_deref()) {
            (Some(key), Some(value)) => Ok((key, value)),
            (Some(value), None) if value != "-" => {
                // A caller that pipes lines in and gives one argument may mean it as their key.
                ensure!(
                    !is_stdin_redirected(),
                    "standard input is redirected, so the last argument could be a key or a value. Use `aklight \
                     produce {0} '' VALUE` to store one value, or `aklight produce {0} KEY -` to store the input",
                    self.topic
                );
                Ok(("", value))
            }
            _ => Ok(("", "-")),
        }
    }
}

/// Whether standard input is a pipe, a socket or a file with contents.
fn is_stdin_redirected() -> bool {
    fstat(std::io::stdin()).is_ok_and(|stat| {
        let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
        kind == SFlag::S_IFIFO || kind == SFlag::S_IFSOCK || stat.st_size > 0
    })
}

/// Parses a record header that is written as `NAME=VALUE`.
pub fn parse_header(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let (name, value) = pair.ok_or("a header must be NAME=VALUE, as in trace=4bf9")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Appends the records and prints their positions.
pub async fn run(args: &ProduceArgs) -> anyhow::Result<()> {
    let (key, value) = args.record()?;
    let mut client = args.brokers.connect().await?;
    let mut sender = BatchSender {
        args,
        key,
        output: Output::new(&args.output),
        sent: 0,
        refused: 0,
    };
    match value {
        "-" => {
            let mut lines = stdin_lines()?;
            let mut batch = Vec::new();
            while lines.recv_many(&mut batch, BATCH_LINES_MAX).await > 0 {
                let batch: Vec<Vec<u8>> = batch.drain(..).collect::<Result<_, _>>()?;
                sender.send(&mut client, &batch).await?;
            }
        }
        value => {
            sender
                .send(&mut client, &[value.as_bytes().to_vec()])
                .await?
        }
    }

    client.quit().await?;
    if sender.sent == 0 {
        anstream::eprintln!("Standard input was empty, so no record was stored.");
    }
    ensure!(
        sender.refused == 0,
        "{} of {} records were refused",
        sender.refused,
        sender.sent
    );
    Ok(())
}

struct BatchSender<'a> {
    args: &'a ProduceArgs,
    key: &'a str,
    output: Output,
    sent: u64,
    refused: u64,
}

impl BatchSender<'_> {
    async fn send(&mut self, client: &mut Client, values: &[Vec<u8>]) -> anyhow::Result<()> {
        let topic = self.args.topic.as_str();
        let key = self.key.as_bytes();
        let records: Vec<_> = values
            .iter()
            .map(|payload| ProducerRecord {
                topic,
                key,
                payload,
            })
            .collect();
        let mut attributes = RecordAttributesBuf::default();
        for (name, value) in &self.args.header {
            attributes.push(name, value.as_bytes());
        }

        let results = client
            .produce_with_attributes(&attributes, &records)
            .await
            .with_context(|| {
                format!(
                    "{} records are stored; it is not known whether the next {} are stored too",
                    self.sent - self.refused,
                    records.len()
                )
            })?;
        for result in results {
            self.sent += 1;
            match result {
                Ok(metadata) if self.output.format() == Format::Json => {
                    let partition = metadata.partition.get();
                    let offset = metadata.offset.get();
                    let metadata_json =
                        json!({ "topic": topic, "partition": partition, "offset": offset });
                    self.output.line(&metadata_json.to_string())?;
                }
                Ok(metadata) => {
                    self.output.line(&format!(
                        "p{}@{}  {topic}",
                        metadata.partition, metadata.offset
                    ))?;
                }
                Err(error) => {
                    self.refused += 1;
                    anstream::eprintln!("record {}: {error}", self.sent);
                }
            }
        }
        Ok(())
    }
}

/// Returns the lines of standard input. A separate thread reads them, because reading blocks. The thread is detached,
/// so it does not prevent the process from exiting.
pub fn stdin_lines() -> anyhow::Result<mpsc::Receiver<anyhow::Result<Vec<u8>>>> {
    let (sender, lines) = mpsc::channel(BATCH_LINES_MAX);
    thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(move || {
            let mut input = std::io::stdin().lock();
            for line in (1..).map_while(|number| read_line(&mut input, number).transpose()) {
                let is_last = line.is_err();
                if sender.blocking_send(line).is_err() || is_last {
                    return;
                }
            }
        })?;
    Ok(lines)
}

/// Reads a line without its line break. Fails if the line is longer than a broker accepts.
fn read_line(input: &mut impl BufRead, number: u64) -> anyhow::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    let limit = LINE_BYTES_MAX as u64 + 1;
    let read = input
        .take(limit)
        .read_until(b'\n', &mut line)
        .context("standard input cannot be read")?;
    if read == 0 {
        return Ok(None);
    }

    match line.pop() {
        Some(b'\n') => {}
        _ if read as u64 == limit => {
            bail!("line {number} is longer than {LINE_BYTES_MAX} bytes: a broker accepts no more")
        }
        // The last line of a file may have no line break.
        Some(last) => line.push(last),
        None => {}
    }
    Ok(Some(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(mut input: &[u8]) -> Vec<Vec<u8>> {
        std::iter::from_fn(|| read_line(&mut input, 1).expect("reads")).collect()
    }

    #[test]
    fn each_line_is_a_record_and_the_last_needs_no_newline() {
        assert_eq!(lines(b"a\n\nb|c\xff"), [&b"a"[..], b"", b"b|c\xff"]);
        assert_eq!(lines(b"a\n"), [b"a"]);
    }

    #[test]
    fn an_oversized_line_is_an_error() {
        let long = vec![b'x'; LINE_BYTES_MAX + 2];
        let error = read_line(&mut long.as_slice(), 7).expect_err("too long");
        assert!(error.to_string().contains("line 7 is longer"), "{error}");
    }
}
