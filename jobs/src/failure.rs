//! Decides whether a run that has failed is repeated.
//!
//! An error from a worker reaches the server only as text. So a temporary error is marked by words in its text, and the
//! same rule applies to errors from this process.

use aklight_common::client::ClientError;
use aklight_common::jobs::JournalError;
use aklight_common::wire::ErrorCode;

/// These words are added to the text of an error that will go away when the brokers or workers are available again.
pub const TEMPORARY: &str = "temporary failure";

/// Returns the text of an error from the brokers. If a retry may succeed, the text includes `TEMPORARY`.
pub fn of_broker(error: &ClientError) -> String {
    match error {
        _ if error.is_passing() => format!("{error} ({TEMPORARY})"),
        ClientError::Refused(refusal) if refusal.code == ErrorCode::OffsetOutOfRange => {
            // Retention may have deleted records before the run read them. The next attempt reads those that are left.
            format!(
                "records of the input were deleted or are damaged: {} ({TEMPORARY})",
                refusal.text
            )
        }
        _ => error.to_string(),
    }
}

/// Returns the text of any error, with its causes.
pub fn text(error: &anyhow::Error) -> String {
    if let Some(JournalError::Client(error)) = error.downcast_ref() {
        return of_broker(error);
    }
    if let Some(error) = error.downcast_ref() {
        return of_broker(error);
    }
    // DataFusion's errors already include the texts of their causes, so a cause is appended only if it is new.
    error.chain().map(ToString::to_string).fold(String::new(), |all, cause| match all.as_str() {
        "" => cause,
        _ if all.contains(&cause) => all,
        _ => format!("{all}: {cause}"),
    })
}

/// Whether the text of an error says that it is temporary.
pub fn is_temporary(text: &str) -> bool {
    text.contains(TEMPORARY)
}
