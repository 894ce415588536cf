//! A work queue in Redis: a stream with a consumer group.
//!
//! `XADD` sends and `XREADGROUP` receives. `XACK` acknowledges messages, and `XDEL` removes them from the stream. One
//! `XACK` and one `XDEL` name all messages of a batch, which is the cheapest form for Redis.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{bail, ensure};

use super::{EntryParser, Redis};
use crate::connection::Connection;
use crate::load::Load;
use crate::systems::resp::{Token, bulk, command, token};
use crate::systems::{
    LoadShard, PublishCodec, QUEUE_NAME, QueueDriver, ReceivedRecord, SystemDriver, WorkerCodec,
};

const STREAM: &[u8] = QUEUE_NAME.as_bytes();
const GROUP: &[u8] = b"workers";

impl QueueDriver for Redis {
    fn create(&self, server: SocketAddr) -> anyhow::Result<()> {
        let mut request = Vec::new();
        command(&mut request, &[b"XGROUP", b"CREATE", STREAM, GROUP, b"0", b"MKSTREAM"]);
        Connection::connect(server)?
            .round_trip(&request, |bytes| Ok(token(bytes)?.map(|(_, length)| length)))
    }

    fn sender(&self, load: &Arc<Load>) -> Box<dyn PublishCodec> {
        self.publisher(load, LoadShard::ALL)
    }

    fn worker(&self) -> Box<dyn WorkerCodec> {
        Box::new(GroupReader {
            entries: EntryParser::new(1),
            header_tokens: 0,
            is_reading: false,
            ids: Vec::new(),
            unacked: 0,
            counts: VecDeque::new(),
        })
    }
}

struct GroupReader {
    entries: EntryParser,
    // The number of tokens parsed so far in the header of the current response, which is `*1 *2 $stream *n`.
    header_tokens: usize,
    is_reading: bool,
    // The ids of the messages that are received but not acknowledged, encoded as command arguments. `unacked` counts
    // them.
    ids: Vec<u8>,
    unacked: usize,
    // For each outstanding `XACK` or `XDEL`, the message count that is expected in the reply.
    counts: VecDeque<usize>,
}

impl WorkerCodec for GroupReader {
    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let count = count.to_string();
        let reader: [&[u8]; 4] = [b"XREADGROUP", b"GROUP", GROUP, b"bench"];
        let options: [&[u8]; 7] =
            [b"COUNT", count.as_bytes(), b"BLOCK", b"0", b"STREAMS", STREAM, b">"];
        command(out, &[&reader[..], &options].concat());
        self.is_reading = true;
    }

    fn ack(&mut self, out: &mut Vec<u8>) {
        let commands: [&[&[u8]]; 2] = [&[b"XACK", STREAM, GROUP], &[b"XDEL", STREAM]];
        for args in commands {
            out.extend_from_slice(format!("*{}\r\n", args.len() + self.unacked).as_bytes());
            args.iter().for_each(|arg| bulk(out, arg));
            out.extend_from_slice(&self.ids);
            self.counts.push_back(self.unacked);
        }
        self.ids.clear();
        self.unacked = 0;
    }

    fn is_idle(&self) -> bool {
        !self.is_reading && self.counts.is_empty()
    }

    fn parse(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        sink: &mut dyn FnMut(ReceivedRecord<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some((found, length)) = token(&bytes[consumed..])? {
            consumed += length;
            match (self.header_tokens, found) {
                (0, Token::Number(count)) => {
                    let expected = self.counts.pop_front();
                    ensure!(
                        expected == Some(count.try_into()?),
                        "it acknowledged {count} of {expected:?} messages"
                    );
                }
                (0 | 1, Token::Array(_)) | (2, Token::Bulk(_)) => self.header_tokens += 1,
                (3, Token::Array(count @ 1..)) => {
                    self.header_tokens += 1;
                    self.entries.begin(count);
                }
                (4, _) => {
                    let left = self.entries.remaining;
                    self.entries.parse(found, sink)?;
                    if self.entries.remaining < left {
                        bulk(&mut self.ids, &self.entries.last_id);
                        self.unacked += 1;
                    }
                    if self.entries.remaining == 0 {
                        (self.header_tokens, self.is_reading) = (0, false);
                    }
                }
                _ => bail!("not a response to XREADGROUP: {found:?}"),
            }
        }
        Ok(consumed)
    }
}
