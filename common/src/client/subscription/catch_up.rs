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
//! The fetches use a separate connection. On a shared connection, the client could not tell a pushed
//! record from the first record of the reply to a FETCH. The separate connection goes to the same
//! broker, because another broker may not have received all records yet.

use super::SubscriptionEvent;
use super::connection::{Connection, Said};
use super::progress::Progress;
use super::task::{Task, next_said};
use crate::client::ask::Client;
use crate::client::error::ClientError;
use crate::client::values::{FetchRequest, Fetched};
use crate::wire::ErrorCode;
use crate::{Offset, PartitionId};

/// The maximum number of pushed records that a non-persistent consumer buffers while it waits for the replies to its
/// SUBSCRIBEs. The SUBSCRIBEs are sent in one packet, so there are usually only a few such records.
const HELD_MAX: usize = 65_536;

/// The number of records that one FETCH asks for when the client fetches missed records. The number is
/// small, because all records of a reply are in memory at once. Each may be as long as the longest line
/// of the protocol (1 MiB by default).
const CATCH_UP_RECORDS: u64 = 256;

impl Task {
    /// Subscribes to the patterns. After a reconnection, also fetches the missed records: most of them before
    /// subscribing, and the rest afterwards.
    pub(super) async fn begin_live(
        &mut self,
        connection: &mut Connection,
        broker: &str,
        connected: SubscriptionEvent,
    ) -> Result<(), String> {
        if self.connected_before {
            self.catch_up(broker).await?;
        }
        for pattern in &self.patterns {
            connection.subscribe(pattern.as_str());
        }
        let mut held = Vec::new();
        let mut answered = 0;
        while answered < self.patterns.len() {
            match next_said(connection).await? {
                Said::Denied(error) => return Err(self.denied(error)),
                Said::Subscribed => answered += 1,
                Said::SubscriptionRefused(error) if error.code.is_passing() => {
                    return Err(format!("the broker refused the subscription: {error}"));
                }
                Said::SubscriptionRefused(error) => {
                    answered += 1;
                    self.tell_refusal(error);
                }
                Said::Message(message) if held.len() < HELD_MAX => held.push(message),
                other => return Err(format!("the broker answered SUBSCRIBE with {other:?}")),
            }
        }
        if self.connected_before {
            self.catch_up(broker).await?;
        }
        self.pending.push_back(connected);
        for message in held {
            self.take_message(message);
        }
        Ok(())
    }

    /// Fetches and delivers the missed records, from the first undelivered offset of each partition to the end of
    /// the log.
    async fn catch_up(&mut self, broker: &str) -> Result<(), String> {
        let Progress::Live(live) = &self.progress else { return Ok(()) };
        let mut config = self.config.clone();
        config.brokers = vec![broker.to_owned()];
        let mut client = Client::connect(config).await.map_err(|error| error.to_string())?;
        for (number, partition, from) in live.gaps() {
            let mut from = from;
            loop {
                let fetched = self.fetch_gap(&mut client, number, partition, &mut from).await?;
                let Progress::Live(live) = &mut self.progress else { return Ok(()) };
                let full = fetched.messages.len() as u64 >= CATCH_UP_RECORDS;
                for message in fetched.messages {
                    if live.note_fetched(number, &message) {
                        self.pending.push_back(SubscriptionEvent::Message(message));
                    }
                }
                let told = fetched.next.iter().find(|(at, _)| *at == partition);
                let next = told.map_or(from, |(_, next)| *next);
                live.fetched_up_to(number, partition, next);
                self.deliver_pending().await;
                if !full || next <= from {
                    break;
                }
                from = next;
            }
        }
        // An error does not matter here, because all records have been fetched.
        let _ = client.quit().await;
        Ok(())
    }

    async fn fetch_gap(
        &self,
        client: &mut Client,
        number: usize,
        partition: PartitionId,
        from: &mut Offset,
    ) -> Result<Fetched, String> {
        let Progress::Live(live) = &self.progress else { return Ok(Fetched::default()) };
        let mut request = FetchRequest {
            pattern: live.pattern(number).clone(),
            offset: *from,
            partition: Some(partition),
            max: CATCH_UP_RECORDS,
            wait_ms: 0,
        };
        match client.fetch(&request).await {
            Err(ClientError::Refused(error)) if error.code == ErrorCode::OffsetOutOfRange => {
                let cluster = client.cluster().await.map_err(|error| error.to_string())?;
                let kept = cluster.partitions.iter().find(|p| p.id == partition);
                let start = kept.map_or(*from, |kept| kept.start);
                tracing::warn!(%partition, missed_from = %from, %start, "records were deleted before this subscription read them");
                *from = start;
                request.offset = start;
                client.fetch(&request).await
            }
            fetched => fetched,
        }
        .map_err(|error| error.to_string())
    }
}
