//! The driver for RabbitMQ, which is measured as a work queue only: a quorum queue on one node.
//!
//! The sender uses publisher confirms, which a quorum queue sends after a sync. The server pushes messages to the
//! worker, with a prefetch count of one batch. One `basic.ack` acknowledges a batch. AMQP defines no reply to
//! `basic.ack`, so the worker cannot wait until the server has processed it.
//!
//! RabbitMQ needs Erlang's port mapper, `epmd`. By default, Erlang starts `epmd` as a daemon that would outlive the
//! bench. The bench disables this automatic start, and runs its own `epmd` on a reserved port.

mod amqp;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use amqp::{Frame, Method, long_string, ok_method, parse_frame, put_method, short_string};
use anyhow::{Context, Result, bail, ensure};

use super::{
    BATCH_SIZE, ConsumeCodec, LoadShard, PublishCodec, QUEUE_NAME, QueueDriver, ReadSelection,
    ReceivedRecord, RecordSink, ServerAddresses, ServerConfig, SystemDriver, WorkerCodec,
    parse_frames,
};
use crate::connection::Connection;
use crate::programs::find_in_path;
use crate::record_generator::RecordGenerator;

/// The start script that Linux packages install. The script of the same name in `PATH` is not suitable, because it
/// switches to the user and the directories of the system-wide RabbitMQ service.
const PACKAGED_SCRIPT: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

/// The maximum size of a frame. It equals the size that RabbitMQ proposes.
const FRAME_BYTES_MAX: u32 = 128 << 10;

/// An unused 16-bit field that is the first argument of several AMQP methods.
const RESERVED: &[u8] = &[0, 0];

#[derive(Debug, Clone, Copy)]
pub struct RabbitMq;

impl SystemDriver for RabbitMq {
    fn name(&self) -> &'static str {
        "rabbitmq quorum"
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn program(&self) -> Option<PathBuf> {
        let packaged = Some(PathBuf::from(PACKAGED_SCRIPT)).filter(|script| script.is_file());
        find_in_path("epmd").and(packaged.or_else(|| find_in_path("rabbitmq-server")))
    }

    fn command(&self, program: &Path, server: &ServerConfig<'_>) -> Result<Command> {
        let ServerAddresses {
            clients,
            peers,
            service,
        } = server.own;
        let config = format!(
            "listeners.tcp.1 = {clients}\ndistribution.listener.interface = {}\n",
            peers.ip()
        );
        fs::write(server.dir.join("rabbitmq.conf"), config)?;

        let mut command = Command::new(program);
        for (name, file) in [
            ("RABBITMQ_CONFIG_FILE", "rabbitmq.conf"),
            ("RABBITMQ_ADVANCED_CONFIG_FILE", "advanced.config"),
            ("RABBITMQ_CONF_ENV_FILE", "rabbitmq-env.conf"),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", "enabled_plugins"),
            ("RABBITMQ_MNESIA_BASE", "data"),
            ("RABBITMQ_LOG_BASE", "log"),
        ] {
            command.env(name, server.dir.join(file));
        }

        command.env("HOME", server.dir).env("RABBITMQ_LOGS", "-");
        command.env("RABBITMQ_NODENAME", "bench@localhost");
        command.env("RABBITMQ_DIST_PORT", peers.port().to_string());
        command.env("ERL_EPMD_PORT", service.port().to_string());
        command.env("ERL_AFLAGS", "-start_epmd false");

        // With this variable, the script `exec`s the server, so that the bench measures and ends the right process.
        command.env("RUNNING_UNDER_SYSTEMD", "true");
        Ok(command)
    }

    fn sidecar(&self, own: ServerAddresses) -> Option<Command> {
        let mut command = Command::new(find_in_path("epmd")?);
        command.arg("-address").arg(own.service.ip().to_string());
        command.arg("-port").arg(own.service.port().to_string());
        Some(command)
    }

    /// Logs in, and opens channel 1.
    fn handshake(&self, conn: &mut Connection) -> Result<()> {
        exchange(conn, b"AMQP\x00\x00\x09\x01", amqp::START)?;
        let mut request = Vec::new();
        let login = long_string(b"\0guest\0guest");
        let arguments: [&[u8]; 4] = [
            &long_string(b""),
            &short_string("PLAIN"),
            &login,
            &short_string("en_US"),
        ];
        put_method(&mut request, amqp::START_OK, &arguments);
        exchange(conn, &request, amqp::TUNE)?;

        // The client requests at most one channel, and disables heartbeats.
        put_method(
            &mut conn.out,
            amqp::TUNE_OK,
            &[&[0, 1], &FRAME_BYTES_MAX.to_be_bytes(), &[0, 0]],
        );
        call(
            conn,
            amqp::OPEN,
            &[&short_string("/"), &short_string(""), &[0]],
        )?;
        call(conn, amqp::CHANNEL_OPEN, &[&short_string("")])
    }

    fn publisher(&self, load: &Arc<RecordGenerator>, shard: LoadShard) -> Box<dyn PublishCodec> {
        let mut prefix = Vec::new();
        // The default exchange routes a message to the queue that the routing key names.
        put_method(
            &mut prefix,
            amqp::PUBLISH,
            &[RESERVED, &short_string(""), &short_string(QUEUE_NAME), &[0]],
        );
        amqp::put_header(&mut prefix, load.payload_bytes());
        Box::new(ConfirmPublisher {
            load: Arc::clone(load),
            shard,
            prefix,
            sent: 0,
            confirmed: 0,
        })
    }

    fn queue(&self) -> Option<&dyn QueueDriver> {
        Some(self)
    }

    fn read_codec(
        &self,
        _load: &Arc<RecordGenerator>,
        _selection: ReadSelection,
    ) -> Option<Box<dyn ConsumeCodec>> {
        None
    }
}

impl QueueDriver for RabbitMq {
    fn create(&self, server: SocketAddr) -> Result<()> {
        const DURABLE: &[u8] = &[0b10];

        let mut conn = Connection::connect(server)?;
        self.handshake(&mut conn)?;
        let table = long_string(
            &[
                short_string("x-queue-type"),
                b"S".to_vec(),
                long_string(b"quorum"),
            ]
            .concat(),
        );
        call(
            &mut conn,
            amqp::QUEUE_DECLARE,
            &[RESERVED, &short_string(QUEUE_NAME), DURABLE, &table],
        )
    }

    fn worker(&self) -> Box<dyn WorkerCodec> {
        Box::<AmqpConsumer>::default()
    }
}

/// Sends an AMQP method, and waits until the server confirms it.
fn call(conn: &mut Connection, request_method: Method, arguments: &[&[u8]]) -> Result<()> {
    let mut request = Vec::new();
    put_method(&mut request, request_method, arguments);
    exchange(conn, &request, ok_method(request_method))
}

fn exchange(conn: &mut Connection, request: &[u8], expected: Method) -> Result<()> {
    conn.round_trip(request, |bytes| match parse_frame(bytes)? {
        None => Ok(None),
        Some((Frame::Method(found, _), length)) if found == expected => Ok(Some(length)),
        Some((found, _)) => bail!("the server sent {found:?}, but {expected:?} was expected"),
    })
}

/// A connection that sends messages with publisher confirms.
struct ConfirmPublisher {
    load: Arc<RecordGenerator>,
    shard: LoadShard,
    // The frames before the payload, which are the same for all messages.
    prefix: Vec<u8>,
    sent: u64,
    confirmed: u64,
}

impl PublishCodec for ConfirmPublisher {
    fn authenticate(&self, conn: &mut Connection) -> Result<()> {
        RabbitMq.handshake(conn)?;
        call(conn, amqp::CONFIRM_SELECT, &[&[0]])
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.prefix);
        amqp::put_body(out, |out| {
            self.load.payload(self.shard.record_number(self.sent), out)
        });
        self.sent += 1;
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, acked: &mut u64) -> Result<usize> {
        parse_frames(bytes, parse_frame, |found| {
            let Frame::Method(amqp::ACK, arguments) = found else {
                bail!("not a confirmation: {found:?}");
            };

            // Delivery tags number the messages from 1. If the flag after the tag is set, all earlier messages are
            // confirmed too.
            let (tag, flag) = amqp::parse_tag(arguments)?;
            let is_next = tag == self.confirmed + 1 || (flag == [1] && tag > self.confirmed);
            ensure!(
                is_next,
                "message {tag} was confirmed after message {}",
                self.confirmed
            );
            *acked += tag - self.confirmed;
            self.confirmed = tag;
            Ok(())
        })
    }
}

#[derive(Default)]
struct AmqpConsumer {
    requested: u64,
    received: u64,
    last_tag: u64,
}

impl WorkerCodec for AmqpConsumer {
    fn open(&self, conn: &mut Connection) -> Result<()> {
        RabbitMq.handshake(conn)?;
        // The prefetch count is one batch, and the prefetch size is unlimited.
        call(
            conn,
            amqp::QOS,
            &[&[0; 4], &u16::try_from(BATCH_SIZE)?.to_be_bytes(), &[0]],
        )
    }

    // Only the first call sends a request to the server. From then on, the server pushes a new message for each
    // acknowledged message.
    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        if self.requested == 0 {
            let queue = short_string(QUEUE_NAME);
            let tag = short_string("bench");
            put_method(
                out,
                amqp::CONSUME,
                &[RESERVED, &queue, &tag, &[0], &long_string(b"")],
            );
        }
        self.requested += count;
    }

    fn ack(&mut self, out: &mut Vec<u8>) {
        put_method(out, amqp::ACK, &[&self.last_tag.to_be_bytes(), &[1]]);
    }

    fn is_idle(&self) -> bool {
        self.received >= self.requested
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, parse_frame, |found| {
            match found {
                Frame::Method(amqp::DELIVER, [name_bytes, rest @ ..]) => {
                    let rest = rest
                        .get(usize::from(*name_bytes)..)
                        .context("truncated delivery")?;
                    self.last_tag = amqp::parse_tag(rest)?.0;
                }
                Frame::Method(found, _) => {
                    ensure!(
                        found == ok_method(amqp::CONSUME),
                        "the server sent the method {found:?}"
                    );
                }
                Frame::Header => {}
                Frame::Body(payload) => {
                    sink(ReceivedRecord::from_payload(payload));
                    self.received += 1;
                }
            }
            Ok(())
        })
    }
}
