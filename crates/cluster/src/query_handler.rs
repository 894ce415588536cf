//! Serves brokers that have no replica of a partition: runs their queries, and checks the records that they forward.

use std::sync::Arc;

use aklight_common::PartitionId;
use aklight_common::record::{Record, RecordBatch};
use aklight_partition::StoreError;
use aklight_partition::partition::query::{ErasedQuery, PAGE_BYTES, PartitionQuery, QueryError};
use aklight_partition::partition::retained::{RETAIN_HEADER, retained_bytes};
use aklight_partition::partition::sequence_lookup::SequencesQuery;
use aklight_partition::partition::topics::TOPICS_MAX;
use aklight_partition::partition::transactions::TransactionMarker;
use aklight_partition::partition::{ForwardCheck, PRODUCE_TIMEOUT, Partition, Partitions};
use aklight_partition::read::backup::BackupQuery;
use aklight_partition::read::barrier::{BarrierQuery, SHORT_READ_TIMEOUT, confirm_replicas};
use aklight_partition::read::lag::CountQuery;
use aklight_partition::read::queries::{
    BatchesQuery, LossQuery, OffsetForTimeQuery, RecordsQuery, ReleaseRetainedQuery,
    ReplicaStartQuery, RetainedQuery, TimeRangeQuery, TopicsQuery,
};
use aklight_partition::read::search::SearchQuery;
use aklight_raft::peer_message::{seal, verify_checksum, with_checksum};
use aklight_raft::{MESSAGE_BYTES_MAX, PeerError};
use aklight_series::queries::{
    DaysQuery, LabelTextsQuery, LabelValuesQuery, RecentSamplesQuery, SampleAtQuery, SelectQuery,
    StoredSeriesQuery,
};
use bytes::Bytes;
use tokio::time::{Instant, timeout};

/// Handles a request of the kind `Query`.
pub(crate) async fn serve_query(
    partitions: &Partitions,
    request: Bytes,
) -> Result<Bytes, PeerError> {
    let request = verify_checksum(request).map_err(PeerError::refused)?;
    let ((name, ends), query): ((&str, Vec<(u32, u64)>), _) =
        postcard::take_from_bytes(&request).map_err(PeerError::refused)?;
    let query = decode_query(name, query)?;

    Box::pin(run(partitions, &ends, &*query)).await
}

fn decode_query(name: &str, bytes: &[u8]) -> Result<Box<dyn ErasedQuery>, PeerError> {
    macro_rules! dispatch {
        ($($query:ty),*) => {
            $(if name == <$query as PartitionQuery>::NAME {
                let query: $query = postcard::from_bytes(bytes).map_err(PeerError::refused)?;
                return Ok(Box::new(query));
            })*
        };
    }
    dispatch!(
        BarrierQuery,
        ReplicaStartQuery,
        BatchesQuery,
        RecordsQuery,
        TopicsQuery,
        LossQuery,
        OffsetForTimeQuery,
        TimeRangeQuery,
        SearchQuery
    );
    dispatch!(
        RetainedQuery,
        ReleaseRetainedQuery,
        SequencesQuery,
        CountQuery,
        BackupQuery,
        TransactionMarker
    );
    dispatch!(
        DaysQuery,
        LabelTextsQuery,
        LabelValuesQuery,
        SelectQuery,
        RecentSamplesQuery,
        SampleAtQuery,
        StoredSeriesQuery
    );
    Err(PeerError::Refused(format!(
        "this release does not know the query {name}"
    )))
}

/// Runs a query on the partitions in `ends`, each of which must have reached its offset or else catch up.
async fn run(
    partitions: &Partitions,
    ends: &[(u32, u64)],
    query: &dyn ErasedQuery,
) -> Result<Bytes, PeerError> {
    let mut replicas = Vec::new();
    for (id, end) in ends {
        // A new replica leads before the table of streams shows it as complete.
        let leading = || {
            partitions
                .replica(PartitionId(*id))
                .filter(|replica| replica.group().is_leader())
        };
        let replica = partitions.local(PartitionId(*id)).or_else(leading);
        replicas.push(replica.map(|replica| (replica.end().0 < *end, replica)));
    }

    let lagging = replicas
        .iter()
        .flatten()
        .filter(|(is_lagging, _)| *is_lagging)
        .map(|(_, replica)| replica)
        .collect();
    let mut confirmed = confirm_replicas(lagging, Instant::now() + SHORT_READ_TIMEOUT)
        .await
        .into_iter();

    let mut out = with_checksum(256);
    for replica in &replicas {
        let result = async {
            let missing = || StoreError::Unavailable("a broker has no complete replica".to_owned());
            let (is_lagging, replica) = replica.as_ref().ok_or_else(missing)?;
            if *is_lagging && let Some(confirmation) = confirmed.next() {
                confirmation?;
            }
            let output = query.run_erased(replica).await?;
            Ok::<_, StoreError>((replica.state(), output))
        };
        let response = result.await.map_err(QueryError::from);
        let mut encoded = query
            .encode_response(response)
            .map_err(PeerError::refused)?;
        if out.len() + encoded.len() > MESSAGE_BYTES_MAX {
            let error = QueryError::Refused(
                "the result of a partition is too large: select fewer topics".to_owned(),
            );
            encoded = query
                .encode_response(Err(error))
                .map_err(PeerError::refused)?;
        }

        out.extend_from_slice(&encoded);
        if out.len() >= PAGE_BYTES {
            break;
        }
    }
    Ok(seal(out))
}

/// Returns the check of the records that another broker forwards. A broker with a replica has made it already.
pub(crate) fn forward_check(
    partitions: Arc<Partitions>,
    id: PartitionId,
    has_replica: bool,
) -> ForwardCheck {
    Box::new(move |batch| {
        let replica = if has_replica {
            None
        } else {
            partitions.replica(id)
        };
        let checked = match &replica {
            Some(replica) => check_quotas(&partitions, replica, batch),
            None => Ok(()),
        };
        Box::pin(async move {
            if let Some(replica) = replica
                && replica.series().is_lagging()
            {
                let waited =
                    timeout(PRODUCE_TIMEOUT / 2, replica.series().wait_for_capacity()).await;
                waited.map_err(|_| "the series store lags behind the log".to_owned())?;
            }
            checked
        })
    })
}

fn check_quotas(
    partitions: &Partitions,
    replica: &Partition,
    batch: &RecordBatch,
) -> Result<(), String> {
    let records = || batch.records().map_while(Result::ok);
    // The sender cannot count the topics of an account. So the last quarter is left to the brokers that can.
    let is_full = replica.topics.is_full() || replica.topics.total() >= TOPICS_MAX / 4 * 3;
    if is_full && records().any(|record| !replica.topics.contains(record.topic)) {
        return Err(format!(
            "partition {} has {} topics, and takes new ones only from a broker that has a replica",
            replica.id,
            replica.topics.total()
        ));
    }

    let is_growing = |record: Record<'_>| {
        record.attributes.header(RETAIN_HEADER).is_some()
            && retained_bytes(&record)
                > replica
                    .retained()
                    .get(record.topic)
                    .map_or(0, |entry| entry.bytes)
    };
    let may_retain = memchr::memmem::find(&batch.bytes, RETAIN_HEADER.as_bytes()).is_some();
    if may_retain && partitions.retained_quota().bytes_left == 0 && records().any(is_growing) {
        return Err(
            "retained messages have used up their quota on the partition's leader".to_owned(),
        );
    }
    Ok(())
}
