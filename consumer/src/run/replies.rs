//! Executes the replies that users send on WhatsApp.
//!
//! The consumer polls Twilio's list of messages, so it needs no address that Twilio can reach.
//!
//! Invariant: a message is executed at most once, also across restarts and takeovers. The ids of the listed messages
//! are stored at the brokers before any of them is executed. Without such a record, the listed messages count as
//! executed. So a crash can lose a reply, and the user then gets no confirmation.

use std::collections::BTreeSet;
use std::time::Duration;

use aklight_client::ConnectionPool;
use aklight_common::Pattern;
use aklight_common::clock::SharedClock;
use aklight_notify::mask_number;
use aklight_notify::whatsapp::{InboundMessage, MessageContent, TwilioClient};
use aklight_protocol::monitoring::MonitoringTopic;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{ConsumerContext, MainLoop};
use crate::engine::replies::ReplyCommand;

/// How often the list is requested. Twilio does not charge for it.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A message that is older than this many milliseconds is not executed, because it was about other alerts.
const AGE_MS_MAX: u64 = 15 * 60_000;

/// The record is stored again after this time, because retention deletes it.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(600);

const RETRIES_MAX: u32 = 2;

/// A command for the main loop, and the channel for the text that confirms it.
pub(super) struct ReplyRequest {
    command: ReplyCommand,
    by: String,
    response: oneshot::Sender<String>,
}

/// The payload of `consumers/{id}/replies/{n}`.
#[derive(Serialize, Deserialize)]
struct ListedReplies {
    sids: BTreeSet<String>,
}

/// Polls for the replies to one Twilio sender.
pub(super) struct ReplyPoller {
    twilio: TwilioClient,
    pool: ConnectionPool,
    clock: SharedClock,
    topic: String,
    requests: mpsc::Sender<ReplyRequest>,
    /// The ids that the brokers have, and when they were stored. `None` if they must be read first.
    stored: Option<(BTreeSet<String>, Instant)>,
}

impl ReplyPoller {
    pub(super) fn new(
        context: &ConsumerContext,
        twilio: TwilioClient,
        requests: mpsc::Sender<ReplyRequest>,
    ) -> Self {
        // A new recipient gets a new record, so that earlier messages from that number are not executed.
        let settings = twilio.settings();
        let identity = format!(
            "{} {} {:?}",
            settings.account_sid, settings.from, settings.to
        );
        let id = format!("{:08x}", crc32c::crc32c(identity.as_bytes()));
        let topic = MonitoringTopic::ConsumerReply {
            consumer: &context.args.id,
            id: &id,
        }
        .to_string();
        let pool = ConnectionPool::with_retries(context.config.clone(), RETRIES_MAX);
        Self {
            twilio,
            pool,
            clock: context.clock.clone(),
            topic,
            requests,
            stored: None,
        }
    }

    pub(super) async fn run(mut self, mut is_active: watch::Receiver<bool>) {
        let mut is_failing = false;
        loop {
            if is_active.has_changed().unwrap_or_default() {
                self.stored = None;
            }
            if is_active.wait_for(|active| *active).await.is_err() {
                return;
            }

            let result = self.poll().await;
            let was_failing = std::mem::replace(&mut is_failing, result.is_err());
            match (&result, was_failing) {
                (Err(error), false) => warn!(%error, "replies on WhatsApp cannot be read"),
                (Ok(()), true) => info!("replies on WhatsApp are read again"),
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll(&mut self) -> anyhow::Result<()> {
        let messages = self.twilio.inbound_messages().await?;
        let listed: BTreeSet<_> = messages.iter().map(|message| message.sid.clone()).collect();
        let (executed, stored_at) = match self.stored.take() {
            Some((sids, at)) => (sids, Some(at)),
            None => {
                let record = self.pool.last(&Pattern::new(&self.topic)?).await?.pop();
                let stored = record.and_then(|record| {
                    serde_json::from_slice::<ListedReplies>(&record.payload).ok()
                });
                (
                    stored.map_or_else(|| listed.clone(), |replies| replies.sids),
                    None,
                )
            }
        };

        let has_new = !listed.is_subset(&executed);
        if !has_new
            && let Some(at) = stored_at
            && at.elapsed() < REPUBLISH_INTERVAL
        {
            self.stored = Some((executed, at));
            return Ok(());
        }

        // A list that lacks a recent message for a moment must not make that message new again.
        let mut sids = listed.clone();
        sids.extend(
            executed
                .difference(&listed)
                .take(InboundMessage::LISTED_MAX)
                .cloned(),
        );

        let payload = serde_json::to_vec(&ListedReplies { sids: sids.clone() })?;
        self.pool
            .produce(&self.topic, self.topic.as_bytes(), &payload)
            .await?;
        self.stored = Some((sids, Instant::now()));

        for message in messages
            .iter()
            .rev()
            .filter(|message| !executed.contains(&message.sid))
        {
            self.execute(message).await;
        }
        Ok(())
    }

    async fn execute(&self, message: &InboundMessage) {
        let Some(command) = ReplyCommand::parse(&message.body) else {
            return;
        };
        let by = mask_number(&message.from);
        let text = match command {
            _ if self.clock.wall_ms().saturating_sub(message.sent_ms) > AGE_MS_MAX => {
                "AKLight has received your reply too late, and has not executed it. Send it again."
                    .to_owned()
            }
            Err(usage) => usage.to_owned(),
            Ok(command) => {
                let (response, text) = oneshot::channel();
                // Both channels are closed only together with this task.
                let request = ReplyRequest {
                    command,
                    by: by.clone(),
                    response,
                };
                let _ = self.requests.send(request).await;
                text.await.unwrap_or_default()
            }
        };

        if let Err(error) = self
            .twilio
            .send(&message.from, &MessageContent::Body(text))
            .await
        {
            warn!(to = by, %error, "a reply on WhatsApp cannot be confirmed");
        }
    }
}

impl MainLoop {
    pub(super) fn on_reply(&mut self, request: ReplyRequest) {
        let ReplyRequest {
            command,
            by,
            response,
        } = request;
        info!(by, ?command, "reply on WhatsApp");
        let text = if self.can_evaluate() {
            let now_ms = self.now_ms();
            self.engine.on_reply(command, &by, now_ms)
        } else {
            "Alerting is paused, so AKLight has not executed your reply. Send it again later."
                .to_owned()
        };
        self.commit();
        let _ = response.send(text);
    }
}
