//! A persistent consumer of a run with streams. It often disconnects for seconds, so that it has to catch up across
//! changes of streams.

use aklight_common::BrokerId;
use aklight_oracle::{StoredRecord, StreamEvent};
use aklight_protocol::wire::{Command, Reply};

use super::PROBE_PAYLOAD;
use crate::client::ClientContext;
use crate::client::connection::{Connection, ConnectionLost};

/// Consumes records until the simulation ends. `subscription` is the consumer's id and its pattern.
pub async fn consume(
    consumer: u32,
    subscription: (&'static str, &'static str),
    mut ctx: ClientContext,
) {
    let mut last_broker = None;
    loop {
        if let Some(connection) = Connection::connect_any(&mut ctx, last_broker) {
            last_broker = Some(connection.broker);
            // However the session ends, the next one continues at the stored positions.
            let _ = run_session(consumer, subscription, &mut ctx, connection).await;
        }
        let pause_ms_max = if !ctx.is_draining() && ctx.rng.one_in(3) {
            8000
        } else {
            300
        };
        ctx.pause_ms(10, pause_ms_max).await;
    }
}

async fn run_session(
    consumer: u32,
    (id, pattern): (&'static str, &'static str),
    ctx: &mut ClientContext,
    mut connection: Connection,
) -> Result<(), ConnectionLost> {
    connection
        .send(&[Command::RegisterConsumer {
            id,
            persistent: true,
        }])
        .await?;

    let line = connection.read_response().await?;
    if !matches!(Reply::decode(&line), Ok(Reply::OkPositions(_))) {
        return Err(ConnectionLost);
    }

    connection
        .request_ok(&Command::Subscribe { pattern })
        .await?;
    let broker = BrokerId(connection.broker);
    for _ in 0..ctx.rng.between(20, 1500) {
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
            return Err(ConnectionLost);
        };

        if *payload != *PROBE_PAYLOAD {
            let position = (partition, offset);
            let topic = topic.as_bytes();
            let stored = StoredRecord::decode(position, topic, &key, &payload, attributes.get());
            ctx.recorder.stream(&StreamEvent::Delivered {
                consumer,
                broker,
                stored,
            });
        }

        if ctx.rng.one_in(12) {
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
