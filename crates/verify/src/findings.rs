//! Collects the problems that `aklight debug verify` finds, in order. The list has a maximum length, so that
//! memory stays bounded.

use serde_json::{Value, json};

/// The maximum number of findings that are listed. Further ones are only counted.
const FINDINGS_MAX: usize = 1_000;

/// The problems that a check has found, as lines of text.
#[derive(Debug, Default)]
pub struct Findings {
    listed: Vec<String>,
    omitted: u64,
}

impl Findings {
    /// Lists a finding, or only counts it if the list is full.
    pub fn add(&mut self, text: String) {
        if self.listed.len() < FINDINGS_MAX {
            self.listed.push(text);
        } else {
            self.omitted += 1;
        }
    }

    /// Returns the number of findings.
    pub fn count(&self) -> u64 {
        self.listed.len() as u64 + self.omitted
    }

    /// Returns the findings as lines of text. If some findings were omitted, a last line says how many.
    pub fn lines(&self) -> impl Iterator<Item = String> + '_ {
        let omitted = (self.omitted > 0).then(|| format!("and {} more", self.omitted));
        self.listed.iter().cloned().chain(omitted)
    }

    /// Returns the findings as JSON.
    pub fn json(&self) -> Value {
        json!({ "findings": self.listed, "more": self.omitted })
    }
}
