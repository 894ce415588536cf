//! `DeleteMessage` and `ChangeMessageVisibility`, each with its batch form.
//!
//! Any receipt handle of a message deletes it, even one from an earlier attempt. Only the newest handle shortens its
//! timeout. Otherwise, a worker that is too late could take the message away from the worker that has it now.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aklight_common::queue::Receipt;
use aklight_store::Queue;
use serde::{Deserialize, Serialize};

use super::batch::{Batch, Results};
use super::call::{Call, SqsResult, nothing};
use super::fault::{Code, Fault, within};
use super::names;
use super::settings::HOLD_SECONDS;

/// A receipt handle as a client sends it. A single request has a queue URL, and an entry of a batch has an id.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry<'a> {
    queue_url: Option<String>,
    #[serde(default, borrow)]
    id: Cow<'a, str>,
    #[serde(borrow)]
    receipt_handle: Cow<'a, str>,
    visibility_timeout: Option<i64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Done<'a> {
    id: &'a str,
}

impl Entry<'_> {
    /// Returns the queue and the receipt of a request that is not a batch.
    async fn single(&self, call: &Call<'_>) -> Result<(Queue, Receipt), Fault> {
        let url = self.queue_url.as_deref().ok_or_else(|| Fault::missing("QueueUrl"))?;
        let (queue, _) = call.existing(url).await?;
        let receipt = names::in_handle(queue.name(), &self.receipt_handle);
        Ok((queue, receipt.ok_or_else(names::invalid_handle)?))
    }

    /// Returns the receipt of an entry of a batch.
    fn receipt(&self, queue: &Queue) -> Result<Receipt, Fault> {
        names::in_handle(queue.name(), &self.receipt_handle).ok_or_else(|| {
            let handle = &self.receipt_handle;
            let text =
                format!("The input receipt handle \"{handle}\" is not a valid receipt handle.");
            Fault::new(Code::ReceiptHandleIsInvalid, text)
        })
    }

    fn hold_ms(&self) -> Result<u32, Fault> {
        let seconds = self.visibility_timeout.ok_or_else(|| Fault::missing("VisibilityTimeout"))?;
        Ok(within("VisibilityTimeout", seconds, HOLD_SECONDS)? * 1000)
    }
}

/// Answers `DeleteMessage`, which removes a received message from its queue.
pub(super) async fn delete(call: &Call<'_>) -> SqsResult {
    let entry: Entry<'_> = call.read()?;
    let (queue, receipt) = entry.single(call).await?;
    if queue.done(&[receipt]).await? == [true] { nothing() } else { Err(not_deleted()) }
}

/// Answers `DeleteMessageBatch`, which removes several received messages from their queue.
pub(super) async fn delete_batch(call: &Call<'_>) -> SqsResult {
    let batch: Batch<Entry<'_>> = call.read()?;
    batch.check("DeleteMessageBatch", |entry| &entry.id)?;
    let (queue, _) = call.existing(&batch.queue_url).await?;
    let mut results = Results::new();
    for (ids, receipts) in group(&batch.entries, &queue, &mut results, |_| Ok(())).into_values() {
        note(&mut results, ids, queue.done(&receipts).await?, not_deleted);
    }
    results.reply()
}

/// Answers `ChangeMessageVisibility`, which sets how long a received message stays hidden from other workers.
pub(super) async fn hold(call: &Call<'_>) -> SqsResult {
    let entry: Entry<'_> = call.read()?;
    let (queue, receipt) = entry.single(call).await?;
    let held = queue.hold_any_attempt(&[receipt], entry.hold_ms()?).await?;
    if held == [true] { nothing() } else { Err(not_held()) }
}

/// Answers `ChangeMessageVisibilityBatch`. Entries with the same timeout share a request to the store.
pub(super) async fn hold_batch(call: &Call<'_>) -> SqsResult {
    let batch: Batch<Entry<'_>> = call.read()?;
    batch.check("ChangeMessageVisibilityBatch", |entry| &entry.id)?;
    let (queue, _) = call.existing(&batch.queue_url).await?;
    let mut results = Results::new();
    for (hold_ms, (ids, receipts)) in group(&batch.entries, &queue, &mut results, Entry::hold_ms) {
        note(&mut results, ids, queue.hold_any_attempt(&receipts, hold_ms).await?, not_held);
    }
    results.reply()
}

/// Returns the ids and the receipts of the valid entries, grouped by `key`. Adds the other entries to the results.
fn group<'a, 'e, K: Ord>(
    entries: &'a [Entry<'e>],
    queue: &Queue,
    results: &mut Results<'a, Done<'a>>,
    key: impl Fn(&Entry<'e>) -> Result<K, Fault>,
) -> BTreeMap<K, (Vec<&'a str>, Vec<Receipt>)> {
    let mut groups: BTreeMap<K, (Vec<&str>, Vec<Receipt>)> = BTreeMap::new();
    for entry in entries {
        match entry.receipt(queue).and_then(|receipt| Ok((receipt, key(entry)?))) {
            Ok((receipt, key)) => {
                let (ids, receipts) = groups.entry(key).or_default();
                ids.push(&entry.id);
                receipts.push(receipt);
            }
            Err(fault) => results.fail(&entry.id, fault),
        }
    }
    groups
}

/// Adds the store's answers for the entries with these ids to the results.
fn note<'a>(
    results: &mut Results<'a, Done<'a>>,
    ids: Vec<&'a str>,
    had_effect: Vec<bool>,
    fault: fn() -> Fault,
) {
    for (id, had_effect) in ids.into_iter().zip(had_effect) {
        if had_effect { results.succeed(Done { id }) } else { results.fail(id, fault()) }
    }
}

fn not_deleted() -> Fault {
    let text = "The message is moving to another queue, or was never received with this handle.";
    Fault::new(Code::ReceiptHandleIsInvalid, text)
}

fn not_held() -> Fault {
    let text = "The message was deleted, or was received again. An older receipt handle cannot set a shorter timeout than the last one that was set.";
    Fault::new(Code::MessageNotInflight, text)
}
