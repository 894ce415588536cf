//! Cron schedules. Only the stored time zone counts, and never that of the host.

use aklight_protocol::api::FieldError;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

/// A cron expression of five fields in a time zone.
#[derive(Debug, Clone)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
}

impl Schedule {
    /// Parses the fields `schedule` and `zone`. The default zone is UTC.
    ///
    /// # Errors
    /// If one is not valid, or the expression matches no day.
    pub fn parse(expression: &str, zone: Option<&str>) -> Result<Self, FieldError> {
        // Debian's cron requires both the day and the day of the week if either begins with a star, as in `*/2`.
        let fields: Vec<_> = expression.split_whitespace().collect();
        let needs_both_days = matches!(fields[..], [_, _, day, _, weekday] if day.starts_with('*') || weekday.starts_with('*'));
        let parser = CronParser::builder()
            .dom_and_dow(needs_both_days)
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let cron = parser.parse(expression).map_err(|_| {
            FieldError::new(
                "schedule",
                "write the five fields of a crontab: minute, hour, day, month and day of the week, as in 30 2 * * *",
            )
        })?;

        let zone = match zone {
            // Without tzdata, the lookup does not even know UTC.
            None | Some("UTC") => TimeZone::UTC,
            Some(name) => TimeZone::get(name).map_err(|_| {
                FieldError::new(
                    "zone",
                    "write UTC, or a name of tzdata such as Europe/Berlin",
                )
            })?,
        };

        let schedule = Self { cron, zone };
        if schedule.next_after(0).is_none() {
            return Err(FieldError::new("schedule", "there is no such day"));
        }
        Ok(schedule)
    }

    /// Returns the first scheduled time after `ms`. Both are in Unix milliseconds.
    ///
    /// As in Debian's cron, a fixed time that daylight saving time skips is moved to the end of the gap, and one that it
    /// repeats counts once.
    #[must_use]
    pub fn next_after(&self, ms: u64) -> Option<u64> {
        let start = Timestamp::from_second((ms / 1000).try_into().ok()?).ok()?;
        let next = self
            .cron
            .find_next_occurrence(&start.to_zoned_datetime(self.zone.clone()), false)
            .ok()?;
        next.timestamp().as_millisecond().try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Prints pairs of a time and the next scheduled one: each run of 2027, and times at odd distances from them.
    const CRONSIM: &str = "
import datetime, sys, zoneinfo, cronsim
zone = zoneinfo.ZoneInfo(sys.argv[2])
def following(seconds):
    return int(next(cronsim.CronSim(sys.argv[1], datetime.datetime.fromtimestamp(seconds, zone))).timestamp())
start, end = 1798761600, 1830297600
for seconds in range(start, end, 7001):
    print(seconds, following(seconds))
while start < end:
    print(start, start := following(start))
";

    #[test]
    #[ignore = "needs Python with cronsim, and tzdata"]
    fn a_year_of_runs_agrees_with_cronsim() {
        let expressions = [
            "30 2 * * *",
            "30 1 * * *",
            "0 0 * * *",
            "15 * * * *",
            "*/20 2 * * *",
            "0 */6 * * 1-5",
            "0 4 1,15 * sun",
            "0 4 */2 * 1",
            "0 2 31 * *",
        ];
        let mut differences = Vec::new();
        for expression in expressions {
            for zone in ["Europe/Berlin", "America/New_York", "America/Santiago"] {
                let schedule = Schedule::parse(expression, Some(zone)).expect("valid");
                let output = Command::new("python3")
                    .args(["-c", CRONSIM, expression, zone])
                    .output()
                    .expect("Python runs");
                assert!(output.status.success(), "{output:?}");

                for line in String::from_utf8_lossy(&output.stdout).lines() {
                    let (from, next) = line.split_once(' ').expect("two numbers");
                    let ms = |seconds: &str| seconds.parse::<u64>().expect("a number") * 1000;
                    let found = schedule.next_after(ms(from) + 999);
                    // In the repeated hour, cronsim may return a time that has passed.
                    if ms(next) > ms(from) && found != Some(ms(next)) {
                        differences.push(format!("{expression} in {zone}: {line}, not {found:?}"));
                        break;
                    }
                }
            }
        }
        assert!(differences.is_empty(), "{differences:#?}");
    }
}
