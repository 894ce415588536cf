//! Reads splits of the log for the SQL engine, which treats them as files in an object store.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use aklight_client::{ConnectionPool, FetchRequest, HistoryRequest};
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_protocol::wire::HistoryScope;
use async_trait::async_trait;
use bytes::Bytes;
use datafusion::datasource::listing::PartitionedFile;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::split::{LineFormat, LogSplit, SplitRange};
use crate::failure;
use crate::progress::RunProgress;

/// The URL by which query plans refer to the log as an object store.
pub const LOG_URL: &str = "aklight://log";

/// How many records one FETCH requests. A FETCH has no end offset, so it may return records beyond the range being
/// read. To waste little, the number starts at the minimum and doubles with each FETCH.
const FETCH_RECORDS: std::ops::RangeInclusive<u64> = 256..=16_384;

/// The size that a FETCH should not exceed, in bytes. After a larger response, the next FETCH requests half as many
/// records.
const FETCH_BYTES_MAX: usize = 4 << 20;

/// The log as a read-only object store.
#[derive(Debug)]
pub struct LogStore {
    pub pool: ConnectionPool,
    /// Counts the splits that were read.
    pub progress: Arc<RunProgress>,
}

impl LogStore {
    /// Describes a split as a file for the engine. The true size is not known. It is given as one byte, so that the
    /// engine neither skips the file nor splits it.
    pub fn file(split: &LogSplit) -> PartitionedFile {
        PartitionedFile::new(split.path(), 1)
    }

    fn read(&self, split: LogSplit) -> BoxStream<'static, Result<Bytes>> {
        let LogSplit {
            format,
            pattern,
            range,
            account,
        } = split;
        if let Some(account) = account.as_deref()
            && Some(account) != self.pool.restriction()
        {
            let restricted = Self {
                pool: self.pool.restricted_to(account),
                progress: self.progress.clone(),
            };
            return restricted.read(LogSplit {
                format,
                pattern,
                range,
                account: None,
            });
        }

        match range {
            SplitRange::Offsets(partition, offsets) => self
                .read_records(format, pattern, partition, offsets)
                .boxed(),
            SplitRange::Times(times, ends) => {
                let first = HistoryRequest::new(pattern, times, HistoryScope::Before(ends));
                self.read_rows(format, first).boxed()
            }
        }
    }

    fn read_rows(
        &self,
        format: LineFormat,
        first: HistoryRequest,
    ) -> impl Stream<Item = Result<Bytes>> + use<> {
        let pool = self.pool.clone();
        let progress = self.progress.clone();
        stream::try_unfold(Some(first), move |request| {
            let pool = pool.clone();
            let progress = progress.clone();
            async move {
                let Some(request) = request else {
                    progress.finish_split();
                    return Ok(None);
                };
                let page = pool
                    .history_into(&request, |out, topic, payload| {
                        format.write(out, Offset(0), topic, payload)
                    })
                    .await;
                let (lines, next) =
                    page.map_err(|error| store_error(failure::broker_error_text(&error)))?;
                Ok(Some((Bytes::from(lines), next)))
            }
        })
    }

    fn read_records(
        &self,
        format: LineFormat,
        pattern: Pattern,
        partition: PartitionId,
        offsets: Range<u64>,
    ) -> impl Stream<Item = Result<Bytes>> + use<> {
        let first = FetchRequest {
            pattern,
            offset: Offset(offsets.start),
            partition: Some(partition),
            max: *FETCH_RECORDS.start(),
            wait_ms: 0,
        };
        let pool = self.pool.clone();
        let progress = self.progress.clone();
        let end = Offset(offsets.end);
        stream::try_unfold(first, move |mut request| {
            let pool = pool.clone();
            let progress = progress.clone();
            async move {
                if request.offset >= end {
                    progress.finish_split();
                    return Ok(None);
                }

                request.max = request.max.min(end.0 - request.offset.0);
                let write = |out: &mut _, offset, topic: &str, payload: &[u8]| {
                    format.write(out, offset, topic, payload)
                };
                let fetched = pool.fetch_into(&request, end, write).await;
                let (lines, offset) =
                    fetched.map_err(|error| store_error(failure::broker_error_text(&error)))?;

                let max = match lines.len() {
                    ..FETCH_BYTES_MAX => (request.max * 2).min(*FETCH_RECORDS.end()),
                    _ => request.max.div_ceil(2),
                };
                let next = FetchRequest {
                    offset,
                    max,
                    ..request
                };
                Ok(Some((Bytes::from(lines), next)))
            }
        })
    }
}

fn store_error(text: String) -> Error {
    Error::Generic {
        store: "log",
        source: text.into(),
    }
}

fn read_only_error() -> Error {
    store_error("SQL can only read topics: to write one, use a job with into".to_owned())
}

impl fmt::Display for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(LOG_URL)
    }
}

#[async_trait]
impl ObjectStore for LogStore {
    async fn get_opts(&self, location: &Path, _: GetOptions) -> Result<GetResult> {
        let split = LogSplit::from_path(location.as_ref()).ok_or_else(read_only_error)?;
        let meta = Self::file(&split).object_meta;
        // Empty chunks are dropped. The engine would treat one as the end of the file, and miss the later records.
        let chunks = self
            .read(split)
            .filter(|chunk| std::future::ready(!chunk.as_ref().is_ok_and(Bytes::is_empty)));
        let payload = GetResultPayload::Stream(chunks.boxed());
        Ok(GetResult {
            payload,
            range: 0..meta.size,
            meta,
            attributes: Default::default(),
            extensions: Default::default(),
        })
    }

    async fn put_opts(&self, _: &Path, _: PutPayload, _: PutOptions) -> Result<PutResult> {
        Err(read_only_error())
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Err(read_only_error())
    }

    fn delete_stream(
        &self,
        _: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        stream::iter([Err(read_only_error())]).boxed()
    }

    fn list(&self, _: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        stream::iter([Err(read_only_error())]).boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(read_only_error())
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(read_only_error())
    }
}
