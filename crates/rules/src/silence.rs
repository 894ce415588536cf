//! Silences: times in which some alerts send no notification.
//!
//! An alert that still fires when its silence ends is sent then.

use aklight_checks::schedule::Schedule;
use aklight_common::Pattern;
use aklight_protocol::api::FieldError;
use aklight_protocol::monitoring::log::selects_alert;
use aklight_protocol::monitoring::{ALL_RULES, SilenceSchedule, SilenceScope, SilenceStatus};
use jiff::civil::Time;
use serde::{Deserialize, Serialize};

use crate::Severity;
use crate::alert::Alert;
use crate::selector::LabelSelector;
use crate::values::parse_duration_ms;

/// The maximum length of the texts of a schedule, in bytes. They are in a record that is written every 4 s.
const SCHEDULE_BYTES_MAX: usize = 200;

/// A valid silence.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "SilenceStatus", into = "SilenceStatus")]
pub struct Silence {
    definition: SilenceStatus,
    pattern: Pattern,
    selector: Option<LabelSelector>,
    window: Option<RecurringWindow>,
}

#[derive(Debug, Clone)]
struct RecurringWindow {
    schedule: Schedule,
    duration_ms: u64,
}

impl TryFrom<SilenceStatus> for Silence {
    type Error = FieldError;

    fn try_from(definition: SilenceStatus) -> Result<Self, FieldError> {
        let SilenceScope {
            selector,
            from,
            schedule,
        } = &definition.scope;
        let pattern = Pattern::new(&definition.r#match)
            .map_err(|error| FieldError::new("match", format!("it is not a pattern: {error}")))?;
        let selector = selector.as_deref().map(str::parse).transpose();
        let selector = selector.map_err(|error: String| FieldError::new("selector", error))?;
        if let (Some(from), Some(until)) = (from, definition.until)
            && *from >= until
        {
            return Err(FieldError::new("from", "the start must be before the end"));
        }

        Ok(Self {
            pattern,
            selector,
            window: schedule.as_ref().map(parse_window).transpose()?,
            definition,
        })
    }
}

fn parse_window(window: &SilenceSchedule) -> Result<RecurringWindow, FieldError> {
    if window.cron.len() + window.duration.len() > SCHEDULE_BYTES_MAX {
        return Err(FieldError::new("schedule", "it is too long"));
    }
    Ok(RecurringWindow {
        schedule: Schedule::parse(&window.cron, window.zone.as_deref())?,
        duration_ms: parse_duration_ms(&window.duration)
            .map_err(|error| FieldError::new("duration", error))?,
    })
}

impl From<Silence> for SilenceStatus {
    fn from(silence: Silence) -> Self {
        silence.definition
    }
}

impl PartialEq for Silence {
    fn eq(&self, other: &Self) -> bool {
        self.definition == other.definition
    }
}

impl Silence {
    /// Returns the silence for `[quiet]` of a rules file: each day from one time to another, for all severities but some.
    pub(crate) fn quiet_hours(
        from: Time,
        to: Time,
        zone: &str,
        except: &[Severity],
    ) -> Result<Self, FieldError> {
        const DAY_MINUTES: i64 = 24 * 60;

        let minutes = from.duration_until(to).as_mins().rem_euclid(DAY_MINUTES);
        if minutes == 0 {
            return Err(FieldError::new(
                "to",
                "the quiet hours must end at another time than they begin",
            ));
        }
        let except: Vec<_> = except.iter().map(|severity| severity.as_str()).collect();
        let scope = SilenceScope {
            selector: Some(format!("{{severity!~\"{}\"}}", except.join("|"))),
            from: None,
            schedule: Some(SilenceSchedule {
                cron: format!("{} {} * * *", from.minute(), from.hour()),
                duration: format!("{minutes}m"),
                zone: Some(zone.to_owned()),
            }),
        };
        Self::try_from(SilenceStatus {
            rule: ALL_RULES.to_owned(),
            r#match: "#".to_owned(),
            scope,
            ..SilenceStatus::default()
        })
    }

    /// Returns the silence as users have defined it.
    #[must_use]
    pub const fn definition(&self) -> &SilenceStatus {
        &self.definition
    }

    /// Returns the pattern of the topics of its alerts.
    #[must_use]
    pub const fn pattern(&self) -> &Pattern {
        &self.pattern
    }

    /// Returns the same silence for other topics.
    #[must_use]
    pub fn with_pattern(&self, pattern: Pattern) -> Self {
        let mut silence = self.clone();
        silence.definition.r#match = pattern.to_string();
        silence.pattern = pattern;
        silence
    }

    /// Whether it will never be in effect again.
    #[must_use]
    pub fn has_ended(&self, now_ms: u64) -> bool {
        self.definition
            .until
            .is_some_and(|until_ms| until_ms <= now_ms)
    }

    /// If the silence is in effect, returns when it or its current window ends, in Unix milliseconds.
    #[must_use]
    pub fn active_until_ms(&self, now_ms: u64) -> Option<u64> {
        if self.has_ended(now_ms) || self.definition.scope.from > Some(now_ms) {
            return None;
        }
        let until_ms = self.definition.until.unwrap_or(u64::MAX);
        let Some(window) = &self.window else {
            return Some(until_ms);
        };

        let start_ms = window
            .schedule
            .next_after(now_ms.saturating_sub(window.duration_ms))?;
        (start_ms <= now_ms).then(|| until_ms.min(start_ms.saturating_add(window.duration_ms)))
    }

    /// Whether the silence is for the alerts of this rule and topic, whatever their labels.
    #[must_use]
    pub fn covers_topic(&self, rule: &str, topic: &str) -> bool {
        (self.definition.rule == ALL_RULES || self.definition.rule == rule)
            && selects_alert(&self.pattern, topic)
    }

    /// Whether the silence is for this alert.
    #[must_use]
    pub fn covers(&self, alert: &Alert) -> bool {
        self.covers_topic(&alert.rule, &alert.topic)
            && self
                .selector
                .as_ref()
                .is_none_or(|selector| selector.matches(&alert.labels))
    }
}

/// Parses a time of day, as in `22:00`.
pub(crate) fn parse_time(text: &str) -> Result<Time, String> {
    Time::strptime("%H:%M", text).map_err(|_| {
        format!("'{text}' is not a time of day: write hours and minutes, as in \"22:00\"")
    })
}

#[cfg(test)]
mod tests {
    use aklight_common::labels::Labels;
    use jiff::civil::time;

    use super::*;

    fn unix_ms(text: &str) -> u64 {
        let timestamp: jiff::Timestamp = text.parse().expect("a time");
        timestamp.as_millisecond().cast_unsigned()
    }

    #[test]
    fn quiet_hours_span_midnight_and_spare_some_severities() {
        let night = Silence::quiet_hours(
            time(22, 0, 0, 0),
            time(7, 0, 0, 0),
            "UTC",
            &[Severity::Critical],
        );
        let night = night.expect("valid");
        let morning = Some(unix_ms("2027-01-02T07:00Z"));
        for (now, until) in [
            ("2027-01-01T21:59:59Z", None),
            ("2027-01-01T22:00Z", morning),
            ("2027-01-02T06:59:59.999Z", morning),
            ("2027-01-02T07:00Z", None),
        ] {
            assert_eq!(night.active_until_ms(unix_ms(now)), until, "{now}");
        }

        let alert = |severity| Alert {
            labels: Labels::new([("severity", severity)]),
            ..Alert::example()
        };
        assert!(night.covers(&alert("warning")) && !night.covers(&alert("critical")));
    }

    #[test]
    #[ignore = "needs tzdata"]
    fn a_window_follows_its_own_zone_through_both_changes_of_daylight_saving_time() {
        let window =
            Silence::quiet_hours(time(2, 30, 0, 0), time(3, 0, 0, 0), "Europe/Berlin", &[]);
        let window = window.expect("valid");
        for (now, is_active) in [
            ("2027-03-27T01:45Z", true),
            // 02:30 is skipped, so the window begins at 03:00.
            ("2027-03-28T01:15Z", true),
            ("2027-03-29T00:45Z", true),
            ("2027-03-29T01:45Z", false),
            // 02:30 is repeated, and only the first counts.
            ("2027-10-31T00:45Z", true),
            ("2027-10-31T01:45Z", false),
            ("2027-11-01T01:45Z", true),
        ] {
            assert_eq!(
                window.active_until_ms(unix_ms(now)).is_some(),
                is_active,
                "{now}"
            );
        }
    }
}
