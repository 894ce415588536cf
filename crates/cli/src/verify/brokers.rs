//! Compares the records that running brokers serve, offset by offset.
//!
//! Each broker is read with FETCH on its own connection, one page at a time. All brokers are read in lockstep, so that
//! memory stays small. In each partition, only the range of offsets that all brokers have is compared. Records that one
//! broker has not received yet, or has already deleted, are therefore not reported as differences. Records at the same
//! offset must be equal in topic, key and payload. Within the compared range, a record that only some of the brokers
//! have is an error too, unless its stream is compacted: each replica compacts at its own time.
//!
//! Replicas flush and compact their series stores at their own times, so these are compared by a checksum of each day's
//! samples.
//!
//! Two kinds of data are not compared. The first kind is entries that brokers do not serve to readers, such as votes
//! and blank entries; `log_check` compares those in the data directories. The second kind is topics that begin
//! with `$`, because the pattern for all topics does not match them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};

use aklight_client::{
    AdminClient, Client, ClientConfig, ClientError, ClusterInfo, FetchRequest, Message,
    PartitionInfo, SampleDigest,
};
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_protocol::api::ClusterView;
use aklight_protocol::wire::{ErrorCode, parse_resume_offset};
use aklight_verify::findings::Findings;
use anyhow::Context;

/// The amount of data that was compared.
#[derive(Debug, Default, Clone, Copy)]
pub struct CompareStats {
    pub partitions: u64,
    /// The number of records. All replicas of a record count as one.
    pub records: u64,
    /// The total size of the keys and payloads, in bytes. All replicas of a record count as one.
    pub bytes: u64,
    /// The number of samples in the series store. All replicas of a sample count as one.
    pub samples: u64,
}

/// Newer samples are not compared, because they are still arriving.
const SAMPLE_AGE_MS_MIN: u64 = 60_000;

/// A day is read again if the brokers differ, because a late sample may have arrived between two requests.
const DIGEST_ATTEMPTS: usize = 3;

/// The records of a partition that only some brokers have.
struct MissingRecords {
    /// The finding about the first of them.
    first: String,
    /// The number of the others.
    others: u64,
}

type MissingByPartition = BTreeMap<PartitionId, MissingRecords>;

/// Checks the number of replicas, and compares the records that these brokers serve. `config` lists all of them.
///
/// # Errors
/// Returns an error if a request to a broker fails. It is then unknown whether the records are equal.
pub async fn verify(
    config: &ClientConfig,
    findings: &mut Findings,
) -> anyhow::Result<CompareStats> {
    let compared = compare(config, findings).await;
    match AdminClient::new(config.clone())
        .get::<ClusterView>("/cluster")
        .await
    {
        Ok(cluster) => match cluster.describe_under_replicated() {
            // The broker that lacks a replica is usually the one that does not respond.
            Some(text) if compared.is_err() => return compared.context(text),
            Some(text) => findings.add(text),
            None => {}
        },
        Err(error) if compared.is_ok() => {
            anstream::eprintln!("The number of replicas is not checked: {error}")
        }
        Err(_) => {}
    }
    compared
}

async fn compare(config: &ClientConfig, findings: &mut Findings) -> anyhow::Result<CompareStats> {
    let mut clients = Vec::new();
    for broker in &config.brokers {
        let config = ClientConfig {
            brokers: vec![broker.clone()],
            ..config.clone()
        };
        let mut client = Client::connect(config).await?;
        let cluster = client.cluster().await.with_context(|| broker.clone())?;
        clients.push((client, cluster));
    }

    let mut stats = CompareStats::default();
    let mut missing = MissingByPartition::new();
    let mut partitions: Vec<PartitionId> = clients
        .iter()
        .flat_map(|(_, cluster)| &cluster.partitions)
        .map(|partition| partition.id)
        .collect();
    partitions.sort_unstable();
    partitions.dedup();

    for partition in partitions {
        let mut readers = Vec::new();
        for (client, cluster) in &mut clients {
            // A broker does not name a partition of which it has not received a record yet.
            if let Some(info) = partition_info(cluster, partition) {
                readers.push((info, PartitionReader::new(client, partition)));
            }
        }
        stats.partitions += 1;
        compare_partition(readers, findings, &mut missing, &mut stats).await?;
    }

    report_missing(config, missing, findings).await;
    let mut clients: Vec<_> = clients.into_iter().map(|(client, _)| client).collect();
    stats.samples = compare_samples(&mut clients, findings).await?;
    for client in clients {
        // The comparison is finished, so an error while closing the connection does not matter.
        let _ = client.quit().await;
    }
    Ok(stats)
}

/// Compares the series stores day by day. Returns the number of samples.
async fn compare_samples(clients: &mut [Client], findings: &mut Findings) -> anyhow::Result<u64> {
    let mut days = BTreeSet::new();
    let mut until_ms = u64::MAX;
    let mut samples = 0;
    for client in &mut *clients {
        let stored_days = client.days().await.context(client.broker().to_owned())?;
        days.extend(stored_days.into_iter().map(RangeInclusive::into_inner));
        until_ms = until_ms.min(client.time_ms().await?.saturating_sub(SAMPLE_AGE_MS_MIN));
    }

    for (first_ms, last_ms) in days {
        if first_ms > until_ms {
            break;
        }

        let mut digests = Vec::new();
        for _ in 0..DIGEST_ATTEMPTS {
            digests.clear();
            for client in &mut *clients {
                let digest = match client.digest(first_ms..=last_ms.min(until_ms)).await {
                    Err(ClientError::Rejected(error)) => Err(error.text),
                    digest => Ok(digest.context(client.broker().to_owned())?),
                };
                digests.push(digest);
            }

            if digests.iter().all(|digest| *digest == digests[0]) {
                break;
            }
        }

        samples += digests
            .iter()
            .flatten()
            .map(|digest| digest.samples)
            .max()
            .unwrap_or_default();

        if digests
            .iter()
            .any(|digest| digest.is_err() || *digest != digests[0])
        {
            let date = jiff::Timestamp::from_millisecond(first_ms.cast_signed())?.strftime("%F");
            let replicas: Vec<_> = clients
                .iter()
                .zip(&digests)
                .map(|(client, digest)| describe_digest(client.broker(), digest))
                .collect();
            findings.add(format!("the samples of {date}: {}", replicas.join("; ")));
        }
    }
    Ok(samples)
}

fn describe_digest(broker: &str, digest: &Result<SampleDigest, String>) -> String {
    match digest {
        Ok(SampleDigest { samples, checksum }) => {
            format!("{broker} has {samples} (checksum {checksum:016x})")
        }
        Err(text) => format!("{broker}: {text}"),
    }
}

/// Adds a finding for each partition that lacks records on some broker, and is not compacted.
async fn report_missing(
    config: &ClientConfig,
    mut missing: MissingByPartition,
    findings: &mut Findings,
) {
    if missing.is_empty() {
        return;
    }

    // The line protocol does not say which partitions are compacted.
    match AdminClient::new(config.clone()).streams().await {
        Ok(streams) => {
            for stream in streams.iter().filter(|stream| stream.settings.cleanup.compacts()) {
                for partition in &stream.partitions {
                    missing.remove(&PartitionId(partition.id));
                }
            }
        }
        Err(error) => findings.add(format!(
            "missing records are normal in compacted streams, but the streams cannot be listed: {error}"
        )),
    }

    for MissingRecords { first, others } in missing.into_values() {
        findings.add(format!(
            "{first}; {others} more records are missing in this partition"
        ));
    }
}

fn partition_info(cluster: &ClusterInfo, partition: PartitionId) -> Option<PartitionInfo> {
    cluster
        .partitions
        .iter()
        .find(|listed| listed.id == partition)
        .copied()
}

async fn compare_partition(
    readers: Vec<(PartitionInfo, PartitionReader<'_>)>,
    findings: &mut Findings,
    missing: &mut MissingByPartition,
    stats: &mut CompareStats,
) -> anyhow::Result<()> {
    let Some(mut from) = readers.iter().map(|(info, _)| info.start).max() else {
        return Ok(());
    };
    let until = readers
        .iter()
        .map(|(info, _)| info.end)
        .min()
        .unwrap_or(from);

    let mut readers: Vec<_> = readers.into_iter().map(|(_, reader)| reader).collect();
    while from < until {
        let before = from;
        for reader in &mut readers {
            from = from.max(reader.advance_to(from, until, findings).await?);
        }
        if from > before {
            // Retention deleted records during the comparison. All readers continue after the deleted records.
            continue;
        }

        let lowest = readers
            .iter()
            .filter_map(PartitionReader::first)
            .map(|message| message.offset)
            .min();
        let offset = lowest.unwrap_or(until);
        if offset < until {
            compare_at(offset, &readers, findings, missing, stats);
        }
        from = offset.next();
    }
    Ok(())
}

/// Compares the replicas of the record at `offset`.
fn compare_at(
    offset: Offset,
    readers: &[PartitionReader<'_>],
    findings: &mut Findings,
    missing: &mut MissingByPartition,
    stats: &mut CompareStats,
) {
    let records: Vec<_> = readers
        .iter()
        .map(|reader| {
            let message = reader.first().filter(|message| message.offset == offset);
            (reader, message)
        })
        .collect();
    let Some((one, first)) = records
        .iter()
        .find_map(|(reader, message)| Some((reader, (*message)?)))
    else {
        return;
    };

    stats.records += 1;
    stats.bytes += (first.key.len() + first.payload.len()) as u64;
    for (other, message) in &records {
        let position = format!("offset {offset} of partition {}", first.partition);
        let one_name = one.name();
        let other_name = other.name();
        match message {
            None if other.is_corrupt_at(offset) => {}
            None => {
                let text = format!("{position}: {one_name} has a record, {other_name} has none");
                missing
                    .entry(first.partition)
                    .and_modify(|records| records.others += 1)
                    .or_insert(MissingRecords {
                        first: text,
                        others: 0,
                    });
            }
            Some(message) if *message != first => findings.add(format!(
                "{position}: {one_name} and {other_name} hold different records: {} and {}",
                describe(first),
                describe(message)
            )),
            Some(_) => {}
        }
    }
}

/// Describes a record in one line: its topic, size and checksum.
fn describe(message: &Message) -> String {
    let topic = message.topic.as_str();
    let bytes = message.payload.len();
    let digest = crc32c::crc32c(&message.payload);
    format!("'{topic}' with {bytes} bytes (crc32c {digest:08x})")
}

/// Reads one partition of one broker.
struct PartitionReader<'a> {
    client: &'a mut Client,
    partition: PartitionId,
    page: VecDeque<Message>,
    fetch_offset: Offset,
    /// The range of offsets that the broker most recently reported as corrupt.
    corrupt_range: Option<Range<Offset>>,
}

impl<'a> PartitionReader<'a> {
    fn new(client: &'a mut Client, partition: PartitionId) -> Self {
        Self {
            client,
            partition,
            page: VecDeque::new(),
            fetch_offset: Offset(0),
            corrupt_range: None,
        }
    }

    fn name(&self) -> &str {
        self.client.broker()
    }

    fn first(&self) -> Option<&Message> {
        self.page.front()
    }

    fn is_corrupt_at(&self, offset: Offset) -> bool {
        self.corrupt_range
            .as_ref()
            .is_some_and(|range| range.contains(&offset))
    }

    /// Discards the buffered records before `from`. Then fetches records until the buffer holds at least
    /// one, or the offset `until` is reached. Returns the offset at which the comparison continues. This is
    /// normally `from`. If retention has deleted records in the meantime, it is the new log start offset.
    /// If the stream was deleted, it is `until`.
    async fn advance_to(
        &mut self,
        from: Offset,
        until: Offset,
        findings: &mut Findings,
    ) -> anyhow::Result<Offset> {
        while self.first().is_some_and(|message| message.offset < from) {
            self.page.pop_front();
        }
        self.fetch_offset = self.fetch_offset.max(from);
        while self.page.is_empty() && self.fetch_offset < until {
            let request = FetchRequest {
                pattern: Pattern::all(),
                offset: self.fetch_offset,
                partition: Some(self.partition),
                max: FETCH_RECORDS_DEFAULT,
                wait_ms: 0,
            };
            let response = match self.client.fetch(&request).await {
                Ok(response) => response,
                Err(ClientError::Rejected(error)) => {
                    let Some(start) = self.fetch_start_offset().await? else {
                        return Ok(until);
                    };
                    if error.code != ErrorCode::OffsetOutOfRange {
                        return Err(ClientError::Rejected(error)).context(self.name().to_owned());
                    }
                    if start > self.fetch_offset {
                        self.fetch_offset = start;
                        return Ok(start);
                    }
                    self.skip_corruption(&error.text, until, findings);
                    continue;
                }
                Err(error) => return Err(error).context(self.name().to_owned()),
            };

            self.page.extend(response.messages);
            let next = response
                .next
                .iter()
                .find(|(partition, _)| *partition == self.partition);
            self.fetch_offset = next
                .map(|(_, next)| *next)
                .filter(|next| *next > self.fetch_offset)
                .with_context(|| format!("{} does not report the next offset", self.name()))?;
        }
        Ok(from)
    }

    /// Returns the log start offset, or `None` if the partition no longer exists.
    async fn fetch_start_offset(&mut self) -> anyhow::Result<Option<Offset>> {
        let cluster = self
            .client
            .cluster()
            .await
            .context(self.client.broker().to_owned())?;
        Ok(partition_info(&cluster, self.partition).map(|info| info.start))
    }

    /// Skips a range of offsets that the broker reports as corrupt. The protocol guarantees that the error
    /// text contains the first offset after the range. AKLight's brokers put this offset at the end of the
    /// text.
    fn skip_corruption(&mut self, text: &str, until: Offset, findings: &mut Findings) {
        findings.add(format!(
            "{}: partition {}: {text}",
            self.name(),
            self.partition
        ));

        let resume = match parse_resume_offset(text) {
            Some(resume) if resume > self.fetch_offset => resume,
            _ => until,
        };
        self.corrupt_range = Some(self.fetch_offset..resume);
        self.fetch_offset = resume;
    }
}
