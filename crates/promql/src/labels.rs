//! The labels of a series.

use std::collections::BTreeMap;

/// The label that holds the name of a metric.
pub const NAME: &str = "__name__";

/// The names and the values of labels. No value is empty: such a label is omitted.
pub type Labels = BTreeMap<String, String>;

/// Sets a label, or removes it if the value is empty.
pub(crate) fn set(labels: &mut Labels, name: &str, value: &str) {
    if value.is_empty() {
        labels.remove(name);
    } else {
        labels.insert(name.to_owned(), value.to_owned());
    }
}

/// Returns the value of a label, which is empty if there is no such label.
pub(crate) fn get<'a>(labels: &'a Labels, name: &str) -> &'a str {
    labels.get(name).map_or("", String::as_str)
}
