//! A job: takes one message after another, runs the command for it, and reports the result to the broker.
//!
//! Each job has a connection of its own, because a waiting RECEIVE delays the requests behind it. A RECEIVE is never
//! interrupted, because a message may already be on its way. Closing the connection then would count as a failed
//! attempt for that message.
//!
//! While no broker responds, the command continues: its receipt is still valid if the cluster as a whole was down. The
//! command is killed as soon as a broker reports that the receipt is stale.

use std::io::{self, ErrorKind};
use std::time::Duration;

use aklight_app::circuit_breaker::AttemptOutcome;
use aklight_client::{ClientError, QueueClient, QueueMessage};
use aklight_common::queue::{REASON_BYTES_MAX, Receipt};
use aklight_protocol::wire::ErrorCode;
use anyhow::Context;
use backon::{BackoffBuilder, ExponentialBuilder};
use nix::sys::signal::{Signal, killpg};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::args::{DELAY_MS_MAX, WorkArgs};
use super::environment::MessageEnv;
use super::guard::ProcessGuard;
use super::is_transient;
use super::process::CommandProcess;
use super::state::{WorkerPhase, WorkerState};

/// How long a RECEIVE waits for a message. While it waits, the job notices neither a signal nor an open circuit
/// breaker.
const RECEIVE_WAIT: Duration = Duration::from_secs(1);

/// While the circuit breaker forbids taking a message, a job retries at this interval. It is too short to notice.
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a job extends a message's visibility timeout (HOLD) within the length of that timeout. With three
/// extensions, the job keeps the message even if one of them is lost or late.
const EXTENSIONS_PER_TIMEOUT: u32 = 3;

/// The time between SIGTERM and SIGKILL for a command that exceeds `--timeout`. It is enough to remove temporary files.
const GRACE: Duration = Duration::from_secs(5);

/// The way in which a command ended.
enum CommandResult {
    Succeeded,
    /// The command failed, for this reason.
    Failed(String),
    /// The worker was signalled to kill the command.
    Killed,
    /// The command was killed, because its message no longer belongs to this worker.
    Stale,
    /// The command could not be started, and the same error would occur for every other message.
    Unstartable(io::Error),
}

/// A loop that takes one message at a time and runs the command for it. A worker runs `--jobs` such loops.
pub struct WorkerJob<'a> {
    pub args: &'a WorkArgs,
    /// The state that all jobs share.
    pub state: &'a WorkerState,
    /// The process that kills the commands if the worker dies.
    pub guard: &'a ProcessGuard,
}

impl WorkerJob<'_> {
    /// Processes messages until the worker stops. If this returns an error, the caller must stop the whole worker.
    pub async fn work(&self, mut conn: QueueClient) -> anyhow::Result<()> {
        while self.state.phase() == WorkerPhase::Working {
            let Some(permit) = self.state.try_acquire() else {
                sleep(PERMIT_POLL_INTERVAL).await;
                continue;
            };
            let received = conn.receive(1, RECEIVE_WAIT, Some(self.visibility_timeout())).await;
            let received = self.unless_transient(received);
            let Some(task) = received.transpose()?.and_then(|mut tasks| tasks.pop()) else {
                self.state.record(permit, AttemptOutcome::Unknown);
                let _ =
                    timeout(conn.retry_delay(), self.state.reached(WorkerPhase::Finishing)).await;
                continue;
            };
            self.state.update_report(|report| report.running += 1);
            let end = self.run_with_extension(&task, &mut conn).await;
            self.state.update_report(|report| report.running -= 1);
            self.state.record(permit, self.count(&end));
            self.settle(task.receipt, end, &mut conn).await?;
        }
        Ok(())
    }

    fn visibility_timeout(&self) -> Duration {
        Duration::from_millis(self.args.visibility_timeout_ms.into())
    }

    /// Returns the result of a request, or `None` after a temporary error. The caller should then repeat the request.
    fn unless_transient<T>(
        &self,
        result: Result<T, ClientError>,
    ) -> Option<Result<T, ClientError>> {
        let transient_error = result.as_ref().err().filter(|error| is_transient(error));
        self.state.note_broker(transient_error);
        transient_error.is_none().then_some(result)
    }

    /// Runs the command, and extends the visibility timeout meanwhile.
    async fn run_with_extension(
        &self,
        task: &QueueMessage,
        conn: &mut QueueClient,
    ) -> CommandResult {
        let (ended, stale) = (Notify::new(), Notify::new());
        let running = async {
            let end = tokio::select! {
                biased;
                () = self.state.reached(WorkerPhase::Killing) => CommandResult::Killed,
                end = self.run(task) => end,
                () = stale.notified() => CommandResult::Stale,
            };
            ended.notify_one();
            end
        };
        let extending = async {
            let interval = self.visibility_timeout() / EXTENSIONS_PER_TIMEOUT;
            let mut pause = interval;
            while timeout(pause, ended.notified()).await.is_err() {
                let extended =
                    conn.change_visibility(task.receipt, self.visibility_timeout()).await;
                pause = match self.unless_transient(extended) {
                    Some(Ok(())) => interval,
                    None => conn.retry_delay().min(interval),
                    Some(Err(error)) => {
                        let id = task.receipt.id;
                        tracing::warn!(id, %error, "the message was redelivered or deleted, so its command is killed");
                        return stale.notify_one();
                    }
                };
            }
        };
        tokio::join!(running, extending).0
    }

    /// Runs the command for one message. Dropping the future kills the command.
    async fn run(&self, task: &QueueMessage) -> CommandResult {
        let WorkArgs { queue, command, .. } = self.args;
        let variables = MessageEnv::new(queue, task.receipt, &task.group, task.attributes.get());
        if !variables.omitted.is_empty() {
            let (id, names) = (task.receipt.id, variables.omitted.join(" "));
            tracing::warn!(
                id,
                names,
                "variables are not set: they have a NUL byte, are too large, or have the same name"
            );
        }
        let process = match CommandProcess::start(command, &variables, self.guard) {
            Ok(process) => process,
            Err(error) if is_permanent(&error) => return CommandResult::Unstartable(error),
            Err(error) => {
                return CommandResult::Failed(format!("the command was not started: {error}"));
            }
        };
        let group = process.id();
        let finishing = process.finish(&task.payload);
        tokio::pin!(finishing);
        let limit = self.args.timeout.unwrap_or(Duration::MAX);
        match timeout(limit, &mut finishing).await {
            Ok(Ok(None)) => CommandResult::Succeeded,
            Ok(Ok(Some(reason))) => CommandResult::Failed(reason),
            Ok(Err(error)) => {
                CommandResult::Failed(format!("the command's result is not known: {error}"))
            }
            Err(_) => {
                // An error means that the command has just ended.
                let _ = killpg(group, Signal::SIGTERM);
                let _ = timeout(GRACE, finishing).await;
                let limit = humantime::format_duration(limit);
                CommandResult::Failed(format!("timed out after {limit}"))
            }
        }
    }

    /// Counts the command's result in the worker's report, and returns the outcome for the circuit breaker.
    fn count(&self, end: &CommandResult) -> AttemptOutcome {
        match end {
            CommandResult::Succeeded => {
                self.state.update_report(|report| report.done += 1);
                AttemptOutcome::Success
            }
            CommandResult::Failed(reason) => {
                self.state.update_report(|report| {
                    report.failed += 1;
                    report.reason = Some(truncate_reason(reason).to_owned());
                });
                AttemptOutcome::Failure
            }
            CommandResult::Killed | CommandResult::Stale | CommandResult::Unstartable(_) => {
                AttemptOutcome::Unknown
            }
        }
    }

    /// Acknowledges a message, or returns it to the queue.
    async fn settle(
        &self,
        receipt: Receipt,
        end: CommandResult,
        conn: &mut QueueClient,
    ) -> anyhow::Result<()> {
        let Receipt { id, attempt, .. } = receipt;
        match end {
            CommandResult::Succeeded => {
                tracing::debug!(id, attempt, "the command succeeded");
                self.ack_or_nack(receipt, None, conn).await
            }
            CommandResult::Failed(reason) => {
                let delay_ms = delay_ms(self.args.backoff_ms, attempt, rand::random());
                tracing::warn!(id, attempt, delay_ms, reason, "the command failed");
                self.ack_or_nack(receipt, Some((delay_ms, &reason)), conn).await
            }
            CommandResult::Killed => {
                self.ack_or_nack(receipt, Some((0, "the worker was stopped")), conn).await
            }
            CommandResult::Stale => Ok(()),
            CommandResult::Unstartable(error) => {
                // The other jobs must not take this message, or any other.
                self.state.enter(WorkerPhase::Finishing);
                let reason = format!("the command was not started: {error}");
                self.ack_or_nack(receipt, Some((self.args.backoff_ms, &reason)), conn).await?;
                Err(error).context(
                    "the command cannot be started: does it exist, and the program in its #! line?",
                )
            }
        }
    }

    /// Acknowledges a message. If `nack` holds a delay and a reason, returns the message to the queue instead. The
    /// request is repeated until a broker responds.
    async fn ack_or_nack(
        &self,
        receipt: Receipt,
        nack: Option<(u32, &str)>,
        conn: &mut QueueClient,
    ) -> anyhow::Result<()> {
        loop {
            let result = match nack {
                None => conn.ack(&[receipt]).await,
                Some((delay_ms, reason)) => {
                    let delay = Duration::from_millis(delay_ms.into());
                    conn.nack(receipt, delay, truncate_reason(reason)).await
                }
            };
            match self.unless_transient(result) {
                None => sleep(conn.retry_delay()).await,
                Some(Err(ClientError::Rejected(error)))
                    if error.code == ErrorCode::StaleReceipt =>
                {
                    tracing::warn!(
                        id = receipt.id,
                        "the result has no effect, because the message was redelivered or deleted"
                    );
                    return Ok(());
                }
                Some(result) => return Ok(result?),
            }
        }
    }
}

/// Whether an error in starting the command would be the same for every message. A lack of memory does not count,
/// because it may be temporary.
fn is_permanent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
        || error.raw_os_error() == Some(nix::libc::ENOEXEC)
}

/// Truncates a failure reason to the length that the broker stores.
fn truncate_reason(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)]
}

/// Returns the delay of a message after the failure of `attempt`, which counts from 1. `random` is from 0 to 1, and
/// shortens or lengthens the delay by up to 20 %, which separates messages that failed together. backon's own jitter
/// would add half of the configured delay on average.
fn delay_ms(base_ms: u32, attempt: u32, random: f64) -> u32 {
    let delays = ExponentialBuilder::new()
        .with_min_delay(Duration::from_millis(base_ms.into()))
        .with_max_delay(Duration::from_millis(DELAY_MS_MAX.into()))
        .without_max_times();
    // After 32 doublings, every delay has reached the maximum.
    let delay = delays.build().nth(attempt.clamp(1, 33) as usize - 1).unwrap_or_default();
    (delay.as_secs_f64() * (800.0 + 400.0 * random)).round() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_an_hour() {
        let delays = [1, 2, 3, 4, 12, 13, 33, u32::MAX].map(|attempt| delay_ms(1000, attempt, 0.5));
        assert_eq!(delays, [1000, 2000, 4000, 8000, 2_048_000, 3_600_000, 3_600_000, 3_600_000]);
        assert_eq!(delay_ms(0, 40, 1.0), 0);
    }

    #[test]
    fn the_jitter_is_a_fifth_in_each_direction() {
        assert_eq!([0.0, 0.25, 1.0].map(|random| delay_ms(1000, 3, random)), [3200, 3600, 4800]);
    }
}
