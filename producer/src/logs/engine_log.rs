//! The requests for the log of one container.
//!
//! If a container does not run, Docker opens its log file for each request, and creates the file if it is missing. A
//! removal at that moment fails, and leaves the container behind (moby #40729). A container with `--rm` is removed as
//! soon as it stops, so its log is requested only while it starts or runs.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, HostConfigLogConfig};
use bytesize::ByteSize;
use hyper::StatusCode;
use tokio::time::timeout;
use tracing::debug;

use super::decoder::{LogDecoder, LogLine};
use super::position::SKEW_NS;
use super::rotation::{EXCERPT_LINES_MAX, LogExcerpt};
use crate::docker::client::{DockerClient, LogQuery, LogStream};
use crate::docker::engine::EngineError;

/// The number of lines with which a response begins. If they prove too few, the next one has [`TAIL_FACTOR`] times as
/// many, up to [`TAIL_LINES_MAX`], and then all.
///
/// A request for a time would be simpler. But Docker reads the whole file for that, and version 20.10 then omits
/// rotated files that are compressed, and lines after the clock was set back.
pub(super) const TAIL_LINES: usize = 32;
pub(super) const TAIL_FACTOR: usize = 16;
pub(super) const TAIL_LINES_MAX: usize = 1 << 21;

/// How long the engine may take for a response that does not follow the log.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Such a response is requested once more if it has not begun after this time. If Docker 26 opens the file during a
/// rotation, it can search for the tail until the request is cancelled.
const FIRST_LINE_TIMEOUT: Duration = Duration::from_secs(3);

/// The size of a file of the driver `local`, and of the cache that Docker keeps for remote drivers, by default.
/// Source: <https://docs.docker.com/engine/logging/drivers/local/#options>.
const LOCAL_FILE_BYTES: u64 = 20_000_000;

/// What the description of a container says about its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LogSettings {
    is_removed_on_exit: bool,
    /// The size at which its file is rotated, if there is one.
    file_bytes: Option<u64>,
}

impl LogSettings {
    fn new(details: &ContainerInspectResponse) -> Self {
        let config = details.host_config.as_ref();
        let log_config = config.and_then(|config| config.log_config.as_ref());
        Self {
            is_removed_on_exit: config.is_some_and(|config| config.auto_remove == Some(true)),
            file_bytes: log_config.and_then(file_bytes),
        }
    }
}

fn file_bytes(config: &HostConfigLogConfig) -> Option<u64> {
    let size = |option: &str| {
        let text = config.config.as_ref()?.get(option)?;
        text.parse::<ByteSize>().ok().map(|size| size.as_u64())
    };
    match config.typ.as_deref()? {
        "json-file" => size("max-size"),
        "journald" => None,
        "local" => Some(size("max-size").unwrap_or(LOCAL_FILE_BYTES)),
        _ => Some(size("cache-max-size").unwrap_or(LOCAL_FILE_BYTES)),
    }
}

/// Whether a request has failed because its container is removed, or about to be.
pub(super) fn is_removal(error: &EngineError) -> bool {
    matches!(
        error,
        EngineError::ErrorStatus {
            status: 404 | 409,
            ..
        }
    )
}

/// The log that an engine has of a container.
#[derive(Debug)]
pub(super) struct EngineLog {
    /// The id of the container.
    pub id: String,
    /// `None` until an inspection has succeeded.
    settings: Cell<Option<LogSettings>>,
}

impl EngineLog {
    pub(super) fn new(id: String) -> Self {
        Self {
            id,
            settings: Cell::new(None),
        }
    }

    /// Returns the size at which Docker rotates the file, if it does. An unknown size counts as 0.
    pub(super) fn file_bytes(&self) -> Option<u64> {
        self.settings
            .get()
            .map_or(Some(0), |settings| settings.file_bytes)
    }

    /// Requests the log of a container that Docker is starting. Docker serves both requests when the container has
    /// started, and before it handles the exit.
    pub(super) async fn open_during_start(
        &self,
        client: &DockerClient,
        query: LogQuery,
    ) -> Result<LogStream, EngineError> {
        let (stream, _) = tokio::join!(client.logs(&self.id, query), self.inspect(client));
        stream
    }

    /// Requests the log, unless Docker is about to remove the container. [`is_removal`] is then true of the error.
    pub(super) async fn open(
        &self,
        client: &DockerClient,
        query: LogQuery,
    ) -> Result<LogStream, EngineError> {
        if self.is_being_removed(client).await {
            return Err(EngineError::ErrorStatus {
                path: self.path(),
                status: StatusCode::CONFLICT.as_u16(),
                message: "the container is being removed".to_owned(),
            });
        }
        client.logs(&self.id, query).await
    }

    /// Whether the container has `--rm`, and has stopped or is gone. An inspection waits while Docker handles an exit.
    pub(super) async fn is_being_removed(&self, client: &DockerClient) -> bool {
        let may_be_removed = || {
            let settings = self.settings.get();
            settings.is_none_or(|settings| settings.is_removed_on_exit)
        };
        if client.is_podman || !may_be_removed() {
            return false;
        }

        match self.inspect(client).await {
            Ok(Some(details)) => {
                let is_running = details.state.and_then(|state| state.running);
                is_running == Some(false) && may_be_removed()
            }
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Whether the engine says that the container does not run.
    pub(super) async fn is_stopped(&self, client: &DockerClient) -> bool {
        let details = self.inspect(client).await.ok().flatten();
        details.and_then(|details| details.state?.running) == Some(false)
    }

    async fn inspect(
        &self,
        client: &DockerClient,
    ) -> Result<Option<ContainerInspectResponse>, EngineError> {
        let result = client.inspect(&self.id).await;
        match &result {
            Ok(Some(details)) => {
                let mut settings = LogSettings::new(details);
                // Docker 20.10 clears the flag while it restarts a container.
                let earlier = self.settings.get();
                settings.is_removed_on_exit |=
                    earlier.is_some_and(|earlier| earlier.is_removed_on_exit);
                self.settings.set(Some(settings));
            }
            Ok(None) => {}
            Err(error) => debug!(%error, "the settings of a log are unknown"),
        }
        result
    }

    /// Returns the line that is `lines` before the end of the log, or `None` if the engine provides none.
    pub(super) async fn first_line_of_tail(
        &self,
        client: &DockerClient,
        lines: usize,
        since_ns: Option<u64>,
    ) -> Result<Option<LogLine>, EngineError> {
        let query = LogQuery {
            tail: Some(lines),
            since_ns,
            follows: false,
        };
        self.find_line(client, query, |_| true).await
    }

    /// Returns the length of the longest tail that the engine can read, and that has only lines after `time_ns`.
    pub(super) async fn count_readable_lines(
        &self,
        client: &DockerClient,
        time_ns: u64,
    ) -> Result<usize, EngineError> {
        let mut readable = 0;
        let mut unreadable = TAIL_LINES_MAX;
        while readable + 1 < unreadable {
            // Short tails are cheap, so the length doubles before the range is halved.
            let lines = (2 * readable + 1).min(readable.midpoint(unreadable));
            match self.first_line_of_tail(client, lines, None).await? {
                Some(line) if line.time_ns > time_ns => readable = lines,
                _ => unreadable = lines,
            }
        }
        Ok(readable)
    }

    /// Returns lines from the start of `range` on, which at least `later_lines` follow. They reach its end, unless they
    /// are too many. If the engine no longer has the first line, the excerpt begins with the oldest that it has.
    pub(super) async fn read_excerpt(
        &self,
        client: &DockerClient,
        range: Range<u64>,
        later_lines: usize,
    ) -> Result<LogExcerpt, EngineError> {
        let start_ns = range.start;
        let mut lines = 2 * later_lines + TAIL_LINES;
        loop {
            // With the time, Docker need not decompress its rotated files. But version 20.10 may then omit them.
            for since_ns in [Some(start_ns.saturating_sub(SKEW_NS)), None] {
                let is_last_attempt = lines > TAIL_LINES_MAX && since_ns.is_none();
                let query = LogQuery {
                    tail: Some(lines),
                    since_ns,
                    follows: false,
                };

                let mut has_start = is_last_attempt;
                let mut times_ns = Vec::new();
                let is_finished = |line: &LogLine| {
                    has_start |= line.time_ns <= start_ns;
                    let is_oldest = is_last_attempt && line.time_ns > start_ns;
                    if line.time_ns == start_ns || is_oldest || !times_ns.is_empty() {
                        times_ns.push(line.time_ns);
                    }
                    !has_start || times_ns.len() == EXCERPT_LINES_MAX
                };
                self.find_line(client, query, is_finished).await?;

                // Docker 26 fails in the middle of some tails.
                let has_end = times_ns.len() == EXCERPT_LINES_MAX
                    || times_ns.iter().any(|time_ns| *time_ns >= range.end);
                if has_end || is_last_attempt {
                    return Ok(LogExcerpt::new(start_ns, times_ns));
                }
            }
            lines *= TAIL_FACTOR;
        }
    }

    /// Returns the first line of a separate response that meets a condition, as far as the engine can read its file.
    pub(super) async fn find_line(
        &self,
        client: &DockerClient,
        query: LogQuery,
        is_wanted: impl FnMut(&LogLine) -> bool,
    ) -> Result<Option<LogLine>, EngineError> {
        let search = self.read_until(client, query, is_wanted);
        let timed_out = |_| EngineError::Timeout(self.path());
        timeout(SEARCH_TIMEOUT, search).await.map_err(timed_out)?
    }

    fn path(&self) -> String {
        format!("/containers/{}/logs", self.id)
    }

    async fn read_until(
        &self,
        client: &DockerClient,
        query: LogQuery,
        mut is_wanted: impl FnMut(&LogLine) -> bool,
    ) -> Result<Option<LogLine>, EngineError> {
        let mut stream = self.open(client, query).await?;
        let mut next = if let Ok(first) = timeout(FIRST_LINE_TIMEOUT, stream.next()).await {
            first?
        } else {
            stream = self.open(client, query).await?;
            stream.next().await?
        };

        let mut decoder = LogDecoder::new(client.is_podman);
        loop {
            let mut lines = Vec::new();
            let has_more = match next {
                Some(bytes) => decoder.push(&bytes, &mut lines).is_ok(),
                None => {
                    // An error leaves the lines as they are.
                    let _ = decoder.finish(&mut lines);
                    false
                }
            };

            let found = lines.into_iter().find(&mut is_wanted);
            if found.is_some() || !has_more {
                return Ok(found);
            }
            next = stream.next().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_size_of_a_file_depends_on_the_driver() {
        let size = |driver, options| {
            let config = json!({"Type": driver, "Config": options});
            file_bytes(&serde_json::from_value(config).expect("valid"))
        };
        assert_eq!(
            size("json-file", json!({"max-size": "500k"})),
            Some(500_000)
        );
        assert_eq!(size("json-file", json!({})), None);
        assert_eq!(size("journald", json!({})), None);
        assert_eq!(size("local", json!({})), Some(LOCAL_FILE_BYTES));
        assert_eq!(
            size("gelf", json!({"cache-max-size": "1m"})),
            Some(1_000_000)
        );
    }
}
