//! Checks that a record fits into a batch.

use aklight_common::limits::{CLIENT_ID_BYTES_MAX, RECORD_BYTES_MAX, TOPIC_BYTES_MAX};
use aklight_common::record::Record;
use aklight_partition::StoreError;

// A batch has space for other records beside the largest one.
const _: () = assert!(RECORD_BYTES_MAX + (4 << 20) <= aklight_log::BODY_BYTES_MAX);

/// Refuses topic names and producer ids that are too long for a batch. The protocol servers already check all
/// rules for names. This is a safeguard, because a name that is too long would make the batch unreadable on
/// every broker.
#[inline]
pub(super) fn check_names(record: &Record<'_>) -> Result<(), StoreError> {
    #[cold]
    fn too_long() -> StoreError {
        StoreError::Invalid(format!(
            "a topic must have at most {TOPIC_BYTES_MAX} bytes, and a producer id at most {CLIENT_ID_BYTES_MAX}"
        ))
    }
    let producer = record.sequence.map_or("", |sequence| sequence.producer);
    let fits = record.topic.len() <= TOPIC_BYTES_MAX && producer.len() <= CLIENT_ID_BYTES_MAX;
    if fits { Ok(()) } else { Err(too_long()) }
}

#[cfg(test)]
mod tests {
    use aklight_common::record::ProducerSequence;

    use super::*;

    #[test]
    fn a_name_too_long_for_a_batch_is_rejected() {
        let fits = |topic_bytes: usize, producer_bytes: usize| {
            let topic = "t".repeat(topic_bytes);
            let producer = "p".repeat(producer_bytes);
            let sequence = Some(ProducerSequence {
                producer: &producer,
                sequence: 1,
            });
            check_names(&Record {
                sequence,
                ..Record::new(&topic, b"", b"")
            })
            .is_ok()
        };
        assert!(fits(255, 128));
        assert!(!fits(256, 1) && !fits(1, 129));
    }
}
