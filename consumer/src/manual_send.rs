//! Sends notifications from the command line: `aklight alerts retry` resends dead letters, and `aklight alerts test`
//! sends a test notification through the channels.
//!
//! A delivery service may have accepted a notification although the request timed out. So if the service supports
//! lookups, the command checks whether the service already has a notification before sending it again. Notifications
//! that are out of date are not sent. Otherwise users could be notified that an alert fires although it resolved long
//! ago, and no resolution would follow.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::file_mode;
use aklight_app::format::format_time;
use aklight_common::boxed;
use aklight_common::clock::{SharedClock, SystemClock};
use aklight_notify::sender::{DeliveryEvent, NotificationSender, SendRequest};
use aklight_notify::{ChannelArgs, Destination, Notifier, PendingNotification, RetryPolicy};
use aklight_rules::alert::{Alert, describe};
use aklight_rules::{ChangeKind, Channel};
use anyhow::{Context as _, anyhow, bail};
use tokio::sync::mpsc;

use crate::RetryArgs;
use crate::alerts::{ConsumerState, DeadLetter, DeadLetterFile, state_file};

/// Returns the timeouts and limits for notifications that are sent from the command line. They allow only a few
/// attempts and one check of the delivery status, because a user waits at the terminal.
fn cli_retry_policy() -> RetryPolicy {
    RetryPolicy {
        age_max: Duration::from_secs(10),
        backoff_max: Duration::from_secs(5),
        status_polls: vec![Duration::from_secs(3)],
        ..RetryPolicy::default()
    }
}

/// What has become of the dead letters that were resent.
#[derive(Debug, Default)]
pub struct RetryCounts {
    /// How many were sent.
    pub sent: usize,
    /// How many have failed again, and are kept.
    pub kept: usize,
}

/// Resends all dead letters in a consumer's directory.
///
/// # Errors
/// When the notifications cannot be read, or no channel is configured.
pub fn alerts_retry(args: &RetryArgs) -> anyhow::Result<RetryCounts> {
    let policy = cli_retry_policy();
    let clock = SystemClock::shared();
    let notifiers = args
        .channels
        .resolve(&policy, &clock)
        .map_err(|errors| anyhow!(errors.join("\n")))?;
    if notifiers.is_empty() {
        bail!(
            "no channel is set up: set the variables that the consumer has (TWILIO_…, AKLIGHT_WEBHOOK_URL, AKLIGHT_SMTP_…)"
        );
    }

    file_mode::set_private_umask();
    let dead_letter_file = DeadLetterFile::new(&args.offsets_dir);
    let dead_letters = dead_letter_file.take()?;
    if dead_letters.is_empty() {
        return Ok(RetryCounts::default());
    }

    let dead_letters = remove_outdated(dead_letters, &args.offsets_dir);
    let failed = block_on(resend(
        &dead_letters,
        &notifiers,
        policy,
        &dead_letter_file,
        clock,
    ))?;
    dead_letter_file.remove_taken()?;
    Ok(RetryCounts {
        sent: dead_letters.len() - failed,
        kept: failed,
    })
}

/// The result of a test notification.
#[derive(Debug)]
pub struct ChannelTestResult {
    /// The notification channel that was tested, such as e-mail.
    pub channel: Channel,
    /// The recipient.
    pub to: String,
    /// Why the notification could not be sent, or `None` if it was sent.
    pub error: Option<String>,
}

/// Sends a test notification through each configured channel that `filter` selects. This process sends the
/// notifications itself.
///
/// # Errors
/// All errors in the settings of the channels.
pub fn test_channels(
    channels: &ChannelArgs,
    by: &str,
    filter: impl Fn(Channel) -> bool,
) -> anyhow::Result<Vec<ChannelTestResult>> {
    let policy = cli_retry_policy();
    let clock = SystemClock::shared();
    let notifiers = channels
        .resolve(&policy, &clock)
        .map_err(|errors| anyhow!(errors.join("\n")))?;
    let alert = Alert::test("this command", by, clock.wall_ms());
    block_on(async {
        let mut results = Vec::new();
        for notifier in notifiers
            .iter()
            .filter(|notifier| filter(notifier.channel()))
        {
            for destination in notifier.destinations() {
                let channel = notifier.channel();
                let to = destination.display_name();
                let notification = PendingNotification::new(1, destination, alert.clone());
                let request = SendRequest {
                    notification,
                    maybe_sent: false,
                };
                let error = send(request, "test", notifier, &policy, &clock).await?;
                results.push(ChannelTestResult { channel, to, error });
            }
        }
        Ok(results)
    })
}

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.context("cannot start the runtime")?.block_on(work)
}

/// Passes one notification to its delivery service and waits for the result. Returns the reason if the notification
/// could not be sent.
async fn send(
    request: SendRequest,
    consumer: &str,
    notifier: &Notifier,
    policy: &RetryPolicy,
    clock: &SharedClock,
) -> anyhow::Result<Option<String>> {
    let (requests, queue) = mpsc::channel(1);
    let (events_tx, mut events) = mpsc::channel(1);
    let sender = NotificationSender::new(
        consumer,
        notifier.clone(),
        policy.clone(),
        Arc::clone(clock),
    );
    requests
        .send(request)
        .await
        .context("the queue is closed")?;
    drop(requests);

    let task = tokio::spawn(sender.run(queue, events_tx));
    let mut error = None;
    while let Some(event) = events.recv().await {
        if let DeliveryEvent::Failed { reason, .. } = event {
            error = Some(reason);
        }
    }
    task.await.context("the sender ended unexpectedly")?;
    Ok(error)
}

/// Removes outdated alerts from the dead letters, and returns those that still contain an alert. An alert is outdated
/// if its state (firing or resolved) in the notification differs from its current state. The current state comes from
/// the state file of the consumer that created the notification. If there is no such file, the notification is returned
/// unchanged. A test notification has no state, and is never outdated.
fn remove_outdated(dead_letters: Vec<DeadLetter>, dir: &Path) -> Vec<DeadLetter> {
    let mut states: BTreeMap<String, Option<ConsumerState>> = BTreeMap::new();
    let mut remaining = Vec::new();
    for dead_letter in dead_letters {
        let load_state = || state_file::read_unlocked(dir, &dead_letter.consumer);
        let state = states
            .entry(dead_letter.consumer.clone())
            .or_insert_with(load_state);
        let is_current = |alert: &&Alert| {
            let Some(state) = state else { return true };
            let fires = state.alert_states.iter().any(|entry| {
                entry.rule == alert.rule && entry.topic == alert.topic && entry.state.is_firing()
            });
            alert.is_test() || fires != (alert.kind == ChangeKind::Resolved)
        };
        let alerts: Vec<_> = dead_letter
            .notification
            .alerts()
            .filter(is_current)
            .cloned()
            .collect();
        if alerts.len() == dead_letter.notification.alerts().count() {
            remaining.push(dead_letter);
            continue;
        }

        match dead_letter
            .notification
            .with_alerts(alerts, &dead_letter.consumer)
        {
            Some(notification) => remaining.push(DeadLetter {
                notification,
                ..dead_letter
            }),
            None => anstream::eprintln!(
                "not sent, out of date: {}",
                describe(&dead_letter.notification.alert)
            ),
        }
    }
    remaining
}

/// Returns the notifier for `destination`, and the recipient that gets it. If a webhook is no longer configured, the
/// first webhook gets its notifications, as in a running consumer.
fn route<'a>(
    notifiers: &'a [Notifier],
    destination: &Destination,
) -> Option<(&'a Notifier, Destination)> {
    let exact = notifiers
        .iter()
        .find(|notifier| notifier.destinations().contains(destination));
    let notifier = exact.or_else(|| {
        notifiers
            .iter()
            .find(|notifier| notifier.channel() == destination.channel())
    })?;
    match notifier {
        Notifier::Webhook(_) => Some((notifier, notifier.destinations().pop()?)),
        Notifier::Twilio(_) | Notifier::Email(_) => Some((notifier, destination.clone())),
    }
}

/// Resends dead letters. Those that fail again are appended to the dead letter file. Returns their number.
///
/// # Errors
/// When a notification that failed cannot be stored. All notifications are then kept for the next attempt.
#[boxed]
pub async fn resend(
    dead_letters: &[DeadLetter],
    notifiers: &[Notifier],
    policy: RetryPolicy,
    dead_letter_file: &DeadLetterFile,
    clock: SharedClock,
) -> anyhow::Result<usize> {
    let mut failed = 0;
    // A notification's id is unique only within one consumer. So each notification is sent separately, under the name
    // of the consumer that created it.
    for dead_letter in dead_letters {
        let to = dead_letter.notification.destination.display_name();
        let description = describe(&dead_letter.notification.alert);
        let channel = dead_letter.notification.destination.channel();
        let Some((notifier, destination)) = route(notifiers, &dead_letter.notification.destination)
        else {
            failed += 1;
            anstream::println!(
                "kept, {to}: {description}: {} is not set up",
                channel.as_str()
            );
            dead_letter_file.append(dead_letter)?;
            continue;
        };

        let to = destination.display_name();
        let notification = PendingNotification {
            sid: None,
            destination,
            ..dead_letter.notification.clone()
        };
        let request = SendRequest {
            notification,
            maybe_sent: true,
        };
        let reason = send(request, &dead_letter.consumer, notifier, &policy, &clock).await?;
        match reason {
            None => anstream::println!("sent to {to}: {description}"),
            Some(reason) => {
                failed += 1;
                anstream::println!("kept, {to}: {description}: {reason}");
                let at = format_time(clock.wall_ms());
                dead_letter_file.append(&DeadLetter {
                    at,
                    reason,
                    ..dead_letter.clone()
                })?;
            }
        }
    }
    Ok(failed)
}

#[cfg(test)]
mod tests {
    use aklight_rules::state_machine::{AlertInstanceState, AlertPhase};

    use super::*;
    use crate::alerts::state::AlertState;

    #[test]
    fn an_outdated_dead_letter_is_not_sent() {
        let dir = tempfile::tempdir().expect("a directory");
        let dead_letter = |rule: &str, kind: ChangeKind| {
            let alert = Alert {
                rule: rule.to_owned(),
                kind,
                ..Alert::example()
            };
            DeadLetter {
                at: "2026-11-21T02:52:07Z".to_owned(),
                consumer: "c".to_owned(),
                reason: "refused".to_owned(),
                notification: PendingNotification::new(1, Destination::Console, alert),
            }
        };
        let mut test = dead_letter("test", ChangeKind::Fired);
        test.notification.alert = Alert::test("c", "anna", 1);

        let dead_letters = vec![
            test,
            dead_letter("firing", ChangeKind::Fired),
            dead_letter("resolved", ChangeKind::Fired),
            dead_letter("firing", ChangeKind::Resolved),
            dead_letter("resolved", ChangeKind::Resolved),
        ];
        let remaining = remove_outdated(dead_letters.clone(), dir.path());
        assert_eq!(remaining, dead_letters, "all, without a state file");

        let (store, mut state) = state_file::StateFile::open(dir.path(), "c", 1).expect("opened");
        state.alert_states.push(AlertState {
            rule: "firing".to_owned(),
            topic: Alert::example().topic,
            state: AlertInstanceState {
                phase: AlertPhase::Firing {
                    since_ms: 1,
                    notified_ms: 1,
                },
                ..AlertInstanceState::default()
            },
        });
        store.write(&state).expect("written");

        let remaining = remove_outdated(dead_letters, dir.path());
        let remaining: Vec<_> = remaining
            .iter()
            .map(|dead_letter| {
                (
                    dead_letter.notification.alert.rule.as_str(),
                    dead_letter.notification.alert.kind,
                )
            })
            .collect();
        assert_eq!(
            remaining,
            [
                ("test", ChangeKind::Fired),
                ("firing", ChangeKind::Fired),
                ("resolved", ChangeKind::Resolved)
            ]
        );
    }
}
