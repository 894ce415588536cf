//! Polls the brokers for the scrape targets and the checks that the cluster stores for this host.

use std::time::Duration;

use aklight_client::{Client, ClientConfig, ClientError};
use aklight_protocol::api::{SettingView, TargetSetting};
use aklight_protocol::wire::ErrorCode;
use serde::Deserialize as _;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::{AppsConfig, CheckTarget, ScrapeArg, ScrapeTarget};

/// How often the settings are requested. A user who has added one waits this long for its first result.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The interval after a refused login. Brokers limit the rate of failed logins, and the samples need them more.
const LOGIN_BACKOFF: Duration = Duration::from_secs(30);

/// The interval if the key lacks the permission.
const REFUSED_INTERVAL: Duration = Duration::from_secs(300);

/// The label that has the name of a stored target, if its job and its instance are those of another one.
const TARGET_LABEL: &str = "target";

/// What the cluster stores for this host.
#[derive(Default, PartialEq)]
pub(super) struct StoredSettings {
    targets: Vec<SettingView>,
    checks: Vec<SettingView>,
}

impl StoredSettings {
    /// Returns the producer's own targets and the stored ones.
    pub(super) fn scrape_targets(&self, config: &AppsConfig) -> Vec<ScrapeTarget> {
        merge(config, &self.targets)
    }

    pub(super) fn check_targets(&self, config: &AppsConfig) -> Vec<CheckTarget> {
        self.checks
            .iter()
            .map(|view| CheckTarget::from_setting(view, &config.producer))
            .collect()
    }
}

/// Sends the settings to `current` whenever they change. While no broker responds, the previous ones stay.
pub(super) async fn poll(config: AppsConfig, current: watch::Sender<StoredSettings>) {
    let mut brokers = config.brokers.clone();
    let mut client = None;
    let mut interval = POLL_INTERVAL;
    loop {
        sleep(interval).await;
        interval = match fetch(&brokers, &mut client, &config.producer).await {
            Ok(stored) => {
                if stored != *current.borrow() {
                    current.send_replace(stored);
                }
                POLL_INTERVAL
            }
            Err(error) => {
                debug!(%error, "cannot read the stored scrape targets and checks");
                client = None;
                brokers.brokers.rotate_left(1);
                match (error.code(), error) {
                    (Some(ErrorCode::Forbidden), _) => REFUSED_INTERVAL,
                    (_, ClientError::Login { .. }) => LOGIN_BACKOFF,
                    _ => POLL_INTERVAL,
                }
            }
        };
    }
}

async fn fetch(
    config: &ClientConfig,
    client: &mut Option<Client>,
    host: &str,
) -> Result<StoredSettings, ClientError> {
    let client = match client {
        Some(client) => client,
        None => client.insert(Client::connect(config.clone()).await?),
    };
    Ok(StoredSettings {
        targets: client.settings(&format!("targets/{host}")).await?,
        checks: client.settings(&format!("checks/{host}")).await?,
    })
}

fn merge(config: &AppsConfig, stored: &[SettingView]) -> Vec<ScrapeTarget> {
    let mut targets = config.targets.clone();
    for view in stored {
        let mut target = match to_target(config, view) {
            Ok(target) => target,
            Err(error) => {
                warn!("the stored target {} is not scraped: {error}", view.name);
                continue;
            }
        };

        // Two paths of one port may have the same job. The same URL would be counted twice.
        let other = targets.iter().find(|other| other.labels == target.labels);
        if let Some(other) = other {
            if other.url == target.url {
                continue;
            }
            target.labels = target.labels.with(TARGET_LABEL, &view.name);
        }
        targets.push(target);
    }
    targets
}

fn to_target(config: &AppsConfig, view: &SettingView) -> Result<ScrapeTarget, String> {
    if let Some(error) = &view.error {
        return Err(error.clone());
    }

    // The error of the parser may quote the password.
    let setting = TargetSetting::deserialize(&view.value)
        .map_err(|_| "it has unknown fields: upgrade this producer")?;
    let mut arg: ScrapeArg = format!("job={}", setting.url).parse()?;
    arg.job = setting.job.unwrap_or_else(|| view.name.clone());

    // The setters leave a percent sign as it is, and the client decodes both values. They fail only without a host.
    let username = setting.username.unwrap_or_default().replace('%', "%25");
    let password = setting
        .password
        .map(|password| password.replace('%', "%25"));
    let _ = arg.url.set_username(&username);
    let _ = arg.url.set_password(password.as_deref());
    let mut target = arg.into_target(&config.producer, config.interval);

    // The key of a host may write only series whose instance names that host.
    if let Some((host, port)) = target.labels.get("instance").rsplit_once(':')
        && host != config.producer
    {
        target.labels = target
            .labels
            .with("instance", &format!("{host}@{}:{port}", config.producer));
    }
    Ok(target)
}
