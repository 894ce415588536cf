//! Decodes the commands for workers: RECEIVE, DONE, RETURN and HOLD.
//!
//! RECEIVE and RETURN may omit their last fields. An omitted or empty field gets its default value. Numbers are checked
//! against the limits of [`aklight_common::queue`] here, so that the error can name the field.

use std::ops::RangeInclusive;

use aklight_common::queue::{
    DELAY_MS_MAX, QueueError, QueueName, RECEIVE_MAX, Receipt, VISIBILITY_TIMEOUT_MS_MAX,
    WAIT_MS_MAX,
};

use super::{Command, bad_escape};
use crate::wire::error::{ErrorCode, WireError};
use crate::wire::escape::unescape;
use crate::wire::field::{field_count_error, number, printable, split_exact};

type Decoded<'a> = Result<Command<'a>, WireError>;

pub(super) fn decode_receive(rest: Option<&[u8]>) -> Decoded<'_> {
    const SYNTAX: &str = "RECEIVE|queue|max|wait_ms|hold_ms";
    let [queue, max, wait_ms, visibility_timeout_ms] = split_at_least(1, rest, SYNTAX)?;
    if visibility_timeout_ms.contains(&b'|') {
        return Err(field_count_error(SYNTAX));
    }
    Ok(Command::Receive {
        queue: queue_field(queue)?,
        max: optional_number(max, "a number of messages", 1..=RECEIVE_MAX)?.unwrap_or(1),
        wait_ms: optional_number(wait_ms, "a wait in milliseconds", 0..=WAIT_MS_MAX)?.unwrap_or(0),
        visibility_timeout_ms: optional_number(
            visibility_timeout_ms,
            "a timeout in milliseconds",
            0..=VISIBILITY_TIMEOUT_MS_MAX,
        )?,
    })
}

pub(super) fn decode_done(rest: Option<&[u8]>) -> Decoded<'_> {
    let [queue, list] = split_exact(rest, "DONE|queue|receipt,receipt")?;
    let queue = queue_field(queue)?;
    if memchr::memchr_iter(b',', list).count() >= RECEIVE_MAX as usize {
        let text = format!("a DONE has at most {RECEIVE_MAX} receipts: send several");
        return Err(ErrorCode::TooLarge.with_message(&text));
    }
    let receipts = list.split(|byte| *byte == b',').map(receipt_field).collect::<Result<_, _>>()?;
    Ok(Command::Done { queue, receipts })
}

pub(super) fn decode_return(rest: Option<&[u8]>) -> Decoded<'_> {
    let [queue, receipt, delay_ms, reason] =
        split_at_least(2, rest, "RETURN|queue|receipt|delay_ms|reason")?;
    Ok(Command::Return {
        queue: queue_field(queue)?,
        receipt: receipt_field(receipt)?,
        delay_ms: optional_number(delay_ms, "a delay in milliseconds", 0..=DELAY_MS_MAX)?
            .unwrap_or(0),
        reason: unescape(reason).map_err(|_| bad_escape("reason"))?,
    })
}

pub(super) fn decode_hold(rest: Option<&[u8]>) -> Decoded<'_> {
    let [queue, receipt, visibility_timeout_ms] = split_exact(rest, "HOLD|queue|receipt|ms")?;
    Ok(Command::Hold {
        queue: queue_field(queue)?,
        receipt: receipt_field(receipt)?,
        visibility_timeout_ms: number_in_range(
            visibility_timeout_ms,
            "a timeout in milliseconds",
            0..=VISIBILITY_TIMEOUT_MS_MAX,
        )?,
    })
}

/// Splits a line into N fields, of which the first `required` are required. A missing optional field is returned as
/// empty. The last field may contain the separator `|`.
fn split_at_least<'a, const N: usize>(
    required: usize,
    rest: Option<&'a [u8]>,
    syntax: &str,
) -> Result<[&'a [u8]; N], WireError> {
    let mut input = rest.into_iter().flat_map(|rest| rest.splitn(N, |byte| *byte == b'|'));
    let parts: [_; N] = std::array::from_fn(|_| input.next());
    if parts[..required].contains(&None) {
        return Err(field_count_error(syntax));
    }
    Ok(parts.map(Option::unwrap_or_default))
}

fn queue_field(field: &[u8]) -> Result<&str, WireError> {
    QueueName::check(field).map_err(|error| ErrorCode::BadTopic.with_message(&error.0))
}

fn receipt_field(field: &[u8]) -> Result<Receipt, WireError> {
    std::str::from_utf8(field).unwrap_or_default().parse().map_err(|error: QueueError| {
        ErrorCode::BadNumber.with_message(&format!("'{}' is not valid: {error}", printable(field)))
    })
}

fn number_in_range(
    field: &[u8],
    expected: &str,
    range: RangeInclusive<u32>,
) -> Result<u32, WireError> {
    let value = number(field, expected).ok().and_then(|value| u32::try_from(value).ok());
    value.filter(|value| range.contains(value)).ok_or_else(|| {
        let (field, min, max) = (printable(field), range.start(), range.end());
        let text = format!("'{field}' is not {expected}: write a whole number from {min} to {max}");
        ErrorCode::BadNumber.with_message(&text)
    })
}

fn optional_number(
    field: &[u8],
    expected: &str,
    range: RangeInclusive<u32>,
) -> Result<Option<u32>, WireError> {
    (!field.is_empty()).then(|| number_in_range(field, expected, range)).transpose()
}
