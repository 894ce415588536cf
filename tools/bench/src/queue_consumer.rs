//! The worker of the load generator: a connection that receives the messages of a queue and acknowledges them.
//!
//! The payloads are numbered from 0. Each message must have the next number, so a message that is lost, duplicated or
//! out of order ends the measurement with an error.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};

use crate::connection::Connection;
use crate::record_generator::record_number;
use crate::systems::{BATCH_SIZE, WorkerCodec};

/// A connection that receives and acknowledges messages.
pub struct QueueConsumer {
    conn: Connection,
    codec: Box<dyn WorkerCodec>,
    received: u64,
}

impl QueueConsumer {
    pub fn connect(address: SocketAddr, codec: Box<dyn WorkerCodec>) -> Result<Self> {
        let mut conn = Connection::connect(address)?;
        codec.open(&mut conn)?;
        Ok(Self {
            conn,
            codec,
            received: 0,
        })
    }

    /// Receives and acknowledges `messages` messages in batches. One write acknowledges a batch and requests the next
    /// one.
    ///
    /// # Errors
    /// When the server fails, or a message is not the next one.
    pub fn drain(&mut self, messages: u64) -> Result<()> {
        let end = self.received + messages;
        while self.received < end {
            self.request(BATCH_SIZE.min(end - self.received))?;
            self.await_messages()?;
            self.codec.ack(&mut self.conn.out);
        }
        self.await_responses()
    }

    /// Receives `messages` messages in batches, and does not acknowledge them.
    ///
    /// # Errors
    /// When the server fails, or a message is not the next one.
    pub fn receive_without_ack(&mut self, messages: u64) -> Result<()> {
        let end = self.received + messages;
        while self.received < end {
            self.request(BATCH_SIZE.min(end - self.received))?;
            self.await_messages()?;
        }
        Ok(())
    }

    /// Requests `count` messages, and does not wait for them.
    ///
    /// # Errors
    /// When the server has closed the connection.
    pub fn request(&mut self, count: u64) -> Result<()> {
        self.codec.request(count, &mut self.conn.out);
        self.conn.flush().map(drop)
    }

    /// Waits for the requested messages, and acknowledges them.
    ///
    /// # Errors
    /// When the server fails, or a message is not the next one.
    pub fn await_and_ack(&mut self) -> Result<()> {
        self.await_messages()?;
        self.codec.ack(&mut self.conn.out);
        self.await_responses()
    }

    fn await_messages(&mut self) -> Result<()> {
        let before = self.received;
        self.await_responses()?;
        ensure!(
            self.received > before,
            "the queue is empty, but message {before} is expected"
        );
        Ok(())
    }

    fn await_responses(&mut self) -> Result<()> {
        let Self {
            conn,
            codec,
            received,
        } = self;
        conn.flush()?;

        while !codec.is_idle() {
            conn.wait()
                .with_context(|| format!("received {received} messages"))?;
            let mut error = None;
            conn.receive(|bytes, out| {
                codec.parse(bytes, out, &mut |message| {
                    let number = record_number(message.payload);
                    if number != Some(*received) && error.is_none() {
                        error = Some(format!(
                            "message {number:?} was received, but {received} was expected"
                        ));
                    }
                    *received += 1;
                })
            })?;
            if let Some(error) = error {
                return Err(anyhow::Error::msg(error));
            }
            conn.flush()?;
        }
        Ok(())
    }
}
