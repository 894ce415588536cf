//! A property test of the invariant of delivery: each firing alert that is not silenced has reached each channel that
//! selects it, or that failure is in the consumer's status and was sent to the other channels.
//!
//! The engine has no clock, so time passes only when the test says so. A delivery service responds one tick after a
//! request, so a restart, a takeover or a change of the channels can come between a delivery and its report.

use std::collections::{BTreeMap, HashSet};

use aklight_rules::routing::ChannelRoute;
use proptest::prelude::*;
use serde_json::json;

use super::routing::route;
use super::*;

const CHANNELS: [&str; 3] = ["a", "b", "c"];
const HOSTS: usize = 3;
const GROUP_WAIT_MS: u64 = 2_000;
const TICK_MS: u64 = 1_000;

/// After this many ticks without a notification, none waits for `GROUP_WAIT_MS`.
const SETTLE_TICKS: usize = 4;

const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"

[[rule]]
name = "channel-failing"
match = "cluster/channels/+/+"
field = "state"
fire = "== failing"
"#;

#[derive(Debug, Clone, Copy)]
enum Step {
    Sample {
        host: usize,
        is_high: bool,
    },
    SetBroken {
        channel: usize,
        is_broken: bool,
    },
    /// Gives a channel a selector for one host, or none.
    Route {
        channel: usize,
        host: Option<usize>,
    },
    Silence {
        host: usize,
        seconds: u64,
    },
    Restart,
    Takeover,
    Tick,
    Wait {
        seconds: u64,
    },
    Check,
}

fn step() -> impl Strategy<Value = Step> {
    let channel = || 0..CHANNELS.len();
    prop_oneof![
        5 => (0..HOSTS, any::<bool>()).prop_map(|(host, is_high)| Step::Sample { host, is_high }),
        2 => (channel(), any::<bool>()).prop_map(|(channel, is_broken)| Step::SetBroken { channel, is_broken }),
        2 => (channel(), prop::option::of(0..HOSTS)).prop_map(|(channel, host)| Step::Route { channel, host }),
        1 => (0..HOSTS, 1..300_u64).prop_map(|(host, seconds)| Step::Silence { host, seconds }),
        1 => Just(Step::Restart),
        1 => Just(Step::Takeover),
        6 => Just(Step::Tick),
        1 => (1..200_u64).prop_map(|seconds| Step::Wait { seconds }),
        2 => Just(Step::Check),
    ]
}

fn topic_of(host: usize) -> String {
    format!("metrics/docker/h{host}/cpu")
}

/// The service behind a channel.
#[derive(Default)]
struct Receiver {
    is_broken: bool,
    selected_host: Option<usize>,
    /// The idempotency keys, by which it drops duplicates.
    references: HashSet<String>,
    /// For each topic, whether each notification has reported that its alert fires.
    received: BTreeMap<String, Vec<bool>>,
}

impl Receiver {
    fn knows_firing(&self, topic: &str) -> bool {
        self.received.get(topic).and_then(|states| states.last()) == Some(&true)
    }
}

struct World {
    harness: TestEngine,
    now_ms: u64,
    stored: PredecessorState,
    receivers: [Receiver; CHANNELS.len()],
    unreported: Vec<DeliveryEvent>,
    is_firing: [bool; HOSTS],
    silenced_until_ms: [u64; HOSTS],
    /// How often the alert of each host has fired or resolved.
    changes: [usize; HOSTS],
    fired_ms: [u64; HOSTS],
    /// How often it has resolved within the group wait. A receiver may then get only the resolution.
    short_alerts: [usize; HOSTS],
    /// The events after which it may be unknown whether a notification has arrived.
    interruptions: usize,
}

fn new_setup() -> EngineSetup {
    EngineSetup {
        group_wait_ms: GROUP_WAIT_MS,
        ..EngineSetup::new(RULES)
    }
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            harness: new_setup().standby(NOW_MS),
            now_ms: NOW_MS,
            stored: PredecessorState::default(),
            receivers: Default::default(),
            unreported: Vec::new(),
            is_firing: [false; HOSTS],
            silenced_until_ms: [0; HOSTS],
            changes: [0; HOSTS],
            fired_ms: [0; HOSTS],
            short_alerts: [0; HOSTS],
            interruptions: 0,
        };
        world.start_channels();
        world
    }

    fn start_channels(&mut self) {
        let routes: Vec<ChannelRoute> = (CHANNELS.iter().zip(&self.receivers))
            .map(|(name, receiver)| {
                let selector = receiver
                    .selected_host
                    .map(|host| format!("host=\"h{host}\""));
                route(name, selector.as_deref())
            })
            .collect();
        self.harness.set_channels(&routes);
        self.harness.engine.activate(self.now_ms);
        self.interruptions += usize::from(!self.unreported.is_empty());
        self.unreported.clear();
    }

    fn apply(&mut self, step: Step) {
        let now_ms = self.now_ms;
        match step {
            Step::Sample { host, is_high } => {
                self.changes[host] += usize::from(self.is_firing[host] != is_high);
                if !self.is_firing[host] {
                    self.fired_ms[host] = now_ms;
                } else if !is_high && now_ms - self.fired_ms[host] <= GROUP_WAIT_MS {
                    self.short_alerts[host] += 1;
                }
                self.is_firing[host] = is_high;
                self.harness
                    .sample_at(&topic_of(host), now_ms, if is_high { 90.0 } else { 10.0 });
            }
            Step::SetBroken { channel, is_broken } => self.receivers[channel].is_broken = is_broken,
            Step::Route { channel, host } => {
                self.receivers[channel].selected_host = host;
                self.start_channels();
            }
            Step::Silence { host, seconds } => {
                let until_ms = now_ms + seconds * 1000;
                self.silenced_until_ms[host] = until_ms;
                let selector = format!("host=\"h{host}\"");
                let silence = json!({
                    "action": "silence", "rule": "+", "match": "#", "selector": selector, "until": until_ms
                });
                self.harness
                    .payload_at("actions/alerts", &silence.to_string(), now_ms);
            }
            Step::Restart => {
                let stopped = std::mem::replace(&mut self.harness, new_setup().standby(now_ms));
                self.harness = stopped.stop().standby(now_ms);
                self.start_channels();
            }
            Step::Takeover => {
                let status = serde_json::to_string(&self.harness.engine.status()).expect("JSON");
                self.stored.status = Some(message("consumers/c1", &status));
                self.harness = new_setup().standby(now_ms);
                self.harness.engine.take_over(&self.stored, now_ms);
                self.start_channels();
            }
            Step::Tick => self.tick(TICK_MS),
            Step::Wait { seconds } => self.tick(seconds * 1000),
            Step::Check => self.check(),
        }
        self.commit();
        // Samples of the same time would count as repeated.
        self.now_ms += 2;
    }

    fn tick(&mut self, ms: u64) {
        self.now_ms += ms;
        for event in std::mem::take(&mut self.unreported) {
            self.harness.engine.on_delivery_event(event, self.now_ms);
        }
        self.harness.engine.on_tick(self.now_ms);
        self.commit();
    }

    /// Commits, stores the records, and passes the notifications to the receivers.
    fn commit(&mut self) {
        self.harness.engine.commit(self.now_ms);
        self.harness.publish(&mut self.stored);
        self.harness.acknowledge_events();

        for SendRequest {
            notification,
            maybe_sent,
            ..
        } in self.harness.take_unconfirmed()
        {
            let id = notification.id;
            let name = notification.destination.display_name();
            let channel = CHANNELS
                .iter()
                .position(|other| *other == name)
                .expect("a channel");
            let receiver = &mut self.receivers[channel];
            if receiver.is_broken {
                let reason = "401".to_owned();
                self.unreported.push(DeliveryEvent::Failed {
                    id,
                    reason,
                    maybe_sent,
                });
                self.interruptions += 1;
                continue;
            }

            self.unreported.push(DeliveryEvent::Delivered {
                id,
                confirmed: true,
            });
            if receiver.references.insert(notification.reference("c1")) {
                for alert in notification.alerts() {
                    let states = receiver.received.entry(alert.topic.clone()).or_default();
                    states.push(alert.kind != ChangeKind::Resolved);
                }
            }
        }
    }

    fn is_selected(&self, channel: usize, host: usize) -> bool {
        let selects = |receiver: &Receiver| {
            receiver
                .selected_host
                .is_none_or(|selected| selected == host)
        };
        selects(&self.receivers[channel]) || !self.receivers.iter().any(selects)
    }

    /// Lets some seconds pass, and asserts the invariant. It also holds for resolutions.
    fn check(&mut self) {
        let is_silenced = self
            .silenced_until_ms
            .map(|until_ms| until_ms > self.now_ms);
        // A retry or the end of a silence may begin something new at any time.
        let mut quiet_ticks = 0;
        while quiet_ticks < SETTLE_TICKS {
            self.tick(TICK_MS);
            quiet_ticks = if self.unreported.is_empty() {
                quiet_ticks + 1
            } else {
                0
            };
        }

        let errors = self.harness.engine.status().channel_errors;
        let is_failing = |channel: usize| {
            errors
                .iter()
                .any(|error| error.channel == CHANNELS[channel])
        };
        for (channel, receiver) in self
            .receivers
            .iter()
            .enumerate()
            .filter(|(channel, _)| !is_failing(*channel))
        {
            for host in (0..HOSTS).filter(|host| !is_silenced[*host]) {
                let knows_firing = receiver.knows_firing(&topic_of(host));
                if self.is_firing[host] {
                    assert!(
                        knows_firing || !self.is_selected(channel, host),
                        "{channel} lacks h{host}"
                    );
                } else {
                    assert!(!knows_firing, "{channel} lacks the resolution of h{host}");
                }
            }
            for (other, name) in CHANNELS.iter().enumerate() {
                let knows_failing = receiver.knows_firing(&format!("cluster/channels/c1/{name}"));
                assert_eq!(
                    knows_failing,
                    is_failing(other),
                    "what {channel} knows of {name}"
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_alert_arrives_or_its_failure_does_and_none_too_often(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::new();
        for step in steps {
            world.apply(step);
        }

        // Half an hour after the repair of all channels, none lacks anything.
        for receiver in &mut world.receivers {
            receiver.is_broken = false;
        }
        world.tick(TICK_MS);
        world.tick(1_800_000);
        world.check();
        prop_assert_eq!(world.harness.engine.status().channel_errors, []);

        for receiver in &world.receivers {
            for host in 0..HOSTS {
                let states = receiver.received.get(&topic_of(host)).cloned().unwrap_or_default();
                let repeated = states.windows(2).filter(|pair| pair[0] == pair[1]).count();
                prop_assert!(states.len() - repeated <= world.changes[host], "{states:?}");

                let repeated_resolutions = states.windows(2).filter(|pair| **pair == [false, false]).count();
                let of_short_alerts = repeated_resolutions.min(world.short_alerts[host]);
                prop_assert!(repeated - of_short_alerts <= world.interruptions, "{states:?}");
            }
        }
    }
}
