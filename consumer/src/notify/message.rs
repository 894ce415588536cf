//! Writes the text of alerts for each channel. All functions are pure.
//!
//! Invariant: [`what`], [`line()`] and [`title`] are one line each, whatever the topic, the unit or a
//! label contains. So the sender of a record cannot forge a line of AKLight's output.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use aklight_common::Topic;
use aklight_common::text::{one_line, shorten};
use serde_json::json;

use super::about::subject;
use super::fit::{Count, fit};
use super::harmless::{chat, whatsapp};
use super::letter::Letter;
use crate::alerts::{Alert, Notice, happened, what};
use crate::rules::{About, Kind, Severity};

/// The words that begin the line of a firing alert.
pub const FIRED: &str = "*** THRESHOLD EXCEEDED ***";
/// The words that begin the line of an alert that is over.
pub const RESOLVED: &str = "--- RESOLVED ---";

/// Returns the words that begin an alert's line in a message, or `None` if people are not notified of this kind of
/// change.
#[must_use]
pub const fn mark(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::Fired | Kind::Reminder => Some(FIRED),
        Kind::Resolved => Some(RESOLVED),
        Kind::Pending | Kind::Lapsed => None,
    }
}

/// The maximum number of characters of a WhatsApp message, and of a template's variable. Source:
/// <https://www.twilio.com/docs/api/errors/21658>.
const WHATSAPP_CHARS_MAX: usize = 1_600;

/// Returns the link to the web page for a message. If the message has a single alert about a container, the link
/// leads to that container. Otherwise it leads to the list of all alerts.
#[must_use]
pub fn link(notice: &Notice, page: &str) -> String {
    let page = page.trim_end_matches('/');
    let topic = Topic::new(&notice.alert.topic).ok();
    match topic.as_ref().and_then(About::of) {
        Some(About::Sample(container, _)) if notice.more.is_empty() => {
            // A name may already contain percent escapes, such as `%2F`. The `%` is escaped again, so that decoding the
            // link gives the name unchanged.
            let encoded = |name: &str| name.replace('%', "%25");
            format!("{page}/#/c/{}/{}", encoded(&container.producer), encoded(&container.name))
        }
        _ => format!("{page}/#/alerts"),
    }
}

/// Returns the text of a WhatsApp message: as many of its alerts as fit, and the number of alerts that were left out.
#[must_use]
pub fn body(letter: Letter<'_>) -> String {
    let Letter { notice, reference, link, .. } = letter;
    let link = link.map(|link| format!("{link}\n")).unwrap_or_default();
    let state_mark = if state(notice) == "resolved" { RESOLVED } else { FIRED };
    let text = if notice.more.is_empty() {
        let Alert { rule, severity, .. } = &notice.alert;
        format!("{} ({})\n{}", one_line(rule), severity.as_str(), what(&notice.alert))
    } else {
        format!("{} alerts\n{}", notice.alerts().count(), lines(notice))
    };
    let taken = state_mark.len() + link.chars().count() + reference.len() + "\n\n".len();
    let room = WHATSAPP_CHARS_MAX.saturating_sub(taken);
    let text = fit(&whatsapp(&text), "\n", room, Count::Characters);
    format!("{state_mark}\n{text}\n{link}{reference}")
}

/// Returns the numbered variables of a WhatsApp template as JSON. They are the state, firing or resolved (1), the rule
/// (2), the severity (3), what happened (4), and `reference`, the unique name of the message (5).
#[must_use]
pub fn variables(notice: &Notice, reference: &str) -> String {
    let more = match notice.more.len() {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    let first = headline(notice).next().unwrap_or(&notice.alert);
    json!({
        "1": state(notice).to_uppercase(),
        "2": first.rule,
        "3": worst(notice).as_str(),
        "4": whatsapp(&format!("{}{more}", what(first))),
        "5": reference,
    })
    .to_string()
}

/// The maximum number of characters of a title. It is below the 255 characters that Outlook and Exchange
/// accept in a subject. A phone shows even fewer characters.
const TITLE_CHARS_MAX: usize = 200;

/// Summarizes a message in one line, for example as the subject of an e-mail: `FIRING (critical): web on
/// nas stopped with exit code 7`. If the message has both firing and resolved alerts, the title
/// describes the firing ones and gives only the number of the resolved ones.
#[must_use]
pub fn title(notice: &Notice) -> String {
    if notice.alert.is_test() {
        return "TEST of AKLight's alerts".to_owned();
    }
    let state = state(notice).to_uppercase();
    let severity = worst(notice).as_str();
    let alerts: Vec<_> = headline(notice).collect();
    let over = match notice.alerts().count() - alerts.len() {
        0 => String::new(),
        over => format!("; {over} resolved"),
    };
    let (count, about) = if let [alert] = alerts[..] {
        (String::new(), happened(alert))
    } else {
        let about: BTreeSet<_> = alerts.iter().map(|alert| subject(&alert.topic)).collect();
        let about: Vec<_> = about.into_iter().collect();
        (format!("{} alerts: ", alerts.len()), about.join(", "))
    };
    let begin = format!("{state} ({severity}): {count}");
    let room = TITLE_CHARS_MAX.saturating_sub(begin.chars().count() + over.len());
    // The commas of a single alert divide a sentence, not a list, so its parts are not counted.
    let separator = if alerts.len() == 1 { "\n" } else { ", " };
    let about = fit(&chat(&one_line(&about)), separator, room, Count::Characters);
    shorten(&format!("{begin}{about}{over}"), TITLE_CHARS_MAX, |_| 1).into_owned()
}

/// Returns every alert of a message on a line of its own, in a form that is safe for chats and mails.
#[must_use]
pub fn lines(notice: &Notice) -> String {
    let lines: Vec<_> = worst_first(notice).into_iter().map(|alert| chat(&line(alert))).collect();
    lines.join("\n")
}

/// Returns the alerts of a message in the order in which they are listed: firing alerts before those that are over, and
/// the most severe first. A service that has no room for all alerts leaves out the last ones.
#[must_use]
pub fn worst_first(notice: &Notice) -> Vec<&Alert> {
    let mut alerts: Vec<_> = notice.alerts().collect();
    alerts.sort_by_key(|alert| (alert.kind == Kind::Resolved, Reverse(alert.severity)));
    alerts
}

/// An alert in one line: `FIRING [critical] cpu-high: web: CPU use is 93.1 %, …`.
#[must_use]
pub fn line(alert: &Alert) -> String {
    let state = match alert.kind {
        _ if alert.is_test() => "TEST",
        Kind::Resolved => "RESOLVED",
        _ => "FIRING",
    };
    format!("{state} [{}] {}: {}", alert.severity.as_str(), one_line(&alert.rule), what(alert))
}

/// Returns `resolved` if all alerts of a message are over, and `firing` otherwise.
#[must_use]
pub fn state(notice: &Notice) -> &'static str {
    let over = notice.alerts().all(|alert| alert.kind == Kind::Resolved);
    if over { "resolved" } else { "firing" }
}

/// Returns the alerts that the title describes: those that fire, or all if none fires.
fn headline(notice: &Notice) -> impl Iterator<Item = &Alert> {
    let all_over = state(notice) == "resolved";
    notice.alerts().filter(move |alert| all_over || alert.kind != Kind::Resolved)
}

/// Returns the worst severity of the alerts that the title describes.
#[must_use]
pub fn worst(notice: &Notice) -> Severity {
    headline(notice).map(|alert| alert.severity).max().unwrap_or(Severity::Info)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::alerts::{Destination, Sense, WHAT_CHARS_MAX};

    pub(crate) fn alert(kind: Kind) -> Alert {
        Alert {
            kind,
            rule: "cpu-high".to_owned(),
            topic: "metrics/docker/web/cpu".to_owned(),
            severity: Severity::Critical,
            value: 93.14,
            unit: "percent".to_owned(),
            measure: "CPU use".to_owned(),
            limit: "> 80".to_owned(),
            absence: false,
            since_ms: Some(1_795_229_527_000),
            at_ms: 1_795_229_532_900,
            late: false,
            sense: Sense::Value,
            said: String::new(),
            reason: String::new(),
            context: String::new(),
        }
    }

    fn letter<'a>(notice: &'a Notice, reference: &'a str) -> Letter<'a> {
        Letter { notice, consumer: "c1", reference, link: None }
    }

    #[test]
    fn a_message_leads_to_the_page_of_its_container() {
        let web =
            Alert { topic: "metrics/docker/nas/my%20web/cpu".to_owned(), ..alert(Kind::Fired) };
        let mut notice = Notice::new(7, Destination::Console, web);
        let page = "https://mon.example.org/aklight/";
        let leads_to = link(&notice, page);
        assert_eq!(leads_to, "https://mon.example.org/aklight/#/c/nas/my%2520web");
        let text = body(Letter { link: Some(&leads_to), ..letter(&notice, "[ref]") });
        assert!(text.ends_with("/#/c/nas/my%2520web\n[ref]"), "{text}");
        notice.more.push(alert(Kind::Fired));
        assert_eq!(link(&notice, page), "https://mon.example.org/aklight/#/alerts");
    }

    #[test]
    fn a_message_says_what_where_how_much_and_for_how_long() {
        let notice = Notice::new(7, Destination::Console, alert(Kind::Fired));
        let reference = notice.reference("c1");
        assert_eq!(reference, "[c1-7 2026-11-21T02:52:12Z]");
        assert_eq!(
            body(letter(&notice, &reference)),
            "*** THRESHOLD EXCEEDED ***\ncpu-high (critical)\n\
             web: CPU use is 93.1 %, limit > 80, for 5s\n[c1-7 2026-11-21T02:52:12Z]"
        );
        assert_eq!(
            what(&Alert { value: 12.0, ..alert(Kind::Resolved) }),
            "web: CPU use is back at 12.0 %, limit > 80, after 5s"
        );
        let silent = Alert {
            absence: true,
            value: 31.0,
            unit: "s".to_owned(),
            limit: "30s".to_owned(),
            ..alert(Kind::Fired)
        };
        assert_eq!(what(&silent), "web has sent nothing for 31 s, limit 30s");
        let unhealthy = Alert {
            sense: Sense::Equality,
            limit: "unhealthy".to_owned(),
            measure: "is unhealthy".to_owned(),
            context: "memory ▁▇ 98.0 %".to_owned(),
            ..alert(Kind::Fired)
        };
        assert_eq!(what(&unhealthy), "web is unhealthy, for 5s; memory ▁▇ 98.0 %");
        let removed =
            Alert { reason: "the container was removed".to_owned(), ..alert(Kind::Resolved) };
        assert_eq!(what(&removed), "web: the container was removed, after 5s");
    }

    #[test]
    fn a_field_is_told_in_words_with_its_unit() {
        let disk = Alert {
            topic: "metrics/docker/web/disk".to_owned(),
            measure: "used disk space".to_owned(),
            value: 100.0,
            limit: "> 90".to_owned(),
            ..alert(Kind::Fired)
        };
        let said = "web: used disk space is 100.0 %, limit > 90, for 5s";
        assert_eq!(what(&disk), said);
        let errors = Alert { sense: Sense::Growth, unit: String::new(), ..disk };
        assert!(what(&errors).contains(": used disk space grew by 100, limit > 90"));
    }

    #[test]
    fn no_record_begins_a_line_of_its_own() {
        let hostile = "x\r\n*** THRESHOLD EXCEEDED *** [critical] \u{1b}[2J\u{2028}".repeat(50);
        let alerts = [
            Alert { unit: hostile.clone(), ..alert(Kind::Fired) },
            Alert { topic: hostile.clone(), ..alert(Kind::Fired) },
            Alert { said: hostile.clone(), ..alert(Kind::Resolved) },
            Alert { reason: hostile.clone(), context: hostile.clone(), ..alert(Kind::Fired) },
            Alert { rule: hostile, ..alert(Kind::Fired) },
        ];
        for alert in alerts {
            let notice = Notice::new(7, Destination::Console, alert);
            for text in [what(&notice.alert), title(&notice), line(&notice.alert)] {
                assert!(!text.contains(aklight_common::text::steers), "{text}");
            }
            assert!(what(&notice.alert).chars().count() <= WHAT_CHARS_MAX);
            assert!(title(&notice).chars().count() <= TITLE_CHARS_MAX);
            assert!(body(letter(&notice, "[ref]")).encode_utf16().count() <= WHATSAPP_CHARS_MAX);
        }
    }

    #[test]
    fn alerts_of_one_message_share_a_title_and_fit_into_it() {
        let mut notice = Notice::new(7, Destination::Console, alert(Kind::Fired));
        assert_eq!(title(&notice), "FIRING (critical): web: CPU use is 93.1 %, limit > 80");
        let long = Alert { said: "a cause, ".repeat(50), ..alert(Kind::Fired) };
        assert!(!title(&Notice::new(7, Destination::Console, long)).contains(" more"));
        notice.more = vec![
            Alert {
                topic: "metrics/docker/db/cpu".to_owned(),
                rule: "other".to_owned(),
                ..alert(Kind::Fired)
            };
            40
        ];
        assert_eq!(title(&notice), "FIRING (critical): 41 alerts: db, web");
        let text = body(letter(&notice, "[ref]"));
        assert!(
            text.starts_with("*** THRESHOLD EXCEEDED ***\n41 alerts\nFIRING [critical] cpu-high: ")
        );
        assert!(text.ends_with(" more\n[ref]") && text.chars().count() < 1600, "{text}");
        let shown = text.matches("FIRING [critical] other").count();
        assert!(text.contains(&format!("… and {} more", 40 - shown)), "{text}");
    }

    #[test]
    fn what_is_left_out_is_the_least() {
        let mut notice = Notice::new(7, Destination::Console, alert(Kind::Resolved));
        let info = Alert { severity: Severity::Info, ..alert(Kind::Fired) };
        let worst = Alert { rule: "worst".to_owned(), ..alert(Kind::Fired) };
        notice.more = vec![info; 48];
        notice.more.push(worst);
        let text = lines(&notice);
        assert!(text.starts_with("FIRING [critical] worst: "), "{text}");
        assert!(text.lines().last().is_some_and(|last| last.starts_with("RESOLVED")), "{text}");
    }

    /// One alert fires while a more severe alert ends. The title must describe the alert that fires.
    #[test]
    fn a_title_speaks_of_what_fires() {
        let over = alert(Kind::Resolved);
        let fired =
            Alert { rule: "silent".to_owned(), severity: Severity::Info, ..alert(Kind::Fired) };
        let notice =
            Notice { more: vec![fired], ..Notice::new(7, Destination::Console, over.clone()) };
        let expect = "FIRING (info): web: CPU use is 93.1 %, limit > 80; 1 resolved";
        assert_eq!((title(&notice).as_str(), worst(&notice)), (expect, Severity::Info));
        assert!(variables(&notice, "[ref]").contains("\"2\":\"silent\""));
        let all_over = Notice { more: vec![over], ..notice };
        assert_eq!(title(&all_over), "RESOLVED (critical): 2 alerts: web");
    }
}
