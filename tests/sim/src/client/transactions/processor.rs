//! A member of a consumer group that copies the input to the output exactly once, as Kafka Streams does (KIP-447).
//!
//! It also writes its position to a compacted topic, which stands for the changelog of a state. At times it pauses for
//! longer than its session lasts, and then tries to commit the records of partitions that have another owner by now.

use std::collections::BTreeMap;

use aklight_kafka::codec::api::ApiKey;
use aklight_kafka::codec::wire::Decoder;
use aklight_workloads::ClientHarness;

use super::connections::{ErrorCode, KafkaConnections, skip_to_partition};
use super::history::WorkloadRecord;
use super::producer::{GroupMembership, TransactionalProducer};
use super::{CHANGELOG, GROUP, INPUT, OUTPUT, PARTITIONS};
use crate::client::ClientContext;
use crate::client::kafka::decode_batches;

/// The timeout of a session and of a rebalance, in milliseconds. It is shorter than most timeouts of transactions.
const SESSION_MS: u64 = 2000;

/// `UNKNOWN_MEMBER_ID`.
const UNKNOWN_MEMBER: ErrorCode = 25;

/// Processes the input for ever.
pub async fn process(id: &'static str, ctx: ClientContext) {
    let mut kafka = KafkaConnections::new(ctx);
    let mut membership = GroupMembership::default();
    let mut producer = None;
    loop {
        if run_generation(&mut kafka, id, &mut membership, &mut producer).await
            == Err(UNKNOWN_MEMBER)
        {
            membership = GroupMembership::default();
        }
        kafka.ctx.pause_ms(1, 100).await;
    }
}

/// Joins the group, and processes its partitions until something fails.
async fn run_generation(
    kafka: &mut KafkaConnections,
    id: &'static str,
    membership: &mut GroupMembership,
    idle: &mut Option<TransactionalProducer>,
) -> Result<(), ErrorCode> {
    if idle.is_none() {
        *idle = Some(TransactionalProducer::init(kafka, id).await?);
    }
    let partitions = join(kafka, membership).await?;
    let mut positions = BTreeMap::new();
    loop {
        let GroupMembership { generation, member } = &*membership;
        let read = |reader: &mut Decoder<'_>| reader.i16().map(|code| (code, ()));
        kafka
            .request(
                ApiKey::Heartbeat,
                0,
                |out| out.string(GROUP).i32(*generation).string(member),
                read,
            )
            .await?;

        for partition in partitions.iter().copied().map(i32::from) {
            let position = match positions.remove(&partition) {
                Some(position) => position,
                None => committed_offset(kafka, partition).await?,
            };
            let (records, next) = fetch(kafka, partition, position).await?;
            if !records.is_empty()
                && let Some(mut producer) = idle.take()
            {
                let commits =
                    copy(kafka, &mut producer, membership, partition, next, &records).await?;
                *idle = Some(producer);
                positions.insert(partition, if commits { next } else { position });
            } else {
                positions.insert(partition, next);
            }
        }
        kafka.ctx.throttle_ms(50, 300).await;
    }
}

/// Runs one transaction for the records before the offset `next`. Returns whether it has committed.
async fn copy(
    kafka: &mut KafkaConnections,
    producer: &mut TransactionalProducer,
    membership: &GroupMembership,
    partition: i32,
    next: i64,
    records: &[WorkloadRecord],
) -> Result<bool, ErrorCode> {
    let is_faulty = |ctx: &mut ClientContext, one_in| !ctx.is_draining() && ctx.rng.one_in(one_in);
    let pause_at_times = async |ctx: &mut ClientContext| {
        if is_faulty(ctx, 40) {
            ctx.pause_ms(SESSION_MS, 2 * SESSION_MS).await;
        }
    };
    pause_at_times(&mut kafka.ctx).await;
    producer.begin(&kafka.ctx);

    let origins: Vec<_> = records.iter().map(|record| Some(record.id)).collect();
    for (target, origins) in (0..).zip(origins.chunks(origins.len().div_ceil(PARTITIONS as usize)))
    {
        producer.send(kafka, OUTPUT, target, origins).await?;
    }

    producer
        .send(kafka, CHANGELOG, partition, &[Some(next.cast_unsigned())])
        .await?;
    producer
        .send_offset(kafka, membership, partition, next)
        .await?;
    pause_at_times(&mut kafka.ctx).await;
    let commits = !is_faulty(&mut kafka.ctx, 6);
    producer.end(kafka, commits).await?;
    Ok(commits)
}

/// Joins the next generation, and returns the member's partitions.
async fn join(
    kafka: &mut KafkaConnections,
    membership: &mut GroupMembership,
) -> Result<Vec<u8>, ErrorCode> {
    let joining = kafka.request(
        ApiKey::JoinGroup,
        0,
        |out| {
            out.string(GROUP)
                .i32(SESSION_MS as i32)
                .string(&membership.member)
                .string("sim")
                .count(1)
                .string("random")
                .bytes(&[])
        },
        |reader| {
            let code = reader.i16()?;
            let generation = reader.i32()?;
            let _protocol = reader.string()?;
            let _leader = reader.string()?;
            let member = reader.string()?.to_owned();
            let members = reader.list(|reader| reader.string().zip(reader.bytes()))?;
            let members: Vec<_> = members.map(|(id, _)| id.to_owned()).collect();
            Some((code, (GroupMembership { generation, member }, members)))
        },
    );

    let (joined, members) = joining.await?;
    *membership = joined;

    // Only the leader gets the members.
    let mut assignments = BTreeMap::<_, Vec<_>>::new();
    for partition in 0..PARTITIONS as u8 {
        if let Some(member) = kafka.ctx.rng.pick(&members) {
            assignments.entry(member).or_default().push(partition);
        }
    }

    let syncing = kafka.request(
        ApiKey::SyncGroup,
        0,
        |out| {
            out.string(GROUP)
                .i32(membership.generation)
                .string(&membership.member)
                .count(assignments.len());
            assignments.iter().fold(out, |out, (member, partitions)| {
                out.string(member).bytes(partitions)
            })
        },
        |reader| Some((reader.i16()?, reader.bytes()?.to_vec())),
    );
    syncing.await
}

/// Returns the stable offset of the group in a partition of the input, or 0.
pub async fn committed_offset(
    kafka: &mut KafkaConnections,
    partition: i32,
) -> Result<i64, ErrorCode> {
    let fetching = kafka.request(
        ApiKey::OffsetFetch,
        7,
        |out| {
            out.string(GROUP)
                .count(1)
                .string(INPUT)
                .count(1)
                .i32(partition)
                .tagged_fields()
                .i8(1)
        },
        |reader| {
            let offset = reader
                .i32()
                .and(skip_to_partition(reader))
                .and(reader.i64())?;
            let _epoch = reader.i32()?;
            let _metadata = reader.string()?;
            Some((reader.i16()?, offset.max(0)))
        },
    );
    fetching.await
}

/// Reads committed records of the input, and reports them to the history. Also returns the next offset.
async fn fetch(
    kafka: &mut KafkaConnections,
    partition: i32,
    offset: i64,
) -> Result<(Vec<WorkloadRecord>, i64), ErrorCode> {
    let bytes_max = 1 << kafka.ctx.rng.between(10, 14);
    let fetching = kafka.request(
        ApiKey::Fetch,
        4,
        |out| {
            out.i32(-1)
                .i32(0)
                .i32(1)
                .i32(bytes_max)
                .i8(1)
                .count(1)
                .string(INPUT)
                .count(1)
                .i32(partition)
                .i64(offset)
                .i32(bytes_max)
        },
        |reader| {
            Some((
                reader
                    .i32()
                    .and(skip_to_partition(reader))
                    .and(reader.i16())?,
                reader.take(20).and(reader.bytes())?.to_vec(),
            ))
        },
    );

    let (payloads, next) = decode_batches(&fetching.await?).expect("a broker sends valid batches");
    let records: Vec<_> = payloads
        .iter()
        .map(|payload| WorkloadRecord::decode(payload))
        .collect();
    super::report_read(&kafka.ctx, "a Kafka consumer", records.iter());
    Ok((records, next.unwrap_or(offset)))
}
