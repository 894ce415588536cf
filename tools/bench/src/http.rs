//! Parses the two kinds of HTTP/1.1 responses that the bench reads: a body of a known length, and server-sent events in
//! chunks (RFC 9112, section 7.1). Any status other than 200 is an error.

use anyhow::{Context, Result, bail, ensure};
use memchr::memmem;

use crate::record_generator::record_number;

/// Returns the header of a response in lower case, including the final empty line, or `None` if it is incomplete.
fn parse_head(bytes: &[u8]) -> Result<Option<String>> {
    let Some(end) = memmem::find(bytes, b"\r\n\r\n") else {
        return Ok(None);
    };
    ensure!(
        bytes.starts_with(b"HTTP/1.1 200 "),
        "the broker responded with {}",
        bytes.escape_ascii()
    );
    Ok(Some(
        str::from_utf8(&bytes[..end + 4])?.to_ascii_lowercase(),
    ))
}

/// Parses the first response. Returns its body and its whole length, or `None` if it is incomplete.
///
/// # Errors
/// When the status is not 200, or the response has no length.
pub fn parse_response(bytes: &[u8]) -> Result<Option<(&[u8], usize)>> {
    let Some(head) = parse_head(bytes)? else {
        return Ok(None);
    };
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length:"));
    let end = head.len()
        + length
            .context("a response without a length")?
            .trim()
            .parse::<usize>()?;
    Ok(bytes.get(head.len()..end).map(|body| (body, end)))
}

/// The parser of one stream of AKLight's server-sent events.
#[derive(Debug, Default)]
pub struct SseParser {
    has_head: bool,
    /// Whether the event `hello` has arrived. From then on, the stream misses no new record.
    pub is_subscribed: bool,
    // The received bytes that do not form a complete HTTP chunk yet.
    chunked: Vec<u8>,
    // The decoded chunk data that does not form a complete event yet.
    text: Vec<u8>,
}

impl SseParser {
    /// Parses the next bytes of the connection, and passes the serial number of each record to `sink`.
    ///
    /// # Errors
    /// When the status is not 200, or the stream ends or reports a gap.
    pub fn parse(&mut self, bytes: &[u8], sink: &mut dyn FnMut(u64)) -> Result<()> {
        self.chunked.extend_from_slice(bytes);
        if !self.has_head {
            let Some(head) = parse_head(&self.chunked)? else {
                return Ok(());
            };
            self.chunked.drain(..head.len());
            self.has_head = true;
        }

        while let Some(end) = memmem::find(&self.chunked, b"\r\n") {
            let length = usize::from_str_radix(str::from_utf8(&self.chunked[..end])?, 16)?;
            ensure!(length > 0, "the stream has ended");
            let Some(chunk) = self.chunked.get(end + 2..end + length + 4) else {
                break;
            };
            self.text.extend_from_slice(&chunk[..length]);
            self.chunked.drain(..end + length + 4);
        }

        let mut consumed = 0;
        while let Some(length) = memmem::find(&self.text[consumed..], b"\n\n") {
            let event = &self.text[consumed..][..length];
            let mut lines = event.split(|byte| *byte == b'\n');
            match lines.find_map(|line| line.strip_prefix(b"event: ")) {
                None => sink(parse_record_number(event).context("a record that was never sent")?),
                Some(b"hello") => self.is_subscribed = true,
                Some(b"alive") => {}
                Some(_) => bail!("the broker sent {}", event.escape_ascii()),
            }
            consumed += length + 2;
        }
        self.text.drain(..consumed);
        Ok(())
    }
}

fn parse_record_number(event: &[u8]) -> Option<u64> {
    const FIELD: &[u8] = b"\"data\":\"";
    record_number(&event[memmem::find(event, FIELD)? + FIELD.len()..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_complete_with_its_last_byte() {
        let input = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
        for end in 0..input.len() {
            assert_eq!(parse_response(&input[..end]).expect("parsed"), None);
        }
        assert_eq!(
            parse_response(input).expect("parsed"),
            Some((&b"{}"[..], input.len()))
        );
        assert!(parse_response(b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n").is_err());
    }

    fn parse_numbers(chunks: &[&str], step: usize) -> Result<Vec<u64>> {
        let mut input = String::from("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n");
        input.extend(
            chunks
                .iter()
                .map(|chunk| format!("{:x}\r\n{chunk}\r\n", chunk.len())),
        );

        let mut events = SseParser::default();
        let mut found = Vec::new();
        for chunk in input.as_bytes().chunks(step) {
            events.parse(chunk, &mut |number| found.push(number))?;
        }
        assert!(events.is_subscribed);
        Ok(found)
    }

    const HELLO: &str = "event: hello\nid: 0:0\ndata: {}\n\n";

    #[test]
    fn an_event_may_span_chunks() {
        let second = "00000001\"}\n\nid: 0:2\ndata: {\"data\":\"0000000000000002\"}\n\n";
        for step in [1_000, 7, 1] {
            let found = parse_numbers(
                &[HELLO, "id: 0:1\ndata: {\"data\":\"00000000", second],
                step,
            );
            assert_eq!(found.expect("parsed"), [1, 2]);
        }
    }

    #[test]
    fn a_gap_or_the_end_of_a_stream_is_an_error() {
        assert!(parse_numbers(&[HELLO, "event: gap\ndata: {}\n\n"], 7).is_err());
        assert!(parse_numbers(&[HELLO, ""], 7).is_err());
    }
}
