//! Tests the simulated network with a handler that returns each message as its response.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use aklight_store::transport::{
    Envelope, Peer, PeerError, PeerHandler, PeerTransport, ResponseStream, RpcKind, WIRE_VERSION,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tokio::runtime::Runtime;

use super::{Link, SimNetwork};
use crate::trace::Trace;

struct Echo;

impl PeerHandler for Echo {
    fn call(&self, message: Envelope) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        async move { Ok(message.body) }.boxed()
    }

    fn stream(&self, messages: BoxStream<'static, Envelope>) -> ResponseStream {
        messages.map(|message| Ok(message.body)).boxed()
    }
}

struct TwoBrokers {
    net: SimNetwork,
    trace: Trace,
    runtimes: [Runtime; 2],
}

impl TwoBrokers {
    fn new(seed: u64) -> Self {
        let trace = Trace::new(false);
        let net = SimNetwork::new(seed, trace.clone(), None);
        let runtimes = [(); 2].map(|()| crate::paused_runtime().expect("a runtime"));
        for (broker, runtime) in (1..).zip(&runtimes) {
            net.join(broker, runtime.handle().clone(), Arc::new(Echo));
        }
        Self {
            net,
            trace,
            runtimes,
        }
    }

    fn message(body: &str) -> Envelope {
        let from = 1;
        let to = 2;
        let kind = RpcKind::Produce as u32;
        let version = WIRE_VERSION;
        let body = Bytes::copy_from_slice(body.as_bytes());
        Envelope {
            version,
            cluster: String::new(),
            from,
            to,
            group: 1,
            kind,
            body,
        }
    }

    fn receiver() -> Peer {
        Peer {
            id: BrokerId(2),
            address: "two:1".to_owned(),
        }
    }

    fn advance_ms(&self, ms: u64) {
        for _ in 0..ms {
            self.trace.set_now_us(self.trace.now_us() + 1000);
            self.net.step();
            for runtime in &self.runtimes {
                runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
            }
        }
    }

    fn call(&self, body: &str) -> tokio::task::JoinHandle<Result<Bytes, PeerError>> {
        let call = self.net.transport(1).call(
            &Self::receiver(),
            Self::message(body),
            Duration::from_secs(1),
        );
        self.runtimes[0].spawn(call)
    }

    fn result<T>(&self, task: tokio::task::JoinHandle<T>) -> T {
        assert!(task.is_finished());
        self.runtimes[0].block_on(task).expect("did not panic")
    }

    /// Sends numbers over a stream, one each millisecond. Returns the responses, and whether the
    /// stream broke.
    fn stream(&self, count: u64) -> tokio::task::JoinHandle<(Vec<Bytes>, bool)> {
        let transport = self.net.transport(1);
        let messages = stream::iter(0..count)
            .then(|number| async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                Self::message(&number.to_string())
            })
            .boxed();
        self.runtimes[0].spawn(async move {
            let time_limit = Duration::from_secs(1);
            let opened = transport
                .stream(&Self::receiver(), RpcKind::Produce, messages, time_limit)
                .await;
            let Ok(mut responses) = opened else {
                return (Vec::new(), true);
            };

            let mut got = Vec::new();
            while let Some(response) = responses.next().await {
                match response {
                    Ok(bytes) => got.push(bytes),
                    Err(_) => return (got, true),
                }
            }
            (got, false)
        })
    }
}

fn numbers(count: u64) -> Vec<Bytes> {
    (0..count)
        .map(|number| Bytes::from(number.to_string()))
        .collect()
}

#[test]
fn a_call_gets_a_response_and_a_dead_broker_refuses() {
    let cluster = TwoBrokers::new(1);
    let call = cluster.call("hello");
    cluster.advance_ms(20);
    assert_eq!(cluster.result(call), Ok(Bytes::from("hello")));
    cluster.net.leave(2);
    let call = cluster.call("hello");
    cluster.advance_ms(20);
    assert_matches!(cluster.result(call), Err(PeerError::Unreachable(_)));
}

#[test]
fn a_call_over_a_cut_link_ends_only_by_timeout() {
    for (from, to) in [(1, 2), (2, 1)] {
        let cluster = TwoBrokers::new(1);
        cluster.net.set_link(
            from,
            to,
            Link {
                is_cut: true,
                ..Link::default()
            },
        );

        let call = cluster.call("hello");
        cluster.advance_ms(500);
        assert!(!call.is_finished());
        cluster.advance_ms(600);
        assert_matches!(cluster.result(call), Err(PeerError::Unreachable(_)));
    }
}

#[test]
fn a_stream_keeps_its_order_despite_delays() {
    let cluster = TwoBrokers::new(3);
    let link = Link {
        late_one_in: 3,
        late_us_max: 50_000,
        ..Link::default()
    };
    cluster.net.set_link(1, 2, link.clone());
    cluster.net.set_link(2, 1, link);
    let stream = cluster.stream(200);
    cluster.advance_ms(5000);
    assert_eq!(cluster.result(stream), (numbers(200), false));
}

#[test]
fn a_paused_broker_receives_its_messages_when_it_resumes() {
    let cluster = TwoBrokers::new(3);
    cluster.net.set_paused(2, true);
    let call = cluster.call("hello");
    let stream = cluster.stream(10);
    cluster.advance_ms(500);
    assert!(!call.is_finished() && !stream.is_finished());
    cluster.net.set_paused(2, false);
    cluster.advance_ms(100);
    assert_eq!(cluster.result(call), Ok(Bytes::from("hello")));
    assert_eq!(cluster.result(stream), (numbers(10), false));
}

#[test]
fn a_short_cut_stalls_a_stream_and_a_long_one_breaks_it() {
    let cut = |ms| {
        let cluster = TwoBrokers::new(4);
        let stream = cluster.stream(100);
        cluster.advance_ms(50);
        cluster.net.set_link(
            2,
            1,
            Link {
                is_cut: true,
                ..Link::default()
            },
        );
        cluster.advance_ms(ms);
        cluster.net.set_link(2, 1, Link::default());
        cluster.advance_ms(2000);
        cluster.result(stream)
    };

    assert_eq!(cut(200), (numbers(100), false));
    let (responses, is_broken) = cut(20_000);
    assert!(is_broken && responses.len() < 100);
    assert_eq!(
        responses,
        numbers(responses.len() as u64),
        "the first responses, in order"
    );
}

#[test]
fn a_stream_to_a_dying_broker_breaks() {
    let cluster = TwoBrokers::new(5);
    let stream = cluster.stream(1000);
    cluster.advance_ms(50);
    cluster.net.leave(2);
    cluster.advance_ms(50);
    let (responses, is_broken) = cluster.result(stream);
    assert!(is_broken && !responses.is_empty());
}

#[test]
fn one_seed_has_one_trace() {
    let digest = |seed| {
        let cluster = TwoBrokers::new(seed);
        let link = Link {
            lost_one_in: 3,
            duplicated_one_in: 3,
            ..Link::default()
        };
        cluster.net.set_link(1, 2, link);

        let calls: Vec<_> = (0..50).map(|n| cluster.call(&n.to_string())).collect();
        cluster.advance_ms(3000);
        assert!(calls.iter().all(tokio::task::JoinHandle::is_finished));
        let stats = cluster.net.stats();
        assert!(stats.lost > 0 && stats.duplicated > 0, "{stats:?}");
        cluster.trace.digest()
    };
    assert_eq!(digest(1), digest(1));
    assert_ne!(digest(1), digest(2));
}
