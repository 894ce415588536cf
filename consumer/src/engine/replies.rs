//! The commands that users send as replies on WhatsApp. They apply to the firing alerts that this channel reports.

use std::time::Duration;

use aklight_app::format::format_duration;
use aklight_notify::render::whatsapp_list;
use aklight_protocol::monitoring::SilenceStatus;
use aklight_rules::alert::Alert;
use aklight_rules::routing::select_channels;
use aklight_rules::silence::Silence;
use aklight_rules::{ChangeKind, Channel};

use super::Engine;
use crate::alerts::notification_log::AlertKey;

const USAGE: &str = "Reply with: ack, silence 2h (at most 30d), or status.";

/// How long `silence` lasts without a duration.
const SILENCE_DEFAULT: Duration = Duration::from_hours(1);

/// The longest silence. A longer one is more likely a typing error: `2M` is two months.
const SILENCE_MAX: Duration = Duration::from_hours(30 * 24);

/// The shortest silence. A shorter one would end before its confirmation arrives.
const SILENCE_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyCommand {
    Acknowledge,
    Silence(Duration),
    Status,
}

impl ReplyCommand {
    /// Parses a reply, whatever its case. Returns `None` if it is not meant as a command, and the usage if it is a
    /// wrong one. Other texts get no response, because an automatic reply could otherwise start a loop.
    pub(crate) fn parse(text: &str) -> Option<Result<Self, &'static str>> {
        let text = text.trim().trim_end_matches(['.', '!']).to_lowercase();
        let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((&text, ""));
        let duration = humantime::parse_duration(rest.trim()).ok();
        Some(match (word, rest, duration) {
            ("ack", "", _) => Ok(Self::Acknowledge),
            ("status", "", _) => Ok(Self::Status),
            ("silence", "", _) => Ok(Self::Silence(SILENCE_DEFAULT)),
            ("silence", _, Some(time)) if (SILENCE_MIN..=SILENCE_MAX).contains(&time) => {
                Ok(Self::Silence(time))
            }
            ("ack" | "status" | "silence" | "help", ..) => Err(USAGE),
            _ => return None,
        })
    }
}

impl Engine {
    /// Executes a reply of the user `by`, and returns the text that confirms it.
    pub(crate) fn on_reply(&mut self, command: ReplyCommand, by: &str, now_ms: u64) -> String {
        let firing = self
            .dispatcher
            .firing()
            .filter(|alert| self.is_sent_by_whatsapp(alert));
        let mut alerts: Vec<_> = firing
            .map(|alert| Alert {
                kind: ChangeKind::Reminder,
                ..self.evaluator.describe_now(alert, now_ms)
            })
            .collect();
        if alerts.is_empty() {
            return "No alert is firing.".to_owned();
        }

        let heading = match command {
            ReplyCommand::Status => "Firing".to_owned(),
            ReplyCommand::Acknowledge => {
                for alert in &alerts {
                    self.dispatcher
                        .acknowledge(&self.evaluator, &AlertKey::of(alert), by, now_ms);
                }
                "Acknowledged".to_owned()
            }
            ReplyCommand::Silence(duration) => {
                let ms = u64::try_from(duration.as_millis()).unwrap_or_default();
                alerts.retain(|alert| {
                    let silence = Silence::try_from(SilenceStatus {
                        rule: alert.rule.clone(),
                        r#match: alert.topic.clone(),
                        by: by.to_owned(),
                        until: Some(now_ms + ms),
                        reason: "reply on WhatsApp".to_owned(),
                        ..SilenceStatus::default()
                    });
                    silence.is_ok_and(|silence| self.dispatcher.silences.add(silence, now_ms))
                });
                self.dispatcher.mark_urgent();
                format!("Silenced for {}", format_duration(ms))
            }
        };

        whatsapp_list(&heading, alerts)
    }

    fn is_sent_by_whatsapp(&self, alert: &Alert) -> bool {
        let routes = self.dispatcher.routes();
        let rule = self.evaluator.rule_of(alert);
        let selected =
            select_channels(&routes, rule.and_then(|rule| rule.notify.as_deref()), alert);
        let mut channels = routes.iter().zip(selected);
        channels.any(|(route, is_selected)| is_selected && route.channel == Channel::WhatsApp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_commands_are_executed() {
        let silence = |hours| Some(Ok(ReplyCommand::Silence(Duration::from_hours(hours))));
        for (text, command) in [
            (" Ack. ", Some(Ok(ReplyCommand::Acknowledge))),
            ("STATUS", Some(Ok(ReplyCommand::Status))),
            ("Silence 2H", silence(2)),
            ("silence", silence(1)),
            ("silence 2", Some(Err(USAGE))),
            ("silence 31d", Some(Err(USAGE))),
            ("ack the disk one", Some(Err(USAGE))),
            ("join blue-whale", None),
            ("", None),
        ] {
            assert_eq!(ReplyCommand::parse(text), command, "{text}");
        }
    }
}
