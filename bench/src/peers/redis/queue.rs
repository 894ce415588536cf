//! A work queue in Redis: a stream with a consumer group.
//!
//! `XADD` sends and `XREADGROUP` receives. `XACK` finishes messages, and `XDEL` removes them from the stream. One
//! `XACK` and one `XDEL` name all messages of a batch, which is the cheapest form for Redis.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{bail, ensure};

use super::{Entries, Redis};
use crate::load::Load;
use crate::peers::resp::{Token, bulk, command, token};
use crate::peers::{Found, Publisher, QUEUE, Queue, Share, Way, Worker};
use crate::wire::Wire;

const STREAM: &[u8] = QUEUE.as_bytes();
const GROUP: &[u8] = b"workers";

impl Queue for Redis {
    fn create(&self, server: SocketAddr) -> anyhow::Result<()> {
        let mut request = Vec::new();
        command(&mut request, &[b"XGROUP", b"CREATE", STREAM, GROUP, b"0", b"MKSTREAM"]);
        Wire::connect(server)?.ask(&request, |bytes| Ok(token(bytes)?.map(|(_, length)| length)))
    }

    fn sender(&self, load: &Arc<Load>) -> Box<dyn Publisher> {
        self.publisher(load, Share::WHOLE)
    }

    fn worker(&self) -> Box<dyn Worker> {
        Box::new(GroupReader {
            entries: Entries::new(1),
            heads: 0,
            is_reading: false,
            ids: Vec::new(),
            held: 0,
            counts: VecDeque::new(),
        })
    }
}

struct GroupReader {
    entries: Entries,
    // The number of tokens parsed so far in the header of the current answer, which is `*1 *2 $stream *n`.
    heads: usize,
    is_reading: bool,
    // The ids of the messages that are received but not finished, encoded as command arguments. `held` counts them.
    ids: Vec<u8>,
    held: usize,
    // For each unanswered `XACK` or `XDEL`, the message count that is expected in the reply.
    counts: VecDeque<usize>,
}

impl Worker for GroupReader {
    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let count = count.to_string();
        let reader: [&[u8]; 4] = [b"XREADGROUP", b"GROUP", GROUP, b"bench"];
        let wanted: [&[u8]; 7] =
            [b"COUNT", count.as_bytes(), b"BLOCK", b"0", b"STREAMS", STREAM, b">"];
        command(out, &[&reader[..], &wanted].concat());
        self.is_reading = true;
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        let commands: [&[&[u8]]; 2] = [&[b"XACK", STREAM, GROUP], &[b"XDEL", STREAM]];
        for words in commands {
            out.extend_from_slice(format!("*{}\r\n", words.len() + self.held).as_bytes());
            words.iter().for_each(|word| bulk(out, word));
            out.extend_from_slice(&self.ids);
            self.counts.push_back(self.held);
        }
        self.ids.clear();
        self.held = 0;
    }

    fn is_answered(&self) -> bool {
        !self.is_reading && self.counts.is_empty()
    }

    fn take(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some((found, length)) = token(&bytes[consumed..])? {
            consumed += length;
            match (self.heads, found) {
                (0, Token::Number(count)) => {
                    let due = self.counts.pop_front();
                    ensure!(
                        due == Some(count.try_into()?),
                        "it finished {count} of {due:?} messages"
                    );
                }
                (0 | 1, Token::Array(_)) | (2, Token::Bulk(_)) => self.heads += 1,
                (3, Token::Array(count @ 1..)) => {
                    self.heads += 1;
                    self.entries.begin(count);
                }
                (4, _) => {
                    let left = self.entries.left;
                    self.entries.take(found, sink)?;
                    if self.entries.left < left {
                        bulk(&mut self.ids, &self.entries.last_id);
                        self.held += 1;
                    }
                    if self.entries.left == 0 {
                        (self.heads, self.is_reading) = (0, false);
                    }
                }
                _ => bail!("not an answer to XREADGROUP: {found:?}"),
            }
        }
        Ok(consumed)
    }
}
