//! Runs a consumer: handles signals, time, the connections to brokers and the tasks that send notifications.
//!
//! Of several consumers with the same id, only one is active and subscribes (see [`crate::lease`]). While a consumer
//! does not know whether it is still the active one, it processes no more records (see module `lease_task`). Consumers
//! that keep no state are always active.
//!
//! The tokio runtime has two workers, because the consumer's main loop may block on a disk or a stopped terminal, and
//! alerts must still be sent meanwhile. The [`crate::watchdog`] has a thread of its own.

mod activity;
mod clock_jump;
mod cluster;
mod lease_task;
mod log_context;
mod log_rules;
mod probe;
mod process;
mod replies;
mod rule_groups;
mod settings_sync;
mod subscription;

use std::collections::VecDeque;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use activity::{LoopActivity, send_heartbeats};
use aklight_app::file_mode;
use aklight_app::keep_alive::KeepAlive;
use aklight_client::{Client, ClientConfig, Consumer, ConsumerEvent, PartitionInfo};
use aklight_common::clock::SharedClock;
use aklight_common::text::with_causes;
use aklight_common::{Offset, PartitionId, Pattern, Topic};
use aklight_notify::NOTIFICATIONS_MAX;
use aklight_notify::console::Console;
use aklight_notify::sender::DeliveryEvent;
use aklight_protocol::monitoring::ConsumerStatus;
use aklight_protocol::wire::{ErrorCode, WireError};
use aklight_rules::RuleSet;
use aklight_rules::query::RuleGroup;
use anyhow::bail;
use clock_jump::ClockJumpDetector;
use lease_task::{LeaseTask, lease_changed};
use log_rules::{LogRuleRunner, next_log_result};
use process::SignalHandlers;
pub use process::run;
use rule_groups::{GroupRunner, next_query_result};
use settings_sync::{EffectiveSettings, StoredSettings};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{debug, error, info, warn};

use crate::ConsumerArgs;
use crate::alert_events::publish_alert_events;
use crate::alerts::state::ALERT_EVENTS_MAX;
use crate::alerts::{AlertEvent, ConsumerState, StateFile, state_file};
use crate::engine::{COMMIT_INTERVAL, Engine, EngineParts, LaggingPartition, NotifierHandle};
use crate::lease::{Lease, LeaseStatus, run_lease_task};
use crate::settings::ConsumerSettings;
use crate::user_files::load_rules;
use crate::watchdog::EvalProgress;

/// How often the consumer checks for missing samples and due notifications. It is the resolution of all durations in rules.
const TICK: Duration = Duration::from_millis(500);
const TICKS_PER_COMMIT: u32 = (COMMIT_INTERVAL.as_millis() / TICK.as_millis()) as u32;
/// Before a new alert is written to the state file, up to this many waiting records are processed. If they cause
/// further alerts, one write stores all of them. Processing this many records takes about a millisecond.
const BATCH_MAX: usize = 256;
/// How long the shutdown waits for outstanding replies from delivery services and the broker.
const DRAIN_GRACE: Duration = Duration::from_secs(2);
/// How long the shutdown waits until the broker has confirmed the last acknowledgements.
const CLOSE_GRACE: Duration = Duration::from_secs(4);

/// What the tasks of a consumer share.
struct ConsumerContext {
    args: Arc<ConsumerArgs>,
    config: ClientConfig,
    clock: SharedClock,
}

impl ConsumerSettings {
    /// Runs the main loop until a signal or an error ends it. Every task that it has started then ends too.
    async fn run(
        self,
        signals: &mut SignalHandlers,
        keep_alive: &mut KeepAlive,
        progress: EvalProgress,
    ) -> anyhow::Result<ExitCode> {
        let Self {
            args,
            config,
            rules,
            notifiers,
            heartbeat,
            policy,
            clock,
        } = self;
        file_mode::restrict(&args.offsets_dir, |name| {
            state_file::is_consumer_file(&args.offsets_dir, name)
        });
        let now_ms = clock.wall_ms();
        let (store, state) = open_state(&args, now_ms)?;

        let args = Arc::new(args);
        let context = ConsumerContext {
            args: Arc::clone(&args),
            config: config.clone(),
            clock: Arc::clone(&clock),
        };
        let (events_tx, events) = mpsc::channel(NOTIFICATIONS_MAX);
        let (replies_tx, replies) = mpsc::channel(1);
        let mut settings =
            EffectiveSettings::new(context, rules, notifiers, policy, events_tx, replies_tx);
        let (mut rules, handles) = settings.apply();
        log_start(&args, &rules, &handles);

        let mut tasks = JoinSet::new();
        let publisher = start_event_publisher(&mut tasks, &config, &clock, &state);
        let polled_states = start_cluster_poll(&mut tasks, &args, &config, &clock, &progress);
        let (updates_tx, settings_updates) = mpsc::channel(1);
        if args.persistent {
            tasks.spawn(settings.poller(updates_tx));
        }
        if let Some(heartbeat) = heartbeat {
            let sender = send_heartbeats(heartbeat, progress.clone(), Arc::clone(&clock));
            tasks.spawn(sender);
        }

        let groups = std::mem::take(&mut rules.groups);
        let parts = EngineParts {
            rules,
            state,
            store,
            console: open_console(&args),
            group_wait_ms: u64::try_from(args.group_wait.as_millis()).unwrap_or(u64::MAX),
            notifiers: handles,
            alert_events: publisher.events,
        };
        let instance = parts.state.producer.clone();
        let mut engine = Engine::new(parts, now_ms);
        engine.set_unusable_channels(settings.unusable_channels());
        if args.has_custom_patterns() {
            engine.set_series_scope(args.patterns.clone());
        }

        let lease_task = if args.persistent {
            let task = start_lease_task(&settings.context, &instance, engine.status(), &progress)?;
            Some(task)
        } else {
            engine.activate(now_ms);
            None
        };

        let main_loop = MainLoop {
            started_ms: clock.monotonic_ms(),
            reads_all_samples: args.samples || !args.persistent || args.has_custom_patterns(),
            args,
            config,
            clock_jumps: ClockJumpDetector::new(Arc::clone(&clock)),
            clock,
            lines_counted_ms: engine.last_evaluation_ms(),
            log_rule_runner: None,
            engine,
            lease_task,
            groups,
            group_runner: None,
            recorded_results: rule_groups::RecordedResults::default(),
            subscription: None,
            subscribed: Vec::new(),
            buffered: VecDeque::new(),
            progress,
            activity: LoopActivity::default(),
            polled_states,
            connected: false,
            is_evaluating: false,
            takeovers: 0,
            logged_standby: false,
            logged_status: None,
            events,
            settings,
            settings_updates,
            has_settings: false,
            replies,
            published: publisher.published,
            ticks: 0,
        };
        Box::pin(main_loop.run(signals, keep_alive)).await
    }
}

fn open_console(args: &ConsumerArgs) -> Console {
    let out = anstream::AutoStream::auto(std::io::stdout());
    Console::new(Box::new(out), args.output, args.samples)
}

fn log_start(args: &ConsumerArgs, rules: &RuleSet, channels: &[NotifierHandle]) {
    let channel_names: Vec<_> = channels
        .iter()
        .map(|channel| channel.route.name.as_str())
        .collect();
    info!(
        id = args.id,
        brokers = args.brokers,
        rules = rules.list.len(),
        channels = channel_names.join(","),
        "consumer started"
    );
}

/// The queues to and from the task that publishes the events of alerts.
struct EventPublisher {
    events: mpsc::Sender<AlertEvent>,
    /// The sequence numbers of the events that a broker has stored.
    published: mpsc::Receiver<u64>,
}

/// Starts the task that publishes the events of alerts, beginning with the oldest one in `state`.
fn start_event_publisher(
    tasks: &mut JoinSet<()>,
    config: &ClientConfig,
    clock: &SharedClock,
    state: &ConsumerState,
) -> EventPublisher {
    let (events, queue) = mpsc::channel(ALERT_EVENTS_MAX);
    let (published_tx, published) = mpsc::channel(ALERT_EVENTS_MAX);
    let first_sequence = state
        .alert_events
        .front()
        .map_or(state.next_sequence, |event| event.sequence);

    // An access key with the role `consumer` may use only producer ids that begin with the key's id. `prefixes_id`
    // adds that prefix.
    let producer = ClientConfig {
        id: state.producer.clone(),
        prefixes_id: true,
        ..config.clone()
    };
    tasks.spawn(publish_alert_events(
        producer,
        first_sequence,
        Arc::clone(clock),
        queue,
        published_tx,
    ));
    EventPublisher { events, published }
}

/// Starts the task that polls the state of the cluster, and returns the receiver of its results.
fn start_cluster_poll(
    tasks: &mut JoinSet<()>,
    args: &ConsumerArgs,
    config: &ClientConfig,
    clock: &SharedClock,
    progress: &EvalProgress,
) -> mpsc::Receiver<cluster::PolledState> {
    // A poll gives one state of each kind.
    let (states_tx, states) = mpsc::channel(2);
    let probe = probe::PartitionProbe::new(args, Arc::clone(clock));
    tasks.spawn(cluster::poll(
        config.clone(),
        probe,
        progress.clone(),
        states_tx,
    ));
    states
}

/// Returns the state with which the consumer starts, and its file if the consumer is persistent.
fn open_state(
    args: &ConsumerArgs,
    now_ms: u64,
) -> anyhow::Result<(Option<StateFile>, ConsumerState)> {
    if !args.persistent {
        return Ok((None, ConsumerState::new(&args.id, now_ms)));
    }
    let (store, state) = StateFile::open(&args.offsets_dir, &args.id, now_ms)?;
    Ok((Some(store), state))
}

/// Starts the task that acquires and renews the lease of the consumer.
fn start_lease_task(
    context: &ConsumerContext,
    instance: &str,
    status: ConsumerStatus,
    progress: &EvalProgress,
) -> anyhow::Result<LeaseTask> {
    let ConsumerContext {
        args,
        config,
        clock,
    } = context;
    let id = args.id.as_str();
    let (status_tx, status_rx) = watch::channel(status);
    let lease = Lease::new(config, id, instance, Arc::clone(clock), status_rx)?;
    let (lease_status_tx, lease_status) = watch::channel(LeaseStatus::Unknown);
    let (stop, stopped) = oneshot::channel();
    let handle = tokio::spawn(run_lease_task(
        lease,
        lease_status_tx,
        progress.clone(),
        stopped,
    ));
    Ok(LeaseTask {
        lease_status,
        stop,
        handle,
        status_tx,
    })
}

struct MainLoop {
    /// When the consumer was started, by the monotonic clock.
    started_ms: u64,
    args: Arc<ConsumerArgs>,
    config: ClientConfig,
    clock: SharedClock,
    clock_jumps: ClockJumpDetector,
    engine: Engine,
    /// `None` if the consumer stores no state, because such a consumer is always active.
    lease_task: Option<LeaseTask>,
    /// The groups of PromQL rules, and the tasks that evaluate them while this consumer holds the lease.
    groups: Vec<RuleGroup>,
    group_runner: Option<GroupRunner>,
    recorded_results: rule_groups::RecordedResults,
    log_rule_runner: Option<LogRuleRunner>,
    /// When this consumer has last evaluated log rules. It is `None` if it had none, or another consumer has since.
    lines_counted_ms: Option<u64>,
    /// The subscription to the topics. It is opened when this consumer acquires the lease.
    subscription: Option<Consumer>,
    /// The patterns of the topics that the consumer has subscribed to.
    subscribed: Vec<Pattern>,
    /// Whether the given patterns are not narrowed to the samples that rules need. That is so if all samples are
    /// printed, and for a consumer without state, which would miss records while it changes its subscription for a new
    /// label.
    reads_all_samples: bool,
    /// The events of the subscription that arrived while the consumer could not process records: a new connection, and
    /// at most one record.
    buffered: VecDeque<ConsumerEvent>,
    progress: EvalProgress,
    activity: LoopActivity,
    polled_states: mpsc::Receiver<cluster::PolledState>,
    connected: bool,
    /// How many times this consumer has taken over from another consumer with the same id.
    takeovers: u32,
    logged_standby: bool,
    /// The last logged summary of the consumer's status, and how long the consumer had been running at that time.
    logged_status: Option<(ConsumerStatus, Duration)>,
    /// Whether this consumer processes records now. It pauses while another consumer with the same id is active, and
    /// while too many of its alerts are waiting to be stored at a broker.
    is_evaluating: bool,
    events: mpsc::Receiver<DeliveryEvent>,
    settings: EffectiveSettings,
    settings_updates: mpsc::Receiver<StoredSettings>,
    /// Whether the stored settings have been requested since the start.
    has_settings: bool,
    replies: mpsc::Receiver<replies::ReplyRequest>,
    published: mpsc::Receiver<u64>,
    ticks: u32,
}

impl MainLoop {
    async fn run(
        mut self,
        signals: &mut SignalHandlers,
        keep_alive: &mut KeepAlive,
    ) -> anyhow::Result<ExitCode> {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let code = loop {
            keep_alive.send_if_due();
            self.check_lease().await?;
            let can_receive = !self.has_buffered_record();
            let can_evaluate = self.can_evaluate();
            tokio::select! {
                () = std::future::ready(()), if self.is_evaluating && !self.buffered.is_empty() => self.process_buffered().await?,
                event = next_event(&mut self.subscription), if can_receive => match event {
                    Some(event) => self.on_subscription_event(event).await?,
                    None => bail!("the connection's task ended unexpectedly: this is a bug in the consumer, please report it"),
                },
                () = lease_changed(&mut self.lease_task) => {}
                _ = tick.tick() => self.on_tick(),
                Some(event) = self.events.recv() => self.on_delivery_event(event),
                Some(sequence) = self.published.recv() => self.on_published(sequence),
                Some(state) = self.polled_states.recv() => self.on_polled_state(&state),
                Some(stored) = self.settings_updates.recv() => self.on_stored_settings(stored).await,
                Some(request) = self.replies.recv() => self.on_reply(request),
                Some(result) = next_query_result(&mut self.group_runner), if can_evaluate => self.on_query_result(result),
                Some(result) = next_log_result(&mut self.log_rule_runner), if can_evaluate => self.on_log_result(&result),
                code = signals.next() => match code {
                    Some(code) => break code,
                    None => self.reload().await,
                },
            }

            if self.engine.is_urgent() {
                self.process_ready_events().await?;
                self.commit();
            }
        };
        self.shutdown().await;
        Ok(code)
    }

    /// Processes the events that have already arrived, up to a limit. If a thousand alerts fire at once, the state file
    /// is then written only a few times, and not once for each alert.
    async fn process_ready_events(&mut self) -> anyhow::Result<()> {
        for _ in 0..BATCH_MAX {
            if !self.can_evaluate() || !self.buffered.is_empty() {
                break;
            }
            let next = next_event(&mut self.subscription);
            match tokio::time::timeout(Duration::ZERO, next).await {
                Ok(Some(event)) => self.on_subscription_event(event).await?,
                Ok(None) | Err(_) => break,
            }
        }
        Ok(())
    }

    async fn process_event(&mut self, event: ConsumerEvent) -> anyhow::Result<()> {
        match event {
            ConsumerEvent::Message(message) => {
                let now_ms = self.now_ms();
                let label_metrics = self.engine.label_metrics().len();
                self.engine.on_message(&message, now_ms);
                self.activity.has_evaluated = true;
                // The new subscription continues after this record, so the label's rule misses no sample.
                if self.engine.label_metrics().len() != label_metrics {
                    self.resubscribe().await;
                }
            }
            ConsumerEvent::Connected { broker, positions } => {
                debug!(%broker, "connected");
                self.connected = true;
                self.catch_up(&positions).await;
                let now_ms = self.now_ms();
                self.engine.set_receiving_since(Some(now_ms));
            }
            ConsumerEvent::Disconnected { reason, retry_in } => {
                debug!(
                    reason = reason.to_string(),
                    retry_in_ms = retry_in.as_millis(),
                    "not connected"
                );
                self.connected = false;
                self.engine.set_receiving_since(None);
            }
            ConsumerEvent::Stalled(Some(reason)) => {
                warn!(
                    reason,
                    "alerting paused for a partition that cannot be read"
                )
            }
            ConsumerEvent::Stalled(None) => info!("all partitions can be read again"),
            ConsumerEvent::Rejected(error) if is_permanent(&error) => {
                bail!("the broker refused: {error}")
            }
            ConsumerEvent::Rejected(error) if error.code == ErrorCode::Forbidden => {
                self.drop_forbidden_patterns().await;
            }
            // The subscription itself logs a denial of access once and retries.
            ConsumerEvent::Rejected(error) if error.code.is_auth_error() => {}
            ConsumerEvent::Rejected(error) => warn!(%error, "the broker refused"),
        }
        Ok(())
    }

    /// Prepares to read the records that were stored while this consumer was not connected. `positions` are the offsets
    /// at which the broker will resume delivery. The consumer may already have processed records beyond such an offset.
    /// If an acknowledgement did not reach the broker, it is resent. If the broker's log was replaced by a shorter one,
    /// the consumer starts again at the broker's offset. The offsets of deleted partitions are discarded.
    async fn catch_up(&mut self, positions: &[(PartitionId, Offset)]) {
        let partitions = self.partitions().await;
        // For a partition without a known leader, the broker reports the end of its own replica, which may lag.
        let end_offsets: Vec<_> = partitions
            .iter()
            .filter(|partition| partition.leader.is_some())
            .map(|partition| (partition.id, partition.end))
            .collect();
        let is_complete = !partitions.is_empty() && end_offsets.len() == partitions.len();
        self.engine.set_backlog(&end_offsets);

        let lagging = self.engine.lagging_partitions(positions);
        if lagging.is_empty() {
            return;
        }

        self.commit();
        for LaggingPartition {
            partition,
            position,
            next,
        } in lagging
        {
            let end = end_offsets
                .iter()
                .find(|(id, _)| *id == partition)
                .map(|(_, end)| *end);
            match end {
                None if is_complete => self.engine.reset_partition(partition, position),
                Some(end) if end < next => {
                    warn!(%partition, processed = %next, %position, "the log of this partition ends before the last processed record: was its data removed? Resetting to the broker's position");
                    self.engine.reset_partition(partition, position);
                }
                _ => {
                    if let Some(record) = self.engine.last_processed(partition) {
                        self.ack(&record.topic, record.offset, record.partition);
                    }
                }
            }
        }
    }

    /// Returns the partitions, or an empty list if no broker replies.
    async fn partitions(&self) -> Vec<PartitionInfo> {
        let request = async {
            let mut client = Client::connect(self.config.clone()).await?;
            client.cluster().await
        };
        match tokio::time::timeout(self.config.request_timeout, request).await {
            Ok(Ok(cluster)) => cluster.partitions,
            Ok(Err(error)) => {
                warn!(%error, "cannot get the end offsets");
                Vec::new()
            }
            Err(_) => Vec::new(),
        }
    }

    /// Returns the wall-clock time. If the clock has jumped, all stored times are adjusted first.
    fn now_ms(&mut self) -> u64 {
        let clock_jump::WallTime { now_ms, jump_ms } = self.clock_jumps.read_and_detect();
        if let Some(by_ms) = jump_ms {
            self.engine.on_clock_jump(by_ms);
        }
        now_ms
    }

    fn on_delivery_event(&mut self, event: DeliveryEvent) {
        let now_ms = self.now_ms();
        self.engine.on_delivery_event(event, now_ms);
    }

    fn on_tick(&mut self) {
        let now_ms = self.now_ms();
        self.engine.tick_backlog();
        if self.can_evaluate() {
            self.engine.on_tick(now_ms);
            if let Some(restarts) = self.progress.take_restarts() {
                self.engine.on_restarts(&restarts, now_ms);
            }
        }
        self.update_log_rules(now_ms);
        self.report_progress();
        self.report_status();
        self.ticks = self.ticks.wrapping_add(1);
        let is_interval = self.ticks.is_multiple_of(TICKS_PER_COMMIT);
        // A printed sample would be printed again after a crash, so the offsets are written as soon as possible.
        if self.engine.has_due(now_ms) || is_interval && self.args.samples {
            self.commit();
        } else if is_interval {
            for record in self.engine.commit_if_due(now_ms) {
                self.ack(&record.topic, record.offset, record.partition);
            }
        }
    }

    fn commit(&mut self) {
        let now_ms = self.now_ms();
        for record in self.engine.commit(now_ms) {
            self.ack(&record.topic, record.offset, record.partition);
        }
    }

    fn on_published(&mut self, sequence: u64) {
        self.engine.on_published(sequence);
        for record in self.engine.take_ackable() {
            self.ack(&record.topic, record.offset, record.partition);
        }
    }

    fn ack(&self, topic: &Topic, offset: Offset, partition: PartitionId) {
        if let Some(subscription) = &self.subscription {
            subscription.ack(topic, offset, partition);
        }
    }

    async fn reload(&mut self) {
        let Some(file) = self.args.rules_file() else {
            info!("SIGHUP: no rules file to reload");
            return;
        };
        match load_rules(file) {
            Ok(rules) => {
                info!(rules = rules.list.len(), file = %file.display(), "rules reloaded");
                self.settings.own_rules = rules;
                self.apply_settings().await;
            }
            Err(error) => {
                error!(
                    error = with_causes(&error),
                    kept = self.engine.rules().len(),
                    "cannot reload the rules: the old ones stay in effect"
                );
            }
        }
    }

    async fn shutdown(mut self) {
        self.commit();
        // Wait for the notifications and records that are being sent, because they may still be delivered.
        self.drain_events().await;
        self.settings.stop_channels();
        self.commit();

        let close = async {
            let is_confirmed = match self.subscription.take() {
                Some(subscription) => subscription.close().await,
                None => true,
            };
            // The lease is released only after the broker has confirmed the last acknowledgement, so that the
            // next active consumer begins after the acknowledged records.
            if let Some(LeaseTask { stop, handle, .. }) = self.lease_task.take() {
                let _ = stop.send(());
                let _ = handle.await;
            }
            is_confirmed
        };
        let is_confirmed = tokio::time::timeout(CLOSE_GRACE, close)
            .await
            .unwrap_or(false);
        if !is_confirmed {
            info!("the broker's committed offsets may lag the state file");
        }
        self.engine.log_totals();
    }

    /// Waits for the results of the notifications and records that are still being sent, and processes them. Stops
    /// waiting after `DRAIN_GRACE`.
    async fn drain_events(&mut self) {
        let deadline = tokio::time::sleep(DRAIN_GRACE);
        tokio::pin!(deadline);
        while self.engine.is_busy() {
            tokio::select! {
                () = &mut deadline => return,
                Some(event) = self.events.recv() => {
                    self.on_delivery_event(event);
                    self.commit();
                }
                Some(sequence) = self.published.recv() => self.on_published(sequence),
            }
        }
    }
}

/// Returns the next event of the subscription. Waits forever if there is no subscription yet.
async fn next_event(subscription: &mut Option<Consumer>) -> Option<ConsumerEvent> {
    match subscription {
        Some(subscription) => subscription.next().await,
        None => std::future::pending().await,
    }
}

/// Whether an error is permanent, so that retrying is useless.
fn is_permanent(error: &WireError) -> bool {
    matches!(error.code, ErrorCode::BadPattern | ErrorCode::BadCommand)
}
