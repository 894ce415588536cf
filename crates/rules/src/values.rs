//! Parses the quoted values of a rule: durations, names and comparisons. Each error message says what to write instead.

use std::str::FromStr;

use crate::condition::Predicate;
use crate::error::suggest;

/// Parses a comparison, as in `> 80` or `== unhealthy`.
pub(super) fn parse_predicate(text: &str) -> Result<Predicate, String> {
    Predicate::from_str(text).map_err(|error| error.to_string())
}

/// Parses a duration of at least one millisecond.
pub(super) fn parse_duration_ms(text: &str) -> Result<u64, String> {
    let invalid = || {
        format!(
            "'{text}' is not a duration: write a number and a unit, as in \"10s\", \"5m\" or \"1h 30m\""
        )
    };
    let duration = humantime::parse_duration(text).map_err(|_| invalid())?;
    let ms = u64::try_from(duration.as_millis()).map_err(|_| invalid())?;
    if ms == 0 {
        return Err(format!(
            "'{text}' is shorter than a millisecond: leave it out instead"
        ));
    }
    Ok(ms)
}

/// Looks up the name `input` in the list `valid`, and returns the value that belongs to it.
pub(super) fn by_name<T: Copy>(valid: &[(&str, T)], what: &str, input: &str) -> Result<T, String> {
    if let Some((_, value)) = valid.iter().find(|(name, _)| *name == input) {
        return Ok(*value);
    }
    let names: Vec<_> = valid.iter().map(|(name, _)| *name).collect();
    Err(format!(
        "unknown {what} '{input}': {}",
        suggest(input, &names)
    ))
}

/// Returns an error message if one value could meet both `fire` and `clear`.
pub(super) fn overlap_error(fire: &Predicate, clear: &Predicate) -> Option<String> {
    if !fire.has_same_type(clear) {
        return Some(format!(
            "'fire' (\"{fire}\") and 'clear' (\"{clear}\") compare different things: write a number in both, or a word in both"
        ));
    }
    let value = fire.overlap(clear)?;
    Some(format!(
        "at {value} the alert would fire (\"{fire}\") and clear (\"{clear}\") at once: clear on the other side, as in \"{}\"",
        fire.negate()
    ))
}

/// Parses the name or the type of a channel. Whether there is such a channel is known only to a running consumer.
pub(crate) fn parse_channel_name(text: &str) -> Result<String, String> {
    const BYTES_MAX: usize = 253;
    let name = text.trim();
    if name.is_empty() || name.len() > BYTES_MAX || name.contains(char::is_control) {
        return Err(
            "write the name of a channel, or console, webhook, email or whatsapp".to_owned(),
        );
    }
    Ok(name.to_owned())
}
