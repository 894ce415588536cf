//! A connection that sends and receives frames, for the clients of Kafka and MQTT.

use std::io;
use std::sync::atomic::Ordering;

use aklight_workloads::{ClientHarness, EventRecorder};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use super::{ClientContext, RESPONSE_TIMEOUT};
use crate::listeners::Protocol;

/// Why a client leaves its connection.
pub enum SessionError {
    /// The connection is lost, or its broker has a problem.
    Lost,
    /// A broker has violated a guarantee. The string describes the violation.
    Violation(String),
}

/// Returns [`SessionError::Violation`] with the text from `description` if `condition` is false.
pub fn ensure(condition: bool, description: impl FnOnce() -> String) -> Result<(), SessionError> {
    if condition {
        Ok(())
    } else {
        Err(SessionError::Violation(description()))
    }
}

pub struct FramedConnection {
    stream: DuplexStream,
    unread: Vec<u8>,
    /// The number that identifies this connection within the simulation.
    pub number: u32,
}

/// Connects to a random broker and calls `session` with the connection. Repeats this until `session` returns
/// `Ok(true)` or reports that a broker has violated a guarantee.
pub async fn run_sessions(
    ctx: &mut ClientContext,
    protocol: Protocol,
    mut session: impl AsyncFnMut(&mut ClientContext, FramedConnection) -> Result<bool, SessionError>,
) {
    loop {
        let brokers = ctx.listeners.brokers();
        if let Some(frames) = ctx
            .rng
            .pick(&brokers)
            .and_then(|id| FramedConnection::connect(ctx, *id, protocol))
        {
            match session(ctx, frames).await {
                Ok(true) => break,
                Err(SessionError::Violation(description)) => {
                    break ctx.progress.violations.lock().push(description);
                }
                Ok(false) | Err(SessionError::Lost) => {}
            }
        }
        ctx.pause_ms(1, 300).await;
    }
    ctx.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

impl FramedConnection {
    /// Returns `None` if the broker accepts no clients.
    pub fn connect(ctx: &ClientContext, broker: u64, protocol: Protocol) -> Option<Self> {
        let (stream, _) = ctx.listeners.connect(broker, protocol)?;
        Some(Self {
            stream,
            unread: Vec::new(),
            number: ctx.recorder.next_connection_id(),
        })
    }

    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), SessionError> {
        let written = timeout(RESPONSE_TIMEOUT, self.stream.write_all(bytes)).await;
        written.ok().and_then(Result::ok).ok_or(SessionError::Lost)
    }

    /// Returns the next frame. The function `length` computes the length of a frame from its first bytes.
    pub async fn next(
        &mut self,
        length: fn(&[u8]) -> io::Result<Option<usize>>,
    ) -> Result<Vec<u8>, SessionError> {
        loop {
            let length =
                length(&self.unread).map_err(|error| SessionError::Violation(error.to_string()))?;
            if let Some(length) = length.filter(|length| *length <= self.unread.len()) {
                return Ok(self.unread.drain(..length).collect());
            }
            let read = timeout(RESPONSE_TIMEOUT, self.stream.read_buf(&mut self.unread)).await;
            if !matches!(read, Ok(Ok(1..))) {
                return Err(SessionError::Lost);
            }
        }
    }
}
