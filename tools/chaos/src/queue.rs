//! Starts the sender and the workers of the run's queue. The oracle checks that no message is lost, is redelivered
//! while it is in flight, or overtakes an earlier message of its group.

use std::time::Duration;

use aklight_common::queue::QueueSettings;
use aklight_workloads::EventRecorder;
use aklight_workloads::queues::{QueueSpec, WorkerSpec, send, work};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::context::ChaosContext;
use super::process::POLL_INTERVAL;
use super::recorder::CONVERGENCE_TIMEOUT_S;

/// The queue test writes at most this many records per second: about 25 messages, and a few state records for each.
pub const RECORDS_PER_SECOND_MAX: f64 = 150.0;

/// The number of workers of the queue. An additional worker takes the dead letters.
const WORKERS: u64 = 3;

/// How long workers wait for the last messages after all faults are healed. It is shorter than the time limit for
/// recovery, so that the run still ends normally and the oracle can name the missing messages.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(CONVERGENCE_TIMEOUT_S * 3 / 4);

/// Starts the sender and the workers. The workers end when the run reaches its audit.
pub fn start(context: &ChaosContext, tasks: &mut JoinSet<()>) {
    let queue = QueueSpec {
        number: 0,
        name: "chaos",
        dead_letter_queue: "chaos.dead",
        attempts: QueueSettings::default().max_attempts.unwrap_or(u32::MAX),
        // These times are short, because the end of a run may have to wait for them.
        delay_ms_max: 1000,
        visibility_timeout_ms_max: 1500,
    };
    context.spawn(tasks, "sender", |ctx| send(queue, ctx));

    for number in 0..=WORKERS {
        let worker = WorkerSpec {
            queue,
            is_dead_letter: number == WORKERS,
        };
        context.spawn(tasks, &format!("worker {number}"), |ctx| work(worker, ctx));
    }
}

/// Waits until every message is finished, for at most [`DRAIN_TIMEOUT`]. Call it after the load has ended.
pub async fn drain(context: &ChaosContext) {
    let finished = async {
        loop {
            let counts = context.recorder.queue_counts();
            if counts.finished == counts.sent {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(DRAIN_TIMEOUT, finished).await;
}
