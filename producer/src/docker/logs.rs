//! Extracts the last output of a container from the container engine's reply, without any I/O.
//!
//! If the container has no terminal, the engine puts a header before each piece of output: one byte for the stream (1
//! is standard output, 2 is standard error), three zero bytes, and four bytes with the length of the piece.
//!
//! Source: <https://docs.docker.com/reference/api/engine/version/v1.52/#tag/Container/operation/ContainerAttach>.

/// The maximum number of lines of a container's output that are reported.
pub const LOG_LINES_MAX: usize = 10;

/// The maximum number of characters that are reported from a container's output. There is a limit because the output
/// becomes part of an event record. Longer output is cut at the beginning, because the last characters show why the
/// container ended.
const CHARS_MAX: usize = 1_000;

const HEAD_BYTES: usize = 8;

/// The text that precedes the token in a login link. AKLight's own containers print such links, and the token grants
/// all permissions. So the token is removed from the output, because every viewer can read the resulting record.
const LOGIN_TOKEN_PREFIX: &str = "#login=";

/// Returns the last lines of a container's output, without colours, empty lines and the tokens of login links.
#[must_use]
pub fn last_lines(response: &[u8]) -> String {
    let text = String::from_utf8_lossy(&strip_frames(response)).into_owned();
    let text = strip_control(&text);
    let lines = text.lines().map(|line| line.split(LOGIN_TOKEN_PREFIX).next().unwrap_or_default());
    let lines: Vec<&str> = lines.map(str::trim_end).filter(|line| !line.is_empty()).collect();
    let last = lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n");
    let skipped = last.chars().count().saturating_sub(CHARS_MAX);
    last.chars().skip(skipped).collect()
}

/// The container engine may send a container's output in frames, each with a header. Removes the headers and joins the
/// frames. Returns the output unchanged if it has no headers.
fn strip_frames(response: &[u8]) -> Vec<u8> {
    let mut rest = response;
    let mut text = Vec::with_capacity(response.len());
    while let Some((head, remainder)) = rest.split_at_checked(HEAD_BYTES) {
        let [0..=2, 0, 0, 0, a, b, c, d] = *head else { return response.to_vec() };
        let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        let length = length.min(remainder.len());
        text.extend_from_slice(&remainder[..length]);
        rest = &remainder[length..];
    }
    if text.is_empty() { response.to_vec() } else { text }
}

/// Removes terminal control sequences (`ESC [`, numbers and a letter) and other control characters from a text.
fn strip_control(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\u{1b}' => {
                if chars.next_if_eq(&'[').is_some() {
                    while chars.next().is_some_and(|c| !('@'..='~').contains(&c)) {}
                }
            }
            '\t' => out.push(' '),
            '\n' => out.push('\n'),
            c if c.is_control() => {}
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(pieces: &[&str]) -> Vec<u8> {
        let mut response = Vec::new();
        for piece in pieces {
            let length = u32::try_from(piece.len()).expect("short").to_be_bytes();
            response.extend([2, 0, 0, 0]);
            response.extend(length);
            response.extend(piece.as_bytes());
        }
        response
    }

    #[test]
    fn the_last_lines_are_extracted_with_and_without_frames() {
        let pieces = ["starting\n", "\u{1b}[31mfatal:\u{1b}[0m no such\tfile\r\n", "\n"];
        let expected = "starting\nfatal: no such file";
        assert_eq!(last_lines(&framed(&pieces)), expected);
        assert_eq!(last_lines(pieces.concat().as_bytes()), expected);
        assert_eq!(last_lines(b""), "");
        assert_eq!(last_lines(&framed(&["cut off"])[..12]), "cut");
    }

    #[test]
    fn the_token_of_a_login_link_is_removed() {
        assert_eq!(last_lines(b"open http://a/#login=x.y.z\nfailed"), "open http://a/\nfailed");
    }

    #[test]
    fn long_output_is_truncated() {
        let lines: Vec<String> = (0..50).map(|n| format!("line {n}")).collect();
        assert_eq!(last_lines(lines.join("\n").as_bytes()).lines().count(), LOG_LINES_MAX);
        let long = "x".repeat(100_000) + "end";
        let tail = last_lines(long.as_bytes());
        assert!(tail.len() == CHARS_MAX && tail.ends_with("end"));
    }
}
