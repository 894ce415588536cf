//! A persistent consumer of a run with streams. It often disconnects for seconds, so that it has to catch up across
//! changes of streams.

use aklight_common::{BrokerId, Pattern};
use aklight_oracle::{StoredRecord, StreamEvent};
use aklight_protocol::wire::{Command, Reply};

use super::PROBE_PAYLOAD;
use crate::{ClientHarness, Connection, ConnectionError, EventRecorder};

/// The settings of a persistent consumer.
#[derive(Debug, Clone, Copy)]
pub struct StreamConsumerSpec {
    /// The number by which the oracle knows the consumer.
    pub number: u32,
    /// The id with which the consumer registers.
    pub id: &'static str,
    /// Its only subscription.
    pub pattern: &'static str,
}

/// The consumers of the workload.
pub const CONSUMERS: [StreamConsumerSpec; 2] = [
    StreamConsumerSpec {
        number: 0,
        id: "all",
        pattern: "s/#",
    },
    StreamConsumerSpec {
        number: 1,
        id: "some",
        pattern: "s/+/1",
    },
];

impl StreamConsumerSpec {
    /// Reports that the consumer is registered, and must receive all records that are sent from now on.
    pub fn report_subscribed(self, recorder: &impl EventRecorder) {
        let pattern = Pattern::new(self.pattern).expect("the pattern of a consumer is valid");
        recorder.stream(&StreamEvent::Subscribed {
            consumer: self.number,
            pattern,
        });
    }
}

/// Consumes records until it is cancelled.
pub async fn consume(consumer: StreamConsumerSpec, mut ctx: impl ClientHarness) {
    let mut last_broker = None;
    loop {
        if let Some(connection) = Connection::connect_any(&mut ctx, last_broker).await {
            last_broker = Some(connection.broker());
            // However the session ends, the next one continues at the stored positions.
            let _ = run_session(consumer, &mut ctx, connection).await;
        }
        let pause_ms_max = if !ctx.is_draining() && ctx.rng().one_in(3) {
            8000
        } else {
            300
        };
        ctx.pause_ms(10, pause_ms_max).await;
    }
}

async fn run_session(
    consumer: StreamConsumerSpec,
    ctx: &mut impl ClientHarness,
    mut connection: Connection,
) -> Result<(), ConnectionError> {
    connection.register_consumer(consumer.id, true).await?;
    let pattern = consumer.pattern;
    connection
        .request_ok(&Command::Subscribe { pattern })
        .await?;

    let broker = BrokerId(connection.broker());
    for _ in 0..ctx.rng().between(20, 1500) {
        let line = connection.read_response().await?;
        let Ok(Reply::Message {
            topic,
            offset,
            partition,
            key,
            payload,
            attributes,
        }) = Reply::decode(&line)
        else {
            return Err(ConnectionError::UnexpectedReply(line.clone()));
        };

        if *payload != *PROBE_PAYLOAD {
            let position = (partition, offset);
            let topic = topic.as_bytes();
            let stored = StoredRecord::decode(position, topic, &key, &payload, attributes.get());
            ctx.recorder().stream(&StreamEvent::Delivered {
                consumer: consumer.number,
                broker,
                stored,
            });
        }

        if ctx.rng().one_in(12) {
            connection
                .send(&[Command::Ack {
                    topic,
                    offset,
                    partition,
                }])
                .await?;
        }
    }
    Ok(())
}
