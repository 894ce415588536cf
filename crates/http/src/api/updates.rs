//! `GET /api/updates?host=HOST&container=NAME&from=MS&to=MS`: the times at which a container has got another image.

use aklight_store::reading::SEARCH_TIME;
use axum::extract::Query;
use axum::response::Response;
use serde::Deserialize;

use super::{ReadContext, UnixMillis};
use crate::problem::Problem;

/// The length of the time range if `from` is omitted.
const DEFAULT_RANGE_MS: u64 = 86_400_000;

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct UpdatesQuery {
    /// The host, as a topic level.
    #[cfg_attr(test, param(example = "nas"))]
    host: String,
    /// The container, as a topic level.
    #[cfg_attr(test, param(example = "web"))]
    container: String,
    /// The start of the range, in Unix milliseconds. The default is a day before the end.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    from: Option<UnixMillis>,
    /// The end of the range, in Unix milliseconds. The default is now.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    to: Option<UnixMillis>,
}

/// Returns the updates of a container, with what it used and printed, and its alerts, before and after each.
///
/// An update is a change of the image's id. A restart is none, and neither is a new container of the same image.
#[cfg_attr(test, utoipa::path(get, path = "/api/updates", params(UpdatesQuery),
    responses((status = 200, description = "The newest 20 updates", body = aklight_protocol::api::ContainerUpdates))))]
pub(crate) async fn handler(
    context: ReadContext,
    Query(query): Query<UpdatesQuery>,
) -> Result<Response, Problem> {
    let UpdatesQuery {
        host,
        container,
        from,
        to,
    } = query;
    let to = to.map_or(context.store.now_ms(), |UnixMillis(ms)| ms);
    let from = from.map_or(to.saturating_sub(DEFAULT_RANGE_MS), |UnixMillis(ms)| ms);
    if from >= to {
        return Err(Problem::bad_request(format!(
            "from ({from}) must be before to ({to})"
        )));
    }

    let times = from.cast_signed()..=to.cast_signed();
    let store = &context.store;
    let updates = store.updates(host, container, times, SEARCH_TIME).await?;
    Ok(context.respond(serde_json::to_vec(&updates).map_err(Problem::internal)?))
}
