//! Quiet hours: a daily period, in a given time zone, during which notifications about alerts are suppressed.
//!
//! This module does no I/O. When the quiet hours end, a notification that was suppressed is sent if what it reports is
//! still true (see `engine::dispatcher`). The quiet hours may span midnight, and follow daylight saving time.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;

use crate::Severity;

/// The quiet hours: the time of day during which notifications about alerts are suppressed.
#[derive(Debug, Clone, PartialEq)]
pub struct QuietHours {
    /// The time of day at which the quiet hours begin.
    pub from: Time,
    /// The time of day at which the quiet hours end.
    pub to: Time,
    /// The time zone of `from` and `to`.
    pub zone: TimeZone,
    /// The severities of the alerts that are sent even during quiet hours.
    pub except: Vec<Severity>,
}

impl QuietHours {
    /// Returns when the current quiet hours end, in Unix milliseconds. Returns `None` if an alert of this
    /// severity may be sent now.
    pub fn until_ms(&self, severity: Severity, now_ms: u64) -> Option<u64> {
        if !self.suppresses(severity, now_ms) {
            return None;
        }

        let now = Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?;
        let today = now.to_zoned(self.zone.clone()).date();
        let end_on = |date: Date| date.to_datetime(self.to).to_zoned(self.zone.clone()).ok();
        let end = match end_on(today) {
            Some(end) if end.timestamp() > now => end,
            _ => end_on(today.tomorrow().ok()?)?,
        };
        u64::try_from(end.timestamp().as_millisecond()).ok()
    }

    /// Whether the quiet hours suppress an alert of this severity at the time `now_ms`.
    pub(crate) fn suppresses(&self, severity: Severity, now_ms: u64) -> bool {
        if self.except.contains(&severity) {
            return false;
        }
        let ms = i64::try_from(now_ms).unwrap_or(i64::MAX);
        let Ok(now) = Timestamp::from_millisecond(ms) else {
            return false;
        };
        let time = now.to_zoned(self.zone.clone()).time();
        if self.from <= self.to {
            self.from <= time && time < self.to
        } else {
            self.from <= time || time < self.to
        }
    }
}

/// Parses a time of day, as in `22:00`.
pub(super) fn parse_time(text: &str) -> Result<Time, String> {
    Time::strptime("%H:%M", text).map_err(|_| {
        format!("'{text}' is not a time of day: write hours and minutes, as in \"22:00\"")
    })
}

pub(super) fn parse_zone(text: &str) -> Result<TimeZone, String> {
    // Without tzdata, the lookup does not even know UTC.
    if text.eq_ignore_ascii_case("UTC") {
        return Ok(TimeZone::UTC);
    }
    TimeZone::get(text).map_err(|_| {
        format!("'{text}' is not a time zone known to this host: write \"UTC\", or a name like \"Europe/Berlin\" (from tzdata)")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quiet_hours(from: &str, to: &str, zone: TimeZone) -> QuietHours {
        let except = vec![Severity::Critical];
        QuietHours {
            from: parse_time(from).expect(from),
            to: parse_time(to).expect(to),
            zone,
            except,
        }
    }

    fn unix_ms(text: &str) -> u64 {
        u64::try_from(text.parse::<Timestamp>().expect(text).as_millisecond()).expect("after 1970")
    }

    #[test]
    fn quiet_hours_span_midnight_and_follow_the_time_zone() {
        // The rule is written out, because the host may lack tzdata.
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("a valid rule");
        let night = quiet_hours("22:00", "07:00", berlin);
        let is_suppressed = |text| night.suppresses(Severity::Warning, unix_ms(text));
        // In winter, local time is one hour ahead of UTC.
        assert!(!is_suppressed("2026-11-26T20:59:59Z") && is_suppressed("2026-11-26T21:00:00Z"));
        assert!(is_suppressed("2026-11-27T05:59:59Z") && !is_suppressed("2026-11-27T06:00:00Z"));

        // The quiet hours must follow daylight saving time. In summer, local time is two hours ahead of UTC.
        assert!(is_suppressed("2026-07-01T20:00:00Z") && !is_suppressed("2026-07-02T05:00:00Z"));
        for evening in ["2026-11-26T21:00:00Z", "2026-11-27T05:59:59Z"] {
            let morning = unix_ms("2026-11-27T06:00:00Z");
            assert_eq!(
                night.until_ms(Severity::Warning, unix_ms(evening)),
                Some(morning)
            );
        }

        assert_eq!(
            night.until_ms(Severity::Warning, unix_ms("2026-11-26T20:00:00Z")),
            None
        );
        assert!(!night.suppresses(Severity::Critical, unix_ms("2026-11-26T23:00:00Z")));
    }

    #[test]
    #[ignore = "needs tzdata"]
    fn a_time_zone_is_found_by_its_name() {
        let zone = parse_zone("Europe/Berlin").expect("known");
        assert_eq!(zone.to_offset(Timestamp::UNIX_EPOCH).seconds(), 3600);
    }

    #[test]
    fn quiet_hours_within_a_day_do_not_wrap() {
        let noon = quiet_hours("12:00", "13:00", parse_zone("UTC").expect("always known"));
        let is_suppressed = |text| noon.suppresses(Severity::Info, unix_ms(text));
        assert!(is_suppressed("2026-11-26T12:30:00Z"));
        assert!(!is_suppressed("2026-11-26T11:59:00Z") && !is_suppressed("2026-11-26T13:00:00Z"));
    }
}
