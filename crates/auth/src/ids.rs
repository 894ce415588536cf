//! The producer and consumer ids that a permission covers.
//!
//! Whoever uses an id can advance its sequence numbers or offsets, and so make the broker discard or skip the records
//! of the id's real user. Two kinds of ids therefore have a reserved prefix:
//!
//! | id | belongs to |
//! |---|---|
//! | `NAME:…` | the account `NAME`. Consumers' leases and alerts, Kafka producers and MQTT sessions use such ids |
//! | `jobs.JOB_ID`, `jobs.JOB_ID.rows` | the jobs servers, for the commits and the output of a job |
//!
//! Invariant: a wildcard covers such an id only if it includes the reserved prefix, as `shop:*` and `jobs.*` do. This
//! does not depend on whether the account exists, so nobody can use up the sequence numbers of a future account.

/// The maximum length of an account's name in bytes. A name must be short enough to be the prefix of a client id.
pub(crate) const NAME_BYTES_MAX: usize = 64;

const JOBS_PREFIX: &str = "jobs.";

/// The length of the random part of a job's id, and of the id of a process of AKLight's producer.
const RANDOM_DIGITS: usize = 16;

/// One id or, if the text ends in `*`, all ids with that prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IdPattern(pub(crate) String);

impl IdPattern {
    /// Whether `id` matches, without regard to reserved prefixes.
    pub(crate) fn matches(&self, id: &str) -> bool {
        self.0
            .strip_suffix('*')
            .map_or(self.0 == id, |prefix| id.starts_with(prefix))
    }

    pub(crate) fn allows(&self, id: &str) -> bool {
        self.matches(id) && self.0.starts_with(reserved_prefix(id))
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        let Some(prefix) = other.0.strip_suffix('*') else {
            return self.allows(&other.0);
        };
        let adds_jobs = prefix.starts_with(JOBS_PREFIX) && !self.0.starts_with(JOBS_PREFIX);
        self.0.ends_with('*') && self.allows(prefix) && !adds_jobs
    }
}

/// Returns the reserved prefix of `id`, which is empty if there is none.
fn reserved_prefix(id: &str) -> &str {
    if let Some((name, _)) = id.split_once(':')
        && is_account_name(name)
    {
        return &id[..=name.len()];
    }

    // The suffix is checked too, because the ids of a producer on a host named `jobs` have the same prefix.
    let job = id
        .strip_prefix(JOBS_PREFIX)
        .map(|job| job.strip_suffix(".rows").unwrap_or(job));
    match job.and_then(|job| job.rsplit_once('-')) {
        Some((_, random)) if is_random_part(random) => JOBS_PREFIX,
        _ => "",
    }
}

pub(crate) fn is_random_part(text: &str) -> bool {
    text.len() == RANDOM_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether `name` is a valid name of an account, in its stored form.
pub(crate) fn is_account_name(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(is_alphanumeric)
        && name
            .chars()
            .all(|c| is_alphanumeric(c) || matches!(c, '.' | '_' | '-' | '@'))
}
