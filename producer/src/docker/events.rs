//! Events of containers, and each container's measurements of the last minute. The measurements are
//! attached to the record of a `die` event, and to the records of some other events.

use std::collections::VecDeque;

use aklight_protocol::monitoring::{ContainerEventKind, ContainerEventRecord, UNHEALTHY};
use bollard::models::EventMessage;

use super::details::ContainerDetails;
use crate::sample::Sample;

/// The maximum number of samples that are kept for a container: one minute at one sample a second.
const RECENT_SAMPLES_MAX: usize = 60;

/// The maximum age of the recent samples that are included in the record of a container's event.
const RECENT_MS_MAX: u64 = 61_000;

/// The actions of the events that are requested from the container engine, under both their Docker and their Podman
/// names. Docker treats `health_status` as a prefix, which matches all events whose names begin with it. The main
/// purpose of the list is to exclude `exec_…` events, because every health check causes three of them.
pub(crate) const EVENT_ACTIONS: [&str; 15] = [
    "create",
    "start",
    "kill",
    "stop",
    "die",
    "died",
    "oom",
    "restart",
    "destroy",
    "remove",
    "rename",
    "update",
    "pause",
    "unpause",
    "health_status",
];

/// The kind of a container's event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineEventKind {
    /// The container was started.
    Start,
    /// The given signal was sent to the container; `None` if the container engine does not name the signal.
    Kill(Option<i64>),
    /// The container was stopped.
    Stop,
    /// The container's main process exited with this exit code; `None` if the container engine does not give the code.
    Die(Option<i64>),
    /// The kernel OOM-killed a process of the container.
    Oom,
    /// The container was restarted by a user, or automatically by Podman.
    Restart,
    /// The container was removed.
    Destroy,
    /// The container's health status changed to the given value; `None` if the container engine does not give it.
    Health(Option<String>),
    /// Any other action, such as create, rename, update or pause. No event record is written for this.
    Change,
}

/// An event of a container, and its time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerEvent {
    /// The kind of the event.
    pub action: EngineEventKind,
    /// Unix time in milliseconds.
    pub ts_ms: u64,
}

impl ContainerEvent {
    /// Converts an event of the container engine.
    pub(crate) fn new(event: &EventMessage) -> Self {
        let attribute = |name| event.actor.as_ref()?.attributes.as_ref()?.get(name);
        let number = |name| attribute(name)?.parse().ok();
        let action = match event.action.as_deref().unwrap_or_default() {
            "start" => EngineEventKind::Start,
            "kill" => EngineEventKind::Kill(number("signal")),
            "stop" => EngineEventKind::Stop,
            "die" => EngineEventKind::Die(number("exitCode")),
            // Podman's own names.
            "died" => EngineEventKind::Die(number("exitCode").or(number("containerExitCode"))),
            "oom" => EngineEventKind::Oom,
            "restart" => EngineEventKind::Restart,
            "destroy" | "remove" => EngineEventKind::Destroy,
            action => match action.split_once("health_status") {
                // Docker writes `health_status: unhealthy`. Podman has the status in a separate attribute.
                Some((_, status)) if !status.is_empty() => {
                    EngineEventKind::Health(Some(status.trim_start_matches([':', ' ']).to_owned()))
                }
                Some(_) => EngineEventKind::Health(attribute("health_status").cloned()),
                None => EngineEventKind::Change,
            },
        };
        Self {
            action,
            ts_ms: event_nanos(event) / 1_000_000,
        }
    }
}

/// Returns the Unix time of an event in nanoseconds. It is a whole second if the container engine gives no exact time.
pub(crate) fn event_nanos(event: &EventMessage) -> u64 {
    let nanos = match event.time_nano {
        Some(nanos) if nanos > 0 => nanos,
        _ => event.time.unwrap_or(0).saturating_mul(1_000_000_000),
    };
    u64::try_from(nanos).unwrap_or(0)
}

pub(crate) fn container_id(event: &EventMessage) -> &str {
    event
        .actor
        .as_ref()
        .and_then(|actor| actor.id.as_deref())
        .unwrap_or_default()
}

/// The kinds of event that the producer reports on a container's `events` topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReportedEvent<'a> {
    Start,
    Stop,
    /// The container exited. The event record shows the container's state right after it exited.
    Die,
    /// The kernel OOM-killed a process of the container.
    Oom,
    /// The container was restarted by a user or by the container engine. For a restart by the engine, the
    /// producer writes this event instead of a `start` event.
    Restart,
    Destroy,
    /// The container's health status changed to the given value.
    Health(&'a str),
}

impl ReportedEvent<'_> {
    fn kind(self) -> ContainerEventKind {
        match self {
            Self::Start => ContainerEventKind::Start,
            Self::Stop => ContainerEventKind::Stop,
            Self::Die => ContainerEventKind::Die,
            Self::Oom => ContainerEventKind::Oom,
            Self::Restart => ContainerEventKind::Restart,
            Self::Destroy => ContainerEventKind::Destroy,
            Self::Health(_) => ContainerEventKind::Health,
        }
    }

    pub(crate) fn to_sample(
        self,
        ts_ms: u64,
        container: &ContainerDetails,
        recent: &RecentUsage,
    ) -> Sample {
        let mut record = ContainerEventRecord {
            ts: ts_ms,
            value: 1,
            unit: "event",
            kind: Some(self.kind()),
            image: container.image.clone(),
            restarts: Some(container.restarts),
            ..ContainerEventRecord::default()
        };

        match self {
            Self::Die => {
                record.exit_code = container.known_exit_code();
                record.oom_killed = Some(container.oom_killed);
                record.failed = Some(container.is_failed());
                recent.add_to(&mut record);
            }
            Self::Oom | Self::Restart => recent.add_to(&mut record),
            Self::Health(health) => {
                record.health = Some(health.to_owned());
                if health == UNHEALTHY {
                    record.health_output = container.failed_check_output().map(str::to_owned);
                    recent.add_to(&mut record);
                }
            }
            Self::Start | Self::Stop | Self::Destroy => {}
        }
        Sample::from_payload(&record)
    }
}

/// The CPU and memory use of a container in the last minute.
#[derive(Debug, Default)]
pub(crate) struct RecentUsage {
    samples: VecDeque<RecentMeasurement>,
}

/// The CPU and memory use of a container at one time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecentMeasurement {
    pub(crate) ts_ms: u64,
    pub(crate) cpu_percent: f64,
    pub(crate) memory_percent: f64,
    pub(crate) memory_bytes: u64,
}

impl RecentUsage {
    /// Adds a measurement of CPU and memory. Drops the oldest one if the list is full.
    pub(crate) fn push(&mut self, measurement: RecentMeasurement) {
        if self.samples.len() == RECENT_SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(measurement);
    }

    /// Returns the last measured memory use, in percent of the limit.
    pub(crate) fn memory(&self) -> Option<f64> {
        self.samples.back().map(|sample| sample.memory_percent)
    }

    fn add_to(&self, record: &mut ContainerEventRecord) {
        let recent: Vec<_> = self
            .samples
            .iter()
            .filter(|sample| record.ts < sample.ts_ms + RECENT_MS_MAX)
            .collect();

        record.last_cpu = Some(recent.iter().map(|sample| sample.cpu_percent).collect());
        record.last_memory = Some(recent.iter().map(|sample| sample.memory_percent).collect());
        record.last_memory_bytes = Some(recent.iter().map(|sample| sample.memory_bytes).collect());
        record.last_ts = recent.last().map(|sample| sample.ts_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::super::details::ContainerExit;
    use super::super::details::tests::running;
    use super::*;

    fn event(json: serde_json::Value) -> ContainerEvent {
        ContainerEvent::new(&serde_json::from_value(json).expect("an event"))
    }

    #[test]
    fn docker_and_podman_actions_are_parsed() {
        let die = event(serde_json::json!({
            "Type": "container", "Action": "die", "scope": "local", "time": 5,
            "timeNano": 5_000_000_123_u64,
            "Actor": {"ID": "ab", "Attributes": {"exitCode": "137", "name": "web"}},
        }));
        assert_eq!(
            die,
            ContainerEvent {
                action: EngineEventKind::Die(Some(137)),
                ts_ms: 5000
            }
        );

        let action = |status: &str| event(serde_json::json!({"Action": status, "time": 7})).action;
        assert_eq!(action("died"), EngineEventKind::Die(None));
        assert_eq!(action("remove"), EngineEventKind::Destroy);
        assert_eq!(action("kill"), EngineEventKind::Kill(None));

        let kill = serde_json::json!({"Action": "kill", "Actor": {"Attributes": {"signal": "1"}}});
        assert_eq!(event(kill).action, EngineEventKind::Kill(Some(1)));
        assert_eq!(
            action("health_status: unhealthy"),
            EngineEventKind::Health(Some("unhealthy".to_owned()))
        );
        assert_eq!(action("health_status"), EngineEventKind::Health(None));

        let podman = serde_json::json!({"Action": "health_status", "time": 7,
            "Actor": {"Attributes": {"health_status": "healthy"}}});
        assert_eq!(
            event(podman).action,
            EngineEventKind::Health(Some("healthy".to_owned()))
        );
        assert_eq!(action("rename"), EngineEventKind::Change);
        assert_eq!(
            event(serde_json::json!({"Action": "oom", "time": 7})).ts_ms,
            7000
        );
    }

    fn killed() -> ContainerDetails {
        running("ab", "web").as_exited(ContainerExit {
            code: 137,
            oom_killed: true,
            stop_requested: Some(false),
        })
    }

    #[test]
    fn an_exit_is_reported_with_the_last_minute_only() {
        let mut recent = RecentUsage::default();
        for second in 0..100_u64 {
            recent.push(RecentMeasurement {
                ts_ms: second * 1000,
                cpu_percent: second as f64,
                memory_percent: 2.0,
                memory_bytes: 7,
            });
        }

        let die = |ts_ms| -> serde_json::Value {
            let record = ReportedEvent::Die.to_sample(ts_ms, &killed(), &recent);
            serde_json::from_str(&record.to_json()).expect("JSON")
        };
        let full = die(99_500);
        assert_eq!(full["event"], "die");
        assert_eq!(full["exit_code"], 137);
        assert_eq!(
            (full["oom_killed"].as_u64(), full["failed"].as_u64()),
            (Some(1), Some(1))
        );

        let cpu: Vec<u64> = serde_json::from_value(full["last_cpu"].clone()).expect("numbers");
        assert_eq!(cpu, (40..100).collect::<Vec<u64>>());
        assert_eq!(full["last_ts"], 99_000);
        let later = die(150_000);
        assert_eq!(later["last_cpu"].as_array().map(Vec::len), Some(10));

        let long_after = die(1_000_000);
        assert_eq!(long_after["last_cpu"], serde_json::json!([]));
        assert_eq!(long_after.get("last_ts"), None);
    }

    #[test]
    fn the_longest_exit_record_fits_one_pipe_write() {
        let mut recent = RecentUsage::default();
        for second in 0..60 {
            recent.push(RecentMeasurement {
                ts_ms: second,
                cpu_percent: 12_345.67,
                memory_percent: 99.99,
                memory_bytes: 1 << 42,
            });
        }
        let record = ReportedEvent::Die
            .to_sample(1, &killed(), &recent)
            .to_json();
        assert!(record.len() < 3000, "{}", record.len());
    }
}
