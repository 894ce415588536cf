//! `POST /api/alerts/test`: has the consumers send a test notification through one channel, and waits for the results.
//!
//! The broker sends nothing itself, so the test takes the same way as an alert.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_common::record::Record;
use aklight_protocol::api::{ChannelTestResponse, SettingKind, TestDelivery};
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, DeliveryRecord, DeliveryStatus, Payload as _, topics,
};
use aklight_store::StoreHandle;
use aklight_store::reading::{ReadScope, SubscriptionSet};
use axum::Json;
use axum::http::StatusCode;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::AuthenticatedStore;
use crate::api::actions;
use crate::api::latest::parse_patterns;
use crate::body::JsonBody;
use crate::problem::Problem;

/// How long a consumer may take to apply a channel that was just saved, and then to get a response from its service.
const APPLY_TIMEOUT: Duration = Duration::from_secs(8);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// A larger record of a delivery is skipped, because its list could take ten times as much memory.
const DELIVERY_BYTES_MAX: usize = 1 << 20;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ChannelTest {
    /// The name of the channel.
    channel: String,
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

/// Sends a test notification through a channel, and returns the result for each recipient.
#[cfg_attr(test, utoipa::path(post, path = "/api/alerts/test", request_body = ChannelTest,
    responses((status = 200, description = "The results, which may be failures", body = ChannelTestResponse),
        (status = 404, description = "There is no such channel"),
        (status = 409, description = "No running consumer uses the channel"))))]
pub(crate) async fn handler(
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(ChannelTest { channel }): JsonBody<ChannelTest>,
) -> Result<Json<ChannelTestResponse>, Problem> {
    let consumers = wait_until_applied(&store, &channel).await?;
    let patterns = parse_patterns(&[topics::ALL_DELIVERIES])?;
    let mut subscriptions = SubscriptionSet::default();
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;
    store.subscribe(&mut subscriptions, &patterns[0], store.ends(&patterns))?;
    actions::write(&store, ActionKind::Test, ALL_RULES, Some(&channel)).await?;

    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    let mut deliveries = BTreeMap::<String, DeliveryRecord>::new();
    let is_accepted =
        |delivery: &DeliveryRecord| delivery.status.is_some_and(DeliveryStatus::is_accepted);
    let is_complete = |deliveries: &BTreeMap<String, DeliveryRecord>| {
        deliveries.len() >= consumers
            && deliveries
                .values()
                .all(|delivery| is_accepted(delivery) || delivery.reason.is_some())
    };
    while Instant::now() < deadline && !is_complete(&deliveries) {
        sleep(POLL_INTERVAL).await;
        let mut add = |_, _, record: &Record<'_>| {
            if record.payload.len() > DELIVERY_BYTES_MAX {
                return;
            }
            let delivery = DeliveryRecord::from_json(record.payload).unwrap_or_default();
            if delivery.tested.as_ref() == Some(&channel) || deliveries.contains_key(&delivery.id) {
                deliveries.insert(delivery.id.clone(), delivery);
            }
        };
        while store.push(&mut subscriptions, &mut add)?.has_more && Instant::now() < deadline {
            tokio::task::yield_now().await;
        }
    }

    let is_success = !deliveries.is_empty() && deliveries.values().all(is_accepted);
    Ok(Json(ChannelTestResponse {
        is_success,
        deliveries: deliveries.into_values().map(test_delivery).collect(),
    }))
}

fn test_delivery(record: DeliveryRecord) -> TestDelivery {
    TestDelivery {
        id: record.id,
        to: record.to.unwrap_or_default(),
        status: record.status.map_or("", DeliveryStatus::as_str).to_owned(),
        reason: record.reason,
    }
}
