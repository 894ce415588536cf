//! Looks up the alerts and the topics to which the request of a user refers.

use aklight_common::Pattern;
use aklight_protocol::monitoring::{AlertRecord, Payload as _};
use aklight_store::StoreHandle;
use aklight_store::reading::ReadScope;

use crate::problem::Problem;

/// Returns the topics that match `pattern` and whose newest record is an alert that `select` accepts. Only one payload
/// is in memory at a time, because there may be very many alerts.
pub(super) async fn find_alerts(
    store: &StoreHandle,
    pattern: Pattern,
    select: impl Fn(&AlertRecord) -> bool + Send + 'static,
) -> Result<Vec<String>, Problem> {
    let store = store.clone();
    let patterns = [pattern];
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;

    let read = aklight_store::spawn_blocking(move || -> Result<Vec<String>, Problem> {
        let latest = store.blocking_latest(&patterns)?;
        let mut topics = Vec::new();
        store.blocking_read_latest(&latest, &mut |_, _, record| {
            if AlertRecord::from_json(record.payload).is_some_and(|alert| select(&alert)) {
                topics.push(record.topic.to_owned());
            }
        })?;
        Ok(topics)
    });
    read.await.map_err(|_| Problem::shutting_down())?
}

/// Returns the topics that match `pattern` and have records.
pub(super) async fn topic_names(
    store: &StoreHandle,
    pattern: &Pattern,
) -> Result<Vec<String>, Problem> {
    store
        .read_barrier(ReadScope::Patterns(std::slice::from_ref(pattern)))
        .await?;
    let counts = store.topics().with_records(pattern).await?;
    Ok(counts.into_keys().collect())
}
