//! The requests that only the leader of a partition can answer, and their form between brokers.
//!
//! A request is JSON. An answer is a checksum, JSON, and the records of the messages that a worker receives.

use std::io;
use std::time::Duration;

use aklight_common::queue::QueueName;
use aklight_queue::Fact;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::tasks::Tasks;
use crate::error::StoreError;
use crate::message::{checked, get_body, get_bytes, open, put_body, put_bytes, seal};
use crate::partition::desk::{Wanted, Written};

/// A request to the leader. Every request is safe to repeat.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Hands out messages to the worker `by`.
    Receive { queue: QueueName, wanted: Wanted, by: String },
    /// Writes a fact, which is a change of the queue's state.
    Write { queue: QueueName, fact: Fact },
    /// Moves messages to another queue, such as dead letters back to their origin. One request moves a limited number.
    /// Only messages with an id below `below` are moved, and only if no worker holds them.
    Redrive { queue: QueueName, to: Option<QueueName>, below: u64 },
    /// Saves unfinished messages before the offset `below` from retention, by copying them to the end of the log. One
    /// request copies at most one batch.
    Carry { below: u64 },
}

/// The answer of the leader. Only one of the two fields is filled, depending on the request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QueueAnswer {
    pub written: Written,
    pub tasks: Tasks,
}

/// The form in which the leader sends a `StoreError` to another broker. Errors without a variant here become `Broken`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Refusal {
    Busy(String),
    Unavailable(String),
    Unknown(String),
    Broken(String),
}

impl Request {
    /// Returns how long the leader may wait for messages.
    pub(super) fn wait(&self) -> Duration {
        match self {
            Self::Receive { wanted, .. } => Duration::from_millis(wanted.wait_ms.into()),
            _ => Duration::ZERO,
        }
    }
}

pub(super) fn encode_answer(answer: Result<QueueAnswer, StoreError>) -> Bytes {
    let answer = answer.map_err(|error| match error {
        StoreError::Busy(text) => Refusal::Busy(text),
        StoreError::Unavailable(text) => Refusal::Unavailable(text),
        StoreError::Unknown(text) => Refusal::Unknown(text),
        other => Refusal::Broken(other.to_string()),
    });
    // Encoding fails only for maps whose keys are not text, and an answer has none.
    let head = serde_json::to_vec(&answer).unwrap_or_default();
    let body = answer.map(|answer| answer.tasks.body).unwrap_or_default();
    let mut out = checked(64 + head.len() + body.bytes.len());
    put_bytes(&mut out, &head);
    put_body(&mut out, &body);
    seal(out)
}

pub(super) fn decode_answer(message: Bytes) -> Result<QueueAnswer, StoreError> {
    let decode = || -> io::Result<Result<QueueAnswer, Refusal>> {
        let mut message = open(message)?;
        let mut answer: Result<QueueAnswer, _> = serde_json::from_slice(&get_bytes(&mut message)?)?;
        if let Ok(answer) = &mut answer {
            answer.tasks.body = get_body(&mut message)?;
        }
        Ok(answer)
    };
    let answer = decode().map_err(|error| StoreError::Unknown(error.to_string()))?;
    answer.map_err(|refusal| match refusal {
        Refusal::Busy(text) => StoreError::Busy(text),
        Refusal::Unavailable(text) => StoreError::Unavailable(text),
        Refusal::Unknown(text) => StoreError::Unknown(text),
        Refusal::Broken(text) => StoreError::Broken(text),
    })
}
