//! `POST /api/alerts/test`: has the consumers send test notifications, and waits for the results.
//!
//! The broker sends nothing itself, so the test takes the same way as an alert.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_common::record::Record;
use aklight_protocol::api::{ChannelTest, ChannelTestResponse, SettingKind, TestDelivery};
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, ConsumerStatus, DeliveryRecord, DeliveryStatus,
    MonitoringTopic, NO_CONSUMER_MESSAGE, Payload as _, topics,
};
use aklight_rules::Channel;
use aklight_store::StoreHandle;
use aklight_store::reading::{ReadScope, SubscriptionSet};
use axum::Json;
use axum::http::StatusCode;
use tokio::time::{Instant, sleep};

use crate::AuthenticatedStore;
use crate::api::actions;
use crate::api::latest::{latest_json, parse_patterns};
use crate::body::JsonBody;
use crate::problem::Problem;

/// How long a consumer may take to apply a channel that was just saved.
const APPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// How long the test of one channel waits for the response of its service. A user of the web UI waits for that.
const ONE_CHANNEL_TIMEOUT: Duration = Duration::from_secs(15);

/// The same for a test of all channels. It is long, because a mail server may scan a message for viruses first.
const ALL_CHANNELS_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum size of the records of one test together. A real one has a few hundred bytes, but any consumer can write
/// others, whose lists take ten times their size in memory.
const DELIVERIES_BYTES_MAX: usize = 1 << 20;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the number of channels of all active consumers. The console is left out, because it records no delivery.
async fn count_channels(store: &StoreHandle) -> Result<usize, Problem> {
    let records = latest_json(store, &[topics::CONSUMER_STATUSES], &store.request_budget()).await?;
    let now_ms = store.now_ms();
    let statuses: Vec<_> = records
        .iter()
        .filter(|record| record.active_consumer(now_ms).is_some())
        .map(|record| ConsumerStatus::from_value(&record.payload).unwrap_or_default())
        .collect();
    if statuses.is_empty() {
        return Err(Problem::new(StatusCode::CONFLICT, NO_CONSUMER_MESSAGE));
    }

    Ok(statuses
        .iter()
        .flat_map(|status| &status.channels)
        .filter(|name| name.as_str() != Channel::Console.as_str())
        .count())
}

/// Returns the number of consumers that use the current revision of a channel, as soon as there is one.
async fn wait_until_applied(store: &StoreHandle, name: &str) -> Result<usize, Problem> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    loop {
        let channel = super::all_of_kind(store, SettingKind::Channels)
            .await?
            .into_iter()
            .find(|setting| setting.name == name);
        let channel = channel.ok_or_else(|| {
            Problem::new(StatusCode::NOT_FOUND, format!("there is no channel {name}"))
        })?;
        if !channel.applied_by.is_empty() {
            return Ok(channel.applied_by.len());
        }

        if channel.error.is_some() || Instant::now() >= deadline {
            let reason = channel.error.unwrap_or_else(|| {
                "check that a consumer of this release runs, with the role consumer".to_owned()
            });
            return Err(Problem::new(
                StatusCode::CONFLICT,
                format!("no consumer uses the channel {name}: {reason}"),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends a test notification through one channel or all, and returns the result for each recipient.
///
/// It also needs the permission to read `consumers/#` and `deliveries/#`, and `admin #` if it names a channel.
#[cfg_attr(test, utoipa::path(post, path = "/api/alerts/test", request_body = ChannelTest,
    responses((status = 200, description = "The results, which may be failures", body = ChannelTestResponse),
        (status = 404, description = "There is no such channel"),
        (status = 409, description = "No running consumer uses the channel"))))]
pub(crate) async fn handler(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(ChannelTest { channel, by }): JsonBody<ChannelTest>,
) -> Result<Json<ChannelTestResponse>, Problem> {
    let (expected, timeout) = match &channel {
        Some(name) => (wait_until_applied(&store, name).await?, ONE_CHANNEL_TIMEOUT),
        None => (count_channels(&store).await?, ALL_CHANNELS_TIMEOUT),
    };

    let patterns = parse_patterns(&[topics::ALL_DELIVERIES])?;
    let mut subscriptions = SubscriptionSet::default();
    store.authorize_read(&patterns)?;
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;
    store.subscribe(&mut subscriptions, &patterns[0], store.ends(&patterns))?;

    let by = by.unwrap_or_else(actions::default_user);
    let action = ActionRecord {
        channel: channel.clone(),
        ..ActionRecord::new(ActionKind::Test, ALL_RULES, "#", &by, store.now_ms())
    };
    actions::write(&store, &action).await?;

    let deadline = Instant::now() + timeout;
    let mut progress = TestProgress {
        channel,
        expected,
        deliveries: BTreeMap::new(),
        record_bytes: 0,
    };
    while Instant::now() < deadline && !progress.is_complete() {
        sleep(POLL_INTERVAL).await;
        let mut add = |_, _, record: &Record<'_>| progress.add(record);
        while store.push(&mut subscriptions, &mut add)?.has_more && Instant::now() < deadline {
            tokio::task::yield_now().await;
        }

        if progress.is_over_limit() {
            return Err(Problem::new(
                StatusCode::CONFLICT,
                "the consumers report too many results of this test: see `aklight alerts deliveries`",
            ));
        }
    }
    Ok(Json(progress.into_response()))
}

/// What is known about the notifications of one test.
struct TestProgress {
    /// The name of the only channel that is tested.
    channel: Option<String>,
    /// The least number of notifications that the consumers will send.
    expected: usize,
    /// The newest record of each notification, by its id.
    deliveries: BTreeMap<String, ObservedDelivery>,
    /// The size of all records of this test so far.
    record_bytes: usize,
}

impl TestProgress {
    /// Takes a record of a delivery into account, if it belongs to this test.
    fn add(&mut self, record: &Record<'_>) {
        if record.payload.len() > DELIVERIES_BYTES_MAX {
            return;
        }
        let Some(MonitoringTopic::Delivery { consumer, .. }) = MonitoringTopic::parse(record.topic)
        else {
            return;
        };

        // The notification of an earlier test may still be retried, so only a first record begins a delivery.
        let delivery = DeliveryRecord::from_json(record.payload).unwrap_or_default();
        let is_first = delivery.topic == topics::ACTIONS
            && delivery.status == Some(DeliveryStatus::Queued)
            && delivery.tested == self.channel;
        if !is_first && !self.deliveries.contains_key(&delivery.id) {
            return;
        }

        self.record_bytes += record.topic.len() + record.payload.len();
        if !self.is_over_limit() {
            let id = delivery.id.clone();
            let observed = ObservedDelivery {
                consumer: consumer.to_owned(),
                record: delivery,
            };
            self.deliveries.insert(id, observed);
        }
    }

    fn is_over_limit(&self) -> bool {
        self.record_bytes > DELIVERIES_BYTES_MAX
    }

    fn is_complete(&self) -> bool {
        self.deliveries.len() >= self.expected
            && self.deliveries.values().all(ObservedDelivery::has_result)
    }

    fn into_response(self) -> ChannelTestResponse {
        let is_success = !self.deliveries.is_empty()
            && self.deliveries.values().all(ObservedDelivery::is_accepted);
        let deliveries = self
            .deliveries
            .into_values()
            .map(ObservedDelivery::into_view);
        ChannelTestResponse {
            is_success,
            deliveries: deliveries.collect(),
        }
    }
}

/// The record of a delivery, with the consumer that its topic names.
struct ObservedDelivery {
    consumer: String,
    record: DeliveryRecord,
}

impl ObservedDelivery {
    fn is_accepted(&self) -> bool {
        self.record.status.is_some_and(DeliveryStatus::is_accepted)
    }

    fn has_result(&self) -> bool {
        self.is_accepted() || self.record.reason.is_some()
    }

    fn into_view(self) -> TestDelivery {
        let record = self.record;
        TestDelivery {
            id: record.id,
            consumer: self.consumer,
            channel: record.channel,
            to: record.to.unwrap_or_default(),
            status: record.status.map_or("", DeliveryStatus::as_str).to_owned(),
            reason: record.reason,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_keeps_a_limited_amount_of_records() {
        let mut progress = TestProgress {
            channel: None,
            expected: 1,
            deliveries: BTreeMap::new(),
            record_bytes: 0,
        };
        let topic = MonitoringTopic::Delivery {
            consumer: "c1",
            channel: "webhook",
        }
        .to_string();

        for number in 0..10 {
            let delivery = DeliveryRecord {
                id: number.to_string(),
                topic: topics::ACTIONS.to_owned(),
                status: Some(DeliveryStatus::Queued),
                to: Some("x".repeat(DELIVERIES_BYTES_MAX / 4)),
                ..DeliveryRecord::default()
            };
            progress.add(&Record::new(&topic, b"", delivery.to_json().as_bytes()));
        }

        assert!(progress.is_over_limit());
        assert_eq!(progress.deliveries.len(), 3);
    }
}
