//! `GET /messages/tree`: one level of the tree of topics.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use serde::{Deserialize, Serialize};

use super::topics::parse_pattern;
use crate::api::search_words;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// The maximum number of nodes in a response. A search finds the others.
const NODES_MAX: usize = 500;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct TreeQuery {
    /// The node whose children are listed, such as `shop/orders`. The default is the root.
    parent: Option<String>,
    /// Words that must occur in a topic, ignoring case. The matching topics of all levels are then listed.
    search: Option<String>,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TopicNode {
    /// The full name.
    name: String,
    /// Whether a topic has exactly this name.
    is_topic: bool,
    /// The number of topics below it.
    descendants: u64,
    /// The number of records of the topic and its descendants.
    records: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TopicNodes {
    nodes: Vec<TopicNode>,
    /// The number of further nodes.
    omitted: usize,
}

/// Lists the children of a node in the tree of the topics that the account may read.
#[cfg_attr(test, utoipa::path(get, path = "/messages/tree", params(TreeQuery),
    responses((status = 200, description = "The nodes, ordered by name", body = TopicNodes))))]
pub(crate) async fn handler(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    Query(TreeQuery { parent, search }): Query<TreeQuery>,
) -> Result<Json<TopicNodes>, Problem> {
    let prefix = parent
        .filter(|parent| !parent.is_empty())
        .map(|parent| parent + "/")
        .unwrap_or_default();
    if prefix.contains('+') {
        return Err(Problem::bad_request("parent must have no wildcard"));
    }

    let words = search_words(search.as_deref())?;

    let permit = state.api.acquire_read(&store).await;
    let topics = store
        .topics()
        .list(&parse_pattern(&format!("{prefix}#"))?)
        .await?;
    let group = move || {
        // The permit is held until the work has ended, even if the client no longer waits for the response.
        let _permit = permit;
        group_topics(&topics, &prefix, &words)
    };
    aklight_store::spawn_blocking(group)
        .await
        .map(Json)
        .map_err(|_| Problem::shutting_down())
}

/// Groups the topics below `prefix` by their next level, or lists those that contain all `words`.
fn group_topics(topics: &BTreeMap<String, u64>, prefix: &str, words: &[String]) -> TopicNodes {
    let has_words = |topic: &str| {
        let topic = topic.to_lowercase();
        words.iter().all(|word| topic.contains(word))
    };

    let mut nodes = BTreeMap::<&str, TopicNode>::new();
    for (topic, records) in topics {
        let Some(rest) = topic.strip_prefix(prefix) else {
            continue;
        };
        let name = match rest.find('/') {
            Some(end) if words.is_empty() => &topic[..prefix.len() + end],
            _ if has_words(topic) => topic,
            _ => continue,
        };
        let node = nodes.entry(name).or_default();
        if name == topic {
            node.is_topic = true;
        } else {
            node.descendants += 1;
        }
        node.records += records;
    }

    let omitted = nodes.len().saturating_sub(NODES_MAX);
    let nodes = nodes
        .into_iter()
        .take(NODES_MAX)
        .map(|(name, node)| TopicNode {
            name: name.to_owned(),
            ..node
        });
    TopicNodes {
        nodes: nodes.collect(),
        omitted,
    }
}
