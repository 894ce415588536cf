//! Checks that a subscriber receives each record once, in order, under its own topic.
//!
//! Each record is compared with the previous one that was received from the same partition:
//!
//! ```text
//! offset = previous offset + 1
//! number > previous number
//! ```
//!
//! The number is the one that the producer wrote into the payload. It grows with every record that is sent.

use anyhow::{Context, Result, ensure};

use crate::record_generator::RecordGenerator;
use crate::systems::{ReceivedRecord, SystemDriver};

/// The maximum number of partitions of a server.
const PARTITIONS_MAX: usize = 1 << 10;

/// For each partition, the last record that a subscriber received: its offset, and the serial number from its payload.
#[derive(Debug, Default)]
pub struct OrderChecker {
    last: Vec<Option<(u64, u64)>>,
}

impl OrderChecker {
    /// Checks the next record.
    ///
    /// # Errors
    /// When the record has the wrong topic, or does not follow the last one of its partition.
    pub fn check(
        &mut self,
        driver: &dyn SystemDriver,
        load: &RecordGenerator,
        number: u64,
        record: ReceivedRecord<'_>,
    ) -> Result<()> {
        let (position, topic) = driver
            .parse_position(record.header)
            .context("a record without its offset")?;
        let expected = load.topic(load.topic_index(number));
        ensure!(
            topic == expected,
            "record {number} came with topic {}",
            topic.escape_ascii()
        );

        let partition = usize::try_from(position.partition)?;
        ensure!(
            partition < PARTITIONS_MAX,
            "there is no partition {partition}"
        );
        if self.last.len() <= partition {
            self.last.resize(partition + 1, None);
        }

        if let Some((offset, previous_number)) = self.last[partition] {
            let is_next = position.offset == offset + 1 && number > previous_number;
            ensure!(
                is_next,
                "record {number} at {position:?} came after offset {offset}"
            );
        }
        self.last[partition] = Some((position.offset, number));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::systems::aklight::Aklight;

    fn check(records: &[(u64, &str)]) -> Result<()> {
        let driver = Aklight::new(Path::new("aklight"));
        let load = RecordGenerator::new(4, 16)?;
        let mut checker = OrderChecker::default();
        records.iter().try_for_each(|(number, header)| {
            let record = ReceivedRecord {
                payload: b"",
                header: header.as_bytes(),
            };
            checker.check(&driver, &load, *number, record)
        })
    }

    const FIRST: (u64, &str) = (0, "MESSAGE|metrics/docker/web0/cpu|7|0|");
    const SECOND: (u64, &str) = (2, "MESSAGE|metrics/docker/web0/net|8|0|");

    #[test]
    fn offsets_are_consecutive_per_partition() {
        check(&[FIRST, (1, "MESSAGE|metrics/docker/web0/mem|3|1|k"), SECOND]).expect("in order");
    }

    #[test]
    fn duplicate_reordered_and_misrouted_records_are_rejected() {
        assert!(check(&[FIRST, FIRST]).is_err());
        assert!(check(&[SECOND, FIRST]).is_err());
        assert!(check(&[FIRST, (2, "MESSAGE|metrics/docker/web0/net|9|0|")]).is_err());
        assert!(check(&[SECOND, (0, "MESSAGE|metrics/docker/web0/cpu|9|0|")]).is_err());
        assert!(check(&[(1, "MESSAGE|metrics/docker/web0/cpu|7|0|")]).is_err());
        assert!(check(&[(0, "MESSAGE|metrics/docker/web0/cpu|7")]).is_err());
    }
}
