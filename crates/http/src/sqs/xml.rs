//! Text in XML, for the responses and the errors of the Query protocol.

/// Whether XML 1.0 can hold a character (section 2.2). SQS allows the same ones in a message.
pub(super) fn is_xml_char(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Escapes text. A parser would change a literal carriage return to a line feed.
pub(super) fn escape(text: &str) -> String {
    let text = text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    text.replace('\r', "&#xD;")
        .replace(|c| !is_xml_char(c), "\u{fffd}")
}
