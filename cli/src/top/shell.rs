//! The event loop: waits for records, replies, keys, signals and time, passes them to the [`App`], and draws when
//! something has changed.
//!
//! Invariants: at most ten frames a second are drawn, and none if nothing has changed. At most [`ASKS_MAX`] requests
//! are in progress. Keys that have not been handled yet wait in a short queue.

use std::io;
use std::thread;
use std::time::Duration;

use aklight_common::Pattern;
use aklight_common::client::{Subscription, SubscriptionEvent};
use aklight_common::clock::{Clock, SystemClock};
use aklight_common::settings::{EXIT_DONE, EXIT_INTERRUPTED};
use anyhow::{Context, bail};
use ratatui::crossterm::event::{self, Event};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::app::{App, Effect};
use super::ask::{Ask, Asker, BrokerAnswer};
use super::draw::{Theme, draw};
use super::screen::{Screen, Stops};

/// The topics whose new records `aklight top` receives.
const PATTERNS: [&str; 6] = [
    "metrics/docker/#",
    "info/docker/#",
    "events/docker/#",
    "alerts/#",
    "consumers/+",
    "rollup/1m/metrics/docker/#",
];

/// The minimum time between two frames. A higher frame rate would not be visible to people, and would
/// overload a slow connection to the terminal.
const FRAME_MS: u64 = 100;

/// The interval between screen updates when no event arrives. Updates are needed even then, because the shown durations
/// grow and containers without new samples must be marked as silent.
const TICK: Duration = Duration::from_secs(1);

/// The maximum number of requests in progress. Each one has a connection. Above the limit, the user is asked to try
/// again.
const ASKS_MAX: usize = 8;

/// The maximum number of key presses that wait to be handled. Nobody types that far ahead of the
/// program.
const KEYS_MAX: usize = 64;

/// Shows the containers until the user ends the program. Returns the exit code.
pub async fn show(mut app: App, theme: Theme, asker: Asker, every: Duration) -> anyhow::Result<u8> {
    let clock = SystemClock::new();
    let patterns = PATTERNS.iter().map(|text| Pattern::new(text)).collect::<Result<_, _>>()?;
    let mut live = Subscription::open(asker.config.clone(), false, patterns);
    let mut asks = Asks { asker, under_way: JoinSet::new() };
    let stops = Stops::new()?;
    let mut signals = Signals::new()?;
    let mut screen = Screen::take().context("the terminal cannot be switched to full screen")?;
    let mut keys = keys()?;
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut frames = Frames { every_ms: u64::try_from(every.as_millis())?, drawn_ms: 0, due: None };
    frames.want(FRAME_MS);
    loop {
        app.set_clock(clock.wall_ms());
        let wait = frames.wait(clock.monotonic_ms());
        tokio::select! {
            () = sleep(wait.unwrap_or_default()), if wait.is_some() => {
                frames.drawn(clock.monotonic_ms());
                if screen.draw(|frame| draw(&mut app, theme, frame)).is_err() {
                    // The terminal has been closed.
                    return Ok(EXIT_DONE);
                }
            }
            event = live.next() => {
                let Some(event) = event else { bail!("the subscription ended unexpectedly") };
                if let SubscriptionEvent::Refused(error) = &event
                    && error.code.is_denial()
                {
                    bail!("refused: {error}");
                }
                if app.hear(event) {
                    frames.want(frames.every_ms);
                }
            }
            Some(answer) = asks.under_way.join_next(), if !asks.under_way.is_empty() => {
                if let Some(ask) = app.answered(answer.context("a request to the broker failed")?) {
                    asks.ask(ask, &mut app);
                }
                frames.want(FRAME_MS);
            }
            event = keys.recv() => {
                let Some(event) = event else { bail!("the terminal's keys cannot be read any more") };
                let effect = match event {
                    Event::Key(key) if key.is_press() => app.press(key),
                    _ => None,
                };
                match effect {
                    Some(Effect::End(code)) => return Ok(code),
                    Some(Effect::Suspend) => screen.suspend(&stops)?,
                    Some(Effect::Ask(ask)) => asks.ask(ask, &mut app),
                    None => {}
                }
                frames.want(FRAME_MS);
            }
            () = stops.asked() => {
                screen.suspend(&stops)?;
                frames.want(FRAME_MS);
            }
            heard = signals.heard() => match heard {
                Heard::End(code) => return Ok(code),
                Heard::Woken => {
                    screen.take_again()?;
                    frames.want(FRAME_MS);
                }
            },
            _ = ticks.tick() => {
                if let Some(ask) = app.tick(clock.wall_ms()) {
                    asks.ask(ask, &mut app);
                }
                frames.want(frames.every_ms);
            }
        }
    }
}

/// Keeps track of when the screen must be drawn next.
struct Frames {
    every_ms: u64,
    drawn_ms: u64,
    due: Option<u64>,
}

impl Frames {
    /// Schedules a redraw because something has changed. The frame is drawn as soon as possible, but at least
    /// `after_ms` after the previous frame.
    fn want(&mut self, after_ms: u64) {
        let at = self.drawn_ms + after_ms.max(FRAME_MS);
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Returns how long to wait for the next frame, or `None` if no redraw is scheduled.
    fn wait(&self, now_ms: u64) -> Option<Duration> {
        self.due.map(|due| Duration::from_millis(due.saturating_sub(now_ms)))
    }

    fn drawn(&mut self, now_ms: u64) {
        *self = Self { drawn_ms: now_ms, due: None, ..*self };
    }
}

/// The requests to the broker that are not answered yet.
struct Asks {
    asker: Asker,
    under_way: JoinSet<BrokerAnswer>,
}

impl Asks {
    fn ask(&mut self, ask: Ask, app: &mut App) {
        if self.under_way.len() >= ASKS_MAX {
            return app
                .say("the broker has not answered yet: try again in a moment".to_owned(), true);
        }
        let now_ms = app.time_for(&ask);
        self.under_way.spawn(self.asker.clone().ask(ask, now_ms));
    }
}

/// The signals that the program handles.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    woken: Signal,
}

/// What a received signal tells the event loop: the program must end with an exit code, or it has been resumed.
enum Heard {
    End(u8),
    /// The process was stopped and has been continued.
    Woken,
}

impl Signals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
            woken: signal(SignalKind::from_raw(nix::libc::SIGCONT))?,
        })
    }

    async fn heard(&mut self) -> Heard {
        tokio::select! {
            _ = self.interrupt.recv() => Heard::End(EXIT_INTERRUPTED),
            _ = self.terminate.recv() => Heard::End(EXIT_DONE),
            _ = self.hangup.recv() => Heard::End(EXIT_DONE),
            _ = self.woken.recv() => Heard::Woken,
        }
    }
}

/// Starts a thread that reads key presses and resize events from the terminal. A separate thread is
/// needed because reading blocks. The thread ends with the process.
fn keys() -> io::Result<mpsc::Receiver<Event>> {
    let (sender, keys) = mpsc::channel(KEYS_MAX);
    thread::Builder::new().name("keys".to_owned()).spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(event).is_err() {
                return;
            }
        }
    })?;
    Ok(keys)
}
