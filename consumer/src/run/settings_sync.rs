//! Applies the channels and the rules that the cluster stores, and reports what is in effect.
//!
//! A stored channel or rule replaces the consumer's own one of the same name. Only a consumer that keeps its state
//! applies them, so that one that is started for a trial notifies nobody.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_client::{Client, ClientConfig, ClientError, ConnectionPool};
use aklight_notify::sender::{DeliveryEvent, NotificationSender};
use aklight_notify::{NOTIFICATIONS_MAX, Notifier, RetryPolicy};
use aklight_protocol::api::{AppliedSettings, SettingKind, SettingView};
use aklight_protocol::monitoring::{ChannelError, MonitoringTopic, RuleWarning};
use aklight_protocol::rule_groups::rule_name;
use aklight_protocol::wire::ErrorCode;
use aklight_rules::{RuleSet, stored};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::log_context::add_log_context;
use super::replies::{ReplyPoller, ReplyRequest};
use super::{ConsumerContext, MainLoop};
use crate::ConsumerArgs;
use crate::engine::NotifierHandle;
use crate::stored_settings::{self, ChannelClient};

/// How often the settings are requested. A user who has saved a channel waits this long to test it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The interval after a refused login. Brokers limit the rate of failed logins, and the lease needs them more.
const LOGIN_BACKOFF: Duration = Duration::from_secs(30);

/// The interval if the key lacks a permission. Each denial is an entry in the audit log.
const REFUSED_INTERVAL: Duration = Duration::from_secs(300);

/// The report is stored again after this time, because retention deletes its record.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(600);

/// The definitions in a report may have this many bytes, which leaves space in one record. Further rules are listed
/// without theirs.
const DEFINITIONS_BYTES_MAX: usize = 400 << 10;

/// The channels and the rules of the cluster, with their secrets.
#[derive(Clone, Default, PartialEq)]
pub(super) struct StoredSettings {
    channels: Vec<SettingView>,
    rules: Vec<SettingView>,
}

impl StoredSettings {
    /// Returns the copy that the last run has left.
    pub(super) fn load(args: &ConsumerArgs) -> Self {
        Self {
            channels: stored_settings::load(args, SettingKind::Channels),
            rules: stored_settings::load(args, SettingKind::Rules),
        }
    }
}

/// A channel, and the tasks that end when it is dropped.
struct RunningChannel {
    /// 0 for one of the consumer's own.
    revision: u64,
    handle: NotifierHandle,
    _tasks: JoinSet<()>,
}

/// The consumer's own settings, the stored ones, and the running channels that result from both.
pub(super) struct EffectiveSettings {
    pub(super) own_rules: RuleSet,
    pub(super) stored: StoredSettings,
    own_channels: Vec<ChannelClient>,
    channels: Vec<RunningChannel>,
    /// Why stored settings have no effect, by their kind and name.
    errors: BTreeMap<(&'static str, String), String>,
    pub(super) context: ConsumerContext,
    policy: RetryPolicy,
    events: mpsc::Sender<DeliveryEvent>,
    replies: mpsc::Sender<ReplyRequest>,
    /// Whether this consumer holds the lease. Only then it polls for replies and stores its report.
    pub(super) is_active: watch::Sender<bool>,
    report: watch::Sender<AppliedSettings>,
}

impl EffectiveSettings {
    pub(super) fn new(
        context: ConsumerContext,
        own_rules: RuleSet,
        notifiers: Vec<Notifier>,
        policy: RetryPolicy,
        events: mpsc::Sender<DeliveryEvent>,
        replies: mpsc::Sender<ReplyRequest>,
    ) -> Self {
        Self {
            own_rules,
            stored: StoredSettings::load(&context.args),
            own_channels: notifiers
                .into_iter()
                .map(|notifier| ChannelClient::own(&context.args, notifier))
                .collect(),
            channels: Vec::new(),
            errors: BTreeMap::new(),
            context,
            policy,
            events,
            replies,
            is_active: watch::Sender::default(),
            report: watch::Sender::default(),
        }
    }

    /// Starts and stops the tasks of channels, and returns the rules and the channels that are now in effect.
    pub(super) fn apply(&mut self) -> (RuleSet, Vec<NotifierHandle>) {
        let mut errors = BTreeMap::new();
        let mut rules = self.own_rules.clone();
        for SettingView { name, value, .. } in &self.stored.rules {
            match stored::parse(name, value) {
                Ok(rule) => rules.replace(name, rule),
                Err(error) => {
                    errors.insert((SettingKind::Rules.noun(), name.clone()), error.to_string());
                }
            }
        }

        let mut previous = std::mem::take(&mut self.channels);
        let mut take_running = |name: &str, revision| {
            previous
                .extract_if(.., |running| {
                    running.handle.route.name == name && running.revision == revision
                })
                .next()
        };
        let is_replaced = |own: &&ChannelClient| {
            self.stored
                .channels
                .iter()
                .any(|view| view.name == own.route.name)
        };
        let mut channels = Vec::new();
        for own in self.own_channels.iter().filter(|own| !is_replaced(own)) {
            channels.push(
                take_running(&own.route.name, 0).unwrap_or_else(|| self.start(own.clone(), 0)),
            );
        }

        for view in &self.stored.channels {
            if let Some(running) = take_running(&view.name, view.revision) {
                channels.push(running);
                continue;
            }
            let ConsumerContext { args, clock, .. } = &self.context;
            match ChannelClient::stored(args, view, &self.policy, clock) {
                Ok(client) => {
                    let mut running = self.start(client, view.revision);
                    view.value["url"]
                        .as_str()
                        .unwrap_or_default()
                        .clone_into(&mut running.handle.url);
                    channels.push(running);
                }
                Err(error) => {
                    errors.insert((SettingKind::Channels.noun(), view.name.clone()), error);
                }
            }
        }

        self.channels = channels;
        self.errors = errors;
        self.report.send_replace(self.build_report());
        let handles = self
            .channels
            .iter()
            .map(|channel| channel.handle.clone())
            .collect();
        (rules, handles)
    }

    fn start(&self, client: ChannelClient, revision: u64) -> RunningChannel {
        let ChannelClient {
            route,
            notifier,
            ui_url,
        } = client;
        let ConsumerContext { args, clock, .. } = &self.context;
        let (requests, queue) = mpsc::channel(NOTIFICATIONS_MAX);
        let mut tasks = JoinSet::new();
        if let Notifier::Twilio(twilio) = &notifier
            && args.persistent
        {
            let poller = ReplyPoller::new(&self.context, twilio.clone(), self.replies.clone());
            tasks.spawn(poller.run(self.is_active.subscribe()));
        }

        let is_forwarding = notifier.is_forwarding();
        let destinations = notifier.destinations();
        let sender =
            NotificationSender::new(&args.id, notifier, self.policy.clone(), Arc::clone(clock));
        let handle = NotifierHandle {
            route,
            is_forwarding,
            url: String::new(),
            destinations,
            requests,
            retry_signal: sender.retry_signal(),
        };

        let (with_context, sender_queue) = mpsc::channel(NOTIFICATIONS_MAX);
        // An idle connection may have been closed, so one retry is needed.
        let pool = ConnectionPool::with_retries(self.context.config.clone(), 1);
        tasks.spawn(add_log_context(pool, queue, with_context));
        tasks.spawn(
            sender
                .with_ui_url(ui_url)
                .run(sender_queue, self.events.clone()),
        );
        RunningChannel {
            revision,
            handle,
            _tasks: tasks,
        }
    }

    pub(super) fn stop_channels(&mut self) {
        self.channels.clear();
    }

    /// Returns the stored channels that cannot be used.
    pub(super) fn unusable_channels(&self) -> Vec<ChannelError> {
        let of_channels = self
            .errors
            .iter()
            .filter(|((noun, _), _)| *noun == SettingKind::Channels.noun());
        of_channels
            .map(|((_, name), error)| ChannelError {
                channel: name.clone(),
                reason: error.clone(),
                undelivered: 0,
            })
            .collect()
    }

    /// Returns an error for each stored setting that has no effect.
    pub(super) fn warnings(&self) -> impl Iterator<Item = RuleWarning> {
        self.errors.iter().map(|((noun, name), error)| {
            RuleWarning::error(&format!("the {noun} {name} has no effect: {error}"))
        })
    }

    fn build_report(&self) -> AppliedSettings {
        let own = |name: &str, source: &str, value| SettingView {
            name: name.to_owned(),
            source: source.to_owned(),
            value,
            ..SettingView::default()
        };
        let channels = self.own_channels.iter().map(
            |ChannelClient {
                 route, notifier, ..
             }| {
                let to: Vec<_> = notifier
                    .destinations()
                    .iter()
                    .filter_map(|destination| destination.recipient())
                    .collect();
                own(
                    &route.name,
                    "environment",
                    json!({ "type": notifier.channel(), "to": to.join(", ") }),
                )
            },
        );

        let mut definitions = self.own_rules.definitions.clone();
        for group in &self.own_rules.groups {
            for rule in group
                .rules
                .iter()
                .filter(|rule| rule.definition.alert_id.is_some())
            {
                definitions
                    .entry(rule_name(&rule.definition.name))
                    .or_insert_with(|| (group.file.clone(), rule.to_fields(group)));
            }
        }

        let mut bytes = 0;
        let rules = definitions.into_iter().map(|(name, (file, fields))| {
            bytes += fields.to_string().len();
            let fields = if bytes <= DEFINITIONS_BYTES_MAX {
                fields
            } else {
                json!({})
            };
            own(&name, file.trim_matches(['(', ')']), fields)
        });

        let settings = [
            self.report_entry(
                SettingKind::Channels,
                channels.collect(),
                &self.stored.channels,
            ),
            self.report_entry(SettingKind::Rules, rules.collect(), &self.stored.rules),
        ];
        AppliedSettings {
            settings: settings.into(),
        }
    }

    /// Returns the name of `kind` and its settings: the consumer's own, and then the stored ones with their errors.
    fn report_entry(
        &self,
        kind: SettingKind,
        own: Vec<SettingView>,
        stored: &[SettingView],
    ) -> (String, Vec<SettingView>) {
        let applied = stored.iter().map(|view| SettingView {
            name: view.name.clone(),
            source: view.source.clone(),
            revision: view.revision,
            error: self.errors.get(&(kind.noun(), view.name.clone())).cloned(),
            ..SettingView::default()
        });
        (
            kind.as_str().to_owned(),
            own.into_iter().chain(applied).collect(),
        )
    }

    /// Returns the task that polls the brokers. It sends the settings when they change, and after its first attempt.
    pub(super) fn poller(
        &self,
        updates: mpsc::Sender<StoredSettings>,
    ) -> impl Future<Output = ()> + use<> {
        let poller = SettingsPoller {
            args: self.context.args.clone(),
            config: self.context.config.clone(),
            client: None,
            is_active: self.is_active.subscribe(),
            report: self.report.subscribe(),
            published_at: None,
            logged_error: String::new(),
        };
        poller.run(self.stored.clone(), updates)
    }
}

struct SettingsPoller {
    args: Arc<ConsumerArgs>,
    config: ClientConfig,
    client: Option<Client>,
    is_active: watch::Receiver<bool>,
    report: watch::Receiver<AppliedSettings>,
    published_at: Option<Instant>,
    logged_error: String,
}

impl SettingsPoller {
    async fn run(mut self, mut current: StoredSettings, updates: mpsc::Sender<StoredSettings>) {
        let mut is_first = true;
        let mut due = Instant::now();
        loop {
            if Instant::now() >= due {
                let (settings, interval) = match self.fetch().await {
                    Ok(settings) => (self.save(settings).await, POLL_INTERVAL),
                    Err(error) => (current.clone(), self.on_error(&error)),
                };
                if std::mem::take(&mut is_first) || settings != current {
                    current = settings;
                    // The receiver is closed only together with this task.
                    let _ = updates.send(current.clone()).await;
                }
                due = Instant::now() + interval;
            }

            if let Err(error) = self.publish().await {
                debug!(%error, "cannot store the list of channels and rules");
                self.client = None;
            }
            let mut report = self.report.clone();
            report.mark_unchanged();
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                _ = report.changed() => {}
            }
        }
    }

    async fn fetch(&mut self) -> Result<StoredSettings, ClientError> {
        let client = match &mut self.client {
            Some(client) => client,
            None => self
                .client
                .insert(Client::connect(self.config.clone()).await?),
        };
        let channels = client.settings(SettingKind::Channels.as_str()).await?;
        Ok(StoredSettings {
            channels,
            rules: client.settings(SettingKind::Rules.as_str()).await?,
        })
    }

    /// Returns the time until the next attempt.
    fn on_error(&mut self, error: &ClientError) -> Duration {
        if error.code() == Some(ErrorCode::Forbidden) {
            self.log_once(format!(
                "the stored channels and rules are not used: {error}"
            ));
            return REFUSED_INTERVAL;
        }

        debug!(%error, "cannot read the stored settings");
        self.client = None;
        self.config.brokers.rotate_left(1);
        if matches!(error, ClientError::Login { .. }) {
            LOGIN_BACKOFF
        } else {
            POLL_INTERVAL
        }
    }

    fn log_once(&mut self, text: String) {
        if text != self.logged_error {
            warn!("{text}");
            self.logged_error = text;
        }
    }

    async fn save(&mut self, settings: StoredSettings) -> StoredSettings {
        let args = Arc::clone(&self.args);
        let copy = settings.clone();
        let saved = spawn_blocking(move || {
            stored_settings::save(&args, SettingKind::Channels, &copy.channels)?;
            stored_settings::save(&args, SettingKind::Rules, &copy.rules)
        });
        if let Ok(Err(error)) = saved.await {
            self.log_once(format!("cannot save the stored settings, so the watchdog cannot use their channels: {error}"));
        }
        settings
    }

    async fn publish(&mut self) -> Result<(), ClientError> {
        if !*self.is_active.borrow() || self.report.has_changed().unwrap_or_default() {
            self.published_at = None;
        }
        let is_due = self
            .published_at
            .is_none_or(|at| at.elapsed() >= REPUBLISH_INTERVAL);
        let should_publish = is_due && *self.is_active.borrow();
        if should_publish && let Some(client) = &mut self.client {
            let id = &self.args.id;
            let topic = MonitoringTopic::ConsumerSettings { consumer: id }.to_string();
            let payload = json!(*self.report.borrow_and_update()).to_string();
            match client
                .produce(&topic, id.as_bytes(), payload.as_bytes())
                .await
            {
                Err(error) if error.code() != Some(ErrorCode::Forbidden) => return Err(error),
                _ => self.published_at = Some(Instant::now()),
            }
        }
        Ok(())
    }
}

impl MainLoop {
    pub(super) async fn on_stored_settings(&mut self, stored: StoredSettings) {
        self.has_settings = true;
        if stored != self.settings.stored {
            info!(
                channels = stored.channels.len(),
                rules = stored.rules.len(),
                "stored settings applied"
            );
            self.settings.stored = stored;
            self.apply_settings().await;
        }
    }

    pub(super) async fn apply_settings(&mut self) {
        let (mut rules, notifiers) = self.settings.apply();
        if rules.groups != self.groups {
            self.groups = std::mem::take(&mut rules.groups);
            self.group_runner = None;
        }
        let now_ms = self.now_ms();
        self.engine.replace_rules(rules, now_ms);
        self.engine.replace_notifiers(notifiers);
        self.engine
            .set_unusable_channels(self.settings.unusable_channels());
        self.resubscribe().await;
    }
}
