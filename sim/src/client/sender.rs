//! A simulated sender. It sends bursts of messages to one queue with PRODUCE_ONCE, and repeats each message until it is
//! acknowledged. Half of the messages have a group, and some have a delay.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use aklight_common::queue::{TOPIC_PREFIX, header};
use aklight_common::wire::{Command, ProducerMode, Reply, With};
use aklight_oracle::QueueEvent;

use super::connection::{Connection, Lost};
use super::{Kit, Queue, key_name};

/// The number of message groups in a queue. It is small, so that a message often has to wait for an earlier message of
/// its group.
const GROUPS: u64 = 6;

/// The longest delay of a message. It is long enough that retention deletes the message's original record meanwhile.
const DELAY_MS_MAX: u64 = 12_000;

/// A message that is not acknowledged yet.
struct Pending {
    group: u32,
    delay_ms: Option<u64>,
}

struct Run {
    queue: Queue,
    kit: Kit,
    /// The messages that are not acknowledged, by their numbers.
    pending: BTreeMap<u64, Pending>,
}

/// Sends messages until the simulation tells clients to stop, and all messages are acknowledged.
pub async fn send(queue: Queue, kit: Kit) {
    let mut run = Run { queue, kit, pending: BTreeMap::new() };
    let mut last_broker = None;
    while !run.is_done() {
        if let Some(connection) = Connection::to_any(&mut run.kit, last_broker) {
            last_broker = Some(connection.broker);
            // After any error, the pending messages are sent again on the next connection.
            let _ = run.converse(connection).await;
        }
        run.kit.pause_ms(10, 300).await;
    }
    run.kit.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

impl Run {
    fn is_done(&self) -> bool {
        self.kit.is_draining() && self.pending.is_empty()
    }

    async fn converse(&mut self, mut connection: Connection) -> Result<(), Lost> {
        let (id, mode) = (format!("s{}", self.queue.number), ProducerMode::Each);
        connection.ask_ok(&Command::RegisterProducer { id: &id, mode }).await?;
        let topic = format!("{TOPIC_PREFIX}{}", self.queue.name);
        for _ in 0..self.kit.dice.between(5, 100) {
            if self.is_done() {
                break;
            }
            if self.pending.is_empty() {
                (0..self.kit.dice.between(1, 5)).for_each(|_| self.add());
            }
            let commands: Vec<_> =
                self.pending.iter().map(|(number, it)| it.command(&topic, *number)).collect();
            connection.send(&commands).await?;
            while let Some(oldest) = self.pending.first_entry() {
                let line = connection.answer().await?;
                let Ok(Reply::Ack { offset, .. }) = Reply::decode(&line) else { return Err(Lost) };
                let (message, _) = oldest.remove_entry();
                self.kit.teller.queue(QueueEvent::Accepted { message, id: offset.0 });
            }
            self.kit.pause_ms(1, 250).await;
        }
        Ok(())
    }

    fn add(&mut self) {
        let dice = &mut self.kit.dice;
        let group = if dice.once_in(2) { 0 } else { dice.between(1, GROUPS) };
        let group = u32::try_from(group).unwrap_or(0);
        // A delayed message blocks its group, so only messages without a group get long delays.
        let longest_ms = if group == 0 { DELAY_MS_MAX } else { DELAY_MS_MAX / 10 };
        let delay_ms = dice.once_in(12).then(|| dice.between(1, longest_ms));
        let (queue, attempts_max) = (self.queue.number, self.queue.attempts);
        let message = self.kit.teller.queue_counts().sent;
        self.kit.teller.queue(QueueEvent::Sent { message, queue, group, attempts_max });
        self.pending.insert(message, Pending { group, delay_ms });
    }
}

impl Pending {
    fn command<'a>(&self, topic: &'a str, number: u64) -> Command<'a> {
        let key = key_name(self.group).into_bytes().into();
        let (sequence, payload) = (number + 1, number.to_string().into_bytes().into());
        let Some(delay_ms) = self.delay_ms else {
            return Command::ProduceOnce { sequence, topic, key, payload };
        };
        let mut with = Box::new(With { sequence: Some(sequence), ..With::default() });
        with.extras.push(header::DELAY, delay_ms.to_string().as_bytes());
        Command::ProduceWith { with, topic, key, payload }
    }
}
