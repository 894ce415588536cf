//! Verifies the owner that a command or a status names for its job.
//!
//! A jobs server runs a job with the permissions of its owner, and the log does not say who wrote a record. So only a
//! client that may write the owner's results may name that owner.

use aklight_auth::Principal;
use aklight_common::Pattern;
use aklight_common::record::Record;
use aklight_partition::StoreError;
use aklight_protocol::jobs::{COMMANDS, PRIVATE, STATUS};
use serde::Deserialize;

/// The part of a command or a status that is checked. Like the server's types, it rejects a repeated field.
#[derive(Deserialize)]
struct JobRecord {
    job: OwnedJob,
}

#[derive(Deserialize)]
struct OwnedJob {
    owner: Option<String>,
}

/// Checks a record whose topic begins with `jobs/`.
#[cold]
pub(super) fn check(principal: &Principal, record: &Record<'_>) -> Result<(), StoreError> {
    let is_status = record
        .topic
        .strip_prefix(STATUS)
        .is_some_and(|it| it.is_empty() || it.starts_with('/'));
    if record.topic != COMMANDS && !is_status {
        return Ok(());
    }

    // serde would also read a struct from an array, and this one has other positions than the server's.
    let job = aklight_common::json::field(record.payload, "job");
    let parsed = if job.is_some_and(|job| job.get().starts_with('{')) {
        serde_json::from_slice::<JobRecord>(record.payload).ok()
    } else {
        None
    };

    // A job without an owner has the permissions of the server.
    let owner = parsed.and_then(|it| it.job.owner);
    let required = owner
        .as_ref()
        .map_or_else(|| format!("{PRIVATE}/#"), |it| format!("{PRIVATE}/{it}/#"));
    let pattern =
        Pattern::new(&required).map_err(|error| StoreError::Invalid(error.to_string()))?;
    let action = format_args!(
        "write {} for a job of {}",
        record.topic,
        owner.as_deref().unwrap_or("no account")
    );
    principal.authorize(action, format_args!("write {required}"), |acl| {
        acl.has(aklight_auth::Permission::Write, &pattern)
    })?;
    Ok(())
}
