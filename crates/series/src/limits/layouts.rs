//! Recognizes a sample of a host or a container that has the same series as one which was recently admitted.
//!
//! Nearly all samples of a fleet differ from their predecessors only in their numbers. Such a record adds no series, so
//! it needs neither parsing nor a lookup of each field.

use std::hash::BuildHasher;

use foldhash::HashSet;
use foldhash::quality::RandomState;
use parking_lot::Mutex;

/// A longer payload is always decoded. Those of producers have about 200 bytes.
const PAYLOAD_BYTES_MAX: usize = 512;

/// A number with more digits might not be finite, and would then belong to another series.
const DIGITS_MAX: usize = 300;

/// The most layouts that are remembered. They take 16 MiB, and suffice for 100,000 containers.
const LAYOUTS_MAX: usize = 1 << 20;

/// The hash of a topic and of a payload without its digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct PayloadLayout(u64);

/// The layouts of the records that were admitted since the last [`Self::clear`].
#[derive(Default)]
pub(super) struct AdmittedLayouts {
    hasher: RandomState,
    layouts: Mutex<HashSet<PayloadLayout>>,
}

impl AdmittedLayouts {
    /// Returns the layout of a record, unless its digits could decide which series it has. Of two records with the same
    /// layout, either both have the same series, or one is not valid JSON and has none.
    pub(super) fn layout(&self, topic: &str, payload: &[u8]) -> Option<PayloadLayout> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return None;
        }

        let mut rest = [0; PAYLOAD_BYTES_MAX];
        let mut length = 0;
        let mut is_in_text = false;
        let mut digits = 0;
        for &byte in payload {
            if !is_in_text && matches!(byte, b'0'..=b'9' | b'.') {
                digits += 1;
                continue;
            }

            let is_exponent = digits > 0 && matches!(byte, b'e' | b'E');
            if byte == b'\\' || is_exponent || digits > DIGITS_MAX {
                return None;
            }
            digits = 0;
            is_in_text ^= byte == b'"';
            rest[length] = byte;
            length += 1;
        }
        Some(PayloadLayout(
            self.hasher.hash_one((topic, &rest[..length])),
        ))
    }

    pub(super) fn contains(&self, layout: PayloadLayout) -> bool {
        self.layouts.lock().contains(&layout)
    }

    /// Remembers the layout of an admitted record that has samples.
    pub(super) fn insert(&self, layout: PayloadLayout) {
        let mut layouts = self.layouts.lock();
        if layouts.len() < LAYOUTS_MAX {
            layouts.insert(layout);
        }
    }

    /// Makes the next record of each topic be decoded again, which shows the limiter that its series are still in use.
    pub(super) fn clear(&self) {
        *self.layouts.lock() = HashSet::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_digits_of_values_may_differ() {
        let layouts = AdmittedLayouts::default();
        let layout = |topic: &str, payload: &str| layouts.layout(topic, payload.as_bytes());
        let first = layout("t", r#"{"ts":17,"load1":0.5,"unit":"x"}"#);
        assert!(first.is_some());
        assert_eq!(layout("t", r#"{"ts":1800,"load1":12,"unit":"x"}"#), first);

        assert_ne!(layout("u", r#"{"ts":17,"load1":0.5,"unit":"x"}"#), first);
        for payload in [
            r#"{"ts":17,"load5":0.5,"unit":"x"}"#,
            r#"{"ts":17,"load1":"0.5","unit":"x"}"#,
            r#"{"ts":17,"load1":null,"unit":"x"}"#,
            r#"{"ts":17,"load1":0.5,"unit":"x","new":1}"#,
        ] {
            assert_ne!(layout("t", payload), first, "{payload}");
        }
    }

    #[test]
    fn a_payload_whose_digits_may_matter_has_no_layout() {
        let layouts = AdmittedLayouts::default();
        let long_number = format!(r#"{{"a":{}}}"#, "9".repeat(400));
        for payload in [r#"{"a":1e999}"#, r#"{"\"1":1}"#, &long_number] {
            assert_eq!(layouts.layout("t", payload.as_bytes()), None, "{payload}");
        }
    }
}
