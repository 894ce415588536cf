//! Stores the messages that a client publishes. The packets of one read become one batch for each partition, and are
//! acknowledged in their order when a majority has them on disk. No later packet is processed until then, so a batch
//! that must be written again cannot be overtaken.
//!
//! A message with QoS 2 gets a sequence number, which is saved in the session before the message is stored. If the
//! client repeats the message at any broker, it gets the same number, and the partition stores it only once.

use std::collections::HashMap;

use aklight_common::PartitionId;
use aklight_common::record::{ProducerSequence, Record};
use aklight_store::{BatchWriter, StoreHandle};

use super::codec::packet::{Message, PUBACK, PUBCOMP, PUBREC};
use super::codec::properties::{TOPIC_ALIAS, is_topic_name};
use super::codec::reply::{ALIASES_MAX, PacketEncoder};
use super::reason::{
    PACKET_IDENTIFIER_NOT_FOUND, RECEIVE_MAXIMUM_EXCEEDED, Reason, TOPIC_ALIAS_INVALID,
    TOPIC_NAME_INVALID,
};
use super::session::Session;
use super::subscriptions::Subscriptions;
use super::{headers, topic_names};

/// The maximum number of messages with QoS 2 that a client has not released with PUBREL. Their sequence numbers must
/// stay within the range that a partition remembers.
pub(super) const RECEIVE_MAX: usize = 4096;

/// The messages of a client that are not stored yet.
#[derive(Default)]
pub(super) struct PendingPublishes {
    /// The topic of each of the client's aliases.
    aliases: HashMap<u32, String>,
    writer: Option<Box<BatchWriter>>,
    records: u64,
    acks: Vec<PendingAck>,
}

/// An acknowledgement that is sent when the messages are stored.
struct PendingAck {
    kind: u8,
    id: u16,
    /// The partition whose write must succeed before this acknowledgement is sent, or `None` if nothing is written. An
    /// error is the reason for refusing the packet.
    result: Result<Option<PartitionId>, Reason>,
}

/// The state of the client that publishes a message.
pub(super) struct Publisher<'a> {
    pub(super) handle: &'a StoreHandle,
    pub(super) session: &'a mut Session,
    pub(super) subscriptions: &'a Subscriptions,
    pub(super) is_v5: bool,
    /// Whether the session spans several connections, so that the client may repeat a message on a different one.
    pub(super) is_persistent: bool,
}

impl PendingPublishes {
    /// Handles a PUBLISH packet.
    ///
    /// # Errors
    /// When the connection must end. That is also the only way to refuse a message with QoS 0, or in MQTT 3.
    pub(super) fn publish(
        &mut self,
        mut publisher: Publisher<'_>,
        id: u16,
        message: &Message<'_>,
    ) -> Result<(), Reason> {
        let aliased = self.resolve_alias(message)?;
        let message = Message {
            topic: aliased.as_deref().unwrap_or(message.topic),
            ..*message
        };
        let Session {
            received,
            sequence: highest,
            ..
        } = &*publisher.session;
        let existing = if message.qos == 2 {
            received.get(&id).copied()
        } else {
            None
        };
        let sequence = (message.qos == 2).then(|| existing.unwrap_or(highest + 1));
        if sequence.is_some() && existing.is_none() && received.len() >= RECEIVE_MAX {
            let text = format!("at most {RECEIVE_MAX} messages with QoS 2 may wait for PUBREL");
            return Err(Reason::new(RECEIVE_MAXIMUM_EXCEEDED, text));
        }

        // A repeated QoS 2 message is passed to the store again only if an earlier connection may have failed to store
        // it.
        let is_stored = existing.is_some() && !publisher.is_persistent;
        let result = if is_stored {
            Ok(None)
        } else {
            self.add(&mut publisher, &message, sequence).map(Some)
        };
        match (&result, sequence) {
            (Err(reason), _) if reason.is_temporary() || message.qos == 0 || !publisher.is_v5 => {
                return Err(reason.clone());
            }
            (Err(_), Some(_)) => {
                publisher.session.must_save |= publisher.session.received.remove(&id).is_some()
            }
            (Ok(_), Some(sequence)) if existing.is_none() => {
                publisher.session.received.insert(id, sequence);
                publisher.session.sequence = sequence;
                publisher.session.must_save = true;
            }
            _ => {}
        }

        if message.qos > 0 {
            let kind = if message.qos == 1 { PUBACK } else { PUBREC };
            self.acks.push(PendingAck { kind, id, result });
        }
        Ok(())
    }

    /// Handles topic aliases. If the message has only an alias, returns the topic that it stands for. If the message
    /// has both a topic and an alias, remembers the pair and returns `None`.
    fn resolve_alias(&mut self, message: &Message<'_>) -> Result<Option<String>, Reason> {
        let alias = message.properties.number(TOPIC_ALIAS);
        if alias.is_some_and(|alias| !(1..=ALIASES_MAX).contains(&alias)) {
            let text = format!("a topic alias must be a number from 1 to {ALIASES_MAX}");
            return Err(Reason::new(TOPIC_ALIAS_INVALID, text));
        }
        if message.topic.is_empty() {
            let topic = alias.and_then(|alias| self.aliases.get(&alias)).cloned();
            let unknown = || Reason::protocol("a message needs a topic or a known alias");
            return topic.map(Some).ok_or_else(unknown);
        }
        if !is_topic_name(message.topic.as_bytes()) {
            let text = "the topic of a message must not contain + or #";
            return Err(Reason::new(TOPIC_NAME_INVALID, text));
        }

        if let Some(alias) = alias {
            topic_names::to_topic(message.topic)?;
            self.aliases.insert(alias, message.topic.to_owned());
        }
        Ok(None)
    }

    fn add(
        &mut self,
        publisher: &mut Publisher<'_>,
        message: &Message<'_>,
        sequence: Option<u64>,
    ) -> Result<PartitionId, Reason> {
        let topic = topic_names::to_topic(message.topic)?;
        let name = publisher.session.name;
        let sender = publisher
            .subscriptions
            .is_no_local(&topic)
            .then(|| name.to_string());
        let attributes = headers::from_message(message, sender.as_deref())?;

        let producer;
        let sequence = if publisher.is_persistent
            && let Some(sequence) = sequence
        {
            producer = publisher
                .handle
                .scoped_producer_id(format_args!("mqtt.{name:x}"));
            Some(ProducerSequence {
                producer: &producer,
                sequence,
            })
        } else {
            None
        };

        let record = Record::new(&topic, b"", message.payload);
        let record = Record {
            sequence,
            attributes: attributes.get(),
            ..record
        };
        let writer = self
            .writer
            .get_or_insert_with(|| Box::new(publisher.handle.writer()));
        let partition = writer.add_by_topic(&record)?;
        self.records += 1;
        Ok(partition)
    }

    /// Handles a PUBREL packet.
    pub(super) fn release(&mut self, session: &mut Session, id: u16) {
        let is_known = session.received.remove(&id).is_some();
        let result = if is_known {
            session.must_save = true;
            Ok(None)
        } else {
            Err(Reason::new(
                PACKET_IDENTIFIER_NOT_FOUND,
                "the message was released before",
            ))
        };
        self.acks.push(PendingAck {
            kind: PUBCOMP,
            id,
            result,
        });
    }

    /// Whether nothing waits to be stored or acknowledged.
    pub(super) fn is_empty(&self) -> bool {
        self.writer.is_none() && self.acks.is_empty()
    }

    /// Stores the messages, and appends their acknowledgements to `out`. The session must be saved first. Returns the
    /// number of messages.
    ///
    /// # Errors
    /// When some messages may not be stored. The client resends the unacknowledged messages on its next connection.
    pub(super) async fn store(
        &mut self,
        encoder: &PacketEncoder,
        out: &mut Vec<u8>,
    ) -> Result<u64, Reason> {
        let acks = std::mem::take(&mut self.acks);
        let mut failed = Vec::new();
        if let Some(mut writer) = self.writer.take() {
            failed = writer.flush_by_topic().await;
        }

        for PendingAck { kind, id, result } in acks {
            if let Ok(Some(partition)) = &result
                && failed
                    .iter()
                    .any(|(failed_partition, _)| failed_partition == partition)
            {
                break;
            }
            encoder.ack(out, kind, id, result.as_ref().err());
        }

        let records = std::mem::take(&mut self.records);
        match failed.pop() {
            Some((_, error)) => Err(error.into()),
            None => Ok(records),
        }
    }
}
