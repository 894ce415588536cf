//! The connections of one Kafka client. It repeats requests as real clients do, and some of them arrive late.

use std::collections::BTreeMap;

use aklight_kafka::codec::api::ApiKey;
use aklight_kafka::codec::wire::{Decoder, Encoder, frame_length};
use aklight_workloads::ClientHarness;

use crate::client::ClientContext;
use crate::client::frames::FramedConnection;
use crate::listeners::Protocol;

/// An error code of Kafka's protocol.
pub type ErrorCode = i16;

/// `REQUEST_TIMED_OUT`. The client also reports it when it gives up.
const TIMED_OUT: ErrorCode = 7;

/// The codes after which clients repeat a request: `NOT_LEADER_OR_FOLLOWER`, `REQUEST_TIMED_OUT`,
/// `COORDINATOR_NOT_AVAILABLE`, `NOT_COORDINATOR`, `CONCURRENT_TRANSACTIONS`, `KAFKA_STORAGE_ERROR` and
/// `UNSTABLE_OFFSET_COMMIT`.
const RETRIABLE: [ErrorCode; 7] = [6, TIMED_OUT, 15, 16, 51, 56, 88];

const ATTEMPTS_MAX: usize = 12;

/// One in this many requests that change something is delayed, until after the client has repeated it.
const DELAY_ONE_IN: u64 = 20;

pub struct KafkaConnections {
    pub ctx: ClientContext,
    open: BTreeMap<u64, FramedConnection>,
    coordinator: Option<u64>,
    /// The broker for records. It need not lead their partition.
    broker: Option<u64>,
    /// The requests that are still on their way, on connections that the client has abandoned.
    delayed: Vec<(FramedConnection, Vec<u8>)>,
}

fn encode(key: ApiKey, version: i16, body: impl FnOnce(&mut Encoder) -> &mut Encoder) -> Vec<u8> {
    let mut out = Encoder::new(version);
    out.i16(key as i16)
        .i16(version)
        .i32(0)
        .string("sim")
        .is_flexible = key.is_flexible(version);
    body(out.tagged_fields()).tagged_fields();
    out.finish().unwrap_or_default()
}

/// Skips the part of a response that precedes the fields of its only partition.
pub fn skip_to_partition(reader: &mut Decoder<'_>) -> Option<()> {
    let count_bytes = if reader.is_flexible { 1 } else { 4 };
    (
        reader.take(count_bytes)?,
        reader.string()?,
        reader.take(count_bytes + 4)?,
    )
        .2
        .first()
        .map(drop)
}

async fn exchange(connection: &mut FramedConnection, request: &[u8]) -> Option<Vec<u8>> {
    connection.send(request).await.ok()?;
    connection.next(frame_length).await.ok()
}

impl KafkaConnections {
    pub const fn new(ctx: ClientContext) -> Self {
        Self {
            ctx,
            open: BTreeMap::new(),
            coordinator: None,
            broker: None,
            delayed: Vec::new(),
        }
    }

    /// Sends a request until it has a final response. `read` returns the error code and the result of a response.
    pub async fn request<T>(
        &mut self,
        key: ApiKey,
        version: i16,
        body: impl FnOnce(&mut Encoder) -> &mut Encoder,
        read: impl Fn(&mut Decoder<'_>) -> Option<(ErrorCode, T)>,
    ) -> Result<T, ErrorCode> {
        let request = encode(key, version, body);
        let is_for_records = matches!(key, ApiKey::Produce | ApiKey::Fetch);
        let may_be_late = matches!(
            key,
            ApiKey::Produce | ApiKey::EndTxn | ApiKey::TxnOffsetCommit
        );
        for _ in 0..ATTEMPTS_MAX {
            self.deliver_delayed().await;
            let broker = if is_for_records {
                self.broker()
            } else {
                self.coordinator().await
            };
            if let Some(frame) = self.send(broker, &request, may_be_late).await {
                let mut reader = Decoder {
                    rest: &frame[8..],
                    version,
                    is_flexible: key.is_flexible(version),
                };
                match reader
                    .tagged_fields()
                    .and_then(|()| read(&mut reader))
                    .expect("a broker sends valid responses")
                {
                    (0, result) => return Ok(result),
                    (code, _) if !RETRIABLE.contains(&code) => return Err(code),
                    _ => {}
                }
            }

            *if is_for_records {
                &mut self.broker
            } else {
                &mut self.coordinator
            } = None;
            self.ctx.pause_ms(5, 200).await;
        }
        Err(TIMED_OUT)
    }

    fn broker(&mut self) -> Option<u64> {
        if self.broker.is_none() || self.ctx.rng.one_in(30) {
            self.broker = self.ctx.random_broker();
        }
        self.broker
    }

    async fn coordinator(&mut self) -> Option<u64> {
        if self.coordinator.is_none() {
            let broker = self.ctx.random_broker();
            let request = encode(ApiKey::FindCoordinator, 0, |out| out.string("g"));
            let frame = self.send(broker, &request, false).await?;
            self.coordinator = u64::try_from(Decoder::new(&frame[10..]).i32()?).ok();
        }
        self.coordinator
    }

    async fn deliver_delayed(&mut self) {
        if !self.delayed.is_empty() && self.ctx.rng.one_in(5) {
            let (mut connection, request) = self.delayed.remove(0);
            // Nobody waits for the response.
            let _ = connection.send(&request).await;
        }
    }

    /// Returns the response to a request, or `None` if the connection has failed.
    async fn send(
        &mut self,
        broker: Option<u64>,
        request: &[u8],
        may_be_late: bool,
    ) -> Option<Vec<u8>> {
        let broker = broker?;
        let mut connection = match self.open.remove(&broker) {
            Some(open) => open,
            None => {
                let mut new = FramedConnection::connect(&self.ctx, broker, Protocol::Kafka)?;
                exchange(&mut new, &encode(ApiKey::ApiVersions, 0, |out| out)).await?;
                new
            }
        };
        if may_be_late && self.ctx.rng.one_in(DELAY_ONE_IN) {
            self.delayed.push((connection, request.to_vec()));
            return None;
        }
        let response = exchange(&mut connection, request).await?;
        self.open.insert(broker, connection);
        Some(response)
    }
}
