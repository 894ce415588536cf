//! The event loop: waits for replies, keys, signals and time, passes them to the [`App`], and draws when
//! something has changed.
//!
//! Invariants: at most ten frames a second are drawn. At most one request of each kind is in flight, apart from a few
//! actions of the user. Keys that have not been handled yet wait in a short queue.

use std::time::Duration;
use std::{io, thread};

use aklight_app::settings::{EXIT_INTERRUPTED, EXIT_SUCCESS};
use aklight_common::clock::{Clock, SystemClock};
use anyhow::{Context, bail};
use ratatui::crossterm::event::{self, Event};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::app::{App, KeyEffect};
use super::draw::{Theme, draw};
use super::requests::{BrokerRequest, BrokerResponse, RequestKind, RequestSender};
use super::screen::{Screen, SuspendSignal};

/// The minimum time between two frames. A higher frame rate would not be noticeable, and would
/// overload a slow connection to the terminal.
const FRAME_INTERVAL_MS: u64 = 100;

/// How often the loop looks for requests that are due. After a key has changed the page, its requests wait this long.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// If this many requests are in flight, the user is asked to repeat an action later. Each request has a connection.
const IN_FLIGHT_MAX: usize = 16;

/// The maximum number of unhandled key presses.
const KEY_QUEUE_CAPACITY: usize = 64;

/// Shows the containers until the user ends the program. Returns the exit code.
pub async fn run(
    mut app: App,
    theme: Theme,
    requester: RequestSender,
    refresh_interval: Duration,
) -> anyhow::Result<u8> {
    let clock = SystemClock::new();
    let mut requests = PendingRequests {
        requester,
        in_flight: JoinSet::new(),
        kinds: Vec::new(),
    };
    let suspend_signal = SuspendSignal::new()?;
    let mut signals = Signals::new()?;
    let mut screen = Screen::enter().context("the terminal cannot be switched to full screen")?;
    let mut keys = spawn_input_thread()?;
    let mut ticks = interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut frames = FrameScheduler {
        interval_ms: u64::try_from(refresh_interval.as_millis())?,
        drawn_ms: 0,
        next_frame_ms: None,
    };
    frames.schedule(FRAME_INTERVAL_MS);
    app.schedule.interval_min_ms = frames.interval_ms;

    loop {
        app.set_clock(clock.wall_ms());
        let wait = frames.wait(clock.monotonic_ms());
        tokio::select! {
            () = sleep(wait.unwrap_or_default()), if wait.is_some() => {
                frames.record_frame(clock.monotonic_ms());
                if screen.draw(|frame| draw(&mut app, theme, frame)).is_err() {
                    // The terminal has been closed.
                    return Ok(EXIT_SUCCESS);
                }
            }
            Some(completed) = requests.in_flight.join_next(), if !requests.in_flight.is_empty() => {
                let (kind, response) = completed.context("a request to the broker failed")?;
                requests.complete(kind);
                app.on_response(response?);
                frames.schedule(FRAME_INTERVAL_MS);
            }
            event = keys.recv() => {
                let Some(event) = event else { bail!("the terminal's input is closed") };
                let effect = match event {
                    Event::Key(key) if key.is_press() => app.press(key),
                    _ => None,
                };
                match effect {
                    Some(KeyEffect::Exit(code)) => return Ok(code),
                    Some(KeyEffect::Suspend) => screen.suspend(&suspend_signal)?,
                    Some(KeyEffect::Request(request)) => requests.submit(request, &mut app),
                    None => {}
                }
                frames.schedule(FRAME_INTERVAL_MS);
            }
            () = suspend_signal.recv() => {
                screen.suspend(&suspend_signal)?;
                frames.schedule(FRAME_INTERVAL_MS);
            }
            event = signals.recv() => match event {
                SignalEvent::Exit(code) => return Ok(code),
                SignalEvent::Continued => {
                    screen.reenter()?;
                    frames.schedule(FRAME_INTERVAL_MS);
                }
            },
            _ = ticks.tick() => {
                for request in app.tick(clock.wall_ms(), &requests.kinds) {
                    requests.submit(request, &mut app);
                }
                // The shown durations grow even if no response arrives.
                frames.schedule(frames.interval_ms);
            }
        }
    }
}

/// Keeps track of when the screen must be drawn next.
struct FrameScheduler {
    interval_ms: u64,
    drawn_ms: u64,
    next_frame_ms: Option<u64>,
}

impl FrameScheduler {
    /// Schedules a redraw because something has changed. The frame is drawn as soon as possible, but at least
    /// `after_ms` after the previous frame.
    fn schedule(&mut self, after_ms: u64) {
        let earliest_ms = self.drawn_ms + after_ms.max(FRAME_INTERVAL_MS);
        self.next_frame_ms = Some(
            self.next_frame_ms
                .map_or(earliest_ms, |ms| ms.min(earliest_ms)),
        );
    }

    /// Returns how long to wait for the next frame, or `None` if no redraw is scheduled.
    fn wait(&self, now_ms: u64) -> Option<Duration> {
        self.next_frame_ms
            .map(|ms| Duration::from_millis(ms.saturating_sub(now_ms)))
    }

    fn record_frame(&mut self, now_ms: u64) {
        self.drawn_ms = now_ms;
        self.next_frame_ms = None;
    }
}

/// The requests in flight.
struct PendingRequests {
    requester: RequestSender,
    in_flight: JoinSet<(RequestKind, anyhow::Result<BrokerResponse>)>,
    /// The kind of each request in `in_flight`.
    kinds: Vec<RequestKind>,
}

impl PendingRequests {
    fn submit(&mut self, request: BrokerRequest, app: &mut App) {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            let text = "the broker has not responded yet: try again shortly";
            return app.show_error(text.to_owned());
        }

        let kind = request.kind();
        let response = self.requester.clone().send(request, app.now_ms);
        self.kinds.push(kind);
        self.in_flight.spawn(async move { (kind, response.await) });
    }

    fn complete(&mut self, kind: RequestKind) {
        if let Some(index) = self.kinds.iter().position(|other| *other == kind) {
            self.kinds.swap_remove(index);
        }
    }
}

/// The signals that the program handles.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    sigcont: Signal,
}

/// The meaning of a received signal: exit with a code, or resume.
enum SignalEvent {
    Exit(u8),
    /// The process was stopped and has been continued.
    Continued,
}

impl Signals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
            sigcont: signal(SignalKind::from_raw(nix::libc::SIGCONT))?,
        })
    }

    async fn recv(&mut self) -> SignalEvent {
        tokio::select! {
            _ = self.interrupt.recv() => SignalEvent::Exit(EXIT_INTERRUPTED),
            _ = self.terminate.recv() => SignalEvent::Exit(EXIT_SUCCESS),
            _ = self.hangup.recv() => SignalEvent::Exit(EXIT_SUCCESS),
            _ = self.sigcont.recv() => SignalEvent::Continued,
        }
    }
}

/// Starts a thread that reads key presses and resize events from the terminal. A separate thread is
/// needed because reading blocks. The thread ends with the process.
fn spawn_input_thread() -> io::Result<mpsc::Receiver<Event>> {
    let (sender, keys) = mpsc::channel(KEY_QUEUE_CAPACITY);
    thread::Builder::new()
        .name("keys".to_owned())
        .spawn(move || {
            while let Ok(event) = event::read() {
                if sender.blocking_send(event).is_err() {
                    return;
                }
            }
        })?;
    Ok(keys)
}
