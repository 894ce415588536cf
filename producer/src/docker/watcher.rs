//! The watcher: connects to the container engine, and passes on the events and the descriptions of the
//! containers.
//!
//! ```text
//!  find a socket ──► ask for the version ──► open the event stream ──► list containers ──► pass on events, list again
//!        ▲                    │                         │                      │                       │
//!        └── growing pause ◄──┴─────────────────────────┴───── any error ──────┴───────────────────────┘
//! ```
//!
//! While there is no socket, the watcher looks for one every ten seconds.
//!
//! The stream of events is opened before the list of containers is requested, so that no change is missed between the
//! two. After a lost connection, the stream continues where it ended, as far as the engine remembers its events. The
//! engine then replays the missed events. They are passed on before the list, because they tell more about what
//! happened than the list does. As a check, the list is requested again every half minute (with Podman, every three
//! seconds). A container that is missing from the list is treated as removed. If a container appears in the list
//! without an event, the watcher requests its details. The filter is applied to these details, because the list may
//! give a different name for the container or its image.
//!
//! A container that the engine cannot describe is skipped and logged once, so that one broken container does not hide
//! all others. The watcher requests the container's details again after the next list.
//!
//! Requests are sent one after the other, so that changes are passed on in the order in which they
//! happened. But a request without a quick reply continues in the background, and the watcher sends
//! requests about other containers in the meantime. Until that reply arrives, the watcher holds back the
//! container's events, and does not treat the container as removed even if a list omits it.
//!
//! The watcher only passes on messages. [`super::containers`] receives them and decides what to do.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use nix::unistd::getuid;
use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{info, warn};

use super::Watch;
use super::containers::{CONTAINERS_MAX, News};
use super::details::RUNNING;
use super::engine::{Address, Engine, EngineError, Events, present};
use super::events::{Action, FILTERS, Happening};
use super::question::{EngineAnswer, EngineQuestion, PAST_EVENTS_MAX, QUIET, Tale};
use super::shapes::{Event, Listed};
use crate::readings::Moment;

/// How often the list of containers is requested even if no event arrives.
const LIST_EVERY: Duration = Duration::from_secs(30);

/// The interval at which the list of containers is requested from Podman. It is short because Podman
/// often sends no event for a stop, so the stop must be detected from the state `stopping` in the list.
/// That state lasts until the container has ended, which takes up to ten seconds if the container
/// ignores SIGTERM.
const LIST_EVERY_PODMAN: Duration = Duration::from_secs(3);

/// The interval at which the watcher looks for the socket of a container engine if it has found none. It
/// keeps looking because an engine may be installed later.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// The pause before the first attempt to reconnect to a container engine. Each further pause is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The maximum pause between two attempts to connect.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The number of consecutive requests without a reply after which the watcher assumes that the whole container engine
/// hangs, not just one container.
const SLOW_MAX: u32 = 3;

/// How long the watcher waits for a reply before it moves on to other containers. The wait is short
/// because a container engine usually replies within milliseconds, and the other containers must be
/// measured every second.
const PATIENCE: Duration = Duration::from_millis(500);

/// The maximum number of requests that wait for a reply in the background. The limit keeps requests from piling up at
/// a busy container engine.
const ASIDE_MAX: usize = 8;

/// The maximum number of characters in the message that explains why the container engine cannot be queried.
const WHY_CHARS_MAX: usize = 300;

const LIST: &str = "/containers/json?all=1";

/// The ids of the containers that the container engine must measure, because their cgroup files are not visible to this
/// process.
pub type Asked = std::rc::Rc<std::cell::RefCell<Vec<String>>>;

/// Watches the containers of a container engine, and reports their events and descriptions through a channel.
pub struct Watcher<'a> {
    watch: &'a Watch,
    clock: &'a SharedClock,
    measure_every: Duration,
    news: Sender<News>,
    asked: Asked,
    /// For each known container, the state (such as `running`) that the container engine last reported.
    described: HashMap<String, String>,
    /// The ids of the containers for which a request to the container engine failed. Only the first failure for each
    /// container is logged.
    passed_over: HashSet<String>,
    /// The requests that wait for a reply in the background.
    asking: JoinSet<EngineAnswer>,
    /// The containers that have an unanswered request in the background. Each entry holds the container's events that
    /// arrived after the request was sent.
    aside: HashMap<String, Vec<Happening>>,
    /// How many requests about containers have timed out since the container engine last replied.
    slow: u32,
    /// How many requests about containers the container engine has answered.
    heard: u64,
    /// The time of the newest event, in Unix nanoseconds of the container engine's clock.
    newest_event: Option<u64>,
    said: Said,
}

/// The connection state that was logged last, so that it is not logged again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Said {
    Nothing,
    NoSocket,
    Connected,
    Lost,
}

impl<'a> Watcher<'a> {
    /// Creates a watcher that does not know any container yet.
    #[must_use]
    pub fn new(
        watch: &'a Watch,
        clock: &'a SharedClock,
        measure_every: Duration,
        news: Sender<News>,
        asked: Asked,
    ) -> Self {
        Self {
            watch,
            clock,
            measure_every,
            news,
            asked,
            described: HashMap::new(),
            passed_over: HashSet::new(),
            asking: JoinSet::new(),
            aside: HashMap::new(),
            slow: 0,
            heard: 0,
            newest_event: None,
            said: Said::Nothing,
        }
    }

    /// Runs forever. Connects again when the connection to the container engine is lost.
    pub async fn run(mut self) -> Infallible {
        let mut pause = PAUSE_MIN;
        loop {
            let Some(address) = self.address() else {
                if self.said != Said::NoSocket {
                    info!(
                        "no Docker or Podman socket was found: containers are not watched until \
                         there is one (name it with DOCKER_HOST, or say --docker=off)"
                    );
                    self.said = Said::NoSocket;
                    let why = "no Docker or Podman socket was found".to_owned();
                    self.pass_on(News::Lost(why)).await;
                }
                sleep(LOOK_EVERY).await;
                continue;
            };
            let Err(error) = self.attend(&address).await;
            self.asking = JoinSet::new();
            for (id, happened) in std::mem::take(&mut self.aside) {
                for happening in happened {
                    self.pass_on(News::Happened(id.clone(), happening)).await;
                }
            }
            // The error text is shortened because it is sent to the parent process in a line of limited length.
            let why = error.to_string().chars().take(WHY_CHARS_MAX).collect();
            self.pass_on(News::Lost(why)).await;
            if self.said == Said::Connected {
                pause = PAUSE_MIN;
            }
            if self.said != Said::Lost {
                warn!("the engine cannot be asked: {error}; trying again with growing pauses");
                self.said = Said::Lost;
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Returns the configured address of the container engine, or else the first of the usual sockets that exists.
    fn address(&self) -> Option<Address> {
        if let Some(address) = &self.watch.address {
            return Some(address.clone());
        }
        let own = PathBuf::from(format!("/run/user/{}", getuid()));
        let sockets = [
            PathBuf::from("/var/run/docker.sock"),
            own.join("docker.sock"),
            own.join("podman/podman.sock"),
            PathBuf::from("/run/podman/podman.sock"),
        ];
        sockets.into_iter().find(|socket| socket.exists()).map(Address::Unix)
    }

    /// Watches one container engine until the connection fails.
    async fn attend(&mut self, address: &Address) -> Result<Infallible, EngineError> {
        let engine = Arc::new(Engine::connect(address).await?);
        let mut events = engine.events(FILTERS, self.newest_event, None).await?;
        if self.newest_event.is_some() {
            self.catch_up(&engine, &mut events).await?;
        }
        self.described.clear();
        self.slow = 0;
        let listed = self.list(&engine).await?;
        info!("watching {listed} containers of {}", engine.words());
        self.said = Said::Connected;
        let mut lists = interval(if engine.is_podman { LIST_EVERY_PODMAN } else { LIST_EVERY });
        let mut measurements = interval(self.measure_every);
        measurements.set_missed_tick_behavior(MissedTickBehavior::Skip);
        lists.tick().await;
        loop {
            tokio::select! {
                event = events.next() => self.heard_of(&engine, &event?).await?,
                Some(Ok(answer)) = self.asking.join_next() => self.late(&engine, answer).await?,
                _ = lists.tick() => {
                    self.list(&engine).await?;
                }
                _ = measurements.tick() => self.measure(&engine).await?,
            }
        }
    }

    async fn catch_up(
        &mut self,
        engine: &Arc<Engine>,
        events: &mut Events,
    ) -> Result<(), EngineError> {
        let told = self.newest_event;
        for _ in 0..PAST_EVENTS_MAX {
            let Ok(event) = timeout(QUIET, events.next()).await else { break };
            let event = event?;
            // A reopened event stream repeats the last handled event, so events up to its time (`told`) are skipped.
            // Live events are not filtered like this, because the container engine reports simultaneous events in any
            // order, and its clock may be set back.
            if Some(event.nanos()) > told {
                self.heard_of(engine, &event).await?;
            }
        }
        Ok(())
    }

    async fn heard_of(&mut self, engine: &Arc<Engine>, event: &Event) -> Result<(), EngineError> {
        self.newest_event = self.newest_event.max(Some(event.nanos()));
        self.happened(engine, &event.actor.id, Happening::new(event)).await
    }

    async fn happened(
        &mut self,
        engine: &Arc<Engine>,
        id: &str,
        happening: Happening,
    ) -> Result<(), EngineError> {
        if let Some(waiting) = self.aside.get_mut(id) {
            waiting.push(happening);
            return Ok(());
        }
        match happening.action {
            // The container no longer exists, so its details cannot be requested.
            Action::Destroy => self.untold(id, happening).await,
            // A signal alone does not change the container, so its details are not requested.
            Action::Kill(_) => self.pass_on(News::Happened(id.to_owned(), happening)).await,
            _ => return self.ask(engine, id, EngineQuestion::Describe(Some(happening))).await,
        }
        Ok(())
    }

    /// Passes on a container's event without first requesting the container's details from the engine.
    async fn untold(&mut self, id: &str, happening: Happening) {
        self.described.remove(id);
        self.pass_on(News::Happened(id.to_owned(), happening)).await;
    }

    /// Requests information about a container, unless another request about it still waits for a reply.
    async fn ask(
        &mut self,
        engine: &Arc<Engine>,
        id: &str,
        question: EngineQuestion,
    ) -> Result<(), EngineError> {
        if self.aside.contains_key(id) {
            return Ok(());
        }
        let patience = match self.passed_over.contains(id) {
            _ if self.aside.len() >= ASIDE_MAX => Duration::MAX,
            // An earlier request about this container failed. So the new request runs in the background, and this
            // function does not wait for its reply.
            true => Duration::ZERO,
            false => PATIENCE,
        };
        let mut asking =
            Box::pin(question.ask(engine.clone(), id.to_owned(), self.heard, self.watch.output));
        match timeout(patience, &mut asking).await {
            Ok(answer) => self.answered(answer).await,
            Err(_) => {
                self.aside.insert(id.to_owned(), Vec::new());
                self.asking.spawn(asking);
                Ok(())
            }
        }
    }

    /// Handles the container engine's reply to a background request about a container. Then handles the container's
    /// events that were held back during the request.
    async fn late(
        &mut self,
        engine: &Arc<Engine>,
        answer: EngineAnswer,
    ) -> Result<(), EngineError> {
        let id = answer.id.clone();
        let waiting = self.aside.remove(&id).unwrap_or_default();
        let hangs = matches!(answer.tale, Err(EngineError::Slow(_)));
        self.answered(answer).await?;
        for happening in waiting {
            if hangs {
                self.untold(&id, happening).await;
            } else {
                self.happened(engine, &id, happening).await?;
            }
        }
        Ok(())
    }

    async fn answered(&mut self, answer: EngineAnswer) -> Result<(), EngineError> {
        let EngineAnswer { id, question, tale, heard } = answer;
        match (self.unless_broken(&id, tale, heard)?, question) {
            (Some(Tale::Details(Some(details))), EngineQuestion::Describe(cause)) => {
                self.described.insert(id, details.state.clone());
                self.pass_on(News::Seen(details, cause)).await;
            }
            (Some(Tale::Stats(Some(stats))), _) => {
                let wall_ms = self.clock.wall_ms();
                let now = Moment { wall_ms, monotonic_us: self.clock.monotonic_us() };
                self.pass_on(News::Measured(id, stats, now)).await;
            }
            (_, EngineQuestion::Describe(Some(happening))) => self.untold(&id, happening).await,
            _ => {}
        }
        Ok(())
    }

    /// Sorts the result of a request about one container. Returns the answer if there is one, `None` if the failure
    /// concerns only this container, and an error if the whole container engine has failed.
    fn unless_broken(
        &mut self,
        id: &str,
        tale: Result<Tale, EngineError>,
        heard: u64,
    ) -> Result<Option<Tale>, EngineError> {
        let error = match tale {
            Err(error @ EngineError::Slow(_)) => {
                self.slow += u32::from(heard == self.heard);
                if self.slow >= SLOW_MAX {
                    return Err(error);
                }
                error
            }
            Err(error @ (EngineError::Refused { .. } | EngineError::Nonsense { .. })) => error,
            Err(error) => return Err(error),
            Ok(tale) => {
                (self.slow, self.heard) = (0, self.heard + 1);
                return Ok(Some(tale));
            }
        };
        if self.passed_over.insert(id.to_owned()) {
            warn!("a container is skipped until the engine answers requests about it: {error}");
        }
        Ok(None)
    }

    /// Requests the list of containers, and the details of those that are new or have changed. Returns the number of
    /// containers to watch.
    async fn list(&mut self, engine: &Arc<Engine>) -> Result<usize, EngineError> {
        let mut listed: Vec<Listed> = present(LIST, engine.get(LIST).await?)?;
        listed
            .retain(|one| self.described.contains_key(&one.id) || one.may_fit(&self.watch.filter));
        let mut ids: HashSet<String> = listed.iter().map(|one| one.id.clone()).collect();
        self.described.retain(|id, _| ids.contains(id));
        self.passed_over.retain(|id| ids.contains(id));
        // `aside` holds the containers for which a request to the container engine is still unanswered. They are added
        // to `ids`, so that they are not treated as removed.
        ids.extend(self.aside.keys().cloned());
        // `ids` tells the receiver which containers were removed. It is sent before the details of new containers,
        // because a new container may reuse the name of a removed one.
        self.pass_on(News::Listed(ids)).await;
        // If there are too many containers, running ones have priority over those that have ended but were not removed.
        let running = listed.iter().filter(|one| one.state == RUNNING).count();
        let mut room = (CONTAINERS_MAX + 1).saturating_sub(running);
        listed.retain(|one| {
            let fits = one.state == RUNNING || room > 0;
            room -= usize::from(fits && one.state != RUNNING);
            fits
        });
        listed.truncate(CONTAINERS_MAX + 1);
        // `listed` begins with the newest container. It is reversed, so that the oldest container is described first.
        // An older container may have been renamed, and the producer must learn this before it can report a newer
        // container under the old name.
        for one in listed.iter().rev() {
            if self.described.get(&one.id) != Some(&one.state) {
                self.ask(engine, &one.id, EngineQuestion::Describe(None)).await?;
            }
        }
        Ok(listed.len())
    }

    /// Asks the container engine to measure the containers whose cgroup files are not visible to this process.
    async fn measure(&mut self, engine: &Arc<Engine>) -> Result<(), EngineError> {
        let asked = self.asked.borrow().clone();
        for id in asked {
            self.ask(engine, &id, EngineQuestion::Measure).await?;
        }
        Ok(())
    }

    async fn pass_on(&self, news: News) {
        // Sending fails only if the receiver is closed, which happens only when this process ends.
        let _ = self.news.send(news).await;
    }
}
