//! Runs the simulation of one seed: machines, a network, clients, and a fault injector (the nemesis), one tick after
//! another.
//!
//! A tick is a millisecond. In each tick the nemesis acts, the network delivers the messages that are due, every broker
//! runs for one millisecond (in a new random order, so that no broker is always first), and then the clients run.
//! Nothing runs in the background: there is one thread, and no real time.
//!
//! ```text
//! form the cluster ─▶ faults under load ─▶ heal ─▶ drain ─▶ audit ─▶ the oracle's verdict
//! ```

mod queues;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::{BrokerId, Term};
use aklight_log::Fsync;
use aklight_oracle::{Counts, Event, QueueCounts};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::{Duration, Instant};

use crate::client::{self, Audit, Consumer, Kit, Producer, Progress, Stage};
use crate::dice::Dice;
use crate::gates::Gates;
use crate::host::{Host, KEEP_BRIEFLY_US, KEEP_US, Site, peer};
use crate::nemesis::{Nemesis, Troubles};
use crate::network::{Link, Net};
use crate::plants::{Plant, Plants};
use crate::teller::{SETTLE_US_MAX, Teller};
use crate::trace::Trace;

/// The length of a tick in microseconds. It is the resolution of tokio's timers.
const TICK_US: u64 = 1000;

/// The maximum time until all brokers of a new cluster accept clients, in microseconds.
const FORM_US_MAX: u64 = 30_000_000;

/// How long clients continue to send and read records after all faults are repaired, in microseconds. If the faults
/// have left a broker in a wrong state, this load can reveal it.
const AFTERMATH_US: u64 = 3_000_000;

/// The interval at which the current leaders are reported to the oracle (the checker of invariants), in microseconds.
const LOOK_US: u64 = 50_000;

/// The interval between backups of the disks, in microseconds. Backups are made only if the run includes the
/// deliberate bug that restores an old backup.
const BACKUP_US: u64 = 3_000_000;

/// How far the monotonic clock of a new leader jumps ahead, in microseconds, if the run includes the deliberate bug
/// `stale_timeouts`. The jump is longer than any visibility timeout of a simulated worker.
const LEAP_US: u64 = 10_000_000;

/// The options with which a seed is run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Variant {
    /// The deliberate bug that the run includes, if any.
    pub plant: Option<Plant>,
    /// Whether brokers acknowledge records as soon as they are written, without waiting for the sync.
    pub syncs_later: bool,
    /// Whether the cluster begins with a single broker. More brokers may be added during the run.
    pub alone: bool,
    /// Whether senders and workers use queues beside the other clients, and retention deletes records.
    pub queues: bool,
    /// Whether clients of Kafka and MQTT run beside the others.
    pub doors: bool,
}

/// How long acknowledged data may wait for a sync, if brokers do not sync before they acknowledge. The interval is long
/// enough for processes to be killed between an acknowledgement and its sync.
const FSYNC_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Report {
    /// The violations that were found.
    pub violations: Vec<String>,
    /// The digest of all events of the run. Two runs of one seed must have the same digest.
    pub digest: u64,
    /// The simulated time that the run took.
    pub simulated_us: u64,
    /// How many records were sent by clients, acknowledged by brokers, and received by clients.
    pub counts: Counts,
    /// How many messages of queues were sent, received and finished.
    pub messages: QueueCounts,
    /// The number of snapshots that leaders began to send.
    pub snapshots: u64,
    /// The number of faults that occurred.
    pub troubles: Troubles,
    /// The number of successful changes to the cluster, such as adding a broker or moving a leader.
    pub changes: u64,
    /// The number of Raft terms that had a leader, summed over all partitions and the metadata.
    pub elections: u64,
}

struct World {
    site: Site,
    hosts: Vec<Host>,
    nemesis: Nemesis,
    clients: Runtime,
    clients_began: Instant,
    teller: Teller,
    dice: Dice,
    has_queues: bool,
    has_doors: bool,
    led: std::collections::BTreeSet<(u32, u64)>,
}

/// Runs the simulation with one seed. If `told` is set, its events are printed to standard error.
///
/// # Errors
/// When there is no memory for a runtime.
pub fn run(seed: u64, variant: Variant, told: bool) -> std::io::Result<Report> {
    let trace = Trace::new(told);
    let plants = Plants::from(variant.plant);
    let fsync = if variant.syncs_later { Fsync::Interval(FSYNC_INTERVAL) } else { Fsync::Always };
    let net = Net::new(seed, trace.clone(), plants);
    let has_queues = variant.queues || variant.plant.is_some_and(Plant::needs_queues);
    let keep_us = if has_queues { KEEP_BRIEFLY_US } else { KEEP_US };
    let gates = Gates::default();
    let site = Site { seed, trace: trace.clone(), net, gates, plants, fsync, keep_us };
    let mut dice = Dice::named(seed, "world");
    let several = if dice.once_in(3) { 5 } else { 3 };
    let brokers = if variant.alone { 1 } else { several };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let clients = builder.enable_time().start_paused(true).build()?;
    let clients_began = clients.block_on(async { Instant::now() });
    let peers: Vec<_> = (1..=brokers).map(peer).collect();
    let hosts = (1..=brokers).map(|id| Host::new(site.clone(), id, peers.clone())).collect();
    let mut world = World {
        teller: Teller::new(trace, keep_us),
        nemesis: Nemesis::new(seed, brokers, plants),
        site,
        hosts,
        clients,
        clients_began,
        dice,
        has_queues,
        has_doors: variant.doors,
        led: std::collections::BTreeSet::new(),
    };
    world.live(brokers)
}

impl World {
    fn live(&mut self, brokers: u64) -> std::io::Result<Report> {
        for from in 1..=brokers {
            for to in 1..=brokers {
                self.site.net.set_link(from, to, Link::default());
            }
        }
        for host in &mut self.hosts {
            host.start()?;
        }
        while self.site.gates.brokers().len() < self.hosts.len() {
            if self.now_us() > FORM_US_MAX {
                return Ok(self.report(vec!["the cluster did not form in time".to_owned()]));
            }
            self.tick()?;
        }
        let (stage, _) = watch::channel(Stage::Load);
        let progress = Arc::new(Progress::default());
        if self.has_queues && !self.start_queues(&stage, &progress)? {
            return Ok(self.report(vec!["the queues were not created in time".to_owned()]));
        }
        // Kafka and MQTT clients need a newer version of the cluster's data format. The upgrade is done before the
        // faults begin, because it needs every broker, and a fault may add a broker that never starts.
        while self.has_doors && self.ask(async |access| access.allow_states().await)?.is_none() {
            if self.now_us() > FORM_US_MAX {
                return Ok(self.report(vec!["the format level did not rise in time".to_owned()]));
            }
        }
        self.start_clients(&stage, &progress);
        let until_us = self.now_us() + self.dice.between(8_000_000, 30_000_000);
        while self.now_us() < until_us {
            self.nemesis.step(&mut self.hosts, &self.site)?;
            self.tick()?;
        }
        self.site.trace.tell(format_args!("HEAL"));
        self.nemesis.heal(&mut self.hosts, &self.site)?;
        self.teller.observe(&Event::Healed { at_us: self.now_us() });
        let healed_us = self.now_us();
        let mut untidy = None;
        while self.now_us() < healed_us + AFTERMATH_US
            || (untidy.is_some() && self.now_us() < healed_us + SETTLE_US_MAX)
        {
            self.nemesis.changes.step(&self.site, &mut self.hosts)?;
            untidy = self.nemesis.changes.tidy(&mut self.hosts)?;
            self.tick()?;
        }
        stage.send_replace(Stage::Drain);
        let mut extra = Vec::new();
        if self.has_queues {
            extra.extend(self.empty_queues()?);
            stage.send_replace(Stage::Audit);
        }
        let audit = Audit::default();
        let kit = self.kit("auditor", &stage, &progress);
        let ids = self.hosts.iter().map(|host| host.id).collect();
        let auditing = self.clients.spawn(client::audit(kit, ids, audit.clone()));
        while !auditing.is_finished() && self.now_us() < healed_us + SETTLE_US_MAX {
            self.tick()?;
        }
        if !auditing.is_finished() {
            extra.push(format!(
                "the cluster did not settle; the simulation still waits for: {}",
                untidy.unwrap_or_else(|| audit.lock().clone())
            ));
        }
        extra.append(&mut progress.complaints.lock());
        Ok(self.report(extra))
    }

    fn now_us(&self) -> u64 {
        self.site.trace.now_us()
    }

    fn tick(&mut self) -> std::io::Result<()> {
        let now_us = self.now_us() + TICK_US;
        self.site.trace.set_now_us(now_us);
        self.site.net.step();
        let mut order: Vec<_> = (0..self.hosts.len()).collect();
        self.dice.shuffle(&mut order);
        for at in order {
            if let Some(host) = self.hosts.get_mut(at) {
                host.step()?;
            }
        }
        let until = self.clients_began + Duration::from_micros(now_us);
        self.clients.block_on(async { tokio::time::sleep_until(until).await });
        if now_us.is_multiple_of(LOOK_US) {
            self.look();
        }
        if self.site.plants.restored_backup && now_us.is_multiple_of(BACKUP_US) {
            self.hosts.iter_mut().for_each(Host::back_up);
        }
        Ok(())
    }

    /// Reports the current leaders to the oracle.
    fn look(&mut self) {
        for host in self.hosts.iter().filter(|host| !host.is_stopped) {
            let leads = host.look(|node| {
                let own = node.store().status();
                own.groups.into_iter().filter(|group| group.leads).collect::<Vec<_>>()
            });
            for group in leads.into_iter().flatten() {
                if self.led.insert((group.group, group.term)) {
                    self.site.trace.tell(format_args!(
                        "broker {} leads group {} in term {}",
                        host.id, group.group, group.term
                    ));
                    if self.site.plants.stale_timeouts && group.group > 0 {
                        host.clock().leap(LEAP_US);
                    }
                }
                let (term, broker) = (Term(group.term), BrokerId(host.id));
                self.teller.observe(&Event::Led { group: group.group, term, broker });
            }
        }
    }

    fn kit(&self, name: &str, stage: &watch::Sender<Stage>, progress: &Arc<Progress>) -> Kit {
        Kit {
            dice: Dice::named(self.site.seed, name),
            gates: self.site.gates.clone(),
            teller: self.teller.clone(),
            stage: stage.subscribe(),
            progress: progress.clone(),
            has_queues: self.has_queues,
        }
    }

    fn start_clients(&self, stage: &watch::Sender<Stage>, progress: &Arc<Progress>) {
        let kit = |name: String| self.kit(&name, stage, progress);
        // In a run with queue, Kafka or MQTT clients, the ordinary clients only serve to mix other records into the
        // log. One of each kind is enough, and more would slow the run down.
        let (producers, consumers, readers) =
            if self.has_queues || self.has_doors { (1, 1, 1) } else { (4, 4, 2) };
        if self.has_doors {
            progress.producing.fetch_add(3, Ordering::Relaxed);
            for partition in 0..2 {
                self.clients
                    .spawn(client::kafka::run(partition, kit(format!("kafka {partition}"))));
            }
            self.clients.spawn(client::mqtt::run(kit("mqtt".to_owned())));
        }
        for number in 0..producers {
            progress.producing.fetch_add(1, Ordering::Relaxed);
            let producer = Producer { number, once: number % 2 == 0 };
            self.clients.spawn(client::produce(producer, kit(format!("producer {number}"))));
        }
        let wants = [None, Some(vec![1]), Some(vec![0, 2]), None];
        for (number, topics) in (0..consumers).zip(wants) {
            let consumer = Consumer { number, topics, persistent: number < 3 };
            self.clients.spawn(client::consume(consumer, kit(format!("consumer {number}"))));
        }
        for number in 0..readers {
            self.clients.spawn(client::read(kit(format!("reader {number}"))));
        }
    }

    fn report(&self, extra: Vec<String>) -> Report {
        let (counts, messages) = (self.teller.counts(), self.teller.queue_counts());
        let (violations, left_out) = self.teller.finish();
        let mut texts: Vec<_> = violations.iter().map(ToString::to_string).collect();
        if left_out > 0 {
            texts.push(format!("and {left_out} more"));
        }
        texts.extend(extra);
        for host in &self.hosts {
            if let Some(why) = host.refusal.as_ref().filter(|_| !texts.is_empty()) {
                texts.push(format!("broker {} once refused to start: {why}", host.id));
            }
        }
        Report {
            violations: texts,
            digest: self.site.trace.digest(),
            simulated_us: self.now_us(),
            counts,
            messages,
            snapshots: self.site.net.carried().snapshots,
            troubles: self.nemesis.troubles,
            changes: self.nemesis.changes.done,
            elections: self.led.len() as u64,
        }
    }
}
