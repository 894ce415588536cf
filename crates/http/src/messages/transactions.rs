//! `/messages/transactions`: lists the open transactions of Kafka producers, and aborts them.

use aklight_protocol::api::{DoneResponse, TransactionSelector, TransactionView};
use axum::Json;
use axum::body::Bytes;
use axum::http::StatusCode;
use serde::Serialize;

use super::content::parse_object;
use crate::AuthenticatedStore;
use crate::body::done_response;
use crate::problem::Problem;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TransactionList {
    transactions: Vec<TransactionView>,
}

/// Lists the transactions of Kafka producers that are not complete.
///
/// Only those of the account itself are listed. With the permission `read #` or `admin #`, all are.
#[cfg_attr(test, utoipa::path(get, path = "/messages/transactions",
    responses((status = 200, description = "The transactions, ordered by account and id", body = TransactionList))))]
pub(crate) async fn list(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<TransactionList>, Problem> {
    // The error is ignored: if no majority of brokers responds, the list comes from this broker's own metadata.
    drop(store.client_states().refresh().await);
    Ok(Json(TransactionList {
        transactions: store.transactions().list()?,
    }))
}

/// Aborts the open transaction of a transactional id, and fences its producer.
///
/// Requires the permission `admin #`.
#[cfg_attr(test, utoipa::path(post, path = "/messages/transactions/abort", request_body = TransactionSelector,
    responses((status = 200, description = "The transaction is aborted", body = DoneResponse),
        (status = 404, description = "The id has no open transaction"),
        (status = 409, description = "The transaction has been committed"))))]
pub(crate) async fn abort(
    AuthenticatedStore(store): AuthenticatedStore,
    body: Bytes,
) -> Result<Json<DoneResponse>, Problem> {
    let TransactionSelector { id, account } = parse_object(&body)?;
    let shown = id.escape_debug();
    if !store.transactions().abort(&id, account.as_deref()).await? {
        let text =
            format!("'{shown}' has no open transaction: `aklight transactions list` shows all");
        return Err(Problem::new(StatusCode::NOT_FOUND, text));
    }
    Ok(done_response(format!(
        "The transaction of '{shown}' is aborted."
    )))
}
