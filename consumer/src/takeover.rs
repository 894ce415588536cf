//! Reads the records that another consumer with the same id has stored at a broker, so that this
//! consumer can take over from it. See [`PredecessorState`].

use aklight_client::{Client, ClientConfig, ClientError, HistoryRequest};
use aklight_common::series::{PREFIX, split_pattern};
use aklight_common::{Pattern, PatternError};
use aklight_protocol::monitoring::{MonitoringTopic, topics};
use aklight_protocol::wire::{ErrorCode, HistoryScope};
use aklight_rules::sample::Sample;

use crate::engine::failover::PredecessorState;

/// The reason why the records of another consumer with the same id cannot be read. The caller retries.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Pattern(#[from] PatternError),
}

/// The pattern of the containers' `state` topics. A label on a container can define an alert that fires when samples
/// stop arriving in that container's `state` topic. To check such alerts, a consumer that takes over from another one
/// reads the newest record of each `state` topic.
const STATE_PATTERN: MonitoringTopic<'_> = MonitoringTopic::ContainerSample {
    host: "+",
    container: "+",
    metric: "state",
};

/// A series is still expected to get samples if it had one within this time. It allows for a daily job.
const SERIES_AGE_MS_MAX: u64 = 25 * 3_600_000;

/// Reads the records from which this consumer rebuilds the state of its predecessor, an earlier consumer with the same
/// name. `absence_patterns` matches the topics that are checked for missing samples. `subscribed` matches the topics
/// that this consumer subscribes to.
pub(crate) async fn read_predecessor_state(
    config: &ClientConfig,
    consumer: &str,
    mut absence_patterns: Vec<Pattern>,
    subscribed: &[Pattern],
) -> Result<PredecessorState, TakeoverError> {
    let mut client = Client::connect(config.clone()).await?;
    let infos = client.last(&Pattern::new(topics::ALL_INFOS)?).await?;
    let mut last_samples = Vec::new();
    let mut series = Vec::new();
    absence_patterns.push(STATE_PATTERN.pattern()?);

    for pattern in absence_patterns {
        match client.last(&pattern).await {
            // The consumer reports the rule when its subscription is denied.
            Err(ClientError::Rejected(error)) if error.code == ErrorCode::Forbidden => {}
            last => last_samples.extend(last?),
        }
        if let Some(pattern) = pattern.intersection(&Pattern::new(&format!("{PREFIX}#"))?)
            && split_pattern(&pattern).is_some()
        {
            let now_ms = client.time_ms().await?;
            let request = HistoryRequest::new(
                pattern,
                now_ms.saturating_sub(SERIES_AGE_MS_MAX)..=now_ms,
                HistoryScope::Last,
            );
            match client.history(&request).await {
                Err(ClientError::Rejected(error)) if error.code == ErrorCode::Forbidden => {}
                rows => series.extend(
                    rows?
                        .into_iter()
                        .filter(|row| Sample::from_record(&row.topic, &row.payload).is_ok())
                        .map(|row| row.topic),
                ),
            }
        }
    }

    last_samples.retain(|message| {
        subscribed
            .iter()
            .any(|pattern| pattern.matches(message.topic.as_str()))
    });
    series.retain(|topic| {
        subscribed
            .iter()
            .any(|pattern| pattern.matches(topic.as_str()))
    });

    let alerts = client.last(&Pattern::new(topics::ALL_ALERTS)?).await?;
    let status = client
        .last(&MonitoringTopic::ConsumerStatus { consumer }.pattern()?)
        .await?
        .pop();

    let log = MonitoringTopic::NotificationLog { consumer, id: "+" };
    let notification_log = client.last(&log.pattern()?).await?;

    // There are few records of these kinds, because each is either written by a user or describes a notification.
    let actions = client.fetch_all(&Pattern::new(topics::ACTIONS)?).await?;
    let deliveries = MonitoringTopic::Delivery {
        consumer,
        channel: "#",
    }
    .pattern()?;
    let deliveries = client.fetch_all(&deliveries).await?;
    Ok(PredecessorState {
        infos,
        last_samples,
        series,
        alerts,
        status,
        actions,
        deliveries,
        notification_log,
    })
}
