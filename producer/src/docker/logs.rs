//! Shortens a container's output to what is reported in an event, and removes AKLight's secrets from it.

use aklight_common::text::without_escape_sequences;
use memchr::memmem;

/// The maximum number of lines of a container's output that are reported.
pub const LOG_LINES_MAX: usize = 10;

/// The maximum number of characters that are reported from a container's output. There is a limit because the output
/// becomes part of an event record. Longer output is truncated at the beginning, because the last characters show why
/// the container exited.
const CHARS_MAX: usize = 1_000;

/// The text that precedes the token in a login link. AKLight's own containers print such links, and the token grants
/// all permissions. So the token is removed from the output, because others can read the resulting record.
const LOGIN_TOKEN_PREFIX: &str = "#login=";

/// Returns the last lines of a container's output, without colours, empty lines and the tokens of login links.
pub fn last_lines(output: &[u8]) -> String {
    let mut output = output.to_vec();
    remove_login_tokens(&mut output);

    let lines: Vec<String> = String::from_utf8_lossy(&output)
        .lines()
        .map(|line| {
            without_escape_sequences(line)
                .replace('\t', " ")
                .trim_end()
                .to_owned()
        })
        .filter(|line| !line.is_empty())
        .collect();
    let last = lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n");
    let skipped = last.chars().count().saturating_sub(CHARS_MAX);
    last.chars().skip(skipped).collect()
}

/// Removes the frame headers from a container's output. Returns the output unchanged if it has none, as with a
/// terminal.
///
/// A header has one byte for the stream, three zero bytes, and four bytes with the length of the frame. Source:
/// <https://docs.docker.com/reference/api/engine/version/v1.52/#tag/Container/operation/ContainerAttach>.
pub fn join_frames(body: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    let mut rest = body;
    while let Some((header, after)) = rest.split_first_chunk::<8>() {
        let [0..=2, 0, 0, 0, length @ ..] = *header else {
            return body.to_vec();
        };
        let length = after.len().min(u32::from_be_bytes(length) as usize);
        output.extend_from_slice(&after[..length]);
        rest = &after[length..];
    }

    if output.is_empty() {
        body.to_vec()
    } else {
        output
    }
}

/// Removes the token of each login link from a container's output.
pub fn remove_login_tokens(output: &mut Vec<u8>) {
    let is_token = |byte: &&u8| byte.is_ascii_alphanumeric() || b"._-=%".contains(byte);
    let mut kept = Vec::new();
    let mut rest = output.as_slice();
    while let Some(start) = memmem::find(rest, LOGIN_TOKEN_PREFIX.as_bytes()) {
        kept.extend_from_slice(&rest[..start]);
        rest = &rest[start + LOGIN_TOKEN_PREFIX.len()..];
        rest = &rest[rest.iter().take_while(is_token).count()..];
    }

    if rest.len() < output.len() {
        kept.extend_from_slice(rest);
        *output = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_sequences_and_empty_lines_are_removed() {
        let pieces = [
            "starting\n",
            "\u{1b}[31mfatal:\u{1b}[0m no such\tfile\r\n",
            "\n",
        ];
        let expected = "starting\nfatal: no such file";
        assert_eq!(last_lines(pieces.concat().as_bytes()), expected);
        assert_eq!(last_lines(b""), "");
    }

    #[test]
    fn the_token_of_a_login_link_is_removed() {
        assert_eq!(
            last_lines(b"open http://a/#login=x.y.z\nfailed"),
            "open http://a/\nfailed"
        );
    }

    #[test]
    fn long_output_is_truncated() {
        let lines: Vec<String> = (0..50).map(|n| format!("line {n}")).collect();
        assert_eq!(
            last_lines(lines.join("\n").as_bytes()).lines().count(),
            LOG_LINES_MAX
        );
        let long = "x".repeat(100_000) + "end";
        let tail = last_lines(long.as_bytes());
        assert!(tail.len() == CHARS_MAX && tail.ends_with("end"));
    }
}
