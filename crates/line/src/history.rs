//! Handles the commands that read the series store: QUERY, HISTORY, DAYS and DIGEST.
//!
//! A reply is computed completely before it is sent, so a client that reads slowly holds no query permit. HISTORY is
//! divided into pages for that reason.

use std::ops::RangeInclusive;
use std::time::Duration;

use aklight_common::series::{self, value_to_json};
use aklight_promql::{Annotations, Error, EvalSteps, Query};
use aklight_protocol::wire::{Command, ErrorCode, HISTORY_PAGE_BYTES, HistoryScope, Reply};
use aklight_store::history::{HistoryReader, SampleDigest};
use aklight_store::{StoreError, StoreHandle};
use tokio_util::sync::CancellationToken;

use super::errors::parse_pattern;
use super::fetch::CommandError;
use super::write_buffer::WriteBuffer;

/// The maximum size of the reply to a QUERY, in bytes. PromQL over HTTP has the same limit.
const QUERY_BYTES_MAX: usize = 64 << 20;

/// How long a query continues after the end of the input. The client has usually left, but `nc` still waits for the
/// reply.
const CLOSED_INPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The end of the year 9999 in Unix milliseconds. No sample is later, and sums of such times cannot overflow.
const MS_MAX: u64 = 253_402_300_799_999;

const DAY_MS: i64 = 86_400_000;

/// The lines of a reply.
#[derive(Default)]
struct Rows {
    /// The names and the payloads.
    bytes: Vec<u8>,
    rows: Vec<Row>,
}

/// The time of a row, and the lengths of its parts in [`Rows::bytes`].
struct Row {
    name_bytes: usize,
    ms: u64,
    payload_bytes: usize,
}

impl Rows {
    fn push(&mut self, name: &str, ms: i64, payload: &[u8]) {
        self.bytes.extend_from_slice(name.as_bytes());
        self.bytes.extend_from_slice(payload);
        self.rows.push(Row {
            name_bytes: name.len(),
            ms: ms.try_into().unwrap_or_default(),
            payload_bytes: payload.len(),
        });
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        match error {
            Error::Querier(error) => match error.downcast::<StoreError>() {
                Ok(error) => (*error).into(),
                Err(error) => StoreError::Internal(error.to_string()).into(),
            },
            error => ErrorCode::BadCommand
                .with_message(&format!("{:.4096}", error.to_string()))
                .into(),
        }
    }
}

fn signed(times: RangeInclusive<u64>) -> RangeInclusive<i64> {
    let from_ms = MS_MAX.min(*times.start()).cast_signed();
    let to_ms = MS_MAX.min(*times.end()).cast_signed();
    from_ms..=to_ms
}

async fn read(
    store: &StoreHandle,
    input_closed: &CancellationToken,
    work: impl FnOnce(&HistoryReader, &mut Rows) -> Result<(), CommandError> + Send + 'static,
) -> Result<Rows, CommandError> {
    let mut rows = Rows::default();
    let abandoned = async {
        input_closed.cancelled().await;
        tokio::time::sleep(CLOSED_INPUT_TIMEOUT).await;
        ErrorCode::Unavailable.with_message(
            "the query was cancelled: keep the connection open, and send QUIT only after the reply",
        )
    };
    let series = store.series();
    let result = tokio::select! {
        biased;
        result = series.query("line", move |reader| work(reader, &mut rows).map(|()| rows)) => result,
        error = abandoned => Err(error.into()),
    };
    match result {
        // The store refuses a query that needs too much memory or time. Other permissions would not help.
        Err(CommandError::Refused(error))
            if error.code == ErrorCode::Forbidden && store.principal().acl().is_ok() =>
        {
            Err(ErrorCode::TooLarge.with_message(&error.text).into())
        }
        result => result,
    }
}

fn query(
    reader: &HistoryReader,
    promql: &[u8],
    steps: EvalSteps,
    rows: &mut Rows,
) -> Result<(), CommandError> {
    let promql = std::str::from_utf8(promql)
        .map_err(|_| Error::Invalid("the query is not UTF-8".to_owned()))?;
    for series in Query::parse(promql, reader.budget())?.range_query(
        steps,
        reader,
        &mut Annotations::default(),
    )? {
        let name = series.labels.to_string();
        for (ms, value) in steps.times().zip(&series.values) {
            if let Some(value) = value {
                rows.push(&name, ms, &value_to_json(value));
            }
            if rows.bytes.len() + size_of_val(&rows.rows[..]) > QUERY_BYTES_MAX {
                let text = format!(
                    "the result has over {} MiB: select fewer series, or a shorter time",
                    QUERY_BYTES_MAX >> 20
                );
                return Err(ErrorCode::TooLarge.with_message(&text).into());
            }
        }
    }
    Ok(())
}

/// Handles one of the commands.
///
/// # Errors
/// When the command is refused, or the client has disconnected.
pub(crate) async fn handle(
    store: &StoreHandle,
    input_closed: &CancellationToken,
    command: Command<'_>,
    out: &mut WriteBuffer,
) -> Result<(), CommandError> {
    let pattern = match command {
        Command::History { pattern, .. } => parse_pattern(pattern)?,
        _ => parse_pattern("#")?,
    };
    let mut patterns = vec![pattern.clone()];
    if let Some((sources, _)) = series::split_pattern(&pattern) {
        patterns.push(sources);
    }
    store.authorize_read(&patterns)?;

    let rows = match command {
        Command::Query {
            times,
            step_ms,
            promql,
        } => {
            let times = signed(times);
            let promql = promql.into_owned();
            let steps = EvalSteps::new(
                *times.start(),
                *times.end(),
                step_ms.try_into().unwrap_or(i64::MAX),
            )?;
            read(store, input_closed, move |reader, rows| {
                query(reader, &promql, steps, rows)
            })
            .await?
        }
        Command::History {
            times,
            scope,
            after,
            ..
        } => {
            let after = after.map(|row| (row.topic.to_owned(), row.ms.min(MS_MAX).cast_signed()));
            let page = read(store, input_closed, move |reader, rows| {
                let mut row_reader = match scope {
                    HistoryScope::Before(ends) => reader.rows(&pattern, signed(times), &ends)?,
                    HistoryScope::Last => {
                        reader.last_rows(&pattern, signed(times), &|_, _| true)?
                    }
                };
                if let Some((topic, ms)) = after {
                    row_reader.skip_to(&topic, ms);
                }
                Ok(row_reader.read(&mut |topic, ms, payload| {
                    rows.push(topic, ms, payload);
                    rows.bytes.len() < HISTORY_PAGE_BYTES
                })?)
            });
            page.await?
        }
        Command::Digest { times } => {
            let digest = read(store, input_closed, move |reader, rows| {
                let times = signed(times);
                let SampleDigest { samples, checksum } = reader.digest(times.clone())?;
                rows.push(
                    "",
                    *times.start(),
                    format!(r#"{{"samples":{samples},"digest":{checksum}}}"#).as_bytes(),
                );
                Ok(())
            });
            digest.await?
        }
        _ => {
            let days = read(store, input_closed, |reader, rows| {
                for day in reader.days()? {
                    rows.push("", day * DAY_MS, b"");
                }
                Ok(())
            });
            days.await?
        }
    };

    send_rows(rows, out).await
}

/// Sends the rows, and then the end of the reply.
async fn send_rows(encoded: Rows, out: &mut WriteBuffer) -> Result<(), CommandError> {
    let Rows { bytes, rows } = encoded;
    let count = rows.len() as u64;
    let mut rest = &bytes[..];
    for Row {
        name_bytes,
        ms,
        payload_bytes,
    } in rows
    {
        let (row, later) = rest.split_at(name_bytes + payload_bytes);
        out.push(&Reply::Row {
            name: row[..name_bytes].into(),
            ms,
            payload: row[name_bytes..].into(),
        });
        out.flush_when_large().await?;
        rest = later;
    }
    out.push(&Reply::End { count, next: None });
    Ok(())
}
