//! Records every change of an alert's state under `alerts/{rule}/{topic}`.
//!
//! The key of a record is its topic, so that the changes of one alert keep their order.
//!
//! One task sends the records in the order of their sequence numbers, each with PRODUCE_ONCE. A record that was not
//! removed from the state file before a crash is resent under its old sequence number, and the broker stores it once.
//!
//! Many records are in flight at once, because thousands of alerts may fire together, and one alert may change with
//! each sample. A broker lets no record overtake one that it has refused. The records are reported as published in the
//! order of their sequence numbers.

use aklight_client::{ClientConfig, Producer};
use aklight_common::clock::SharedClock;
use aklight_protocol::wire::ErrorCode;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::sync::mpsc;
use tracing::{debug, warn};

use crate::alerts::AlertEvent;

/// Publishes the queued alert events until the queue is closed. When the broker has responded to one, sends its
/// sequence number to `published`.
///
/// Invariant: the first record has the sequence number `next_sequence`, and each further sequence number is one higher.
pub async fn publish_alert_events(
    config: ClientConfig,
    next_sequence: u64,
    clock: SharedClock,
    mut alert_events: mpsc::Receiver<AlertEvent>,
    published: mpsc::Sender<u64>,
) {
    let producer = Producer::open(config, next_sequence, clock);
    let mut in_flight = FuturesOrdered::new();
    let mut forbidden = 0_u64;
    loop {
        tokio::select! {
            Some(AlertEvent { sequence, topic, payload }) = alert_events.recv() => {
                // `enqueue` waits if too many records are in flight.
                let receipt = producer.enqueue(&topic, topic.as_bytes(), payload.as_bytes()).await;
                assert_eq!(receipt.sequence(), sequence, "sent in order, without a gap");
                in_flight.push_back(async move { (sequence, topic, receipt.wait().await) });
            }
            Some((sequence, topic, result)) = in_flight.next() => {
                match result {
                    Ok(_) => {}
                    // The broker has already seen a much higher sequence number from this producer. So this record was
                    // stored earlier, before the consumer crashed.
                    Err(error) if error.code() == Some(ErrorCode::BadSequence) => {
                        debug!(%topic, sequence, "recorded by an earlier run");
                    }
                    // Without permission, every record is refused. Only the 1st, 2nd, 4th, ... refusal is logged.
                    Err(error) if error.code() == Some(ErrorCode::Forbidden) => {
                        forbidden += 1;
                        if forbidden.is_power_of_two() {
                            warn!(%topic, %error, count = forbidden, "the broker refused to record an alert");
                        }
                    }
                    Err(error) => warn!(%topic, %error, "the broker refused to record an alert"),
                }
                if published.send(sequence).await.is_err() {
                    return;
                }
            }
            else => return,
        }
    }
}
