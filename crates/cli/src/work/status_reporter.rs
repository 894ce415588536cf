//! Sends the worker's reports to `workers/QUEUE/WORKER`, over a separate connection.
//!
//! A restarted worker uses the same topic again, so that restarts do not add topics. A worker's default name is the
//! host name. Further workers of the same queue on that host append the lowest free number: `web`, `web-2`, `web-3`.
//! A worker reserves its number by binding an abstract Unix socket, which the kernel frees however the process ends.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use aklight_client::FailoverConnection;
use aklight_common::Topic;
use aklight_common::queue::{QueueName, WORKERS_PREFIX};
use aklight_protocol::worker_report::REPORT_INTERVAL_MS;
use anyhow::{Context, bail};
use tokio::time::{sleep, timeout};

use super::is_transient;
use super::state::{WorkerPhase, WorkerState};

/// The shortest time between two reports. It keeps a fast worker from writing a report for each message.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// How long a stopping worker tries to send its final report. Without that report, the worker stays listed for some
/// more seconds.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// At most this many workers on one host can have the same queue and the same name. To run more commands at a time,
/// users should raise `--jobs`.
const SAME_NAME_WORKERS_MAX: u32 = 1000;

/// The topic of a worker's reports. No other worker on this host uses it while this value exists.
pub struct StatusReporter {
    pub topic: Topic,
    _claim: Option<UnixDatagram>,
}

impl StatusReporter {
    /// Finds the first free topic for a worker of this name.
    pub fn claim(queue: &QueueName, name: &str) -> anyhow::Result<Self> {
        for number in 1..=SAME_NAME_WORKERS_MAX {
            let suffix = if number == 1 {
                String::new()
            } else {
                format!("-{number}")
            };
            let topic = Topic::new(&format!("{WORKERS_PREFIX}{queue}/{name}{suffix}"))
                .context("the worker's name does not fit into a topic: give another --name")?;

            // The address contains a checksum of the topic, because the topic itself may be too long for a socket
            // address.
            let address = format!(
                "aklight-work-{:08x}",
                crc32c::crc32c(topic.as_str().as_bytes())
            );
            let address = SocketAddr::from_abstract_name(address)?;
            match UnixDatagram::bind_addr(&address) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                // If the system does not allow abstract sockets, the name is used without being reserved.
                bound => {
                    return Ok(Self {
                        topic,
                        _claim: bound.ok(),
                    });
                }
            }
        }
        bail!("{SAME_NAME_WORKERS_MAX} workers of this queue are named {name}: give another --name")
    }

    /// Sends a report after each change and at regular intervals, until the worker has ended.
    pub async fn send(&self, mut conn: FailoverConnection, state: &WorkerState) {
        let periodic = async {
            while self.send_one(&mut conn, state).await {
                sleep(MIN_INTERVAL).await;
                let remaining = Duration::from_millis(REPORT_INTERVAL_MS) - MIN_INTERVAL;
                let _ = timeout(remaining, state.changed.notified()).await;
            }
        };
        tokio::select! {
            () = periodic => return,
            () = state.wait_for_phase(WorkerPhase::Ended) => {}
        }
        let _ = timeout(FINAL_REPORT_TIMEOUT, self.send_one(&mut conn, state)).await;
    }

    /// Sends one report. Returns false if the broker refused it permanently, so that further reports are pointless.
    async fn send_one(&self, conn: &mut FailoverConnection, state: &WorkerState) -> bool {
        let topic = self.topic.as_str();
        let payload = serde_json::to_vec(&state.report()).unwrap_or_default();
        match conn.produce(topic, topic.as_bytes(), &payload).await {
            Err(error) if !is_transient(&error) => {
                tracing::warn!(%error, "this worker is not shown in the web UI, because its reports are refused");
                false
            }
            _ => true,
        }
    }
}
