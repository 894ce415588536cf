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
use jiff::Timestamp;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, warn};

use super::container_log::ContainerLog;
use super::decoder::{LogDecoder, LogLine, OutputStream, UnreadableLog};
use super::engine_log::{EngineLog, TAIL_FACTOR, TAIL_LINES, TAIL_LINES_MAX, is_removal};
use super::position::{LineId, LineStatus, LogPosition, SKEW_NS};
use super::rate_limit::LineRateLimit;
use super::rotation::{LogExcerpt, LogPause, PauseDetector, PauseStatus, UncheckedPauses};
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
/// rotation, and sends nothing until the next one.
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

/// Where the responses begin that follow an error, before the file counts as corrupt. Docker 20.10 also fails if it opens
/// the file during a rotation, and Docker 26 on some tails of rotated files.
const RETRY_STARTS: [LogStart; 2] = [LogStart::RECENT, LogStart::ALL];

/// The shortest time between two comparisons of pauses with the engine's files.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// How long a container that has stopped is left alone, because it may be about to be removed.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);

/// How long Docker may take from the exit of a container to its next start, or to its removal.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// What a follower knows of its container. A new value means that there may be new lines.
#[derive(Debug, Clone)]
pub(super) struct FollowedContainer {
    pub client: Arc<DockerClient>,
    pub log: Rc<ContainerLog>,
    /// Increases whenever it may have been started.
    pub starts: u64,
    /// Whether Docker is starting it for the first time.
    pub is_starting: bool,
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
    /// At the first line of a container that Docker is starting.
    DuringStart,
    /// Like [`Self::RECENT`], after a response has ended. No other request precedes this one, because Compose removes a
    /// container within milliseconds after it has stopped it.
    AfterEnd,
    /// After the place at which the engine cannot read its file, as after a power failure.
    AfterCorruption,
}

impl LogStart {
    const RECENT: Self = Self::Tail(TAIL_LINES);
    const ALL: Self = Self::Tail(TAIL_LINES_MAX + 1);

    /// Podman reads a tail, and then continues at what has become the end of the file. The lines in between would be
    /// lost, and their times would not show that.
    fn for_engine(self, client: &DockerClient) -> Self {
        match self {
            Self::Tail(_) | Self::AfterEnd if client.is_podman => Self::ALL,
            _ => self,
        }
    }

    fn earlier(self) -> Self {
        match self {
            Self::Tail(lines) => Self::Tail(lines * TAIL_FACTOR),
            Self::DuringStart | Self::AfterEnd => Self::RECENT.earlier(),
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
    /// Whether it has come to lines that were printed after that. Docker reads the earlier ones from all its files.
    is_following: bool,
    /// The lines with which the last check has compared pauses. It may have those of the next ones.
    excerpt: LogExcerpt,
    /// Whether a mark says that lines may be missing in the current burst.
    is_burst_marked: bool,
    /// The number of lines since Docker may have skipped a file, if the response could not be replaced then.
    lines_after_skip: Option<usize>,
    /// When the follower began to wait for the next line.
    idle_since: Instant,
    /// The number of lines since the follower has checked that it has all.
    unchecked_lines: usize,
    /// Whether that check has found a further line, and nothing has arrived since.
    is_behind: bool,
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
    engine_log: EngineLog,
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
    pause_detector: PauseDetector,
    unchecked: UncheckedPauses,
    /// When the next comparison of pauses may begin.
    next_check: Instant,
    /// The time of the last line that was requested again. That happens only once, even if the engine's clock is ahead.
    repeated_line_ns: Option<u64>,
    /// Whether a response has ended since the container was started.
    has_response_ended: bool,
    /// Whether a response has had all lines that the engine would provide, and no later one has shown more.
    has_reached_end: bool,
    /// Whether the last record is the mark of its removal.
    is_removal_marked: bool,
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
        let has_begun = |known: &FollowedContainer| known.is_starting || known.starts > 0;
        if container.wait_for(has_begun).await.is_err() {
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
            engine_log: EngineLog::new(id),
            rate_limit: LineRateLimit::new(context.lines_per_second),
            context,
            container,
            log,
            lock,
            unfinished: Some(unfinished),
            position: LogPosition::new(stored.start_ns, &stored.last_lines),
            stored_name: stored.topic_level,
            skipped: None,
            pause_detector: PauseDetector::new(is_new),
            unchecked: UncheckedPauses::default(),
            next_check: Instant::now(),
            repeated_line_ns: None,
            has_response_ended: false,
            has_reached_end: false,
            is_removal_marked: false,
            has_warned: false,
        };
        loop {
            follower.read_until_stopped().await;
            follower.check_after_stop().await;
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
            .add_unfinished(&self.engine_log.id, &self.container.borrow());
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
        let mut start = if self.container.borrow().is_starting {
            LogStart::DuringStart
        } else {
            LogStart::RECENT
        };
        self.has_response_ended = false;
        self.has_reached_end = false;
        let mut read_errors = 0;
        while !self.is_excluded() {
            let first_position = self.position.last();
            let starts = self.container.borrow().starts;
            let result = self.follow(start).await;
            self.mark_missing_lines().await;

            if self.position.last() != first_position {
                read_errors = 0;
            }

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
                Err(FollowError::Unreadable(_)) if read_errors < RETRY_STARTS.len() => {
                    read_errors += 1;
                    Some(RETRY_STARTS[read_errors - 1])
                }
                Err(FollowError::Unreadable(_)) if start != LogStart::AfterCorruption => {
                    Some(LogStart::AfterCorruption)
                }
                Err(FollowError::Engine(error)) if is_removal(&error) => {
                    if self.is_restarted(starts).await {
                        return;
                    }
                    return self.mark_removal().await;
                }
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

    /// Whether a container that seems about to be removed is started again instead, as `docker restart` does with `--rm`.
    async fn is_restarted(&self, starts: u64) -> bool {
        // The change must remain unseen in the follower's own receiver.
        let mut container = self.container.clone();
        let restart = container.wait_for(|known| known.starts > starts.max(1));
        matches!(timeout(RESTART_TIMEOUT, restart).await, Ok(Ok(_)))
    }

    /// Checks the remaining pauses of a container that has stopped, unless it is removed soon.
    async fn check_after_stop(&mut self) {
        if self.unchecked.pauses.is_empty() {
            return;
        }
        // The change must remain unseen in the follower's own receiver.
        let _ = timeout(REMOVAL_DELAY, self.container.clone().changed()).await;

        let client = self.container.borrow().client.clone();
        self.check_earlier_pauses(&client).await;
    }

    /// Reads one response. Returns where the next begins, or `None` if the container has stopped and has no more lines.
    async fn follow(&mut self, start: LogStart) -> Result<Option<LogStart>, FollowError> {
        // The request comes first, because the engine keeps the log of a removed container only for open responses.
        let FollowedContainer {
            client, mut starts, ..
        } = self.container.borrow_and_update().clone();
        let start = start.for_engine(&client);
        let mut response = self.request(&client, start).await?;
        let requested = Instant::now();
        self.has_reached_end &= start == LogStart::AfterEnd;
        self.lock_log().await;
        if self.must_replace(&mut response, requested, &client).await {
            let is_started = start == LogStart::DuringStart;
            return Ok(Some(if is_started { LogStart::RECENT } else { start }));
        }

        let first_position = self.position.last();
        loop {
            let mut lines = Vec::new();
            let is_complete = match self.next_event(&mut response).await? {
                ResponseEvent::Bytes(bytes) => {
                    response.is_behind = false;
                    response.decoder.push(&bytes, &mut lines).map(|()| false)
                }
                ResponseEvent::End => response.decoder.finish(&mut lines).map(|()| true),
                ResponseEvent::Idle if self.is_removed() => {
                    self.mark_removal().await;
                    return Ok(None);
                }
                ResponseEvent::Idle
                    if response.awaited.is_some() && !response.decoder.has_unfinished_line() =>
                {
                    return Ok(Some(LogStart::AfterCorruption));
                }
                ResponseEvent::Idle if response.is_behind => return Ok(Some(LogStart::RECENT)),
                // The line may be on its way. A new response would come too late if it is the last of a `--rm` job.
                ResponseEvent::Idle if self.has_unread_line(&client).await => {
                    response.is_behind = true;
                    Ok(false)
                }
                ResponseEvent::Idle => {
                    self.check_earlier_pauses(&client).await;
                    response.excerpt = LogExcerpt::default();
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
                if start == LogStart::DuringStart && response.has_found_log {
                    // The event of this start may still be on its way, and must not count as a further one.
                    let _ = self.container.wait_for(|known| known.starts > 0).await;
                    starts = 1;
                }
                let has_new_lines = self.position.last() != first_position;
                let next = self.end_response(&response, &client, has_new_lines).await;
                if self.container.borrow().starts != starts {
                    self.has_response_ended = false;
                    self.has_reached_end = false;
                    return Ok(next.or(Some(LogStart::RECENT)));
                }
                return Ok(next);
            }
            if self.must_replace(&mut response, received, &client).await {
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
        self.has_reached_end = if client.may_omit_last_lines() {
            is_repeated && (response.has_found_log || self.position.last().is_none())
        } else {
            is_repeated || response.has_found_log
        };

        if response.lines_after_skip > Some(BUFFERED_LINES_MIN) {
            let text = "Earlier lines may be missing, because the container was removed before they could be stored";
            self.mark_gap(text).await;
        }
        if response.awaited.is_some() {
            return Some(LogStart::AfterCorruption);
        }

        // A start that fails leaves a container that has never run.
        if self.container.borrow().starts == 0 {
            return None;
        }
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
            LogStart::DuringStart => None,
            LogStart::AfterCorruption => Some(
                self.engine_log
                    .count_readable_lines(client, time_ns)
                    .await?,
            ),
            _ if time_ns == 0 || is_clock_behind => None,
            LogStart::AfterEnd => Some(TAIL_LINES),
            LogStart::Tail(lines) => {
                end = self.engine_log.first_line_of_tail(client, 1, None).await?;
                (end.is_some() && lines <= TAIL_LINES_MAX).then_some(lines)
            }
        };
        self.position
            .begin_response(tail.is_none() || start == LogStart::AfterCorruption);

        // Podman may end a response that follows a stopped container before it has read the whole file.
        let is_final =
            client.is_podman && self.has_response_ended && self.engine_log.is_stopped(client).await;
        let query = LogQuery {
            tail,
            since_ns: None,
            follows: !is_final,
        };
        let requested_ns = self.context.clock.wall_us() * 1000;
        let stream = if start == LogStart::DuringStart {
            self.engine_log.open_during_start(client, query).await?
        } else {
            self.engine_log.open(client, query).await?
        };
        Ok(LogResponse {
            stream,
            decoder: LogDecoder::new(client.is_podman),
            awaited: end.filter(|end| !client.is_podman && end.time_ns > time_ns),
            requested_ns,
            is_following: false,
            excerpt: LogExcerpt::default(),
            is_burst_marked: false,
            lines_after_skip: None,
            idle_since: Instant::now(),
            unchecked_lines: BUSY_LINES_MIN,
            is_behind: false,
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
            response.is_following |= line.time_ns >= response.requested_ns;
            let has_skipped = response.has_skipped_to(&line);
            let status = self.position.classify(&line, client.is_podman, now_ns);
            self.has_reached_end &= status == LineStatus::Known;
            match status {
                LineStatus::Known => {
                    let last = self.position.last();
                    if last.is_none_or(|last| last.time_ns == line.time_ns) {
                        self.pause_detector.push(&line, now_ns);
                    }
                }
                LineStatus::BeginsTooLate => return Some(start.earlier()),
                LineStatus::New(_) if has_skipped => return Some(LogStart::AfterCorruption),
                LineStatus::New(id) => {
                    if self.must_read_again(&line, response, client).await
                        || self.lacks_lines_before(&line, response, client).await
                    {
                        return Some(LogStart::RECENT);
                    }
                    self.store_line(id, line, now_ns, client).await;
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
                    self.mark_gap(text).await;
                    self.store_line(id, line, now_ns, client).await;
                }
            }
        }
        None
    }

    /// Whether Docker may have damaged a long line, which a new response will have intact. If none can, it is marked.
    async fn must_read_again(
        &mut self,
        line: &LogLine,
        response: &LogResponse,
        client: &DockerClient,
    ) -> bool {
        let file_bytes = self.engine_log.file_bytes();
        let is_suspect = !client.is_podman
            && response.is_following
            && file_bytes.is_some_and(|bytes| {
                line.may_be_damaged(bytes) && self.pause_detector.may_rotate_within(line, bytes)
            });
        if !is_suspect || self.repeated_line_ns == Some(line.time_ns) {
            return false;
        }
        self.repeated_line_ns = Some(line.time_ns);

        let can_read_again = !self.is_being_removed(client).await;
        if !can_read_again && line.has_irregular_parts {
            let text = "Parts of the next line may be missing, because the container was removed before they could be read";
            self.mark_gap(text).await;
        }
        can_read_again
    }

    /// Whether Docker has skipped lines before this one, which a new response will have. If none can, they are marked.
    async fn lacks_lines_before(
        &mut self,
        line: &LogLine,
        response: &mut LogResponse,
        client: &DockerClient,
    ) -> bool {
        if client.is_podman || !response.is_following {
            return false;
        }
        let file_bytes = self.engine_log.file_bytes();
        let long_pause = file_bytes.and_then(|bytes| self.pause_detector.pause_before(line, bytes));
        let Some(long_pause) = long_pause else {
            return false;
        };

        let pause = long_pause.pause;
        let mut status = response.excerpt.status(pause);
        if status.is_none() {
            if long_pause.may_be_checked_later() {
                self.unchecked.pauses.push(pause);
                return false;
            }
            response.excerpt = self.check_pauses(Some(pause), client).await;
            status = response.excerpt.status(pause);
        }

        match status {
            Some(PauseStatus::Empty) => {
                response.is_burst_marked = false;
                false
            }
            Some(PauseStatus::Skipped) if !self.is_being_removed(client).await => true,
            Some(PauseStatus::Skipped) => {
                let text = "Lines are missing here, because the container was removed before they could be read";
                self.mark_gap(text).await;
                false
            }
            Some(PauseStatus::Deleted) | None => {
                response.is_burst_marked &= long_pause.is_read_late;
                let precedes_burst = response.excerpt.begins_with_burst();
                if long_pause.is_skip_likely(precedes_burst) && !response.is_burst_marked {
                    response.is_burst_marked = true;
                    let text = "Lines may be missing in this burst, because the engine has deleted its files too soon";
                    self.mark_gap(text).await;
                }
                false
            }
        }
    }

    async fn check_earlier_pauses(&mut self, client: &DockerClient) {
        self.check_pauses(None, client).await;
    }

    /// Compares the unchecked pauses with the engine's files, and marks lines that are missing in them. Returns the
    /// lines of the files, which include those of `next`, or none if the engine does not provide them.
    async fn check_pauses(&mut self, next: Option<LogPause>, client: &DockerClient) -> LogExcerpt {
        let unchecked = std::mem::take(&mut self.unchecked);
        let mut all = unchecked.pauses.iter().copied().chain(next);
        let Some(first) = all.next() else {
            return LogExcerpt::default();
        };
        let times_ns = first.start_ns..all.last().unwrap_or(first).end_ns;
        if self.is_removed() {
            return LogExcerpt::default();
        }

        sleep_until(self.next_check).await;
        let result = self
            .engine_log
            .read_excerpt(client, times_ns, unchecked.lines)
            .await;
        self.next_check = Instant::now() + CHECK_INTERVAL;
        let excerpt = match result {
            Ok(excerpt) => excerpt,
            Err(error) if is_removal(&error) => return LogExcerpt::default(),
            Err(error) => {
                debug!(%error, "cannot check the log of {}", self.log.name);
                self.unchecked = unchecked;
                self.unchecked.pauses.extend(next);
                if self.unchecked.note_failure() {
                    let text = "Earlier lines may be missing, because the engine has not responded";
                    self.mark_gap(text).await;
                }
                return LogExcerpt::default();
            }
        };

        let is_skipped = |pause: &&LogPause| excerpt.status(**pause) == Some(PauseStatus::Skipped);
        if let Some(skipped) = unchecked.pauses.iter().find(is_skipped) {
            let time = Timestamp::from_nanosecond(skipped.start_ns.into()).unwrap_or_default();
            let text = format!(
                "Earlier lines are missing, because Docker has skipped a file of the log after {time:.3}"
            );
            self.mark_gap(&text).await;
        }
        excerpt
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
        let search = self.engine_log.find_line(client, query, |line| {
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
        let end = self
            .engine_log
            .first_line_of_tail(client, 1, Some(since_ns))
            .await;
        matches!(end, Ok(Some(end)) if self.position.is_before(&end))
    }

    /// Whether the response was not read for too long. That of a removed container is the only source of its lines.
    async fn must_replace(
        &self,
        response: &mut LogResponse,
        blocked_since: Instant,
        client: &DockerClient,
    ) -> bool {
        if blocked_since.elapsed() <= BLOCKED_MAX {
            return false;
        }
        response.lines_after_skip.get_or_insert(0);
        !self.is_being_removed(client).await
    }

    async fn is_being_removed(&self, client: &DockerClient) -> bool {
        self.is_removed() || self.engine_log.is_being_removed(client).await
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
            } else if response.is_behind
                || (response.awaited.is_none() && response.unchecked_lines >= BUSY_LINES_MIN)
            {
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

    /// Stores or skips a new line, which has arrived at `received_ns`.
    async fn store_line(
        &mut self,
        id: LineId,
        mut line: LogLine,
        received_ns: u64,
        client: &DockerClient,
    ) {
        // A burst may be the end of the flood that has filled a skipped file, and its container may soon be gone.
        if self.unchecked.count_line(line.time_ns) || self.pause_detector.has_rapid_lines() {
            self.check_earlier_pauses(client).await;
        }
        self.pause_detector.push(&line, received_ns);
        self.position.advance(id);
        self.is_removal_marked = false;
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
        if self.has_reached_end || self.is_removal_marked || self.container.borrow().starts == 0 {
            return;
        }
        self.is_removal_marked = true;
        self.lock_log().await;

        let text = if self.has_response_ended {
            "The last lines may be missing, because the container was removed as soon as it had stopped"
        } else {
            "Lines may be missing here, because the container was removed before they could be read"
        };
        self.mark_gap(text).await;
    }

    /// Marks an unknown number of missing lines, at the current position.
    async fn mark_gap(&mut self, text: &str) {
        self.pause_detector.note_gap();
        self.mark_skipped_lines().await;

        let id = self.position.last().unwrap_or(LineId {
            stream: OutputStream::Stdout,
            time_ns: self.context.clock.wall_us() * 1000,
            index: 0,
        });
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
        headers.push(
            CONTAINER_ID_HEADER,
            short_id(&self.engine_log.id).as_bytes(),
        );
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
