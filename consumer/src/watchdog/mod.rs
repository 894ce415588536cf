//! The watchdog: notifies every channel when rules have not been evaluated for `--watchdog-timeout`, and again when
//! they are.
//!
//! ```text
//! main loop, lease, cluster poll ─▶ EvalProgress ─▶ OutageDetector ─▶ WatchdogOutbox ─▶ NotificationSender
//! ```
//!
//! The watchdog does not know the ways in which alerting can fail. It only measures the time since the last evaluation
//! (`EvalProgress`), and adds the cause if one was reported. It must work when nothing else does, so it has its own
//! thread, runtime and HTTP clients, needs no broker, and leaves the disk and the console to other threads. Its
//! notifications bypass the engine, so silences, quiet hours and the routing of rules do not apply to them.
//!
//! An open incident is saved in a file if the disk allows it. A consumer that is restarted, which is how many incidents
//! end, then reports the recovery and does not report the failure again.
//!
//! The watchdog cannot report the failure of its own process or host. So `aklight serve` and `aklight up` run it
//! outside the consumer's process ([`SupervisorWatchdog`]). The heartbeat URL covers the rest.

mod detector;
mod outbox;
mod progress;
mod restarts;
mod supervised;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::format::format_elapsed;
use aklight_client::{ClientConfig, ConnectionPool, parse_brokers};
use aklight_common::clock::SharedClock;
use aklight_notify::console::Console;
use aklight_notify::sender::{DeliveryEvent, NotificationSender, SendRequest};
use aklight_notify::{Destination, NOTIFICATIONS_MAX, Notifier, RetryPolicy};
use aklight_protocol::api::{SettingKind, SettingView};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::monitoring::topics::HISTORY_PREFIX;
use aklight_protocol::wire::command::check_client_id;
use aklight_rules::alert::{Alert, AlertHandlingState};
use aklight_rules::{ChangeKind, Severity};
use detector::{OutageDetector, OutageTransition};
use outbox::WatchdogOutbox;
pub(crate) use progress::{EvalProgress, FailureSource};
pub use restarts::ProcessRestarts;
pub use supervised::SupervisorWatchdog;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tracing::error;

use crate::ConsumerArgs;
use crate::alerts::encoding::{has_other_version, to_versioned_json};
use crate::alerts::state_file;
use crate::stored_settings::{self, ChannelClient};

/// The length of the id that Docker uses as the host name of a container.
const CONTAINER_ID_LENGTH: usize = 12;

/// How often the watchdog checks the progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a notification is retried. Other alerts are abandoned after half an hour, but an outage of the network can
/// last longer and cut off the brokers and the channels together.
const RETRY_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// How long the watchdog waits for the file of the previous run, because the disk may hang.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the file of the stored channels is read. It is half of the shortest timeout.
const STORED_CHANNELS_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a failed write of the file.
const SAVE_BACKOFF: Duration = Duration::from_secs(5);

/// Starts the consumer's own watchdog, or the reports to that of its supervisor. Returns whether the watchdog has a
/// channel other than the console. A channel whose settings are invalid is skipped.
///
/// # Errors
/// If the thread or its runtime cannot be created.
pub(crate) fn start(
    args: &ConsumerArgs,
    progress: &EvalProgress,
    clock: &SharedClock,
) -> std::io::Result<bool> {
    if !args.supervised {
        return start_thread(args, progress, clock);
    }
    supervised::start_reporting(progress.clone(), Arc::clone(clock))?;
    let (notifiers, _) = args.channels.resolve_each(&RetryPolicy::default(), clock);
    Ok(!notifiers.is_empty())
}

/// Starts the watchdog's thread, which runs until the process exits. Returns whether it has a channel.
fn start_thread(
    args: &ConsumerArgs,
    progress: &EvalProgress,
    clock: &SharedClock,
) -> std::io::Result<bool> {
    let policy = RetryPolicy {
        age_max: RETRY_AGE_MAX,
        ..RetryPolicy::default()
    };
    let (notifiers, errors) = args.channels.resolve_each(&policy, clock);
    let has_channels = !notifiers.is_empty();
    let (events_tx, events) = mpsc::channel(NOTIFICATIONS_MAX);
    let watchdog = Watchdog {
        args: args.clone(),
        progress: progress.clone(),
        clock: Arc::clone(clock),
        policy,
        has_invalid_channels: !errors.is_empty(),
        own_notifiers: notifiers,
        stored_channels: Vec::new(),
        sender_tasks: JoinSet::new(),
        senders: Vec::new(),
        events_tx,
        outbox: WatchdogOutbox::default(),
        in_flight: HashSet::new(),
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let thread = std::thread::Builder::new().name("watchdog".to_owned());
    thread.spawn(move || runtime.block_on(watchdog.run(events)))?;
    Ok(has_channels)
}

struct Watchdog {
    args: ConsumerArgs,
    progress: EvalProgress,
    clock: SharedClock,
    policy: RetryPolicy,
    has_invalid_channels: bool,
    own_notifiers: Vec<Notifier>,
    stored_channels: Vec<SettingView>,
    sender_tasks: JoinSet<()>,
    /// Each recipient, with the queue of the task that sends to it.
    senders: Vec<(Destination, mpsc::Sender<SendRequest>)>,
    events_tx: mpsc::Sender<DeliveryEvent>,
    outbox: WatchdogOutbox,
    /// The ids of the notifications that a sender task has.
    in_flight: HashSet<u64>,
}

impl Watchdog {
    async fn run(mut self, mut events: mpsc::Receiver<DeliveryEvent>) {
        let started_ms = self.clock.monotonic_ms();
        self.add_senders();
        let (stored_tx, mut stored) = mpsc::channel(1);
        let (outbox_tx, outbox_rx) = watch::channel(WatchdogOutbox::default());

        // An invalid id is reported like every other invalid setting, and must not become a path.
        if self.args.persistent && check_client_id(self.args.id.as_bytes()).is_ok() {
            let path = state_file::watchdog_path(&self.args.offsets_dir, &self.args.id);
            tokio::spawn(watch_stored_channels(
                Arc::new(self.args.clone()),
                stored_tx,
            ));
            if let Ok(Some(channels)) = tokio::time::timeout(LOAD_TIMEOUT, stored.recv()).await {
                self.set_stored_channels(channels);
            }

            let content = load(path.clone()).await.unwrap_or_default();
            if has_other_version(&content) {
                error!(
                    "{} was written by another version of AKLight, so the watchdog does not save its state: move \
                     the file away, and restart",
                    path.display()
                );
            } else {
                self.outbox = serde_json::from_slice(&content).unwrap_or_default();
                self.outbox.resume(&self.destinations());
                tokio::spawn(save(path, outbox_rx));
            }
        }

        let is_down = self.outbox.firing().is_some();
        let mut detector = OutageDetector::new(self.args.watchdog_timeout, started_ms, is_down);
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = check.tick() => {
                    let now_ms = self.clock.monotonic_ms();
                    if let Some(transition) = detector.observe(now_ms, self.progress.evaluated_ms()) {
                        self.notify(transition);
                    }
                }
                Some(event) = events.recv() => self.on_delivery_event(event),
                Some(channels) = stored.recv() => self.set_stored_channels(channels),
            }

            self.dispatch();
            if *outbox_tx.borrow() != self.outbox {
                outbox_tx.send_replace(self.outbox.clone());
            }
        }
    }

    fn destinations(&self) -> Vec<Destination> {
        self.senders
            .iter()
            .map(|(destination, _)| destination.clone())
            .collect()
    }

    /// Starts all sender tasks anew if the stored channels have changed.
    fn set_stored_channels(&mut self, channels: Vec<SettingView>) {
        if channels != self.stored_channels {
            self.stored_channels = channels;
            self.sender_tasks = JoinSet::new();
            self.senders.clear();
            self.in_flight.clear();
            self.add_senders();
            self.outbox.resume(&self.destinations());
        }
    }

    /// Starts a sender task for each channel that has none yet.
    fn add_senders(&mut self) {
        let Self {
            args,
            policy,
            clock,
            stored_channels,
            ..
        } = &*self;
        let own = self
            .own_notifiers
            .iter()
            .map(|notifier| ChannelClient::own(args, notifier.clone()))
            .filter(|own| {
                stored_channels
                    .iter()
                    .all(|view| view.name != own.route.name)
            });
        let stored = stored_channels
            .iter()
            .flat_map(|view| ChannelClient::stored(args, view, policy, clock));
        let clients: Vec<_> = own.chain(stored).collect();

        for ChannelClient {
            notifier, ui_url, ..
        } in clients
        {
            let mut destinations = notifier.destinations();
            let existing = self.destinations();
            destinations.retain(|destination| !existing.contains(destination));
            if destinations.is_empty() {
                continue;
            }

            let (requests, queue) = mpsc::channel(NOTIFICATIONS_MAX);
            self.senders
                .extend(destinations.into_iter().map(|to| (to, requests.clone())));
            let policy = self.policy.clone();
            let clock = Arc::clone(&self.clock);
            let sender = NotificationSender::new(&self.args.id, notifier, policy, clock);
            self.sender_tasks.spawn(
                sender
                    .with_ui_url(ui_url)
                    .run(queue, self.events_tx.clone()),
            );
        }
    }

    fn notify(&mut self, transition: OutageTransition) {
        if self.has_invalid_channels {
            // The file of a secret may have appeared since the start.
            let (notifiers, errors) = self.args.channels.resolve_each(&self.policy, &self.clock);
            self.own_notifiers = notifiers;
            self.has_invalid_channels = !errors.is_empty();
            self.add_senders();
        }

        let Some(alert) = self.build_alert(transition) else {
            return;
        };
        self.outbox
            .push(&alert, &self.destinations(), &self.args.id);

        let output = self.args.output;
        // A blocked standard output may be the very reason for the notification.
        spawn_blocking(move || {
            let out = anstream::AutoStream::auto(std::io::stdout());
            let prints_samples = false;
            Console::new(Box::new(out), output, prints_samples).print_alert(&alert)
        });
    }

    fn build_alert(&self, transition: OutageTransition) -> Option<Alert> {
        let id = &self.args.id;
        let installation = installation_name(&self.args);
        let at_ms = self.clock.wall_ms();
        let OutageTransition::Down { for_ms } = transition else {
            let firing = self.outbox.firing()?.clone();
            self.record_outage(&firing, at_ms);
            return Some(Alert {
                kind: ChangeKind::Resolved,
                at_ms,
                custom_text: format!("{installation}: alerting works again"),
                context: String::new(),
                ..firing
            });
        };

        let (source, cause) = self.progress.cause();
        let rule = if source == FailureSource::Cluster {
            "majority-lost"
        } else {
            "alerting-down"
        };
        let topic = MonitoringTopic::ConsumerStatus { consumer: id }.to_string();
        let text = format!("{installation}: alerting is down");
        Some(Alert {
            value: (for_ms / 1000) as f64,
            unit: "s".to_owned(),
            limit: humantime::format_duration(self.args.watchdog_timeout).to_string(),
            is_absence_rule: true,
            since_ms: Some(at_ms.saturating_sub(for_ms)),
            context: cause,
            ..Alert::custom(rule, &topic, Severity::Critical, text, at_ms)
        })
    }

    /// Stores an outage that has ended as a resolved alert, to which its notifications link. No broker may have been able
    /// to store it earlier.
    fn record_outage(&self, firing: &Alert, ended_ms: u64) {
        let elapsed_ms = ended_ms.saturating_sub(firing.since_ms.unwrap_or(firing.at_ms));
        let elapsed = format_elapsed(elapsed_ms / 1000);
        let installation = installation_name(&self.args);
        let outage = Alert {
            kind: ChangeKind::Resolved,
            at_ms: ended_ms,
            custom_text: format!("{installation}: alerting was down for {elapsed}"),
            ..firing.clone()
        };

        let (Ok(brokers), Ok(topic)) = (parse_brokers(&self.args.brokers), outage.record_topic())
        else {
            return;
        };
        let config = ClientConfig {
            login: self.args.login.login(),
            ..ClientConfig::new(brokers, &self.args.id)
        };
        let payload = outage.record_payload(&self.args.id, &AlertHandlingState::default(), None);
        tokio::spawn(async move {
            let pool = ConnectionPool::new(config);
            let key = topic.as_str().as_bytes();
            for topic in [topic.to_string(), format!("{HISTORY_PREFIX}{topic}")] {
                if let Err(error) = pool.produce(&topic, key, payload.as_bytes()).await {
                    error!(%error, "the outage cannot be added to the history of alerts");
                }
            }
        });
    }

    /// Passes the oldest notification of each recipient to its sender task. The next one must wait, because it
    /// could overtake that one.
    fn dispatch(&mut self) {
        for (destination, requests) in &self.senders {
            let Some(notification) = self.outbox.next(destination) else {
                continue;
            };
            if !self.in_flight.contains(&notification.id) {
                let request = SendRequest::new(notification.clone(), !notification.unsent);
                if requests.try_send(request).is_ok() {
                    self.in_flight.insert(notification.id);
                }
            }
        }
    }

    fn on_delivery_event(&mut self, event: DeliveryEvent) {
        let id = match event {
            DeliveryEvent::Delayed { .. } => return,
            DeliveryEvent::Failed { id, reason, .. } => {
                error!(reason, "a notification of the watchdog cannot be delivered");
                id
            }
            DeliveryEvent::Accepted { id, .. }
            | DeliveryEvent::Withdrawn { id }
            | DeliveryEvent::Delivered { id, .. } => id,
        };
        self.in_flight.remove(&id);
        self.outbox.remove(id);
    }
}

/// Names this installation for a user who has several, as in `AKLight on vm`. The host of the web UI's address comes
/// first, because a container does not know the name of its host.
fn installation_name(args: &ConsumerArgs) -> String {
    match args.channels.public_host().or_else(host_name) {
        Some(host) => format!("AKLight on {host}"),
        None => "AKLight".to_owned(),
    }
}

/// Returns the name of this host, unless it is the id of a container, which means nothing to a user.
fn host_name() -> Option<String> {
    let name = nix::unistd::gethostname().ok()?.into_string().ok()?;
    let is_container_id =
        name.len() == CONTAINER_ID_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    (!is_container_id).then_some(name)
}

/// Sends the consumer's copy of the stored channels at regular intervals.
async fn watch_stored_channels(args: Arc<ConsumerArgs>, channels: mpsc::Sender<Vec<SettingView>>) {
    loop {
        let args = Arc::clone(&args);
        // A copy that cannot be read, as after a disk error, must not remove the channels.
        let loaded = spawn_blocking(move || {
            let channels = stored_settings::load(&args, SettingKind::Channels);
            let is_unreadable =
                channels.is_empty() && crate::has_stored_channel(&args.offsets_dir, &args.id);
            (!is_unreadable).then_some(channels)
        });
        if let Ok(Some(loaded)) = loaded.await {
            let _ = channels.send(loaded).await;
        }
        tokio::time::sleep(STORED_CHANNELS_INTERVAL).await;
    }
}

/// Reads the state that the previous run saved. Returns `None` if there is none, or if it cannot be read in time.
async fn load(path: PathBuf) -> Option<Vec<u8>> {
    let read = spawn_blocking(move || state_file::read_companion(&path));
    tokio::time::timeout(LOAD_TIMEOUT, read)
        .await
        .ok()?
        .ok()?
        .ok()
}

/// Saves each new state. Failures are not logged, because the engine reports an unwritable directory already.
async fn save(path: PathBuf, mut states: watch::Receiver<WatchdogOutbox>) {
    while states.changed().await.is_ok() {
        let path = path.clone();
        let state = states.borrow_and_update().clone();
        let content = if state.is_empty() {
            None
        } else {
            Some(to_versioned_json(&state))
        };
        let written =
            spawn_blocking(move || state_file::write_companion(&path, content.as_deref()));
        if !matches!(written.await, Ok(Ok(()))) {
            tokio::time::sleep(SAVE_BACKOFF).await;
            states.mark_changed();
        }
    }
}
