//! The worker loop: receives one message at a time, runs the command for it, and reports the result to the broker.
//!
//! Each loop has its own connection, because a long-polling RECEIVE blocks later requests. A RECEIVE is never
//! interrupted, because a message may already be in flight. Closing the connection then would count as a failed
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

/// How long a RECEIVE waits for a message. While it waits, the loop notices neither a signal nor an open circuit
/// breaker.
const RECEIVE_WAIT: Duration = Duration::from_secs(1);

/// How often a loop polls the circuit breaker for a permit.
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a loop extends a message's visibility timeout (HOLD) within the length of that timeout. With three
/// extensions, the loop keeps the message even if one of them is lost or late.
const EXTENSIONS_PER_TIMEOUT: u32 = 3;

/// The time between SIGTERM and SIGKILL for a command that exceeds `--timeout`. It is enough to remove temporary files.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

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

/// The terms on which a message is returned to its queue.
#[derive(Clone, Copy)]
struct Nack<'a> {
    delay_ms: u32,
    reason: &'a str,
}

/// One of a worker's `--jobs` loops.
pub struct WorkerLoop<'a> {
    pub args: &'a WorkArgs,
    /// The state that all loops share.
    pub state: &'a WorkerState,
    /// The process that kills the commands if the worker dies.
    pub guard: &'a ProcessGuard,
}

impl WorkerLoop<'_> {
    /// Processes messages until the worker stops. If this returns an error, the caller must stop the whole worker.
    pub async fn work(&self, mut conn: QueueClient) -> anyhow::Result<()> {
        while self.state.phase() == WorkerPhase::Working {
            let Some(permit) = self.state.try_acquire() else {
                sleep(PERMIT_POLL_INTERVAL).await;
                continue;
            };
            let received = conn
                .receive(1, RECEIVE_WAIT, Some(self.visibility_timeout()))
                .await;
            let message = match self.unless_transient(received) {
                Some(messages) => messages?.pop(),
                None => None,
            };
            let Some(message) = message else {
                self.state.record(permit, AttemptOutcome::Unknown);
                let _ = timeout(
                    conn.retry_delay(),
                    self.state.wait_for_phase(WorkerPhase::Finishing),
                )
                .await;
                continue;
            };

            self.state.update_report(|report| report.running += 1);
            let outcome = self.run_with_extension(&message, &mut conn).await;
            self.state.update_report(|report| report.running -= 1);
            self.state.record(permit, self.count_result(&outcome));
            self.settle(message.receipt, outcome, &mut conn).await?;
        }
        Ok(())
    }

    fn visibility_timeout(&self) -> Duration {
        Duration::from_millis(self.args.visibility_timeout_ms.into())
    }

    /// Returns the result of a request, or `None` after a transient error. The caller should then retry.
    fn unless_transient<T>(
        &self,
        result: Result<T, ClientError>,
    ) -> Option<Result<T, ClientError>> {
        let transient_error = result.as_ref().err().filter(|error| is_transient(error));
        self.state.log_connection_change(transient_error);
        transient_error.is_none().then_some(result)
    }

    /// Runs the command, and extends the visibility timeout meanwhile.
    async fn run_with_extension(
        &self,
        message: &QueueMessage,
        conn: &mut QueueClient,
    ) -> CommandResult {
        let ended = Notify::new();
        let stale = Notify::new();
        let running = async {
            let outcome = tokio::select! {
                biased;
                () = self.state.wait_for_phase(WorkerPhase::Killing) => CommandResult::Killed,
                outcome = self.run(message) => outcome,
                () = stale.notified() => CommandResult::Stale,
            };
            ended.notify_one();
            outcome
        };

        let extending = async {
            let interval = self.visibility_timeout() / EXTENSIONS_PER_TIMEOUT;
            let mut pause = interval;
            while timeout(pause, ended.notified()).await.is_err() {
                let extended = conn
                    .change_visibility(message.receipt, self.visibility_timeout())
                    .await;
                pause = match self.unless_transient(extended) {
                    Some(Ok(())) => interval,
                    None => conn.retry_delay().min(interval),
                    Some(Err(error)) => {
                        let id = message.receipt.id;
                        tracing::warn!(id, %error, "the message was redelivered or deleted, so its command is killed");
                        return stale.notify_one();
                    }
                };
            }
        };
        let (outcome, ()) = tokio::join!(running, extending);
        outcome
    }

    /// Runs the command for one message. Dropping the future kills the command.
    async fn run(&self, message: &QueueMessage) -> CommandResult {
        let WorkArgs { queue, command, .. } = self.args;
        let variables = MessageEnv::new(
            queue,
            message.receipt,
            &message.group,
            message.attributes.get(),
        );
        if !variables.omitted.is_empty() {
            let id = message.receipt.id;
            let names = variables.omitted.join(" ");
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
        let finishing = process.finish(&message.payload);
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
                let _ = timeout(GRACE_PERIOD, finishing).await;
                let limit = humantime::format_duration(limit);
                CommandResult::Failed(format!("timed out after {limit}"))
            }
        }
    }

    /// Counts the command's result in the worker's report, and returns the outcome for the circuit breaker.
    fn count_result(&self, outcome: &CommandResult) -> AttemptOutcome {
        match outcome {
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
        outcome: CommandResult,
        conn: &mut QueueClient,
    ) -> anyhow::Result<()> {
        let Receipt { id, attempt, .. } = receipt;
        match outcome {
            CommandResult::Succeeded => {
                tracing::debug!(id, attempt, "the command succeeded");
                self.ack_or_nack(receipt, None, conn).await
            }
            CommandResult::Failed(reason) => {
                let delay_ms = delay_ms(self.args.backoff_ms, attempt, rand::random());
                tracing::warn!(id, attempt, delay_ms, reason, "the command failed");
                let nack = Nack {
                    delay_ms,
                    reason: &reason,
                };
                self.ack_or_nack(receipt, Some(nack), conn).await
            }
            CommandResult::Killed => {
                let nack = Nack {
                    delay_ms: 0,
                    reason: "the worker was stopped",
                };
                self.ack_or_nack(receipt, Some(nack), conn).await
            }
            CommandResult::Stale => Ok(()),
            CommandResult::Unstartable(error) => {
                // The other loops must not receive this message, or any other.
                self.state.enter(WorkerPhase::Finishing);
                let reason = format!("the command was not started: {error}");
                let nack = Nack {
                    delay_ms: self.args.backoff_ms,
                    reason: &reason,
                };
                self.ack_or_nack(receipt, Some(nack), conn).await?;
                Err(error).context(
                    "the command cannot be started: does it exist, and the program in its #! line?",
                )
            }
        }
    }

    /// Acknowledges a message. If `nack` holds a delay and a reason, returns the message to the queue instead. The
    /// request is retried until a broker responds.
    async fn ack_or_nack(
        &self,
        receipt: Receipt,
        nack: Option<Nack<'_>>,
        conn: &mut QueueClient,
    ) -> anyhow::Result<()> {
        loop {
            let result = match nack {
                None => conn.ack(&[receipt]).await,
                Some(Nack { delay_ms, reason }) => {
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
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::PermissionDenied
    ) || error.raw_os_error() == Some(nix::libc::ENOEXEC)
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
    let delay = delays
        .build()
        .nth(attempt.clamp(1, 33) as usize - 1)
        .unwrap_or_default();
    (delay.as_secs_f64() * (800.0 + 400.0 * random)).round() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_an_hour() {
        let delays = [1, 2, 3, 4, 12, 13, 33, u32::MAX].map(|attempt| delay_ms(1000, attempt, 0.5));
        assert_eq!(
            delays,
            [
                1000, 2000, 4000, 8000, 2_048_000, 3_600_000, 3_600_000, 3_600_000
            ]
        );
        assert_eq!(delay_ms(0, 40, 1.0), 0);
    }

    #[test]
    fn the_jitter_is_a_fifth_in_each_direction() {
        assert_eq!(
            [0.0, 0.25, 1.0].map(|random| delay_ms(1000, 3, random)),
            [3200, 3600, 4800]
        );
    }
}
