//! Tests of the task that stores alert events at the broker. The task sends many records at once, but keeps the records
//! of each alert in order.

use std::time::Duration;

use aklight_client::ClientConfig;
use aklight_common::clock::SystemClock;
use aklight_consumer::alert_events::publish_alert_events;
use aklight_consumer::alerts::AlertEvent;
use tokio::sync::mpsc;

use crate::support::{FakeBroker, TIMEOUT};

/// Stores records at a broker, with sequence numbers that begin at `first`. Returns the sequence
/// numbers in the order in which `publish_alert_events` reported their records as done.
async fn publish(broker: &FakeBroker, first: u64, records: &[(&str, &str)]) -> Vec<u64> {
    let config = ClientConfig::new(vec![broker.address.to_string()], "c1.alerts");
    let (alert_events, queue) = mpsc::channel(records.len());
    let (done_tx, mut done) = mpsc::channel(records.len());
    for (sequence, (topic, payload)) in (first..).zip(records) {
        let topic = (*topic).to_owned();
        let payload = (*payload).to_owned();
        alert_events
            .try_send(AlertEvent {
                sequence,
                topic,
                payload,
            })
            .expect("capacity");
    }

    drop(alert_events);
    let published = async {
        publish_alert_events(config, first, SystemClock::shared(), queue, done_tx).await;
        std::iter::from_fn(|| done.try_recv().ok()).collect()
    };
    tokio::time::timeout(TIMEOUT, published)
        .await
        .expect("the publisher ends after all responses")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_broker_does_not_reorder_the_events_of_an_alert() {
    let broker = FakeBroker::start_ordered();
    broker.lock().busy = 1;
    let records = [
        ("alerts/hot/a", "firing"),
        ("alerts/hot/b", "firing"),
        ("alerts/hot/a", "ok"),
        ("alerts/hot/a", "firing"),
    ];
    assert_eq!(publish(&broker, 1, &records).await, [1, 2, 3, 4]);

    let log = broker.lock();
    let payloads_of = |topic: &str| {
        let payloads_of = log.partitions[0]
            .iter()
            .filter(|record| record.topic == topic);
        payloads_of.map(|record| record.text()).collect::<Vec<_>>()
    };
    assert_eq!(payloads_of("alerts/hot/a"), ["firing", "ok", "firing"]);
    assert_eq!(payloads_of("alerts/hot/b"), ["firing"]);
}

/// The broker stored a record long ago, but the consumer was killed before it removed the record
/// from its state file. When the consumer sends the record again, the broker refuses its sequence
/// number as too old. The consumer then treats the record as stored and stops retrying.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_with_an_expired_sequence_number_counts_as_stored() {
    let broker = FakeBroker::start_ordered();
    assert_eq!(
        publish(&broker, 9_000, &[("alerts/hot/b", "firing")]).await,
        [9_000]
    );
    let again = publish(&broker, 1, &[("alerts/hot/a", "firing")]);
    assert_eq!(
        tokio::time::timeout(Duration::from_secs(10), again).await,
        Ok(vec![1])
    );
    assert_eq!(broker.lock().partitions[0].len(), 1);
}
