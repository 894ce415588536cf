//! Measures tail latency. Records are sent for several minutes
//! at half of the broker's highest rate.
//!
//! Each record has a scheduled send time. The latency of its acknowledgement and of its delivery is measured
//! from that time. If the broker stalls, the delay therefore counts for every record that had to wait (no
//! coordinated omission). Retention deletes segments during the whole run. One subscriber reads all the
//! time. A second one pauses in the middle of the run, and must then receive all missed records from the
//! disk. The publisher checks the topic and offset of each acknowledgement, and `order_checker` checks
//! each delivery.
//!
//! The sender and the subscribers run in one thread, as in the other measurements of the bench. This thread
//! also collects statistics every second, so the latencies include the time for collecting them.

use std::collections::BTreeSet;
use std::fs::read_dir;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;

use crate::clock::{SECOND_NS, now_ns, seconds, seconds_since};
use crate::connection::wait_ns;
use crate::order_checker::OrderChecker;
use crate::receiver::RecordReceiver;
use crate::record_generator::RecordGenerator;
use crate::sender::{RecordSender, UNLIMITED_RECORDS, new_histogram, send_pipelined};
use crate::server::{ServerGroup, ServerTuning};
use crate::systems::aklight::Aklight;
use crate::systems::{Durability, LoadShard, ReadSelection, SystemDriver};
use crate::usage::{CpuTime, disk_bytes, own_cpu_seconds};
use crate::workloads::to_f64;

#[derive(Debug, Clone)]
pub struct TailConfig {
    pub seconds: u64,
    /// The number of records to send per second. If `None`, half of the broker's measured maximum rate is used.
    pub rate: Option<u64>,
    pub durability: Durability,
    /// The retention limit of a partition, in bytes. If `None`, the limit is 1.5 times the bytes that a partition
    /// receives during the pause that the benchmark imposes on one subscriber.
    pub retention_bytes: Option<u64>,
    /// The number of topics, which are used round-robin.
    pub topics: usize,
    pub payload_bytes: usize,
    /// The maximum number of unacknowledged records while the highest rate is measured.
    pub window: u64,
}

/// How long the broker's maximum rate is measured, in seconds. A warm-up of equal length comes first, because shared
/// CPUs are faster in the first seconds than over minutes.
const MAX_RATE_SECONDS: f64 = 10.0;

/// One of the two subscribers stops reading for a fifth of the run, but for at most this many seconds.
const PAUSE_SECONDS_MAX: u64 = 60;

/// The number of partitions of a new broker.
const PARTITIONS: u64 = 2;

/// An upper bound on the disk overhead of a record: the number of bytes stored in addition to its payload.
const RECORD_BYTES_MAX: u64 = 60;

/// The time, in nanoseconds, from the start of the run to the scheduled send time of the first record.
const START_DELAY_NS: u64 = 1_000_000;

/// The run fails if nothing is received for `STALL_TIMEOUT_SECONDS` seconds.
const STALL_TIMEOUT_SECONDS: f64 = 30.0;

/// The maximum number of bytes that are buffered for a broker that does not keep up. This is enough for several seconds
/// at the highest rate.
const UNSENT_BYTES_MAX: usize = 1 << 30;

pub struct TailResults {
    pub config: TailConfig,
    /// The highest rate that the broker reached, in records per second. `None` if it was not measured, because the user
    /// gave a rate.
    pub max_rate: Option<f64>,
    /// The rate at which records were sent.
    pub rate: u64,
    /// The number of records sent. Each was acknowledged once.
    pub records: u64,
    /// The time from each record's scheduled send time to its acknowledgement, in nanoseconds.
    pub acks: Histogram<u64>,
    /// The time from each record's scheduled send time to its delivery, in nanoseconds. Only the subscriber
    /// that never pauses is measured.
    pub deliveries: Histogram<u64>,
    /// The latencies, memory use and disk use of each second of the run.
    pub seconds: Vec<PerSecondStats>,
    /// The length of the deliberate pause in which the second subscriber read nothing.
    pub pause_seconds: u64,
    /// The second subscriber's lag, in records, at the end of its pause.
    pub lag: u64,
    /// How long the second subscriber needed after its pause to catch up with the first subscriber.
    pub caught_up_seconds: f64,
    /// The number of log segments that the broker deleted during the run.
    pub segments_deleted: usize,
    /// The average number of CPUs that the broker used.
    pub server_cores: f64,
    /// The average number of CPUs that the bench used.
    pub client_cores: f64,
}

/// Runs the measurement.
///
/// # Errors
/// When the broker fails, sends a wrong acknowledgement, or does not deliver each record once in order.
pub fn run(program: &Path, config: TailConfig) -> Result<TailResults> {
    let load = Arc::new(RecordGenerator::new(config.topics, config.payload_bytes)?);
    let pause_seconds = PAUSE_SECONDS_MAX.min(config.seconds / 5);
    let max_rate = match config.rate {
        Some(_) => None,
        None => Some(measure_max_rate(&Aklight::new(program), &load, &config)?),
    };
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate of records is positive and far below 2^53"
    )]
    let rate = config
        .rate
        .unwrap_or_else(|| (max_rate.unwrap_or_default() / 2.0) as u64)
        .max(1);
    eprintln!("{} s at {rate} records/s", config.seconds);

    let record_bytes = config.payload_bytes as u64 + RECORD_BYTES_MAX;
    let pause_bytes = rate * record_bytes * pause_seconds / PARTITIONS;
    let retention_bytes = config
        .retention_bytes
        .unwrap_or(pause_bytes + pause_bytes / 2)
        .max(1);

    // The broker must not disconnect the subscriber that pauses.
    let slow_client_seconds = pause_seconds + PAUSE_SECONDS_MAX;
    let flags = vec![
        format!("--retention-size={retention_bytes}"),
        format!("--slow-client-timeout={slow_client_seconds}s"),
    ];
    let driver = Aklight {
        flags,
        ..Aklight::new(program)
    };
    let config = TailConfig {
        retention_bytes: Some(retention_bytes),
        ..config
    };
    let servers = ServerGroup::start(&driver, config.durability, ServerTuning::Throughput, 1)?;
    let mut tail_run = TailRun::start(
        &driver,
        &load,
        &servers,
        rate,
        config.seconds,
        pause_seconds,
    )?;
    tail_run.run(&servers)?;
    tail_run.into_results(config, max_rate, &servers)
}

/// Measures the broker's maximum rate, in records per second. The sender always has as many unacknowledged records
/// as `config.window` allows.
fn measure_max_rate(
    driver: &Aklight,
    load: &Arc<RecordGenerator>,
    config: &TailConfig,
) -> Result<f64> {
    let servers = ServerGroup::start(driver, config.durability, ServerTuning::Throughput, 1)?;
    let publisher = driver.publisher(load, LoadShard::ALL);
    let mut senders = [RecordSender::connect(servers.address(0), publisher)?];
    send_pipelined(
        &mut senders,
        UNLIMITED_RECORDS,
        config.window,
        MAX_RATE_SECONDS,
    )?;
    let sent = send_pipelined(
        &mut senders,
        UNLIMITED_RECORDS,
        config.window,
        MAX_RATE_SECONDS,
    )?;
    Ok(to_f64(sent.records) / sent.seconds)
}

struct TailRun<'a> {
    driver: &'a Aklight,
    load: &'a RecordGenerator,
    rate: u64,
    records: u64,
    first_ns: u64,
    // When the second subscriber stops reading, and when it resumes.
    pause_ns: Range<u64>,
    sender: RecordSender,
    steady: RecordReceiver,
    pausing: RecordReceiver,
    steady_checker: OrderChecker,
    pausing_checker: OrderChecker,
    acks: Histogram<u64>,
    deliveries: Histogram<u64>,
    sampler: StatsSampler,
    lag: u64,
    caught_up_ns: Option<u64>,
    cpu: CpuTime,
    client_cpu: f64,
}

impl<'a> TailRun<'a> {
    fn start(
        driver: &'a Aklight,
        load: &'a Arc<RecordGenerator>,
        servers: &ServerGroup<'_>,
        rate: u64,
        seconds: u64,
        pause_seconds: u64,
    ) -> Result<Self> {
        let receiver = || {
            let codec = driver
                .read_codec(load, ReadSelection::Live)
                .context("it pushes no records")?;
            RecordReceiver::connect(servers.address(0), codec)
        };
        let steady = receiver()?;
        let pausing = receiver()?;
        let sender =
            RecordSender::connect(servers.address(0), driver.publisher(load, LoadShard::ALL))?;
        let first_ns = now_ns() + START_DELAY_NS;
        let stops_ns = first_ns + seconds * SECOND_NS / 2 - pause_seconds * SECOND_NS / 2;
        Ok(Self {
            driver,
            load,
            rate,
            records: rate * seconds,
            first_ns,
            pause_ns: stops_ns..stops_ns + pause_seconds * SECOND_NS,
            sender,
            steady,
            pausing,
            steady_checker: OrderChecker::default(),
            pausing_checker: OrderChecker::default(),
            acks: new_histogram(),
            deliveries: new_histogram(),
            sampler: StatsSampler::new(first_ns),
            lag: 0,
            caught_up_ns: None,
            cpu: servers.cpu(),
            client_cpu: own_cpu_seconds(),
        })
    }

    fn scheduled_ns(&self, number: u64) -> u64 {
        scheduled_ns(self.first_ns, self.rate, number)
    }

    fn is_pausing(&self, now: u64) -> bool {
        self.pause_ns.contains(&now)
    }

    fn run(&mut self, servers: &ServerGroup<'_>) -> Result<()> {
        let mut progress_ns = self.first_ns;
        while !self.is_finished() {
            let now = now_ns();
            self.send(now)?;
            let mut received = self.receive_acks()?;
            received |= self.receive_deliveries()?;
            if self.is_pausing(now) {
                self.lag = self.lag.max(self.sender.sent() - self.pausing.records);
            } else {
                received |= self.receive_late_deliveries(now)?;
            }

            self.sampler.sample(now, servers);
            if received {
                progress_ns = now;
            } else {
                self.wait_for_io(now)?;
            }

            ensure!(
                now < progress_ns || seconds_since(progress_ns) < STALL_TIMEOUT_SECONDS,
                "{} of {} records were received, and then none",
                self.steady.records,
                self.sender.sent()
            );
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        let received = self.steady.records.min(self.pausing.records);
        received.min(self.sender.acknowledged()) == self.records
    }

    fn send(&mut self, now: u64) -> Result<()> {
        while self.sender.sent() < self.records && self.scheduled_ns(self.sender.sent()) <= now {
            self.sender.publish();
        }
        self.sender.flush()?;
        ensure!(
            self.sender.unsent() < UNSENT_BYTES_MAX,
            "the broker does not keep up with {} records/s: after {:.0} s it has acknowledged {} of {}; if the host was faster when the highest rate was measured, give a lower --rate",
            self.rate,
            seconds_since(self.first_ns),
            self.sender.acknowledged(),
            self.sender.sent()
        );
        Ok(())
    }

    fn receive_acks(&mut self) -> Result<bool> {
        let before = self.sender.acknowledged();
        let received = self.sender.receive()?;
        let now = now_ns();
        for number in before..self.sender.acknowledged() {
            let latency = now.saturating_sub(self.scheduled_ns(number));
            self.acks.saturating_record(latency);
            self.sampler.acks.saturating_record(latency);
        }
        Ok(received)
    }

    fn receive_deliveries(&mut self) -> Result<bool> {
        let Self {
            steady,
            steady_checker,
            driver,
            load,
            deliveries,
            sampler,
            first_ns,
            rate,
            ..
        } = self;

        let mut received_ns = None;
        let mut order = Ok(());
        let received = steady.receive(&mut |number, record| {
            let now = *received_ns.get_or_insert_with(now_ns);
            let latency = now.saturating_sub(scheduled_ns(*first_ns, *rate, number));
            deliveries.saturating_record(latency);
            sampler.deliveries.saturating_record(latency);
            let checked = steady_checker.check(*driver, load, number, record);
            if order.is_ok() {
                order = checked;
            }
        })?;
        order?;
        Ok(received)
    }

    fn receive_late_deliveries(&mut self, now: u64) -> Result<bool> {
        let Self {
            pausing,
            pausing_checker,
            driver,
            load,
            ..
        } = self;
        let mut order = Ok(());
        let received = pausing.receive(&mut |number, record| {
            let checked = pausing_checker.check(*driver, load, number, record);
            if order.is_ok() {
                order = checked;
            }
        })?;

        // The subscriber that paused has caught up when it has as many records as the one that never pauses.
        let is_caught_up = self.pausing.records >= self.steady.records;
        if now >= self.pause_ns.end && self.caught_up_ns.is_none() && is_caught_up {
            self.caught_up_ns = Some(now - self.pause_ns.end);
        }

        order.context("the subscriber that had paused")?;
        Ok(received)
    }

    // Waits until the next scheduled send time, or until an acknowledgement or a delivery arrives. Deliveries to the
    // subscriber that pauses are ignored during its pause.
    fn wait_for_io(&self, now: u64) -> Result<()> {
        let sent = self.sender.sent();
        let next_ns = if sent < self.records {
            self.scheduled_ns(sent)
        } else {
            now + SECOND_NS
        };
        let remaining_ns = next_ns.saturating_sub(now_ns());
        let mut fds = vec![self.steady.poll_fd(), self.sender.poll_fd()];
        if !self.is_pausing(now) {
            fds.push(self.pausing.poll_fd());
        }
        wait_ns(&mut fds, remaining_ns)
    }

    fn into_results(
        self,
        config: TailConfig,
        max_rate: Option<f64>,
        servers: &ServerGroup<'_>,
    ) -> Result<TailResults> {
        let is_complete = self.steady.received_each_once(self.records)
            && self.pausing.received_each_once(self.records);
        ensure!(is_complete, "not every record was received exactly once");
        let elapsed = seconds_since(self.first_ns);
        Ok(TailResults {
            config,
            max_rate,
            rate: self.rate,
            records: self.records,
            acks: self.acks,
            deliveries: self.deliveries,
            seconds: self.sampler.seconds,
            pause_seconds: (self.pause_ns.end - self.pause_ns.start) / SECOND_NS,
            lag: self.lag,
            caught_up_seconds: seconds(self.caught_up_ns.unwrap_or_default()),
            segments_deleted: self.sampler.segments.deleted(),
            server_cores: servers.cpu().seconds_since(&self.cpu) / elapsed,
            client_cores: (own_cpu_seconds() - self.client_cpu) / elapsed,
        })
    }
}

/// Returns the time at which record `number` must be sent, at `rate` records per second.
fn scheduled_ns(first_ns: u64, rate: u64, number: u64) -> u64 {
    // Whole seconds are computed separately, because `number * SECOND_NS` would overflow in a long run.
    first_ns + number / rate * SECOND_NS + number % rate * SECOND_NS / rate
}

/// The interval, in seconds, between scans of the broker's directory for segments. Retention deletes segments only
/// every ten seconds, so few are deleted before a scan has seen them.
const SCAN_INTERVAL_SECONDS: usize = 5;

/// The figures of one second of a run.
#[derive(Debug, Clone, Copy)]
pub struct PerSecondStats {
    pub acks: LatencySummary,
    pub deliveries: LatencySummary,
    /// The broker's resident memory at the end of the second.
    pub memory_bytes: u64,
    /// The disk usage of the broker's directory at its last scan.
    pub disk_bytes: u64,
}

/// The 99th percentile and the maximum of the latencies in one second.
#[derive(Debug, Clone, Copy)]
pub struct LatencySummary {
    pub p99_us: f64,
    pub max_us: f64,
}

impl LatencySummary {
    fn new(latencies_ns: &Histogram<u64>) -> Self {
        Self {
            p99_us: to_f64(latencies_ns.value_at_quantile(0.99)) / 1e3,
            max_us: to_f64(latencies_ns.max()) / 1e3,
        }
    }
}

/// Collects the latencies and other measurements of a run, second by second.
struct StatsSampler {
    /// The latencies of the current second's acknowledgements.
    acks: Histogram<u64>,
    /// The latencies of the current second's deliveries.
    deliveries: Histogram<u64>,
    /// The statistics for each completed second of the run.
    seconds: Vec<PerSecondStats>,
    segments: SegmentTracker,
    next_ns: u64,
    disk_bytes: u64,
}

impl StatsSampler {
    /// Creates a collector of per-second statistics. The first second begins at `first_ns`, the scheduled send time of
    /// the first record.
    fn new(first_ns: u64) -> Self {
        Self {
            acks: new_histogram(),
            deliveries: new_histogram(),
            seconds: Vec::new(),
            segments: SegmentTracker::default(),
            next_ns: first_ns + SECOND_NS,
            disk_bytes: 0,
        }
    }

    /// Stores the measurements of the current one-second interval, if that interval has ended.
    fn sample(&mut self, now: u64, servers: &ServerGroup<'_>) {
        if now < self.next_ns {
            return;
        }
        self.next_ns = now + SECOND_NS;
        if self.seconds.len().is_multiple_of(SCAN_INTERVAL_SECONDS) {
            let dir = servers.data_dir(0);
            self.disk_bytes = disk_bytes(&dir);
            self.segments.scan(&dir);
        }

        self.seconds.push(PerSecondStats {
            acks: LatencySummary::new(&self.acks),
            deliveries: LatencySummary::new(&self.deliveries),
            memory_bytes: servers.memory().resident,
            disk_bytes: self.disk_bytes,
        });
        self.acks.reset();
        self.deliveries.reset();
    }
}

/// Tracks the log segments in the broker's directory. `known` has every segment that was ever found there, and
/// `present` is the number of segments at the last check.
#[derive(Debug, Default)]
struct SegmentTracker {
    known: BTreeSet<PathBuf>,
    present: usize,
}

impl SegmentTracker {
    fn scan(&mut self, dir: &Path) {
        let log_dirs = read_dir(dir).into_iter().flatten().flatten();
        let files = log_dirs.flat_map(|log| read_dir(log.path()).into_iter().flatten());
        let paths = files.filter_map(|file| Some(file.ok()?.path()));
        let is_segment =
            |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
        let current: BTreeSet<_> = paths.filter(is_segment).collect();
        self.present = current.len();
        self.known.extend(current);
    }

    /// Returns the number of segments that no longer exist.
    fn deleted(&self) -> usize {
        self.known.len() - self.present
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_neither_drifts_nor_overflows() {
        assert_eq!(scheduled_ns(5, 3, 0), 5);
        assert_eq!(scheduled_ns(0, 3, 1), 333_333_333);
        assert_eq!(scheduled_ns(0, 3, 3), SECOND_NS);
        assert_eq!(
            scheduled_ns(0, 300_000, 300_000 * 86_400),
            86_400 * SECOND_NS
        );
    }
}
