//! A job: takes one message after another, runs the command for it, and tells the broker the result.
//!
//! Each job has a connection of its own, because a waiting RECEIVE delays the requests behind it. A RECEIVE is never
//! interrupted, because a message may already be on its way. Closing the connection then would count as a failed
//! attempt for that message.
//!
//! While no broker answers, the command continues: its receipt is still valid if the cluster as a whole was down. The
//! command is killed as soon as a broker says that the receipt is stale.

use std::io::{self, ErrorKind};
use std::time::Duration;

use aklight_common::client::{Client, ClientError, OwnedTask};
use aklight_common::queue::{REASON_BYTES_MAX, Receipt};
use aklight_common::wire::ErrorCode;
use anyhow::Context;
use nix::sys::signal::{Signal, killpg};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::args::WorkArgs;
use super::backoff::delay_ms;
use super::breaker::Outcome;
use super::environment::Variables;
use super::guard::Guard;
use super::link::{Link, is_passing};
use super::process::Process;
use super::state::{Phase, WorkerState};

/// How long a RECEIVE waits for a message. While it waits, the job notices neither a signal nor an open circuit
/// breaker.
const WAIT_MS: u32 = 1000;

/// While the circuit breaker forbids taking a message, a job asks again at this interval. It is too short to notice.
const ADMIT_EVERY: Duration = Duration::from_millis(200);

/// How often a job extends a message's visibility timeout (HOLD) within the length of that timeout. With three
/// extensions, the job keeps the message even if one of them is lost or late.
const HOLDS_A_TIMEOUT: u32 = 3;

/// A job waits at least this long for the reply to a HOLD. The time is enough for the brokers to elect a new leader.
const HOLD_WAIT_MIN: Duration = Duration::from_secs(2);

/// The time between SIGTERM and SIGKILL for a command that exceeds `--timeout`. It is enough to remove temporary files.
const GRACE: Duration = Duration::from_secs(5);

/// The way in which a command ended.
enum End {
    Succeeded,
    /// The command failed, for this reason.
    Failed(String),
    /// The worker was told to kill the command.
    Killed,
    /// The command was killed, because its message no longer belongs to this worker.
    Stale,
    /// The command could not be started, and the same error would occur for every other message.
    Unstartable(io::Error),
}

/// A loop that takes one message at a time and runs the command for it. A worker runs `--jobs` such loops.
pub struct Job<'a> {
    /// The worker's settings.
    pub args: &'a WorkArgs,
    /// The state that all jobs share.
    pub state: &'a WorkerState,
    /// The process that kills the commands if the worker dies.
    pub guard: &'a Guard,
}

impl Job<'_> {
    /// Processes messages until the worker stops. If this returns an error, the caller must stop the whole worker.
    pub async fn work(&self, mut link: Link) -> anyhow::Result<()> {
        let WorkArgs { queue, hold_ms, .. } = self.args;
        while self.state.phase() == Phase::Working {
            let Some(pass) = self.state.admit() else {
                sleep(ADMIT_EVERY).await;
                continue;
            };
            let receive = async |client: &mut Client| {
                client.receive(queue.as_str(), 1, WAIT_MS, Some(*hold_ms)).await
            };
            let received = self.attempt(&mut link, receive).await;
            let Some(task) = received.transpose()?.and_then(|mut tasks| tasks.pop()) else {
                self.state.record(pass, Outcome::Unknown);
                let _ = timeout(link.pause(), self.state.reached(Phase::Finishing)).await;
                continue;
            };
            link.set_has_message(true);
            self.state.count(|report| report.running += 1);
            let end = self.run_and_hold(&task, &mut link).await;
            self.state.count(|report| report.running -= 1);
            self.state.record(pass, self.count(&end));
            self.settle(task.receipt, end, &mut link).await?;
            link.set_has_message(false);
        }
        Ok(())
    }

    /// Sends a request once. Returns `None` after a temporary error, and the caller should then repeat the request.
    async fn attempt<T>(
        &self,
        link: &mut Link,
        request: impl AsyncFnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Option<Result<T, ClientError>> {
        let answer = link.ask(request).await;
        let trouble = answer.as_ref().err().filter(|error| is_passing(error));
        self.state.note_broker(trouble);
        trouble.is_none().then_some(answer)
    }

    /// Runs the command, and extends the visibility timeout meanwhile.
    async fn run_and_hold(&self, task: &OwnedTask, link: &mut Link) -> End {
        let (ended, stale) = (Notify::new(), Notify::new());
        let running = async {
            let end = tokio::select! {
                biased;
                () = self.state.reached(Phase::Killing) => End::Killed,
                end = self.run(task) => end,
                () = stale.notified() => End::Stale,
            };
            ended.notify_one();
            end
        };
        let holding = async {
            let WorkArgs { queue, hold_ms, .. } = self.args;
            let every = Duration::from_millis((hold_ms / HOLDS_A_TIMEOUT).into());
            let mut pause = every;
            while timeout(pause, ended.notified()).await.is_err() {
                let hold = async |client: &mut Client| {
                    // The request has a time limit. If the broker hangs, the job can then try another broker before the
                    // visibility timeout expires.
                    let (broker, waited) = (client.broker().to_owned(), every.max(HOLD_WAIT_MIN));
                    let held = timeout(waited, client.hold(queue.as_str(), task.receipt, *hold_ms));
                    held.await.unwrap_or(Err(ClientError::TimedOut { broker, waited }))
                };
                pause = match self.attempt(link, hold).await {
                    Some(Ok(())) => every,
                    None => link.pause().min(every),
                    Some(Err(error)) => {
                        let id = task.receipt.id;
                        tracing::warn!(id, %error, "the message is in other hands or gone, so its command is killed");
                        return stale.notify_one();
                    }
                };
            }
        };
        tokio::join!(running, holding).0
    }

    /// Runs the command for one message. Dropping the future kills the command.
    async fn run(&self, task: &OwnedTask) -> End {
        let WorkArgs { queue, command, .. } = self.args;
        let variables = Variables::of(queue, task.receipt, &task.group, task.extras.get());
        if !variables.left_out.is_empty() {
            let (id, names) = (task.receipt.id, variables.left_out.join(" "));
            tracing::warn!(
                id,
                names,
                "variables are not set: they have a NUL byte, are too large, or have the same name"
            );
        }
        let process = match Process::start(command, &variables, self.guard) {
            Ok(process) => process,
            Err(error) if is_lasting(&error) => return End::Unstartable(error),
            Err(error) => return End::Failed(format!("the command was not started: {error}")),
        };
        let group = process.id();
        let finishing = process.finish(&task.payload);
        tokio::pin!(finishing);
        let limit = self.args.timeout.unwrap_or(Duration::MAX);
        match timeout(limit, &mut finishing).await {
            Ok(Ok(None)) => End::Succeeded,
            Ok(Ok(Some(reason))) => End::Failed(reason),
            Ok(Err(error)) => End::Failed(format!("the command's result is not known: {error}")),
            Err(_) => {
                // An error means that the command has just ended.
                let _ = killpg(group, Signal::SIGTERM);
                let _ = timeout(GRACE, finishing).await;
                End::Failed(format!("timed out after {}", humantime::format_duration(limit)))
            }
        }
    }

    /// Counts the command's result in the worker's report, and returns the outcome for the circuit breaker.
    fn count(&self, end: &End) -> Outcome {
        match end {
            End::Succeeded => {
                self.state.count(|report| report.done += 1);
                Outcome::Success
            }
            End::Failed(reason) => {
                self.state.count(|report| {
                    report.failed += 1;
                    report.reason = Some(cut(reason).to_owned());
                });
                Outcome::Failure
            }
            End::Killed | End::Stale | End::Unstartable(_) => Outcome::Unknown,
        }
    }

    /// Tells the broker whether a message is finished or must be returned to the queue.
    async fn settle(&self, receipt: Receipt, end: End, link: &mut Link) -> anyhow::Result<()> {
        let Receipt { id, attempt, .. } = receipt;
        match end {
            End::Succeeded => {
                tracing::debug!(id, attempt, "the command succeeded");
                self.tell(receipt, None, link).await
            }
            End::Failed(reason) => {
                let delay_ms = delay_ms(self.args.backoff_ms, attempt, rand::random());
                tracing::warn!(id, attempt, delay_ms, reason, "the command failed");
                self.tell(receipt, Some((delay_ms, &reason)), link).await
            }
            End::Killed => self.tell(receipt, Some((0, "the worker was stopped")), link).await,
            End::Stale => Ok(()),
            End::Unstartable(error) => {
                // The other jobs must not take this message, or any other.
                self.state.enter(Phase::Finishing);
                let reason = format!("the command was not started: {error}");
                self.tell(receipt, Some((self.args.backoff_ms, &reason)), link).await?;
                Err(error).context(
                    "the command cannot be started: does it exist, and the program in its #! line?",
                )
            }
        }
    }

    /// Tells the broker that a message is finished. If `back` holds a delay and a reason, returns the message to the
    /// queue instead. The request is repeated until a broker answers.
    async fn tell(
        &self,
        receipt: Receipt,
        back: Option<(u32, &str)>,
        link: &mut Link,
    ) -> anyhow::Result<()> {
        let queue = self.args.queue.as_str();
        loop {
            let request = async |client: &mut Client| match back {
                None => client.done(queue, &[receipt]).await,
                Some((delay_ms, why)) => client.give_back(queue, receipt, delay_ms, cut(why)).await,
            };
            match self.attempt(link, request).await {
                None => sleep(link.pause()).await,
                Some(Err(ClientError::Refused(error))) if error.code == ErrorCode::StaleReceipt => {
                    tracing::warn!(
                        id = receipt.id,
                        "the result has no effect, because the message is in other hands or was deleted"
                    );
                    return Ok(());
                }
                Some(answer) => return Ok(answer?),
            }
        }
    }
}

/// Whether an error in starting the command would be the same for every message. A lack of memory does not count,
/// because it may be temporary.
fn is_lasting(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
        || error.raw_os_error() == Some(nix::libc::ENOEXEC)
}

/// Truncates a failure reason to the length that the broker stores.
fn cut(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)]
}
