//! The state of the screen, and how keys change it. A key may also return an effect for the caller to perform. Does no
//! I/O.
//!
//! The selection identifies a container or an alert, not a line number, because the list may be sorted
//! again at any time.

use aklight_app::settings::{EXIT_INTERRUPTED, EXIT_SUCCESS};
use aklight_client::{ConsumerEvent, Message};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::widgets::TableState;

use super::alert::{Alert, AlertAction};
use super::detail::{self, ContainerCharts, ContainerDetail, TimeRange};
use super::metrics::{MetricsEffect, MetricsPage};
use super::model::{MonitoredState, RecordSource};
use super::record::ContainerKey;
use super::requests::{BrokerRequest, BrokerResponse};
use super::rows::{ContainerRow, RowFilter, SortColumn, SortOrder, rows};
use super::snapshots::{ClusterSnapshot, JobsSnapshot, QueuesSnapshot};

/// How long a status message is shown.
const STATUS_MESSAGE_MS: u64 = 6_000;

/// How often the state of the cluster, the queues, the jobs or the metrics is requested while it is shown.
const PAGE_REFRESH_MS: u64 = 2_000;

/// The interval between requests for the broker's time. The requests are repeated because the difference between the
/// broker's clock and the local clock can change: a clock may be set, or may stop while its host sleeps.
const CLOCK_SYNC_MS: u64 = 10_000;

/// The maximum length of a filter in characters, which is also the maximum length of a pattern.
const FILTER_CHARS_MAX: usize = 255;

/// The number of lines by which Page Up and Page Down move, which is about one screen.
const PAGE_LINES: isize = 15;

/// A page of the screen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Page {
    #[default]
    Containers,
    Alerts,
    Cluster,
    Queues,
    Jobs,
    Metrics,
}

/// The pages with their names, in the order in which the screen numbers them from 1.
pub const PAGES: [(Page, &str); 6] = [
    (Page::Containers, "Containers"),
    (Page::Alerts, "Alerts"),
    (Page::Cluster, "Cluster"),
    (Page::Queues, "Queues"),
    (Page::Jobs, "Jobs"),
    (Page::Metrics, "Metrics"),
];

/// The state of the connection to a broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ConnectionState {
    #[default]
    Connecting,
    /// The connection is open. Holds the address of the broker.
    Connected(String),
    /// The connection is lost. Holds the reason and the time of the next attempt to connect.
    Lost(String, u64),
}

/// An effect that the caller of [`App::press`] must perform.
#[derive(Debug)]
pub enum KeyEffect {
    /// End the program with this exit code.
    Exit(u8),
    /// Restore the terminal, and stop until the shell continues the process.
    Suspend,
    Request(BrokerRequest),
}

/// A temporary message in the bottom line.
#[derive(Debug, Clone)]
pub struct StatusMessage {
    pub text: String,
    pub is_error: bool,
    until_ms: u64,
}

/// The whole state of the screen.
#[derive(Default)]
pub struct App {
    pub model: MonitoredState,
    pub connection: ConnectionState,
    /// Whether the stored records have been read from the broker. While this is false, the container list may be empty
    /// even though containers exist.
    pub loaded: bool,
    pub page: Page,
    /// Whether the help is shown over the page.
    pub shows_help: bool,
    pub sort: SortOrder,
    pub filter: RowFilter,
    /// Whether the user is typing the filter.
    pub typing: bool,
    /// The container whose details are shown.
    pub detail: Option<ContainerDetail>,
    pub selected: Option<ContainerKey>,
    /// The topic of the alert that is selected.
    pub selected_alert: Option<String>,
    /// How far the tables are scrolled, kept from one frame to the next.
    pub scroll: TableState,
    /// The newest state of the cluster, and the one before it.
    pub cluster: Option<(Box<ClusterSnapshot>, Option<Box<ClusterSnapshot>>)>,
    /// The queues and their workers, or the reason why they are not known.
    pub queues: Option<Result<QueuesSnapshot, String>>,
    /// The jobs and their server, or the reason why they are not known.
    pub jobs: Option<Result<JobsSnapshot, String>>,
    /// The state of the page of application and custom metrics.
    pub metrics: MetricsPage,
    pub status_message: Option<StatusMessage>,
    /// The user's name, which is stored with each action on an alert.
    pub user: String,
    /// The current time by the broker's clock.
    pub now_ms: u64,
    /// How far the broker's clock is ahead of this host's. Negative if the broker's clock is behind.
    clock_offset_ms: i64,
    time_requested_ms: u64,
    page_requested_ms: u64,
    /// The request to send at the next tick. At the start, this is the request for the newest records. Later it is a
    /// request that failed and must be retried.
    pending_request: Option<BrokerRequest>,
}

impl App {
    /// Creates the state before any record has been read.
    pub fn new(filter: RowFilter, user: String, now_ms: u64) -> Self {
        let pending_request = Some(BrokerRequest::LatestRecords);
        Self {
            filter,
            user,
            now_ms,
            time_requested_ms: now_ms,
            pending_request,
            ..Self::default()
        }
    }

    /// Returns the containers in the order in which the screen lists them.
    pub fn rows(&self) -> Vec<ContainerRow<'_>> {
        rows(&self.model, &self.filter, self.sort, self.now_ms)
    }

    /// Returns the alerts in the order in which the screen lists them.
    pub fn alerts(&self) -> Vec<(&String, &Alert)> {
        let is_shown = |(_, alert): &(&String, &Alert)| alert.is_shown(self.now_ms);
        let mut alerts: Vec<_> = self.model.alerts.iter().filter(is_shown).collect();
        alerts.sort_by_key(|(topic, alert)| (alert.rank(), u64::MAX - alert.ts_ms, *topic));
        alerts
    }

    /// Applies an event of the subscription. Returns whether anything on the screen may have changed.
    pub fn on_event(&mut self, event: ConsumerEvent) -> bool {
        match event {
            ConsumerEvent::Message(message) => return self.apply(&message, RecordSource::Live),
            ConsumerEvent::Connected { broker, .. } => {
                if matches!(self.connection, ConnectionState::Lost(..)) {
                    self.show_message(format!("connected to {broker} again"), false);
                }
                self.connection = ConnectionState::Connected(broker);
            }
            ConsumerEvent::Disconnected { reason, retry_in } => {
                let retry_ms = u64::try_from(retry_in.as_millis()).unwrap_or(u64::MAX);
                self.connection =
                    ConnectionState::Lost(reason.to_string(), self.now_ms.saturating_add(retry_ms));
            }
            ConsumerEvent::Stalled(Some(reason)) => {
                self.show_message(format!("some samples are delayed: {reason}"), true)
            }
            ConsumerEvent::Stalled(None) => {}
            ConsumerEvent::Rejected(error) => self.show_message(format!("refused: {error}"), true),
        }
        true
    }

    /// Applies a broker's reply. Returns the next request to send, if there is one.
    pub fn on_response(&mut self, response: BrokerResponse) -> Option<BrokerRequest> {
        match response {
            BrokerResponse::Stored(messages) => {
                self.model.apply_stored(&messages, self.now_ms);
                let first = !self.loaded;
                self.loaded = true;
                return first.then_some(BrokerRequest::RecentCpu);
            }
            BrokerResponse::ContainerHistory(key, stored) => {
                for message in &stored {
                    self.apply(message, RecordSource::Stored);
                }
                if let Some(detail) = self.detail.as_mut().filter(|detail| detail.key == key) {
                    detail.loaded = true;
                }
            }
            BrokerResponse::ContainerCharts(key, range, charts) => {
                self.set_charts(&key, range, Ok(charts))
            }
            BrokerResponse::Failed(BrokerRequest::ContainerCharts(key, range), error) => {
                self.set_charts(&key, range, Err(error))
            }
            BrokerResponse::Cluster(cluster) => {
                let before = self.cluster.take().map(|(cluster, _)| cluster);
                self.cluster = Some((cluster, before));
            }
            BrokerResponse::Queues(queues) => self.queues = Some(Ok(queues)),
            BrokerResponse::Failed(BrokerRequest::Queues, error) => self.queues = Some(Err(error)),
            BrokerResponse::Jobs(jobs) => self.jobs = Some(Ok(jobs)),
            BrokerResponse::Failed(BrokerRequest::Jobs, error) => self.jobs = Some(Err(error)),
            // A late response to an earlier search is ignored.
            BrokerResponse::Metrics(search, _) if search != self.metrics.query.search => {}
            BrokerResponse::Metrics(_, listing) => self.metrics.listing = Some(Ok(listing)),
            BrokerResponse::Failed(BrokerRequest::Metrics(_), error) => {
                self.metrics.listing = Some(Err(error))
            }
            BrokerResponse::Time(broker_ms) => self.sync_clock(broker_ms),
            BrokerResponse::ActionStored(action, label) => {
                self.show_message(format!("{} {label}", action.confirmation()), false)
            }
            BrokerResponse::Failed(BrokerRequest::AlertAction(action, label, _), error) => {
                self.show_message(format!("cannot {} {label}: {error}", action.verb()), true);
            }
            // The failure is not shown to the user, because the screen's header already shows that the connection is
            // lost. No retry is needed either, because these requests are sent regularly anyway.
            BrokerResponse::Failed(BrokerRequest::Cluster | BrokerRequest::Time, _) => {}
            BrokerResponse::Failed(request, error) => {
                self.show_message(error, true);
                self.pending_request = Some(request);
            }
        }
        None
    }

    /// Sets the app's current time to `broker_ms`, and remembers the difference between the broker's clock and the
    /// local clock. All timestamps are compared with the app's current time.
    pub fn sync_clock(&mut self, broker_ms: u64) {
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        self.clock_offset_ms = self
            .clock_offset_ms
            .saturating_add(signed(broker_ms) - signed(self.now_ms));
        self.now_ms = broker_ms;
    }

    /// Updates the app's current time from the local time `local_ms`, corrected by the known difference to the
    /// broker's clock.
    pub fn set_clock(&mut self, local_ms: u64) {
        self.now_ms = local_ms.saturating_add_signed(self.clock_offset_ms);
    }

    /// Returns the current time to use for a request. A request about one container uses the clock of that container's
    /// host, because the container's records are stamped by that clock.
    pub fn time_for(&self, request: &BrokerRequest) -> u64 {
        match request {
            BrokerRequest::ContainerHistory(key) | BrokerRequest::ContainerCharts(key, _) => {
                let lag_ms = self.model.clock_lag_ms(&key.producer);
                self.now_ms.saturating_add_signed(lag_ms.saturating_neg())
            }
            _ => self.now_ms,
        }
    }

    /// Advances the time. Returns the next periodic or retried request, if any.
    pub fn tick(&mut self, local_ms: u64) -> Option<BrokerRequest> {
        self.set_clock(local_ms);
        let now_ms = self.now_ms;
        self.status_message
            .take_if(|status_message| status_message.until_ms <= now_ms);
        let refresh_ms = if self.page == Page::Containers {
            detail::REFRESH_MS
        } else {
            PAGE_REFRESH_MS
        };
        let is_refresh_time = now_ms.saturating_sub(self.page_requested_ms) >= refresh_ms;
        if is_refresh_time && let Some(request) = self.page_request() {
            self.page_requested_ms = now_ms;
            return Some(request);
        }

        if self.pending_request.is_none()
            && now_ms.abs_diff(self.time_requested_ms) >= CLOCK_SYNC_MS
        {
            self.time_requested_ms = now_ms;
            return Some(BrokerRequest::Time);
        }
        self.pending_request.take()
    }

    /// Shows a message for a while.
    pub fn show_message(&mut self, text: String, is_error: bool) {
        self.status_message = Some(StatusMessage {
            text,
            is_error,
            until_ms: self.now_ms + STATUS_MESSAGE_MS,
        });
    }

    pub fn press(&mut self, key: KeyEvent) -> Option<KeyEffect> {
        let control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Char('c') if control => return Some(KeyEffect::Exit(EXIT_INTERRUPTED)),
            KeyCode::Char('z') if control => return Some(KeyEffect::Suspend),
            KeyCode::Char(_) if control => return None,
            code if self.metrics.typing.is_some() => return self.press_on_metrics(code),
            _ if self.typing => {
                self.type_filter(key.code);
                return None;
            }
            KeyCode::Char('q') => return Some(KeyEffect::Exit(EXIT_SUCCESS)),
            // Any other key only closes the help.
            _ if self.shows_help => {
                self.shows_help = false;
                return None;
            }
            KeyCode::Char('?' | 'h') => self.shows_help = true,
            KeyCode::Char(digit @ '1'..='6') => {
                return self.switch_page(PAGES[digit as usize - '1' as usize].0);
            }
            KeyCode::Tab => return self.cycle_page(1),
            KeyCode::BackTab => return self.cycle_page(PAGES.len() - 1),
            code => return self.press_on_page(code),
        }
        None
    }

    fn press_on_page(&mut self, code: KeyCode) -> Option<KeyEffect> {
        if let Some(steps) = selection_steps(code) {
            self.move_selection(steps);
            return None;
        }

        match (self.page, &mut self.detail) {
            (Page::Containers, Some(detail)) => match code {
                KeyCode::Esc | KeyCode::Backspace | KeyCode::Left => self.detail = None,
                code => {
                    if detail.press(code) {
                        self.page_requested_ms = self.now_ms;
                        return self.page_request().map(KeyEffect::Request);
                    }
                }
            },
            (Page::Containers, None) => return self.press_on_list(code),
            (Page::Alerts, _) => match code {
                KeyCode::Char('a') => return self.act_on_alert(AlertAction::Acknowledge),
                KeyCode::Char('m') => return self.act_on_alert(AlertAction::Mute),
                KeyCode::Char('u') => return self.act_on_alert(AlertAction::Unmute),
                KeyCode::Esc => return self.switch_page(Page::Containers),
                _ => {}
            },
            (Page::Metrics, _) => return self.press_on_metrics(code),
            (Page::Cluster | Page::Queues | Page::Jobs, _) => {
                if code == KeyCode::Esc {
                    return self.switch_page(Page::Containers);
                }
            }
        }
        None
    }

    fn press_on_metrics(&mut self, code: KeyCode) -> Option<KeyEffect> {
        match self.metrics.press(code)? {
            MetricsEffect::Load => return self.page_request().map(KeyEffect::Request),
            MetricsEffect::ShowError(reason) => self.show_message(reason.to_owned(), true),
            MetricsEffect::AddRule(label, mut record) => {
                record["ts"] = self.now_ms.into();
                record["by"] = self.user.as_str().into();
                let action = AlertAction::AddRule;
                let record = record.to_string();
                return Some(KeyEffect::Request(BrokerRequest::AlertAction(
                    action, label, record,
                )));
            }
        }
        None
    }

    fn press_on_list(&mut self, code: KeyCode) -> Option<KeyEffect> {
        match code {
            KeyCode::Char('/') => self.typing = true,
            KeyCode::Char('s') => self.sort = self.sort.step(false),
            KeyCode::Char('S') => self.sort = self.sort.step(true),
            KeyCode::Char('r') => self.sort.reversed = !self.sort.reversed,
            KeyCode::Char('n') => self.sort = self.sort.by_column(SortColumn::Name),
            KeyCode::Char('c') => self.sort = self.sort.by_column(SortColumn::Cpu),
            KeyCode::Char('m') => self.sort = self.sort.by_column(SortColumn::Memory),
            KeyCode::Char('u') => self.sort = self.sort.by_column(SortColumn::Uptime),
            KeyCode::Esc => self.filter = RowFilter::default(),
            KeyCode::Enter | KeyCode::Right => {
                let key = self.selected_row()?;
                self.selected = Some(key.clone());
                self.detail = Some(ContainerDetail::new(key.clone()));
                return Some(KeyEffect::Request(BrokerRequest::ContainerHistory(key)));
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
        self.filter = RowFilter::new(&text);
    }

    fn cycle_page(&mut self, by: usize) -> Option<KeyEffect> {
        let index = PAGES
            .iter()
            .position(|(page, _)| *page == self.page)
            .unwrap_or(0);
        self.switch_page(PAGES[(index + by) % PAGES.len()].0)
    }

    fn switch_page(&mut self, page: Page) -> Option<KeyEffect> {
        if self.page == page {
            self.detail = None;
        }
        self.page = page;
        self.scroll = TableState::new();
        self.page_requested_ms = self.now_ms;
        self.page_request().map(KeyEffect::Request)
    }

    /// Returns the request that is repeated while the current page is shown.
    fn page_request(&self) -> Option<BrokerRequest> {
        match self.page {
            Page::Containers => {
                let detail = self
                    .detail
                    .as_ref()
                    .filter(|detail| !detail.range.is_live())?;
                Some(BrokerRequest::ContainerCharts(
                    detail.key.clone(),
                    detail.range,
                ))
            }
            Page::Alerts => None,
            Page::Cluster => Some(BrokerRequest::Cluster),
            Page::Queues => Some(BrokerRequest::Queues),
            Page::Jobs => Some(BrokerRequest::Jobs),
            Page::Metrics => Some(BrokerRequest::Metrics(self.metrics.query.clone())),
        }
    }

    /// Returns the selected container. If the list does not contain it, returns the first container of the
    /// list.
    fn selected_row(&self) -> Option<ContainerKey> {
        let rows = self.rows();
        let selected = rows
            .iter()
            .find(|row| Some(row.key) == self.selected.as_ref());
        selected.or(rows.first()).map(|row| row.key.clone())
    }

    fn move_selection(&mut self, steps: isize) {
        match (self.page, &mut self.detail) {
            (Page::Containers, Some(detail)) => {
                let container = self.model.containers.get(&detail.key);
                let events = container.map_or(&[][..], |container| &container.events);
                let selected = detail.selected_event(events);
                detail.event = move_index(Some(selected), events.len(), steps);
            }
            (Page::Containers, None) => {
                let rows = self.rows();
                let index = rows
                    .iter()
                    .position(|row| Some(row.key) == self.selected.as_ref());
                self.selected =
                    move_index(index, rows.len(), steps).map(|index| rows[index].key.clone());
            }
            (Page::Alerts, _) => {
                let alerts = self.alerts();
                let selected = self.selected_alert.as_ref();
                let index = alerts
                    .iter()
                    .position(|(topic, _)| Some(*topic) == selected);
                let to =
                    move_index(index, alerts.len(), steps).map(|index| alerts[index].0.clone());
                self.selected_alert = to;
            }
            (Page::Queues | Page::Jobs, _) => {
                *self.scroll.offset_mut() = self.scroll.offset().saturating_add_signed(steps);
            }
            (Page::Metrics, _) => {
                self.metrics.move_selection(steps);
                // Resets the refresh timer, so that the next tick loads the chart of the newly selected metric.
                self.page_requested_ms = 0;
            }
            (Page::Cluster, _) => {}
        }
    }

    fn act_on_alert(&mut self, action: AlertAction) -> Option<KeyEffect> {
        let alerts = self.alerts();
        let selected = self.selected_alert.as_ref();
        let found = alerts
            .iter()
            .find(|(topic, _)| Some(*topic) == selected)
            .or(alerts.first());
        let Some((topic, alert)) = found else {
            self.show_message("there is no alert in the list".to_owned(), true);
            return None;
        };

        let label = format!("{} of {}", alert.rule, alert.subject_label());
        let record = action.to_record(alert, &self.user, self.now_ms);
        self.selected_alert = Some((*topic).clone());
        Some(KeyEffect::Request(BrokerRequest::AlertAction(
            action, label, record,
        )))
    }

    /// Ignores a late response for another container or range.
    fn set_charts(
        &mut self,
        key: &ContainerKey,
        range: TimeRange,
        charts: Result<ContainerCharts, String>,
    ) {
        if let Some(detail) = self
            .detail
            .as_mut()
            .filter(|detail| detail.key == *key && detail.range == range)
        {
            detail.charts = Some(charts);
        }
    }

    fn apply(&mut self, message: &Message, source: RecordSource) -> bool {
        self.model.apply(message, source, self.now_ms)
    }
}

/// Returns by how many lines a key moves the selection.
fn selection_steps(code: KeyCode) -> Option<isize> {
    match code {
        KeyCode::Down | KeyCode::Char('j') => Some(1),
        KeyCode::Up | KeyCode::Char('k') => Some(-1),
        KeyCode::PageDown => Some(PAGE_LINES),
        KeyCode::PageUp => Some(-PAGE_LINES),
        KeyCode::Home | KeyCode::Char('g') => Some(isize::MIN),
        KeyCode::End | KeyCode::Char('G') => Some(isize::MAX),
        _ => None,
    }
}

/// Returns the position that is `steps` away from `index`, but not outside the list. If `index` is `None`, the steps
/// are counted from the first position.
fn move_index(index: Option<usize>, count: usize, steps: isize) -> Option<usize> {
    let last = count.checked_sub(1)?;
    Some(index.unwrap_or(0).saturating_add_signed(steps).min(last))
}
