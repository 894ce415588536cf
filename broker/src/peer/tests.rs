//! Tests the messages between brokers over real sockets, on ports that the system chooses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{io, iter};

use aklight_common::BrokerId;
use aklight_common::clock::SystemClock;
use aklight_store::transport::{
    Envelope, MESSAGE_BYTES_MAX, Peer, PeerError, PeerHandler, PeerTransport, ResponseStream,
    RpcKind, RpcLane,
};
use aklight_testkit::until;
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use super::batch_server::CALLS_MAX;
use super::links::{CONNECT_INTERVAL_MIN, LinkPool, PeerLink};
use super::wire::peer_server::{self, PeerServer};
use super::wire::{Batch, CallRequest, CallResponse, Reply};
use super::{GrpcTransport, PeerRpcServer, STREAM_WINDOW, serve, wire};

/// The time limit for each step of these tests. A step that takes longer is assumed to hang.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

const MIB: usize = 1 << 20;

/// A test handler that treats the body of each message as a command. It also counts the messages.
#[derive(Default)]
struct TestHandler {
    received: AtomicUsize,
    responded: AtomicUsize,
    /// The number of calls and streams that are in progress.
    active: Arc<AtomicUsize>,
    /// Cancelled by a test to complete the calls with the command `later`.
    released: CancellationToken,
}

struct ActiveGuard(Arc<AtomicUsize>);

impl ActiveGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count.clone())
    }
}

impl Drop for ActiveGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl TestHandler {
    async fn respond(&self, message: Envelope) -> Result<Bytes, PeerError> {
        self.received.fetch_add(1, Ordering::SeqCst);
        let response = match &message.body[..] {
            b"refuse" => Err(PeerError::Refused("not the leader".to_owned())),
            b"fail" => Err(PeerError::Unreachable(
                "the leader is unreachable".to_owned(),
            )),
            b"wait" => std::future::pending().await,
            b"later" => {
                self.released.cancelled().await;
                Ok(Bytes::from("later"))
            }
            b"panic" => panic!("as requested"),
            b"a MiB" => Ok(Bytes::from(vec![1; MIB])),
            b"who" => Ok(format!("{message:?}").into()),
            _ => Ok(message.body),
        };
        self.responded.fetch_add(1, Ordering::SeqCst);
        response
    }

    fn respond_to_all(self: Arc<Self>, messages: BoxStream<'static, Envelope>) -> ResponseStream {
        let active = ActiveGuard::new(&self.active);
        messages
            .then(move |message| {
                let _ = &active;
                let handler = self.clone();
                async move { handler.respond(message).await }
            })
            .boxed()
    }

    fn active_count(&self) -> usize {
        self.active.load(Ordering::SeqCst)
    }
}

struct SharedHandler(Arc<TestHandler>);

impl PeerHandler for SharedHandler {
    fn call(&self, message: Envelope) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let handler = self.0.clone();
        let active = ActiveGuard::new(&self.0.active);
        async move {
            let _active = active;
            handler.respond(message).await
        }
        .boxed()
    }

    fn stream(&self, messages: BoxStream<'static, Envelope>) -> ResponseStream {
        self.0.clone().respond_to_all(messages)
    }
}

/// A test broker that consists only of the server for other brokers.
struct TestServer {
    handler: Arc<TestHandler>,
    address: SocketAddr,
    stopping: CancellationToken,
    serving: JoinHandle<io::Result<()>>,
}

impl TestServer {
    async fn start() -> Self {
        Self::start_at(aklight_app::port_reservation::reserve(0).expect("a port")).await
    }

    async fn start_at(address: SocketAddr) -> Self {
        Self::spawn(
            TcpListener::bind(address).await.expect("a port"),
            TEST_TIMEOUT,
        )
    }

    fn spawn(listener: TcpListener, first_message_timeout: Duration) -> Self {
        let handler = Arc::new(TestHandler::default());
        let stopping = CancellationToken::new();
        let address = listener.local_addr().expect("bound");
        let peer_handler = Arc::new(SharedHandler(handler.clone()));
        let mut server = PeerRpcServer::new(peer_handler, stopping.clone());
        server.first_message_timeout = first_message_timeout;

        let serving = tokio::spawn(serve(listener, None, server, SystemClock::shared()));
        Self {
            handler,
            address,
            stopping,
            serving,
        }
    }

    fn peer(&self) -> Peer {
        Peer {
            id: BrokerId(1),
            address: self.address.to_string(),
        }
    }

    /// Stops the broker as `kill -9` would: the kernel closes its connections.
    async fn kill(self) -> SocketAddr {
        self.serving.abort();
        assert!(self.serving.await.expect_err("killed").is_cancelled());
        self.address
    }
}

fn envelope(kind: RpcKind, body: impl Into<Bytes>) -> Envelope {
    let cluster = "c".to_owned();
    let kind = kind as u32;
    let body = body.into();
    Envelope {
        version: 1,
        cluster,
        from: 2,
        to: 1,
        group: 3,
        kind,
        body,
    }
}

fn command(body: &'static str) -> Envelope {
    envelope(RpcKind::Command, body)
}

/// Returns a message of the control lane, whose calls are sent in batches.
fn heartbeat(body: impl Into<Bytes>) -> Envelope {
    envelope(RpcKind::Heartbeat, body)
}

fn current_link(transport: &GrpcTransport, to: &Peer, lane: RpcLane) -> Arc<PeerLink> {
    transport.links.get(&to.address, lane).expect("an address")
}

/// Repeats a call until its result is the expected one. A broken link is not replaced at once.
async fn call_until(
    from: &GrpcTransport,
    to: &Peer,
    message: Envelope,
    is_expected: impl Fn(Result<Bytes, PeerError>) -> bool,
) {
    let repeated = async {
        while !is_expected(call(from, to, message.clone()).await) {
            yield_now().await;
        }
    };
    timeout(TEST_TIMEOUT / 2, repeated)
        .await
        .expect("before the ttl of a call is over");
}

/// Returns a stream that sends one message, and then stays open.
fn one_then_pending() -> BoxStream<'static, Envelope> {
    stream::iter([command("one")])
        .chain(stream::pending())
        .boxed()
}

fn channel() -> (mpsc::Sender<Envelope>, BoxStream<'static, Envelope>) {
    let (sender, mut receiver) = mpsc::channel(1);
    (
        sender,
        stream::poll_fn(move |context| receiver.poll_recv(context)).boxed(),
    )
}

async fn next(responses: &mut ResponseStream) -> Result<Bytes, PeerError> {
    timeout(TEST_TIMEOUT, responses.next())
        .await
        .expect("in time")
        .expect("a response")
}

async fn call(from: &GrpcTransport, to: &Peer, message: Envelope) -> Result<Bytes, PeerError> {
    from.call(to, message, TEST_TIMEOUT).await
}

async fn open(
    from: &GrpcTransport,
    to: &Peer,
    messages: impl Stream<Item = Envelope> + Send + 'static,
) -> ResponseStream {
    from.stream(to, RpcKind::Produce, messages.boxed(), TEST_TIMEOUT)
        .await
        .expect("opened")
}

fn unreachable(response: Result<Bytes, PeerError>) -> String {
    match response {
        Err(PeerError::Unreachable(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

fn refused(response: Result<Bytes, PeerError>) -> String {
    match response {
        Err(PeerError::Refused(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn brokers_call_one_another() {
    let one = TestServer::start().await;
    let two = TestServer::start().await;
    let transport_one = GrpcTransport::default();
    let transport_two = GrpcTransport::default();
    let message = command("who");
    let expected = Bytes::from(format!("{message:?}"));
    assert_eq!(
        call(&transport_one, &two.peer(), message.clone()).await,
        Ok(expected.clone())
    );
    assert_eq!(
        call(&transport_two, &one.peer(), message).await,
        Ok(expected)
    );
    assert_eq!(
        call(&transport_two, &one.peer(), command("")).await,
        Ok(Bytes::new())
    );
}

#[tokio::test]
async fn a_host_name_is_resolved() {
    let broker = TestServer::start().await;
    let address = format!("localhost:{}", broker.address.port());
    let peer = Peer {
        id: BrokerId(1),
        address,
    };
    assert!(
        call(&GrpcTransport::default(), &peer, command("hello"))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn a_refusal_and_an_unknown_outcome_are_distinguished() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let response = call(&transport, &broker.peer(), command("refuse")).await;
    assert_eq!(refused(response), "not the leader");
    let response = call(&transport, &broker.peer(), command("fail")).await;
    assert_eq!(unreachable(response), "the leader is unreachable");
}

#[tokio::test]
async fn responses_of_a_stream_keep_the_order_of_its_messages() {
    let broker = TestServer::start().await;
    let body = |n: usize| Bytes::from(n.to_string());
    let messages = stream::iter(0..100).map(move |n| envelope(RpcKind::Produce, body(n)));
    let responses = open(&GrpcTransport::default(), &broker.peer(), messages).await;
    let responses: Vec<_> = responses.collect().await;
    assert_eq!(responses, (0..100).map(|n| Ok(body(n))).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_response_comes_before_the_next_message_is_sent() {
    let broker = TestServer::start().await;
    let (sender, messages) = channel();
    let mut responses = open(&GrpcTransport::default(), &broker.peer(), messages).await;
    for body in ["one", "two", "three"] {
        sender.send(command(body)).await.expect("sent");
        let response = timeout(TEST_TIMEOUT, responses.next())
            .await
            .expect("in time");
        assert_eq!(response, Some(Ok(Bytes::from(body))));
    }

    drop(sender);
    assert_eq!(responses.next().await, None);
    until("the handler ends", || broker.handler.active_count() == 0).await;
}

#[tokio::test]
async fn an_error_is_the_last_response() {
    let broker = TestServer::start().await;
    let messages = stream::iter(["one", "refuse", "never"].map(command)).chain(stream::pending());
    let mut responses = open(&GrpcTransport::default(), &broker.peer(), messages).await;
    assert_eq!(responses.next().await, Some(Ok(Bytes::from("one"))));
    assert_eq!(refused(next(&mut responses).await), "not the leader");
    assert_eq!(responses.next().await, None);
    until("the handler ends", || broker.handler.active_count() == 0).await;
    assert_eq!(broker.handler.received.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn a_stalled_lane_blocks_no_other() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    // The test blocks one connection on purpose. It opens enough unread streams to fill the connection's HTTP/2
    // flow-control window.
    let mut stalled = Vec::new();
    for _ in 0..10 {
        let parts = iter::once("wait".into()).chain(iter::repeat(Bytes::from(vec![0; MIB])));
        let messages = stream::iter(parts).map(|body| envelope(RpcKind::Snapshot, body));
        let opened = transport.stream(
            &broker.peer(),
            RpcKind::Snapshot,
            messages.boxed(),
            TEST_TIMEOUT,
        );
        stalled.push(opened.await.expect("opened"));
    }

    let body = Bytes::from(vec![0; 1000]);
    let same = envelope(RpcKind::Snapshot, body.clone());
    // The test needs a blocked connection. So it repeats a call until one gets no response, which shows that the unread
    // streams have filled the connection.
    let ttl = Duration::from_millis(100);
    let call = || transport.call(&broker.peer(), same.clone(), ttl);
    let filled = async { while call().await.is_ok() {} };
    timeout(TEST_TIMEOUT, filled).await.expect("it fills");

    // Messages of other kinds use other connections, and still get a response.
    for kind in [RpcKind::Heartbeat, RpcKind::Append, RpcKind::Produce] {
        let message = envelope(kind, body.clone());
        let response = transport.call(&broker.peer(), message, TEST_TIMEOUT).await;
        assert_eq!(response, Ok(body.clone()), "{kind:?}");
    }
}

#[tokio::test]
async fn a_handler_that_does_not_read_makes_the_sender_wait() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let sent = Arc::new(AtomicUsize::new(0));
    let counting = sent.clone();
    let parts = iter::once("wait".into()).chain(iter::repeat(Bytes::from(vec![0; MIB])));
    let messages = stream::iter(parts).map(move |body| {
        counting.fetch_add(1, Ordering::SeqCst);
        envelope(RpcKind::Produce, body)
    });
    let responses = open(&transport, &broker.peer(), messages).await;
    let window = STREAM_WINDOW as usize / MIB;
    until("the window fills", || sent.load(Ordering::SeqCst) >= window).await;
    for _ in 0..100 {
        call(&transport, &broker.peer(), command("ping"))
            .await
            .expect("a response");
    }

    let sent = sent.load(Ordering::SeqCst);
    assert!(sent <= 2 * window + 2, "{sent} messages of 1 MiB");
    drop(responses);
    until("the handler ends", || broker.handler.active_count() == 0).await;
}

#[tokio::test]
async fn unread_responses_make_the_handler_wait() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let messages = stream::repeat_with(|| command("a MiB")).take(100);
    let responses = open(&transport, &broker.peer(), messages).await;
    let responded = || broker.handler.responded.load(Ordering::SeqCst);
    let window = STREAM_WINDOW as usize / MIB;
    until("the window fills", || responded() >= window).await;

    let before = responded();
    for _ in 0..100 {
        call(&transport, &broker.peer(), command("ping"))
            .await
            .expect("a response");
    }

    let additional = responded() - before - 100;
    assert!(
        before + additional <= 2 * window + 2,
        "{before} and {additional} responses of 1 MiB"
    );

    // The handler had to wait because its responses were not read. They must all arrive once the test reads them.
    assert_eq!(
        responses
            .take(20)
            .map(|response| response.expect("a response"))
            .count()
            .await,
        20
    );
}

#[tokio::test]
async fn dropping_the_responses_cancels_the_request_stream_and_the_handler() {
    let broker = TestServer::start().await;
    let alive = Arc::new(AtomicUsize::new(0));
    let guard = ActiveGuard::new(&alive);
    let messages = one_then_pending().map(move |message| {
        let _ = &guard;
        message
    });
    let mut responses = open(&GrpcTransport::default(), &broker.peer(), messages).await;
    assert!(next(&mut responses).await.is_ok());
    assert_eq!(
        (alive.load(Ordering::SeqCst), broker.handler.active_count()),
        (1, 1)
    );

    drop(responses);
    until("messages are dropped", || alive.load(Ordering::SeqCst) == 0).await;
    until("the handler ends", || broker.handler.active_count() == 0).await;
}

#[tokio::test]
async fn a_sender_timeout_cancels_the_handler() {
    let broker = TestServer::start().await;
    let ttl = Duration::from_millis(50);
    let response = GrpcTransport::default()
        .call(&broker.peer(), command("wait"), ttl)
        .await;
    assert!(unreachable(response).contains("within 50 ms"));
    until("the handler ends", || broker.handler.active_count() == 0).await;
}

#[tokio::test]
async fn a_dead_broker_is_reported_at_once_and_a_new_one_is_found() {
    let transport = GrpcTransport::default();
    let mut broker = TestServer::start().await;
    let peer = broker.peer();
    for message in [command("hello"), heartbeat("hello")] {
        for _ in 0..5 {
            assert!(call(&transport, &peer, message.clone()).await.is_ok());
            let address = broker.kill().await;
            // The first messages may still use the old connection to the killed broker, and their error is then not
            // "refused". Each must fail before its time limit expires.
            call_until(&transport, &peer, message.clone(), |response| {
                let reason = unreachable(response);
                reason.contains("refused") && reason.contains(&peer.address)
            })
            .await;
            broker = TestServer::start_at(address).await;
            call_until(&transport, &peer, message.clone(), |response| {
                response.is_ok()
            })
            .await;
        }
    }
}

#[tokio::test]
async fn calls_to_a_failing_broker_share_their_connection_attempts() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let peer = Peer {
        id: BrokerId(1),
        address,
    };
    let transport = GrpcTransport::default();
    let accepted = Arc::new(AtomicUsize::new(0));
    let counting = accepted.clone();
    tokio::spawn(async move {
        while listener.accept().await.is_ok() {
            counting.fetch_add(1, Ordering::SeqCst);
        }
    });

    let started = Instant::now();
    for _ in 0..1000 {
        unreachable(call(&transport, &peer, command("hello")).await);
    }

    // This bound holds however slowly the test runs.
    let allowed = 1 + started.elapsed().as_millis() / CONNECT_INTERVAL_MIN.as_millis();
    let accepted = accepted.load(Ordering::SeqCst);
    assert!(
        accepted as u128 <= allowed,
        "{accepted} connections, {allowed} allowed"
    );
}

#[tokio::test]
async fn a_stream_reports_that_its_broker_died() {
    let transport = GrpcTransport::default();
    let broker = TestServer::start().await;
    let peer = broker.peer();
    let mut responses = open(&transport, &peer, one_then_pending()).await;
    assert!(next(&mut responses).await.is_ok());

    let address = broker.kill().await;
    unreachable(next(&mut responses).await);
    assert_eq!(responses.next().await, None);
    let opened = transport
        .stream(&peer, RpcKind::Produce, one_then_pending(), TEST_TIMEOUT)
        .await;
    assert!(matches!(opened, Err(PeerError::Unreachable(_))));

    let _broker = TestServer::start_at(address).await;
    call_until(&transport, &peer, command("hello"), |response| {
        response.is_ok()
    })
    .await;
    assert!(
        open(&transport, &peer, one_then_pending())
            .await
            .next()
            .await
            .expect("a response")
            .is_ok()
    );
}

#[tokio::test]
async fn a_peer_that_never_responds_is_reconnected() {
    for message in [command("hello"), heartbeat("hello")] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let peer = Peer {
            id: BrokerId(1),
            address,
        };
        let transport = GrpcTransport::default();
        let three_connects = async {
            // The listener keeps the accepted `connections` open but never responds. So `transport` can detect the
            // failure only by the missing responses.
            let mut connections = Vec::new();
            while connections.len() < 3 {
                let ttl = Duration::from_millis(20);
                unreachable(transport.call(&peer, message.clone(), ttl).await);
                connections.extend(listener.accept().now_or_never());
            }
        };
        timeout(TEST_TIMEOUT, three_connects)
            .await
            .expect("it connects again");
    }
}

#[tokio::test]
async fn long_bodies_pass_and_too_long_ones_are_refused() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    for length in [8 * MIB, MESSAGE_BYTES_MAX] {
        let body = Bytes::from(vec![5; length]);
        let message = envelope(RpcKind::Append, body.clone());
        assert!(
            call(&transport, &broker.peer(), message).await == Ok(body),
            "{length}"
        );
    }

    let too_long = envelope(RpcKind::Append, vec![5; MESSAGE_BYTES_MAX + 1]);
    let reason = refused(call(&transport, &broker.peer(), too_long.clone()).await);
    assert!(reason.contains(&MESSAGE_BYTES_MAX.to_string()), "{reason}");

    let messages = stream::iter([command("one"), too_long.clone(), command("never")]);
    let mut responses = open(&transport, &broker.peer(), messages).await;
    assert_eq!(responses.next().await, Some(Ok(Bytes::from("one"))));
    assert_eq!(refused(next(&mut responses).await), reason);
    assert_eq!(responses.next().await, None);
    assert_eq!(broker.handler.received.load(Ordering::SeqCst), 3);

    // The server also refuses messages that are too long, in case the sender does not check them.
    let link = LinkPool::default()
        .get(&broker.peer().address, RpcLane::Append)
        .expect("an address");
    let mut unchecked = link.client();
    let too_long = envelope(RpcKind::Append, vec![5; MESSAGE_BYTES_MAX + MIB]);
    let message = wire::Envelope::from(too_long);
    let status = unchecked
        .call(message.clone())
        .await
        .expect_err("too large");
    assert!(status.message().contains("too large"), "{status:?}");

    let messages = stream::iter([wire::Envelope::from(command("one")), message]);
    let mut replies = unchecked
        .stream(messages)
        .await
        .expect("opened")
        .into_inner();
    assert!(replies.message().await.expect("a response").is_some());

    let status = replies.message().await.expect_err("too large");
    assert!(status.message().contains("too large"), "{status:?}");
    assert_eq!(broker.handler.received.load(Ordering::SeqCst), 4);
}

#[tokio::test]
async fn a_handler_panic_fails_only_its_own_call() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let (sender, messages) = channel();
    let mut responses = open(&transport, &broker.peer(), messages).await;
    let link = current_link(&transport, &broker.peer(), RpcLane::Forward);
    unreachable(call(&transport, &broker.peer(), command("panic")).await);

    let (failing_sender, messages) = channel();
    let mut failing = open(&transport, &broker.peer(), messages).await;
    failing_sender.send(command("panic")).await.expect("sent");
    unreachable(next(&mut failing).await);
    assert!(Arc::ptr_eq(
        &link,
        &current_link(&transport, &broker.peer(), RpcLane::Forward)
    ));

    sender.send(command("still there?")).await.expect("sent");
    assert!(next(&mut responses).await.is_ok());
    assert!(
        call(&transport, &broker.peer(), command("hello"))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn garbage_closes_only_its_own_connection() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    assert!(
        call(&transport, &broker.peer(), command("before"))
            .await
            .is_ok()
    );

    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let garbage: [&[u8]; 4] = [
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"PRODUCE|a|b|c\nPRODUCE|a|b|c\n",
        &[0xFF; 100],
        &[&preface[..], &[0xEE; 100]].concat(),
    ];
    for bytes in garbage {
        let mut socket = TcpStream::connect(broker.address).await.expect("connected");
        socket.write_all(bytes).await.expect("sent");
        let mut rest = Vec::new();
        // A read error is ignored, because the broker may either close or reset the connection.
        let _ = timeout(TEST_TIMEOUT, socket.read_to_end(&mut rest))
            .await
            .expect("closed");
    }

    assert!(
        call(&transport, &broker.peer(), command("after"))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn idle_unauthenticated_clients_do_not_lock_brokers_out() {
    let broker = TestServer::start().await;
    let address = broker.address;
    let peer = broker.peer();
    let transport = GrpcTransport::default();
    assert!(call(&transport, &peer, command("first")).await.is_ok());

    let mut no_data = Vec::new();
    for _ in 0..200 {
        no_data.push(TcpStream::connect(address).await.expect("connected"));
    }
    assert!(
        call(&transport, &peer, command("still there"))
            .await
            .is_ok(),
        "it is not evicted"
    );
    assert!(
        call(&GrpcTransport::default(), &peer, command("a new one"))
            .await
            .is_ok()
    );

    // Anybody may send a Handshake message. A connection that has sent only Handshake messages is therefore not
    // trusted, and cannot displace the connection of a real broker.
    let mut responses = open(&transport, &peer, one_then_pending()).await;
    assert!(next(&mut responses).await.is_ok());

    let mut outsiders = Vec::new();
    for _ in 0..200 {
        let outsider = GrpcTransport::default();
        assert!(
            call(
                &outsider,
                &peer,
                envelope(RpcKind::Handshake, "who are you?")
            )
            .await
            .is_ok()
        );
        outsiders.push(outsider);
    }

    assert!(
        responses.next().now_or_never().is_none(),
        "the stream stays open"
    );
}

#[tokio::test]
async fn a_connection_that_never_sends_is_closed_and_an_idle_one_is_not() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let broker = TestServer::spawn(listener, Duration::from_secs(2));
    let address = broker.address;
    let peer = broker.peer();
    let (sender, messages) = channel();
    let mut idle = open(&GrpcTransport::default(), &peer, messages).await;

    let mut no_data = TcpStream::connect(address).await.expect("connected");
    let _ = timeout(TEST_TIMEOUT, no_data.read_to_end(&mut Vec::new()))
        .await
        .expect("closed");

    // The connection `no_data` never sent anything, so it timed out. The connection `idle` has been idle for longer,
    // but it has opened a stream, so it must still work.
    sender.send(command("still there?")).await.expect("sent");
    assert!(next(&mut idle).await.is_ok());
}

#[tokio::test]
async fn shutdown_does_not_wait_for_streams_hung_calls_or_unused_connections() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    let mut responses = open(&transport, &peer, one_then_pending()).await;
    assert!(next(&mut responses).await.is_ok());

    let _no_data = TcpStream::connect(broker.address).await.expect("connected");
    let pending_call = transport.call(&peer, command("wait"), TEST_TIMEOUT);
    let pending_call = tokio::spawn(pending_call);
    until("both are in progress", || {
        broker.handler.active_count() == 2
    })
    .await;

    broker.stopping.cancel();
    let reason = unreachable(next(&mut responses).await);
    assert!(reason.contains("stopping"), "{reason}");
    let served = timeout(TEST_TIMEOUT, broker.serving)
        .await
        .expect("it ends");
    served.expect("no panic").expect("no failure");
    unreachable(pending_call.await.expect("no panic"));
    until("handlers end", || {
        broker.handler.active.load(Ordering::SeqCst) == 0
    })
    .await;
    let reason = unreachable(call(&transport, &peer, command("hello")).await);
    assert!(reason.contains("refused"), "{reason}");
}

#[tokio::test]
async fn calls_in_progress_at_shutdown_are_completed() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    let call = tokio::spawn(transport.call(&peer, command("a MiB"), TEST_TIMEOUT));
    until("it is received", || {
        broker.handler.received.load(Ordering::SeqCst) == 1
    })
    .await;
    broker.stopping.cancel();
    assert_eq!(
        call.await.expect("no panic").map(|body| body.len()),
        Ok(MIB)
    );
    broker.serving.await.expect("no panic").expect("no failure");
}

#[tokio::test]
async fn a_broken_listener_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    SockRef::from(&listener)
        .shutdown(std::net::Shutdown::Both)
        .expect("shut");
    let broker = TestServer::spawn(listener, TEST_TIMEOUT);
    let served = timeout(TEST_TIMEOUT, broker.serving)
        .await
        .expect("reported")
        .expect("no panic");
    assert_eq!(
        served.expect_err("broken").kind(),
        io::ErrorKind::InvalidInput
    );
    assert!(
        !broker.stopping.is_cancelled(),
        "the broker itself is not stopped"
    );
}

#[tokio::test]
async fn thousands_of_streams_are_opened_and_cancelled_on_one_connection() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    let link = current_link(&transport, &peer, RpcLane::Forward);
    let mut streams =
        join_all((0..2000).map(|_| open(&transport, &peer, one_then_pending()))).await;
    for responses in &mut streams {
        assert!(next(responses).await.is_ok());
    }

    drop(streams);
    until("the handlers end", || broker.handler.active_count() == 0).await;
    // These streams are reset before the server has accepted them.
    for _ in 0..2000 {
        let opening = transport.stream(&peer, RpcKind::Produce, one_then_pending(), TEST_TIMEOUT);
        assert!(opening.now_or_never().is_none());
    }

    assert!(call(&transport, &peer, command("hello")).await.is_ok());
    assert!(Arc::ptr_eq(
        &link,
        &current_link(&transport, &peer, RpcLane::Forward)
    ));
}

/// A server that returns the body of each request, and counts what arrives.
#[derive(Default)]
struct EchoServer {
    unary_calls: AtomicUsize,
    batch_streams: AtomicUsize,
    batches: Arc<AtomicUsize>,
}

impl EchoServer {
    async fn start() -> (Arc<Self>, Peer) {
        let server = Arc::new(Self::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let service = PeerServer::from_arc(server.clone());
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let service = TowerToHyperService::new(service.clone());
                let builder = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(builder.serve_connection(TokioIo::new(socket), service));
            }
        });
        (
            server,
            Peer {
                id: BrokerId(1),
                address,
            },
        )
    }
}

fn echo(message: wire::Envelope) -> Reply {
    Reply::from(Ok::<_, PeerError>(message.body))
}

fn echo_batch(mut batch: Batch) -> Batch {
    let requests = iter::from_fn(|| batch.pop::<CallRequest>().expect("readable"));
    Batch::from_messages(requests.map(|request| CallResponse {
        id: request.id,
        reply: request.envelope.map(echo),
    }))
}

#[tonic::async_trait]
impl peer_server::Peer for EchoServer {
    type StreamStream = BoxStream<'static, Result<Reply, Status>>;
    type CallsStream = BoxStream<'static, Result<Batch, Status>>;

    async fn call(&self, request: Request<wire::Envelope>) -> Result<Response<Reply>, Status> {
        self.unary_calls.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(echo(request.into_inner())))
    }

    async fn stream(
        &self,
        _request: Request<Streaming<wire::Envelope>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn calls(
        &self,
        request: Request<Streaming<Batch>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        self.batch_streams.fetch_add(1, Ordering::SeqCst);
        let batches = self.batches.clone();
        let responses = request.into_inner().map(move |batch| {
            batches.fetch_add(1, Ordering::SeqCst);
            batch.map(echo_batch)
        });
        Ok(Response::new(responses.boxed()))
    }
}

/// Makes concurrent calls on the control lane, and checks that each gets its own response.
async fn assert_echoed(transport: &GrpcTransport, peer: &Peer, count: usize) {
    let calls = (0..count).map(|n| call(transport, peer, heartbeat(n.to_string())));
    for (n, response) in join_all(calls).await.into_iter().enumerate() {
        assert_eq!(response, Ok(Bytes::from(n.to_string())));
    }
}

/// Encodes `count` requests with the same body as one batch, however long it is.
fn request_batch(count: usize, body: &'static str) -> Batch {
    let mut messages = Vec::<u8>::new();
    for id in 0..count as u64 {
        let envelope = Some(wire::Envelope::from(heartbeat(body)));
        let request = CallRequest {
            id,
            envelope,
            timeout_ms: u32::MAX,
        };
        messages.extend_from_slice(&Batch::from_messages(iter::once(request)).messages);
    }

    Batch {
        messages: Bytes::from(messages),
    }
}

/// Reads a stream of batches to its end. Returns the number of batches, and all responses.
async fn read_batches(mut batches: Streaming<Batch>) -> (usize, Vec<CallResponse>) {
    let mut count = 0;
    let mut responses = Vec::new();
    while let Some(batch) = timeout(TEST_TIMEOUT, batches.next())
        .await
        .expect("in time")
    {
        let mut batch = batch.expect("a batch");
        responses.extend(iter::from_fn(|| {
            batch.pop::<CallResponse>().expect("readable")
        }));
        count += 1;
    }
    (count, responses)
}

/// Returns a link on which no stream of batches is open yet, so that a test can open it.
fn unused_link(broker: &TestServer) -> Arc<PeerLink> {
    current_link(&GrpcTransport::default(), &broker.peer(), RpcLane::Bulk)
}

#[tokio::test]
async fn concurrent_requests_share_batches_and_one_stream() {
    let (server, peer) = EchoServer::start().await;
    let transport = GrpcTransport::default();
    for _ in 0..2 {
        assert_echoed(&transport, &peer, 1000).await;
    }
    let batches = server.batches.load(Ordering::SeqCst);
    assert!(batches <= 100, "{batches} batches");
    assert_eq!(server.batch_streams.load(Ordering::SeqCst), 1);
    assert_eq!(server.unary_calls.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn ready_responses_share_batches() {
    let broker = TestServer::start().await;
    let requests = stream::iter([request_batch(1000, "hello")]);
    let opened = unused_link(&broker)
        .client()
        .calls(requests)
        .await
        .expect("opened");
    let (batches, responses) = read_batches(opened.into_inner()).await;
    assert_eq!(responses.len(), 1000);
    assert!(batches <= 100, "{batches} batches");
}

#[tokio::test]
async fn unary_calls_of_the_control_lane_are_still_served() {
    let broker = TestServer::start().await;
    let message = wire::Envelope::from(heartbeat("hello"));
    let reply = unused_link(&broker)
        .client()
        .call(message.clone())
        .await
        .expect("a reply");
    assert_eq!(reply.into_inner(), echo(message));
}

#[tokio::test]
async fn batched_calls_complete_out_of_order_and_fail_separately() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    let first = tokio::spawn(transport.call(&peer, heartbeat("later"), TEST_TIMEOUT));
    until("it is received", || broker.handler.active_count() == 1).await;
    assert_echoed(&transport, &peer, 1000).await;
    assert_eq!(
        refused(call(&transport, &peer, heartbeat("refuse")).await),
        "not the leader"
    );

    let response = call(&transport, &peer, heartbeat("fail")).await;
    assert_eq!(unreachable(response), "the leader is unreachable");
    assert!(unreachable(call(&transport, &peer, heartbeat("panic")).await).contains("panicked"));
    assert!(!first.is_finished());
    broker.handler.released.cancel();
    assert_eq!(first.await.expect("no panic"), Ok(Bytes::from("later")));
}

#[tokio::test]
async fn timeouts_of_batched_calls_end_their_handlers_but_not_the_connection() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    let link = current_link(&transport, &peer, RpcLane::Control);
    let first = tokio::spawn(transport.call(&peer, heartbeat("later"), TEST_TIMEOUT));
    until("it is received", || broker.handler.active_count() == 1).await;

    for _ in 0..3 {
        let ttl = Duration::from_millis(100);
        let calls = (0..1000).map(|_| transport.call(&peer, heartbeat("wait"), ttl));
        for response in join_all(calls).await {
            unreachable(response);
        }
        assert_echoed(&transport, &peer, 1).await;
    }

    until("the handlers end", || broker.handler.active_count() == 1).await;
    assert!(Arc::ptr_eq(
        &link,
        &current_link(&transport, &peer, RpcLane::Control)
    ));
    broker.handler.released.cancel();
    assert!(first.await.expect("no panic").is_ok());
}

#[tokio::test]
async fn a_call_that_expires_or_is_dropped_before_it_is_sent_is_not_sent() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    assert!(
        transport
            .call(&peer, heartbeat("dropped"), TEST_TIMEOUT)
            .now_or_never()
            .is_none()
    );

    // This call is polled only once, so it is still in the table when its time limit has expired.
    let mut expired = transport.call(&peer, heartbeat("expired"), Duration::ZERO);
    let _ = (&mut expired).now_or_never();
    assert_echoed(&transport, &peer, 1).await;
    assert_eq!(broker.handler.received.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn the_longest_body_passes_in_a_batch_with_other_calls() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    let bodies =
        [60_000, MESSAGE_BYTES_MAX, 3 * MIB, 1].map(|length| Bytes::from(vec![5_u8; length]));
    let calls = bodies
        .iter()
        .map(|body| call(&transport, &peer, heartbeat(body.clone())));
    for (response, body) in join_all(calls).await.into_iter().zip(&bodies) {
        assert!(response.as_ref() == Ok(body), "{}", body.len());
    }

    refused(
        call(
            &transport,
            &peer,
            heartbeat(vec![5_u8; MESSAGE_BYTES_MAX + 1]),
        )
        .await,
    );
}

#[tokio::test]
async fn a_connection_has_a_limited_number_of_batched_calls_in_progress() {
    let broker = TestServer::start().await;
    let mut client = unused_link(&broker).client();
    let requests = stream::iter([request_batch(CALLS_MAX + 10, "later")]);
    let opened = client.calls(requests).await.expect("opened");
    until("the limit is reached", || {
        broker.handler.active_count() >= CALLS_MAX
    })
    .await;

    let second = client
        .calls(stream::iter([request_batch(1, "later")]))
        .await;
    assert_eq!(
        second.map(drop).expect_err("refused").code(),
        Code::ResourceExhausted
    );
    assert_eq!(broker.handler.active_count(), CALLS_MAX);

    broker.handler.released.cancel();
    assert_eq!(
        read_batches(opened.into_inner()).await.1.len(),
        CALLS_MAX + 10
    );
}

#[tokio::test]
async fn unread_batched_responses_are_limited() {
    let broker = TestServer::start().await;
    let requests = stream::iter([request_batch(200, "a MiB")]);
    let opened = unused_link(&broker)
        .client()
        .calls(requests)
        .await
        .expect("opened");
    until("all are handled", || {
        broker.handler.responded.load(Ordering::SeqCst) == 200
    })
    .await;

    let (_, responses) = read_batches(opened.into_inner()).await;
    assert_eq!(responses.len(), 200);
    let replies = responses
        .into_iter()
        .map(|response| response.reply.expect("a reply"));
    let results = replies.map(Result::<Bytes, PeerError>::from);
    let errors: Vec<_> = results
        .filter(|result| result.is_err())
        .map(unreachable)
        .collect();
    assert!((1..100).contains(&errors.len()), "{} errors", errors.len());
}

#[tokio::test]
async fn an_invalid_batch_ends_its_stream() {
    let broker = TestServer::start().await;
    // Each zero is a request without an envelope.
    for byte in [0x00_u8, 0xFF] {
        let requests = stream::iter([Batch {
            messages: Bytes::from(vec![byte; MIB]),
        }]);
        let opened = unused_link(&broker)
            .client()
            .calls(requests)
            .await
            .expect("opened");
        let status = opened.into_inner().message().await.expect_err("invalid");
        assert_eq!(status.code(), Code::InvalidArgument);
    }
    assert_eq!(broker.handler.received.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn shutdown_completes_batched_calls_and_does_not_wait_for_hung_ones() {
    let broker = TestServer::start().await;
    let transport = GrpcTransport::default();
    let peer = broker.peer();
    let slow = tokio::spawn(transport.call(&peer, heartbeat("later"), TEST_TIMEOUT));
    let hung = tokio::spawn(transport.call(&peer, heartbeat("wait"), TEST_TIMEOUT * 2));
    until("both are in progress", || {
        broker.handler.active_count() == 2
    })
    .await;

    let link = current_link(&transport, &peer, RpcLane::Control);
    broker.stopping.cancel();
    let is_replaced = || !Arc::ptr_eq(&link, &current_link(&transport, &peer, RpcLane::Control));
    until("new calls avoid the closing connection", is_replaced).await;
    broker.handler.released.cancel();
    assert_eq!(slow.await.expect("no panic"), Ok(Bytes::from("later")));

    unreachable(
        timeout(TEST_TIMEOUT, hung)
            .await
            .expect("it ends")
            .expect("no panic"),
    );
    until("the handlers end", || broker.handler.active_count() == 0).await;
}
