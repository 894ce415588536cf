//! Recognizes the topics that have rules of their own, and applies these rules around the phases that all records pass.

use aklight_auth::Principal;
use aklight_common::PartitionId;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::Record;
use aklight_partition::StoreError;

use super::{BatchWriter, Partitioning, audit, job_owner};

/// A kind of topic that has rules of its own.
#[derive(Clone, Copy)]
pub(super) enum SpecialTopic {
    /// Its records are the messages of a queue.
    Queue,
    /// Its records may change alerting, which is written to the audit log.
    Audited,
    /// Its records are actions on alerts, of a client without an account.
    AnonymousAction,
    /// Its records may name the owner of a job.
    Job,
}

impl SpecialTopic {
    /// Returns `None` for an ordinary topic. This runs for every record, so it only compares prefixes.
    #[inline(always)]
    pub(super) fn classify(topic: &str, has_account: bool) -> Option<Self> {
        if topic.starts_with('$') && topic.starts_with(TOPIC_PREFIX) {
            Some(Self::Queue)
        } else if has_account && audit::is_audited_topic(topic) {
            Some(Self::Audited)
        } else if topic == audit::ACTIONS_TOPIC {
            Some(Self::AnonymousAction)
        } else if has_account && topic.starts_with("jobs/") {
            Some(Self::Job)
        } else {
            None
        }
    }
}

impl BatchWriter {
    /// Adds a record of a special topic, and returns its partition.
    #[inline(always)]
    pub(super) fn add_special(
        &mut self,
        topic: SpecialTopic,
        record: &Record<'_>,
        partitioning: Partitioning,
    ) -> Result<PartitionId, StoreError> {
        match topic {
            SpecialTopic::Queue => self.add_message(record),
            SpecialTopic::Audited => self.add_audited(record, partitioning),
            SpecialTopic::AnonymousAction => self.add_anonymous_action(record, partitioning),
            SpecialTopic::Job => self.add_job_record(record, partitioning),
        }
    }

    #[cold]
    fn add_audited(
        &mut self,
        record: &Record<'_>,
        partitioning: Partitioning,
    ) -> Result<PartitionId, StoreError> {
        self.check_permissions(record)?;

        let account = self.principal.as_ref().map_or("", Principal::name);
        let audited = audit::audited_write(account, record)?;
        let payload = audited
            .as_ref()
            .and_then(|audited| audited.payload.as_deref());
        let stored = Record {
            payload: payload.unwrap_or(record.payload),
            ..*record
        };
        let partition = self.add_to_batch(&stored, partitioning)?;

        if let Some(principal) = &self.principal
            && let Some(audited) = &audited
        {
            principal.audit(&audited.action);
        }
        Ok(partition)
    }

    #[cold]
    fn add_anonymous_action(
        &mut self,
        record: &Record<'_>,
        partitioning: Partitioning,
    ) -> Result<PartitionId, StoreError> {
        audit::check_action_size(record.payload)?;
        self.add_to_batch(record, partitioning)
    }

    #[cold]
    fn add_job_record(
        &mut self,
        record: &Record<'_>,
        partitioning: Partitioning,
    ) -> Result<PartitionId, StoreError> {
        if let Some(principal) = &self.principal {
            job_owner::check(principal, record)?;
        }
        self.add_to_batch(record, partitioning)
    }
}
