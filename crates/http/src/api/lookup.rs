//! Looks up the alerts and the topics to which the request of a user refers.

use std::collections::BTreeSet;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::limits::TOPIC_BYTES_MAX;
use aklight_protocol::monitoring::{AlertState, Payload, or_default};
use aklight_store::StoreHandle;
use aklight_store::account_semaphore::AccountPermit;
use aklight_store::reading::ReadScope;
use serde::{Deserialize, Serialize};

use crate::problem::Problem;

/// The maximum number of names in an error message.
const LISTED_NAMES_MAX: usize = 20;

/// The maximum size of such a name. It suffices for a command with a rule and a pattern.
const LISTED_NAME_BYTES_MAX: usize = 3 * TOPIC_BYTES_MAX;

/// The fields by which alerts are looked up. Its lists and maps could take ten times the size of a record.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AlertSummary {
    #[serde(deserialize_with = "or_default")]
    pub(super) state: Option<AlertState>,
    #[serde(deserialize_with = "or_default")]
    pub(super) topic: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) consumer: String,
}

impl Payload for AlertSummary {}

/// Runs `read` on a blocking thread, where it sees all acknowledged records of `pattern`. The permit is held until
/// `read` has ended, even if the client no longer waits for the response.
pub(super) async fn read_with_permit<T: Send + 'static>(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    pattern: Pattern,
    read: impl FnOnce(&StoreHandle, &[Pattern]) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let store = store.clone();
    let permit = Arc::clone(permit);
    let patterns = [pattern];
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;

    let task = aklight_store::spawn_blocking(move || {
        let _permit = permit;
        read(&store, &patterns)
    });
    task.await.map_err(|_| Problem::shutting_down())?
}

/// Returns the topics that match `pattern` and whose newest record is an alert that `select` accepts. Only one payload
/// is in memory at a time, because there may be very many alerts.
pub(super) async fn find_alerts(
    store: &StoreHandle,
    permit: &Arc<AccountPermit>,
    pattern: Pattern,
    select: impl Fn(&AlertSummary) -> bool + Send + 'static,
) -> Result<Vec<String>, Problem> {
    read_with_permit(store, permit, pattern, move |store, patterns| {
        let latest = store.blocking_latest(patterns)?;
        let mut topics = Vec::new();
        store.blocking_read_latest(&latest, &mut |_, _, record| {
            if AlertSummary::from_json(record.payload).is_some_and(|alert| select(&alert)) {
                topics.push(record.topic.to_owned());
            }
        })?;
        Ok(topics)
    })
    .await
}

/// Joins the first few names for an error message, and counts the others. Any writer can add names, of any length.
pub(super) fn list_names(names: &BTreeSet<String>, separator: &str) -> String {
    let mut listed: Vec<String> = names
        .iter()
        .filter(|name| name.len() <= LISTED_NAME_BYTES_MAX)
        .take(LISTED_NAMES_MAX)
        .cloned()
        .collect();
    let omitted = names.len() - listed.len();
    if omitted > 0 {
        listed.push(format!("and {omitted} more"));
    }
    listed.join(separator)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_names_is_bounded() {
        let mut names: BTreeSet<String> = (10..40).map(|number| format!("n{number}")).collect();
        names.insert("a".repeat(LISTED_NAME_BYTES_MAX + 1));
        let text = list_names(&names, ", ");
        assert!(text.starts_with("n10, n11, "), "{text}");
        assert!(text.ends_with("n29, and 11 more"), "{text}");
    }
}
