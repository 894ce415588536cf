//! Reads the log of one container, and passes its new lines to the sender.
//!
//! A response of the engine follows the log until the container stops. The follower then waits until it is started
//! again, and ends when it is removed.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_common::record::RecordAttributesBuf;
use aklight_protocol::monitoring::log::{
    CONTAINER_ID_HEADER, OWN_HEADER, SKIPPED_HEADER, TRUNCATED_HEADER, UNKNOWN_COUNT, is_error_line,
};
use hyper::body::Bytes;
use tokio::sync::{OnceCell, OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, warn};

use super::container_log::ContainerLog;
use super::decoder::{LogDecoder, LogLine, OutputStream, UnreadableLog};
use super::position::{LineId, LineStatus, LogPosition, SKEW_NS};
use super::rate_limit::LineRateLimit;
use super::rotation::{BurstDetector, fill_time_ns};
use super::sender::{LogRecord, LogSender, StoredContainer};
use super::unfinished::{UnfinishedContainer, UnfinishedContainers, UnfinishedGuard};
use crate::docker::client::{DockerClient, LogQuery, LogStream};
use crate::docker::details::short_id;
use crate::docker::engine::EngineError;
use crate::docker::logs::remove_login_tokens;

/// After this time without a line, the follower checks that there is none. Docker sometimes stops following (moby
/// #37646).
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The same after the first lines of a response, and after [`BUSY_LINES_MIN`] further ones. Docker 20.10 can miss a
/// rotation, and continues at the next one without the file between them. So the check must come before a file is full.
const BUSY_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const BUSY_LINES_MIN: usize = 16;

/// The response of a removed container is abandoned after this time without a line, because its successor waits.
const REMOVED_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// A response is replaced after it could not be read for this long. While it follows, Docker 20.10 skips the files
/// that were rotated in the meantime, but a new response has them.
const BLOCKED_MAX: Duration = Duration::from_secs(2);

/// Docker buffers more than this many lines of a response, so it skips no file if fewer are left.
const BUFFERED_LINES_MIN: usize = 1000;

/// How long the follower looks for the line that it has read last, before it marks a gap.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long skipped lines wait for their mark, if no line follows.
const MARK_DELAY: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The number of lines with which a response begins. If they prove too few, the next one has [`TAIL_FACTOR`] times as
/// many, up to [`TAIL_LINES_MAX`], and then all.
///
/// A request for a time would be simpler. But Docker reads the whole file for that, and version 20.10 then omits
/// rotated files that are compressed, and lines after the clock was set back.
const TAIL_LINES: usize = 32;
const TAIL_FACTOR: usize = 16;
const TAIL_LINES_MAX: usize = 1 << 21;

/// What a follower knows of its container. A new value means that there may be new lines.
#[derive(Debug, Clone)]
pub(super) struct FollowedContainer {
    pub client: Arc<DockerClient>,
    pub log: Rc<ContainerLog>,
    /// Increases whenever it may have been started.
    pub starts: u64,
    /// Whether log rules ignore its lines.
    pub is_exempt: bool,
    /// Whether it has got a name that the filter excludes.
    pub is_excluded: bool,
}

/// What all followers share.
pub(super) struct FollowerContext {
    pub sender: LogSender,
    pub unfinished: Rc<UnfinishedContainers>,
    pub clock: SharedClock,
    pub lines_per_second: u32,
}

impl FollowerContext {
    fn add_unfinished(&self, id: &str, container: &FollowedContainer) -> Rc<UnfinishedGuard> {
        self.unfinished.add(UnfinishedContainer {
            id: id.to_owned(),
            name: container.log.name.clone(),
            engine: container.client.address.to_string(),
        })
    }
}

/// Where a response begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogStart {
    /// This many lines before the end.
    Tail(usize),
    /// Like [`Self::RECENT`], after a response has ended. No other request precedes this one, because Docker removes a
    /// container with `--rm` within milliseconds.
    AfterEnd,
    /// After the place at which the engine cannot read its file, as after a power failure.
    AfterCorruption,
}

impl LogStart {
    const RECENT: Self = Self::Tail(TAIL_LINES);

    fn earlier(self) -> Self {
        match self {
            Self::Tail(lines) => Self::Tail(lines * TAIL_FACTOR),
            Self::AfterEnd => Self::RECENT.earlier(),
            Self::AfterCorruption => self,
        }
    }
}

/// A response, and what is known about it.
struct LogResponse {
    stream: LogStream,
    decoder: LogDecoder,
    /// The line that ended the log before the request, until the response has had it. At a corrupt place of its file,
    /// Docker skips to the end, and reports no error.
    awaited: Option<LogLine>,
    /// When it was requested, in Unix nanoseconds.
    requested_ns: u64,
    bursts: BurstDetector,
    /// The number of lines since Docker may have skipped a file, if the response could not be replaced then.
    lines_after_skip: Option<usize>,
    /// When the follower began to wait for the next line.
    idle_since: Instant,
    /// The number of lines since the follower has checked that it has all.
    unchecked_lines: usize,
    /// Whether it has had a line, or has waited for one. Docker also ends a response at once if the removal of the
    /// container has just deleted its file (moby #40729).
    has_found_log: bool,
}

impl LogResponse {
    /// Notes the next line. Returns whether it was printed after the request, although the awaited line has not come.
    fn has_skipped_to(&mut self, line: &LogLine) -> bool {
        self.awaited
            .take_if(|awaited| awaited.stream == line.stream && awaited.time_ns == line.time_ns);
        self.awaited
            .as_ref()
            .is_some_and(|awaited| line.time_ns > awaited.time_ns.max(self.requested_ns))
    }
}

#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Unreadable(#[from] UnreadableLog),
}

enum ResponseEvent {
    Bytes(Bytes),
    End,
    Idle,
    ContainerChanged,
}

/// Consecutive lines that were skipped, and are not marked yet.
#[derive(Debug, Clone, Copy)]
struct SkippedLines {
    count: u64,
    last: LineId,
}

/// The task of one container.
pub(super) struct LogFollower {
    id: String,
    context: Rc<FollowerContext>,
    /// Closed when the container is removed.
    container: watch::Receiver<FollowedContainer>,
    /// Where the lines go, and its lock while the container may have more.
    log: Rc<ContainerLog>,
    lock: Option<OwnedMutexGuard<()>>,
    /// Held while the container may have lines that were not read.
    unfinished: Option<Rc<UnfinishedGuard>>,
    position: LogPosition,
    /// The topic level under which the position is stored.
    stored_name: Option<String>,
    rate_limit: LineRateLimit,
    skipped: Option<SkippedLines>,
    /// The result of [`fill_time_ns`], which is requested at the first burst.
    fill_time_ns: OnceCell<Option<u64>>,
    /// Whether a response has ended since the container was started.
    has_response_ended: bool,
    /// Whether a response has had all lines that the engine would provide, and no later one has shown more.
    has_reached_end: bool,
    has_warned: bool,
}

impl LogFollower {
    /// Follows a container until it is removed. `is_new` says that it has not been started yet.
    pub(super) async fn run(
        id: String,
        is_new: bool,
        mut container: watch::Receiver<FollowedContainer>,
        context: Rc<FollowerContext>,
    ) {
        if is_new && container.changed().await.is_err() {
            return;
        }
        let unfinished = context.add_unfinished(&id, &container.borrow());
        let log = container.borrow().log.clone();

        // The mark of a removed container must precede the lines of its successor.
        let mut lock = None;
        if container.has_changed().is_err() {
            lock = log.lock.clone().try_lock_owned().ok();
        }
        let stored = if is_new {
            StoredContainer::default()
        } else {
            context.sender.find_container(&id).await
        };

        let mut follower = Self {
            id,
            rate_limit: LineRateLimit::new(context.lines_per_second),
            context,
            container,
            log,
            lock,
            unfinished: Some(unfinished),
            position: LogPosition::new(stored.start_ns, &stored.last_lines),
            stored_name: stored.topic_level,
            skipped: None,
            fill_time_ns: OnceCell::new(),
            has_response_ended: false,
            has_reached_end: false,
            has_warned: false,
        };
        loop {
            follower.read_until_stopped().await;
            follower.lock = None;
            follower.unfinished = None;

            if follower.container.changed().await.is_err() {
                return;
            }
            follower.note_unfinished();
        }
    }

    fn note_unfinished(&mut self) {
        let guard = self
            .context
            .add_unfinished(&self.id, &self.container.borrow());
        self.unfinished = Some(guard);
    }

    fn is_removed(&self) -> bool {
        self.container.has_changed().is_err()
    }

    fn is_excluded(&self) -> bool {
        self.container.borrow().is_excluded
    }

    fn is_renamed(&self) -> bool {
        !Rc::ptr_eq(&self.container.borrow().log, &self.log)
    }

    /// Sends requests until the container has stopped and all its lines are read, or the engine refuses.
    async fn read_until_stopped(&mut self) {
        let mut start = LogStart::RECENT;
        self.has_response_ended = false;
        self.has_reached_end = false;
        while !self.is_excluded() {
            let result = self.follow(start).await;
            self.mark_missing_lines().await;

            // Docker fails if it has just deleted the file. The event of the removal then follows.
            let is_server_error = matches!(
                result,
                Err(FollowError::Engine(EngineError::ErrorStatus {
                    status: 500,
                    ..
                }))
            );
            if is_server_error {
                sleep(REMOVED_IDLE_TIMEOUT).await;
            }

            let next = match result {
                Ok(next) => next,
                Err(_) if is_server_error && self.is_removed() => return self.mark_removal().await,
                Err(FollowError::Unreadable(_)) if start != LogStart::AfterCorruption => {
                    Some(LogStart::AfterCorruption)
                }
                Err(FollowError::Engine(EngineError::ErrorStatus {
                    status: 404 | 409, ..
                })) => return self.mark_removal().await,
                // The logging driver `none` gives 501, and a proxy that forbids logs 403.
                Err(
                    error @ (FollowError::Unreadable(_)
                    | FollowError::Engine(EngineError::ErrorStatus { .. })),
                ) => {
                    if !std::mem::replace(&mut self.has_warned, true) {
                        warn!("the lines of {} are not stored: {error}", self.log.name);
                    }
                    None
                }
                Err(_) if self.is_removed() => return self.mark_removal().await,
                Err(error) => {
                    debug!(%error, "cannot read the log of {}", self.log.name);
                    sleep(RETRY_DELAY).await;
                    Some(LogStart::RECENT)
                }
            };
            let Some(next) = next else { return };
            start = next;
        }
    }

    /// Reads one response. Returns where the next begins, or `None` if the container has stopped and has no more lines.
    async fn follow(&mut self, start: LogStart) -> Result<Option<LogStart>, FollowError> {
        // The request comes first, because the engine keeps the log of a removed container only for open responses.
        let FollowedContainer { client, starts, .. } = self.container.borrow_and_update().clone();
        let mut response = self.request(&client, start).await?;
        let requested = Instant::now();
        self.has_reached_end &= start == LogStart::AfterEnd;
        self.lock_log().await;
        if self.must_replace(&mut response, requested) {
            return Ok(Some(start));
        }

        let first_position = self.position.last();
        loop {
            let mut lines = Vec::new();
            let is_complete = match self.next_event(&mut response).await? {
                ResponseEvent::Bytes(bytes) => {
                    response.decoder.push(&bytes, &mut lines).map(|()| false)
                }
                ResponseEvent::End => response.decoder.finish(&mut lines).map(|()| true),
                ResponseEvent::Idle if self.is_removed() => return Ok(None),
                ResponseEvent::Idle
                    if response.awaited.is_some() && !response.decoder.has_unfinished_line() =>
                {
                    return Ok(Some(LogStart::AfterCorruption));
                }
                ResponseEvent::Idle if self.has_unread_line(&client).await => {
                    return Ok(Some(LogStart::RECENT));
                }
                ResponseEvent::Idle => {
                    response.unchecked_lines = 0;
                    response.has_found_log = true;
                    Ok(false)
                }
                ResponseEvent::ContainerChanged if self.is_renamed() || self.is_excluded() => {
                    return Ok(Some(LogStart::RECENT));
                }
                ResponseEvent::ContainerChanged => continue,
            };

            let received = Instant::now();
            if let Some(next) = self.store_lines(lines, &mut response, start, &client).await {
                return Ok(Some(next));
            }

            if is_complete? {
                let has_new_lines = self.position.last() != first_position;
                let next = self.end_response(&response, &client, has_new_lines).await;
                if self.container.borrow().starts != starts {
                    self.has_response_ended = false;
                    self.has_reached_end = false;
                    return Ok(next.or(Some(LogStart::RECENT)));
                }
                return Ok(next);
            }
            if self.must_replace(&mut response, received) {
                return Ok(Some(LogStart::RECENT));
            }
            response.idle_since = Instant::now();
        }
    }

    /// Notes the end of a response. Returns where the next begins, if the stopped container may have more lines.
    async fn end_response(
        &mut self,
        response: &LogResponse,
        client: &DockerClient,
        has_new_lines: bool,
    ) -> Option<LogStart> {
        let is_repeated = std::mem::replace(&mut self.has_response_ended, true);
        self.has_reached_end = response.has_found_log || is_repeated;

        if response.lines_after_skip > Some(BUFFERED_LINES_MIN)
            && let Some(last) = self.position.last()
        {
            let text = "Earlier lines may be missing, because the container was removed before they could be stored";
            self.mark_skipped_lines().await;
            self.store_mark(last, None, text).await;
        }
        if response.awaited.is_some() {
            return Some(LogStart::AfterCorruption);
        }

        // A needless request can make Docker fail to remove the container (moby #40729).
        let has_all_lines = if client.may_omit_last_lines() {
            is_repeated && !has_new_lines
        } else {
            self.has_reached_end
        };
        (!has_all_lines).then_some(LogStart::AfterEnd)
    }

    /// Requests a response that follows the log, and prepares the position for it.
    async fn request(
        &mut self,
        client: &DockerClient,
        start: LogStart,
    ) -> Result<LogResponse, FollowError> {
        let time_ns = self.position.time_ns();
        // If the clock was set back, the times of new lines say nothing about their place in the log.
        let is_clock_behind = self.context.clock.wall_us() * 1000 + SKEW_NS < time_ns;

        let mut end = None;
        let tail = match start {
            LogStart::AfterCorruption => Some(self.count_readable_lines(client).await?),
            _ if time_ns == 0 || is_clock_behind => None,
            LogStart::AfterEnd => Some(TAIL_LINES),
            LogStart::Tail(lines) => {
                end = self.first_line_of_tail(client, 1, None).await?;
                (end.is_some() && lines <= TAIL_LINES_MAX).then_some(lines)
            }
        };
        self.position
            .begin_response(tail.is_none() || start == LogStart::AfterCorruption);

        let query = LogQuery {
            tail,
            since_ns: None,
            follows: true,
        };
        let requested_ns = self.context.clock.wall_us() * 1000;
        Ok(LogResponse {
            stream: client.logs(&self.id, query).await?,
            decoder: LogDecoder::new(client.is_podman),
            awaited: end.filter(|end| !client.is_podman && end.time_ns > time_ns),
            requested_ns,
            bursts: BurstDetector::default(),
            lines_after_skip: None,
            idle_since: Instant::now(),
            unchecked_lines: BUSY_LINES_MIN,
            has_found_log: false,
        })
    }

    /// Stores the new lines. If the response must be replaced, returns where the next one begins.
    async fn store_lines(
        &mut self,
        lines: Vec<LogLine>,
        response: &mut LogResponse,
        start: LogStart,
        client: &DockerClient,
    ) -> Option<LogStart> {
        let now_ns = self.context.clock.wall_us() * 1000;
        response.unchecked_lines += lines.len();
        response.has_found_log |= !lines.is_empty();
        if let Some(count) = &mut response.lines_after_skip {
            *count += lines.len();
        }

        for line in lines {
            let pause_ns = response.bursts.push(line.time_ns, now_ns);
            let has_skipped = response.has_skipped_to(&line);
            let status = self.position.classify(&line, client.is_podman, now_ns);
            self.has_reached_end &= status == LineStatus::Known;
            match status {
                LineStatus::Known => {}
                LineStatus::BeginsTooLate => return Some(start.earlier()),
                LineStatus::New(_) if has_skipped => return Some(LogStart::AfterCorruption),
                LineStatus::New(id) => {
                    if let Some(pause_ns) = pause_ns
                        && line.time_ns >= response.requested_ns
                        && self.can_fill_file(pause_ns, client).await
                    {
                        if !self.is_removed() {
                            return Some(LogStart::RECENT);
                        }
                        response.lines_after_skip.get_or_insert(0);
                    }
                    self.store_line(id, line).await;
                }
                LineStatus::AfterGap { last, id } => {
                    if let Some(lines) =
                        self.count_lines_before(client, start.earlier(), last).await
                    {
                        self.position.expect_last_within(lines);
                        continue;
                    }
                    if has_skipped {
                        return Some(LogStart::AfterCorruption);
                    }
                    let text =
                        "Lines may be missing here, because the engine could not provide them";
                    self.store_mark(last, None, text).await;
                    self.store_line(id, line).await;
                }
            }
        }
        None
    }

    /// Whether Docker can have filled a whole file of the log in this time.
    async fn can_fill_file(&self, pause_ns: u64, client: &DockerClient) -> bool {
        if client.is_podman {
            return false;
        }
        let inspect = || async { fill_time_ns(client.inspect(&self.id).await.ok()??) };
        let fill_time_ns = *self.fill_time_ns.get_or_init(inspect).await;
        fill_time_ns.is_some_and(|fill_time_ns| pause_ns >= fill_time_ns)
    }

    /// Returns the number of lines from `start` to a line that was read, if that follows a line with a later time. The
    /// clock was then set back.
    async fn count_lines_before(
        &self,
        client: &DockerClient,
        start: LogStart,
        id: LineId,
    ) -> Option<usize> {
        let LogStart::Tail(lines) = start else {
            return None;
        };
        let query = LogQuery {
            tail: (lines <= TAIL_LINES_MAX).then_some(lines),
            ..LogQuery::default()
        };

        let mut count = 0;
        let mut has_later_line = false;
        let search = self.find_line(client, query, |line| {
            count += 1;
            has_later_line |= line.time_ns > id.time_ns;
            line.stream == id.stream && line.time_ns == id.time_ns
        });
        timeout(SCAN_TIMEOUT, search).await.ok()?.ok()??;
        has_later_line.then_some(count)
    }

    /// Whether the log ends with a line that was not read. If the engine does not tell, the response is kept.
    async fn has_unread_line(&self, client: &DockerClient) -> bool {
        // With the time, Docker need not decompress its rotated files.
        let since_ns = self.position.time_ns().saturating_sub(SKEW_NS);
        let end = self.first_line_of_tail(client, 1, Some(since_ns)).await;
        matches!(end, Ok(Some(end)) if self.position.is_before(&end))
    }

    /// Returns the length of the longest tail that the engine can read, and that has only new lines.
    async fn count_readable_lines(&self, client: &DockerClient) -> Result<usize, EngineError> {
        let mut readable = 0;
        let mut unreadable = TAIL_LINES_MAX;
        while readable + 1 < unreadable {
            // Short tails are cheap, so the length doubles before the range is halved.
            let lines = (2 * readable + 1).min(readable.midpoint(unreadable));
            match self.first_line_of_tail(client, lines, None).await? {
                Some(line) if line.time_ns > self.position.time_ns() => readable = lines,
                _ => unreadable = lines,
            }
        }
        Ok(readable)
    }

    /// Returns the line that is `lines` before the end of the log, or `None` if the engine provides none.
    async fn first_line_of_tail(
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
        let timed_out = |_| EngineError::Timeout(format!("the log of {}", self.log.name));
        let search = self.find_line(client, query, |_| true);
        timeout(IDLE_TIMEOUT, search).await.map_err(timed_out)?
    }

    /// Returns the first line of a separate response that meets a condition, as far as the engine can read its file.
    async fn find_line(
        &self,
        client: &DockerClient,
        query: LogQuery,
        mut is_wanted: impl FnMut(&LogLine) -> bool,
    ) -> Result<Option<LogLine>, EngineError> {
        let mut stream = client.logs(&self.id, query).await?;
        let mut decoder = LogDecoder::new(client.is_podman);
        loop {
            let mut lines = Vec::new();
            let has_more = match stream.next().await? {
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
        }
    }

    /// Whether the response was not read for too long. That of a removed container is the only source of its lines.
    fn must_replace(&self, response: &mut LogResponse, blocked_since: Instant) -> bool {
        if blocked_since.elapsed() <= BLOCKED_MAX {
            return false;
        }
        response.lines_after_skip.get_or_insert(0);
        !self.is_removed()
    }

    /// Waits until the former container of the current name has no more lines.
    async fn lock_log(&mut self) {
        if self.is_renamed() {
            self.log = self.container.borrow().log.clone();
            self.lock = None;
            self.note_unfinished();
        }
        if self.lock.is_none() {
            self.lock = Some(self.log.lock.clone().lock_owned().await);
        }

        // Another container may take the former name. The next collector then finds the position in this record.
        let former = self.stored_name.replace(self.log.topic_level.clone());
        if let Some(former) = former
            && former != self.log.topic_level
            && let Some(last) = self.position.last()
        {
            let text = format!("The container was renamed from {former}");
            let mut record = self.new_record(last, text.into_bytes());
            record.headers.push(OWN_HEADER, b"1");
            self.context.sender.send(record).await;
        }
    }

    async fn next_event(
        &mut self,
        response: &mut LogResponse,
    ) -> Result<ResponseEvent, EngineError> {
        loop {
            if self.is_excluded() {
                return Ok(ResponseEvent::ContainerChanged);
            }
            let is_removed = self.is_removed();
            let has_unmarked_lines = self.skipped.is_some();
            let wait = if has_unmarked_lines {
                MARK_DELAY
            } else if is_removed {
                REMOVED_IDLE_TIMEOUT
            } else if response.awaited.is_none() && response.unchecked_lines >= BUSY_LINES_MIN {
                BUSY_IDLE_TIMEOUT
            } else {
                IDLE_TIMEOUT
            };

            tokio::select! {
                biased;
                _ = self.container.changed(), if !is_removed => return Ok(ResponseEvent::ContainerChanged),
                bytes = response.stream.next() => return Ok(bytes?.map_or(ResponseEvent::End, ResponseEvent::Bytes)),
                () = sleep_until(response.idle_since + wait) => {}
            }
            if !has_unmarked_lines {
                return Ok(ResponseEvent::Idle);
            }
            self.mark_missing_lines().await;
        }
    }

    async fn store_line(&mut self, id: LineId, mut line: LogLine) {
        self.position.advance(id);
        self.log.lines.update(|count| count + 1);
        if !self.rate_limit.admits(line.time_ns, line.text.len()) {
            self.log.skipped.update(|count| count + 1);
            let count = self.skipped.map_or(0, |skipped| skipped.count) + 1;
            self.skipped = Some(SkippedLines { count, last: id });
            return;
        }
        self.mark_skipped_lines().await;

        if is_error_line(&line.text) {
            self.log.errors.update(|count| count + 1);
        }
        remove_login_tokens(&mut line.text);
        let mut record = self.new_record(id, line.text);
        record.is_line = true;
        if line.truncated_bytes > 0 {
            let bytes = line.truncated_bytes.to_string();
            record.headers.push(TRUNCATED_HEADER, bytes.as_bytes());
        }
        if self.container.borrow().is_exempt {
            record.headers.push(OWN_HEADER, b"1");
        }
        self.context.sender.send(record).await;
        self.mark_missing_lines().await;
    }

    /// Marks the lines that were skipped or refused, at the current position.
    async fn mark_missing_lines(&mut self) {
        self.mark_skipped_lines().await;

        if self.log.refused.get() > 0
            && let Some(last) = self.position.last()
        {
            let count = self.log.refused.take();
            let text = format!(
                "Missing earlier lines: {count}. The server has refused them; see the log of the agent"
            );
            self.store_mark(last, Some(count), &text).await;
        }
    }

    /// Marks the end of the lines of a removed container, unless they were all read.
    async fn mark_removal(&mut self) {
        if self.has_reached_end {
            return;
        }
        self.lock_log().await;

        let id = self.position.last().unwrap_or(LineId {
            stream: OutputStream::Stdout,
            time_ns: self.context.clock.wall_us() * 1000,
            index: 0,
        });
        let text = "Lines may be missing here, because the container was removed before they could be read";
        self.store_mark(id, None, text).await;
    }

    async fn mark_skipped_lines(&mut self) {
        let Some(SkippedLines { count, last }) = self.skipped.take() else {
            return;
        };
        let text = format!(
            "Skipped lines: {count}. The container has printed more than the agent's --log-rate-limit of {} lines a second",
            self.context.lines_per_second
        );
        self.store_mark(last, Some(count), &text).await;
    }

    /// Stores a record that stands for `count` missing lines. It has the id of the last line that was read before it.
    async fn store_mark(&self, id: LineId, count: Option<u64>, text: &str) {
        let mut record = self.new_record(id, text.into());
        let header = count.map_or(UNKNOWN_COUNT.to_owned(), |count| count.to_string());
        record.headers.push(SKIPPED_HEADER, header.as_bytes());
        record.marked_lines = count.unwrap_or(0);
        self.context.sender.send(record).await;
    }

    fn new_record(&self, id: LineId, text: Vec<u8>) -> LogRecord {
        let mut headers = RecordAttributesBuf::default();
        headers.push(CONTAINER_ID_HEADER, short_id(&self.id).as_bytes());
        id.add_headers(&mut headers);
        LogRecord {
            log: self.log.clone(),
            container: self.unfinished.clone(),
            id,
            headers,
            text,
            is_line: false,
            marked_lines: 0,
        }
    }
}
