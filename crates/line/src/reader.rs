//! Reads the lines that a client sends on a connection. This task turns the lines into work items, and
//! another task handles these items in the same order.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::queue::{QueueName, Receipt};
use aklight_net::connection_limit::ConnectionPermit;
use aklight_protocol::wire::{Command, ErrorCode, Line, LineDecoder, Lines, WireError, batch};
use aklight_store::{PERMIT_BYTES, StoreHandle, permits};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::produce::{ProducePipeline, ProducePipelineBuilder};
use super::retry_order::RetryOrderGuard;
use super::{LineServer, errors};

/// The initial limit on the number of bytes in one read of the socket.
const READ_BYTES: usize = 64 << 10;

/// The maximum number of bytes in one read. The read buffer grows up to this size as long as every read fills it. Large
/// reads are cheaper, because the records of one read become one entry in each partition's log. Fewer entries save much
/// time, because the fixed cost of one entry equals the cost of a few hundred records.
pub(super) const READ_BYTES_MAX: usize = 256 << 10;

/// The minimum size, in bytes, of a connection's memory budget for requests that have no reply yet. When the budget
/// is used up, the broker stops reading, and TCP makes the client wait.
const BUDGET_BYTES_MIN: usize = 1 << 20;

/// The maximum number of work items (a command, or the records of one socket read) that may wait for their replies. The
/// total size of their command lines has a separate limit.
pub(super) const WORK_ITEMS_MAX: usize = 256;

/// The source of a client's bytes: a socket, or its replacement in a simulation.
pub(crate) type BoxedReader = Box<dyn AsyncRead + Send + Sync + Unpin>;

/// Something that the client sent and that needs a reply.
pub(super) enum WorkItem {
    /// Records that are being stored.
    Produced(ProducePipeline),
    /// The queue and the receipts of a DONE.
    Done(QueueName, Vec<Receipt>),
    /// The protocol line of a command that waits to be executed. The line is known to be valid, because it was already
    /// decoded once.
    Command(Bytes),
    Refused(WireError),
}

/// A work item, and the part of the connection's memory budget that it holds.
pub(super) type QueuedWork = (WorkItem, OwnedSemaphorePermit);

/// Reads the commands of one connection until the connection ends.
pub(super) struct CommandReader {
    server: Arc<LineServer>,
    store: StoreHandle,
    socket: BoxedReader,
    decoder: LineDecoder,
    // The maximum number of bytes in the next read.
    read_size: usize,
    queue: mpsc::Sender<QueuedWork>,
    budget: Arc<Semaphore>,
    budget_permits: u32,
    // The name of the producer that registered on this connection.
    producer: Option<Box<str>>,
    run: ProducePipelineBuilder,
    // Whether the current commands have arrived compressed. Their records are then stored compressed too.
    is_in_batch: bool,
    pub(super) retry_order: RetryOrderGuard,
    permit: Arc<ConnectionPermit>,
    // Cancelled when the broker stops sending replies on this connection, or when the client disconnects.
    closed: CancellationToken,
    // The permit to receive a line that is longer than one read. It is held while the line arrives.
    long_line: Option<ConnectionPermit>,
}

/// The connection is ending, so the task that sends replies accepts no more work.
struct ConnectionClosed;

impl CommandReader {
    pub(super) fn new(
        server: Arc<LineServer>,
        store: StoreHandle,
        socket: BoxedReader,
        queue: mpsc::Sender<QueuedWork>,
        permit: Arc<ConnectionPermit>,
        closed: CancellationToken,
    ) -> Self {
        let line_bytes_max = server.limits.line_bytes_max;
        let budget_bytes = BUDGET_BYTES_MIN.max(2 * line_bytes_max) + 2 * READ_BYTES_MAX;
        let budget_permits = permits(budget_bytes);
        Self {
            socket,
            decoder: LineDecoder::new(line_bytes_max),
            read_size: READ_BYTES,
            queue,
            budget: Arc::new(Semaphore::new(budget_bytes.div_ceil(PERMIT_BYTES))),
            budget_permits,
            producer: None,
            run: ProducePipelineBuilder::new(store.writer().with_producer_order()),
            is_in_batch: false,
            retry_order: RetryOrderGuard::default(),
            permit,
            closed,
            long_line: None,
            store,
            server,
        }
    }

    /// Reads until the client sends QUIT or closes its side, or the connection ends in another way. Returns the socket.
    pub(super) async fn read(mut self) -> BoxedReader {
        let mut may_be_http = true;
        loop {
            match self.fill().await {
                Ok(0) => return self.socket,
                Ok(read) => self.server.store.stats().bytes_received.inc_by(read as u64),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    let seconds = self.server.limits.stall_timeout.as_secs();
                    let error = ErrorCode::Busy.with_message(&format!(
                        "cut off: a long line was not complete, and nothing arrived for {seconds} s or other clients were waiting to send long lines; send whole lines, and connect again"
                    ));
                    // If this fails, the connection is ending anyway.
                    let _ = self.queue_error(error).await;
                    return self.socket;
                }
                Err(error) => {
                    // Unlike a timeout, this error means that the connection is broken. The client can receive no more
                    // replies, so `closed` is cancelled, which stops any FETCH that still waits for records.
                    tracing::debug!(%error, "a connection broke");
                    self.closed.cancel();
                    return self.socket;
                }
            };

            if may_be_http {
                let start = self.decoder.buffer();
                may_be_http = start.len() < errors::HTTP_START_BYTES && !start.contains(&b'\n');
                if let Some(error) = errors::reject_http(start) {
                    // If this fails, the connection is ending anyway.
                    let _ = self.queue_error(error).await;
                    return self.socket;
                }
            }

            let lines = self.decoder.lines();
            if self.process_lines(&lines).await.is_err() {
                return self.socket;
            }
        }
    }

    /// Reads once. Returns the number of bytes, which is 0 at the end of the connection.
    async fn fill(&mut self) -> io::Result<usize> {
        let closed = self.closed.clone();
        let mut time_limit = Duration::MAX;
        if self.decoder.buffer().len() < READ_BYTES {
            self.long_line = None;
        } else if self.long_line.is_none() {
            let long_line_permit = self.server.long_lines.acquire(self.permit.peer_ip());
            let Some(long_line_permit) = closed.run_until_cancelled(long_line_permit).await else {
                return Ok(0);
            };
            long_line_permit.set_busy(false);
            self.long_line = Some(long_line_permit);
        }

        if self.long_line.is_some() {
            // Only a few connections may receive a long line at the same time. Without a timeout on the read
            // (`time_limit`), a client that stalls in the middle of its line would block the others.
            time_limit = self.server.limits.stall_timeout;
        }

        let buffer = self.decoder.buffer();
        if buffer.is_empty() && buffer.capacity() > 2 * READ_BYTES_MAX {
            // The buffer has grown to hold a long line and is now empty, so its memory is freed.
            *buffer = BytesMut::new();
        }

        buffer.reserve(self.read_size);
        let read = timeout(time_limit, self.socket.read_buf(buffer));
        let read = async {
            match &self.long_line {
                None => read.await.ok(),
                Some(long_line_permit) => long_line_permit
                    .evicted()
                    .run_until_cancelled(read)
                    .await?
                    .ok(),
            }
        };
        let read = match closed.run_until_cancelled(read).await {
            None => return Ok(0),
            Some(Some(read)) => read?,
            Some(None) => return Err(io::ErrorKind::TimedOut.into()),
        };
        let is_full = read >= self.read_size;
        self.read_size = if is_full {
            (2 * self.read_size).min(READ_BYTES_MAX)
        } else {
            READ_BYTES
        };
        Ok(read)
    }

    /// Waits until the rate limits of the account allow so many more commands and bytes.
    async fn throttle(&self, commands: usize, bytes: usize) -> Result<(), ConnectionClosed> {
        let throttled = self
            .store
            .principal()
            .throttle(commands as u64, bytes as u64);
        self.closed
            .run_until_cancelled(throttled)
            .await
            .ok_or(ConnectionClosed)
    }

    async fn process_lines(&mut self, lines: &Lines) -> Result<(), ConnectionClosed> {
        if self.store.principal().is_rate_limited() {
            let count = memchr::memchr_iter(b'\n', lines.bytes()).count();
            self.throttle(count, lines.bytes().len()).await?;
        }

        self.run.read_from(lines.bytes());
        for line in lines.iter() {
            match line {
                Line::TooLong => {
                    let max = self.server.limits.line_bytes_max;
                    let error = ErrorCode::TooLarge.with_message(&format!(
                        "a line must have at most {max} bytes (the broker's --max-line); this one was ignored"
                    ));
                    self.queue_error(error).await?;
                }
                Line::Complete(line) if batch::is_batch(line) => {
                    self.process_batch(line).await?;
                    self.run.read_from(lines.bytes());
                }
                Line::Complete(line) => match self.process_record(line) {
                    None => {}
                    Some(Ok(command)) => self.process_command(line, command).await?,
                    Some(Err(error)) => self.queue_error(error).await?,
                },
            }
            if self.run.bytes() >= READ_BYTES_MAX {
                self.end_run().await?;
            }
        }

        self.end_run().await?;
        // `run` still holds the bytes of the last socket read. They are replaced with an empty buffer, so that an idle
        // connection does not keep that memory.
        self.run.read_from(&Bytes::new());
        Ok(())
    }

    /// Processes the commands of a BATCH, which become a run of their own. The future is boxed, because it contains
    /// that of [`Self::process_lines`]. A batch cannot hold another.
    fn process_batch<'a>(
        &'a mut self,
        line: &'a [u8],
    ) -> Pin<Box<dyn Future<Output = Result<(), ConnectionClosed>> + Send + 'a>> {
        Box::pin(async move {
            self.end_run().await?;
            let commands = match batch::decode(line, self.server.limits.line_bytes_max) {
                Ok(commands) => commands,
                Err(error) => {
                    // The batch may have been decompressed before it was found to be invalid.
                    self.throttle(0, batch::COMMANDS_BYTES_MAX).await?;
                    tokio::task::yield_now().await;
                    return self.queue_error(error).await;
                }
            };

            self.run.accept_batch();
            self.is_in_batch = true;
            let processed = self.process_lines(&commands).await;
            self.is_in_batch = false;

            // One read from the socket can hold thousands of batches.
            if commands.bytes().len() > READ_BYTES_MAX {
                tokio::task::yield_now().await;
            }
            processed
        })
    }

    /// Decodes a line. If it is a PRODUCE or PRODUCE_ONCE, adds its record to `self.run`, which collects the records of
    /// the current socket read. Any other command is returned to the caller, and so is a record that may have to wait
    /// for its turn. This function is not async, because most lines are records that need not wait.
    #[inline]
    fn process_record<'l>(&mut self, line: &'l [u8]) -> Option<Result<Command<'l>, WireError>> {
        let command = Command::decode(line);
        match &command {
            Ok(record @ Command::Produce { .. }) => {
                self.run.add(line, record, None);
                None
            }
            Ok(
                record @ Command::ProduceOnce {
                    topic, sequence, ..
                },
            ) if !self.run.writer.is_moving(topic)
                && self
                    .retry_order
                    .try_admit(*sequence, self.run.writer.streams_version()) =>
            {
                self.run.add(line, record, self.producer.as_deref());
                None
            }
            _ => Some(command),
        }
    }

    async fn process_command(
        &mut self,
        line: &[u8],
        command: Command<'_>,
    ) -> Result<(), ConnectionClosed> {
        // The producer's id is remembered immediately, because the next command may be a PRODUCE_ONCE, which needs the
        // id.
        if let Command::RegisterProducer { id, .. } = &command {
            if let Err(error) = self.store.register_producer(id) {
                return self.queue_error(errors::from_store_error(&error)).await;
            }
            self.producer = Some((*id).into());
        }

        self.permit.mark_valid();
        let record = match &command {
            Command::ProduceOnce {
                topic, sequence, ..
            } => Some((*topic, Some(*sequence))),
            Command::ProduceWith { options, topic, .. } => Some((*topic, options.sequence)),
            _ => None,
        };
        if let Some((topic, sequence)) = record {
            if self.producer.is_some()
                && let Some(sequence) = sequence
                && let Err(error) = self.check_order(topic, sequence).await?
            {
                return self.queue_error(error).await;
            }
            self.run.add(line, &command, self.producer.as_deref());
            return Ok(());
        }

        let quits = command == Command::Quit;
        self.end_run().await?;
        let bytes = line.len();
        if let Command::Done { queue, receipts } = command
            && let Ok(queue) = queue.parse()
        {
            let bytes = bytes + size_of_val(&receipts[..]);
            return self.queue(WorkItem::Done(queue, receipts), bytes).await;
        }

        // The line is copied. Otherwise, a small line would keep the whole read buffer allocated while it
        // waits in the queue.
        self.queue(WorkItem::Command(Bytes::copy_from_slice(line)), bytes)
            .await?;
        if quits { Err(ConnectionClosed) } else { Ok(()) }
    }

    /// Waits until a record with a sequence number can be stored in its order. The inner error is the reply to it.
    async fn check_order(
        &mut self,
        topic: &str,
        sequence: u64,
    ) -> Result<Result<(), WireError>, ConnectionClosed> {
        if self.run.writer.is_moving(topic) {
            self.end_run().await?;
            Box::pin(self.run.writer.wait_for_move(topic)).await;
        }
        let streams_version = self.run.writer.streams_version();
        if self.retry_order.needs_replies(streams_version) {
            self.end_run().await?;
            // Records hold a part of the budget until they have their replies.
            drop(self.budget.acquire_many(self.budget_permits).await);
        }
        Ok(self.retry_order.admit(sequence, streams_version))
    }

    /// Queues an error as the reply to the current line. If earlier records are still being collected in `self.run`,
    /// the error is added after them, so that the replies stay in order.
    async fn queue_error(&mut self, error: WireError) -> Result<(), ConnectionClosed> {
        if self.run.is_empty() {
            return self.queue(WorkItem::Refused(error), 0).await;
        }
        self.run.refuse(error);
        Ok(())
    }

    async fn end_run(&mut self) -> Result<(), ConnectionClosed> {
        if self.run.is_empty() {
            return Ok(());
        }
        let mut bytes = self.run.bytes();
        if self.is_in_batch {
            self.run.writer.compress();
            // The run keeps all commands of its batch in memory until it has its replies, also the refused ones.
            bytes = bytes.max(self.run.text_len());
        }
        let run = self.run.dispatch().await;
        if !run.appends.is_empty() {
            self.permit.mark_producer();
        }
        self.queue(WorkItem::Produced(run), bytes).await
    }

    async fn queue(&self, work: WorkItem, bytes: usize) -> Result<(), ConnectionClosed> {
        let needed = permits(bytes).min(self.budget_permits);
        let permit = self
            .budget
            .clone()
            .acquire_many_owned(needed)
            .await
            .map_err(|_| ConnectionClosed)?;
        self.queue
            .send((work, permit))
            .await
            .map_err(|_| ConnectionClosed)
    }
}
