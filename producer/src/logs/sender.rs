//! The collector's connection to the brokers: it stores lines in batches, and finds where the stored ones end.
//!
//! Invariant: the lines that wait for a broker take at most [`QUEUE_BYTES_MAX`], and containers get that space in the
//! order in which they ask for it.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use aklight_client::{Client, ClientConfig, ClientError, DeliveryHandle, Message, Producer};
use aklight_common::clock::SharedClock;
use aklight_common::record::{ProducerSequence, Record, RecordAttributesBuf};
use aklight_common::{PartitionId, Pattern};
use aklight_protocol::monitoring::log::{CONTAINER_ID_HEADER, LogTopic};
use aklight_protocol::wire::ErrorCode;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, SetOnce, mpsc};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, warn};

use super::container_log::ContainerLog;
use super::decoder::OutputStream;
use super::pending_batch::{PendingBatch, PendingBatchFile};
use super::position::LineId;
use super::stored_times::{LOOKBACK_NS, StoredTimes};
use super::unfinished::UnfinishedGuard;
use crate::docker::details::short_id;
use crate::producer_id;

const QUEUE_BYTES_MAX: usize = 1 << 20;

/// The memory that a record takes beside its text, about.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// How long the first line of a batch waits for those that were printed with it.
const LINGER: Duration = Duration::from_millis(20);

/// The minimum time between two batches, unless they are large. A broker syncs each, which writes several pages.
const BATCH_INTERVAL: Duration = Duration::from_millis(500);

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The delay after a refusal. Brokers limit the rate of failed logins, and the samples need them more.
const REFUSED_DELAY: Duration = Duration::from_secs(60);

/// A line, or a record that explains why lines are missing.
#[derive(Debug)]
pub(super) struct LogRecord {
    pub log: Rc<ContainerLog>,
    /// Keeps its container unfinished until a broker has responded.
    pub container: Option<Rc<UnfinishedGuard>>,
    pub id: LineId,
    pub headers: RecordAttributesBuf,
    pub text: Vec<u8>,
    /// Whether the record is a line.
    pub is_line: bool,
    /// The number of missing lines that the record marks. They are marked again if a broker refuses it.
    pub marked_lines: u64,
}

struct QueuedRecord {
    record: LogRecord,
    space: OwnedSemaphorePermit,
}

/// Where the stored lines of a container ended when the collector started.
#[derive(Debug, Clone, Default)]
pub(super) struct StoredContainer {
    /// The last line of each of its topics, in the order in which they were stored.
    pub last_lines: Vec<LineId>,
    /// Its name in the last of these topics.
    pub topic_level: Option<String>,
    /// Where its log is begun if it has no stored lines, in Unix nanoseconds.
    pub start_ns: u64,
}

/// The same for all containers of the host.
struct StoredLines {
    /// The key is the short id.
    by_container: HashMap<String, StoredContainer>,
    start_ns: u64,
}

/// Sends the lines of all containers. It connects when it is first used.
pub(super) struct LogSender {
    brokers: ClientConfig,
    started_ns: u64,
    queue: mpsc::UnboundedSender<QueuedRecord>,
    space: Arc<Semaphore>,
    /// Set when no batch of an earlier collector can be stored any more.
    recovered: Rc<SetOnce<()>>,
    stored: OnceCell<StoredLines>,
    pub stored_times: Rc<RefCell<StoredTimes>>,
}

impl LogSender {
    /// Starts the task that sends the batches. The id in `brokers` is the name of the host.
    pub(super) fn start(brokers: &ClientConfig, state_dir: &Path, clock: &SharedClock) -> Self {
        let stored_times = Rc::new(RefCell::new(StoredTimes::open(state_dir)));
        let (queue, receiver) = mpsc::unbounded_channel();
        let recovered = Rc::new(SetOnce::new());
        let reader_config = ClientConfig {
            include_headers: true,
            ..brokers.clone()
        };
        let writer = BatchWriter {
            reader_config: reader_config.clone(),
            config: ClientConfig {
                id: producer_id::generate(&brokers.id).to_string(),
                ..brokers.clone()
            },
            clock: clock.clone(),
            pending: PendingBatchFile::new(state_dir),
            stored_times: stored_times.clone(),
        };
        tokio::task::spawn_local(writer.run(receiver, recovered.clone()));

        Self {
            brokers: reader_config,
            started_ns: clock.wall_us() * 1000,
            queue,
            space: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
            recovered,
            stored: OnceCell::new(),
            stored_times,
        }
    }

    /// Queues a record. Waits while the queue is full.
    pub(super) async fn send(&self, record: LogRecord) {
        let bytes = (record.text.len() + RECORD_OVERHEAD_BYTES).min(QUEUE_BYTES_MAX);
        let space = self.space.clone().acquire_many_owned(bytes as u32).await;
        // Neither the semaphore nor the queue is ever closed.
        if let Ok(space) = space {
            let _ = self.queue.send(QueuedRecord { record, space });
        }
    }

    /// Returns where the log of a container continues that an earlier collector may have read. Waits for a broker.
    pub(super) async fn find_container(&self, id: &str) -> StoredContainer {
        let stored = self.stored.get_or_init(|| self.find_stored_lines()).await;
        let container = stored.by_container.get(short_id(id));
        let deleted_until_ns = self.stored_times.borrow().get(short_id(id));
        StoredContainer {
            start_ns: stored.start_ns.max(deleted_until_ns.unwrap_or(0)),
            ..container.cloned().unwrap_or_default()
        }
    }

    async fn find_stored_lines(&self) -> StoredLines {
        self.recovered.wait().await;
        let mut records = wait_for_last_records(&self.brokers).await;

        records.sort_by_key(|record| record.offset);
        let mut by_container = HashMap::<_, StoredContainer>::new();
        let mut lines: Vec<_> = records.iter().filter_map(StoredLine::parse).collect();
        // The lines of a host are usually in one partition, where their order holds even if the clock was set back.
        let partitions: HashSet<_> = lines
            .iter()
            .map(|line| (line.container_id, line.partition))
            .collect();
        let containers: HashSet<_> = lines.iter().map(|line| line.container_id).collect();
        if partitions.len() > containers.len() {
            lines.sort_by_key(|line| line.id.time_ns);
        }
        for line in lines {
            let container = by_container
                .entry(line.container_id.to_owned())
                .or_default();
            container.last_lines.push(line.id);
            container.topic_level = Some(line.topic_level.to_owned());
        }

        // Containers may have been created at any time since an earlier collector has stored its last line.
        let lines = by_container
            .values()
            .flat_map(|container| &container.last_lines);
        let times = lines.map(|line| line.time_ns);
        let active_ns = times.max().unwrap_or(u64::MAX).min(self.started_ns);
        StoredLines {
            by_container,
            start_ns: active_ns.saturating_sub(LOOKBACK_NS),
        }
    }
}

/// Returns the last record of each topic of this host, as soon as a broker provides them.
async fn wait_for_last_records(brokers: &ClientConfig) -> Vec<Message> {
    let mut brokers = brokers.clone();
    let mut has_warned = false;
    loop {
        let error = match request_last_records(&brokers).await {
            Ok(records) => return records,
            Err(error) => error,
        };
        brokers.brokers.rotate_left(1);

        let is_forbidden = error.code() == Some(ErrorCode::Forbidden);
        if is_forbidden && !std::mem::replace(&mut has_warned, true) {
            warn!(
                "the logs of containers are not stored: {error}; give the key the permission 'host {}', or use \
                     --container-output false",
                brokers.id
            );
        }
        debug!(%error, "cannot find the end of the stored logs");
        let is_refused = is_forbidden || matches!(error, ClientError::Login { .. });
        sleep(if is_refused {
            REFUSED_DELAY
        } else {
            RETRY_DELAY
        })
        .await;
    }
}

async fn request_last_records(brokers: &ClientConfig) -> Result<Vec<Message>, ClientError> {
    let topics = LogTopic::Container {
        host: &brokers.id,
        container: "+",
        stream: "+",
    };
    let pattern = Pattern::new(&topics.to_string())
        .map_err(|error| ClientError::InvalidInput(error.to_string()))?;
    let mut client = Client::connect(brokers.clone()).await?;
    client.last(&pattern).await
}

/// The position that a stored record has.
struct StoredLine<'a> {
    container_id: &'a str,
    topic_level: &'a str,
    partition: PartitionId,
    id: LineId,
}

impl<'a> StoredLine<'a> {
    /// Returns `None` for a record that no agent has written.
    fn parse(record: &'a Message) -> Option<Self> {
        let LogTopic::Container {
            container, stream, ..
        } = LogTopic::parse(record.topic.as_str())?
        else {
            return None;
        };
        let stream = OutputStream::ALL
            .into_iter()
            .find(|known| known.name() == stream)?;
        let headers = record.attributes.get();
        Some(Self {
            container_id: std::str::from_utf8(headers.header(CONTAINER_ID_HEADER)?).ok()?,
            topic_level: container,
            partition: record.partition,
            id: LineId::from_headers(stream, headers)?,
        })
    }
}

/// The task that sends the batches, one at a time.
struct BatchWriter {
    config: ClientConfig,
    /// The configuration with which the last records are requested.
    reader_config: ClientConfig,
    clock: SharedClock,
    pending: PendingBatchFile,
    stored_times: Rc<RefCell<StoredTimes>>,
}

impl BatchWriter {
    async fn run(
        self,
        mut queue: mpsc::UnboundedReceiver<QueuedRecord>,
        recovered: Rc<SetOnce<()>>,
    ) {
        if let Some(batch) = self.pending.read() {
            self.resend(&batch).await;
        }
        self.pending.remove();
        // Nothing else sets it.
        let _ = recovered.set(());

        let mut producer = None;
        let mut next_batch = Instant::now();
        let mut next_warning = Instant::now();
        while let Some(first) = queue.recv().await {
            let deadline = next_batch.max(Instant::now() + LINGER);
            let mut bytes = first.space.num_permits();
            let mut batch = vec![first];
            while bytes < QUEUE_BYTES_MAX / 2
                && let Ok(Some(queued)) = timeout_at(deadline, queue.recv()).await
            {
                bytes += queued.space.num_permits();
                batch.push(queued);
            }
            next_batch = Instant::now() + BATCH_INTERVAL;

            let producer = producer.get_or_insert_with(|| {
                Producer::open_compressing(self.config.clone(), self.clock.clone())
            });
            if let Some(error) = self.store(producer, &batch).await
                && Instant::now() >= next_warning
            {
                warn!("lines of containers are lost, because a broker has refused them: {error}");
                next_warning = Instant::now() + REFUSED_DELAY;
            }
        }
    }

    /// Sends the batch of an earlier collector. If it is not stored, the followers read its lines again.
    async fn resend(&self, batch: &PendingBatch) {
        let records: Vec<_> = batch.body.records().flatten().collect();
        let Some(first) = records.first().and_then(|record| record.sequence) else {
            return;
        };

        // The key of a host that was renamed may not use its former id.
        if !producer_id::has_same_name(first.producer, &self.config.id) {
            return;
        }

        // After a restore, the batch would hide that the lines before it must be stored again.
        let last_records = wait_for_last_records(&self.reader_config).await;
        let last_lines = last_records.iter().filter_map(StoredLine::parse);
        let stored_until_ns = last_lines.map(|line| line.id.time_ns).max().unwrap_or(0);
        if stored_until_ns < batch.stored_until_ns {
            return;
        }

        let config = ClientConfig {
            id: first.producer.to_owned(),
            ..self.config.clone()
        };
        let producer = Producer::open(config, first.sequence, self.clock.clone());
        for delivery in enqueue(&producer, &records).await {
            if let Err(error) = delivery.wait().await {
                debug!(%error, "a line of an earlier collector was refused");
            }
        }
    }

    /// Waits until a broker has stored or refused each record. Returns the reason of a refusal.
    async fn store(&self, producer: &Producer, batch: &[QueuedRecord]) -> Option<ClientError> {
        let mut records = Vec::new();
        for (QueuedRecord { record, .. }, sequence) in batch.iter().zip(producer.next_sequence()..)
        {
            records.push(Record {
                sequence: Some(ProducerSequence {
                    producer: &self.config.id,
                    sequence,
                }),
                attributes: record.headers.get(),
                ..Record::new(record.log.topic(record.id.stream), b"", &record.text)
            });
        }
        let stored_until_ns = self.stored_times.borrow().latest_ns();
        self.pending.write(stored_until_ns, &records);
        let deliveries = enqueue(producer, &records).await;

        let mut refusal = None;
        for (QueuedRecord { record, .. }, delivery) in batch.iter().zip(deliveries) {
            if let Some(error) = delivery.rejection().await {
                refusal = Some(error);
                let lines = u64::from(record.is_line);
                record
                    .log
                    .refused
                    .update(|count| count + lines + record.marked_lines);
                record.log.skipped.update(|count| count + lines);
            } else if let Some(guard) = &record.container {
                let container_id = short_id(&guard.container.id);
                self.stored_times
                    .borrow_mut()
                    .set(container_id, record.id.time_ns);
            }
        }
        self.pending.remove();
        refusal
    }
}

async fn enqueue(producer: &Producer, records: &[Record<'_>]) -> Vec<DeliveryHandle> {
    let mut deliveries = Vec::new();
    for record in records {
        let enqueued =
            producer.enqueue_with_attributes(record.attributes, record.topic, b"", record.payload);
        // Without this, the runtime would interrupt the loop, and send the records in many small batches.
        deliveries.push(tokio::task::unconstrained(enqueued).await);
    }
    deliveries
}
