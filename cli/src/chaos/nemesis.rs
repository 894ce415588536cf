//! Breaks the cluster with one fault after another. The seed chooses the faults, and each is repaired before the next.
//!
//! Invariant: every fault can be repaired. In a cluster of several brokers, at most one broker is broken at a time. The
//! only exception is a fault that kills all brokers at once with SIGKILL. That fault leaves their disks intact.
//! [`Nemesis::heal`] repairs everything from any state, even when a fault was interrupted halfway.
//!
//! Two kinds of faults are tested elsewhere: the simulation cuts single connections and loses packets, and `.ci/chaos`
//! cuts the network of containers.

use std::time::Duration;

use aklight_common::clock::SharedClock;
use nix::sys::signal::Signal;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::brokers::Broker;
use super::disk::SmallDisk;
use super::link::Link;
use super::story::Story;
use super::watch::Http;

/// How long a broker is paused. This is long enough for an election: if the paused broker leads a partition, the other
/// brokers elect a new leader in well under two seconds.
const PAUSE_MS: std::ops::Range<u64> = 3_000..6_000;

/// How long a broker is isolated or slow.
const HOLD_MS: std::ops::Range<u64> = 3_000..8_000;

/// How long a disk is full. This is usually long enough for the current log segment to become full.
const FULL_MS: std::ops::Range<u64> = 5_000..20_000;

/// How long a killed broker stays stopped before it is started again.
const AWAY_MS: std::ops::Range<u64> = 0..3_000;

/// How long the cluster runs without a fault before the next fault.
const REST_MS: std::ops::Range<u64> = 500..3_000;

/// How long a slow broker delays each message to another broker, in milliseconds.
const SLOW_MS: std::ops::Range<u64> = 20..400;

/// How long it may take until all brokers answer after a fault is repaired. Even on a busy machine, this
/// is enough for an election and a restart. A restarting broker must read the end of each log.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// How long one broker may take to answer one check.
const LOOK_MAX: Duration = Duration::from_secs(6);

/// How long to wait before a broker that did not answer is asked again.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// The maximum number of attempts to end a broker's simulated failure. If all attempts fail, an error is
/// reported.
const ALIVE_TRIES_MAX: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    KillInTurn,
    KillAll,
    Restart,
    Pause,
    Isolate,
    FeignDeath,
    Slow,
    FullDisk,
}

/// The number of faults of each kind, for the report at the end.
#[derive(Debug, Clone, Copy, Default)]
pub struct Broken {
    pub kills: u64,
    pub kills_of_all: u64,
    pub restarts: u64,
    pub pauses: u64,
    pub isolations: u64,
    pub slows: u64,
    pub full_disks: u64,
}

/// Breaks and repairs the brokers of a run.
pub struct Nemesis {
    pub brokers: Vec<Broker>,
    pub broken: Broken,
    /// The small disk that is used for disk-full faults, and the index of the broker that has it.
    small: Option<(usize, SmallDisk)>,
    /// The index of the broker that was told over HTTP to simulate a fault, until that fault is ended.
    feigning: Option<usize>,
    http: Http,
    clock: SharedClock,
    story: Story,
    rng: SmallRng,
}

impl Nemesis {
    /// Creates the fault injector for these brokers. It starts no broker and injects no fault yet.
    pub fn new(
        brokers: Vec<Broker>,
        small: Option<(usize, SmallDisk)>,
        http: Http,
        clock: SharedClock,
        story: Story,
        rng: SmallRng,
    ) -> Self {
        let broken = Broken::default();
        Self { brokers, broken, small, feigning: None, http, clock, story, rng }
    }

    /// Breaks and repairs the cluster until `until_ms` on the clock.
    ///
    /// # Errors
    /// When a fault was repaired, but the brokers still do not answer.
    pub async fn run(&mut self, until_ms: u64) -> Result<(), String> {
        loop {
            let rest_ms = self.rng.random_range(REST_MS);
            self.wait_ms(rest_ms).await?;
            if self.clock.monotonic_ms() >= until_ms {
                return Ok(());
            }
            let fault = self.choose();
            self.inflict(fault).await?;
            self.heal().await?;
            self.all_answer(ANSWER_MAX).await?;
        }
    }

    fn choose(&mut self) -> Fault {
        let mut faults = vec![Fault::Kill, Fault::Kill, Fault::Restart, Fault::Pause];
        if self.brokers.len() > 1 {
            faults.extend([Fault::Kill, Fault::KillAll, Fault::KillInTurn, Fault::Pause]);
            faults.extend([Fault::Isolate, Fault::Isolate, Fault::FeignDeath, Fault::Slow]);
        }
        faults.extend(self.small.iter().map(|_| Fault::FullDisk));
        *faults.choose(&mut self.rng).unwrap_or(&Fault::Kill)
    }

    async fn inflict(&mut self, fault: Fault) -> Result<(), String> {
        let victim = self.rng.random_range(0..self.brokers.len());
        let name = self.brokers[victim].id;
        match fault {
            Fault::Kill => {
                self.kill(victim);
                let away_ms = self.rng.random_range(AWAY_MS);
                self.wait_ms(away_ms).await
            }
            Fault::KillInTurn => self.kill_in_turn(victim).await,
            Fault::KillAll => {
                self.broken.kills_of_all += 1;
                self.story.tell("kill -9    all brokers at once");
                self.brokers.iter_mut().for_each(|broker| broker.process.kill());
                let away_ms = self.rng.random_range(AWAY_MS);
                self.wait_ms(away_ms).await
            }
            Fault::Restart => {
                self.broken.restarts += 1;
                self.story.tell(&format!("restart    broker{name}, after an orderly shutdown"));
                self.brokers[victim].process.end().await
            }
            Fault::Pause => {
                self.broken.pauses += 1;
                let pause_ms = self.rng.random_range(PAUSE_MS);
                self.story.tell(&format!("SIGSTOP    broker{name} for {pause_ms} ms"));
                self.brokers[victim].process.signal(Signal::SIGSTOP);
                self.wait_ms(pause_ms).await
            }
            Fault::Isolate => {
                self.broken.isolations += 1;
                self.feign(victim, "isolate", None).await
            }
            Fault::FeignDeath => {
                self.broken.isolations += 1;
                self.feign(victim, "dead", None).await
            }
            Fault::Slow => {
                self.broken.slows += 1;
                let slow_ms = self.rng.random_range(SLOW_MS);
                self.feign(victim, "slow", Some(slow_ms)).await
            }
            Fault::FullDisk => self.fill_the_disk().await,
        }
    }

    fn kill(&mut self, victim: usize) {
        self.broken.kills += 1;
        self.story.tell(&format!("kill -9    broker{}", self.brokers[victim].id));
        self.brokers[victim].process.kill();
    }

    /// Kills and restarts one broker after another. The next broker is killed as soon as all brokers answer again, even
    /// if the restarted one has not caught up yet.
    async fn kill_in_turn(&mut self, first: usize) -> Result<(), String> {
        for n in 0..self.brokers.len() {
            let victim = (first + n) % self.brokers.len();
            self.kill(victim);
            self.start(victim)?;
            self.all_answer(ANSWER_MAX).await?;
        }
        Ok(())
    }

    async fn feign(&mut self, victim: usize, fault: &str, ms: Option<u64>) -> Result<(), String> {
        let broker = &self.brokers[victim];
        let hold_ms = self.rng.random_range(HOLD_MS);
        let by = ms.map_or_else(String::new, |ms| format!(" by {ms} ms"));
        self.story.tell(&format!("{fault:<10} broker{}{by} for {hold_ms} ms", broker.id));
        self.feigning = Some(victim);
        self.http.fault(broker.id, &broker.http.to_string(), fault, ms).await?;
        self.wait_ms(hold_ms).await
    }

    /// Returns the index of the broker that has a small disk.
    pub fn small_victim(&self) -> Option<usize> {
        self.small.as_ref().map(|(victim, _)| *victim)
    }

    async fn fill_the_disk(&mut self) -> Result<(), String> {
        let Some((victim, disk)) = &self.small else { return Ok(()) };
        self.broken.full_disks += 1;
        let hold_ms = self.rng.random_range(FULL_MS);
        let filled = disk.fill()? >> 20;
        let name = self.brokers[*victim].id;
        self.story
            .tell(&format!("full disk  broker{name} for {hold_ms} ms ({filled} MiB of ballast)"));
        self.wait_ms(hold_ms).await
    }

    /// Repairs every fault, from any state.
    ///
    /// # Errors
    /// When a broker cannot be started, or does not end its simulated failure.
    pub async fn heal(&mut self) -> Result<(), String> {
        if let Some((_, disk)) = &self.small {
            disk.free();
        }
        for n in 0..self.brokers.len() {
            self.brokers[n].process.signal(Signal::SIGCONT);
            self.start(n)?;
        }
        let Some(feigning) = self.feigning else { return Ok(()) };
        let broker = &self.brokers[feigning];
        let mut told = Ok(());
        for _ in 0..ALIVE_TRIES_MAX {
            told = self.http.fault(broker.id, &broker.http.to_string(), "alive", None).await;
            if told.is_ok() {
                self.feigning = None;
                break;
            }
            sleep(ASK_EVERY).await;
        }
        told
    }

    fn start(&mut self, number: usize) -> Result<(), String> {
        self.brokers[number].process.start().map_err(|error| format!("{error:#}"))
    }

    /// Sleeps, and then checks that no broker has ended by itself.
    async fn wait_ms(&mut self, ms: u64) -> Result<(), String> {
        sleep(Duration::from_millis(ms)).await;
        self.nobody_ended()
    }

    fn nobody_ended(&mut self) -> Result<(), String> {
        self.brokers.iter_mut().try_for_each(|broker| broker.process.check())
    }

    /// Waits until every broker answers and knows a leader of every partition.
    ///
    /// # Errors
    /// The broker that does not answer or knows no leader, and the reason.
    pub async fn all_answer(&mut self, limit: Duration) -> Result<(), String> {
        let started_ms = self.clock.monotonic_ms();
        let mut number = 0;
        let mut reason = String::new();
        while number < self.brokers.len() {
            self.nobody_ended()?;
            let waited_ms = self.clock.monotonic_ms() - started_ms;
            if Duration::from_millis(waited_ms) > limit {
                let name = self.brokers[number].id;
                return Err(format!("broker{name} does not serve after {waited_ms} ms: {reason}"));
            }
            let address = self.brokers[number].line.to_string();
            match timeout(LOOK_MAX, serves(&address, &self.clock)).await {
                Ok(Ok(())) => {
                    number += 1;
                    continue;
                }
                Ok(Err(why)) => reason = why,
                Err(_) => reason = format!("no answer within {LOOK_MAX:?}"),
            }
            sleep(ASK_EVERY).await;
        }
        Ok(())
    }
}

/// Checks that the broker at this address answers the command CLUSTER and knows a leader of every partition.
pub async fn serves(address: &str, clock: &SharedClock) -> Result<(), String> {
    let mut link = Link::open(address, LOOK_MAX, clock).await?;
    let partitions = link.partitions().await?;
    match partitions.iter().find(|partition| partition.leader.is_none()) {
        Some(partition) => Err(format!("partition {} has no leader", partition.id)),
        None if partitions.is_empty() => Err("there are no partitions yet".to_owned()),
        None => Ok(()),
    }
}
