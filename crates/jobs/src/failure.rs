//! Turns errors into text for users, and decides whether a failed run is retried.
//!
//! An error from a worker reaches the server only as text. So a temporary error is tagged by a marker in its text, and
//! the same rule applies to errors from this process.

use aklight_client::ClientError;
use aklight_client::job_journal::JournalError;
use aklight_protocol::wire::ErrorCode;
use datafusion::error::DataFusionError;

/// The marker in the text of an error that will go away when the brokers or workers are available again.
pub const TEMPORARY: &str = "temporary failure";

/// The marker in the text of an error about a record that does not fit its table.
pub const INVALID_RECORD: &str = "there is an invalid record";

/// Returns the text of an error from the brokers. If a retry may succeed, the text includes `TEMPORARY`.
pub fn broker_error_text(error: &ClientError) -> String {
    match error {
        _ if error.is_retryable() => format!("{error} ({TEMPORARY})"),
        ClientError::Rejected(rejection) if rejection.code == ErrorCode::OffsetOutOfRange => {
            // Retention may have deleted records before the run read them. The next attempt reads those that are left.
            format!(
                "records of the input were deleted or are corrupt: {} ({TEMPORARY})",
                rejection.text
            )
        }
        // The next attempt lists the partitions again.
        ClientError::Rejected(rejection) if rejection.code == ErrorCode::BadNumber => {
            format!(
                "a stream of the input was deleted: {} ({TEMPORARY})",
                rejection.text
            )
        }
        _ => error.to_string(),
    }
}

/// Returns the text of any error, with its causes.
pub fn error_text(error: &anyhow::Error) -> String {
    if let Some(JournalError::Client(error)) = error.downcast_ref() {
        return broker_error_text(error);
    }
    if let Some(error) = error.downcast_ref() {
        return broker_error_text(error);
    }

    // DataFusion's errors already include the texts of their causes, so a cause is appended only if it is new.
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Converts an error for DataFusion, which passes on only its text.
pub fn execution_error(error: anyhow::Error) -> DataFusionError {
    DataFusionError::Execution(error_text(&error))
}

/// Whether the text of an error says that it is temporary.
pub fn is_temporary(text: &str) -> bool {
    // The error about a record quotes the record, which may hold any text.
    text.contains(TEMPORARY) && !text.contains(INVALID_RECORD)
}

/// Returns the message in an error from Ballista, which formats the error of a task with `Debug`, as in
/// `Job failed …: Task failed due to …: DataFusionError(Execution("the message"))`.
pub fn without_debug_format(error: &str) -> String {
    let task = error
        .split_once("Task failed due to ")
        .and_then(|(_, task)| task.split_once(": "));
    let Some((_, debug)) = task else {
        return error.to_owned();
    };

    // If several tasks have failed, each has a line.
    extract_message(debug.lines().next().unwrap_or(debug))
}

/// Returns the strings in the `Debug` form of an error. If it has none, returns the name of the innermost variant.
fn extract_message(debug: &str) -> String {
    let mut strings = Vec::<String>::new();
    let mut chars = debug.chars();
    while chars.any(|c| c == '"') {
        let mut string = String::new();
        while let Some(c) = chars.next().filter(|c| *c != '"') {
            if c != '\\' {
                string.push(c);
            } else if let Some(unescaped) = unescape(&mut chars) {
                string.push(unescaped);
            }
        }
        if !string.is_empty() {
            strings.push(string);
        }
    }
    if !strings.is_empty() {
        return strings.join(": ");
    }

    let variant = debug
        .split([',', ')'])
        .next()
        .and_then(|nested| nested.rsplit('(').next());
    let mut words = String::new();
    for letter in variant.unwrap_or(debug).chars() {
        if letter.is_uppercase() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
    }
    words.trim().to_owned()
}

/// Reads the part of an escape sequence that follows the backslash.
fn unescape(chars: &mut std::str::Chars<'_>) -> Option<char> {
    match chars.next()? {
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'u' => {
            let code: String = chars.skip(1).take_while(|digit| *digit != '}').collect();
            char::from_u32(u32::from_str_radix(&code, 16).ok()?)
        }
        other => Some(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_a_task_is_shown_without_its_types() {
        for (debug, expected) in [
            (
                r#"DataFusionError(Shared(Execution("no \"map\"\u{301}")))"#,
                "no \"map\"\u{301}",
            ),
            (
                r#"DataFusionError(ArrowError(DivideByZero, Some("")))"#,
                "divide by zero",
            ),
            (
                r#"IoError(Os { code: 28, message: "No space" })"#,
                "No space",
            ),
        ] {
            let task = format!("Task failed due to runtime execution error: {debug}\n");
            let error = format!("Job failed due to stage 1 failed: {task}{task}");
            assert_eq!(without_debug_format(&error), expected);
        }
    }
}
