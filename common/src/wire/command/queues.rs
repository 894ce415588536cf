//! Decodes the commands for workers: RECEIVE, DONE, RETURN and HOLD.
//!
//! RECEIVE and RETURN may omit their last fields. An omitted or empty field gets its default value. Numbers are checked
//! against the limits of [`crate::queue`] here, so that the error can name the field.

use std::ops::RangeInclusive;

use super::{Command, bad_escape};
use crate::queue::{
    DELAY_MS_MAX, HOLD_MS_MAX, QueueError, QueueName, RECEIVE_MAX, Receipt, WAIT_MS_MAX,
};
use crate::wire::error::{ErrorCode, WireError};
use crate::wire::escape::unescape;
use crate::wire::field::{exactly, number, printable, wrong_fields};

type Decoded<'a> = Result<Command<'a>, WireError>;

pub(super) fn decode_receive(rest: Option<&[u8]>) -> Decoded<'_> {
    const SHAPE: &str = "RECEIVE|queue|max|wait_ms|hold_ms";
    let [queue, max, wait_ms, hold_ms] = at_least(1, rest, SHAPE)?;
    if hold_ms.contains(&b'|') {
        return Err(wrong_fields(SHAPE));
    }
    Ok(Command::Receive {
        queue: queue_field(queue)?,
        max: optional(max, "a number of messages", 1..=RECEIVE_MAX)?.unwrap_or(1),
        wait_ms: optional(wait_ms, "a wait in milliseconds", 0..=WAIT_MS_MAX)?.unwrap_or(0),
        hold_ms: optional(hold_ms, "a timeout in milliseconds", 0..=HOLD_MS_MAX)?,
    })
}

pub(super) fn decode_done(rest: Option<&[u8]>) -> Decoded<'_> {
    let [queue, list] = exactly(rest, "DONE|queue|receipt,receipt")?;
    let queue = queue_field(queue)?;
    if memchr::memchr_iter(b',', list).count() >= RECEIVE_MAX as usize {
        let text = format!("a DONE has at most {RECEIVE_MAX} receipts: send several");
        return Err(ErrorCode::TooLarge.with(&text));
    }
    let receipts = list.split(|byte| *byte == b',').map(receipt_field).collect::<Result<_, _>>()?;
    Ok(Command::Done { queue, receipts })
}

pub(super) fn decode_return(rest: Option<&[u8]>) -> Decoded<'_> {
    let [queue, receipt, delay_ms, reason] =
        at_least(2, rest, "RETURN|queue|receipt|delay_ms|reason")?;
    Ok(Command::Return {
        queue: queue_field(queue)?,
        receipt: receipt_field(receipt)?,
        delay_ms: optional(delay_ms, "a delay in milliseconds", 0..=DELAY_MS_MAX)?.unwrap_or(0),
        reason: unescape(reason).map_err(|_| bad_escape("reason"))?,
    })
}

pub(super) fn decode_hold(rest: Option<&[u8]>) -> Decoded<'_> {
    let [queue, receipt, hold_ms] = exactly(rest, "HOLD|queue|receipt|ms")?;
    Ok(Command::Hold {
        queue: queue_field(queue)?,
        receipt: receipt_field(receipt)?,
        hold_ms: within(hold_ms, "a timeout in milliseconds", 0..=HOLD_MS_MAX)?,
    })
}

/// Splits a line into N fields, of which the first `needed` are required. A missing optional field is returned as
/// empty. The last field may contain the separator `|`.
fn at_least<'a, const N: usize>(
    needed: usize,
    rest: Option<&'a [u8]>,
    shape: &str,
) -> Result<[&'a [u8]; N], WireError> {
    let mut given = rest.into_iter().flat_map(|rest| rest.splitn(N, |byte| *byte == b'|'));
    let cut: [_; N] = std::array::from_fn(|_| given.next());
    if cut[..needed].contains(&None) {
        return Err(wrong_fields(shape));
    }
    Ok(cut.map(Option::unwrap_or_default))
}

fn queue_field(field: &[u8]) -> Result<&str, WireError> {
    QueueName::check(field).map_err(|error| ErrorCode::BadTopic.with(&error.0))
}

fn receipt_field(field: &[u8]) -> Result<Receipt, WireError> {
    std::str::from_utf8(field).unwrap_or_default().parse().map_err(|error: QueueError| {
        ErrorCode::BadNumber.with(&format!("'{}' is not valid: {error}", printable(field)))
    })
}

fn within(field: &[u8], what: &str, range: RangeInclusive<u32>) -> Result<u32, WireError> {
    let value = number(field, what).ok().and_then(|value| u32::try_from(value).ok());
    value.filter(|value| range.contains(value)).ok_or_else(|| {
        let (field, min, max) = (printable(field), range.start(), range.end());
        let text = format!("'{field}' is not {what}: write a whole number from {min} to {max}");
        ErrorCode::BadNumber.with(&text)
    })
}

fn optional(
    field: &[u8],
    what: &str,
    range: RangeInclusive<u32>,
) -> Result<Option<u32>, WireError> {
    (!field.is_empty()).then(|| within(field, what, range)).transpose()
}
