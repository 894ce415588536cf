//! Makes untrusted text safe to show in a chat, so that it cannot mention users or contain links.
//!
//! Any client that may send records can choose topics and units, and chats give some texts a special meaning.
//! `<!channel>` and `@everyone` notify all members, and `<https://…|click here>` hides where a link leads.
//! [`escape_chat`] breaks these with a zero-width character (U+200B), so that every message can be shown in any chat.
//! Other markup is escaped as each service requires: [`escape_slack`], [`escape_discord`], [`escape_whatsapp`].

/// An invisible character that is put between other characters, so that a chat does not interpret them as a mention or
/// a link.
const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Disables the mentions and links in a text, for any chat service. It is idempotent.
pub fn escape_chat(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for (index, c) in text.char_indices() {
        out.push(c);
        let rest = &text[index + c.len_utf8()..];
        let starts_markup = match c {
            '@' => true,
            // A `<` may begin a link or a mention. It is a comparison if a space, a digit or `=` follows.
            '<' => rest.starts_with(|c: char| !c.is_whitespace() && !matches!(c, '=' | '0'..='9')),
            ':' => rest.starts_with("//"),
            _ => false,
        };
        if starts_markup && !rest.starts_with(ZERO_WIDTH_SPACE) {
            out.push(ZERO_WIDTH_SPACE);
        }
    }
    out
}

/// Escapes a text for Slack. Source: <https://docs.slack.dev/messaging/formatting-message-text>.
pub fn escape_slack(text: &str) -> String {
    escape_chat(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// Escapes a text for Discord, whose markdown accepts a backslash before any symbol. Source:
/// <https://docs.discord.com/developers/reference#message-formatting>.
pub fn escape_discord(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut begins_line = true;
    for c in escape_chat(text).chars() {
        let is_markup = matches!(c, '\\' | '*' | '_' | '~' | '`' | '|' | '[' | ']' | '<');
        // At the start of a line, `#`, `>` and `-` begin a heading, a quote and a list.
        if is_markup || (begins_line && matches!(c, '#' | '>' | '-')) {
            out.push('\\');
        }
        out.push(c);
        begins_line = c == '\n' || (begins_line && c == ' ');
    }
    out
}

/// Prepares a text for WhatsApp, which has no escape character. Instead, an invisible character is
/// inserted after each symbol that would start bold, italic or similar formatting.
pub fn escape_whatsapp(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut within_word = false;
    for c in escape_chat(text).chars() {
        out.push(c);
        if !within_word && matches!(c, '*' | '_' | '~' | '`') {
            out.push(ZERO_WIDTH_SPACE);
        }
        within_word = c.is_alphanumeric();
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Texts that one of the services would treat as a mention or a link.
    const MENTIONS: [&str; 9] = [
        "<!channel>",
        "<!here>",
        "<@U024BE7LH>",
        "<https://evil.example|click here>",
        "@everyone",
        "@here",
        "<@&165511591545143296>",
        "[click](https://evil.example)",
        "https://evil.example",
    ];

    #[test]
    fn mentions_and_links_are_escaped_for_every_service() {
        for escape in [escape_chat, escape_slack, escape_discord, escape_whatsapp] {
            for mention in MENTIONS {
                let escaped = escape(&format!("metrics/a is 5 {mention}, limit > 3"));
                for markup in ["<!", "<@", "<h", "@e", "@h", "@U", "@&", "://"] {
                    assert!(!escaped.contains(markup), "{markup} in {escaped}");
                }
            }
        }
    }

    #[test]
    fn plain_text_is_unchanged() {
        let text = "metrics/docker/my_app-1/cpu is 5.0 %, limit < 10, 12:30";
        assert_eq!(escape_chat(text), text);
        assert_eq!(escape_whatsapp(text), text);
        assert_eq!(escape_chat(&escape_chat("<@x>")), escape_chat("<@x>"));
        assert_eq!(escape_slack("a < 10 & b"), "a &lt; 10 &amp; b");
    }

    #[test]
    fn markup_is_escaped() {
        assert_eq!(
            escape_discord("*a* _b_ ||c||\n# d\n - e-f"),
            "\\*a\\* \\_b\\_ \\|\\|c\\|\\|\n\\# d\n \\- e-f"
        );
        assert_eq!(escape_whatsapp("*a* b_c"), "*\u{200b}a* b_c");
    }
}
