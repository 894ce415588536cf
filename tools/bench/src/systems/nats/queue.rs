//! A work queue in NATS: a JetStream stream with the retention `workqueue`, and a pull consumer.
//!
//! Such a stream requires an acknowledgement for each message. The worker requests a confirmation only for the last
//! acknowledgement of a batch, because the server handles acknowledgements in order.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, ensure};
use serde_json::json;

use super::{CREATE_TIMEOUT_MS, Nats, ServerMessage, is_error, parse_message, request};
use crate::connection::Connection;
use crate::load::Load;
use crate::systems::{
    LoadShard, PublishCodec, QUEUE_NAME, QueueDriver, ReceivedRecord, SystemDriver, WorkerCodec,
};

const CONSUMER: &str = "workers";

/// The subjects on which the worker receives messages (subscription 1) and confirmations (subscription 2).
const MESSAGES: &str = "_INBOX.m";
const CONFIRMATIONS: &str = "_INBOX.c";

impl QueueDriver for Nats {
    fn create(&self, server: SocketAddr) -> anyhow::Result<()> {
        let stream = json!({ "name": QUEUE_NAME, "subjects": [QUEUE_NAME], "retention": "workqueue", "storage": "file" });
        let config =
            json!({ "durable_name": CONSUMER, "ack_policy": "explicit", "max_ack_pending": -1 });
        let consumer = json!({ "stream_name": QUEUE_NAME, "config": config });
        for (subject, body) in [
            (format!("$JS.API.STREAM.CREATE.{QUEUE_NAME}"), stream),
            (format!("$JS.API.CONSUMER.DURABLE.CREATE.{QUEUE_NAME}.{CONSUMER}"), consumer),
        ] {
            let response = request(
                &mut self.connect(server, CREATE_TIMEOUT_MS)?,
                &subject,
                &body.to_string(),
            )?;
            ensure!(
                !is_error(&response),
                "the response to {subject} is {}",
                response.escape_ascii()
            );
        }
        Ok(())
    }

    fn sender(&self, load: &Arc<Load>) -> Box<dyn PublishCodec> {
        self.publisher(load, LoadShard::ALL)
    }

    fn worker(&self) -> Box<dyn WorkerCodec> {
        Box::<PullConsumer>::default()
    }
}

#[derive(Default)]
struct PullConsumer {
    // The encoded acknowledgement commands for the messages received so far. `ack` sends them.
    acks: Vec<u8>,
    // The number of messages and confirmations that have not arrived yet.
    outstanding: u64,
}

/// The end of a command that publishes an empty message.
const EMPTY: &[u8] = b" 0\r\n\r\n";

impl WorkerCodec for PullConsumer {
    fn open(&self, conn: &mut Connection) -> anyhow::Result<()> {
        Nats::JetStream.handshake(conn)?;
        Ok(write!(conn.out, "SUB {MESSAGES} 1\r\nSUB {CONFIRMATIONS} 2\r\n")?)
    }

    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let body = count.to_string();
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{QUEUE_NAME}.{CONSUMER}");
        // Writing to a Vec cannot fail, here and below.
        let _ = write!(out, "PUB {subject} {MESSAGES} {}\r\n{body}\r\n", body.len());
        self.outstanding += count;
    }

    fn ack(&mut self, out: &mut Vec<u8>) {
        let Some(acks) = self.acks.strip_suffix(EMPTY) else { return };
        out.extend_from_slice(acks);
        let _ = write!(out, " {CONFIRMATIONS}");
        out.extend_from_slice(EMPTY);
        self.acks.clear();
        self.outstanding += 1;
    }

    fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    fn parse(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        sink: &mut dyn FnMut(ReceivedRecord<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some((parsed, length)) = parse_message(&bytes[consumed..])? {
            match parsed {
                ServerMessage::Message { subscription, reply, body } => {
                    self.outstanding = self
                        .outstanding
                        .checked_sub(1)
                        .context("a message that was not requested")?;
                    if subscription == b"1" {
                        let whole = &bytes[consumed..][..length];
                        ensure!(!reply.is_empty(), "the server sent {}", whole.escape_ascii());
                        for part in [b"PUB ", reply, EMPTY] {
                            self.acks.extend_from_slice(part);
                        }
                        sink(ReceivedRecord::from_payload(body));
                    }
                }
                ServerMessage::Ping => out.extend_from_slice(b"PONG\r\n"),
                ServerMessage::Pong | ServerMessage::Ignored => {}
            }
            consumed += length;
        }
        Ok(consumed)
    }
}
