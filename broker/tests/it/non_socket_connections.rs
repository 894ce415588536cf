//! Tests that the HTTP server and the server for other brokers can serve a connection that is not a socket. The server
//! for the line protocol is not tested here, because the simulation already runs it without sockets.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthConfig, Authenticator};
use aklight_broker::peer;
use aklight_broker::peer::PeerRpcServer;
use aklight_common::BrokerId;
use aklight_common::clock::SystemClock;
use aklight_http as http;
use aklight_http::{HttpConfig, HttpServer, MetricNamingScheme};
use aklight_net::connection_limit::ConnectionPermit;
use aklight_store::{FaultInjector, PeerRpcHandler, SharedPeerRpcHandler, Telemetry};
use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn http_is_served_over_a_pipe_until_the_broker_stops() {
    let clock = SystemClock::shared();
    let stopping = CancellationToken::new();
    let config = HttpConfig {
        metric_names: MetricNamingScheme::Cadvisor,
        ..HttpConfig::default()
    };
    let telemetry = Telemetry::new(clock.clone());
    let authenticator = Authenticator::new(AuthConfig::DISABLED, clock.clone());
    let service = HttpServer::new(
        Arc::default(),
        telemetry,
        config,
        clock,
        stopping.clone(),
        authenticator,
    );

    let (mut client, server) = duplex(4096);
    let (reader, writer) = split(server);
    let permit = Arc::new(ConnectionPermit::unlimited());
    let served = tokio::spawn(http::serve_connection(
        reader, writer, service, permit, false,
    ));
    client
        .write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("sent");

    let mut status = [0; 12];
    client.read_exact(&mut status).await.expect("a reply");
    assert_eq!(&status, b"HTTP/1.1 200");
    stopping.cancel();

    // The broker closes every connection after a minute anyway. The timeout is shorter, so that the test passes only if
    // the shutdown closed the connection.
    let ended = timeout(Duration::from_secs(30), served)
        .await
        .expect("the connection is closed");
    ended.expect("no panic").expect("no error");
}

#[tokio::test]
async fn another_broker_is_served_over_a_pipe() {
    let faults = Arc::new(FaultInjector::new(false));
    let handler = SharedPeerRpcHandler(Arc::new(PeerRpcHandler::new(BrokerId(1), faults)));
    let service = PeerRpcServer::new(Arc::new(handler), CancellationToken::new());
    let (client, server) = duplex(4096);
    let (reader, writer) = split(server);
    let permit = Arc::new(ConnectionPermit::unlimited());
    tokio::spawn(peer::serve_connection(reader, writer, service, permit));

    let (mut client, connection) = h2::client::handshake(client).await.expect("HTTP/2");
    tokio::spawn(connection);
    let call = hyper::Request::post("http://broker/aklight.peer.v1.Peer/Call").body(());
    let (reply, mut body) = client
        .send_request(call.expect("a request"), false)
        .expect("sent");

    // The test sends the simplest valid request: a gRPC message of length 0, whose fields all have default values. It
    // is therefore addressed to broker 0, and the receiver must reply that it is broker 1.
    body.send_data(Bytes::from_static(&[0; 5]), true)
        .expect("sent");
    let reply = reply.await.expect("a reply").into_body().data().await;
    let reply = reply.expect("a message").expect("readable");
    assert!(
        String::from_utf8_lossy(&reply).contains("broker 1"),
        "{reply:?}"
    );
}
