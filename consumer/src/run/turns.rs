//! Decides when this consumer may check records against its alert rules. There are two conditions. First, the consumer
//! must be the active one among the consumers with the same id. Second, its queue of records to be stored at a broker
//! must not be full.

use std::time::Duration;

use aklight_common::client::{Client, ClientError, FetchRequest, Subscription};
use aklight_common::wire::ErrorCode;
use aklight_common::{Offset, Pattern};
use anyhow::bail;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tracing::{error, info, warn};

use super::Shell;
use crate::lease::{TAKEN_OVER_AFTER, Turns};
use crate::rules::container::BROKERS;
use crate::takeover;
use crate::watching::Watching;

/// The delay between a consumer's start and its first log line about what it watches. By then, the
/// consumer has received samples from every machine that sends once a second.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// The minimum time between two log lines about what the consumer watches. Containers start and stop
/// often, and the log should not get a line for each of these changes.
const SAY_WATCHING_EVERY: Duration = Duration::from_secs(600);

/// The task that acquires and renews the lease. The lease ensures that only one of several consumers
/// with the same id is active.
pub(super) struct Turn {
    pub(super) turns: watch::Receiver<Turns>,
    pub(super) stop: oneshot::Sender<()>,
    pub(super) keeper: JoinHandle<()>,
    /// Passes a summary of what this consumer watches to the task that renews the lease. The task writes the summary
    /// into each renewal record.
    pub(super) says: watch::Sender<Watching>,
}

impl Shell {
    fn turns(&self) -> Turns {
        match &self.turn {
            Some(turn) => *turn.turns.borrow(),
            None => Turns::Ours { until_ms: u64::MAX, others: 0 },
        }
    }

    /// Whether this consumer may check records against the rules now.
    pub(super) fn holds(&self) -> bool {
        self.has_turn() && !self.engine.is_full()
    }

    fn has_turn(&self) -> bool {
        match self.turns() {
            Turns::Ours { until_ms, .. } => self.clock.monotonic_ms() < until_ms,
            Turns::Unknown | Turns::Others => false,
        }
    }

    /// Updates the description of what this consumer watches, and logs a summary. The description is sent to the topic
    /// `consumers/{id}` at regular intervals. It is sent at once if the muted alerts have changed, or if the rules from
    /// the web page have changed.
    pub(super) fn say_what_is_watched(&mut self) {
        let now = self.engine.watching();
        let runs_for = self.runs_for();
        let is_due = self.said_watching.as_ref().is_none_or(|(said, at)| {
            !said.is_alike(&now) && runs_for.saturating_sub(*at) >= SAY_WATCHING_EVERY
        });
        if self.holding && runs_for >= SETTLED_AFTER && is_due {
            info!("{now}");
            self.said_watching = Some((now.clone(), runs_for));
        }
        let Some(turn) = &self.turn else { return };
        turn.says.send_if_modified(|before| {
            let is_news = before.mutes != now.mutes || before.added != now.added;
            *before = now;
            is_news
        });
    }

    pub(super) fn runs_for(&self) -> Duration {
        Duration::from_millis(self.clock.monotonic_ms().saturating_sub(self.started_ms))
    }

    /// Returns the patterns of the topics to subscribe to. These are the topics that the user specified. If
    /// the user specified none, they are the default topics plus the topics that the rules refer to. The consumer's own
    /// lease records are always included, because they show that the subscription works.
    pub(super) fn followed(&self) -> Vec<Pattern> {
        let mut followed = self.args.patterns.clone();
        let of_rules = self.engine.readable_patterns().cloned();
        // The samples of brokers are not stored, and a key need not have the right to read their topics.
        let of_rules = of_rules.filter(|pattern| {
            !self.args.names_patterns() && !pattern.as_str().starts_with(BROKERS)
        });
        let lease = Pattern::new(&format!("consumers/{}", self.args.id)).ok();
        for needed in of_rules.chain(lease.filter(|_| self.args.persistent)) {
            if !followed.iter().any(|pattern| pattern.covers(&needed)) {
                followed.push(needed);
            }
        }
        followed
    }

    /// Finds the patterns of rules that the consumer's key may not read, and subscribes without them. The broker ends
    /// a subscription if one of its patterns is denied, so a single rule would otherwise stop all others.
    pub(super) async fn drop_forbidden_patterns(&mut self) {
        let Ok(mut client) = Client::connect(self.config.clone()).await else { return };
        for pattern in self.subscribed.iter().filter(|it| !self.args.patterns.contains(it)) {
            // A request beyond the end of the log reads nothing.
            let (pattern, offset) = (pattern.clone(), Offset(u64::MAX));
            let request = FetchRequest { pattern, offset, partition: None, max: 1, wait_ms: 0 };
            if let Err(ClientError::Refused(error)) = client.fetch(&request).await
                && error.code == ErrorCode::Forbidden
            {
                self.engine.forbid(request.pattern);
            }
        }
        self.subscribe_anew().await;
    }

    fn subscribe(&mut self) {
        let followed = self.followed();
        let shown = followed.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        info!("following {shown}");
        let subscription =
            Subscription::open(self.config.clone(), self.args.persistent, followed.clone());
        self.subscription = Some(subscription);
        self.subscribed = followed;
    }

    /// Subscribes again if the new rules need a different set of topics.
    pub(super) async fn subscribe_anew(&mut self) {
        if self.subscription.is_some() && self.followed() != self.subscribed {
            self.commit();
            if let Some(subscription) = self.subscription.take() {
                subscription.close().await;
            }
            self.engine.await_backlog();
            self.subscribe();
        }
    }

    /// Updates whether records may be processed now. Opens the subscription when this consumer becomes the active one
    /// among the consumers with the same id.
    pub(super) async fn look_at_turn(&mut self) -> anyhow::Result<()> {
        let turns = self.turns();
        let working = self.subscription.is_some();
        let taken_over = match turns {
            Turns::Unknown => false,
            Turns::Others => true,
            Turns::Ours { others, .. } => others > self.others,
        };
        if taken_over && working {
            bail!(
                "another consumer '{}' took over while this one was paused or had no connection: start this one again, and it waits for its turn; to run both at the same time, give each its own --id",
                self.args.id
            );
        }
        match turns {
            // No broker has said yet which consumer with this id is active. `begin` sends the waiting alert messages
            // anyway, because they may be urgent. If the brokers are down, any other consumer's lease has expired by
            // now, so the messages are not sent twice.
            Turns::Unknown if self.runs_for() > TAKEN_OVER_AFTER => {
                let now_ms = self.now_ms();
                self.engine.begin(now_ms);
            }
            Turns::Others if !std::mem::replace(&mut self.said_waiting, true) => {
                let id = &self.args.id;
                info!(id, "another consumer of this name is active: waiting for its end");
            }
            Turns::Ours { others, .. } if !working => {
                if others > 0 && !self.adopt().await {
                    return Ok(());
                }
                self.others = others;
                let now_ms = self.now_ms();
                self.engine.await_backlog();
                self.engine.begin(now_ms);
                self.subscribe();
            }
            _ => {}
        }
        let holds = self.holds();
        if holds != std::mem::replace(&mut self.holding, holds) && working {
            // This consumer processes records only while `holds` is true: it holds the lease, and not too many alert
            // records wait for a broker. A pause in processing must not look like missing samples, so rules measure a
            // topic's silence only from the time when processing resumed (`watching`).
            let watching = (holds && self.connected).then(|| self.now_ms());
            self.engine.watch(watching);
            if holds {
                info!("judging samples again");
            } else if !self.has_turn() {
                error!(
                    "no samples are judged until a broker stores this consumer's turn again (a record under consumers/{}): does a broker run, may this consumer write, is the disk of the brokers full, does the subscription deliver records?",
                    self.args.id
                );
            }
        }
        Ok(())
    }

    /// Loads the alert states that another consumer with the same id has stored at the broker. Returns false
    /// if they cannot be read yet.
    async fn adopt(&mut self) -> bool {
        let awaited = self.engine.awaited();
        match takeover::read(&self.config, &self.args.id, awaited, &self.followed()).await {
            Ok(left) => {
                let now_ms = self.now_ms();
                self.engine.adopt(&left, now_ms);
                true
            }
            Err(error) => {
                warn!(%error, "cannot read the state of the alerts: trying again");
                false
            }
        }
    }
}

/// Waits for a change of the lease, which says which of several consumers with the same id is active.
pub(super) async fn turned(turn: &mut Option<Turn>) {
    let changed = match turn {
        Some(turn) => turn.turns.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}
