//! Runs checks: those that the cluster stores for this host, and those in the labels of containers.
//!
//! Each check has a task of its own, and each probe one deadline, so a server that hangs delays nothing else. Every
//! probe looks its name up and connects anew, without a proxy.

mod http;
mod probe;

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use aklight_checks::probe::{INTERVAL_DEFAULT, Probe};
use aklight_checks::result::{ProbeResult, ProbeSource};
use aklight_protocol::api::{CheckSetting, SettingView};
use serde::Deserialize as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::SampleSink;
use crate::ticker::TimestampAligner;

/// The time between the first probes of checks that start together. It spreads 500 checks over five seconds, and they
/// keep these distances.
const START_DISTANCE: Duration = Duration::from_millis(10);

/// A check that this agent is asked to run.
#[derive(Debug, Clone)]
pub(crate) struct CheckTarget {
    source: ProbeSource,
    /// Differs whenever the definition does.
    revision: String,
    /// The reason if the check cannot be run. It is reported in place of a result, where users look for one.
    probe: Result<Probe, String>,
}

impl CheckTarget {
    pub(super) fn from_setting(view: &SettingView, host: &str) -> Self {
        let parse = || {
            if let Some(error) = &view.error {
                return Err(error.clone());
            }
            // The error of the parser may quote a secret.
            let setting = CheckSetting::deserialize(&view.value)
                .map_err(|_| "the check has unknown fields: upgrade this agent")?;
            Probe::from_setting(&setting).map_err(|error| error.to_string())
        };

        Self {
            source: ProbeSource {
                name: view.name.clone(),
                host: host.to_owned(),
                is_container: false,
            },
            revision: format!("{} {:?}", view.revision, view.error),
            probe: parse(),
        }
    }

    /// Returns the check that the label of a container defines. `address` is that of the container.
    pub(crate) fn from_container(
        label: &str,
        address: Option<IpAddr>,
        container: &str,
        host: &str,
    ) -> Self {
        Self {
            source: ProbeSource {
                name: container.to_owned(),
                host: host.to_owned(),
                is_container: true,
            },
            revision: format!("{address:?} {label}"),
            probe: match address {
                Some(address) => Probe::from_label(label, address),
                None => Err("the container has no network address".to_owned()),
            },
        }
    }
}

/// The tasks of the checks. Dropping a sender ends its task.
#[derive(Default)]
pub(super) struct CheckTasks(HashMap<ProbeSource, watch::Sender<CheckTarget>>);

impl CheckTasks {
    /// Replaces the checks. A changed one keeps its task, so that its records stay in order.
    pub(super) fn replace(&mut self, targets: Vec<CheckTarget>, sink: &SampleSink) {
        let mut previous = std::mem::take(&mut self.0);
        let mut delay = Duration::ZERO;
        for target in targets {
            let source = target.source.clone();
            let sender = if let Some(sender) = previous.remove(&source) {
                if sender.borrow().revision != target.revision {
                    sender.send_replace(target);
                }
                sender
            } else {
                let (sender, receiver) = watch::channel(target);
                tokio::spawn(run(receiver, sink.clone(), delay));
                delay += START_DISTANCE;
                sender
            };
            self.0.insert(source, sender);
        }
    }
}

/// Runs a check, at once after each change, until its sender is dropped.
async fn run(mut targets: watch::Receiver<CheckTarget>, sink: SampleSink, delay: Duration) {
    sleep(delay).await;
    let mut previous = ProbeResult::default();
    loop {
        let target = targets.borrow_and_update().clone();
        let has_ended = tokio::select! {
            changed = targets.changed() => changed.is_err(),
            () = probe_repeatedly(&target, &mut previous, &sink) => true,
        };

        if has_ended {
            let end = ProbeResult::default();
            let now_ms = sink.clock.wall_ms();
            sink.send(
                target
                    .source
                    .record(&end, &previous, now_ms, INTERVAL_DEFAULT),
            )
            .await;
            return;
        }
    }
}

async fn probe_repeatedly(target: &CheckTarget, previous: &mut ProbeResult, sink: &SampleSink) {
    let CheckTarget { source, probe, .. } = target;
    let interval = probe
        .as_ref()
        .map_or(INTERVAL_DEFAULT, |probe| probe.interval);
    let mut aligner = TimestampAligner::new(interval);
    let mut due = Instant::now();
    loop {
        let ts_ms = aligner.align(sink.clock.wall_ms());
        let result = match probe {
            // The state of a probe is large, and most checks wait most of the time.
            Ok(probe) => Box::pin(probe::run(probe, source.is_container)).await,
            Err(error) => ProbeResult::unknown(error),
        };
        if result.success.is_none() && result.error != previous.error {
            warn!("the check {} cannot be run: {}", source.name, result.error);
        }

        sink.send(source.record(&result, previous, ts_ms, interval))
            .await;
        *previous = result;

        due = (due + interval).max(Instant::now());
        sleep_until(due).await;
    }
}
