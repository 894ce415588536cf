//! Quiet hours: a daily period, in a given time zone, during which messages about alerts are held back.
//!
//! This module does no I/O. When the quiet hours end, a message that was held back is sent if what it reports is still
//! true (see `engine::people`). The quiet hours may span midnight, and follow the zone's changes to and from summer
//! time.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;

use super::Severity;

/// The quiet hours: the time of day during which messages about alerts are held back.
#[derive(Debug, Clone, PartialEq)]
pub struct Quiet {
    /// The time of day at which the quiet hours begin.
    pub from: Time,
    /// The time of day at which the quiet hours end.
    pub to: Time,
    /// The time zone of `from` and `to`.
    pub zone: TimeZone,
    /// The severities of the alerts that are sent even during quiet hours.
    pub except: Vec<Severity>,
}

impl Quiet {
    /// Returns when the current quiet hours end, in Unix milliseconds. Returns `None` if an alert of this
    /// severity may be sent now.
    #[must_use]
    pub fn until_ms(&self, severity: Severity, now_ms: u64) -> Option<u64> {
        if !self.holds(severity, now_ms) {
            return None;
        }
        let now = Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?;
        let today = now.to_zoned(self.zone.clone()).date();
        let end = |date: Date| date.to_datetime(self.to).to_zoned(self.zone.clone()).ok();
        let end = end(today).filter(|end| end.timestamp() > now).or_else(|| {
            let tomorrow = today.tomorrow().ok()?;
            end(tomorrow)
        })?;
        u64::try_from(end.timestamp().as_millisecond()).ok()
    }

    /// Whether the quiet hours hold back an alert of this severity at the time `now_ms`.
    #[must_use]
    pub fn holds(&self, severity: Severity, now_ms: u64) -> bool {
        if self.except.contains(&severity) {
            return false;
        }
        let ms = i64::try_from(now_ms).unwrap_or(i64::MAX);
        let Ok(now) = Timestamp::from_millisecond(ms) else { return false };
        let time = now.to_zoned(self.zone.clone()).time();
        if self.from <= self.to {
            self.from <= time && time < self.to
        } else {
            self.from <= time || time < self.to
        }
    }
}

/// Parses a time of day, as in `22:00`.
pub(super) fn time(text: &str) -> Result<Time, String> {
    Time::strptime("%H:%M", text).map_err(|_| {
        format!("'{text}' is not a time of day: write hours and minutes, as in \"22:00\"")
    })
}

/// Returns the time zone with this name.
pub(super) fn zone(text: &str) -> Result<TimeZone, String> {
    TimeZone::get(text).map_err(|_| {
        format!("'{text}' is not a time zone that this machine knows: write \"UTC\", or a name like \"Europe/Berlin\" (from tzdata)")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quiet(from: &str, to: &str, zone_name: &str) -> Quiet {
        let except = vec![Severity::Critical];
        Quiet {
            from: time(from).expect(from),
            to: time(to).expect(to),
            zone: zone(zone_name).expect(zone_name),
            except,
        }
    }

    fn at(text: &str) -> u64 {
        u64::try_from(text.parse::<Timestamp>().expect(text).as_millisecond()).expect("after 1970")
    }

    #[test]
    fn a_night_passes_midnight_and_follows_the_zone() {
        let night = quiet("22:00", "07:00", "Europe/Berlin");
        let waits = |text| night.holds(Severity::Warning, at(text));
        // In winter, local time is one hour ahead of UTC.
        assert!(!waits("2026-11-26T20:59:59Z") && waits("2026-11-26T21:00:00Z"));
        assert!(waits("2026-11-27T05:59:59Z") && !waits("2026-11-27T06:00:00Z"));
        // The quiet hours must follow daylight saving time. In summer, local time is two hours ahead of UTC.
        assert!(waits("2026-07-01T20:00:00Z") && !waits("2026-07-02T05:00:00Z"));
        for evening in ["2026-11-26T21:00:00Z", "2026-11-27T05:59:59Z"] {
            let morning = at("2026-11-27T06:00:00Z");
            assert_eq!(night.until_ms(Severity::Warning, at(evening)), Some(morning));
        }
        assert_eq!(night.until_ms(Severity::Warning, at("2026-11-26T20:00:00Z")), None);
        assert!(!night.holds(Severity::Critical, at("2026-11-26T23:00:00Z")));
    }

    #[test]
    fn a_span_within_a_day_is_only_that() {
        let noon = quiet("12:00", "13:00", "UTC");
        let waits = |text| noon.holds(Severity::Info, at(text));
        assert!(waits("2026-11-26T12:30:00Z"));
        assert!(!waits("2026-11-26T11:59:00Z") && !waits("2026-11-26T13:00:00Z"));
    }
}
