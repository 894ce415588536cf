//! Completes the fields of a check before they are validated and stored.

use aklight_protocol::api::{FieldError, SettingView};
use serde_json::{Map, Value};

/// The secrets that a user enters.
const REQUEST_SECRETS: [&str; 2] = ["headers", "body"];

/// Adds the stored secrets that a change omits, removes the fields that are null or empty, and gives a heartbeat its
/// token and its time of creation.
///
/// # Errors
/// If a stored secret would go to another URL, or the change sets a token.
pub(super) fn complete(
    fields: &mut Map<String, Value>,
    old: Option<&SettingView>,
    now_ms: u64,
) -> Result<(), FieldError> {
    let old_value = |name: &str| old.and_then(|view| view.value.get(name));
    let has_same_recipient = fields.get("url") == old_value("url");
    for name in REQUEST_SECRETS {
        if !fields.contains_key(name)
            && fields.contains_key("url")
            && let Some(secret) = old_value(name)
        {
            if !has_same_recipient {
                let reason =
                    "a stored secret is not sent to another URL: enter it again, or remove it";
                return Err(FieldError::new(name, reason));
            }
            fields.insert(name.to_owned(), secret.clone());
        }
    }

    fields.retain(|name, value| !value.is_null() && *value != "" && name != "created_ms");
    if fields.contains_key("token") {
        let reason = "the server chooses it: for a new one, delete the check and add it again";
        return Err(FieldError::new("token", reason));
    }

    // A change keeps the URL that jobs call, and does not postpone the first deadline.
    if fields.get("type").is_some_and(|name| name == "heartbeat") {
        let token = old_value("token")
            .cloned()
            .unwrap_or_else(|| aklight_auth::random_id().into());
        let created_ms = old_value("created_ms")
            .cloned()
            .unwrap_or_else(|| now_ms.into());
        fields.insert("token".to_owned(), token);
        fields.insert("created_ms".to_owned(), created_ms);
    }
    Ok(())
}
