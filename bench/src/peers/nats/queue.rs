//! A work queue in NATS: a JetStream stream with the retention `workqueue`, and a pull consumer.
//!
//! Such a stream requires an acknowledgement for each message. The worker asks the server to confirm only the last
//! acknowledgement of a batch, because the server handles acknowledgements in order.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, ensure};
use serde_json::json;

use super::{CREATE_MS, Nats, Said, is_refused, request, said};
use crate::load::Load;
use crate::peers::{Found, Publisher, QUEUE, Queue, Share, Way, Worker};
use crate::wire::Wire;

const CONSUMER: &str = "workers";

/// The subjects on which the worker receives messages (subscription 1) and confirmations (subscription 2).
const MESSAGES: &str = "_INBOX.m";
const CONFIRMATIONS: &str = "_INBOX.c";

impl Queue for Nats {
    fn create(&self, server: SocketAddr) -> anyhow::Result<()> {
        let stream = json!({ "name": QUEUE, "subjects": [QUEUE], "retention": "workqueue", "storage": "file" });
        let config =
            json!({ "durable_name": CONSUMER, "ack_policy": "explicit", "max_ack_pending": -1 });
        let consumer = json!({ "stream_name": QUEUE, "config": config });
        for (subject, body) in [
            (format!("$JS.API.STREAM.CREATE.{QUEUE}"), stream),
            (format!("$JS.API.CONSUMER.DURABLE.CREATE.{QUEUE}.{CONSUMER}"), consumer),
        ] {
            let answer =
                request(&mut self.connect(server, CREATE_MS)?, &subject, &body.to_string())?;
            ensure!(!is_refused(&answer), "the answer to {subject} is {}", answer.escape_ascii());
        }
        Ok(())
    }

    fn sender(&self, load: &Arc<Load>) -> Box<dyn Publisher> {
        self.publisher(load, Share::WHOLE)
    }

    fn worker(&self) -> Box<dyn Worker> {
        Box::<Puller>::default()
    }
}

#[derive(Default)]
struct Puller {
    // The encoded acknowledgement commands for the messages received so far. `finish` sends them.
    acks: Vec<u8>,
    // The number of messages and confirmations that have not arrived yet.
    due: u64,
}

/// The end of a command that publishes an empty message.
const EMPTY: &[u8] = b" 0\r\n\r\n";

impl Worker for Puller {
    fn open(&self, wire: &mut Wire) -> anyhow::Result<()> {
        Nats::JetStream.greet(wire)?;
        Ok(write!(wire.out, "SUB {MESSAGES} 1\r\nSUB {CONFIRMATIONS} 2\r\n")?)
    }

    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let body = count.to_string();
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{QUEUE}.{CONSUMER}");
        // Writing to a Vec cannot fail, here and below.
        let _ = write!(out, "PUB {subject} {MESSAGES} {}\r\n{body}\r\n", body.len());
        self.due += count;
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        let Some(acks) = self.acks.strip_suffix(EMPTY) else { return };
        out.extend_from_slice(acks);
        let _ = write!(out, " {CONFIRMATIONS}");
        out.extend_from_slice(EMPTY);
        self.acks.clear();
        self.due += 1;
    }

    fn is_answered(&self) -> bool {
        self.due == 0
    }

    fn take(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some((said, length)) = said(&bytes[consumed..])? {
            match said {
                Said::Message { subscription, reply, body } => {
                    self.due =
                        self.due.checked_sub(1).context("a message that was not requested")?;
                    if subscription == b"1" {
                        let whole = &bytes[consumed..][..length];
                        ensure!(!reply.is_empty(), "the server sent {}", whole.escape_ascii());
                        for part in [b"PUB ", reply, EMPTY] {
                            self.acks.extend_from_slice(part);
                        }
                        sink(Found::bare(body));
                    }
                }
                Said::Ping => out.extend_from_slice(b"PONG\r\n"),
                Said::Pong | Said::Nothing => {}
            }
            consumed += length;
        }
        Ok(consumed)
    }
}
