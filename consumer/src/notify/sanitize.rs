//! Makes untrusted text safe to show in a chat, so that it cannot mention users or contain links.
//!
//! Any client that may send records can choose topics and units, and chats give some texts a special meaning.
//! `<!channel>` and `@everyone` notify all members, and `<https://…|click here>` hides where a link leads. [`chat`]
//! breaks these with a zero-width character (U+200B), so that every message can be shown in any chat. Other markup is
//! escaped as each service requires: [`slack`], [`discord`], [`whatsapp`].

/// An invisible character that is put between other characters, so that a chat does not interpret them as a mention or
/// a link.
const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Disables the mentions and links in a text, for any chat service. Converting a text a second time does
/// not change it.
pub fn chat(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        out.push(c);
        let rest = &text[at + c.len_utf8()..];
        let starts_markup = match c {
            '@' => true,
            // A `<` may begin a link or a mention. It is a comparison if a blank, a digit or `=` follows.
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
pub fn slack(text: &str) -> String {
    chat(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Escapes a text for Discord, whose markdown accepts a backslash before any symbol. Source:
/// <https://docs.discord.com/developers/reference#message-formatting>.
pub fn discord(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut begins_line = true;
    for c in chat(text).chars() {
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
pub fn whatsapp(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut within_word = false;
    for c in chat(text).chars() {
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
    fn no_mention_and_no_link_is_left_for_any_service() {
        for escape in [chat, slack, discord, whatsapp] {
            for mention in MENTIONS {
                let shown = escape(&format!("metrics/a is 5 {mention}, limit > 3"));
                for sign in ["<!", "<@", "<h", "@e", "@h", "@U", "@&", "://"] {
                    assert!(!shown.contains(sign), "{sign} in {shown}");
                }
            }
        }
    }

    #[test]
    fn plain_text_is_unchanged() {
        let text = "metrics/docker/my_app-1/cpu is 5.0 %, limit < 10, 12:30";
        assert_eq!(chat(text), text);
        assert_eq!(whatsapp(text), text);
        assert_eq!(chat(&chat("<@x>")), chat("<@x>"));
        assert_eq!(slack("a < 10 & b"), "a &lt; 10 &amp; b");
    }

    #[test]
    fn markup_is_escaped() {
        assert_eq!(
            discord("*a* _b_ ||c||\n# d\n - e-f"),
            "\\*a\\* \\_b\\_ \\|\\|c\\|\\|\n\\# d\n \\- e-f"
        );
        assert_eq!(whatsapp("*a* b_c"), "*\u{200b}a* b_c");
    }
}
