//! Encodes the name of a container or a file system as one level of a topic.

use std::fmt::Write as _;

use aklight_common::limits::TOPIC_BYTES_MAX;

/// The number of id digits in a truncated container name. If a name is too long for a topic, it is
/// truncated and the first digits of the container's id are appended.
const ID_DIGITS: usize = 12;

/// Encodes `name` as one level of a topic. `overhead` is the length of the rest of the topic, in bytes. A name that is
/// too long is truncated, and the first digits of `id` are appended.
pub fn encode_level(name: &str, overhead: usize, id: &str) -> String {
    let mut level = String::with_capacity(name.len());
    let capacity = TOPIC_BYTES_MAX.saturating_sub(overhead);
    let truncate_at = capacity.saturating_sub(1 + ID_DIGITS);
    let mut truncated_len = 0;
    for byte in name.bytes() {
        if is_plain(byte) {
            level.push(char::from(byte));
        } else {
            // Writing into a String cannot fail.
            let _ = write!(level, "%{byte:02X}");
        }
        if level.len() <= truncate_at {
            truncated_len = level.len();
        }
    }

    if level.len() > capacity || level.is_empty() {
        level.truncate(truncated_len);
        let _ = write!(level, "-{}", id.get(..ID_DIGITS).unwrap_or(id));
    }
    level
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'/' | b'+' | b'#' | b'|' | b'%' | b'\\')
}
