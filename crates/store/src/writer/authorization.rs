//! Checks that a client may write a record to its topic, and under its producer id.

use aklight_auth::{AUDIT_TOPIC, Acl, AuthError, Principal};
use aklight_common::queue::WORKERS_PREFIX;
use aklight_common::record::Record;
use aklight_partition::StoreError;
use aklight_partition::partition::MOVE_PRODUCER_PREFIX;
use aklight_queue::size;

use super::BatchWriter;

/// The maximum size in bytes of a record that only the permission `work` allows. A worker's report has at most 2 KiB.
const WORKER_REPORT_BYTES_MAX: u32 = 4 << 10;

impl BatchWriter {
    /// Checks that the client may write a record. An unlimited ACL is checked only for the first of the records that
    /// arrive together, and for topics that may be reserved.
    #[inline(always)]
    pub(super) fn authorize(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        if self.last_us.is_none() || !self.acl.is_unlimited() || record.topic.starts_with('$') {
            self.check_permissions(record)?;
        }
        Ok(())
    }

    /// Like [`Self::authorize`], but never skips the check.
    #[inline(never)]
    pub(super) fn check_permissions(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        let Some(principal) = &self.principal else {
            return Ok(());
        };
        if self.last_us.is_none() {
            self.acl = principal.acl()?;
        }

        // The checks that explain and record a refusal are slow, so they run only if the quick ones fail.
        let is_allowed = self.acl.can_write(record.topic.as_bytes())
            || self.acl.can_write_series(record.topic, record.payload);
        if !is_allowed || is_reserved(record.topic) {
            authorize_record(principal, record)?;
        }

        match record.sequence {
            Some(sequence) if !self.acl.can_produce_as(sequence.producer) => {
                authorize_producer(principal, sequence.producer)
            }
            _ => Ok(()),
        }
    }
}

fn is_reserved(topic: &str) -> bool {
    topic == AUDIT_TOPIC || topic.starts_with(aklight_common::series::OWN_PREFIX)
}

#[cold]
fn authorize_record(principal: &Principal, record: &Record<'_>) -> Result<(), StoreError> {
    authorize_topic(principal, record.topic)?;
    if may_write_record(&principal.acl()?, record) {
        return Ok(());
    }
    let error = AuthError::Forbidden(format!(
        "the permission work allows only reports of up to {WORKER_REPORT_BYTES_MAX} bytes: a larger record needs 'write {}'",
        record.topic
    ));
    Err(principal
        .deny(&format!("write {}", record.topic), error)
        .into())
}

/// Like `may_write`, but also limits the size of a worker's report.
fn may_write_record(acl: &Acl, record: &Record<'_>) -> bool {
    acl.can_write(record.topic.as_bytes())
        || size(record) <= WORKER_REPORT_BYTES_MAX && may_write(acl, record.topic)
}

/// Checks that a principal may store records in a topic.
#[cold]
pub fn authorize_topic(principal: &Principal, topic: &str) -> Result<(), StoreError> {
    let action = format_args!("write {topic}");
    if is_reserved(topic) {
        let error = AuthError::Forbidden(format!("only brokers write to {topic}"));
        return Err(principal.deny(&action.to_string(), error).into());
    }
    principal.authorize(action, action, |acl| may_write(acl, topic))?;
    Ok(())
}

/// Whether `acl` allows writing to `topic`. Does not check whether the topic is reserved for brokers.
fn may_write(acl: &Acl, topic: &str) -> bool {
    // A worker reports its state in a topic that contains its queue's name. The permission to work on that queue
    // suffices.
    let queue = topic
        .strip_prefix(WORKERS_PREFIX)
        .and_then(|rest| rest.split_once('/'));
    acl.can_write(topic.as_bytes()) || queue.is_some_and(|(queue, _)| acl.can_consume_queue(queue))
}

/// Checks that a principal may send records with sequence numbers under the producer id `id`.
#[cold]
pub fn authorize_producer(principal: &Principal, id: &str) -> Result<(), StoreError> {
    let action = format!("use the producer id {id}");
    let required = format!("producer {id}");
    if id.starts_with(MOVE_PRODUCER_PREFIX) {
        let text = format!("ids that begin with {MOVE_PRODUCER_PREFIX} are reserved for brokers");
        return Err(principal.deny(&action, AuthError::Forbidden(text)).into());
    }

    if let Ok(acl) = principal.acl()
        && let Some(host) = acl.host()
        && !acl.can_produce_as(id)
    {
        let text = format!(
            "the key {} is for the host {host}, and may not {action}: start the producer with --id {host} (AKLIGHT_ID={host}), or create a key for its id with `aklight keys add NAME --host ID`",
            principal.name()
        );
        return Err(principal.deny(&action, AuthError::Forbidden(text)).into());
    }
    principal.authorize(action, required, |acl| acl.can_produce_as(id))?;
    Ok(())
}
