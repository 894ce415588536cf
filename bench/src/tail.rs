//! Measures tail latency, which is the latency of the slowest records. Records are sent for several minutes
//! at half of the broker's highest rate.
//!
//! Each record has a scheduled send time. The latency of its acknowledgement and of its delivery is measured
//! from that time. If the broker stalls, the delay therefore counts for every record that had to wait (no
//! coordinated omission). Retention deletes segments during the whole run. One subscriber reads all the
//! time. A second one pauses in the middle of the run, and must then receive all missed records from the
//! disk. The publisher checks the topic and offset of each acknowledgement, and the module `order` checks
//! each delivery.
//!
//! The sender and the subscribers run in one thread, as in the other measurements of the bench. This thread
//! also collects statistics every second, so the latencies include the time for collecting them.

mod clerk;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use hdrhistogram::Histogram;

use crate::clock::{SECOND_NS, now_ns, seconds, seconds_since};
use crate::drive::{Sender, histogram, pipelined};
use crate::load::Load;
use crate::order::Order;
use crate::peers::aklight::Aklight;
use crate::peers::{Safety, Share, Wanted, Way};
use crate::receive::Receiver;
use crate::server::Fleet;
use crate::usage::{Cpu, own_cpu_seconds};
use crate::wire::wait_ns;
use crate::work::float;
use clerk::Clerk;
pub use clerk::Second;

/// The settings of the measurement.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The length of the run.
    pub seconds: u64,
    /// The number of records to send per second. If `None`, half of the broker's measured maximum rate is used.
    pub rate: Option<u64>,
    /// Whether a record must be on the disk before it is acknowledged, or only in the page cache.
    pub safety: Safety,
    /// The retention limit of a partition, in bytes. If `None`, the limit is 1.5 times the bytes that a partition
    /// receives during the pause that the benchmark imposes on one subscriber.
    pub retention_bytes: Option<u64>,
    /// The number of topics, which are used in turn.
    pub topics: usize,
    /// The size of a payload.
    pub payload_bytes: usize,
    /// The maximum number of unacknowledged records while the highest rate is measured.
    pub window: u64,
}

/// How long the broker's maximum rate is measured, in seconds. A warm-up of equal length comes first, because shared
/// processors are faster in the first seconds than over minutes.
const HIGHEST_SECONDS: f64 = 10.0;

/// One of the two subscribers stops reading for a fifth of the run, but for at most this many seconds.
const PAUSE_SECONDS_MAX: u64 = 60;

/// The number of partitions of a new broker.
const PARTITIONS: u64 = 2;

/// An upper bound on the disk overhead of a record: the number of bytes stored in addition to its payload.
const RECORD_BYTES_MAX: u64 = 60;

/// The time, in nanoseconds, from the start of the run to the scheduled send time of the first record.
const LEAD_NS: u64 = 1_000_000;

/// The run fails if nothing is received for `SILENCE_SECONDS` seconds.
const SILENCE_SECONDS: f64 = 30.0;

/// The maximum number of bytes that are buffered for a broker that does not keep up. This is enough for several seconds
/// at the highest rate.
const UNSENT_BYTES_MAX: usize = 1 << 30;

/// The results of the measurement.
pub struct Tail {
    /// The settings.
    pub plan: Plan,
    /// The highest rate that the broker reached, in records per second. `None` if it was not measured, because the user
    /// gave a rate.
    pub highest: Option<f64>,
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
    pub seconds: Vec<Second>,
    /// The length of the deliberate pause in which the second subscriber read nothing.
    pub pause_seconds: u64,
    /// How many records the second subscriber was behind at the end of its pause in reading.
    pub behind: u64,
    /// How long the second subscriber needed after its pause to catch up with the first subscriber.
    pub caught_up_seconds: f64,
    /// The number of log segments that the broker deleted during the run.
    pub segments_deleted: usize,
    /// The average number of processors that the broker used.
    pub server_cores: f64,
    /// The average number of processors that the bench used.
    pub client_cores: f64,
}

/// Runs the measurement.
///
/// # Errors
/// When the broker fails, sends a wrong acknowledgement, or does not deliver each record once in order.
pub fn run(program: &Path, plan: Plan) -> anyhow::Result<Tail> {
    let load = Arc::new(Load::new(plan.topics, plan.payload_bytes)?);
    let pause_seconds = PAUSE_SECONDS_MAX.min(plan.seconds / 5);
    let highest = match plan.rate {
        Some(_) => None,
        None => Some(highest(&Aklight::new(program), &load, &plan)?),
    };
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate of records is positive and far below 2^53"
    )]
    let rate = plan.rate.unwrap_or_else(|| (highest.unwrap_or_default() / 2.0) as u64).max(1);
    eprintln!("{} s at {rate} records/s", plan.seconds);
    let record_bytes = plan.payload_bytes as u64 + RECORD_BYTES_MAX;
    let pause_bytes = rate * record_bytes * pause_seconds / PARTITIONS;
    let retention_bytes = plan.retention_bytes.unwrap_or(pause_bytes + pause_bytes / 2).max(1);
    // The broker must not disconnect the subscriber that pauses.
    let patience = pause_seconds + PAUSE_SECONDS_MAX;
    let flags = [("--retention-bytes", retention_bytes), ("--slow-client-seconds", patience)];
    let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value.to_string()]);
    let way = Aklight { flags: flags.collect(), ..Aklight::new(program) };
    let plan = Plan { retention_bytes: Some(retention_bytes), ..plan };
    let fleet = Fleet::start(&way, plan.safety, false, 1)?;
    let mut course = Course::begin(&way, &load, &fleet, rate, plan.seconds, pause_seconds)?;
    course.run(&fleet)?;
    course.into_tail(plan, highest, &fleet)
}

/// Measures the broker's maximum rate, in records per second. The sender always has as many unacknowledged records
/// as `plan.window` allows.
fn highest(way: &Aklight, load: &Arc<Load>, plan: &Plan) -> anyhow::Result<f64> {
    let fleet = Fleet::start(way, plan.safety, false, 1)?;
    let publisher = way.publisher(load, Share::WHOLE);
    let mut senders = [Sender::connect(fleet.address(0), publisher)?];
    pipelined(&mut senders, u64::MAX / 2, plan.window, HIGHEST_SECONDS)?;
    let sent = pipelined(&mut senders, u64::MAX / 2, plan.window, HIGHEST_SECONDS)?;
    Ok(float(sent.records) / sent.seconds)
}

/// The state of a run of the measurement.
struct Course<'a> {
    way: &'a Aklight,
    load: &'a Load,
    rate: u64,
    records: u64,
    first_ns: u64,
    // When the second subscriber stops reading, and when it resumes.
    pause_ns: (u64, u64),
    sender: Sender,
    steady: Receiver,
    pausing: Receiver,
    orders: [Order; 2],
    acks: Histogram<u64>,
    deliveries: Histogram<u64>,
    clerk: Clerk,
    behind: u64,
    caught_up_ns: Option<u64>,
    cpu: Cpu,
    own_cpu: f64,
}

impl<'a> Course<'a> {
    fn begin(
        way: &'a Aklight,
        load: &'a Arc<Load>,
        fleet: &Fleet<'_>,
        rate: u64,
        seconds: u64,
        pause_seconds: u64,
    ) -> anyhow::Result<Self> {
        let receiver = || {
            let feed = way.feed(load, Wanted::Live).context("it pushes no records")?;
            Receiver::connect(fleet.address(0), feed)
        };
        let (steady, pausing) = (receiver()?, receiver()?);
        let sender = Sender::connect(fleet.address(0), way.publisher(load, Share::WHOLE))?;
        let first_ns = now_ns() + LEAD_NS;
        let stops_ns = first_ns + seconds * SECOND_NS / 2 - pause_seconds * SECOND_NS / 2;
        Ok(Self {
            way,
            load,
            rate,
            records: rate * seconds,
            first_ns,
            pause_ns: (stops_ns, stops_ns + pause_seconds * SECOND_NS),
            sender,
            steady,
            pausing,
            orders: [Order::default(), Order::default()],
            acks: histogram()?,
            deliveries: histogram()?,
            clerk: Clerk::new(first_ns)?,
            behind: 0,
            caught_up_ns: None,
            cpu: fleet.cpu(),
            own_cpu: own_cpu_seconds(),
        })
    }

    fn due_ns(&self, number: u64) -> u64 {
        due_ns(self.first_ns, self.rate, number)
    }

    fn is_pausing(&self, now: u64) -> bool {
        (self.pause_ns.0..self.pause_ns.1).contains(&now)
    }

    fn run(&mut self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        let mut progress_ns = self.first_ns;
        while !self.is_over() {
            let now = now_ns();
            self.send(now)?;
            let mut came = self.take_acks()?;
            came |= self.take_deliveries()?;
            if self.is_pausing(now) {
                self.behind = self.behind.max(self.sender.sent() - self.pausing.records);
            } else {
                came |= self.take_late_deliveries(now)?;
            }
            self.clerk.note(now, fleet);
            if came {
                progress_ns = now;
            } else {
                self.rest(now)?;
            }
            ensure!(
                now < progress_ns || seconds_since(progress_ns) < SILENCE_SECONDS,
                "{} of {} records were received, and then none",
                self.steady.records,
                self.sender.sent()
            );
        }
        Ok(())
    }

    fn is_over(&self) -> bool {
        let came = self.steady.records.min(self.pausing.records);
        came.min(self.sender.acknowledged()) == self.records
    }

    fn send(&mut self, now: u64) -> anyhow::Result<()> {
        while self.sender.sent() < self.records && self.due_ns(self.sender.sent()) <= now {
            self.sender.publish();
        }
        self.sender.flush()?;
        ensure!(
            self.sender.unsent() < UNSENT_BYTES_MAX,
            "the broker does not keep up with {} records/s: after {:.0} s it has acknowledged {} of {}; if the machine was faster when the highest rate was measured, give a lower --rate",
            self.rate,
            seconds_since(self.first_ns),
            self.sender.acknowledged(),
            self.sender.sent()
        );
        Ok(())
    }

    fn take_acks(&mut self) -> anyhow::Result<bool> {
        let before = self.sender.acknowledged();
        let came = self.sender.receive()?;
        let now = now_ns();
        for number in before..self.sender.acknowledged() {
            let took = now.saturating_sub(self.due_ns(number));
            self.acks.saturating_record(took);
            self.clerk.acks.saturating_record(took);
        }
        Ok(came)
    }

    fn take_deliveries(&mut self) -> anyhow::Result<bool> {
        let Self { steady, orders, way, load, deliveries, clerk, first_ns, rate, .. } = self;
        let (mut came_ns, mut wrong) = (None, None);
        let came = steady.receive(&mut |number, record| {
            let now = *came_ns.get_or_insert_with(now_ns);
            let took = now.saturating_sub(due_ns(*first_ns, *rate, number));
            deliveries.saturating_record(took);
            clerk.deliveries.saturating_record(took);
            wrong = wrong.take().or(orders[0].check(*way, load, number, record).err());
        })?;
        wrong.map_or(Ok(came), Err)
    }

    fn take_late_deliveries(&mut self, now: u64) -> anyhow::Result<bool> {
        let Self { pausing, orders, way, load, .. } = self;
        let mut wrong = None;
        let came = pausing.receive(&mut |number, record| {
            wrong = wrong.take().or(orders[1].check(*way, load, number, record).err());
        })?;
        // The subscriber that paused has caught up when it has as many records as the one that never pauses.
        let is_level = self.pausing.records >= self.steady.records;
        if now >= self.pause_ns.1 && self.caught_up_ns.is_none() && is_level {
            self.caught_up_ns = Some(now - self.pause_ns.1);
        }
        wrong.map_or(Ok(came), Err).context("the subscriber that had paused")
    }

    // Waits until the next record is due, or until an acknowledgement or a delivery arrives. Deliveries to the
    // subscriber that pauses on purpose are ignored during its pause.
    fn rest(&self, now: u64) -> anyhow::Result<()> {
        let sent = self.sender.sent();
        let next_ns = if sent < self.records { self.due_ns(sent) } else { now + SECOND_NS };
        let left_ns = next_ns.saturating_sub(now_ns());
        let mut fds = vec![self.steady.poll_fd(), self.sender.poll_fd()];
        if !self.is_pausing(now) {
            fds.push(self.pausing.poll_fd());
        }
        wait_ns(&mut fds, left_ns)
    }

    fn into_tail(
        self,
        plan: Plan,
        highest: Option<f64>,
        fleet: &Fleet<'_>,
    ) -> anyhow::Result<Tail> {
        let sum = self.records * (self.records - 1) / 2;
        let is_whole =
            [&self.steady, &self.pausing].iter().all(|r| r.records == self.records && r.sum == sum);
        ensure!(is_whole, "not every record was received exactly once");
        let took = seconds_since(self.first_ns);
        Ok(Tail {
            plan,
            highest,
            rate: self.rate,
            records: self.records,
            acks: self.acks,
            deliveries: self.deliveries,
            seconds: self.clerk.seconds,
            pause_seconds: (self.pause_ns.1 - self.pause_ns.0) / SECOND_NS,
            behind: self.behind,
            caught_up_seconds: seconds(self.caught_up_ns.unwrap_or_default()),
            segments_deleted: self.clerk.segments.deleted(),
            server_cores: fleet.cpu().seconds_since(&self.cpu) / took,
            client_cores: (own_cpu_seconds() - self.own_cpu) / took,
        })
    }
}

/// Returns the time at which record `number` must be sent, at `rate` records a second.
fn due_ns(first_ns: u64, rate: u64, number: u64) -> u64 {
    // Whole seconds are computed separately, because `number * SECOND_NS` would overflow in a long run.
    first_ns + number / rate * SECOND_NS + number % rate * SECOND_NS / rate
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_neither_drifts_nor_overflows() {
        assert_eq!(due_ns(5, 3, 0), 5);
        assert_eq!(due_ns(0, 3, 1), 333_333_333);
        assert_eq!(due_ns(0, 3, 3), SECOND_NS);
        assert_eq!(due_ns(0, 300_000, 300_000 * 86_400), 86_400 * SECOND_NS);
    }
}
