//! A connection that sends and receives frames, for the clients of Kafka and MQTT.

use std::io;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use super::Kit;
use super::connection::PATIENCE;
use crate::gates::Protocol;

/// Why a client leaves its connection.
pub enum Stop {
    /// The connection is lost, or its broker has a problem.
    Lost,
    /// A broker has violated a guarantee. The string describes the violation.
    Broken(String),
}

/// Returns [`Stop::Broken`] with the text from `complaint` if `holds` is false.
pub fn expect(holds: bool, complaint: impl FnOnce() -> String) -> Result<(), Stop> {
    if holds { Ok(()) } else { Err(Stop::Broken(complaint())) }
}

pub struct Frames {
    stream: DuplexStream,
    unread: Vec<u8>,
    /// The number that identifies this connection within the simulation.
    pub number: u32,
}

/// Connects to a random broker and calls `converse` with the connection. Repeats this until `converse` returns
/// `Ok(true)` or reports that a broker has violated a guarantee.
pub async fn keep_conversing(
    kit: &mut Kit,
    protocol: Protocol,
    mut converse: impl AsyncFnMut(&mut Kit, Frames) -> Result<bool, Stop>,
) {
    loop {
        let brokers = kit.gates.brokers();
        if let Some((stream, _)) =
            kit.dice.pick(&brokers).and_then(|id| kit.gates.connect(*id, protocol))
        {
            let frames = Frames { stream, unread: Vec::new(), number: kit.teller.connection() };
            match converse(kit, frames).await {
                Ok(true) => break,
                Err(Stop::Broken(complaint)) => {
                    break kit.progress.complaints.lock().push(complaint);
                }
                Ok(false) | Err(Stop::Lost) => {}
            }
        }
        kit.pause_ms(1, 300).await;
    }
    kit.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

impl Frames {
    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), Stop> {
        timeout(PATIENCE, self.stream.write_all(bytes))
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or(Stop::Lost)
    }

    /// Returns the next frame. The function `length` computes the length of a frame from its first bytes.
    pub async fn next(
        &mut self,
        length: fn(&[u8]) -> io::Result<Option<usize>>,
    ) -> Result<Vec<u8>, Stop> {
        loop {
            let length = length(&self.unread).map_err(|error| Stop::Broken(error.to_string()))?;
            if let Some(length) = length.filter(|length| *length <= self.unread.len()) {
                return Ok(self.unread.drain(..length).collect());
            }
            if !matches!(
                timeout(PATIENCE, self.stream.read_buf(&mut self.unread)).await,
                Ok(Ok(1..))
            ) {
                return Err(Stop::Lost);
            }
        }
    }
}
