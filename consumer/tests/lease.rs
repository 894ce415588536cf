//! Tests of the lease: the records at a broker that decide which of several consumers with the same
//! id is active.
#![allow(clippy::unwrap_used, reason = "tests")]

mod support;
#[path = "lease/watchdog.rs"]
mod watchdog;

use aklight_common::client::{ClientConfig, Producer};
use aklight_common::clock::SystemClock;
use aklight_consumer::lease::{Lease, Step};
use aklight_consumer::watching::Watching;
use support::{Consumer, FakeBroker, now_ms, until};

/// Returns the lease of one of several consumers with the id `c1`. `instance` distinguishes them.
fn lease(broker: &FakeBroker, instance: &str) -> Lease {
    let config = ClientConfig::new(vec![broker.address.to_string()], "c1");
    let (_, watching) = tokio::sync::watch::channel(Watching::default());
    Lease::new(&config, "c1", instance, SystemClock::shared(), watching).expect("an id")
}

/// Lease records say which consumer is active. The sequence number of the first lease record is derived from the start
/// offset of the partition that holds these records. The much higher start offset of another partition must have no
/// effect.
#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_keeps_its_turn_where_another_partition_begins_far_beyond_that_of_the_turns() {
    let broker = FakeBroker::start();
    broker.log().start = 52_500;
    let mut first = lease(&broker, "first");
    for _ in 0..3 {
        assert_eq!(first.step().await.expect("a turn"), Step::Ours { after_another: false });
    }
    first.end().await.expect("ended");
    let mut second = lease(&broker, "second");
    for after_another in [true, false] {
        assert_eq!(second.step().await.expect("a turn"), Step::Ours { after_another });
    }
    assert_eq!(first.step().await.expect("an answer"), Step::Others);
}

/// A consumer sends all its lease renewals over one connection, because each new connection adds a
/// line to the broker's log.
#[tokio::test(flavor = "multi_thread")]
async fn turns_share_a_connection() {
    let broker = FakeBroker::start();
    let mut lease = lease(&broker, "first");
    for _ in 0..3 {
        assert_eq!(lease.step().await.expect("a turn"), Step::Ours { after_another: false });
    }
    lease.end().await.expect("ended");
    assert_eq!(broker.log().turns.len(), 4);
    assert_eq!(broker.log().turn_takers, 1);
}

/// The record that renews a consumer's lease also says what the consumer watches and what is muted.
/// The web page shows this information.
#[tokio::test(flavor = "multi_thread")]
async fn a_turn_says_what_is_watched_and_at_once_what_is_muted() {
    let broker = FakeBroker::start();
    let folder = tempfile::tempdir().expect("a folder");
    let consumer = Consumer::start(&broker, folder.path(), &["--samples"], &[]);
    until("registered", || broker.log().registrations == 1).await;
    broker.sample("nas", now_ms(), 5.0);
    broker.append("metrics/docker/nas/web/memory", r#"{"value":5}"#);
    let until_ms = now_ms() + 3_600_000;
    let mute =
        format!(r#"{{"action":"mute","rule":"+","match":"a/#","by":"anna","until":{until_ms}}}"#);
    broker.append("actions/alerts", &mute);
    let newest = || {
        let turn = broker.log().turns.last().map(|(_, payload)| payload.clone());
        turn.and_then(|turn| serde_json::from_str::<serde_json::Value>(&turn).ok())
    };
    until("it is muted", || newest().is_some_and(|turn| turn["mutes"][0]["by"] == "anna")).await;
    let turn = newest().expect("a turn");
    assert_eq!((&turn["machines"], &turn["containers"]), (&1.into(), &1.into()), "{turn}");
    assert!(turn["rules"].as_u64() > Some(5) && turn["channels"][0] == "console", "{turn}");
    consumer.signal(nix::sys::signal::Signal::SIGTERM);
    consumer.ended();
    let turn = newest().expect("a turn");
    assert_eq!((&turn["state"], &turn["value"]), (&"ended".into(), &0.into()));
}

/// If the broker refuses the records that renew a consumer's lease, the consumer judges no samples
/// and reports this in its log.
#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_whose_turns_are_refused_says_that_it_judges_nothing() {
    let broker = FakeBroker::start();
    let folder = tempfile::tempdir().expect("a folder");
    let consumer = Consumer::start(&broker, folder.path(), &["--samples"], &[]);
    until("registered", || broker.log().registrations == 1).await;
    broker.log().refuses_turns = true;
    until("it says so", || consumer.log().contains("ERROR")).await;
    assert!(consumer.log().contains("no samples are judged"), "{}", consumer.log());
    broker.sample("web", now_ms(), 5.0);
    broker.log().refuses_turns = false;
    until("it goes on", || consumer.log().contains("judging samples again")).await;
    consumer.until_line("metrics/docker/web/cpu 5.0 %").await;
}

/// Another client has used the lease's producer id: for a record of another topic, or with a
/// sequence number so high that the broker refuses all that the lease could use.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_recovers_from_a_sequence_number_that_is_taken() {
    for taken in [2, 1_000_000_000_000_000] {
        let broker = FakeBroker::start();
        let (mut first, mut second) = (lease(&broker, "first"), lease(&broker, "second"));
        first.step().await.expect("a lease");
        let id = format!("c1.turns.{:08x}", crc32c::crc32c(b"c1"));
        let config = ClientConfig::new(vec![broker.address.to_string()], &id);
        let other = Producer::open(config, taken, SystemClock::shared());
        other.send("metrics/x", b"consumers/c1", b"1").await.expect("stored");
        first.step().await.expect_err("the sequence number is taken");
        for _ in 0..3 {
            assert_eq!(first.step().await.expect("renewed"), Step::Ours { after_another: false });
            assert_eq!(second.step().await.expect("an answer"), Step::Others);
        }
        first.end().await.expect("ended");
        assert_eq!(second.step().await.expect("a lease"), Step::Ours { after_another: true });
    }
}
