//! The loop that keeps all processes running, in one thread with one `poll`.
//!
//! ```text
//! Starting ──a majority of the brokers responds─► Running
//!     │                                              │
//!     └──────────────────────┬───────────────────────┘
//!                            ▼
//! Stopping: the consumer, then the producers, then the brokers ──► end
//! ```
//!
//! A broker responds once its cluster is ready. If a broker dies before that, `up` restarts it, as long as the brokers
//! that have never died are still a majority. If they are not, `up` stops with a failure, because restarted brokers
//! would probably die again.
//!
//! `up` also stops after a signal, when standard output has no reader any more, and when a process ends because its
//! settings are wrong. Each process gets SIGTERM, and SIGKILL if it still runs after [`GRACE_PERIOD_MS`].
//!
//! A broker, a producer or a consumer that sends no keep-alive messages for `--hang-timeout` is killed and restarted
//! ([`aklight_app::keep_alive`]). This loop sends such messages too, if systemd asks for them.
//!
//! The consumer's watchdog runs in this process, so that it also reports a consumer that is suspended or killed.
//! `aklight serve` runs unattended. If it has a notification channel, a failure of the broker, the producer or the
//! output does not stop it, and the consumer is started even if the broker never responds, so that it finds the cause.
//!
//! Signals are read from a file descriptor, so no code runs in a signal handler. The loop must stay in one thread. Each
//! child gets a signal from the kernel when its parent dies (`PR_SET_PDEATHSIG`), and for the kernel, the parent is the
//! *thread* that started the child.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use aklight_app::format::format_duration_in_words;
use aklight_app::keep_alive::{HangDetector, KeepAlive};
use aklight_app::logging::LogArgs;
use aklight_app::settings::{EXIT_FAILED, EXIT_INTERRUPTED, EXIT_SUCCESS, EXIT_USAGE};
use aklight_common::clock::{Clock, SystemClock};
use aklight_consumer::ConsumerArgs;
use aklight_consumer::watchdog::SupervisorWatchdog;
use anyhow::Context;
use clap::{Args, FromArgMatches as _};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::console::PrefixedOutput;
use super::key_provisioner::KeyProvisioner;
use super::layout::ClusterLayout;
use super::service::{ChildService, ExitReason};
use super::{STAGE_BROKERS, STAGE_CONSUMERS, STAGE_PRODUCERS};

/// The name that is printed with the messages of `up` itself.
const SUPERVISOR_NAME: &str = "up";

/// The part of a login link that precedes its token.
const LOGIN_LINK_MARKER: &[u8] = b"#login=";

/// How long a process may take to end after SIGTERM. `docker stop` allows the same time.
const GRACE_PERIOD_MS: u64 = 10_000;

/// How long further signals are ignored after the first one. One press of Ctrl-C can arrive twice, from the terminal
/// and from the program that runs `up`.
const SIGNAL_DEBOUNCE_MS: u64 = 1_000;

/// How often the starting brokers are probed for readiness.
const PROBE_INTERVAL_MS: u64 = 100;

/// How long a broker may take to respond to a probe. On loopback, a reply comes at once or not at all.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The interval between messages that `up` is still waiting for the brokers. The wait
/// can be long, because a broker with a large log takes time to read it.
const WAIT_LOG_INTERVAL_MS: u64 = 10_000;

/// A process that has run for this long has accepted its settings and its data, and its clients have connected.
const STARTED_AFTER_MS: u64 = 5_000;

/// How long the processes write startup messages after the cluster is ready. The last ones come from the brokers, which
/// rebalance their leaders after about six seconds.
const STARTUP_OUTPUT_MS: u64 = 10_000;

/// The maximum time that the loop sleeps.
const SLEEP_MS_MAX: u64 = 1_000;

/// The shortest `--hang-timeout`. The main loop of a consumer can wait several seconds for a broker.
const HANG_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// The settings that `up` and `serve` share.
#[derive(Debug, Args)]
pub struct SupervisorArgs {
    /// How long a broker, a producer or a consumer may hang before it is restarted; at least 10s
    #[arg(long, env = "AKLIGHT_HANG_TIMEOUT", default_value = "1m", value_parser = parse_hang_timeout,
          value_name = "DURATION")]
    hang_timeout: Duration,
}

fn parse_hang_timeout(text: &str) -> Result<Duration, String> {
    let timeout =
        humantime::parse_duration(text).map_err(|error| format!("{error}: write 30s or 5m"))?;
    if timeout < HANG_TIMEOUT_MIN {
        return Err(format!("the timeout must be at least {HANG_TIMEOUT_MIN:?}"));
    }
    Ok(timeout)
}

enum SupervisorPhase {
    Starting {
        next_probe_ms: u64,
        next_log_ms: u64,
    },
    Running {
        /// When the address of the web UI is repeated below the startup messages; `None` once that is done.
        repeat_url_at_ms: Option<u64>,
    },
    Stopping {
        stage: u8,
        deadline_ms: u64,
    },
}

pub struct Supervisor {
    services: Vec<ChildService>,
    layout: ClusterLayout,
    /// The keys of the clients, if the brokers require authentication or TLS.
    keys: Option<KeyProvisioner>,
    /// The directory of all data, as it is shown to the user.
    dir: String,
    /// The brokers that died before the cluster was ready.
    failed_brokers: BTreeSet<usize>,
    clock: SystemClock,
    signals: SignalFd,
    keep_alive: KeepAlive,
    console: PrefixedOutput,
    phase: SupervisorPhase,
    /// From this time on, a second signal to stop (such as Ctrl-C) kills all processes at once.
    force_kill_from_ms: u64,
    exit_code: u8,
    consumer: Option<WatchedConsumer>,
    /// Whether the consumer must run whatever happens to the other processes, so that it can report their failure.
    pub keeps_consumer: bool,
    /// Whether SIGHUP makes the consumer and the producer read their files again, as for a service. Otherwise it means
    /// that the terminal was closed.
    pub reloads_on_hangup: bool,
}

impl Supervisor {
    /// Creates a supervisor for these services. `layout` describes the brokers among them.
    pub fn new(
        mut services: Vec<ChildService>,
        layout: ClusterLayout,
        keys: Option<KeyProvisioner>,
        dir: &Path,
        args: &SupervisorArgs,
    ) -> anyhow::Result<Self> {
        // Only the subcommands of this program send keep-alive messages.
        for service in &mut services {
            if service.program.is_none() {
                let detector = HangDetector::new(args.hang_timeout)
                    .context("no socket for keep-alive messages can be created")?;
                service.hang_detector = Some(detector);
            }
        }

        let handled = [
            Signal::SIGINT,
            Signal::SIGTERM,
            Signal::SIGHUP,
            Signal::SIGCHLD,
        ];
        let mask: SigSet = handled.into_iter().collect();
        mask.thread_block().context("signals cannot be blocked")?;

        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
            .context("signals cannot be waited for")?;
        // Its threads must inherit the blocked signals.
        let consumer = start_watchdog(&mut services).context("the watchdog cannot be started")?;
        let width = services
            .iter()
            .map(|service| service.name.len())
            .max()
            .unwrap_or(0);
        Ok(Self {
            services,
            layout,
            keys,
            dir: dir.display().to_string(),
            failed_brokers: BTreeSet::new(),
            clock: SystemClock::new(),
            signals,
            keep_alive: KeepAlive::from_env(SystemClock::shared())?,
            console: PrefixedOutput::new(width),
            phase: SupervisorPhase::Starting {
                next_probe_ms: 0,
                next_log_ms: WAIT_LOG_INTERVAL_MS,
            },
            force_kill_from_ms: 0,
            exit_code: EXIT_SUCCESS,
            consumer,
            keeps_consumer: false,
            reloads_on_hangup: false,
        })
    }

    /// Runs until all processes have ended.
    pub fn run(mut self) -> anyhow::Result<ExitCode> {
        let now_ms = self.clock.monotonic_ms();
        for broker in self.in_stage(STAGE_BROKERS) {
            broker.schedule_start(now_ms);
        }

        loop {
            let now_ms = self.clock.monotonic_ms();
            self.keep_alive.send_if_due();
            self.handle_signals(now_ms);
            self.forward_output();
            self.reap(now_ms);
            self.kill_hung(now_ms);
            self.start_scheduled(now_ms);
            if self.console.is_closed() && !self.keeps_consumer && !self.is_stopping() {
                self.stop(EXIT_SUCCESS, now_ms);
            }
            if self.advance(now_ms) {
                return Ok(ExitCode::from(self.exit_code));
            }
            self.sleep(now_ms);
        }
    }

    fn is_stopping(&self) -> bool {
        matches!(self.phase, SupervisorPhase::Stopping { .. })
    }

    fn log(&mut self, text: &str) {
        self.console
            .line(self.services.len(), SUPERVISOR_NAME, text.as_bytes());
    }

    fn handle_signals(&mut self, now_ms: u64) {
        while let Ok(Some(info)) = self.signals.read_signal() {
            let signal = i32::try_from(info.ssi_signo)
                .ok()
                .and_then(|number| Signal::try_from(number).ok());
            let exit_code = match signal {
                Some(Signal::SIGINT) => EXIT_INTERRUPTED,
                Some(Signal::SIGHUP) if self.reloads_on_hangup => {
                    for consumer in self.in_stage(STAGE_CONSUMERS) {
                        consumer.signal(Signal::SIGHUP);
                    }
                    for producer in self.in_stage(STAGE_PRODUCERS) {
                        producer.signal(Signal::SIGHUP);
                    }
                    continue;
                }
                Some(Signal::SIGTERM | Signal::SIGHUP) => EXIT_SUCCESS,
                // The signal is SIGCHLD, so a child has ended. Nothing is done here, because `reap` checks all
                // children.
                _ => continue,
            };

            if self.is_stopping() && now_ms < self.force_kill_from_ms {
                continue;
            }
            if self.is_stopping() {
                self.log("second signal: killing all processes now");
                for service in &mut self.services {
                    service.signal_stop(Signal::SIGKILL);
                }
            } else {
                self.log("stopping the consumer, the producers, the brokers (second signal: kill)");
                self.stop(exit_code, now_ms);
            }
        }
    }

    fn forward_output(&mut self) {
        for (index, service) in self.services.iter_mut().enumerate() {
            let name = service.name.clone();
            service.drain_output(|line| {
                // An empty line is printed before and after a login link, so that it stands out among the startup
                // messages.
                let has_link = line
                    .windows(LOGIN_LINK_MARKER.len())
                    .any(|part| part == LOGIN_LINK_MARKER);
                let lines: &[&[u8]] = if has_link { &[b"", line, b""] } else { &[line] };
                for line in lines {
                    self.console.line(index, &name, line);
                }
            });
        }
    }

    fn reap(&mut self, now_ms: u64) {
        for index in 0..self.services.len() {
            let name = self.services[index].name.clone();
            let console = &mut self.console;
            let Some(exit_reason) =
                self.services[index].reap(|line| console.line(index, &name, line))
            else {
                continue;
            };
            self.on_exit(index, &name, &exit_reason, now_ms);
        }
    }

    fn kill_hung(&mut self, now_ms: u64) {
        // A process that is shutting down sends no messages, and has its grace period.
        if self.is_stopping() {
            return;
        }

        for index in 0..self.services.len() {
            let service = &mut self.services[index];
            if let Some(duration) = service.kill_if_hung(now_ms) {
                let duration = format_duration_in_words(duration);
                let text = format!(
                    "{} has not responded for {duration}: killing it",
                    service.name
                );
                self.report_failure(index, &text);
            }
        }
    }

    /// Decides what to do after a service has ended.
    fn on_exit(&mut self, index: usize, name: &str, exit_reason: &ExitReason, now_ms: u64) {
        if self.is_stopping() {
            self.log(&format!("{name} {exit_reason}"));
            return;
        }

        let is_starting = matches!(self.phase, SupervisorPhase::Starting { .. });
        // A broker that hung may only have been slow, and gets more time at its next start.
        let has_failed_to_start = is_starting && !exit_reason.is_hung;
        if has_failed_to_start && !self.keeps_consumer && !self.can_start_without(index) {
            self.log(&format!(
                "{name} {exit_reason} before it was ready: see its last lines"
            ));
            self.stop(EXIT_FAILED, now_ms);
            return;
        }

        let may_stop = !self.keeps_consumer || self.services[index].stage == STAGE_CONSUMERS;
        if may_stop && exit_reason.code() == Some(i32::from(EXIT_USAGE)) {
            // The settings of the process are wrong, so it would fail again after a restart.
            self.log(&format!(
                "{name} {exit_reason}: its settings are wrong, see its last lines"
            ));
            self.stop(EXIT_FAILED, now_ms);
            return;
        }

        // One kill of a process that was working is no outage, because it is restarted at once.
        let is_failing =
            exit_reason.code().is_some() || exit_reason.uptime_ms(now_ms) < STARTED_AFTER_MS;
        if let Some(WatchedConsumer { watchdog, .. }) = &self.consumer
            && self.is_dependency(&self.services[index])
            && is_failing
        {
            let error =
                format!("this host is not monitored, because {name} {exit_reason}: see the log");
            watchdog.set_dependency_error(Some(error));
        }

        if let Some(WatchedConsumer { watchdog, .. }) = &self.consumer {
            watchdog.record_restart(name, exit_reason.to_string());
        }

        let wait = self.services[index].schedule_restart(exit_reason, now_ms);
        let text = format!("{name} {exit_reason}; it is started again in {wait:?}");
        self.report_failure(index, &text);
    }

    /// Whether the consumer lacks samples while this service is down.
    fn is_dependency(&self, service: &ChildService) -> bool {
        let is_only_broker = service.stage == STAGE_BROKERS && self.layout.brokers.len() == 1;
        service.stage == STAGE_PRODUCERS || is_only_broker
    }

    /// Prints why service `index` does not run, and passes that to the watchdog if the service is the consumer.
    fn report_failure(&mut self, index: usize, text: &str) {
        if let Some(consumer) = &self.consumer
            && consumer.index == index
        {
            consumer.watchdog.set_process_error(text.to_owned());
        }
        self.log(text);
    }

    /// Records that broker `index` has died. Returns whether the brokers that have not died yet still form a majority.
    fn can_start_without(&mut self, index: usize) -> bool {
        self.failed_brokers.insert(index);
        self.layout.brokers.len() - self.failed_brokers.len() >= self.majority()
    }

    fn majority(&self) -> usize {
        self.layout.brokers.len() / 2 + 1
    }

    fn start_scheduled(&mut self, now_ms: u64) {
        for index in 0..self.services.len() {
            let service = &mut self.services[index];
            if service
                .start_at_ms()
                .is_some_and(|start_at_ms| start_at_ms <= now_ms)
                && let Err(error) = service.start(now_ms)
            {
                let text = format!("{} cannot be started ({error}); trying again", service.name);
                service.schedule_start(now_ms + SLEEP_MS_MAX);
                self.report_failure(index, &text);
            }
        }
    }

    /// Starts the shutdown of all processes. The consumer is ended first, so that the brokers still receive its
    /// acknowledgements.
    fn stop(&mut self, exit_code: u8, now_ms: u64) {
        self.exit_code = exit_code;
        self.force_kill_from_ms = now_ms + SIGNAL_DEBOUNCE_MS;
        for service in &mut self.services {
            if !service.is_running() {
                service.signal_stop(Signal::SIGTERM);
            }
        }
        self.begin_stage(0, now_ms);
    }

    fn begin_stage(&mut self, stage: u8, now_ms: u64) {
        self.phase = SupervisorPhase::Stopping {
            stage,
            deadline_ms: now_ms + GRACE_PERIOD_MS,
        };
        for service in self.in_stage(stage) {
            service.signal_stop(Signal::SIGTERM);
        }
    }

    fn in_stage(&mut self, stage: u8) -> impl Iterator<Item = &mut ChildService> {
        self.services
            .iter_mut()
            .filter(move |service| service.stage == stage)
    }

    /// Advances to the next phase when the current one is finished. Returns true when all processes have ended.
    fn advance(&mut self, now_ms: u64) -> bool {
        match self.phase {
            SupervisorPhase::Starting {
                next_probe_ms,
                next_log_ms,
            } => {
                if now_ms >= next_probe_ms {
                    self.probe(now_ms, next_log_ms);
                }
                false
            }
            SupervisorPhase::Running { repeat_url_at_ms } => {
                if repeat_url_at_ms.is_some_and(|at_ms| now_ms >= at_ms) {
                    self.phase = SupervisorPhase::Running {
                        repeat_url_at_ms: None,
                    };
                    self.log(&format!(
                        "AKLight is running. Web UI: {}",
                        self.layout.web_url()
                    ));
                }

                self.refresh_keys();
                let mut dependencies = self
                    .services
                    .iter()
                    .filter(|service| self.is_dependency(service));
                if dependencies.all(|service| service.uptime_ms(now_ms) >= STARTED_AFTER_MS)
                    && let Some(WatchedConsumer { watchdog, .. }) = &self.consumer
                {
                    watchdog.set_dependency_error(None);
                }
                false
            }
            SupervisorPhase::Stopping { stage, deadline_ms } => {
                if self.services.iter().all(|service| !service.is_running()) {
                    return true;
                }
                if self.in_stage(stage).all(|service| !service.is_running()) {
                    self.begin_stage(stage + 1, now_ms);
                } else if now_ms >= deadline_ms {
                    self.log("some processes did not stop in time: killing them");
                    self.phase = SupervisorPhase::Stopping {
                        stage,
                        deadline_ms: now_ms + GRACE_PERIOD_MS,
                    };
                    for service in self.in_stage(stage) {
                        service.signal_stop(Signal::SIGKILL);
                    }
                }
                false
            }
        }
    }

    /// Probes the brokers for readiness. Starts the other processes if a majority of the brokers is ready.
    fn probe(&mut self, now_ms: u64, mut next_log_ms: u64) {
        let auth_disabled = self.keys.is_none();
        let brokers = self.layout.brokers.iter();
        let responding = brokers.filter(|broker| broker_responds(broker.line, auth_disabled));
        if responding.count() >= self.majority() {
            self.phase = SupervisorPhase::Running {
                repeat_url_at_ms: Some(now_ms + STARTUP_OUTPUT_MS),
            };
            let web_url = self.layout.web_url();
            let dir = std::mem::take(&mut self.dir);
            self.log(&format!("ready. Web UI: {web_url}   Data: {dir}"));
            let brokers = self.layout.client_addresses();
            let http = self.layout.http_flag();
            let secret = match &self.keys {
                Some(keys) => format!(" {}", keys.secret_flag()),
                None => String::new(),
            };
            self.log(&format!(
                "in another terminal: aklight top --brokers {brokers}{http}{secret}"
            ));
            for note in std::mem::take(&mut self.layout.listener_notes) {
                self.log(&note);
            }

            self.refresh_keys();
            for service in &mut self.services {
                if service.stage != STAGE_BROKERS && !service.is_running() {
                    service.schedule_start(now_ms);
                }
            }
            return;
        }

        if now_ms >= next_log_ms {
            self.log("still waiting for the brokers");
            next_log_ms = now_ms + WAIT_LOG_INTERVAL_MS;
            if self.keeps_consumer {
                self.refresh_keys();
                for consumer in self.in_stage(STAGE_CONSUMERS) {
                    if !consumer.is_running() {
                        consumer.schedule_start(now_ms);
                    }
                }
            }
        }

        self.phase = SupervisorPhase::Starting {
            next_probe_ms: now_ms + PROBE_INTERVAL_MS,
            next_log_ms,
        };
    }

    fn refresh_keys(&mut self) {
        let Some(keys) = &mut self.keys else { return };
        for note in keys.refresh() {
            self.log(&note);
        }
    }

    /// Sleeps until a process writes or ends, a signal arrives, or a timer expires.
    fn sleep(&self, now_ms: u64) {
        let phase_ms = match self.phase {
            SupervisorPhase::Starting { next_probe_ms, .. } => next_probe_ms,
            SupervisorPhase::Running { .. } => now_ms + SLEEP_MS_MAX,
            SupervisorPhase::Stopping { deadline_ms, .. } => deadline_ms,
        };
        let wake_ms = self
            .services
            .iter()
            .filter_map(ChildService::start_at_ms)
            .fold(phase_ms, u64::min);
        let sleep_ms = wake_ms.saturating_sub(now_ms).min(SLEEP_MS_MAX);
        let fds = [self.signals.as_fd()]
            .into_iter()
            .chain(self.services.iter().flat_map(ChildService::fds));
        let mut fds: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let timeout = u16::try_from(sleep_ms).map_or(PollTimeout::ZERO, PollTimeout::from);
        // It does not matter if `poll` is interrupted, because the loop checks all processes and signals anyway.
        let _ = poll(&mut fds, timeout);
    }
}

/// The consumer among the services, with its watchdog.
struct WatchedConsumer {
    /// The index in the list of services.
    index: usize,
    watchdog: SupervisorWatchdog,
}

/// Starts the watchdog for the consumer among `services`. Returns `None` if the consumer's settings cannot be parsed:
/// the consumer then reports that itself.
fn start_watchdog(services: &mut [ChildService]) -> std::io::Result<Option<WatchedConsumer>> {
    let consumer = services
        .iter()
        .enumerate()
        .find_map(|(index, service)| Some((index, parse_consumer_args(service)?)));
    let Some((index, args)) = consumer else {
        return Ok(None);
    };

    let watchdog = SupervisorWatchdog::start(&args)?;
    services[index].stdin = Some(watchdog.consumer_stdin()?);
    services[index].add_args(["--supervised".to_owned()]);
    Ok(Some(WatchedConsumer { index, watchdog }))
}

/// Returns the settings of a service, if it is a consumer and they can be parsed.
fn parse_consumer_args(service: &ChildService) -> Option<ConsumerArgs> {
    let args = service.args();
    if args[0] != "consumer" {
        return None;
    }
    let command = ConsumerArgs::augment_args(clap::Command::new("consumer"));
    let matches = LogArgs::augment_args(command)
        .try_get_matches_from(args)
        .ok()?;
    ConsumerArgs::from_arg_matches(&matches).ok()
}

/// Whether a broker responds at this address. A broker that requires authentication would refuse a PING and record that
/// in its audit log, so it is sent QUIT, which needs no key. A broker that accepts only TLS responds with an error.
fn broker_responds(broker: SocketAddr, auth_disabled: bool) -> bool {
    let (request, expected): (&str, &[&str]) = if auth_disabled {
        ("PING|up\n", &["PONG|up\n"])
    } else {
        ("QUIT\n", &["BYE\n", "ERR|"])
    };
    let probe = || -> std::io::Result<bool> {
        let mut stream = TcpStream::connect_timeout(&broker, PROBE_TIMEOUT)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut response = vec![0_u8; expected[0].len()];
        stream.read_exact(&mut response)?;
        Ok(expected.iter().any(|reply| response == reply.as_bytes()))
    };
    probe().unwrap_or(false)
}
