//! Collects the problems that `aklight verify` finds, in order. The list has a maximum length, so that
//! memory stays bounded.

use serde_json::{Value, json};

/// The maximum number of findings that are listed. Further ones are only counted.
const TOLD_MAX: usize = 1_000;

/// The list of findings.
#[derive(Debug, Default)]
pub struct Findings {
    told: Vec<String>,
    more: u64,
}

impl Findings {
    /// Adds a finding.
    pub fn add(&mut self, text: String) {
        if self.told.len() < TOLD_MAX {
            self.told.push(text);
        } else {
            self.more += 1;
        }
    }

    /// Returns the number of findings.
    pub fn count(&self) -> u64 {
        self.told.len() as u64 + self.more
    }

    /// Returns the findings as lines of text. If some findings were left out, a last line says how many.
    pub fn lines(&self) -> impl Iterator<Item = String> + '_ {
        let more = (self.more > 0).then(|| format!("and {} more", self.more));
        self.told.iter().cloned().chain(more)
    }

    /// Returns the findings as JSON.
    pub fn json(&self) -> Value {
        json!({ "findings": self.told, "more": self.more })
    }
}
