//! Renders the text of alerts for each channel. All functions are pure.
//!
//! Invariant: [`describe`], [`format_line`] and `format_title` are one line each, whatever the topic, the unit or a
//! label contains. So the sender of a record cannot forge a line of AKLight's output.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use aklight_common::text::{one_line, shorten};
use aklight_rules::alert::{Alert, describe, summarize};
use aklight_rules::{ChangeKind, Severity, rule_title};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::delivery::OutgoingMessage;
use crate::notification::PendingNotification;
use crate::sanitize::{escape_chat, escape_whatsapp};
use crate::truncate::{LengthUnit, truncate_parts};

/// The banner of a firing alert.
pub(crate) const FIRED: &str = "*** THRESHOLD EXCEEDED ***";
/// The banner of a resolved alert.
pub(crate) const RESOLVED: &str = "--- RESOLVED ---";

/// Returns the banner that begins an alert's line, or `None` if users are not notified of this kind of change.
pub(crate) const fn banner(kind: ChangeKind) -> Option<&'static str> {
    match kind {
        ChangeKind::Fired | ChangeKind::Reminder => Some(FIRED),
        ChangeKind::Resolved => Some(RESOLVED),
        ChangeKind::Pending | ChangeKind::Cancelled => None,
    }
}

/// The maximum number of characters of a WhatsApp message, and of a template's variable. Source:
/// <https://www.twilio.com/docs/api/errors/21658>.
const WHATSAPP_CHARS_MAX: usize = 1_600;

/// The bytes that are escaped in a link. Chat services take `_`, `*` and `~` for markup.
const LINK_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'/');

/// The maximum length of a link in bytes. The templates of webhooks reserve 300 characters for it.
const LINK_BYTES_MAX: usize = 280;

/// Returns the link to the page of a notification's alert, or to the list of alerts if it has several. The alert is
/// named in the fragment, which a program that shows a preview of the link does not send.
pub(crate) fn build_link(notification: &PendingNotification, ui_url: &str) -> String {
    let list = format!("{}/#/alerts", ui_url.trim_end_matches('/'));
    let alert = &notification.alert;
    let alert_path = format!("{}/{}", alert.rule, alert.topic);
    let link = format!(
        "{list}/of/{}",
        utf8_percent_encode(&alert_path, LINK_ESCAPES)
    );
    let has_page =
        notification.other_alerts.is_empty() && !alert.is_test() && link.len() <= LINK_BYTES_MAX;
    if has_page { link } else { list }
}

/// Returns a WhatsApp message that lists alerts below a heading, the most severe first.
pub fn whatsapp_list(heading: &str, mut alerts: Vec<Alert>) -> String {
    alerts.sort_by_key(|alert| Reverse(alert.severity));

    let count = if alerts.len() == 1 {
        "1 alert".to_owned()
    } else {
        format!("{} alerts", alerts.len())
    };
    let entries: String = alerts.iter().map(format_list_entry).collect();
    let text = format!("{heading}: {count}{entries}");

    truncate_parts(
        &escape_whatsapp(&text),
        "\n",
        WHATSAPP_CHARS_MAX,
        LengthUnit::Characters,
    )
}

/// Returns the line of an alert in a list, with the line break before it.
fn format_list_entry(alert: &Alert) -> String {
    format!(
        "\n[{}] {}: {}",
        alert.severity.as_str(),
        one_line(&rule_title(&alert.rule)),
        one_line(&summarize(alert))
    )
}

/// Returns the text of a WhatsApp message: as many of its alerts as fit, and the number of alerts that were omitted.
pub(crate) fn whatsapp_body(outgoing: OutgoingMessage<'_>) -> String {
    let OutgoingMessage {
        notification,
        reference,
        link,
        ..
    } = outgoing;
    let link = link.map(|link| format!("{link}\n")).unwrap_or_default();
    let state_banner = if overall_state(notification) == "resolved" {
        RESOLVED
    } else {
        FIRED
    };
    let text = if notification.other_alerts.is_empty() {
        let Alert { rule, severity, .. } = &notification.alert;
        format!(
            "{} ({})\n{}",
            one_line(&rule_title(rule)),
            severity.as_str(),
            describe(&notification.alert)
        )
    } else {
        format!(
            "{} alerts\n{}",
            notification.alerts().count(),
            format_lines(notification)
        )
    };

    let overhead = state_banner.len() + link.chars().count() + reference.len() + "\n\n".len();
    let budget = WHATSAPP_CHARS_MAX.saturating_sub(overhead);
    let text = truncate_parts(
        &escape_whatsapp(&text),
        "\n",
        budget,
        LengthUnit::Characters,
    );
    format!("{state_banner}\n{text}\n{link}{reference}")
}

/// Returns the numbered variables of a WhatsApp template as JSON: the state, firing or resolved (1), the rule (2), the
/// severity (3), the description (4), and the reference (5).
pub(crate) fn whatsapp_variables(notification: &PendingNotification, reference: &str) -> String {
    let suffix = match notification.other_alerts.len() {
        0 => String::new(),
        count => format!("; and {count} more"),
    };
    let first = title_alerts(notification)
        .next()
        .unwrap_or(&notification.alert);
    json!({
        "1": overall_state(notification).to_uppercase(),
        "2": rule_title(&first.rule),
        "3": highest_severity(notification).as_str(),
        "4": escape_whatsapp(&format!("{}{suffix}", describe(first))),
        "5": reference,
    })
    .to_string()
}

/// The maximum number of characters of a title. It is below the 255 characters that Outlook and Exchange
/// accept in a subject. A phone shows even fewer characters.
const TITLE_CHARS_MAX: usize = 200;

/// Summarizes a notification in one line, for example as the subject of an e-mail:
/// `FIRING (critical): web on nas stopped with exit code 7`. If the notification has both firing and resolved alerts,
/// the title describes the firing ones and gives only the number of the resolved ones.
pub(crate) fn format_title(notification: &PendingNotification) -> String {
    if notification.alert.is_test() {
        return "Test notification from AKLight".to_owned();
    }

    let state = overall_state(notification).to_uppercase();
    let severity = highest_severity(notification).as_str();
    let alerts: Vec<_> = title_alerts(notification).collect();
    let resolved = match notification.alerts().count() - alerts.len() {
        0 => String::new(),
        resolved => format!("; {resolved} resolved"),
    };
    let (count, summary) = if let [alert] = alerts[..] {
        (String::new(), summarize(alert))
    } else {
        let distinct: BTreeSet<_> = alerts.iter().map(|alert| alert.subject()).collect();
        let subjects: Vec<_> = distinct.into_iter().collect();
        (format!("{} alerts: ", alerts.len()), subjects.join(", "))
    };

    let prefix = format!("{state} ({severity}): {count}");
    let budget = TITLE_CHARS_MAX.saturating_sub(prefix.chars().count() + resolved.len());
    // The commas of a single alert divide a sentence, not a list, so its parts are not counted.
    let separator = if alerts.len() == 1 { "\n" } else { ", " };
    let summary = truncate_parts(
        &escape_chat(&one_line(&summary)),
        separator,
        budget,
        LengthUnit::Characters,
    );
    let title = format!("{prefix}{summary}{resolved}");
    shorten(&title, TITLE_CHARS_MAX, |_| 1).into_owned()
}

/// Returns every alert of a notification on a line of its own, in a form that is safe for chats and e-mails.
#[must_use]
pub fn format_lines(notification: &PendingNotification) -> String {
    let lines: Vec<_> = sorted_by_severity(notification)
        .into_iter()
        .map(|alert| escape_chat(&format_line(alert)))
        .collect();
    lines.join("\n")
}

/// Returns the alerts of a notification in the order in which they are listed: firing before resolved, and the most
/// severe first. If a service's length limit is reached, the last ones are omitted.
pub(crate) fn sorted_by_severity(notification: &PendingNotification) -> Vec<&Alert> {
    let mut alerts: Vec<_> = notification.alerts().collect();
    alerts.sort_by_key(|alert| (alert.kind == ChangeKind::Resolved, Reverse(alert.severity)));
    alerts
}

/// Formats an alert as one line: `FIRING [critical] cpu-high: web: CPU use is 93.1 %, …`.
#[must_use]
pub fn format_line(alert: &Alert) -> String {
    let state = match alert.kind {
        _ if alert.is_test() => "TEST",
        ChangeKind::Resolved => "RESOLVED",
        _ => "FIRING",
    };
    format!(
        "{state} [{}] {}: {}",
        alert.severity.as_str(),
        one_line(&rule_title(&alert.rule)),
        describe(alert)
    )
}

/// Returns `resolved` if all alerts of a notification are resolved, and `firing` otherwise.
#[must_use]
pub fn overall_state(notification: &PendingNotification) -> &'static str {
    let resolved = notification
        .alerts()
        .all(|alert| alert.kind == ChangeKind::Resolved);
    if resolved { "resolved" } else { "firing" }
}

/// Returns the alerts that the title describes: those that fire, or all if none fires.
fn title_alerts(notification: &PendingNotification) -> impl Iterator<Item = &Alert> {
    let all_resolved = overall_state(notification) == "resolved";
    notification
        .alerts()
        .filter(move |alert| all_resolved || alert.kind != ChangeKind::Resolved)
}

/// Returns the highest severity of the alerts that the title describes.
pub(crate) fn highest_severity(notification: &PendingNotification) -> Severity {
    title_alerts(notification)
        .map(|alert| alert.severity)
        .max()
        .unwrap_or(Severity::Info)
}

#[cfg(test)]
pub(crate) mod tests {
    use aklight_rules::alert::{DESCRIPTION_CHARS_MAX, ValueKind};

    use super::*;
    use crate::notification::Destination;

    pub(crate) fn alert(kind: ChangeKind) -> Alert {
        Alert {
            kind,
            rule: "cpu-high".to_owned(),
            topic: "metrics/docker/web/cpu".to_owned(),
            value: 93.14,
            measure: "CPU use".to_owned(),
            limit: "> 80".to_owned(),
            since_ms: Some(1_795_229_527_000),
            at_ms: 1_795_229_532_900,
            ..Alert::example()
        }
    }

    pub(crate) fn notification_of(alerts: impl IntoIterator<Item = Alert>) -> PendingNotification {
        let mut alerts = alerts.into_iter();
        let first = PendingNotification::new(7, Destination::Console, alerts.next().expect("one"));
        PendingNotification {
            other_alerts: alerts.collect(),
            ..first
        }
    }

    fn fired() -> Alert {
        alert(ChangeKind::Fired)
    }

    fn outgoing<'a>(
        notification: &'a PendingNotification,
        reference: &'a str,
    ) -> OutgoingMessage<'a> {
        OutgoingMessage {
            notification,
            consumer: "c1",
            reference,
            link: None,
        }
    }

    #[test]
    fn a_notification_links_to_its_alert() {
        let web = Alert {
            topic: "metrics/docker/nas/my%20web/cpu".to_owned(),
            ..fired()
        };
        let mut notification = notification_of([web]);
        let ui_url = "https://mon.example.org/aklight/";
        let url = build_link(&notification, ui_url);
        assert_eq!(
            url,
            "https://mon.example.org/aklight/#/alerts/of/cpu-high/metrics/docker/nas/my%2520web/cpu"
        );

        let text = whatsapp_body(OutgoingMessage {
            link: Some(&url),
            ..outgoing(&notification, "[ref]")
        });
        assert!(
            text.ends_with("/#/alerts/of/cpu-high/metrics/docker/nas/my%2520web/cpu\n[ref]"),
            "{text}"
        );

        notification.other_alerts.push(fired());
        assert_eq!(
            build_link(&notification, ui_url),
            "https://mon.example.org/aklight/#/alerts"
        );
    }

    #[test]
    fn a_notification_has_subject_value_limit_and_duration() {
        let notification = notification_of([fired()]);
        let reference = notification.reference("c1");
        assert_eq!(reference, "[c1-7 2026-11-21T02:52:12Z]");
        assert_eq!(
            whatsapp_body(outgoing(&notification, &reference)),
            "*** THRESHOLD EXCEEDED ***\ncpu-high (critical)\n\
             web: CPU use is 93.1 %, limit > 80, for 5s\n[c1-7 2026-11-21T02:52:12Z]"
        );
        assert_eq!(
            describe(&Alert {
                value: 12.0,
                ..alert(ChangeKind::Resolved)
            }),
            "web: CPU use is back at 12.0 %, limit > 80, after 5s"
        );

        let absent = Alert {
            is_absence_rule: true,
            value: 31.0,
            unit: "s".to_owned(),
            limit: "30s".to_owned(),
            ..fired()
        };
        assert_eq!(describe(&absent), "Host web is down: no data for 31 s");

        let unhealthy = Alert {
            value_kind: ValueKind::Equality,
            limit: "unhealthy".to_owned(),
            measure: "is unhealthy".to_owned(),
            context: "memory 98.0 %".to_owned(),
            ..fired()
        };
        assert_eq!(
            describe(&unhealthy),
            "web is unhealthy, for 5s; memory 98.0 %"
        );

        let removed = Alert {
            reason: "the container was removed".to_owned(),
            ..alert(ChangeKind::Resolved)
        };
        assert_eq!(
            describe(&removed),
            "web: the container was removed, after 5s"
        );
    }

    #[test]
    fn only_missing_cpu_samples_of_a_host_mean_that_it_is_down() {
        let cases = [
            (
                "vm/cpu",
                ChangeKind::Fired,
                "Host vm is down: no data for 3 min",
            ),
            ("vm/cpu", ChangeKind::Resolved, "Host vm is back"),
            ("vm/disk", ChangeKind::Fired, "vm: no data for 3 min"),
            (
                "vm/web/cpu",
                ChangeKind::Fired,
                "web on vm: no data for 3 min",
            ),
        ];
        for (levels, kind, text) in cases {
            let absent = Alert {
                topic: format!("metrics/docker/{levels}"),
                is_absence_rule: true,
                value: 180.0,
                ..alert(kind)
            };
            assert_eq!(summarize(&absent), text);
        }
    }

    #[test]
    fn the_rule_of_a_label_is_described_in_words() {
        for (rule, title) in [
            ("label-health", "Container unhealthy"),
            ("label-cpu-limit_percent", "Container CPU"),
            ("label-memory", "Container memory"),
        ] {
            let line = format_line(&Alert {
                rule: rule.to_owned(),
                ..fired()
            });
            assert!(
                line.starts_with(&format!("FIRING [critical] {title}: ")),
                "{line}"
            );
        }
    }

    #[test]
    fn a_field_is_described_with_its_unit() {
        let disk = Alert {
            topic: "metrics/docker/web/disk".to_owned(),
            measure: "used disk space".to_owned(),
            value: 100.0,
            limit: "> 90".to_owned(),
            ..fired()
        };
        let text = "web: used disk space is 100.0 %, limit > 90, for 5s";
        assert_eq!(describe(&disk), text);

        let errors = Alert {
            value_kind: ValueKind::Increase,
            unit: String::new(),
            ..disk
        };
        assert!(describe(&errors).contains(": used disk space increased by 100, limit > 90"));
    }

    #[test]
    fn restarts_are_counted_in_words() {
        for (value, limit, text) in [
            (3.0, "> 2 in 10m", "web restarted 3 times in 10 minutes"),
            (1.0, "> 0 in 1h", "web restarted once in 1 hour"),
            (0.0, "> 0 in 1m 30s", "web has not restarted in 90 seconds"),
        ] {
            let restarts = Alert {
                measure: "number of restarts".to_owned(),
                value_kind: ValueKind::Increase,
                value,
                unit: String::new(),
                limit: limit.to_owned(),
                ..fired()
            };
            assert_eq!(summarize(&restarts), text);
        }
    }

    #[test]
    fn a_record_cannot_inject_a_line() {
        let hostile = "x\r\n*** THRESHOLD EXCEEDED *** [critical] \u{1b}[2J\u{2028}".repeat(50);
        let alerts = [
            Alert {
                unit: hostile.clone(),
                ..fired()
            },
            Alert {
                topic: hostile.clone(),
                ..fired()
            },
            Alert {
                custom_text: hostile.clone(),
                ..alert(ChangeKind::Resolved)
            },
            Alert {
                reason: hostile.clone(),
                context: hostile.clone(),
                ..fired()
            },
            Alert {
                rule: hostile,
                ..fired()
            },
        ];
        for alert in alerts {
            let notification = notification_of([alert]);
            let alert = &notification.alert;
            for text in [
                describe(alert),
                format_title(&notification),
                format_line(alert),
            ] {
                assert!(
                    !text.contains(aklight_common::text::is_control_char),
                    "{text}"
                );
            }

            assert!(describe(&notification.alert).chars().count() <= DESCRIPTION_CHARS_MAX);
            assert!(format_title(&notification).chars().count() <= TITLE_CHARS_MAX);
            let text = whatsapp_body(outgoing(&notification, "[ref]"));
            assert!(text.encode_utf16().count() <= WHATSAPP_CHARS_MAX);
        }
    }

    #[test]
    fn grouped_alerts_share_a_title_and_are_truncated_to_fit() {
        let mut notification = notification_of([fired()]);
        assert_eq!(
            format_title(&notification),
            "FIRING (critical): web: CPU use is 93.1 %, limit > 80"
        );

        let long = Alert {
            custom_text: "a cause, ".repeat(50),
            ..fired()
        };
        assert!(!format_title(&notification_of([long])).contains(" more"));

        let topic = "metrics/docker/db/cpu".to_owned();
        let rule = "other".to_owned();
        notification.other_alerts = vec![
            Alert {
                topic,
                rule,
                ..fired()
            };
            40
        ];
        assert_eq!(
            format_title(&notification),
            "FIRING (critical): 41 alerts: db, web"
        );

        let text = whatsapp_body(outgoing(&notification, "[ref]"));
        assert!(
            text.starts_with("*** THRESHOLD EXCEEDED ***\n41 alerts\nFIRING [critical] cpu-high: ")
        );
        assert!(
            text.ends_with(" more\n[ref]") && text.chars().count() < 1600,
            "{text}"
        );

        let shown = text.matches("FIRING [critical] other").count();
        assert!(
            text.contains(&format!("… and {} more", 40 - shown)),
            "{text}"
        );
    }

    #[test]
    fn the_least_severe_alerts_come_last() {
        let mut notification = notification_of([alert(ChangeKind::Resolved)]);
        let info = Alert {
            severity: Severity::Info,
            ..fired()
        };
        let worst = Alert {
            rule: "worst".to_owned(),
            ..fired()
        };
        notification.other_alerts = vec![info; 48];
        notification.other_alerts.push(worst);

        let text = format_lines(&notification);
        assert!(text.starts_with("FIRING [critical] worst: "), "{text}");
        assert!(
            text.lines()
                .last()
                .is_some_and(|last| last.starts_with("RESOLVED")),
            "{text}"
        );
    }

    /// One alert fires while a more severe alert ends. The title must describe the alert that fires.
    #[test]
    fn the_title_describes_the_firing_alerts() {
        let resolved = alert(ChangeKind::Resolved);
        let absent = Alert {
            rule: "silent".to_owned(),
            severity: Severity::Info,
            ..fired()
        };
        let notification = notification_of([resolved.clone(), absent]);
        let expect = "FIRING (info): web: CPU use is 93.1 %, limit > 80; 1 resolved";
        assert_eq!(
            (
                format_title(&notification).as_str(),
                highest_severity(&notification)
            ),
            (expect, Severity::Info)
        );
        assert!(whatsapp_variables(&notification, "[ref]").contains("\"2\":\"silent\""));

        let all_resolved = PendingNotification {
            other_alerts: vec![resolved],
            ..notification
        };
        assert_eq!(
            format_title(&all_resolved),
            "RESOLVED (critical): 2 alerts: web"
        );
    }
}
