//! Stores in the metadata that a topic was created or deleted.

use super::format_version::raise_format_version;
use crate::error::StoreError;
use crate::metadata::{
    DeletedRange, FORMAT_QUEUES, MetadataCommand, TOPIC_MARKERS_MAX, TopicChange,
};
use crate::store::Store;

/// Stores in the metadata whether a topic exists, and which of its records count as deleted.
///
/// # Errors
/// When the registry of topics is full, the metadata cannot be written, or a broker runs a release that does not know
/// this command.
pub async fn change_topic(
    store: &Store,
    name: &str,
    exists: bool,
    deleted: Vec<DeletedRange>,
) -> Result<(), StoreError> {
    raise_format_version(store, FORMAT_QUEUES).await?;
    let starts = store.partitions.iter().map(|partition| partition.start().0).collect();
    let change = TopicChange { name: name.to_owned(), exists, deleted, starts };
    store.metadata.write(&MetadataCommand::Topic(change.clone())).await?;
    store.metadata.checkpoint_soon();
    if store.metadata.state().topics(|topics| topics.has_applied(&change)) {
        return Ok(());
    }
    Err(StoreError::Refused(format!(
        "another request has changed the topic at the same time, or the cluster has reached its limit of {TOPIC_MARKERS_MAX} created and deleted topics: a topic can be used without being created"
    )))
}
