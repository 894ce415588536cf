//! The sender and the workers of the run's queue. They report what they see to the oracle, which checks that no message
//! is lost, is handed out while a worker holds it, or overtakes an earlier message of its group.
//!
//! The sender repeats each message with PRODUCE_ONCE until it is acknowledged. Most messages are finished at once. Now
//! and then a worker is slow, and may miss its visibility timeout. Workers always return a "poison" message to the
//! queue as failed, so it must become a dead letter, which another worker finishes.
//!
//! A message's payload is its number, and its group is a number or empty.

use std::time::Duration;

use aklight_common::queue::{Receipt, Settings, TOPIC_PREFIX};
use aklight_common::wire::{Command, ErrorCode, ProducerMode, Reply};
use aklight_oracle::{QueueEvent, RecordId, Task};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::course::{Course, Stage};
use super::link::Link;
use super::producers::fields;
use super::witness::{SETTLE_MAX_S, number};

/// The queue test writes at most this many records a second: twenty messages, and a few state records for each.
pub const RECORDS_PER_SECOND_MAX: f64 = 80.0;

/// The number of workers of the queue. An additional worker takes the dead letters.
const WORKERS: u64 = 3;

/// The number of message groups. Half of the messages belong to no group.
const GROUPS: u32 = 8;

/// Every message whose number is a multiple of this is a poison message.
const POISON_EVERY: u64 = 25;

/// How long a worker may hold a message before another worker gets it (the visibility timeout). The time is short,
/// because the end of a run may have to wait for it.
const HOLD_MS: u32 = 1000;

/// The maximum number of messages that a worker receives at once.
const RECEIVE_MAX: u32 = 10;

/// After receiving messages, a worker pauses with a probability of 1 in this number.
const SLOW_ONCE_IN: u32 = 30;

/// How long a worker waits for a message, and how long a client pauses between two messages or two connections.
const PAUSE_MS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(PAUSE_MS as u64);

/// How long a client waits for an answer. A broker answers within 5 s.
const PATIENCE: Duration = Duration::from_secs(8);

/// How long workers wait for the last messages after all faults are repaired. It is shorter than the time limit for
/// recovery, so that the run still ends normally and the oracle can name the missing messages.
const DRAIN_MAX: Duration = Duration::from_secs(SETTLE_MAX_S * 3 / 4);

/// Starts the sender and the workers. They end when the load has ended and every message is finished.
pub fn start(course: &Course, tasks: &mut JoinSet<()>) {
    let client = |number: u64, ending| Client {
        course: course.clone(),
        queue: format!("chaos-{}{ending}", course.run),
        rng: SmallRng::seed_from_u64(!course.seed ^ number),
    };
    tasks.spawn(Sender { client: client(0, ""), pending: None }.run());
    for number in 0..=WORKERS {
        let is_dead = number == WORKERS;
        let client = client(number + 1, if is_dead { ".dead" } else { "" });
        tasks.spawn(Worker { client, is_dead, tasks: Vec::new() }.run());
    }
}

/// The state that both the sender and each worker need.
struct Client {
    course: Course,
    queue: String,
    rng: SmallRng,
}

impl Client {
    /// Connects to a random broker, after a pause.
    async fn connect(&mut self) -> Link {
        loop {
            sleep(PAUSE).await;
            let Course { addresses, clock, .. } = &self.course;
            let address = &addresses[self.rng.random_range(0..addresses.len())];
            if let Ok(link) = Link::open(address, PATIENCE, clock).await {
                return link;
            }
        }
    }

    fn tell(&self, event: QueueEvent) {
        self.course.witness.queue(event);
    }

    fn now_us(&self) -> u64 {
        self.course.clock.monotonic_us()
    }
}

struct Sender {
    client: Client,
    /// The number and the group of the message that is not acknowledged yet.
    pending: Option<(u64, u32)>,
}

impl Sender {
    async fn run(mut self) {
        loop {
            let mut link = self.client.connect().await;
            match self.converse(&mut link).await {
                Ok(()) => return,
                Err(reason) => tracing::debug!(%reason, "the sender's connection ended"),
            }
        }
    }

    async fn converse(&mut self, link: &mut Link) -> Result<(), String> {
        let (id, mode) = (&self.client.queue, ProducerMode::Each);
        let topic = format!("{TOPIC_PREFIX}{id}");
        ask(link, &Command::RegisterProducer { id, mode }).await?;
        while let Some((message, group)) = self.pending.or_else(|| self.next()) {
            self.pending = Some((message, group));
            let (key, payload) = fields(group, RecordId(message));
            let (sequence, key, payload) = (message + 1, key.into(), payload.into());
            let command = Command::ProduceOnce { sequence, topic: &topic, key, payload };
            link.ask(&command, |reply| match reply {
                Reply::Ack { offset, .. } => {
                    self.client.tell(QueueEvent::Accepted { message, id: offset.0 });
                    Ok(true)
                }
                other => Err(format!("the broker answers PRODUCE_ONCE with {other:?}")),
            })
            .await?;
            self.pending = None;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns the number and the group of a new message, or `None` if the load has ended.
    fn next(&mut self) -> Option<(u64, u32)> {
        let client = &mut self.client;
        if client.course.is_at(Stage::Draining) {
            return None;
        }
        let message = client.course.witness.queue_counts().sent;
        let group = client.rng.random_range(1..=2 * GROUPS).saturating_sub(GROUPS);
        let attempts_max = Settings::default().attempts.unwrap_or(u32::MAX);
        client.tell(QueueEvent::Sent { message, queue: 0, group, attempts_max });
        Some((message, group))
    }
}

struct Worker {
    client: Client,
    /// Whether the worker reads the queue of dead letters, which are the messages that have failed too often.
    is_dead: bool,
    /// The messages that the worker holds. A message is removed when the broker has answered its DONE or RETURN.
    tasks: Vec<Task>,
}

impl Worker {
    async fn run(mut self) {
        let mut course = self.client.course.clone();
        let connections = async {
            loop {
                let mut link = self.client.connect().await;
                match self.converse(&mut link).await {
                    Ok(()) => return,
                    Err(reason) => tracing::debug!(%reason, "a worker's connection ended"),
                }
            }
        };
        let too_late = async {
            course.reaches(Stage::Draining).await;
            sleep(DRAIN_MAX).await;
        };
        tokio::select! {
            () = connections => {}
            () = too_late => {}
        }
    }

    async fn converse(&mut self, link: &mut Link) -> Result<(), String> {
        let connection = self.client.course.witness.connection();
        loop {
            while let Some(task) = self.tasks.last().copied() {
                let asked_us = self.client.now_us();
                self.work_on(link, task).await?;
                self.client.tell(QueueEvent::Open { connection, asked_us });
                self.tasks.pop();
            }
            let is_draining = self.client.course.is_at(Stage::Draining);
            let counts = self.client.course.witness.queue_counts();
            self.receive(link, connection).await?;
            if self.tasks.is_empty() {
                if is_draining && counts.finished == counts.sent {
                    return Ok(());
                }
            } else if !is_draining && self.client.rng.random_ratio(1, SLOW_ONCE_IN) {
                let slow_ms = self.client.rng.random_range(0..HOLD_MS * 3 / 2);
                sleep(Duration::from_millis(slow_ms.into())).await;
            }
        }
    }

    async fn receive(&mut self, link: &mut Link, connection: u32) -> Result<(), String> {
        let Self { client, is_dead, tasks } = self;
        let (queue, hold_ms) = (&client.queue, Some(HOLD_MS));
        let (asked_us, hold_us) = (client.now_us(), u64::from(HOLD_MS) * 1000);
        let command = Command::Receive { queue, max: RECEIVE_MAX, wait_ms: PAUSE_MS, hold_ms };
        link.ask(&command, |reply| match reply {
            Reply::Task { receipt: Receipt { id, attempt, .. }, group, payload, .. } => {
                let message = number(&payload).unwrap_or(u64::MAX);
                let group = number(&group).and_then(|n| n.try_into().ok()).unwrap_or(u32::MAX);
                let task = Task { message, queue: 0, is_dead: *is_dead, group, id, attempt };
                let at_us = client.now_us();
                client.tell(QueueEvent::Received { task, connection, asked_us, hold_us, at_us });
                tasks.push(task);
                Ok(false)
            }
            Reply::End { .. } => Ok(true),
            other => Err(format!("the broker answers RECEIVE with {other:?}")),
        })
        .await
    }

    /// Finishes a message, or returns it if it is a poison message.
    async fn work_on(&self, link: &mut Link, task: Task) -> Result<(), String> {
        let client = &self.client;
        let (queue, receipt) = (&client.queue, Receipt::new(task.id, task.attempt));
        if !task.is_dead && task.message.is_multiple_of(POISON_EVERY) {
            client.tell(QueueEvent::Returning { task, at_us: client.now_us() });
            let reason = b"poison"[..].into();
            ask(link, &Command::Return { queue, receipt, delay_ms: 0, reason }).await?;
        } else {
            client.tell(QueueEvent::Finishing { task, at_us: client.now_us() });
            if ask(link, &Command::Done { queue, receipts: vec![receipt] }).await? {
                client.tell(QueueEvent::Finished { task, at_us: client.now_us() });
            }
        }
        Ok(())
    }
}

/// Sends a command whose answer is OK. Returns false if the broker answers that a receipt is stale.
async fn ask(link: &mut Link, command: &Command<'_>) -> Result<bool, String> {
    let mut is_ok = false;
    link.ask(command, |reply| {
        is_ok = reply == Reply::Ok;
        match reply {
            Reply::Ok => Ok(true),
            Reply::Err(error) if error.code == ErrorCode::StaleReceipt => Ok(true),
            other => Err(format!("the broker answers {command:?} with {other:?}")),
        }
    })
    .await?;
    Ok(is_ok)
}
