//! Measures many clients of AKLight's server-sent events. Each receives an event of 1 KB every second.
//!
//! The clients are measured twice: alone, and together with a stalled client, which does not read. At this rate, the
//! stalled client's socket buffers would take an hour to fill. So that client also requests a backlog of older records,
//! which fills the buffers at once. Afterwards the stalled client resumes reading, and must receive every record.
//!
//! An event's latency is the time from sending its record until a client has read the event. One thread reads for all
//! clients.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{setsockopt, sockopt};

use super::{Measurement, Unit, WorkloadContext, measure, megabytes, to_f64};
use crate::clock::{SECOND_NS, now_ns, seconds_since};
use crate::http::SseParser;
use crate::record_generator::RecordGenerator;
use crate::sender::{RecordSender, new_histogram, send_pipelined};
use crate::systems::{BATCH_SIZE, LoadShard};

/// The size of an event's payload.
const EVENT_BYTES: usize = 1_000;

/// The number of older records that are sent to the stalled client, which does not read. They must fill its socket
/// buffers, which hold about 4 MiB by default on Linux.
const BACKLOG: u64 = 6_000;

/// How long the bench waits for outstanding events.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How long the bench waits for events before it checks whether a record is to be sent, in milliseconds.
const TICK_MS: u8 = 5;

/// `READ_BYTES` is the maximum size of one read. `READY_MAX` is the maximum number of clients that are read before the
/// bench checks again whether a record is to be sent.
const READ_BYTES: usize = 16 << 10;
const READY_MAX: usize = 256;

/// A connection that receives events.
struct SseClient {
    socket: TcpStream,
    events: SseParser,
    records: u64,
    // The sum of the serial numbers of the received records.
    sum: u64,
}

impl SseClient {
    fn connect(server: SocketAddr, pattern: &str, buffer: &mut [u8]) -> Result<Self> {
        let mut socket = TcpStream::connect(server)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        // With a linger time of 0, closing frees the port at once. Otherwise three rounds would use up all ports.
        setsockopt(
            &socket,
            sockopt::Linger,
            &libc::linger {
                l_onoff: 1,
                l_linger: 0,
            },
        )?;

        let request =
            format!("GET /messages/messages/topic/{pattern} HTTP/1.1\r\nHost: {server}\r\n\r\n");
        socket.write_all(request.as_bytes())?;
        let mut client = Self {
            socket,
            events: SseParser::default(),
            records: 0,
            sum: 0,
        };
        while !client.events.is_subscribed {
            client.read(buffer, &mut |_| {})?;
        }
        Ok(client)
    }

    fn read(&mut self, buffer: &mut [u8], sink: &mut dyn FnMut(u64)) -> Result<()> {
        let received = self.socket.read(buffer).context("reading events")?;
        ensure!(received > 0, "the broker closed a stream");
        self.events.parse(&buffer[..received], &mut |number| {
            self.records += 1;
            self.sum += number;
            sink(number);
        })
    }
}

/// The sender and the clients that read. Client `n` receives the topic `n mod topics`.
struct SseClients {
    sender: RecordSender,
    topics: u64,
    clients: Vec<SseClient>,
    epoll: Epoll,
    buffer: Vec<u8>,
}

impl SseClients {
    fn connect(
        sender: RecordSender,
        load: &RecordGenerator,
        server: SocketAddr,
        count: usize,
    ) -> Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let mut buffer = vec![0; READ_BYTES];
        let mut clients = Vec::with_capacity(count);
        for number in 0..count as u64 {
            let topic = str::from_utf8(load.topic(load.topic_index(number)))?;
            let client = SseClient::connect(server, topic, &mut buffer)
                .with_context(|| format!("connecting client {number}; see `ulimit -Hn`"))?;
            epoll.add(&client.socket, EpollEvent::new(EpollFlags::EPOLLIN, number))?;
            clients.push(client);
        }

        Ok(Self {
            sender,
            topics: load.topics() as u64,
            clients,
            epoll,
            buffer,
        })
    }

    /// Sends a record to each topic every second, and waits until all are received. Returns the latency of the events.
    fn run(&mut self, seconds: u64) -> Result<Histogram<u64>> {
        let Self {
            sender,
            topics,
            clients,
            epoll,
            buffer,
        } = self;
        let first = sender.sent();
        let records = seconds * *topics;
        let events = seconds * clients.len() as u64;
        let mut latency = new_histogram();
        let mut sent_ns = Vec::new();
        let mut ready = [EpollEvent::empty(); READY_MAX];
        let begin_ns = now_ns();
        while latency.len() < events || seconds_since(begin_ns) < to_f64(seconds) {
            let is_in_time = seconds_since(begin_ns) < to_f64(seconds + TIMEOUT.as_secs());
            ensure!(
                is_in_time,
                "the clients received {} of {events} events",
                latency.len()
            );

            let now = now_ns();
            let scheduled = records.min(1 + (now - begin_ns) * *topics / SECOND_NS);
            while sender.sent() < first + scheduled {
                sender.publish();
                sent_ns.push(now);
            }

            sender.flush()?;
            sender.receive()?;
            let count = epoll.wait(&mut ready, TICK_MS)?;
            for event in &ready[..count] {
                clients[usize::try_from(event.data())?].read(buffer, &mut |number| {
                    let sent = number
                        .checked_sub(first)
                        .and_then(|index| sent_ns.get(index as usize));
                    // Only records sent by this call of `run` are timed. `check` later detects any unexpected record.
                    if let Some(sent) = sent {
                        latency.saturating_record(now_ns() - sent);
                    }
                })?;
            }
        }
        Ok(latency)
    }

    /// Checks that each client has received each record of its topic once.
    fn check(&self) -> Result<()> {
        let mut expected = vec![(0, 0); usize::try_from(self.topics)?];
        for number in BACKLOG..self.sender.sent() {
            let (records, sum) = &mut expected[usize::try_from(number % self.topics)?];
            *records += 1;
            *sum += number;
        }
        let mut pairs = self.clients.iter().zip(expected.iter().cycle());
        let is_complete = pairs.all(|(client, expected)| (client.records, client.sum) == *expected);
        ensure!(is_complete, "not every event was received exactly once");
        Ok(())
    }
}

/// Measures clients that are spread over `topics` topics. Fails if the host allows too few connections.
pub fn run(ctx: &WorkloadContext<'_>, topics: usize) -> Result<Vec<Measurement>> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let servers = ctx.start(1)?;
    let load = Arc::new(RecordGenerator::new(topics, EVENT_BYTES)?);
    let mut sender = RecordSender::connect(
        servers.address(0),
        ctx.driver.publisher(&load, LoadShard::ALL),
    )?;
    send_pipelined(
        std::slice::from_mut(&mut sender),
        BACKLOG,
        BATCH_SIZE,
        f64::INFINITY,
    )?;

    let server = servers.http_address(0);
    let mut clients = SseClients::connect(sender, &load, server, ctx.sizes.sse_clients)?;

    let before = servers.cpu();
    let baseline = clients.run(ctx.sizes.sse_seconds)?;
    let cpu_seconds = servers.cpu().seconds_since(&before);
    let mut stalled = SseClient::connect(server, "metrics/%23?from=start", &mut clients.buffer)?;
    let with_stalled = clients.run(ctx.sizes.sse_seconds)?;
    let memory = servers.memory();

    clients.check()?;
    let sent = clients.sender.sent();
    while stalled.records < sent {
        stalled
            .read(&mut clients.buffer, &mut |_| {})
            .context("the client that had stopped")?;
    }

    ensure!(
        stalled.sum == sent * (sent - 1) / 2,
        "the client that had stopped got wrong records"
    );
    let latency = |name, latencies: &Histogram<u64>, quantile| {
        measure(
            name,
            to_f64(latencies.value_at_quantile(quantile)) / 1e6,
            Unit::Millis,
        )
    };
    Ok(vec![
        megabytes("memory", memory.peak),
        measure(
            "CPU per event",
            cpu_seconds * 1e6 / to_f64(baseline.len()),
            Unit::Micros,
        ),
        latency("latency, p50", &baseline, 0.5),
        latency("latency, p99", &baseline, 0.99),
        latency("latency with a stalled client, p50", &with_stalled, 0.5),
        latency("latency with a stalled client, p99", &with_stalled, 0.99),
    ])
}
