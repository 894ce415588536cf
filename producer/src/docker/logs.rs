//! Removes escape sequences and AKLight's secrets from what a container or its health check has printed.

use aklight_common::text::without_escape_sequences;
use memchr::memmem;

/// The text that precedes the token in a login link. AKLight's own containers print such links, and the token grants
/// all permissions. So the token is removed from the output, because others can read the resulting record.
const LOGIN_TOKEN_PREFIX: &str = "#login=";

/// Returns the output without colours, empty lines and the tokens of login links.
pub fn plain_text(output: &[u8]) -> String {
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
    lines.join("\n")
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
        assert_eq!(plain_text(pieces.concat().as_bytes()), expected);
        assert_eq!(plain_text(b""), "");
    }

    #[test]
    fn the_token_of_a_login_link_is_removed() {
        assert_eq!(
            plain_text(b"open http://a/#login=x.y.z\nfailed"),
            "open http://a/\nfailed"
        );
    }
}
