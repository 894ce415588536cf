//! Sends the replies of a connection. This task processes the client's commands in order. Between two
//! commands, it sends the records of the client's subscriptions.

use std::io;
use std::sync::Arc;

use aklight_common::wire::{AckLines, Command, ErrorCode, ProducerMode, Reply, WireError};
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_store::reading::{Live, SUBSCRIPTIONS_MAX};
use aklight_store::{Access, Change, Consumer, Outcome, Placed, Start, StoreError};
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::LineDoor;
use super::due::DueLines;
use super::intake::{Queued, Work};
use super::listing::{self, FetchRequest, ListingError};
use super::outbox::Outbox;
use super::refusal;
use super::run::{ProducedRun, RunText, Slot, early, too_old};
use super::worker::Worker;
use crate::doors::shared::Subscriber;
use crate::places::Place;

/// Sends the replies of one connection until the connection ends.
pub(super) struct Answers {
    door: Arc<LineDoor>,
    store: Access,
    out: Outbox,
    mode: ProducerMode,
    // The writers of ACK lines, one for each partition.
    ack_lines: Box<[AckLines]>,
    consumer: Option<Consumer>,
    live: Live,
    due_lines: DueLines,
    worker: Worker,
    // Set while the client has subscriptions.
    subscriber: Option<Subscriber>,
    // Whether the last command was a SUBSCRIBE.
    subscribing: bool,
    // The ticket that the store returned for the last ACK on this connection, whichever consumer the ACK was for. A
    // PING uses the ticket to wait until that ACK is durable.
    acknowledged: u64,
    place: Arc<Place>,
    // Cancelled when the client disconnects or the broker shuts down, so that no FETCH goes on waiting.
    ended: CancellationToken,
}

/// Whether the connection stays open after a command.
enum Then {
    GoOn,
    Close,
}

/// The next action of the connection's task: process a command, send records to subscriptions, or end.
enum Wake {
    Work(Queued),
    Push,
    End,
}

impl Answers {
    pub(super) fn new(
        door: Arc<LineDoor>,
        store: Access,
        worker: Worker,
        out: Outbox,
        place: Arc<Place>,
        ended: CancellationToken,
    ) -> Self {
        let partitions = (0..).map(PartitionId).take(door.store.partitions());
        Self {
            ack_lines: partitions.map(AckLines::of).collect(),
            store,
            door,
            out,
            mode: ProducerMode::Each,
            consumer: None,
            live: Live::default(),
            due_lines: DueLines::default(),
            worker,
            subscriber: None,
            subscribing: false,
            acknowledged: 0,
            place,
            ended,
        }
    }

    /// Processes the queued work until the queue is closed, or the client sends QUIT or disconnects.
    pub(super) async fn run(mut self, queue: mpsc::Receiver<Queued>) -> io::Result<()> {
        let answered = self.answer_all(queue).await;
        // The worker's messages are not returned to their queues if the broker itself ends the connection. The worker
        // may be alive, and can finish them on another connection.
        let is_kept = answered.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
            || self.door.store.stopping().is_cancelled()
            || self.place.lost().is_cancelled()
            || self.store.caller().rights().is_err();
        if self.worker.holds_messages() && !is_kept {
            Box::pin(self.worker.leave()).await;
        }
        answered?;
        if let Err(denial) = self.store.caller().rights() {
            self.out.push(&Reply::Err(refusal::of_denial(&denial)));
        } else if self.place.lost().is_cancelled() {
            self.out.push(&Reply::Err(ErrorCode::Busy.with(
                "this broker has reached its limit of connections (--max-connections), and closed this one for another client: connect again, or to another broker",
            )));
        }
        self.out.flush().await?;
        self.out.close().await;
        Ok(())
    }

    async fn answer_all(&mut self, mut queue: mpsc::Receiver<Queued>) -> io::Result<()> {
        let mut commits = self.store.commits();
        let mut behind = false;
        loop {
            match self.next(&mut queue, &mut commits, behind).await? {
                Wake::End => break,
                Wake::Push => {}
                Wake::Work((work, _permit)) => {
                    if let Then::Close = self.carry_out(work).await? {
                        break;
                    }
                }
            }
            // `behind` is cleared when the last subscription has ended. Otherwise this task would spin instead of
            // waiting.
            behind &= !self.live.is_empty();
            // After a SUBSCRIBE, records are held back until the command queue is empty, because more SUBSCRIBEs may
            // follow. If each pattern were served as soon as it arrived, a persistent consumer would not get its
            // unacknowledged records in offset order.
            if !self.live.is_empty() && (queue.is_empty() || !self.subscribing) {
                commits.borrow_and_update();
                behind = self.push_aside().await;
                // If the subscriber is far behind, this task yields, so that the long catch-up does not keep other
                // tasks waiting. Otherwise it does not yield, because that would delay the records in the output
                // buffer.
                if behind {
                    tokio::task::yield_now().await;
                }
            }
            self.out.flush_when_large().await?;
        }
        Ok(())
    }

    async fn next(
        &mut self,
        queue: &mut mpsc::Receiver<Queued>,
        commits: &mut watch::Receiver<u64>,
        behind: bool,
    ) -> io::Result<Wake> {
        let queued = queue.try_recv();
        if queued.is_err() && self.worker.has_gathered() {
            self.finish(b"").await;
        }
        match queued {
            Ok(queued) => return Ok(Wake::Work(queued)),
            Err(mpsc::error::TryRecvError::Disconnected) => return Ok(Wake::End),
            Err(mpsc::error::TryRecvError::Empty) if behind => return Ok(Wake::Push),
            Err(mpsc::error::TryRecvError::Empty) => {}
        }
        // There is nothing to do, so the client gets the buffered replies before this task sleeps.
        self.out.flush().await?;
        let subscribed = !self.live.is_empty();
        self.place.serve(subscribed || self.worker.holds_messages());
        let wake = tokio::select! {
            biased;
            queued = queue.recv() => queued.map_or(Wake::End, Wake::Work),
            Ok(()) = commits.changed(), if subscribed => Wake::Push,
        };
        self.place.serve(true);
        Ok(wake)
    }

    /// Sends the client the next records of its subscriptions. If this may take long, other connections are served on
    /// other threads in the meantime. Returns whether more records can be pushed immediately.
    async fn push_aside(&mut self) -> bool {
        if !self.live.is_costly() {
            return self.push();
        }
        let store = self.door.store.clone();
        store.costly().run(|| self.push()).await
    }

    /// Pushes the next records of the client's subscriptions. Returns whether more records can be pushed immediately.
    fn push(&mut self) -> bool {
        let LineDoor { store, lines, .. } = &*self.door;
        match self.due_lines.push(&mut self.live, &self.store, lines, &mut self.out) {
            Ok(pushed) => {
                store.stats().records_pushed.inc_by(pushed.records);
                for gap in pushed.gaps {
                    store.events().warn("gap", format!("a subscriber skips records: {gap}"));
                }
                pushed.more
            }
            // The credential was revoked, and the connection is about to end.
            Err(StoreError::Denied(_)) => false,
            Err(error) => {
                // Reading the log failed. The subscriptions keep their position, so the read is tried again after the
                // next commit.
                store.events().error("read", error.to_string());
                false
            }
        }
    }

    async fn carry_out(&mut self, work: Work) -> io::Result<Then> {
        self.subscribing = false;
        if self.worker.has_gathered()
            && !matches!(&work, Work::Done(queue, receipts) if self.worker.can_gather(queue, receipts))
        {
            self.finish(if let Work::Command(line) = &work { line } else { b"" }).await;
        }
        match work {
            Work::Done(queue, receipts) => self.worker.gather(queue, &receipts),
            Work::Produced(run) => self.answer_run(run).await?,
            Work::Refused(error) => self.refuse(error),
            Work::Command(line) => return self.command(&line).await,
        }
        Ok(Then::GoOn)
    }

    /// Carries out and answers the DONE commands that `Worker::gather` has collected. The future is boxed, so that it
    /// does not enlarge the task of every connection.
    async fn finish(&mut self, next: &[u8]) {
        let refused = Box::pin(self.worker.finish(next, &mut self.out)).await;
        self.door.store.stats().commands_refused.inc_by(refused);
    }

    fn refuse(&mut self, error: WireError) {
        self.door.store.stats().commands_refused.inc();
        self.out.push(&Reply::Err(error));
    }

    async fn answer_run(&mut self, run: ProducedRun) -> io::Result<()> {
        let ProducedRun { text, slots, refusals, tickets } = run;
        let mut placed: Vec<Option<Result<Placed, WireError>>> = vec![None; self.ack_lines.len()];
        for mut ticket in tickets {
            let partition = ticket.partition;
            let answer = match ticket.look() {
                Some(answer) => answer,
                None => {
                    // The replies that are ready are sent before this task waits for `ticket`. Otherwise they would
                    // stay in the buffer `out` for a long time if the client sends commands without a pause.
                    self.out.flush().await?;
                    ticket.settled().await
                }
            };
            placed[partition.0 as usize] = Some(answer.map_err(|error| refusal::of_store(&error)));
        }
        let mut stored = 0;
        let answered = self.answer_slots(&text, slots, refusals, &placed, &mut stored).await;
        self.door.store.stats().records_stored.inc_by(stored);
        answered
    }

    async fn answer_slots(
        &mut self,
        text: &RunText,
        slots: Vec<Slot>,
        refusals: Vec<WireError>,
        placed: &[Option<Result<Placed, WireError>>],
        stored: &mut u64,
    ) -> io::Result<()> {
        // The number of records that have been answered so far, for each partition.
        let mut answered = vec![0; placed.len()];
        let mut refusals = refusals.into_iter();
        for slot in slots {
            match slot {
                Slot::Batch { partition, topic } => {
                    let number = partition.0 as usize;
                    let nth = answered[number];
                    answered[number] += 1;
                    match &placed[number] {
                        Some(Ok(placed)) => match placed.of(nth) {
                            Some(Outcome::Stored(offset)) => {
                                *stored += 1;
                                match self.mode {
                                    ProducerMode::Each => {
                                        let lines = &mut self.ack_lines[number];
                                        self.out.push_ack(lines, text.topic(topic), offset);
                                    }
                                    ProducerMode::Cumulative => self.out.push_cumulative_ack(),
                                }
                            }
                            Some(Outcome::TooOld(upto)) => self.refuse(too_old(upto)),
                            Some(Outcome::Early(next)) => self.refuse(early(next)),
                            None => self.refuse(no_answer()),
                        },
                        Some(Err(error)) => self.refuse(error.clone()),
                        None => self.refuse(no_answer()),
                    }
                }
                Slot::Refused => self.refuse(refusals.next().unwrap_or_else(no_answer)),
            }
            self.out.flush_when_large().await?;
        }
        Ok(())
    }

    async fn command(&mut self, line: &Bytes) -> io::Result<Then> {
        let answered = match Command::decode(line) {
            Ok(Command::Quit) => {
                self.out.push(&Reply::Bye);
                return Ok(Then::Close);
            }
            Ok(command) => self.answer(command).await,
            Err(error) => Err(error.into()),
        };
        match answered {
            Ok(()) => Ok(Then::GoOn),
            Err(ListingError::Refused(error)) => {
                self.refuse(error);
                Ok(Then::GoOn)
            }
            Err(ListingError::Gone(error)) => Err(error),
        }
    }

    async fn answer(&mut self, command: Command<'_>) -> Result<(), ListingError> {
        match command {
            Command::RegisterProducer { mode, .. } => {
                self.mode = mode;
                self.out.push(&Reply::Ok);
            }
            Command::RegisterConsumer { id, persistent } => {
                self.register_consumer(id, persistent).await?;
            }
            Command::ForgetConsumer { id } => {
                self.store.change(Change::ForgetConsumer(id.to_owned())).await?;
                self.out.push(&Reply::Ok);
            }
            Command::Subscribe { pattern } => {
                self.subscribe(&checked(pattern)?).await?;
                self.subscribing = true;
            }
            Command::Unsubscribe { pattern } => {
                self.live.unsubscribe(&checked(pattern)?);
                self.subscriber.take_if(|_| self.live.is_empty());
                self.out.push(&Reply::Ok);
            }
            Command::Ack { offset, partition, .. } => self.ack(partition, offset).await?,
            Command::Fetch { pattern, offset, partition, max, wait_ms } => {
                let pattern = checked(pattern)?;
                let request = FetchRequest { pattern, offset, partition, max, wait_ms };
                listing::fetch(&self.store, &request, &self.ended, &mut self.out).await?;
            }
            Command::Last { pattern } => {
                listing::last(&self.store, &checked(pattern)?, &mut self.out).await?;
            }
            Command::Topics { pattern } => {
                listing::topics(&self.store, &checked(pattern)?, &mut self.out).await?;
            }
            Command::Receive { .. } | Command::Return { .. } | Command::Hold { .. } => {
                Box::pin(self.worker.answer(command, &mut self.out)).await?;
            }
            Command::Cluster => listing::cluster(&self.store, &mut self.out).await,
            Command::Ping { token } => {
                self.store.acknowledged(self.acknowledged).await?;
                self.out.push(&Reply::Pong(token));
            }
            Command::Time => self.out.push(&Reply::Time(self.store.now_us() / 1000)),
            Command::Since { ms } => {
                let offsets = self.store.positions(Start::Time(ms.saturating_mul(1000))).await?;
                self.out.push(&Reply::OkPositions((0..).map(PartitionId).zip(offsets).collect()));
            }
            // An open broker accepts any token, so that clients need no special case for it.
            Command::Auth { .. } if self.door.store.gate().is_open() => self.out.push(&Reply::Ok),
            Command::Auth { .. } => {
                let text =
                    "this connection has already logged in: open another one for another key";
                return Err(ErrorCode::BadCommand.with(text).into());
            }
            Command::Headers => {
                self.out.show_headers();
                self.out.push(&Reply::Ok);
            }
            Command::Produce { .. }
            | Command::ProduceOnce { .. }
            | Command::ProduceWith { .. }
            | Command::Done { .. }
            | Command::Quit => {
                return Err(ErrorCode::Internal.with("this command is not answered here").into());
            }
        }
        Ok(())
    }

    async fn register_consumer(&mut self, id: &str, persistent: bool) -> Result<(), ListingError> {
        let (consumer, positions) = self.store.register(id, persistent).await?;
        self.consumer = Some(consumer);
        let positions = (0..).map(PartitionId).zip(positions).collect();
        self.out.push(&Reply::OkPositions(positions));
        Ok(())
    }

    async fn subscribe(&mut self, pattern: &Pattern) -> Result<(), WireError> {
        if self.live.len() >= SUBSCRIPTIONS_MAX {
            return Err(ErrorCode::Busy.with(&format!(
                "a connection has at most {SUBSCRIPTIONS_MAX} subscriptions: use a wildcard, or another connection"
            )));
        }
        self.store
            .check_reading(std::slice::from_ref(pattern))
            .map_err(|e| refusal::of_store(&e))?;
        if self.consumer.is_none() && self.live.is_empty() {
            // A new subscription starts at the end of the log. This broker's copy of the log may lag behind, so wait
            // until it is up to date.
            self.store.before_reading(None).await;
        }
        let kept = self.consumer.as_ref().and_then(Consumer::positions);
        self.live.subscribe(pattern, kept.unwrap_or_else(|| self.store.ends()));
        self.subscriber.get_or_insert_with(|| self.door.lines.join());
        self.out.push(&Reply::Ok);
        Ok(())
    }

    async fn ack(&mut self, partition: PartitionId, offset: Offset) -> Result<(), ListingError> {
        let Some(consumer) = &self.consumer else {
            let text = "ACK needs REGISTER_CONSUMER|id|1 before it on this connection";
            return Err(ErrorCode::NotRegistered.with(text).into());
        };
        if let Some(number) = consumer.acknowledge(&mut self.live, partition, offset).await? {
            self.acknowledged = number;
        }
        Ok(())
    }
}

/// Returns the error for a record whose batch has no result. It is then unknown whether the record is
/// stored.
fn no_answer() -> WireError {
    ErrorCode::Internal.with("this record may or may not be stored: repeat it with PRODUCE_ONCE")
}

fn checked(pattern: &str) -> Result<Pattern, WireError> {
    Pattern::new(pattern).map_err(|error| ErrorCode::BadPattern.with(&error.to_string()))
}
