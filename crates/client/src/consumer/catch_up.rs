//! Starts a live subscription (one that is not persistent), and fetches the records that were stored during a
//! disconnection.
//!
//! After a reconnection, the subscription fetches twice. Before it sends SUBSCRIBE, it fetches all
//! records that it missed, however many there are. After the SUBSCRIBE, it fetches the few records that
//! were stored since the first fetch. The second fetch must be short, because the subscription reads no
//! pushed records during a fetch. The pushed records wait in the socket, and a broker disconnects a
//! client that reads nothing for a long time. Fetched and pushed records may overlap, so the positions
//! in module `progress` are used to drop duplicates.
//!
//! The fetches use a separate connection. On a shared connection, the client could not distinguish a pushed
//! record from the first record of the reply to a FETCH. The separate connection goes to the same
//! broker, because another broker may not have received all records yet.

use aklight_common::{PartitionId, Pattern};

use super::ConsumerEvent;
use super::connection::{ConsumerConnection, ServerMessage};
use super::progress::DeliveryProgress;
use super::task::{ConsumerTask, next_message};
use crate::connection::Client;
use crate::disconnect::DisconnectReason;
use crate::error::ClientError;

/// The maximum number of pushed records that a non-persistent consumer buffers while it waits for the replies to its
/// SUBSCRIBEs. The SUBSCRIBEs are sent in one packet, so there are usually only a few such records.
const BUFFERED_MAX: usize = 65_536;

/// The number of records that one FETCH requests when the client fetches missed records. The number is
/// small, because all records of a reply are in memory at once. Each may be as long as the longest line
/// of the protocol (1 MiB by default).
const CATCH_UP_RECORDS: u64 = 256;

impl ConsumerTask {
    /// Subscribes to the patterns. After a reconnection, also fetches the missed records: most of them before
    /// subscribing, and the rest afterwards.
    pub(super) async fn begin_live(
        &mut self,
        connection: &mut ConsumerConnection,
        broker: &str,
        connected: ConsumerEvent,
    ) -> Result<(), DisconnectReason> {
        if self.connected_before {
            self.catch_up(broker)
                .await
                .map_err(DisconnectReason::other)?;
        }

        for pattern in &self.patterns {
            connection.subscribe(pattern.as_str());
        }
        let mut buffered = Vec::new();
        let mut replies = 0;
        while replies < self.patterns.len() {
            match next_message(connection).await? {
                ServerMessage::Denied(error) => return Err(self.report_denial(error)),
                ServerMessage::Subscribed => replies += 1,
                ServerMessage::SubscriptionRejected(error) if error.code.is_retryable() => {
                    return Err(DisconnectReason::Other(format!(
                        "the broker rejected the subscription: {error}"
                    )));
                }
                ServerMessage::SubscriptionRejected(error) => {
                    replies += 1;
                    self.report_rejection(error);
                }
                ServerMessage::Message(message) if buffered.len() < BUFFERED_MAX => {
                    buffered.push(message)
                }
                other => {
                    return Err(DisconnectReason::Other(format!(
                        "the broker replied to SUBSCRIBE with {other:?}"
                    )));
                }
            }
        }

        if self.connected_before {
            self.catch_up(broker)
                .await
                .map_err(DisconnectReason::other)?;
        }

        self.pending.push_back(connected);
        for message in buffered {
            self.accept_record(message);
        }
        Ok(())
    }

    /// Fetches and delivers the missed records, from the first undelivered offset of each partition to the end of
    /// the log.
    async fn catch_up(&mut self, broker: &str) -> Result<(), ClientError> {
        let mut config = self.config.clone();
        config.brokers = vec![broker.to_owned()];
        let mut client = Client::connect(config).await?;
        for (pattern_index, pattern) in self.patterns.clone().into_iter().enumerate() {
            // The partitions are listed each time, because a stream may have been created since the registration.
            for partition in client.partitions_for(&pattern).await? {
                self.fetch_missed(&mut client, pattern_index, &pattern, partition.id)
                    .await?;
            }
        }

        // An error does not matter here, because all records have been fetched.
        let _ = client.quit().await;
        Ok(())
    }

    async fn fetch_missed(
        &mut self,
        client: &mut Client,
        pattern_index: usize,
        pattern: &Pattern,
        partition: PartitionId,
    ) -> Result<(), ClientError> {
        while let DeliveryProgress::Live(live) = &mut self.progress {
            let from = live.position(pattern_index, partition);
            let page = client
                .fetch_page(pattern, partition, from, CATCH_UP_RECORDS)
                .await;
            let (messages, next) = match page {
                // Lost records are skipped, as the broker does for a subscription.
                Err(error) if let Some(resume) = error.resume_offset() => {
                    tracing::warn!(%partition, %from, %resume,
                        "records were lost or deleted before they were read");
                    live.advance_to(pattern_index, partition, resume.max(from.next()));
                    continue;
                }
                page => page?,
            };
            let is_full_page = messages.len() as u64 >= CATCH_UP_RECORDS;
            for message in messages {
                if live.mark_fetched(pattern_index, &message) {
                    self.pending.push_back(ConsumerEvent::Message(message));
                }
            }

            live.advance_to(pattern_index, partition, next);
            self.deliver_pending().await;
            if !is_full_page || next <= from {
                break;
            }
        }
        Ok(())
    }
}
