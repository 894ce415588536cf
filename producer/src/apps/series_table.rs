//! The series of StatsD, within limits on their number and size.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aklight_common::labels::ParsedLabel;
use aklight_common::series::{SeriesError, normalize, put_field};

/// The maximum number of series. The port has no authentication, and a series stays for an hour after one packet.
pub const SERIES_MAX: usize = 20_000;

/// The maximum total length of the names and labels of the series, in bytes. A typical series has 60 bytes.
const FIELD_BYTES_MAX: usize = 4 << 20;

/// The reason why a series was not added.
#[derive(Debug, thiserror::Error)]
pub enum InsertError {
    #[error(transparent)]
    Invalid(#[from] SeriesError),
    #[error(
        "the source exceeds the limit of {SERIES_MAX} active series, or of {FIELD_BYTES_MAX} bytes for their labels"
    )]
    Full,
}

/// A state for each series, by the name of its field in a record.
#[derive(Debug)]
pub struct SeriesTable<T> {
    job: String,
    instance: String,
    states: BTreeMap<String, T>,
    field_bytes: usize,
}

impl<T: Default> SeriesTable<T> {
    pub fn new(job: &str, instance: &str) -> Self {
        Self {
            job: job.to_owned(),
            instance: instance.to_owned(),
            states: BTreeMap::new(),
            field_bytes: 0,
        }
    }

    /// Returns the state of a series, which is added if necessary. `labels` include the name. The labels `job` and
    /// `instance` get the prefix `exported_`, as in Prometheus, because the producer sets these two itself.
    pub fn get_or_insert<'a>(
        &mut self,
        labels: impl IntoIterator<Item = ParsedLabel<'a>>,
    ) -> Result<&mut T, InsertError> {
        let exported = labels.into_iter().map(|(name, value)| match &*name {
            "job" | "instance" => (format!("exported_{name}").into(), value),
            _ => (name, value),
        });
        let mut labels: Vec<(Cow<'_, str>, Cow<'_, str>)> = exported.collect();
        labels.push(("job".into(), self.job.as_str().into()));
        labels.push(("instance".into(), self.instance.as_str().into()));
        normalize(&mut labels)?;

        let mut field = String::new();
        put_field(
            &mut field,
            labels.iter().map(|(name, value)| (&**name, &**value)),
        );

        let is_full =
            self.states.len() >= SERIES_MAX || self.field_bytes + field.len() > FIELD_BYTES_MAX;
        if is_full && !self.states.contains_key(&field) {
            return Err(InsertError::Full);
        }
        Ok(self.get_or_insert_unlimited(field))
    }

    /// Returns the state of a series without labels that the producer itself reports. The limits do not apply to it.
    pub fn get_or_insert_unlimited(&mut self, field: String) -> &mut T {
        self.states.entry(field).or_insert_with_key(|field| {
            self.field_bytes += field.len();
            T::default()
        })
    }

    /// Visits the series in the order of their fields, and removes those for which `keep` returns `false`.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &mut T) -> bool) {
        self.states.retain(|field, state| {
            let is_kept = keep(field, state);
            if !is_kept {
                self.field_bytes -= field.len();
            }
            is_kept
        });
    }
}
