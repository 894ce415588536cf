//! The state of the screen, and how keys change it. A key changes the state and may return an action
//! that the caller must carry out (an effect). Does no I/O.
//!
//! The selection identifies a container or an alert, not a line number, because the list may be sorted
//! again at any time.

use aklight_common::client::{Message, SubscriptionEvent};
use aklight_common::settings::{EXIT_DONE, EXIT_INTERRUPTED};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::widgets::TableState;

use super::alert::{Alert, Deed};
use super::ask::{Ask, BrokerAnswer, Members};
use super::detail::Detail;
use super::jobs::Jobs;
use super::metrics::{Metrics, Wish};
use super::model::{Model, Way};
use super::pages::{PAGES, Page, moved, steps};
use super::queues::Queues;
use super::record::{Key, ROLLUP};
use super::rows::{Column, Filter, Row, Sort, rows};

/// How long a notice is shown.
const NOTICE_MS: u64 = 6_000;

/// How often the state of the cluster, the queues, the jobs or the metrics is requested while it is shown.
const PAGE_EVERY_MS: u64 = 2_000;

/// The interval between requests for the broker's time. The requests are repeated because the difference between the
/// broker's clock and the local clock can change: a clock may be set, or may stop while its machine sleeps.
const TIME_EVERY_MS: u64 = 10_000;

/// The maximum length of a filter in characters, which is also the maximum length of a pattern.
const FILTER_CHARS_MAX: usize = 255;

/// The state of the connection to a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Link {
    /// The connection is being opened.
    Connecting,
    /// The connection is open. Holds the address of the broker.
    Connected(String),
    /// The connection is lost. Holds the reason and the time of the next attempt to connect.
    Lost(String, u64),
}

/// Something that the caller of [`App::press`] has to do.
#[derive(Debug)]
pub enum Effect {
    /// End the program with this exit code.
    End(u8),
    /// Give the terminal back to the shell, and stop until the shell continues the process.
    Suspend,
    /// Send a request to a broker.
    Ask(Ask),
}

/// A message to the user.
#[derive(Debug, Clone)]
pub struct Notice {
    /// The text.
    pub text: String,
    /// Whether the message reports a problem.
    pub bad: bool,
    until_ms: u64,
}

/// The whole state of the screen.
pub struct App {
    /// The monitored hosts, containers and alerts.
    pub model: Model,
    /// The state of the connection to a broker.
    pub link: Link,
    /// Whether the stored records have been read from the broker. While this is false, the container list may be empty
    /// even though containers exist.
    pub loaded: bool,
    /// The current page.
    pub page: Page,
    /// Whether the help is shown over the page.
    pub help: bool,
    /// The order of the list.
    pub sort: Sort,
    /// The filter of the list.
    pub filter: Filter,
    /// Whether the user is typing the filter.
    pub typing: bool,
    /// The container whose details are shown.
    pub detail: Option<Detail>,
    /// The container that is selected.
    pub selected: Option<Key>,
    /// The topic of the alert that is selected.
    pub selected_alert: Option<String>,
    /// How far the tables are scrolled, kept from one frame to the next.
    pub scroll: TableState,
    /// The newest state of the cluster, and the one before it.
    pub members: Option<(Box<Members>, Option<Box<Members>>)>,
    /// The queues and their workers, or the reason why they are not known.
    pub queues: Option<Result<Queues, String>>,
    /// The jobs and their server, or the reason why they are not known.
    pub jobs: Option<Result<Jobs, String>>,
    /// The state of the page of application and custom metrics.
    pub metrics: Metrics,
    /// The message that is shown to the user.
    pub notice: Option<Notice>,
    /// The user's name, which is stored with each action on an alert.
    pub by: String,
    /// The current time by the broker's clock.
    pub now_ms: u64,
    /// How far the broker's clock is ahead of this machine's. Negative if the broker's clock is behind.
    ahead_ms: i64,
    time_asked_ms: u64,
    page_asked_ms: u64,
    /// The request to send at the next tick. At the start, this is the request for the newest records. Later it is a
    /// request that failed and must be repeated.
    due: Option<Ask>,
}

impl App {
    /// Creates the state before any record has been read.
    pub fn new(filter: Filter, by: String, now_ms: u64) -> Self {
        Self {
            model: Model::default(),
            link: Link::Connecting,
            loaded: false,
            page: Page::Containers,
            help: false,
            sort: Sort { column: Column::Cpu, reversed: false },
            filter,
            typing: false,
            detail: None,
            selected: None,
            selected_alert: None,
            scroll: TableState::new(),
            members: None,
            queues: None,
            jobs: None,
            metrics: Metrics::default(),
            notice: None,
            by,
            now_ms,
            ahead_ms: 0,
            time_asked_ms: now_ms,
            page_asked_ms: 0,
            due: Some(Ask::Newest),
        }
    }

    /// Returns the containers in the order in which the screen lists them.
    pub fn rows(&self) -> Vec<Row<'_>> {
        rows(&self.model, &self.filter, self.sort, self.now_ms)
    }

    /// Returns the alerts in the order in which the screen lists them.
    pub fn alerts(&self) -> Vec<(&String, &Alert)> {
        let shown = |(_, alert): &(&String, &Alert)| alert.is_shown(self.now_ms);
        let mut alerts: Vec<_> = self.model.alerts.iter().filter(shown).collect();
        alerts.sort_by_key(|(topic, alert)| (alert.rank(), u64::MAX - alert.ts_ms, *topic));
        alerts
    }

    /// Applies an event of the subscription. Returns whether anything on the screen may have changed.
    pub fn hear(&mut self, event: SubscriptionEvent) -> bool {
        match event {
            SubscriptionEvent::Message(message) => return self.take(&message, Way::Live),
            SubscriptionEvent::Connected { broker, .. } => {
                if matches!(self.link, Link::Lost(..)) {
                    self.say(format!("connected to {broker} again"), false);
                }
                self.link = Link::Connected(broker);
            }
            SubscriptionEvent::Disconnected { reason, retry_in } => {
                let retry_ms = u64::try_from(retry_in.as_millis()).unwrap_or(u64::MAX);
                self.link = Link::Lost(reason, self.now_ms.saturating_add(retry_ms));
            }
            SubscriptionEvent::Refused(error) => self.say(format!("refused: {error}"), true),
        }
        true
    }

    /// Applies a broker's reply. Returns the next request to send, if there is one.
    pub fn answered(&mut self, answer: BrokerAnswer) -> Option<Ask> {
        match answer {
            BrokerAnswer::Stored(messages) => {
                self.model.take_stored(&messages, self.now_ms);
                let first = !self.loaded;
                self.loaded = true;
                return first.then_some(Ask::LastMinutes);
            }
            BrokerAnswer::Everything(key, stored, rollups) => {
                self.take_all(&stored);
                if let Some(detail) = self.detail.as_mut().filter(|detail| detail.key == key) {
                    detail.loaded = true;
                    rollups.iter().for_each(|message| detail.take_rollup(message));
                }
            }
            BrokerAnswer::Cluster(members) => {
                let before = self.members.take().map(|(members, _)| members);
                self.members = Some((members, before));
            }
            BrokerAnswer::Queues(queues) => self.queues = Some(Ok(queues)),
            BrokerAnswer::Failed(Ask::Queues, error) => self.queues = Some(Err(error)),
            BrokerAnswer::Jobs(jobs) => self.jobs = Some(Ok(jobs)),
            BrokerAnswer::Failed(Ask::Jobs, error) => self.jobs = Some(Err(error)),
            // A late answer to an earlier search is ignored.
            BrokerAnswer::Metrics(search, _) if search != self.metrics.question.search => {}
            BrokerAnswer::Metrics(_, listing) => self.metrics.listing = Some(Ok(listing)),
            BrokerAnswer::Failed(Ask::Metrics(_), error) => self.metrics.listing = Some(Err(error)),
            BrokerAnswer::Time(broker_ms) => self.compare(broker_ms),
            BrokerAnswer::Acted(deed, about) => self.say(format!("{} {about}", deed.done()), false),
            BrokerAnswer::Failed(Ask::Act(deed, about, _), error) => {
                self.say(format!("cannot {} {about}: {error}", deed.verb()), true);
            }
            // The failure is not shown to the user, because the screen's header already shows that the connection is
            // lost. No retry is needed either, because these requests are sent regularly anyway.
            BrokerAnswer::Failed(Ask::Cluster | Ask::Time, _) => {}
            BrokerAnswer::Failed(ask, error) => {
                self.say(error, true);
                self.due = Some(ask);
            }
        }
        None
    }

    /// Sets the app's current time to `broker_ms`, and remembers the difference between the broker's clock and the
    /// local clock. All timestamps are compared with the app's current time.
    pub fn compare(&mut self, broker_ms: u64) {
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        self.ahead_ms = self.ahead_ms.saturating_add(signed(broker_ms) - signed(self.now_ms));
        self.now_ms = broker_ms;
    }

    /// Updates the app's current time from the local time `own_ms`, corrected by the known difference to the
    /// broker's clock.
    pub fn set_clock(&mut self, own_ms: u64) {
        self.now_ms = own_ms.saturating_add_signed(self.ahead_ms);
    }

    /// Returns the current time to use for a request. A request about one container uses the clock of that container's
    /// machine, because the container's records are stamped by that clock.
    pub fn time_for(&self, ask: &Ask) -> u64 {
        match ask {
            Ask::Everything(key) => {
                let behind_ms = self.model.clock_behind_ms(&key.producer);
                self.now_ms.saturating_add_signed(behind_ms.saturating_neg())
            }
            _ => self.now_ms,
        }
    }

    /// Advances the time. Returns the request that is due, if there is one.
    pub fn tick(&mut self, own_ms: u64) -> Option<Ask> {
        self.set_clock(own_ms);
        let now_ms = self.now_ms;
        self.notice.take_if(|notice| notice.until_ms <= now_ms);
        let due = now_ms.saturating_sub(self.page_asked_ms) >= PAGE_EVERY_MS;
        if let Some(ask) = self.page_ask().filter(|_| due) {
            self.page_asked_ms = now_ms;
            return Some(ask);
        }
        if self.due.is_none() && now_ms.abs_diff(self.time_asked_ms) >= TIME_EVERY_MS {
            self.time_asked_ms = now_ms;
            return Some(Ask::Time);
        }
        self.due.take()
    }

    /// Shows a message for a while.
    pub fn say(&mut self, text: String, bad: bool) {
        self.notice = Some(Notice { text, bad, until_ms: self.now_ms + NOTICE_MS });
    }

    /// Handles a key.
    pub fn press(&mut self, key: KeyEvent) -> Option<Effect> {
        let control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Char('c') if control => return Some(Effect::End(EXIT_INTERRUPTED)),
            KeyCode::Char('z') if control => return Some(Effect::Suspend),
            KeyCode::Char(_) if control => return None,
            code if self.metrics.typing.is_some() => return self.press_on_metrics(code),
            _ if self.typing => {
                self.type_filter(key.code);
                return None;
            }
            KeyCode::Char('q') => return Some(Effect::End(EXIT_DONE)),
            // Any other key only closes the help.
            _ if self.help => {
                self.help = false;
                return None;
            }
            KeyCode::Char('?' | 'h') => self.help = true,
            KeyCode::Char(digit @ '1'..='6') => {
                return self.turn_to(PAGES[digit as usize - '1' as usize].0);
            }
            KeyCode::Tab => return self.turn(1),
            KeyCode::BackTab => return self.turn(PAGES.len() - 1),
            code => return self.press_on_page(code),
        }
        None
    }

    fn press_on_page(&mut self, code: KeyCode) -> Option<Effect> {
        if let Some(steps) = steps(code) {
            self.step(steps);
            return None;
        }
        match (self.page, &mut self.detail) {
            (Page::Containers, Some(detail)) => match code {
                KeyCode::Esc | KeyCode::Backspace | KeyCode::Left => self.detail = None,
                code => detail.press(code),
            },
            (Page::Containers, None) => return self.press_on_list(code),
            (Page::Alerts, _) => match code {
                KeyCode::Char('a') => return self.act(Deed::Acknowledge),
                KeyCode::Char('m') => return self.act(Deed::Mute),
                KeyCode::Char('u') => return self.act(Deed::Unmute),
                KeyCode::Esc => return self.turn_to(Page::Containers),
                _ => {}
            },
            (Page::Metrics, _) => return self.press_on_metrics(code),
            (Page::Cluster | Page::Queues | Page::Jobs, _) => {
                if code == KeyCode::Esc {
                    return self.turn_to(Page::Containers);
                }
            }
        }
        None
    }

    fn press_on_metrics(&mut self, code: KeyCode) -> Option<Effect> {
        match self.metrics.press(code)? {
            Wish::Load => return self.page_ask().map(Effect::Ask),
            Wish::Refuse(why) => self.say(why.to_owned(), true),
            Wish::AddRule(about, mut record) => {
                (record["ts"], record["by"]) = (self.now_ms.into(), self.by.as_str().into());
                return Some(Effect::Ask(Ask::Act(Deed::AddRule, about, record.to_string())));
            }
        }
        None
    }

    fn press_on_list(&mut self, code: KeyCode) -> Option<Effect> {
        match code {
            KeyCode::Char('/') => self.typing = true,
            KeyCode::Char('s') => self.sort = self.sort.step(false),
            KeyCode::Char('S') => self.sort = self.sort.step(true),
            KeyCode::Char('r') => self.sort.reversed = !self.sort.reversed,
            KeyCode::Char('n') => self.sort = self.sort.choose(Column::Name),
            KeyCode::Char('c') => self.sort = self.sort.choose(Column::Cpu),
            KeyCode::Char('m') => self.sort = self.sort.choose(Column::Memory),
            KeyCode::Char('u') => self.sort = self.sort.choose(Column::Uptime),
            KeyCode::Esc => self.filter = Filter::default(),
            KeyCode::Enter | KeyCode::Right => {
                let key = self.selected_row()?;
                self.selected = Some(key.clone());
                self.detail = Some(Detail::new(key.clone()));
                return Some(Effect::Ask(Ask::Everything(key)));
            }
            _ => {}
        }
        None
    }

    fn type_filter(&mut self, code: KeyCode) {
        let mut text = self.filter.text().to_owned();
        match code {
            KeyCode::Enter => self.typing = false,
            KeyCode::Esc => {
                self.typing = false;
                text.clear();
            }
            KeyCode::Backspace => {
                text.pop();
            }
            KeyCode::Char(c) if text.chars().count() < FILTER_CHARS_MAX => text.push(c),
            _ => {}
        }
        self.filter = Filter::new(&text);
    }

    fn turn(&mut self, by: usize) -> Option<Effect> {
        let at = PAGES.iter().position(|(page, _)| *page == self.page).unwrap_or(0);
        self.turn_to(PAGES[(at + by) % PAGES.len()].0)
    }

    fn turn_to(&mut self, page: Page) -> Option<Effect> {
        if self.page == page {
            self.detail = None;
        }
        self.page = page;
        self.scroll = TableState::new();
        self.page_asked_ms = self.now_ms;
        self.page_ask().map(Effect::Ask)
    }

    /// Returns the request that is repeated while the current page is shown.
    fn page_ask(&self) -> Option<Ask> {
        match self.page {
            Page::Containers | Page::Alerts => None,
            Page::Cluster => Some(Ask::Cluster),
            Page::Queues => Some(Ask::Queues),
            Page::Jobs => Some(Ask::Jobs),
            Page::Metrics => Some(Ask::Metrics(self.metrics.question.clone())),
        }
    }

    /// Returns the selected container. If the list does not contain it, returns the first container of the
    /// list.
    fn selected_row(&self) -> Option<Key> {
        let rows = self.rows();
        let chosen = rows.iter().find(|row| Some(row.key) == self.selected.as_ref());
        chosen.or(rows.first()).map(|row| row.key.clone())
    }

    /// Moves the selection up or down.
    fn step(&mut self, steps: isize) {
        match (self.page, &mut self.detail) {
            (Page::Containers, Some(detail)) => {
                let container = self.model.containers.get(&detail.key);
                let events = container.map_or(&[][..], |container| &container.events);
                let chosen = detail.chosen_event(events);
                detail.choose_event(moved(Some(chosen), events.len(), steps));
            }
            (Page::Containers, None) => {
                let rows = self.rows();
                let at = rows.iter().position(|row| Some(row.key) == self.selected.as_ref());
                self.selected = moved(at, rows.len(), steps).map(|at| rows[at].key.clone());
            }
            (Page::Alerts, _) => {
                let alerts = self.alerts();
                let chosen = self.selected_alert.as_ref();
                let at = alerts.iter().position(|(topic, _)| Some(*topic) == chosen);
                let to = moved(at, alerts.len(), steps).map(|at| alerts[at].0.clone());
                self.selected_alert = to;
            }
            (Page::Queues | Page::Jobs, _) => {
                *self.scroll.offset_mut() = self.scroll.offset().saturating_add_signed(steps);
            }
            (Page::Metrics, _) => {
                self.metrics.step(steps);
                // Makes the page's request due, so that the next tick loads the chart of the newly selected metric.
                self.page_asked_ms = 0;
            }
            (Page::Cluster, _) => {}
        }
    }

    fn act(&mut self, deed: Deed) -> Option<Effect> {
        let alerts = self.alerts();
        let chosen = self.selected_alert.as_ref();
        let found = alerts.iter().find(|(topic, _)| Some(*topic) == chosen).or(alerts.first());
        let Some((topic, alert)) = found else {
            self.say("there is no alert in the list".to_owned(), true);
            return None;
        };
        let about = format!("{} of {}", alert.rule, alert.about());
        let ask = Ask::Act(deed, about, deed.record(alert, &self.by, self.now_ms));
        self.selected_alert = Some((*topic).clone());
        Some(Effect::Ask(ask))
    }

    fn take_all(&mut self, messages: &[Message]) {
        for message in messages {
            self.take(message, Way::Stored);
        }
    }

    fn take(&mut self, message: &Message, way: Way) -> bool {
        if message.topic.as_str().starts_with(ROLLUP) {
            if let Some(detail) = &mut self.detail {
                detail.take_rollup(message);
            }
            return false;
        }
        self.model.take(message, way, self.now_ms)
    }
}
