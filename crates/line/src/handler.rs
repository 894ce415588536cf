//! Sends the replies of a connection. This task processes the client's commands in order. Between two
//! commands, it sends the records of the client's subscriptions.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aklight_auth::AUDIT_TOPIC;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_net::connection_limit::ConnectionPermit;
use aklight_net::fanout_cache::SubscriberGuard;
use aklight_protocol::monitoring::log::{ALL_LOGS, ContainerSource};
use aklight_protocol::wire::{AckLineEncoder, Command, ErrorCode, ProducerMode, Reply, WireError};
use aklight_store::reading::{ReadScope, SUBSCRIPTIONS_MAX, SubscriptionSet};
use aklight_store::{
    AppendOutcome, AppendResult, ClusterChange, RegisteredConsumer, StartPosition, StoreError,
    StoreHandle,
};
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::errors::parse_pattern;
use super::fetch::{self, CommandError, FetchRequest};
use super::produce::{ProducePipeline, ReceivedBytes, ReplySlot, sequence_gap, sequence_too_old};
use super::push::PushEncoder;
use super::reader::{QueuedWork, WorkItem};
use super::worker::QueueWorker;
use super::write_buffer::WriteBuffer;
use super::{LineServer, errors};

/// Sends the replies of one connection until the connection ends.
pub(super) struct CommandHandler {
    server: Arc<LineServer>,
    store: StoreHandle,
    out: WriteBuffer,
    mode: ProducerMode,
    consumer: Option<RegisteredConsumer>,
    subscriptions: SubscriptionSet,
    push_encoder: PushEncoder,
    worker: QueueWorker,
    // Set while the client has subscriptions.
    subscriber: Option<SubscriberGuard>,
    // Whether the last command was a SUBSCRIBE.
    subscribing: bool,
    // The number that the store returned for the last ACK on this connection, whichever consumer the ACK was for. A
    // PING uses it to wait until that ACK is durable.
    last_ack: u64,
    permit: Arc<ConnectionPermit>,
    // Cancelled when the client disconnects or the broker shuts down, so that no FETCH keeps waiting.
    closed: CancellationToken,
    // See `RetryOrderGuard`.
    has_refusal: Arc<AtomicBool>,
    // Since when a partition of the subscriptions cannot be read, and whether the client knows that.
    stalled_since: Option<Instant>,
    has_reported_stall: bool,
}

/// UPDATES reports those of this many milliseconds. A later alert seldom has to do with the update.
const RECENT_UPDATE_MS: i64 = 3_600_000;

/// How long UPDATES searches records. A notification waits for the reply for a second.
const UPDATES_SEARCH_TIME: std::time::Duration = std::time::Duration::from_millis(400);

/// A subscriber is notified after this time that a partition cannot be read. A repair or a retry often takes less.
const STALL_DELAY: Duration = Duration::from_secs(5);

/// The result of the batch that a run has sent to one partition.
struct BatchReply {
    partition: PartitionId,
    result: Result<AppendResult, WireError>,
    lines: AckLineEncoder,
    /// The number of records that have been replied to so far.
    replied: u32,
}

/// Looks up a partition in a list that is ordered by partition.
#[inline]
fn find_batch(batches: &mut [BatchReply], partition: PartitionId) -> Option<&mut BatchReply> {
    let index = match batches.get(partition.0 as usize) {
        Some(batch) if batch.partition == partition => partition.0 as usize,
        _ => batches
            .binary_search_by_key(&partition, |batch| batch.partition)
            .ok()?,
    };
    batches.get_mut(index)
}

/// The next action of the connection's task: process a command, send records to subscriptions, or end.
enum NextAction {
    Work(QueuedWork),
    Push,
    End,
}

impl CommandHandler {
    pub(super) fn new(
        server: Arc<LineServer>,
        store: StoreHandle,
        worker: QueueWorker,
        out: WriteBuffer,
        permit: Arc<ConnectionPermit>,
        closed: CancellationToken,
        has_refusal: Arc<AtomicBool>,
    ) -> Self {
        Self {
            has_refusal,
            stalled_since: None,
            has_reported_stall: false,
            store,
            server,
            out,
            mode: ProducerMode::PerRecord,
            consumer: None,
            subscriptions: SubscriptionSet::default(),
            push_encoder: PushEncoder::default(),
            worker,
            subscriber: None,
            subscribing: false,
            last_ack: 0,
            permit,
            closed,
        }
    }

    /// Processes the queued work until the queue is closed, or the client sends QUIT or disconnects.
    pub(super) async fn run(mut self, queue: mpsc::Receiver<QueuedWork>) -> io::Result<()> {
        let result = self.handle_all(queue).await;
        // The worker's messages are not returned to their queues if the broker itself ends the connection. The worker
        // may be alive, and can finish them on another connection.
        let keep_in_flight = result
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
            || self.server.store.stopping().is_cancelled()
            || self.permit.evicted().is_cancelled()
            || self.store.principal().acl().is_err();
        if self.worker.has_in_flight() && !keep_in_flight {
            Box::pin(self.worker.nack_in_flight()).await;
        }

        result?;
        if let Err(auth_error) = self.store.principal().acl() {
            self.out
                .push(&Reply::Err(errors::from_auth_error(&auth_error)));
        } else if self.permit.evicted().is_cancelled() {
            self.out.push(&Reply::Err(ErrorCode::Busy.with_message(
                "this broker has reached its limit of connections (--max-connections), and closed this one for another client: connect again, or to another broker",
            )));
        }

        self.out.flush().await?;
        self.out.close().await;
        Ok(())
    }

    async fn handle_all(&mut self, mut queue: mpsc::Receiver<QueuedWork>) -> io::Result<()> {
        let mut commits = self.store.commits();
        let mut is_lagging = false;
        loop {
            match self.next(&mut queue, &mut commits, is_lagging).await? {
                NextAction::End => break,
                NextAction::Push => {}
                NextAction::Work((work, _permit)) => {
                    if self.execute(work).await?.is_break() {
                        break;
                    }
                }
            }

            // `is_lagging` is cleared when the last subscription has ended. Otherwise this task would spin instead of
            // waiting.
            is_lagging &= !self.subscriptions.is_empty();

            // After a SUBSCRIBE, records are delayed until the command queue is empty, because more SUBSCRIBEs may
            // follow. If each pattern were served as soon as it arrived, a persistent consumer would not get its
            // unacknowledged records in offset order.
            if !self.subscriptions.is_empty() && (queue.is_empty() || !self.subscribing) {
                commits.borrow_and_update();
                is_lagging = self.push_offloaded().await;
                // If the subscriber lags far, this task yields, so that the long catch-up does not keep other
                // tasks waiting. Otherwise it does not yield, because that would delay the records in the output
                // buffer.
                if is_lagging {
                    tokio::task::yield_now().await;
                }
            }
            self.out.flush_when_large().await?;
        }
        Ok(())
    }

    async fn next(
        &mut self,
        queue: &mut mpsc::Receiver<QueuedWork>,
        commits: &mut watch::Receiver<u64>,
        is_lagging: bool,
    ) -> io::Result<NextAction> {
        let queued = queue.try_recv();
        if queued.is_err() && self.worker.has_pending_done() {
            self.flush_done(b"").await;
        }
        match queued {
            Ok(queued) => return Ok(NextAction::Work(queued)),
            Err(mpsc::error::TryRecvError::Disconnected) => return Ok(NextAction::End),
            Err(mpsc::error::TryRecvError::Empty) if is_lagging => return Ok(NextAction::Push),
            Err(mpsc::error::TryRecvError::Empty) => {}
        }

        // There is nothing to do, so the client gets the buffered replies before this task sleeps.
        self.out.flush().await?;
        let subscribed = !self.subscriptions.is_empty();
        self.permit
            .set_busy(subscribed || self.worker.has_in_flight());

        let wake = tokio::select! {
            biased;
            queued = queue.recv() => queued.map_or(NextAction::End, NextAction::Work),
            Ok(()) = commits.changed(), if subscribed => NextAction::Push,
            () = async { Box::pin(sleep(STALL_DELAY)).await }, if subscribed && self.stalled_since.is_some() => NextAction::Push,
        };
        self.permit.set_busy(true);
        Ok(wake)
    }

    /// Sends the client the next records of its subscriptions. If this may take long, other connections are served on
    /// other threads in the meantime. Returns whether more records can be pushed immediately.
    async fn push_offloaded(&mut self) -> bool {
        if !self.subscriptions.is_expensive() {
            return self.push();
        }
        let store = self.server.store.clone();
        store.blocking_executor().run(|| self.push()).await
    }

    /// Pushes the next records of the client's subscriptions. Returns whether more records can be pushed immediately.
    fn push(&mut self) -> bool {
        let LineServer { store, fanout, .. } = &*self.server;
        let pushed =
            self.push_encoder
                .push(&mut self.subscriptions, &self.store, fanout, &mut self.out);
        let has_more = match pushed {
            Ok(pushed) => {
                store.stats().records_pushed.inc_by(pushed.records);
                for gap in pushed.gaps {
                    store
                        .events()
                        .warn("gap", format!("a subscriber skips records: {gap}"));
                }
                pushed.has_more
            }
            // The credential was revoked, and the connection is about to end.
            Err(StoreError::Denied(_)) => false,
            Err(error) => {
                // Reading the log failed. The subscriptions keep their position, so the read is tried again after the
                // next commit.
                store.events().error("read", error.to_string());
                false
            }
        };
        self.report_stall();
        has_more
    }

    /// Tells the client when a partition has been unreadable for a while, and when that has ended.
    fn report_stall(&mut self) {
        let error = self.subscriptions.read_error();
        self.stalled_since = error.map(|_| self.stalled_since.unwrap_or_else(Instant::now));
        let is_stalled = self
            .stalled_since
            .is_some_and(|since| since.elapsed() >= STALL_DELAY);
        if self.has_reported_stall != is_stalled {
            self.has_reported_stall = is_stalled;
            let reason = error.unwrap_or_default().replace(
                |character: char| character == '|' || character.is_control(),
                " ",
            );
            self.out.push(&Reply::Stalled(reason.as_bytes()));
        }
    }

    /// Returns `Break` if the client has sent QUIT.
    async fn execute(&mut self, work: WorkItem) -> io::Result<ControlFlow<()>> {
        self.subscribing = false;
        if self.worker.has_pending_done()
            && !matches!(&work, WorkItem::Done(queue, receipts) if self.worker.can_batch_done(queue, receipts))
        {
            let next: &[u8] = match &work {
                WorkItem::Command(line) => line,
                _ => b"",
            };
            self.flush_done(next).await;
        }

        match work {
            WorkItem::Done(queue, receipts) => self.worker.batch_done(queue, &receipts),
            WorkItem::Produced(run) => self.reply_to_run(run).await?,
            WorkItem::Refused(error) => self.reply_error(error),
            WorkItem::Command(line) => return self.handle_line(&line).await,
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Executes and replies to the DONE commands that `QueueWorker::batch_done` has collected. The future is boxed, so
    /// that it does not enlarge the task of every connection.
    async fn flush_done(&mut self, next: &[u8]) {
        let refused = Box::pin(self.worker.flush_done(next, &mut self.out)).await;
        self.server.store.stats().commands_refused.inc_by(refused);
    }

    fn reply_error(&mut self, error: WireError) {
        if error.code == ErrorCode::Unavailable {
            self.has_refusal.store(true, Ordering::Relaxed);
        }
        self.server.store.stats().commands_refused.inc();
        self.out.push(&Reply::Err(error));
    }

    async fn reply_to_run(&mut self, run: ProducePipeline) -> io::Result<()> {
        let ProducePipeline {
            text,
            slots,
            errors,
            appends,
        } = run;

        let mut batches = Vec::with_capacity(appends.len());
        for mut append in appends {
            let partition = append.partition;
            let result = match append.try_result() {
                Some(result) => result,
                None => {
                    // The replies that are ready are sent before this task waits for `append`. Otherwise they would
                    // stay in the buffer `out` for a long time if the client sends commands without a pause.
                    self.out.flush().await?;
                    append.wait().await
                }
            };
            let result = result.map_err(|error| errors::from_store_error(&error));
            let lines = AckLineEncoder::new(partition);
            batches.push(BatchReply {
                partition,
                result,
                lines,
                replied: 0,
            });
        }

        let mut stored = 0;
        let result = self
            .reply_to_slots(&text, slots, errors, &mut batches, &mut stored)
            .await;
        self.server.store.stats().records_stored.inc_by(stored);
        result
    }

    async fn reply_to_slots(
        &mut self,
        text: &ReceivedBytes,
        slots: Vec<ReplySlot>,
        errors: Vec<WireError>,
        batches: &mut [BatchReply],
        stored: &mut u64,
    ) -> io::Result<()> {
        let mut errors = errors.into_iter();
        for slot in slots {
            match slot {
                ReplySlot::Batch { partition, topic } => match find_batch(batches, partition) {
                    Some(BatchReply {
                        result: Ok(result),
                        lines,
                        replied,
                        ..
                    }) => {
                        let outcome = result.get(*replied);
                        *replied += 1;
                        match outcome {
                            Some(AppendOutcome::Stored(offset)) => {
                                *stored += 1;
                                match self.mode {
                                    ProducerMode::PerRecord => {
                                        self.out.push_ack(lines, text.topic(topic), offset);
                                    }
                                    ProducerMode::Cumulative => self.out.push_cumulative_ack(),
                                }
                            }
                            Some(AppendOutcome::TooOld(up_to)) => {
                                self.reply_error(sequence_too_old(up_to))
                            }
                            Some(AppendOutcome::OutOfOrder(next)) => {
                                self.reply_error(sequence_gap(next))
                            }
                            None => self.reply_error(unknown_outcome()),
                        }
                    }
                    Some(BatchReply {
                        result: Err(error), ..
                    }) => self.reply_error(error.clone()),
                    None => self.reply_error(unknown_outcome()),
                },
                ReplySlot::Accepted => self.out.push(&Reply::Ok),
                ReplySlot::Refused => {
                    self.reply_error(errors.next().unwrap_or_else(unknown_outcome))
                }
            }
            self.out.flush_when_large().await?;
        }
        Ok(())
    }

    async fn handle_line(&mut self, line: &Bytes) -> io::Result<ControlFlow<()>> {
        let result = match Command::decode(line) {
            Ok(Command::Quit) => {
                self.out.push(&Reply::Bye);
                return Ok(ControlFlow::Break(()));
            }
            Ok(command) => self.handle_command(command).await,
            Err(error) => Err(error.into()),
        };
        match result {
            Ok(()) => {}
            Err(CommandError::Refused(error)) => self.reply_error(error),
            Err(CommandError::Disconnected(error)) => return Err(error),
        }
        Ok(ControlFlow::Continue(()))
    }

    async fn handle_command(&mut self, command: Command<'_>) -> Result<(), CommandError> {
        match command {
            Command::RegisterProducer { mode, .. } => {
                self.mode = mode;
                self.out.push(&Reply::Ok);
            }
            Command::RegisterConsumer { id, persistent } => {
                let (consumer, offsets) = self.store.consumers().register(id, persistent).await?;
                self.consumer = Some(consumer);
                self.save_patterns();
                self.reply_positions(&offsets);
            }
            Command::ForgetConsumer { id } => {
                self.store
                    .cluster()
                    .change(ClusterChange::DeleteConsumer(id.to_owned()))
                    .await?;
                self.out.push(&Reply::Ok);
            }
            Command::Subscribe { pattern } => {
                self.subscribe(&parse_pattern(pattern)?).await?;
                self.save_patterns();
                self.subscribing = true;
            }
            Command::Unsubscribe { pattern } => {
                self.subscriptions.unsubscribe(&parse_pattern(pattern)?);
                self.save_patterns();
                if self.subscriptions.is_empty() {
                    self.subscriber = None;
                }
                self.out.push(&Reply::Ok);
            }
            Command::Ack {
                offset, partition, ..
            } => self.ack(partition, offset).await?,
            Command::Fetch {
                pattern,
                offset,
                partition,
                max,
                wait_ms,
            } => {
                let pattern = parse_pattern(pattern)?;
                let request = FetchRequest {
                    pattern,
                    offset,
                    partition,
                    max,
                    wait_ms,
                };
                fetch::fetch(&self.store, &request, &self.closed, &mut self.out).await?;
            }
            Command::Last { pattern } => {
                fetch::last(&self.store, &parse_pattern(pattern)?, &mut self.out).await?;
            }
            Command::Topics { pattern } => {
                fetch::topics(&self.store, &parse_pattern(pattern)?, &mut self.out).await?;
            }
            Command::Receive { .. } | Command::Return { .. } | Command::Hold { .. } => {
                Box::pin(self.worker.handle(command, &mut self.out)).await?;
            }
            Command::Query { .. }
            | Command::History { .. }
            | Command::Days
            | Command::Digest { .. } => {
                Box::pin(super::history::handle(
                    &self.store,
                    &self.worker.input_closed,
                    command,
                    &mut self.out,
                ))
                .await?;
            }
            Command::Checks => {
                let checks = self.store.checks().await?;
                self.reply_json_rows(checks.iter().map(|check| (check.name.as_str(), check)));
            }
            Command::Count { request } => {
                let request = serde_json::from_slice(&request).map_err(|error| {
                    ErrorCode::BadCommand.with_message(&format!(
                        "the request is not valid: {:.200}",
                        error.to_string()
                    ))
                })?;
                let counts = self.store.count_lines(request).await?;
                self.reply_json_rows([("", &counts)].into_iter());
            }
            Command::Updates { host, container } => {
                let now_ms = self.store.now_ms().cast_signed();
                // The host's clock may be ahead.
                let times = now_ms - RECENT_UPDATE_MS..=now_ms + RECENT_UPDATE_MS;
                let report = self
                    .store
                    .updates(
                        host.to_owned(),
                        container.to_owned(),
                        times,
                        UPDATES_SEARCH_TIME,
                    )
                    .await?;
                self.reply_json_rows(report.updates.iter().map(|update| ("", update)));
            }
            Command::LastLines {
                host,
                container,
                exit_ms,
            } => {
                let source = ContainerSource { host, container };
                let lines = self.store.last_lines(source, exit_ms).await?;
                self.reply_json_rows(lines.iter().map(|line| ("", line)));
            }
            Command::Settings { scope } => {
                let settings = self.store.settings().list_to_apply(scope).await?;
                for setting in &settings {
                    let name = setting.name.as_bytes().into();
                    let ms = setting.revision / 1000;
                    let payload = serde_json::to_vec(setting).unwrap_or_default().into();
                    self.out.push(&Reply::Row { name, ms, payload });
                }
                self.out.push(&Reply::End {
                    count: settings.len() as u64,
                    next: None,
                });
            }
            Command::Join { .. } => {
                let text = "this connection needs no join token: it has logged in, or authentication is off";
                return Err(ErrorCode::BadCommand.with_message(text).into());
            }
            Command::Cluster => fetch::cluster(&self.store, &mut self.out).await,
            Command::Ping { token } => {
                self.store.consumers().wait_for_ack(self.last_ack).await?;
                self.out.push(&Reply::Pong(token));
            }
            Command::Time => self.out.push(&Reply::Time(self.store.now_ms())),
            Command::Since { ms } => {
                // `#` overlaps every stream except those of the audit log and of logs.
                let patterns = [
                    Pattern::all(),
                    parse_pattern(AUDIT_TOPIC)?,
                    parse_pattern(ALL_LOGS)?,
                ];
                let start = StartPosition::Time(ms.saturating_mul(1000));
                let offsets = Box::pin(self.store.positions(&patterns, start)).await?;
                self.reply_positions(&offsets);
            }
            // With authentication off, any token is accepted, so that clients need no special case.
            Command::Auth { .. } if self.server.store.authenticator().allows_anonymous() => {
                self.out.push(&Reply::Ok)
            }
            Command::Auth { .. } => {
                let text =
                    "this connection has already logged in: open another one for another key";
                return Err(ErrorCode::BadCommand.with_message(text).into());
            }
            Command::Timestamps => {
                self.out.show_timestamps();
                self.out.push(&Reply::Ok);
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
                let text = "this command is not handled here";
                return Err(ErrorCode::Internal.with_message(text).into());
            }
        }
        Ok(())
    }

    fn save_patterns(&mut self) {
        if let Some(consumer) = &self.consumer {
            consumer.save_patterns(&mut self.subscriptions);
        }
    }

    /// Replies with a row for each name and value.
    fn reply_json_rows<'v, T: serde::Serialize + 'v>(
        &mut self,
        rows: impl Iterator<Item = (&'v str, &'v T)>,
    ) {
        let ms = self.store.now_ms();
        let mut count = 0;
        for (name, value) in rows {
            let name = name.as_bytes().into();
            let payload = serde_json::to_vec(value).unwrap_or_default().into();
            self.out.push(&Reply::Row { name, ms, payload });
            count += 1;
        }
        self.out.push(&Reply::End { count, next: None });
    }

    fn reply_positions(&mut self, positions: &PartitionOffsets) {
        let visible = positions
            .iter()
            .filter(|(id, _)| self.store.partitions().is_visible(*id))
            .collect();
        self.out.push(&Reply::OkPositions(visible));
    }

    async fn subscribe(&mut self, pattern: &Pattern) -> Result<(), CommandError> {
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            let text = format!(
                "a connection must have at most {SUBSCRIPTIONS_MAX} subscriptions: use a wildcard, or another connection"
            );
            return Err(ErrorCode::Busy.with_message(&text).into());
        }

        let patterns = std::slice::from_ref(pattern);
        self.store.authorize_read(patterns)?;
        let is_known = self.consumer.as_ref().is_some_and(|consumer| {
            consumer.positions().is_some()
                || self
                    .store
                    .partitions()
                    .is_local(ReadScope::Patterns(patterns))
        });
        if !is_known && self.has_new_partitions(patterns) {
            // A new subscription starts at the end of the log. This broker's replica may lag, so wait
            // until it is up to date.
            self.store
                .read_barrier(ReadScope::Patterns(patterns))
                .await?;
        }

        let committed = self
            .consumer
            .as_ref()
            .and_then(RegisteredConsumer::positions);
        let start = committed.unwrap_or_else(|| self.store.ends(patterns));
        self.store
            .subscribe(&mut self.subscriptions, pattern, start)?;
        self.subscriber
            .get_or_insert_with(|| self.server.fanout.register());
        self.out.push(&Reply::Ok);
        Ok(())
    }

    /// Whether the patterns overlap a partition that the connection's subscriptions do not read yet.
    fn has_new_partitions(&self, patterns: &[Pattern]) -> bool {
        let read = self.subscriptions.positions();
        self.subscriptions.is_empty()
            || self
                .store
                .covering_partitions(patterns)
                .into_iter()
                .any(|id| !read.contains(id))
    }

    async fn ack(&mut self, partition: PartitionId, offset: Offset) -> Result<(), CommandError> {
        let Some(consumer) = &self.consumer else {
            let text = "ACK needs REGISTER_CONSUMER|id|1 before it on this connection";
            return Err(ErrorCode::NotRegistered.with_message(text).into());
        };
        let ack_number = consumer
            .acknowledge(&mut self.subscriptions, partition, offset)
            .await?;
        if let Some(ack_number) = ack_number {
            self.last_ack = ack_number;
        }
        Ok(())
    }
}

/// Returns the error for a record whose batch has no result. It is then unknown whether the record is
/// stored.
fn unknown_outcome() -> WireError {
    ErrorCode::Internal
        .with_message("this record may or may not be stored: repeat it with PRODUCE_ONCE")
}
