//! `DeleteMessage` and `ChangeMessageVisibility`, each with its batch form.
//!
//! Any receipt handle of a message deletes it, even one from an earlier attempt. Only the newest handle shortens its
//! timeout. Otherwise, a worker that is too late could take the message away from the worker that has it now.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aklight_common::queue::Receipt;
use aklight_store::QueueHandle;
use serde::{Deserialize, Serialize};

use super::batch::{BatchRequest, BatchResults};
use super::error::{SqsError, SqsErrorCode, check_range};
use super::names;
use super::request::{SqsRequest, SqsResult, empty_response, json_response};
use super::settings::VISIBILITY_TIMEOUT_SECONDS;

/// A receipt handle as a client sends it. A single request has a queue URL, and an entry of a batch has an id.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReceiptEntry<'a> {
    queue_url: Option<String>,
    #[serde(default, borrow)]
    id: Cow<'a, str>,
    #[serde(borrow)]
    receipt_handle: Cow<'a, str>,
    visibility_timeout: Option<i64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SuccessEntry<'a> {
    id: &'a str,
}

impl ReceiptEntry<'_> {
    /// Returns the queue and the receipt of a request that is not a batch.
    async fn resolve(&self, request: &SqsRequest<'_>) -> Result<(QueueHandle, Receipt), SqsError> {
        let url = self
            .queue_url
            .as_deref()
            .ok_or_else(|| SqsError::missing("QueueUrl"))?;
        let (queue, _) = request.existing_queue(url).await?;
        let receipt = names::parse_receipt_handle(queue.name(), &self.receipt_handle);
        let text = "The input receipt handle is invalid.";
        let invalid = || SqsError::new(SqsErrorCode::ReceiptHandleIsInvalid, text);
        Ok((queue, receipt.ok_or_else(invalid)?))
    }

    /// Returns the receipt of an entry of a batch.
    fn receipt(&self, queue: &QueueHandle) -> Result<Receipt, SqsError> {
        names::parse_receipt_handle(queue.name(), &self.receipt_handle).ok_or_else(|| {
            let handle = &self.receipt_handle;
            let text =
                format!("The input receipt handle \"{handle}\" is not a valid receipt handle.");
            SqsError::new(SqsErrorCode::ReceiptHandleIsInvalid, text)
        })
    }

    fn timeout_ms(&self) -> Result<u32, SqsError> {
        let seconds = self
            .visibility_timeout
            .ok_or_else(|| SqsError::missing("VisibilityTimeout"))?;
        Ok(check_range("VisibilityTimeout", seconds, VISIBILITY_TIMEOUT_SECONDS)? * 1000)
    }
}

pub(super) async fn delete(request: &SqsRequest<'_>) -> SqsResult {
    let entry: ReceiptEntry<'_> = request.read()?;
    let (queue, receipt) = entry.resolve(request).await?;
    if queue.ack(&[receipt]).await? == [true] {
        empty_response()
    } else {
        Err(not_deleted())
    }
}

pub(super) async fn delete_batch(request: &SqsRequest<'_>) -> SqsResult {
    let batch: BatchRequest<ReceiptEntry<'_>> = request.read()?;
    batch.check("DeleteMessageBatch", |entry| &entry.id)?;
    let (queue, _) = request.existing_queue(&batch.queue_url).await?;
    let mut results = BatchResults::new();
    let groups = group_entries(&batch.entries, &queue, &mut results, |_| Ok(()));
    for (ids, receipts) in groups.into_values() {
        record_results(&mut results, ids, queue.ack(&receipts).await?, not_deleted);
    }
    json_response(&results)
}

/// Handles `ChangeMessageVisibility`, which sets the visibility timeout of an in-flight message.
pub(super) async fn change_visibility(request: &SqsRequest<'_>) -> SqsResult {
    let entry: ReceiptEntry<'_> = request.read()?;
    let (queue, receipt) = entry.resolve(request).await?;
    let changed = queue
        .set_visibility_timeout_any_attempt(&[receipt], entry.timeout_ms()?)
        .await?;
    if changed == [true] {
        empty_response()
    } else {
        Err(not_in_flight())
    }
}

/// Handles `ChangeMessageVisibilityBatch`. Entries with the same timeout share a request to the store.
pub(super) async fn change_visibility_batch(request: &SqsRequest<'_>) -> SqsResult {
    let batch: BatchRequest<ReceiptEntry<'_>> = request.read()?;
    batch.check("ChangeMessageVisibilityBatch", |entry| &entry.id)?;
    let (queue, _) = request.existing_queue(&batch.queue_url).await?;
    let mut results = BatchResults::new();
    let groups = group_entries(
        &batch.entries,
        &queue,
        &mut results,
        ReceiptEntry::timeout_ms,
    );
    for (timeout_ms, (ids, receipts)) in groups {
        let changed = queue
            .set_visibility_timeout_any_attempt(&receipts, timeout_ms)
            .await?;
        record_results(&mut results, ids, changed, not_in_flight);
    }
    json_response(&results)
}

/// Returns the ids and the receipts of the valid entries, grouped by `key`. Adds the other entries to the results.
fn group_entries<'a, 'e, K: Ord>(
    entries: &'a [ReceiptEntry<'e>],
    queue: &QueueHandle,
    results: &mut BatchResults<'a, SuccessEntry<'a>>,
    key: impl Fn(&ReceiptEntry<'e>) -> Result<K, SqsError>,
) -> BTreeMap<K, (Vec<&'a str>, Vec<Receipt>)> {
    let mut groups: BTreeMap<K, (Vec<&str>, Vec<Receipt>)> = BTreeMap::new();
    for entry in entries {
        match entry
            .receipt(queue)
            .and_then(|receipt| Ok((receipt, key(entry)?)))
        {
            Ok((receipt, key)) => {
                let (ids, receipts) = groups.entry(key).or_default();
                ids.push(&entry.id);
                receipts.push(receipt);
            }
            Err(error) => results.fail(&entry.id, error),
        }
    }
    groups
}

/// Adds the store's outcomes for the entries with these ids to the results.
fn record_results<'a>(
    results: &mut BatchResults<'a, SuccessEntry<'a>>,
    ids: Vec<&'a str>,
    had_effect: Vec<bool>,
    error: fn() -> SqsError,
) {
    for (id, had_effect) in ids.into_iter().zip(had_effect) {
        if had_effect {
            results.succeed(SuccessEntry { id })
        } else {
            results.fail(id, error())
        }
    }
}

fn not_deleted() -> SqsError {
    let text = "The message is moving to another queue, or was never received with this handle.";
    SqsError::new(SqsErrorCode::ReceiptHandleIsInvalid, text)
}

fn not_in_flight() -> SqsError {
    let text = "The message was deleted, or was received again. An older receipt handle cannot set a shorter timeout than the last one that was set.";
    SqsError::new(SqsErrorCode::MessageNotInflight, text)
}
