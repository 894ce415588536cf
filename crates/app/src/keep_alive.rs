//! Detects a process that hangs, with the watchdog protocol of systemd (sd_notify(3), sd_watchdog_enabled(3)).
//!
//! A process sends keep-alive messages from the loop that does its work ([`KeepAlive`]). They are received by systemd,
//! or by a parent process of AKLight ([`HangDetector`]).
//!
//! Invariant: neither side ever blocks. The crate `sd-notify` is not used, because it blocks while the receiver is
//! suspended, and cannot send to an abstract socket.
#![expect(
    clippy::disallowed_methods,
    reason = "the variables of the protocol are not settings"
)]

use std::env;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{self, Command};
use std::time::Duration;

use aklight_common::clock::SharedClock;
use nix::sys::socket::{UnixAddr, bind};
use tracing::warn;

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
const TIMEOUT_VARIABLE: &str = "WATCHDOG_USEC";
const PID_VARIABLE: &str = "WATCHDOG_PID";

/// The timeout of a process whose environment sets none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// The number of messages, and of checks, in one timeout. systemd recommends at least two messages, and a loop that
/// wakes once in each interval may leave two intervals between them.
const INTERVALS_PER_TIMEOUT: u32 = 4;

/// The limit to which the number of tolerated checks without a message grows: 16 timeouts.
const MISSED_CHECKS_MAX: u32 = 16 * INTERVALS_PER_TIMEOUT;

/// A process that has passed this many checks is not being killed in a loop: 5 timeouts.
const STABLE_AFTER_CHECKS: u32 = 5 * INTERVALS_PER_TIMEOUT;

/// The maximum number of messages that one check reads. It exceeds the usual length of a socket's queue.
const MESSAGES_PER_CHECK_MAX: usize = 1024;

/// Sends the keep-alive messages of this process.
pub struct KeepAlive {
    /// `None` if nothing supervises this process.
    target: Option<NotifyTarget>,
    timeout: Duration,
    clock: SharedClock,
    next_send_ms: u64,
    has_warned: bool,
}

struct NotifyTarget {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl KeepAlive {
    /// Creates a sender to the supervisor that the environment names. Without one, it sends nothing.
    ///
    /// # Errors
    /// If the address is invalid, or no socket can be created.
    pub fn from_env(clock: SharedClock) -> io::Result<Self> {
        let is_for_this_process = match env::var(PID_VARIABLE) {
            Ok(pid) => pid == process::id().to_string(),
            Err(_) => true,
        };
        if is_for_this_process
            && let Ok(address) = env::var(SOCKET_VARIABLE)
            && let Ok(timeout_us) = env::var(TIMEOUT_VARIABLE)
            && let Ok(timeout_us @ 1..) = timeout_us.parse()
        {
            return Self::new(&address, Duration::from_micros(timeout_us), clock);
        }

        Ok(Self {
            target: None,
            timeout: TIMEOUT_DEFAULT,
            clock,
            next_send_ms: 0,
            has_warned: false,
        })
    }

    /// Creates a sender to `address`, which is a path, or `@` and the name of an abstract socket.
    ///
    /// # Errors
    /// If the address is invalid, or no socket can be created.
    pub fn new(address: &str, timeout: Duration, clock: SharedClock) -> io::Result<Self> {
        let target = NotifyTarget::new(address).map_err(|error| {
            let text = format!("cannot send keep-alive messages to {address}: {error}");
            io::Error::new(error.kind(), text)
        })?;
        Ok(Self {
            target: Some(target),
            timeout,
            clock,
            next_send_ms: 0,
            has_warned: false,
        })
    }

    /// Returns the time without a message after which the process counts as hung.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the longest time that the caller may wait between two calls of [`Self::send_if_due`].
    pub fn interval_ms(&self) -> u64 {
        interval_ms(self.timeout)
    }

    /// Sends a message, unless one was sent within the last interval.
    pub fn send_if_due(&mut self) {
        let Some(NotifyTarget { socket, address }) = &self.target else {
            return;
        };
        let now_ms = self.clock.monotonic_ms();
        if now_ms < self.next_send_ms {
            return;
        }
        self.next_send_ms = now_ms + self.interval_ms();

        // A full queue is no error, because the receiver will find the earlier messages.
        if let Err(error) = socket.send_to_addr(b"WATCHDOG=1", address)
            && error.kind() != ErrorKind::WouldBlock
            && !self.has_warned
        {
            self.has_warned = true;
            warn!("cannot send a keep-alive message, so this process may be restarted: {error}");
        }
    }
}

impl NotifyTarget {
    fn new(address: &str) -> io::Result<Self> {
        let address = match address.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(address)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, address })
    }
}

/// Receives the keep-alive messages of one child process, and of those that replace it.
///
/// It counts the checks that find no message, and does not measure time. So a pause that also stops the caller, as that
/// of a container or a virtual machine does, counts as one check however long it lasts.
///
/// After each hang it tolerates twice as many checks, until a process has run well for some time. So a process that is
/// only slow, such as one that starts from a slow disk, is not killed again and again at the same step.
pub struct HangDetector {
    socket: UnixDatagram,
    address: String,
    timeout: Duration,
    /// `None` while no process is watched.
    next_check_ms: Option<u64>,
    passed_checks: u32,
    missed_checks: u32,
    missed_checks_limit: u32,
}

impl HangDetector {
    /// Creates a detector that watches no process yet.
    ///
    /// # Errors
    /// If no socket can be created.
    pub fn new(timeout: Duration) -> io::Result<Self> {
        // The kernel chooses an unused abstract name, which needs no writable directory. Other users can send to it,
        // but every message counts as a keep-alive, so they cannot cause a restart.
        let socket = UnixDatagram::unbound()?;
        bind(socket.as_raw_fd(), &UnixAddr::new_unnamed())?;
        socket.set_nonblocking(true)?;

        let bound = socket.local_addr()?;
        let name = bound.as_abstract_name().ok_or(ErrorKind::Unsupported)?;
        Ok(Self {
            address: format!("@{}", String::from_utf8_lossy(name)),
            socket,
            timeout,
            next_check_ms: None,
            passed_checks: 0,
            missed_checks: 0,
            missed_checks_limit: INTERVALS_PER_TIMEOUT,
        })
    }

    /// Returns the address for [`KeepAlive::new`].
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the timeout for [`KeepAlive::new`].
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sets the variables with which the process of `command` finds this detector ([`KeepAlive::from_env`]).
    pub fn set_env(&self, command: &mut Command) {
        command
            .env(SOCKET_VARIABLE, &self.address)
            .env(TIMEOUT_VARIABLE, self.timeout.as_micros().to_string())
            .env_remove(PID_VARIABLE);
    }

    /// Begins to watch a process that has just been started.
    pub fn watch(&mut self, now_ms: u64) {
        self.next_check_ms = Some(now_ms + interval_ms(self.timeout));
        self.passed_checks = 0;
        self.missed_checks = 0;
    }

    /// Checks the process, if a check is due. If it hangs, returns for how long it has at least sent no message, and
    /// stops watching it. The caller then kills it.
    pub fn check(&mut self, now_ms: u64) -> Option<Duration> {
        if now_ms < self.next_check_ms? {
            return None;
        }
        self.next_check_ms = Some(now_ms + interval_ms(self.timeout));

        if self.take_messages() > 0 {
            self.missed_checks = 0;
            self.passed_checks = self.passed_checks.saturating_add(1);
            if self.passed_checks >= STABLE_AFTER_CHECKS {
                self.missed_checks_limit = INTERVALS_PER_TIMEOUT;
            }
            return None;
        }

        self.missed_checks += 1;
        if self.missed_checks < self.missed_checks_limit {
            return None;
        }
        self.next_check_ms = None;
        self.missed_checks_limit = MISSED_CHECKS_MAX.min(2 * self.missed_checks_limit);
        Some(self.timeout * self.missed_checks / INTERVALS_PER_TIMEOUT)
    }

    /// Discards the messages that have arrived, and returns their number.
    fn take_messages(&self) -> usize {
        (0..MESSAGES_PER_CHECK_MAX)
            .map_while(|_| self.socket.recv(&mut [0]).ok())
            .count()
    }
}

/// Keeps the process of `command` from inheriting the supervisor of this process.
pub fn remove_env(command: &mut Command) {
    for variable in [SOCKET_VARIABLE, TIMEOUT_VARIABLE, PID_VARIABLE] {
        command.env_remove(variable);
    }
}

fn interval_ms(timeout: Duration) -> u64 {
    let interval = timeout / INTERVALS_PER_TIMEOUT;
    u64::from(u32::try_from(interval.as_millis()).unwrap_or(u32::MAX)).max(1)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use aklight_common::clock::{Clock, ManualClock};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MINUTE: Duration = Duration::from_secs(60);

    /// A process and its supervisor, with a timeout of one minute.
    struct Fixture {
        clock: Arc<ManualClock>,
        sender: KeepAlive,
        detector: HangDetector,
    }

    impl Fixture {
        fn new() -> Self {
            let clock = ManualClock::at(0);
            let mut detector = HangDetector::new(MINUTE).expect("a socket");
            detector.watch(clock.monotonic_ms());
            let sender = KeepAlive::new(detector.address(), MINUTE, clock.clone());
            Self {
                clock,
                sender: sender.expect("a socket"),
                detector,
            }
        }

        fn check_after(&mut self, pause: Duration) -> Option<Duration> {
            self.clock.advance_us(pause.as_secs() * 1_000_000);
            self.detector.check(self.clock.monotonic_ms())
        }

        fn work_for(&mut self, duration: Duration) {
            for _ in 0..duration.as_secs() {
                self.sender.send_if_due();
                assert_eq!(self.check_after(SECOND), None);
            }
        }

        /// Lets the process hang until that is detected, and replaces it. Returns the reported duration in minutes.
        fn hang(&mut self) -> u64 {
            let silence = (0..3600).find_map(|_| self.check_after(SECOND));
            assert_eq!(self.check_after(MINUTE), None, "it is reported once");
            self.detector.watch(self.clock.monotonic_ms());
            silence.expect("the hang is detected").as_secs() / 60
        }
    }

    #[test]
    fn a_pause_of_both_processes_is_no_hang() {
        let mut fixture = Fixture::new();
        for _ in 0..10 {
            fixture.work_for(MINUTE);
            assert_eq!(fixture.check_after(600 * MINUTE), None);
            assert_eq!(fixture.check_after(SECOND), None);
        }
    }

    #[test]
    fn the_timeout_doubles_after_each_hang_until_a_process_is_stable() {
        let mut fixture = Fixture::new();
        let minutes: Vec<u64> = (0..6).map(|_| fixture.hang()).collect();
        assert_eq!(minutes, [1, 2, 4, 8, 16, 16]);

        fixture.work_for(MINUTE);
        assert_eq!(fixture.hang(), 16);
        fixture.work_for(6 * MINUTE);
        assert_eq!(fixture.hang(), 1);
    }

    #[test]
    fn a_suspended_receiver_does_not_block_the_sender() {
        let mut fixture = Fixture::new();
        for _ in 0..10 * MESSAGES_PER_CHECK_MAX {
            fixture.clock.advance_us(60_000_000);
            fixture.sender.send_if_due();
        }
        assert!(!fixture.sender.has_warned);
    }
}
