//! Runs a consumer: handles signals, time, the connections to brokers and the tasks that send messages.
//!
//! Of several consumers of the same name, only one is active and subscribes (see [`crate::lease`]). While a consumer
//! does not know whether it is still the active one, it processes no more records (see module `turns`). Consumers that
//! keep no state are always active.
//!
//! The tokio runtime has two workers, because the consumer's main loop may block on a disk or a stopped terminal, and
//! alerts must still be sent meanwhile. The [`crate::watchdog`] has a thread of its own.

mod activity;
mod cluster;
mod moments;
mod probe;
mod process;
mod signals;
mod turns;

use std::collections::VecDeque;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::client::{BrokerInfo, Client, ClientConfig, Subscription, SubscriptionEvent};
use aklight_common::clock::SharedClock;
use aklight_common::private;
use aklight_common::text::with_causes;
use aklight_common::wire::{ErrorCode, WireError};
use aklight_common::{Offset, PartitionId, Pattern, Topic};
use anyhow::bail;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{debug, error, info, warn};

use crate::ConsumerArgs;
use crate::alerts::Memory;
use crate::alerts::dead::DeadLetters;
use crate::alerts::memory::{ANNOUNCEMENTS_MAX, NOTICES_MAX};
use crate::alerts::store::{self, Store};
use crate::engine::{Engine, Outlet, Parts};
use crate::lease::{Lease, Turns, keep};
use crate::load::load_rules;
use crate::notify::announce::announce;
use crate::notify::console::Console;
use crate::notify::sender::{Event, Sender};
use crate::rules::Book;
use crate::setup::{Setup, warn_of_channels_not_set_up};
use crate::watchdog::Progress;
use crate::watching::Watching;
use activity::{Activity, send_heartbeats};
use moments::Moments;
pub use process::run;
use signals::Signals;
use turns::{Turn, turned};

/// How often the consumer checks for missing samples and due reminders. It is the resolution of all durations in rules.
const TICK: Duration = Duration::from_millis(500);
/// The number of ticks between two writes of the state file while there is nothing to send. Writes are infrequent
/// because each one also sends an acknowledgement to the brokers. The price is that up to five seconds of records are
/// processed again after a crash.
const TICKS_PER_WRITE: u32 = 10;
/// Before a new alert is written to the state file, up to this many waiting records are processed. If they cause
/// further alerts, one write stores all of them. Processing this many records takes about a millisecond.
const BATCH_MAX: usize = 256;
/// How long the shutdown waits for outstanding replies from delivery services and the broker.
const ANSWERS_GRACE: Duration = Duration::from_secs(2);
/// How long the shutdown waits until the broker has confirmed the last acknowledgements.
const CLOSE_GRACE: Duration = Duration::from_secs(4);

impl Setup {
    /// Runs the main loop until a signal or an error ends it. Every task that it has started then ends too.
    async fn follow(self, signals: &mut Signals, progress: Progress) -> anyhow::Result<ExitCode> {
        let Self { args, config, rules, carriers, heartbeat, patience, clock } = self;
        private::close(&args.offsets_dir, |name| store::is_ours(&args.offsets_dir, name));
        let now_ms = clock.wall_ms();
        let (store, memory) = if args.persistent {
            let (store, memory) = Store::open(&args.offsets_dir, &args.id, now_ms)?;
            (Some(store), memory)
        } else {
            (None, Memory::new(&args.id, now_ms))
        };
        let channels: Vec<_> = carriers.iter().map(|carrier| carrier.channel()).collect();
        warn_of_channels_not_set_up(&rules.list, &channels);
        info!(
            id = args.id,
            brokers = args.brokers,
            rules = rules.list.len(),
            channels =
                channels.iter().map(|channel| channel.as_str()).collect::<Vec<_>>().join(","),
            "watching"
        );
        let (events_in, events) = mpsc::channel(NOTICES_MAX);
        let mut senders = JoinSet::new();
        let mut outlets = Vec::new();
        for carrier in carriers {
            let (orders, queue) = mpsc::channel(NOTICES_MAX);
            let (channel, destinations) = (carrier.channel(), carrier.destinations());
            outlets.push(Outlet { channel, destinations, orders });
            let sender = Sender::new(&args.id, carrier, patience.clone(), Arc::clone(&clock));
            let sender = sender.with_page(args.channels.page());
            senders.spawn(sender.run(queue, events_in.clone()));
        }
        let (announcements, queue) = mpsc::channel(ANNOUNCEMENTS_MAX);
        let (announced_in, announced) = mpsc::channel(ANNOUNCEMENTS_MAX);
        let first = memory.announcements.front().map_or(memory.next_sequence, |a| a.sequence);
        // An access key with the role `consumer` may use only producer ids that begin with the key's id. `prefixes_id`
        // adds that prefix.
        let producer =
            ClientConfig { id: memory.producer.clone(), prefixes_id: true, ..config.clone() };
        let mut tasks = JoinSet::new();
        tasks.spawn(announce(producer, first, Arc::clone(&clock), queue, announced_in));
        let (brokers_in, brokers) = mpsc::channel(1);
        let probe = probe::PartitionProbe::new(&args, Arc::clone(&clock));
        tasks.spawn(cluster::poll(config.clone(), probe, progress.clone(), brokers_in));
        if let Some(heartbeat) = heartbeat {
            tasks.spawn(send_heartbeats(heartbeat, progress.clone(), Arc::clone(&clock)));
        }
        let out = anstream::AutoStream::auto(std::io::stdout());
        let console = Console::new(Box::new(out), args.output, args.samples);
        let dead = DeadLetters::of(&args.offsets_dir);
        let group_wait_ms = u64::try_from(args.group_wait.as_millis()).unwrap_or(u64::MAX);
        let parts = Parts {
            book: Book::new(rules.list),
            quiet: rules.quiet,
            memory,
            store,
            dead,
            console,
            group_wait_ms,
            outlets,
            announcements,
        };
        let instance = parts.memory.producer.clone();
        let mut engine = Engine::new(parts, now_ms);
        let turn = match args.persistent {
            true => {
                let (says, watching) = watch::channel(engine.watching());
                let lease = Lease::new(&config, &args.id, &instance, Arc::clone(&clock), watching)?;
                let (turns_in, turns) = watch::channel(Turns::Unknown);
                let (stop, stopped) = oneshot::channel();
                let keeper = tokio::spawn(keep(lease, turns_in, progress.clone(), stopped));
                Some(Turn { turns, stop, keeper, says })
            }
            false => {
                engine.begin(now_ms);
                None
            }
        };
        let shell = Shell {
            started_ms: clock.monotonic_ms(),
            args,
            config,
            moments: Moments::new(Arc::clone(&clock)),
            clock,
            engine,
            turn,
            subscription: None,
            subscribed: Vec::new(),
            held: VecDeque::new(),
            progress,
            activity: Activity::default(),
            brokers,
            connected: false,
            holding: false,
            others: 0,
            said_waiting: false,
            said_watching: None,
            events,
            _events_in: events_in,
            announced,
            ticks: 0,
        };
        shell.run(senders, signals).await
    }
}

/// The state of the consumer's main loop.
struct Shell {
    /// When the consumer was started, by the monotonic clock.
    started_ms: u64,
    args: ConsumerArgs,
    config: ClientConfig,
    clock: SharedClock,
    moments: Moments,
    engine: Engine,
    /// The task that acquires and renews the lease. The lease ensures that only one of several consumers
    /// with the same id is active. This field is `None` if the consumer stores no state, because such a
    /// consumer is always active.
    turn: Option<Turn>,
    /// The subscription to the topics. It is opened when this consumer becomes the active one among the consumers with
    /// the same id.
    subscription: Option<Subscription>,
    /// The patterns of the topics that the consumer has subscribed to.
    subscribed: Vec<Pattern>,
    /// The events of the subscription that arrived while the consumer could not process records: a new connection, and
    /// at most one record.
    held: VecDeque<SubscriptionEvent>,
    progress: Progress,
    activity: Activity,
    brokers: mpsc::Receiver<Vec<BrokerInfo>>,
    connected: bool,
    /// How many times this consumer has taken over from another consumer with the same id.
    others: u32,
    said_waiting: bool,
    /// The last logged summary of what the consumer watches, and how long the consumer had been running at that time.
    said_watching: Option<(Watching, Duration)>,
    /// Whether this consumer processes records now. It pauses while another consumer with the same id is active, and
    /// while too many of its alerts are waiting to be stored at a broker.
    holding: bool,
    events: mpsc::Receiver<Event>,
    /// An unused sender. It keeps the channel `events` open even if no task holds a sender.
    _events_in: mpsc::Sender<Event>,
    announced: mpsc::Receiver<u64>,
    ticks: u32,
}

impl Shell {
    async fn run(
        mut self,
        senders: JoinSet<()>,
        signals: &mut Signals,
    ) -> anyhow::Result<ExitCode> {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let code = loop {
            self.look_at_turn().await?;
            let receives = !self.has_held_record();
            tokio::select! {
                () = std::future::ready(()), if self.holding && !self.held.is_empty() => self.take_held().await?,
                event = next(&mut self.subscription), if receives => match event {
                    Some(event) => self.take(event).await?,
                    None => bail!("the connection's task ended unexpectedly: this is a bug in the consumer, please report it"),
                },
                () = turned(&mut self.turn) => {}
                _ = tick.tick() => self.on_tick(),
                Some(event) = self.events.recv() => self.on_event(event),
                Some(sequence) = self.announced.recv() => self.on_announced(sequence),
                Some(brokers) = self.brokers.recv() => self.on_brokers(&brokers),
                code = signals.next() => match code {
                    Some(code) => break code,
                    None => self.reload().await,
                },
            }
            if self.engine.is_urgent() {
                self.take_waiting().await?;
                self.commit();
            }
        };
        self.end(senders).await;
        Ok(code)
    }

    /// Processes the events that have already arrived, up to a limit. If a thousand alerts fire at once, the state file
    /// is then written only a few times, and not once for each alert.
    async fn take_waiting(&mut self) -> anyhow::Result<()> {
        for _ in 0..BATCH_MAX {
            if !self.holds() || !self.held.is_empty() {
                break;
            }
            let next = next(&mut self.subscription);
            match tokio::time::timeout(Duration::ZERO, next).await {
                Ok(Some(event)) => self.take(event).await?,
                Ok(None) | Err(_) => break,
            }
        }
        Ok(())
    }

    async fn on_subscription(&mut self, event: SubscriptionEvent) -> anyhow::Result<()> {
        match event {
            SubscriptionEvent::Message(message) => {
                let now_ms = self.now_ms();
                self.engine.on_message(&message, now_ms);
                self.activity.has_evaluated = true;
                if self.engine.has_other_rules() {
                    self.subscribe_anew().await;
                }
            }
            SubscriptionEvent::Connected { broker, positions } => {
                debug!(%broker, "connected");
                self.connected = true;
                self.catch_up(&positions).await;
                let now_ms = self.now_ms();
                self.engine.watch(Some(now_ms));
            }
            SubscriptionEvent::Disconnected { reason, retry_in } => {
                debug!(reason, retry_in_ms = retry_in.as_millis(), "not connected");
                self.connected = false;
                self.engine.watch(None);
            }
            SubscriptionEvent::Refused(error) if is_final(&error) => {
                bail!("the broker refused: {error}")
            }
            SubscriptionEvent::Refused(error) if error.code == ErrorCode::Forbidden => {
                self.drop_forbidden_patterns().await;
            }
            // The subscription itself logs a denial of access once and tries again.
            SubscriptionEvent::Refused(error) if error.code.is_denial() => {}
            SubscriptionEvent::Refused(error) => warn!(%error, "the broker refused"),
        }
        Ok(())
    }

    /// Prepares to read the records that were stored while this consumer was not connected. `positions` are the offsets
    /// at which the broker will resume delivery. The consumer may already have processed records beyond such an offset.
    /// If an acknowledgement did not reach the broker, it is sent again. If the broker's log was replaced by a shorter
    /// one, the consumer starts again at the broker's offset.
    async fn catch_up(&mut self, positions: &[(PartitionId, Offset)]) {
        let ends = self.ends().await;
        self.engine.read_backlog(&ends);
        let behind = self.engine.behind(positions);
        if behind.is_empty() {
            return;
        }
        self.commit();
        for (partition, position, next) in behind {
            let end = ends.iter().find(|(p, _)| *p == partition).map(|(_, end)| *end);
            if end.is_some_and(|end| end < next) {
                warn!(%partition, processed = %next, %position, "the log of this partition ends before the last processed record: was its data removed? Starting again at the position that the broker names");
                self.engine.restart_partition(partition, position);
            } else if let Some((topic, offset, partition)) = self.engine.last_processed(partition) {
                self.ack(&topic, offset, partition);
            }
        }
    }

    /// Returns the end offset of each partition, or an empty list if no broker replies. Partitions without a known
    /// leader are left out, because the broker then reports the end of its own copy, which may lag behind the log.
    async fn ends(&self) -> Vec<(PartitionId, Offset)> {
        let ask = async {
            let mut client = Client::connect(self.config.clone()).await?;
            client.cluster().await
        };
        match tokio::time::timeout(self.config.request_timeout, ask).await {
            Ok(Ok(cluster)) => {
                let led = cluster.partitions.iter().filter(|partition| partition.leader.is_some());
                led.map(|partition| (partition.id, partition.end)).collect()
            }
            Ok(Err(error)) => {
                warn!(%error, "cannot ask how long the log is");
                Vec::new()
            }
            Err(_) => Vec::new(),
        }
    }

    /// Returns the time of day. If the clock was changed, all stored times are adjusted first.
    fn now_ms(&mut self) -> u64 {
        let (now_ms, set_by_ms) = self.moments.now();
        if let Some(by_ms) = set_by_ms {
            self.engine.clock_set(by_ms);
        }
        now_ms
    }

    fn on_event(&mut self, event: Event) {
        let now_ms = self.now_ms();
        self.engine.on_event(event, now_ms);
    }

    fn on_tick(&mut self) {
        let now_ms = self.now_ms();
        self.engine.pass_backlog();
        if self.holds() {
            self.engine.on_tick(now_ms);
        }
        self.report_progress();
        self.say_what_is_watched();
        self.ticks = (self.ticks + 1) % TICKS_PER_WRITE;
        if self.ticks == 0 || self.engine.has_due(now_ms) {
            self.commit();
        }
    }

    fn commit(&mut self) {
        let now_ms = self.now_ms();
        for (topic, offset, partition) in self.engine.commit(now_ms) {
            self.ack(&topic, offset, partition);
        }
    }

    fn on_announced(&mut self, sequence: u64) {
        self.engine.on_announced(sequence);
        for (topic, offset, partition) in self.engine.recorded() {
            self.ack(&topic, offset, partition);
        }
    }

    fn ack(&self, topic: &Topic, offset: Offset, partition: PartitionId) {
        if let Some(subscription) = &self.subscription {
            subscription.ack(topic, offset, partition);
        }
    }

    async fn reload(&mut self) {
        let Some(file) = self.args.rules_file() else {
            info!("SIGHUP: no rules file to read again");
            return;
        };
        match load_rules(file) {
            Ok(rules) => {
                info!(rules = rules.list.len(), file = %file.display(), "rules read again");
                self.engine.replace_rules(rules);
                self.subscribe_anew().await;
            }
            Err(error) => {
                error!(
                    error = with_causes(&error),
                    kept = self.engine.rules().len(),
                    "the rules cannot be read again: the old ones stay in force"
                );
            }
        }
    }

    async fn end(mut self, mut senders: JoinSet<()>) {
        self.commit();
        // Wait for the messages and records that are being sent, because they may still be delivered.
        self.drain_events().await;
        senders.abort_all();
        self.commit();
        let told = async {
            let told = match self.subscription.take() {
                Some(subscription) => subscription.close().await,
                None => true,
            };
            // The lease (`turn`) is released only after the broker has confirmed the last acknowledgement, so that the
            // next active consumer begins after the acknowledged records.
            if let Some(Turn { stop, keeper, .. }) = self.turn.take() {
                let _ = stop.send(());
                let _ = keeper.await;
            }
            told
        };
        match tokio::time::timeout(CLOSE_GRACE, told).await {
            Ok(true) => {}
            Ok(false) | Err(_) => info!("the broker may have older positions than the file"),
        }
        self.engine.say_totals();
    }

    /// Waits for the results of the messages and records that are still being sent, and processes them. Stops waiting
    /// after `ANSWERS_GRACE`.
    async fn drain_events(&mut self) {
        let deadline = tokio::time::sleep(ANSWERS_GRACE);
        tokio::pin!(deadline);
        while self.engine.is_busy() {
            tokio::select! {
                () = &mut deadline => return,
                Some(event) = self.events.recv() => {
                    self.on_event(event);
                    self.commit();
                }
                Some(sequence) = self.announced.recv() => self.on_announced(sequence),
            }
        }
    }
}

/// Returns the next event of the subscription. Waits forever if there is no subscription yet.
async fn next(subscription: &mut Option<Subscription>) -> Option<SubscriptionEvent> {
    match subscription {
        Some(subscription) => subscription.next().await,
        None => std::future::pending().await,
    }
}

/// Whether an error is permanent, so that retrying is useless.
fn is_final(error: &WireError) -> bool {
    matches!(error.code, ErrorCode::BadPattern | ErrorCode::BadCommand)
}
