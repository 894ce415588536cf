//! Sends messages from the command line: `aklight alerts retry` sends dead letters (messages that could not be
//! delivered) again, `aklight alerts test` sends a test message through the channels.
//!
//! A delivery service may have accepted a message although the request timed out. So if the service supports look-ups,
//! the command checks whether the service already has a message before sending it again. Messages that are out of date
//! are not sent. Otherwise people could be told that an alert fires although it ended long ago, and no message about
//! its end would follow.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::{SharedClock, SystemClock};
use aklight_common::private;
use anyhow::{Context as _, anyhow, bail};
use tokio::sync::mpsc;

use crate::RetryArgs;
use crate::alerts::dead::{DeadLetter, DeadLetters};
use crate::alerts::what;
use crate::alerts::{Alert, Destination, Memory, Notice, store};
use crate::notify::ChannelArgs;
use crate::notify::carrier::Carrier;
use crate::notify::figures::moment;
use crate::notify::sender::{Event, Order, Patience, Sender};
use crate::rules::{Channel, Kind};

/// Returns the timeouts and limits for messages that are sent from the command line. They allow only a few attempts and
/// one check of the delivery status, because a user waits at the terminal.
fn patience() -> Patience {
    Patience {
        age_max: Duration::from_secs(10),
        backoff_max: Duration::from_secs(5),
        follow_up: vec![Duration::from_secs(3)],
        ..Patience::default()
    }
}

/// Resends all undelivered messages (dead letters) in a consumer's folder. Messages that fail again are kept, and
/// the exit code is then 1.
///
/// # Errors
/// When the messages cannot be read, or no channel is set up.
pub fn alerts_retry(args: &RetryArgs) -> anyhow::Result<ExitCode> {
    let (patience, clock) = (patience(), SystemClock::shared());
    let carriers =
        args.channels.resolve(&patience, &clock).map_err(|wrong| anyhow!(wrong.join("\n")))?;
    if carriers.is_empty() {
        bail!(
            "no channel is set up: set the variables that the consumer has (TWILIO_…, AKLIGHT_WEBHOOK_URL, AKLIGHT_SMTP_…)"
        );
    }
    private::keep();
    let dead = DeadLetters::of(&args.offsets_dir);
    let mails = carriers.iter().find(|carrier| carrier.channel() == Channel::Email);
    let recipients = mails.map(Carrier::destinations).unwrap_or_default();
    let letters: Vec<_> =
        dead.take()?.into_iter().flat_map(|letter| letter.spread(&recipients)).collect();
    if letters.is_empty() {
        anstream::println!("no dead letters in {}", dead.path().display());
        return Ok(ExitCode::SUCCESS);
    }
    let letters = still_so(letters, &args.offsets_dir);
    let failed = in_runtime(send_again(&letters, &carriers, patience, &dead, clock))?;
    dead.forget_taken()?;
    anstream::println!("{} sent, {failed} kept", letters.len() - failed);
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The result of a test message.
#[derive(Debug)]
pub struct TestResult {
    /// The notification channel that was tested, such as e-mail.
    pub channel: Channel,
    /// The recipient.
    pub to: String,
    /// Why the message could not be sent, or `None` if it was sent.
    pub trouble: Option<String>,
}

/// Sends a test message through each configured channel that `wanted` selects. This process sends the
/// messages itself.
///
/// # Errors
/// All mistakes in the settings of the channels.
pub fn try_channels(
    channels: &ChannelArgs,
    by: &str,
    wanted: impl Fn(Channel) -> bool,
) -> anyhow::Result<Vec<TestResult>> {
    let (patience, clock) = (patience(), SystemClock::shared());
    let carriers =
        channels.resolve(&patience, &clock).map_err(|wrong| anyhow!(wrong.join("\n")))?;
    let alert = Alert::test("this command", by, clock.wall_ms());
    in_runtime(async {
        let mut answers = Vec::new();
        for carrier in carriers.iter().filter(|carrier| wanted(carrier.channel())) {
            for destination in carrier.destinations() {
                let (channel, to) = (carrier.channel(), destination.shown());
                let order =
                    Order { notice: Notice::new(1, destination, alert.clone()), maybe_sent: false };
                let trouble = send(order, "test", carrier, &patience, &clock).await?;
                answers.push(TestResult { channel, to, trouble });
            }
        }
        Ok(answers)
    })
}

fn in_runtime<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start the runtime")?.block_on(work)
}

/// Hands one message to the service that delivers it and waits for the result. Returns the reason if the message could
/// not be sent.
async fn send(
    order: Order,
    consumer: &str,
    carrier: &Carrier,
    patience: &Patience,
    clock: &SharedClock,
) -> anyhow::Result<Option<String>> {
    let (orders, queue) = mpsc::channel(1);
    let (events_in, mut events) = mpsc::channel(1);
    let sender = Sender::new(consumer, carrier.clone(), patience.clone(), Arc::clone(clock));
    orders.send(order).await.context("the queue is closed")?;
    drop(orders);
    let working = tokio::spawn(sender.run(queue, events_in));
    let mut trouble = None;
    while let Some(event) = events.recv().await {
        if let Event::Dead { reason, .. } = event {
            trouble = Some(reason);
        }
    }
    working.await.context("the sender ended unexpectedly")?;
    Ok(trouble)
}

/// Removes outdated alerts from the undelivered messages `letters`, and returns the messages that still contain an
/// alert. An alert is outdated if its state (firing or resolved) in the message differs from its current state. The
/// current state comes from the state file of the consumer that created the message. If there is no such file, the
/// message is returned unchanged.
fn still_so(letters: Vec<DeadLetter>, folder: &Path) -> Vec<DeadLetter> {
    let mut memories: BTreeMap<String, Option<Memory>> = BTreeMap::new();
    let mut left = Vec::new();
    for letter in letters {
        let look = || store::look(folder, &letter.consumer);
        let memory = memories.entry(letter.consumer.clone()).or_insert_with(look);
        let is_so = |alert: &&Alert| {
            let Some(memory) = memory else { return true };
            let mut standings = memory.standings.iter();
            let fires = standings.any(|it| {
                (&it.rule, &it.topic) == (&alert.rule, &alert.topic) && it.state.is_firing()
            });
            fires != (alert.kind == Kind::Resolved)
        };
        let alerts: Vec<_> = letter.notice.alerts().filter(is_so).cloned().collect();
        if alerts.len() == letter.notice.alerts().count() {
            left.push(letter);
            continue;
        }
        match letter.notice.telling(alerts, &letter.consumer) {
            Some(notice) => left.push(DeadLetter { notice, ..letter }),
            None => anstream::println!("not sent, out of date: {}", what(&letter.notice.alert)),
        }
    }
    left
}

/// Returns the service that delivers a message for `wanted`, and the recipient that gets it. If a webhook is no longer
/// set up, the first webhook gets its messages, as in a running consumer.
fn route<'a>(carriers: &'a [Carrier], wanted: &Destination) -> Option<(&'a Carrier, Destination)> {
    let own = carriers.iter().find(|carrier| carrier.destinations().contains(wanted));
    let carrier = own.or_else(|| carriers.iter().find(|it| it.channel() == wanted.channel()))?;
    match carrier {
        Carrier::Webhook(_) => Some((carrier, carrier.destinations().pop()?)),
        Carrier::Twilio(_) | Carrier::Email(_) => Some((carrier, wanted.clone())),
    }
}

/// Sends the undelivered messages `letters` again. Messages that fail again are appended to `dead`.
/// Returns the number of messages that failed.
///
/// # Errors
/// When a message that failed cannot be stored. All messages are then kept for the next attempt.
pub async fn send_again(
    letters: &[DeadLetter],
    carriers: &[Carrier],
    patience: Patience,
    dead: &DeadLetters,
    clock: SharedClock,
) -> anyhow::Result<usize> {
    let mut failed = 0;
    // A message's id is unique only within one consumer. So each message is sent separately, under the name of the
    // consumer that created it.
    for letter in letters {
        let to = letter.notice.destination.shown();
        let shown = what(&letter.notice.alert);
        let channel = letter.notice.destination.channel();
        let Some((carrier, destination)) = route(carriers, &letter.notice.destination) else {
            failed += 1;
            anstream::println!("kept, {to}: {shown}: {} is not set up", channel.as_str());
            dead.append(letter)?;
            continue;
        };
        let to = destination.shown();
        let notice = Notice { sid: None, destination, ..letter.notice.clone() };
        let order = Order { notice, maybe_sent: true };
        let reason = send(order, &letter.consumer, carrier, &patience, &clock).await?;
        match reason {
            None => anstream::println!("sent to {to}: {shown}"),
            Some(reason) => {
                failed += 1;
                anstream::println!("kept, {to}: {shown}: {reason}");
                dead.append(&DeadLetter { at: moment(clock.wall_ms()), reason, ..letter.clone() })?;
            }
        }
    }
    Ok(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::memory::Standing;
    use crate::rules::machine::{Phase, TopicState};

    #[test]
    fn a_letter_about_what_is_no_longer_so_is_not_sent() {
        let folder = tempfile::tempdir().expect("a folder");
        let letter = |rule: &str, kind: Kind| {
            let alert = Alert { rule: rule.to_owned(), kind, ..Alert::example() };
            DeadLetter {
                at: "2026-11-21T02:52:07Z".to_owned(),
                consumer: "c".to_owned(),
                reason: "refused".to_owned(),
                notice: Notice::new(1, Destination::Console, alert),
            }
        };
        let letters = vec![
            letter("lasts", Kind::Fired),
            letter("over", Kind::Fired),
            letter("lasts", Kind::Resolved),
            letter("over", Kind::Resolved),
        ];
        assert_eq!(still_so(letters.clone(), folder.path()), letters, "all, without a state file");
        let (store, mut memory) = store::Store::open(folder.path(), "c", 1).expect("opened");
        memory.standings.push(Standing {
            rule: "lasts".to_owned(),
            topic: Alert::example().topic,
            state: TopicState {
                phase: Phase::Firing { since_ms: 1, said_ms: 1 },
                ..TopicState::default()
            },
        });
        store.write(&memory).expect("written");
        let left = still_so(letters, folder.path());
        let left: Vec<_> =
            left.iter().map(|it| (it.notice.alert.rule.as_str(), it.notice.alert.kind)).collect();
        assert_eq!(left, [("lasts", Kind::Fired), ("over", Kind::Resolved)]);
    }
}
