//! The worker of the load generator: a connection that receives the messages of a queue and finishes them.
//!
//! The payloads are numbered from 0. Each message must have the next number, so a message that is lost, repeated or out
//! of order ends the measurement with an error.

use std::net::SocketAddr;

use anyhow::{Context, ensure};

use crate::load::number_of;
use crate::peers::{BATCH, Worker};
use crate::wire::Wire;

/// A connection that receives and finishes messages.
pub struct Working {
    wire: Wire,
    worker: Box<dyn Worker>,
    received: u64,
}

impl Working {
    /// Connects.
    ///
    /// # Errors
    /// When the server cannot be reached, or refuses the connection.
    pub fn connect(address: SocketAddr, worker: Box<dyn Worker>) -> anyhow::Result<Self> {
        let mut wire = Wire::connect(address)?;
        worker.open(&mut wire)?;
        Ok(Self { wire, worker, received: 0 })
    }

    /// Receives and finishes `messages` messages in batches. One write finishes a batch and requests the next one.
    ///
    /// # Errors
    /// When the server fails, or a message is not the next one.
    pub fn drain(&mut self, messages: u64) -> anyhow::Result<()> {
        let end = self.received + messages;
        while self.received < end {
            self.request(BATCH.min(end - self.received))?;
            self.await_messages()?;
            self.worker.finish(&mut self.wire.out);
        }
        self.await_answers()
    }

    /// Receives `messages` messages in batches, and does not finish them.
    ///
    /// # Errors
    /// When the server fails, or a message is not the next one.
    pub fn hold(&mut self, messages: u64) -> anyhow::Result<()> {
        let end = self.received + messages;
        while self.received < end {
            self.request(BATCH.min(end - self.received))?;
            self.await_messages()?;
        }
        Ok(())
    }

    /// Requests `count` messages, and does not wait for them.
    ///
    /// # Errors
    /// When the server has closed the connection.
    pub fn request(&mut self, count: u64) -> anyhow::Result<()> {
        self.worker.request(count, &mut self.wire.out);
        self.wire.flush().map(drop)
    }

    /// Waits for the requested messages, and finishes them.
    ///
    /// # Errors
    /// When the server fails, or a message is not the next one.
    pub fn complete(&mut self) -> anyhow::Result<()> {
        self.await_messages()?;
        self.worker.finish(&mut self.wire.out);
        self.await_answers()
    }

    fn await_messages(&mut self) -> anyhow::Result<()> {
        let before = self.received;
        self.await_answers()?;
        ensure!(self.received > before, "the queue is empty, but message {before} is due");
        Ok(())
    }

    fn await_answers(&mut self) -> anyhow::Result<()> {
        let Self { wire, worker, received } = self;
        wire.flush()?;
        while !worker.is_answered() {
            wire.wait().with_context(|| format!("received {received} messages"))?;
            let mut wrong = None;
            wire.receive(|bytes, out| {
                worker.take(bytes, out, &mut |message| {
                    let number = number_of(message.payload);
                    if number != Some(*received) && wrong.is_none() {
                        wrong = Some(format!("message {number:?} came, but {received} was due"));
                    }
                    *received += 1;
                })
            })?;
            wrong.map_or(Ok(()), Err).map_err(anyhow::Error::msg)?;
            wire.flush()?;
        }
        Ok(())
    }
}
