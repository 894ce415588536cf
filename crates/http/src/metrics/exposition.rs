//! Writes metrics in the text format of Prometheus.
//!
//! Each metric family (all values with the same name) has one `# HELP` line and one `# TYPE` line. All values of a
//! family are written together, whatever the order in which they were added.

use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The type of a metric, which says how its value changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricType {
    /// The value only rises, except when it starts again at 0.
    Counter,
    /// The value rises and falls.
    Gauge,
}

/// The name, the type and the help text of a metric family.
pub(super) type Family = (&'static str, MetricType, &'static str);

/// The values of all metrics, grouped by metric family.
#[derive(Default)]
pub(super) struct Exposition {
    families: BTreeMap<&'static str, (MetricType, &'static str, String)>,
}

/// The labels of a value, as they are written between the braces.
#[derive(Debug, Clone, Default)]
pub(super) struct Labels(String);

impl Labels {
    /// Adds a label. If its value is empty, it is left out.
    pub(super) fn with_label(mut self, name: &str, value: &str) -> Self {
        if value.is_empty() {
            return self;
        }
        if !self.0.is_empty() {
            self.0.push(',');
        }
        self.0 += name;
        self.0 += "=\"";
        for c in value.chars() {
            match c {
                '\\' => self.0 += "\\\\",
                '"' => self.0 += "\\\"",
                '\n' => self.0 += "\\n",
                c => self.0.push(c),
            }
        }
        self.0.push('"');
        self
    }
}

impl Exposition {
    /// Adds a value, unless it is missing or not a finite number.
    pub(super) fn put(&mut self, family: Family, labels: &Labels, value: Option<f64>) {
        let Some(value) = value.filter(|value| value.is_finite()) else { return };
        let (name, kind, help) = family;
        let (_, _, lines) =
            self.families.entry(name).or_insert_with(|| (kind, help, String::new()));
        // Writing into a String does not fail.
        let _ = writeln!(lines, "{name}{{{}}} {value}", labels.0);
    }

    /// Returns all metrics as text.
    pub(super) fn into_text(self) -> String {
        let mut text = String::new();
        for (name, (kind, help, lines)) in self.families {
            let kind = match kind {
                MetricType::Counter => "counter",
                MetricType::Gauge => "gauge",
            };
            let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{lines}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_grouped_and_labels_are_escaped() {
        let mut all = Exposition::default();
        let (a, b) = (("a", MetricType::Gauge, "A."), ("b_total", MetricType::Counter, "B."));
        let odd = Labels::default().with_label("name", "we\\b\n\"1\"").with_label("none", "");
        all.put(a, &odd, Some(1.5));
        all.put(b, &Labels::default().with_label("x", "y").with_label("z", "w"), Some(2.0));
        all.put(a, &Labels::default().with_label("name", "2"), Some(3.0));
        all.put(b, &odd, None);
        assert_eq!(
            all.into_text(),
            "# HELP a A.\n# TYPE a gauge\na{name=\"we\\\\b\\n\\\"1\\\"\"} 1.5\na{name=\"2\"} 3\n# HELP b_total B.\n# TYPE b_total counter\nb_total{x=\"y\",z=\"w\"} 2\n"
        );
    }
}
