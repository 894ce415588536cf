//! Parses the quoted values of a rule: durations, names and comparisons. Each error message says what to write instead.

use std::str::FromStr;

use super::condition::Test;
use super::mistake::instead;

/// Parses a comparison, as in `> 80` or `== unhealthy`.
pub(super) fn test(text: &str) -> Result<Test, String> {
    Test::from_str(text).map_err(|error| error.to_string())
}

/// Parses a duration of at least one millisecond.
pub(super) fn milliseconds(text: &str) -> Result<u64, String> {
    let wrong = || {
        format!(
            "'{text}' is not a duration: write a number and a unit, as in \"10s\", \"5m\" or \"1h 30m\""
        )
    };
    let duration = humantime::parse_duration(text).map_err(|_| wrong())?;
    let ms = u64::try_from(duration.as_millis()).map_err(|_| wrong())?;
    if ms == 0 {
        return Err(format!("'{text}' is shorter than a millisecond: leave it out instead"));
    }
    Ok(ms)
}

/// Looks up the name `given` in the list `known`, and returns the value that belongs to it.
pub(super) fn by_name<T: Copy>(known: &[(&str, T)], what: &str, given: &str) -> Result<T, String> {
    known.iter().find(|(name, _)| *name == given).map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<_> = known.iter().map(|(name, _)| *name).collect();
        format!("unknown {what} '{given}': {}", instead(given, &names))
    })
}

/// Returns an error message if one value could meet both the test that fires an alert and the test that ends it.
pub(super) fn at_once(fire: &Test, clear: &Test) -> Option<String> {
    if !fire.is_kin(clear) {
        return Some(format!(
            "'fire' (\"{fire}\") and 'clear' (\"{clear}\") compare different things: write a number in both, or a word in both"
        ));
    }
    let value = fire.meets(clear)?;
    Some(format!(
        "at {value} the alert would fire (\"{fire}\") and clear (\"{clear}\") at once: clear on the other side, as in \"{}\"",
        fire.opposite()
    ))
}
