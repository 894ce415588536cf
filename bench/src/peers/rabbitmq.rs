//! The driver for RabbitMQ 3.10, which is measured as a work queue only: a quorum queue on one node.
//!
//! The sender uses publisher confirms, which a quorum queue sends after a sync. The server pushes messages to the
//! worker, up to one batch ahead. One `basic.ack` finishes a batch. AMQP defines no reply to `basic.ack`, so the worker
//! cannot wait until the server has processed it.
//!
//! RabbitMQ needs Erlang's port mapper, `epmd`. By default, Erlang starts `epmd` as a daemon that would outlive the
//! bench. The bench disables this automatic start, and runs its own `epmd` on a reserved port.

mod amqp;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};

use super::{
    BATCH, Feed, Found, Member, Publisher, QUEUE, Queue, Setup, Share, Taken, Wanted, Way, Worker,
};
use crate::load::Load;
use crate::programs::on_path;
use crate::wire::Wire;
use amqp::{Frame, Method, frame, long, method, ok, short};

/// The start script that Linux packages install. The script of the same name in `PATH` is not suitable, because it
/// switches to the user and the folders of the system-wide RabbitMQ service.
const PACKAGED: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

/// The maximum size of a frame. It equals the size that RabbitMQ proposes.
const FRAME_BYTES_MAX: u32 = 128 << 10;

/// An unused 16-bit field that is the first argument of several AMQP methods (commands).
const RESERVED: &[u8] = &[0, 0];

/// RabbitMQ with a quorum queue.
#[derive(Debug, Clone, Copy)]
pub struct RabbitMq;

impl Way for RabbitMq {
    fn name(&self) -> &'static str {
        "rabbitmq quorum"
    }

    fn is_stored(&self) -> bool {
        true
    }

    fn program(&self) -> Option<PathBuf> {
        let packaged = Some(PathBuf::from(PACKAGED)).filter(|script| script.is_file());
        on_path("epmd").and(packaged.or_else(|| on_path("rabbitmq-server")))
    }

    fn command(&self, program: &Path, setup: &Setup<'_>) -> anyhow::Result<Command> {
        let Member { clients, peers, service } = setup.own;
        let config = format!(
            "listeners.tcp.1 = {clients}\ndistribution.listener.interface = {}\n",
            peers.ip()
        );
        fs::write(setup.dir.join("rabbitmq.conf"), config)?;
        let mut command = Command::new(program);
        for (name, file) in [
            ("RABBITMQ_CONFIG_FILE", "rabbitmq.conf"),
            ("RABBITMQ_ADVANCED_CONFIG_FILE", "advanced.config"),
            ("RABBITMQ_CONF_ENV_FILE", "rabbitmq-env.conf"),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", "enabled_plugins"),
            ("RABBITMQ_MNESIA_BASE", "data"),
            ("RABBITMQ_LOG_BASE", "log"),
        ] {
            command.env(name, setup.dir.join(file));
        }
        command.env("HOME", setup.dir).env("RABBITMQ_LOGS", "-");
        command.env("RABBITMQ_NODENAME", "bench@localhost");
        command.env("RABBITMQ_DIST_PORT", peers.port().to_string());
        command.env("ERL_EPMD_PORT", service.port().to_string());
        command.env("ERL_AFLAGS", "-start_epmd false");
        // With this variable, the script `exec`s the server, so that the bench measures and ends the right process.
        command.env("RUNNING_UNDER_SYSTEMD", "true");
        Ok(command)
    }

    fn companion(&self, own: Member) -> Option<Command> {
        let mut command = Command::new(on_path("epmd")?);
        command.arg("-address").arg(own.service.ip().to_string());
        command.arg("-port").arg(own.service.port().to_string());
        Some(command)
    }

    /// Logs in, and opens channel 1.
    fn greet(&self, wire: &mut Wire) -> anyhow::Result<()> {
        exchange(wire, b"AMQP\x00\x00\x09\x01", amqp::START)?;
        let (mut request, login) = (Vec::new(), long(b"\0guest\0guest"));
        method(
            &mut request,
            amqp::START_OK,
            &[&long(b""), &short("PLAIN"), &login, &short("en_US")],
        );
        exchange(wire, &request, amqp::TUNE)?;
        // The client asks for at most one channel, and disables heartbeats.
        method(&mut wire.out, amqp::TUNE_OK, &[&[0, 1], &FRAME_BYTES_MAX.to_be_bytes(), &[0, 0]]);
        call(wire, amqp::OPEN, &[&short("/"), &short(""), &[0]])?;
        call(wire, amqp::CHANNEL_OPEN, &[&short("")])
    }

    fn publisher(&self, load: &Arc<Load>, share: Share) -> Box<dyn Publisher> {
        let mut head = Vec::new();
        // The exchange without a name routes a message to the queue that the routing key names.
        method(&mut head, amqp::PUBLISH, &[RESERVED, &short(""), &short(QUEUE), &[0]]);
        amqp::header(&mut head, load.payload_bytes());
        Box::new(Confirmed { load: Arc::clone(load), share, head, sent: 0, confirmed: 0 })
    }

    fn queue(&self) -> Option<&dyn Queue> {
        Some(self)
    }

    fn feed(&self, _load: &Arc<Load>, _wanted: Wanted) -> Option<Box<dyn Feed>> {
        None
    }
}

impl Queue for RabbitMq {
    fn create(&self, server: SocketAddr) -> anyhow::Result<()> {
        const DURABLE: &[u8] = &[0b10];
        let mut wire = Wire::connect(server)?;
        self.greet(&mut wire)?;
        let table = long(&[short("x-queue-type"), b"S".to_vec(), long(b"quorum")].concat());
        call(&mut wire, amqp::QUEUE_DECLARE, &[RESERVED, &short(QUEUE), DURABLE, &table])
    }

    fn sender(&self, load: &Arc<Load>) -> Box<dyn Publisher> {
        self.publisher(load, Share::WHOLE)
    }

    fn worker(&self) -> Box<dyn Worker> {
        Box::<Consumer>::default()
    }
}

/// Sends an AMQP method (a command), and waits until the server confirms it.
fn call(wire: &mut Wire, asked: Method, arguments: &[&[u8]]) -> anyhow::Result<()> {
    let mut request = Vec::new();
    method(&mut request, asked, arguments);
    exchange(wire, &request, ok(asked))
}

fn exchange(wire: &mut Wire, request: &[u8], due: Method) -> anyhow::Result<()> {
    wire.ask(request, |bytes| match frame(bytes)? {
        None => Ok(None),
        Some((Frame::Method(found, _), length)) if found == due => Ok(Some(length)),
        Some((found, _)) => bail!("the server sent {found:?}, but {due:?} was due"),
    })
}

/// A connection that sends messages with publisher confirms.
struct Confirmed {
    load: Arc<Load>,
    share: Share,
    // The frames before the payload, which are the same for all messages.
    head: Vec<u8>,
    sent: u64,
    confirmed: u64,
}

impl Publisher for Confirmed {
    fn log_in(&self, wire: &mut Wire) -> anyhow::Result<()> {
        RabbitMq.greet(wire)?;
        call(wire, amqp::CONFIRM_SELECT, &[&[0]])
    }

    fn begin(&mut self, _out: &mut Vec<u8>) {}

    fn is_ready(&self) -> bool {
        true
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.head);
        amqp::body(out, |out| {
            self.load.payload(self.share.first + self.sent * self.share.step, out)
        });
        self.sent += 1;
    }

    fn take(&mut self, bytes: &[u8], _out: &mut Vec<u8>) -> anyhow::Result<Taken> {
        let mut taken = Taken::default();
        while let Some((found, length)) = frame(&bytes[taken.consumed..])? {
            let Frame::Method(amqp::ACK, arguments) = found else {
                bail!("not a confirmation: {found:?}");
            };
            // Delivery tags number the messages from 1. If the flag after the tag is set, all earlier messages are
            // confirmed too.
            let (tag, flag) = amqp::tag(arguments)?;
            let is_next = tag == self.confirmed + 1 || (flag == [1] && tag > self.confirmed);
            ensure!(is_next, "message {tag} was confirmed after message {}", self.confirmed);
            taken.acknowledged += tag - self.confirmed;
            taken.consumed += length;
            self.confirmed = tag;
        }
        Ok(taken)
    }
}

#[derive(Default)]
struct Consumer {
    requested: u64,
    received: u64,
    last_tag: u64,
}

impl Worker for Consumer {
    fn open(&self, wire: &mut Wire) -> anyhow::Result<()> {
        RabbitMq.greet(wire)?;
        // The server may send one batch of messages ahead. Their total size is not limited.
        call(wire, amqp::QOS, &[&[0; 4], &u16::try_from(BATCH)?.to_be_bytes(), &[0]])
    }

    // Only the first call sends a request to the server. From then on, the server pushes a new message for each
    // finished message.
    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        if self.requested == 0 {
            method(
                out,
                amqp::CONSUME,
                &[RESERVED, &short(QUEUE), &short("bench"), &[0], &long(b"")],
            );
        }
        self.requested += count;
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        method(out, amqp::ACK, &[&self.last_tag.to_be_bytes(), &[1]]);
    }

    fn is_answered(&self) -> bool {
        self.received >= self.requested
    }

    fn take(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some((found, length)) = frame(&bytes[consumed..])? {
            match found {
                Frame::Method(amqp::DELIVER, [name_bytes, rest @ ..]) => {
                    let rest = rest.get(usize::from(*name_bytes)..).context("a short delivery")?;
                    self.last_tag = amqp::tag(rest)?.0;
                }
                Frame::Method(found, _) => {
                    ensure!(found == ok(amqp::CONSUME), "the server sent the method {found:?}");
                }
                Frame::Header => {}
                Frame::Body(payload) => {
                    sink(Found::bare(payload));
                    self.received += 1;
                }
            }
            consumed += length;
        }
        Ok(consumed)
    }
}
