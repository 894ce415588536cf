//! The state of the screen, and how keys change it. A key may also return an effect for the caller to perform. Does no
//! I/O.
//!
//! The selection identifies a container or an alert, not a line number, because the list may be sorted
//! again at any time.

use std::cmp::Reverse;

use aklight_app::settings::{EXIT_INTERRUPTED, EXIT_SUCCESS};
use aklight_client::OverviewOptions;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::widgets::TableState;

use super::alert::{Alert, AlertAction};
use super::detail::{ContainerCharts, ContainerDetail, TimeRange};
use super::metrics::{MetricsEffect, MetricsPage};
use super::model::MonitoredState;
use super::record::ContainerKey;
use super::requests::{AlertScope, BrokerRequest, BrokerResponse, CONTAINERS_MAX, RequestKind};
use super::rows::{ContainerRow, RowFilter, SortColumn, SortOrder, rows};
use super::schedule::{PeriodicRequest, RequestSchedule};
use super::snapshots::{ClusterSnapshot, JobsSnapshot, QueuesSnapshot};

/// How long a status message is shown.
const STATUS_MESSAGE_MS: u64 = 6_000;

/// How often the state of the containers is requested while it is shown. Producers measure every second.
const CONTAINERS_REFRESH_MS: u64 = 1_000;

/// How often the history of the sparklines is requested. It adds the samples that no overview has contained.
const SPARKLINE_REFRESH_MS: u64 = 10_000;

/// A long list costs the broker more, so both intervals are multiplied by one more for each this many containers.
const CONTAINERS_PER_INTERVAL: usize = 250;

/// How often the alerts, the cluster, the queues, the jobs or the metrics are requested while they are shown.
const PAGE_REFRESH_MS: u64 = 2_000;

/// How often the numbers in the top line are requested, if the page does not need them anyway.
const HEADER_REFRESH_MS: u64 = 5_000;

/// How often the overview is requested while no broker responds.
const RETRY_MS: u64 = 2_000;

/// The maximum number of hosts in a response.
const HOSTS_MAX: usize = 256;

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

/// The result of the last request for an overview.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ConnectionState {
    #[default]
    Connecting,
    /// A broker has responded. Holds its address.
    Connected(String),
    /// The request has failed.
    Lost { reason: String, retry_at_ms: u64 },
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
    /// Whether the containers have been read from a broker. Until then, their list is empty even if some exist.
    pub loaded: bool,
    /// The same for the alerts.
    pub alerts_loaded: bool,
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
    pub cluster: Option<Box<ClusterSnapshot>>,
    /// The state of the cluster before `cluster`. Rates are computed from the two.
    pub previous_cluster: Option<Box<ClusterSnapshot>>,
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
    pub schedule: RequestSchedule,
}

impl App {
    /// Creates the state before any response has arrived.
    pub fn new(filter: RowFilter, user: String, now_ms: u64) -> Self {
        Self {
            filter,
            user,
            now_ms,
            ..Self::default()
        }
    }

    /// Returns the containers in the order in which the screen lists them.
    pub fn rows(&self) -> Vec<ContainerRow<'_>> {
        rows(&self.model, &self.filter, self.sort, self.now_ms)
    }

    /// Returns the alerts in the order in which the screen lists them.
    pub fn alerts(&self) -> Vec<(&String, &Alert)> {
        let mut alerts: Vec<_> = self.model.alerts.iter().collect();
        alerts.sort_by_key(|(topic, alert)| (alert.rank(), Reverse(alert.ts_ms), *topic));
        alerts
    }

    /// Whether there are more containers than a response can list.
    pub fn has_too_many_containers(&self) -> bool {
        self.model.container_count > CONTAINERS_MAX
    }

    /// Applies a broker's reply.
    pub fn on_response(&mut self, response: BrokerResponse) {
        match response {
            BrokerResponse::Counts(broker, overview) => {
                self.on_connected(broker, overview.now);
                self.model.set_counts(&overview);
            }
            BrokerResponse::Overview(broker, overview) => {
                self.on_connected(broker, overview.now);
                self.model.set_overview(&overview);
                self.loaded = true;
            }
            BrokerResponse::RecentCpu(history) => self.model.add_cpu_history(&history),
            BrokerResponse::Container(key, overview) => self.model.set_container(key, &overview),
            BrokerResponse::ContainerEvents(key, events) => {
                if let Some(detail) = self.detail_of(&key) {
                    detail.add_events(&events);
                }
            }
            BrokerResponse::ContainerCharts(key, range, charts) => {
                self.set_charts(&key, range, Ok(charts));
            }
            BrokerResponse::Alerts { alerts, consumers } => {
                self.model.set_alerts(alerts);
                match consumers {
                    Some(consumers) => self.model.set_consumers(&consumers.records, consumers.now),
                    None => self.model.consumers = None,
                }
                self.alerts_loaded = true;
            }
            BrokerResponse::Cluster(cluster) => {
                self.previous_cluster = self.cluster.replace(cluster);
            }
            BrokerResponse::Queues(queues) => self.queues = Some(Ok(queues)),
            BrokerResponse::Jobs(jobs) => self.jobs = Some(Ok(jobs)),
            // A late response to an earlier search is ignored.
            BrokerResponse::Metrics(search, _) if search != self.metrics.query.search => {}
            BrokerResponse::Metrics(_, listing) => self.metrics.listing = Some(Ok(listing)),
            BrokerResponse::Stored(confirmation) => self.show_message(confirmation),
            BrokerResponse::Failed(request, error) => self.on_failure(request, error),
        }
    }

    fn on_connected(&mut self, broker: String, broker_ms: u64) {
        self.sync_clock(broker_ms);
        if self.is_connection_lost() {
            self.show_message(format!("connected to {broker} again"));
            self.schedule.reset_all();
        }
        self.connection = ConnectionState::Connected(broker);
    }

    /// Whether the last request for an overview has failed.
    pub fn is_connection_lost(&self) -> bool {
        matches!(self.connection, ConnectionState::Lost { .. })
    }

    fn on_failure(&mut self, request: BrokerRequest, error: String) {
        match request {
            BrokerRequest::Counts | BrokerRequest::Overview(_) => {
                self.connection = ConnectionState::Lost {
                    reason: error,
                    retry_at_ms: self.now_ms + RETRY_MS,
                };
                // Only a broker reports staleness, so the last values would otherwise look current.
                self.model.mark_stale();
            }
            BrokerRequest::ContainerCharts { key, range, .. } => {
                self.set_charts(&key, range, Err(error))
            }
            BrokerRequest::Queues => self.queues = Some(Err(error)),
            BrokerRequest::Jobs => self.jobs = Some(Err(error)),
            BrokerRequest::Metrics(_) => self.metrics.listing = Some(Err(error)),
            BrokerRequest::AlertAction { action, label, .. } => {
                self.show_error(format!("cannot {} {label}: {error}", action.verb()));
            }
            BrokerRequest::AddRule(rule) => {
                self.show_error(format!("cannot add the rule {}: {error}", rule.name));
            }
            // Without their history, the sparklines still show the values of each overview.
            BrokerRequest::RecentCpu => {}
            // The top line already shows a lost connection.
            _ if self.is_connection_lost() => {}
            BrokerRequest::Container(_)
            | BrokerRequest::ContainerEvents { .. }
            | BrokerRequest::Alerts(_)
            | BrokerRequest::Cluster => self.show_error(error),
        }
    }

    /// Sets the app's current time to `broker_ms`, and remembers the difference between the broker's clock and the
    /// local clock. All timestamps are compared with the app's current time.
    fn sync_clock(&mut self, broker_ms: u64) {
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

    /// Advances the time. Returns the requests that are due, except those of the kinds that are `in_flight`.
    pub fn tick(&mut self, local_ms: u64, in_flight: &[RequestKind]) -> Vec<BrokerRequest> {
        self.set_clock(local_ms);
        let now_ms = self.now_ms;
        self.status_message
            .take_if(|status_message| status_message.until_ms <= now_ms);
        let requests = self.periodic_requests();
        self.schedule.take_due(requests, in_flight, now_ms)
    }

    /// Shows a message for a while.
    pub fn show_message(&mut self, text: String) {
        self.status_message = Some(StatusMessage {
            text,
            is_error: false,
            until_ms: self.now_ms + STATUS_MESSAGE_MS,
        });
    }

    /// Shows an error for a while.
    pub fn show_error(&mut self, text: String) {
        self.status_message = Some(StatusMessage {
            text,
            is_error: true,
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
                self.switch_page(PAGES[digit as usize - '1' as usize].0);
            }
            KeyCode::Tab => self.cycle_page(1),
            KeyCode::BackTab => self.cycle_page(PAGES.len() - 1),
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
                KeyCode::Esc | KeyCode::Backspace | KeyCode::Left => {
                    self.detail = None;
                    self.schedule.reset_all();
                }
                code => {
                    if detail.press(code) {
                        self.schedule.reset_all();
                    }
                }
            },
            (Page::Containers, None) => self.press_on_list(code),
            (Page::Alerts, _) => match code {
                KeyCode::Char('a') => return self.act_on_alert(AlertAction::Acknowledge),
                KeyCode::Char('s') => return self.act_on_alert(AlertAction::Silence),
                KeyCode::Char('u') => return self.act_on_alert(AlertAction::Unsilence),
                KeyCode::Esc => self.switch_page(Page::Containers),
                _ => {}
            },
            (Page::Metrics, _) => return self.press_on_metrics(code),
            (Page::Cluster | Page::Queues | Page::Jobs, _) => {
                if code == KeyCode::Esc {
                    self.switch_page(Page::Containers);
                }
            }
        }
        None
    }

    fn press_on_metrics(&mut self, code: KeyCode) -> Option<KeyEffect> {
        match self.metrics.press(code)? {
            MetricsEffect::Load => self.reload_metrics(),
            MetricsEffect::ShowError(reason) => self.show_error(reason.to_owned()),
            MetricsEffect::AddRule(rule) => {
                return Some(KeyEffect::Request(BrokerRequest::AddRule(rule)));
            }
        }
        None
    }

    fn reload_metrics(&mut self) {
        let request = BrokerRequest::Metrics(self.metrics.query.clone());
        self.schedule.reset(request.kind());
    }

    fn press_on_list(&mut self, code: KeyCode) {
        match code {
            KeyCode::Char('/') => self.typing = true,
            KeyCode::Char('s') => self.sort = self.sort.next_column(),
            KeyCode::Char('S') => self.sort = self.sort.previous_column(),
            KeyCode::Char('r') => self.sort.reversed = !self.sort.reversed,
            KeyCode::Char('n') => self.sort = self.sort.by_column(SortColumn::Name),
            KeyCode::Char('c') => self.sort = self.sort.by_column(SortColumn::Cpu),
            KeyCode::Char('m') => self.sort = self.sort.by_column(SortColumn::Memory),
            KeyCode::Char('u') => self.sort = self.sort.by_column(SortColumn::Uptime),
            KeyCode::Esc => self.filter = RowFilter::default(),
            KeyCode::Enter | KeyCode::Right => {
                if let Some(key) = self.selected_row() {
                    self.selected = Some(key.clone());
                    self.detail = Some(ContainerDetail::new(key));
                    self.schedule.reset_all();
                }
            }
            _ => {}
        }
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

    fn cycle_page(&mut self, by: usize) {
        let index = PAGES
            .iter()
            .position(|(page, _)| *page == self.page)
            .unwrap_or(0);
        self.switch_page(PAGES[(index + by) % PAGES.len()].0);
    }

    fn switch_page(&mut self, page: Page) {
        if self.page == page {
            self.detail = None;
        }
        self.page = page;
        self.scroll = TableState::new();
        self.schedule.reset_all();
    }

    /// Returns the requests for what the screen shows now.
    fn periodic_requests(&self) -> Vec<PeriodicRequest> {
        let mut requests = match (self.page, &self.detail) {
            (Page::Containers, None) => self.list_requests(),
            (Page::Containers, Some(detail)) => self.detail_requests(detail),
            (Page::Alerts, _) => Vec::new(),
            (Page::Cluster, _) => vec![PeriodicRequest::new(
                BrokerRequest::Cluster,
                PAGE_REFRESH_MS,
            )],
            (Page::Queues, _) => vec![PeriodicRequest::new(BrokerRequest::Queues, PAGE_REFRESH_MS)],
            (Page::Jobs, _) => vec![PeriodicRequest::new(BrokerRequest::Jobs, PAGE_REFRESH_MS)],
            (Page::Metrics, _) => {
                let request = BrokerRequest::Metrics(self.metrics.query.clone());
                vec![PeriodicRequest::new(request, PAGE_REFRESH_MS)]
            }
        };

        // The top line of every page shows numbers of containers and of alerts.
        if self.page != Page::Containers || self.detail.is_some() {
            requests.push(self.overview_request(BrokerRequest::Counts, HEADER_REFRESH_MS));
        }
        let alerts = if self.page == Page::Alerts {
            PeriodicRequest::new(
                BrokerRequest::Alerts(AlertScope::WithResolved),
                PAGE_REFRESH_MS,
            )
        } else {
            PeriodicRequest::new(
                BrokerRequest::Alerts(AlertScope::Unresolved),
                HEADER_REFRESH_MS,
            )
        };
        requests.push(alerts);
        requests
    }

    /// Sets the interval of a request whose result is the state of the connection.
    fn overview_request(&self, request: BrokerRequest, interval_ms: u64) -> PeriodicRequest {
        if self.is_connection_lost() {
            PeriodicRequest::new(request, RETRY_MS)
        } else {
            PeriodicRequest::new(request, interval_ms)
        }
    }

    fn list_requests(&self) -> Vec<PeriodicRequest> {
        let mut options = OverviewOptions {
            hosts: HOSTS_MAX,
            containers: CONTAINERS_MAX,
            ..OverviewOptions::default()
        };
        // The list is sorted and filtered here. The broker does so too only if it must leave out containers.
        if self.has_too_many_containers() {
            self.sort.apply_to(&mut options);
            options.search = self.filter.for_broker();
        }

        let factor = 1 + (self.model.containers.len() / CONTAINERS_PER_INTERVAL) as u64;
        let overview = BrokerRequest::Overview(options);
        let mut requests = vec![self.overview_request(overview, factor * CONTAINERS_REFRESH_MS)];
        // The history is added to the listed containers, so these must be known first.
        if self.loaded {
            requests.push(PeriodicRequest::new(
                BrokerRequest::RecentCpu,
                factor * SPARKLINE_REFRESH_MS,
            ));
        }
        requests
    }

    fn detail_requests(&self, detail: &ContainerDetail) -> Vec<PeriodicRequest> {
        let key = &detail.key;
        let container = self.model.containers.get(key);
        let clock_lag_ms = container.map_or(0, |container| container.usage.clock_lag_ms);
        let events = BrokerRequest::ContainerEvents {
            key: key.clone(),
            from_ms: detail.events_from_ms,
        };
        let charts = BrokerRequest::ContainerCharts {
            key: key.clone(),
            range: detail.range,
            clock_lag_ms,
        };
        vec![
            PeriodicRequest::new(BrokerRequest::Container(key.clone()), CONTAINERS_REFRESH_MS),
            PeriodicRequest::new(events, PAGE_REFRESH_MS),
            PeriodicRequest::new(charts, detail.range.refresh_ms()),
        ]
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
                detail.event =
                    move_index(Some(detail.selected_event()), detail.events.len(), steps);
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
                self.selected_alert =
                    move_index(index, alerts.len(), steps).map(|index| alerts[index].0.clone());
            }
            (Page::Queues | Page::Jobs, _) => {
                *self.scroll.offset_mut() = self.scroll.offset().saturating_add_signed(steps);
            }
            (Page::Metrics, _) => {
                self.metrics.move_selection(steps);
                // The chart of the newly selected metric is needed.
                self.reload_metrics();
            }
            (Page::Cluster, _) => {}
        }
    }

    fn act_on_alert(&mut self, action: AlertAction) -> Option<KeyEffect> {
        let alerts = self.alerts();
        let selected = self.selected_alert.as_ref();
        let target = alerts
            .iter()
            .find(|(topic, _)| Some(*topic) == selected)
            .or(alerts.first());
        let Some((topic, alert)) = target else {
            self.show_error("there is no alert in the list".to_owned());
            return None;
        };

        let label = format!("{} of {}", alert.rule, alert.subject_label());
        let record = Box::new(action.to_record(alert, &self.user, self.now_ms));
        self.selected_alert = Some((*topic).clone());
        Some(KeyEffect::Request(BrokerRequest::AlertAction {
            action,
            label,
            record,
        }))
    }

    /// Ignores a late response for another container or range.
    fn set_charts(
        &mut self,
        key: &ContainerKey,
        range: TimeRange,
        charts: Result<ContainerCharts, String>,
    ) {
        if let Some(detail) = self.detail_of(key)
            && detail.range == range
        {
            detail.charts = Some(charts);
        }
    }

    /// Returns the details that are shown, if they are those of this container.
    fn detail_of(&mut self, key: &ContainerKey) -> Option<&mut ContainerDetail> {
        self.detail.as_mut().filter(|detail| detail.key == *key)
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
