//! Tests that a client that is not a member of the cluster cannot change anything through the peer port, whatever it
//! sends.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;

use aklight_store::transport::{PeerError, RpcKind};
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::peer_client::{
    TestPeerClient, assert_healthy, cluster_id, heartbeat, peers, rpc_kinds, vote, vote_request,
};
use crate::support::{TIMEOUT, TWO_PARTITIONS};

/// The number of Raft groups: one for the metadata, and one for each partition of `default`, `audit` and `state`.
const GROUPS: u32 = 5;

/// The id of a broker that does not exist.
const UNKNOWN_BROKER: u64 = 99;

#[test]
fn every_message_of_another_protocol_version_is_refused() {
    let cluster = Cluster::start(3, TWO_PARTITIONS);
    let member = TestPeerClient::new(cluster_id(&cluster));
    let target = peers(&cluster)
        .into_iter()
        .find(|peer| peer.id.0 == 1)
        .expect("broker 1");

    for kind in rpc_kinds() {
        let current = member.envelope(2, 1, 0, kind, b"");
        for version in [1, current.version - 1, current.version + 1] {
            let mut message = current.clone();
            message.version = version;

            let error = member
                .call(&target, message)
                .expect_err("refused")
                .to_string();
            assert!(
                error.contains("run the same release on both"),
                "{kind:?}: {error}"
            );
        }
    }
}

#[test]
fn a_non_member_learns_nothing_and_changes_nothing() {
    let mut cluster = Cluster::start(3, TWO_PARTITIONS);
    let id = cluster_id(&cluster);
    let handshake =
        json!({ "incarnation": "x", "initial_members": [], "join": true, "format_version": u32::MAX }).to_string();
    let bootstrap = json!({ "cluster": "mine", "initial_members": [] }).to_string();
    let anonymous = TestPeerClient::new(String::new());
    for target in peers(&cluster) {
        for from in [UNKNOWN_BROKER, 2, target.id.0] {
            let message =
                |kind, body: &str| anonymous.envelope(from, target.id.0, 0, kind, body.as_bytes());
            let response = anonymous
                .call(&target, message(RpcKind::Handshake, &handshake))
                .expect("a reply");
            let response = String::from_utf8(response.to_vec()).expect("text");
            assert!(!response.contains(&id), "{response}");
            assert!(
                !response.contains(&cluster.peer(1).to_string()),
                "names a member: {response}"
            );

            anonymous
                .call(&target, message(RpcKind::Bootstrap, &bootstrap))
                .expect_err("it is formed");
            let refused = anonymous
                .call(&target, message(RpcKind::Status, ""))
                .expect_err("refused");
            assert!(!refused.to_string().contains(&id), "{refused}");
        }
        assert!(!cluster.get(target.id.0, "/cluster").1.contains(&id));
        assert!(!cluster.get(target.id.0, "/debug/events").1.contains(&id));
    }

    // Even a client that knows the cluster's id is refused if it claims a wrong broker id. The test tries an unknown id
    // (`UNKNOWN_BROKER`), and the id of the receiving broker itself.
    let non_member = TestPeerClient::new(id);
    let body = vote_request(u64::MAX, UNKNOWN_BROKER);
    for target in peers(&cluster) {
        for (from, group) in [
            (UNKNOWN_BROKER, 0),
            (UNKNOWN_BROKER, 1),
            (UNKNOWN_BROKER, 2),
            (target.id.0, 1),
        ] {
            for kind in rpc_kinds() {
                if matches!(kind, RpcKind::Handshake | RpcKind::Bootstrap) {
                    continue;
                }
                let message = || non_member.envelope(from, target.id.0, group, kind, &body);
                let refused = [
                    non_member.call(&target, message()).expect_err("refused"),
                    non_member
                        .stream(&target, kind, message())
                        .expect_err("refused"),
                ];
                for refused in refused {
                    assert!(
                        refused.to_string().contains("is not a member"),
                        "{kind:?}: {refused}"
                    );
                }
            }
        }
    }

    assert_healthy(&cluster);
    cluster.kill_all();
    cluster.start_all();
    assert_healthy(&cluster);
}

#[test]
fn an_implausibly_high_term_is_rejected() {
    let cluster = Cluster::start(3, TWO_PARTITIONS);
    let peer_client = TestPeerClient::new(cluster_id(&cluster));
    for target in peers(&cluster) {
        let from = target.id.0 % 3 + 1;
        for group in 0..GROUPS {
            for term in [u64::MAX, u64::MAX - 1, 1 << 62, 1 << 40] {
                let heartbeat = heartbeat(term, from);
                for (kind, body) in [
                    (RpcKind::Vote, vote_request(term, from)),
                    (RpcKind::PreVote, vote_request(term, from)),
                    (RpcKind::Heartbeat, heartbeat.clone()),
                    (RpcKind::Append, heartbeat),
                    (
                        RpcKind::TransferLeader,
                        [vote(term, from, true), vec![0; 9]].concat(),
                    ),
                ] {
                    let message = peer_client.envelope(from, target.id.0, group, kind, &body);
                    let refused = peer_client
                        .call(&target, message.clone())
                        .expect_err("refused");
                    assert_matches!(refused, PeerError::Refused(_), "{kind:?} {term}: {refused}");

                    if kind == RpcKind::Append {
                        peer_client
                            .stream(&target, kind, message)
                            .expect_err("refused");
                    }
                }
            }
        }
    }
    assert_healthy(&cluster);
}

#[test]
fn garbage_on_the_peer_port_leaves_the_cluster_healthy() {
    let cluster = Cluster::start(3, TWO_PARTITIONS);
    let peer_client = TestPeerClient::new(cluster_id(&cluster));
    let mut connections = Vec::new();
    for target in peers(&cluster) {
        for garbage in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            &[0xff; 4096],
            b"PRI * HTTP/2.0\r\n\r\nSM",
        ] {
            let mut socket = TcpStream::connect(&target.address).expect("it listens");
            // The broker may close the connection before it has read everything.
            let _ = socket.write_all(garbage);
            connections.push(socket);
        }

        let from = target.id.0 % 3 + 1;
        for kind in rpc_kinds() {
            for body in [
                &b""[..],
                &[0; 64],
                &[0xff; 64],
                &[0xff; 1 << 20],
                b"{\"from\":-1}",
            ] {
                let message = || peer_client.envelope(from, target.id.0, 1, kind, body);
                // The results are ignored, because not every message is refused: some kinds need no body, so garbage in
                // the body does not matter.
                let _ = peer_client.call(&target, message());
                let _ = peer_client.stream(&target, kind, message());
            }
        }
    }

    for mut socket in connections {
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        if let Err(error) = socket.read_to_end(&mut Vec::new()) {
            assert_eq!(
                error.kind(),
                std::io::ErrorKind::ConnectionReset,
                "the broker closes it"
            );
        }
    }
    assert_healthy(&cluster);
}
