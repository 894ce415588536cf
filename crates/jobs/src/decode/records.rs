//! Decodes the records of the log, and isolates those that do not fit their table.
//!
//! A record cannot be removed from the log, so one bad record must not make a table useless. The records of a chunk are
//! decoded together. If that fails, the chunk is halved until the invalid records are found:
//!
//! | table | an invalid record |
//! |---|---|
//! | built in | has null in the fields that do not fit |
//! | with the option `skip_invalid` | is left out |
//! | read by a continuous job | becomes a dead letter |
//! | any other | fails the query, with its topic and offset |

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::{Offset, PartitionId, PartitionOffsets};
use aklight_protocol::jobs::{JobDeadLetter, RecordLocation};
use datafusion::arrow::array::RecordBatch;
use datafusion::common::{exec_datafusion_err, exec_err};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileOpenFuture, FileOpener};
use datafusion::error::{DataFusionError, Result};
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;

use super::csv::CsvRecordDecoder;
use super::json::JsonColumns;
use crate::failure::INVALID_RECORD;
use crate::log::{FramedRecord, LineFormat, LogSplit, SplitRange};

/// The maximum number of dead letters that the commit of a run lists. Further ones are only counted.
const LISTED_MAX: usize = 200;

/// The number of characters of a record, and of its error, that are shown.
const EXCERPT_CHARS_MAX: usize = 300;

/// The invalid records that one run of a continuous job has found.
#[derive(Debug, Default)]
pub struct InvalidRecords {
    /// Records before these offsets were reported by an earlier run.
    new_from: PartitionOffsets,
    /// A plan may read a record several times.
    dead_letters: Mutex<BTreeMap<(PartitionId, Offset), Option<JobDeadLetter>>>,
}

impl InvalidRecords {
    pub fn new(new_from: PartitionOffsets) -> Self {
        Self {
            new_from,
            ..Self::default()
        }
    }

    /// Returns the number of invalid records, and the dead letters of the first ones.
    pub fn take(&self) -> (u64, Vec<JobDeadLetter>) {
        let dead_letters = std::mem::take(&mut *self.dead_letters.lock());
        (
            dead_letters.len() as u64,
            dead_letters.into_values().flatten().collect(),
        )
    }

    fn add(&self, partition: PartitionId, record: &FramedRecord<'_>, error: String) {
        if record.offset < self.new_from.get(partition) {
            return;
        }
        let mut dead_letters = self.dead_letters.lock();
        let dead_letter = (dead_letters.len() < LISTED_MAX).then(|| JobDeadLetter {
            command: "sql".to_owned(),
            record: String::from_utf8_lossy(record.lines)
                .chars()
                .take(EXCERPT_CHARS_MAX)
                .collect(),
            exit_code: None,
            error,
            location: Some(RecordLocation {
                topic: record.topic.to_owned(),
                partition: partition.0,
                offset: record.offset.0,
            }),
        });
        dead_letters
            .entry((partition, record.offset))
            .or_insert(dead_letter);
    }
}

#[derive(Clone)]
pub enum PayloadDecoder {
    Csv(CsvRecordDecoder),
    Json(JsonColumns),
}

#[derive(Clone)]
pub struct RecordOpener {
    pub store: Arc<dyn ObjectStore>,
    pub decoder: PayloadDecoder,
    /// Set for a run of a continuous job.
    pub invalid: Option<Arc<InvalidRecords>>,
}

impl FileOpener for RecordOpener {
    fn open(&self, file: PartitionedFile) -> Result<FileOpenFuture> {
        let opener = self.clone();
        let path = file.path().clone();
        let split = LogSplit::from_path(path.as_ref());
        let split = split.ok_or_else(|| exec_datafusion_err!("{path} is not a part of the log"))?;
        Ok(Box::pin(async move {
            let chunks = opener.store.get(&path).await?.into_stream();
            let batches = chunks.map(move |chunk| {
                let chunk = chunk?;
                let mut batches = Vec::new();
                opener.decode(&split, &FramedRecord::parse_all(&chunk), &mut batches)?;
                Ok::<_, DataFusionError>(stream::iter(batches).map(Ok::<_, DataFusionError>))
            });
            Ok(batches.try_flatten().boxed())
        }))
    }
}

impl RecordOpener {
    fn decode(
        &self,
        split: &LogSplit,
        records: &[FramedRecord<'_>],
        out: &mut Vec<RecordBatch>,
    ) -> Result<()> {
        let payloads = records.iter().map(|record| record.lines);
        let decoded = match (&self.decoder, split.format) {
            (PayloadDecoder::Json(columns), LineFormat::Labelled) => {
                columns.decode_samples(payloads)
            }
            (PayloadDecoder::Json(columns), _) => columns.decode_records(payloads),
            (PayloadDecoder::Csv(decoder), _) => decoder.decode(payloads),
        };
        match (decoded, records, &self.decoder, split.format) {
            (Ok(batches), ..) => out.extend(batches),
            (Err(_), [record], PayloadDecoder::Json(columns), LineFormat::Labelled) => {
                out.extend(columns.decode_valid_fields(record.lines));
            }
            (
                Err(_),
                [_],
                _,
                LineFormat::Records {
                    skips_invalid: true,
                },
            ) => {}
            (Err(error), [record], ..) => self.reject(split, record, &error)?,
            (Err(error), [], ..) => return Err(error),
            (Err(_), ..) => {
                let (first, second) = records.split_at(records.len() / 2);
                self.decode(split, first, out)?;
                self.decode(split, second, out)?;
            }
        }
        Ok(())
    }

    fn reject(
        &self,
        split: &LogSplit,
        record: &FramedRecord<'_>,
        error: &DataFusionError,
    ) -> Result<()> {
        let reason: String = error.message().chars().take(EXCERPT_CHARS_MAX).collect();
        let SplitRange::Offsets(partition, _) = split.range else {
            return exec_err!("{reason}");
        };
        let Some(invalid) = &self.invalid else {
            let FramedRecord { topic, offset, .. } = record;
            return exec_err!(
                "{INVALID_RECORD} in {topic}, at offset {offset} of partition {partition}: {reason}. To leave such \
                 records out, create the table with OPTIONS ('format.skip_invalid' 'true')"
            );
        };
        invalid.add(partition, record, reason);
        Ok(())
    }
}
