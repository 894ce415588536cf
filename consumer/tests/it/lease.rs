//! Tests of the consumer lease.

mod watchdog;

use aklight_client::{ClientConfig, Producer};
use aklight_common::clock::SystemClock;
use aklight_consumer::lease::LeaseOutcome::{Acquired, HeldByOther};
use aklight_consumer::lease::{Lease, LeaseOutcome};
use aklight_protocol::monitoring::ConsumerStatus;

use crate::support::{ConsumerProcess, FakeBroker, broker_and_dir, now_ms, until};

/// Returns the lease of one of several consumers with the id `c1`. `instance` distinguishes them.
fn lease(broker: &FakeBroker, instance: &str) -> Lease {
    let config = ClientConfig::new(vec![broker.address.to_string()], "c1");
    let (_, status) = tokio::sync::watch::channel(ConsumerStatus::default());
    Lease::new(&config, "c1", instance, SystemClock::shared(), status).expect("an id")
}

async fn attempt(lease: &mut Lease) -> LeaseOutcome {
    lease.acquire_or_renew().await.expect("a response")
}

/// When the brokers are upgraded, the lease records move to a new partition, whose offsets begin at 0.
#[tokio::test(flavor = "multi_thread")]
async fn the_lease_survives_the_move_to_another_partition() {
    let broker = FakeBroker::start_ordered();
    let mut first = lease(&broker, "first");
    let mut second = lease(&broker, "second");
    for _ in 0..3 {
        assert_eq!(attempt(&mut first).await, Acquired { took_over: false });
    }

    broker.lock().lease_partition = 3;
    assert_eq!(attempt(&mut first).await, Acquired { took_over: false });
    first
        .acquire_or_renew()
        .await
        .expect_err("the sequence number was used in the old partition");
    for _ in 0..5 {
        assert_eq!(attempt(&mut second).await, HeldByOther);
        assert_eq!(attempt(&mut first).await, Acquired { took_over: false });
    }

    first.release().await.expect("ended");
    for took_over in [true, false] {
        assert_eq!(attempt(&mut second).await, Acquired { took_over });
    }
    assert_eq!(attempt(&mut first).await, HeldByOther);
}

/// The newest lease record may be the only copy of the silences.
#[tokio::test(flavor = "multi_thread")]
async fn a_successor_repeats_the_status_of_its_predecessor_until_it_has_restored_it() {
    let broker = FakeBroker::start_ordered();
    broker.append(
        "consumers/c1",
        r#"{"instance":"first","state":"ended","silences":[{"by":"anna"}]}"#,
        1,
    );

    let newest = || {
        broker
            .lock()
            .leases()
            .last()
            .expect("a lease")
            .sample
            .clone()
    };
    assert_eq!(
        attempt(&mut lease(&broker, "second")).await,
        Acquired { took_over: true }
    );

    let config = ClientConfig::new(vec![broker.name()], "c1");
    let (status_tx, status) = tokio::sync::watch::channel(ConsumerStatus::default());
    let mut restarted =
        Lease::new(&config, "c1", "second", SystemClock::shared(), status).expect("an id");
    for took_over in [true, false] {
        assert_eq!(attempt(&mut restarted).await, Acquired { took_over });
        assert_eq!(newest()["silences"][0]["by"], "anna");
    }

    status_tx.send_modify(|status| status.takeovers = 1);
    attempt(&mut restarted).await;
    assert_eq!(newest()["silences"], serde_json::json!([]));
    assert_eq!(
        attempt(&mut lease(&broker, "second")).await,
        Acquired { took_over: false }
    );
}

/// A consumer sends all its lease renewals over one connection, because each new connection adds a
/// line to the broker's log.
#[tokio::test(flavor = "multi_thread")]
async fn renewals_share_a_connection() {
    let broker = FakeBroker::start_ordered();
    let mut lease = lease(&broker, "first");
    for _ in 0..3 {
        assert_eq!(attempt(&mut lease).await, Acquired { took_over: false });
    }

    lease.release().await.expect("ended");
    assert_eq!(broker.lock().leases().len(), 4);
    assert_eq!(
        broker
            .lock()
            .producers
            .iter()
            .filter(|id| id.contains(".turns."))
            .count(),
        1
    );
}

/// The record that renews a consumer's lease also says what the consumer watches and what is silenced. The web UI shows
/// this information.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_record_has_the_status_and_is_renewed_on_a_silence() {
    let (broker, dir) = broker_and_dir();
    let consumer = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    broker.sample("nas", now_ms(), 5.0);
    broker.append("metrics/docker/nas/web/memory", r#"{"value":5}"#, 0);
    let until_ms = now_ms() + 3_600_000;
    let silence = format!(
        r#"{{"action":"silence","rule":"+","match":"a/#","by":"anna","until":{until_ms}}}"#
    );
    broker.append("actions/alerts", &silence, 0);

    let newest = || {
        let record = broker.lock().leases().last().map(|record| record.text());
        record.and_then(|record| serde_json::from_str::<serde_json::Value>(&record).ok())
    };
    until("it is silenced", || {
        newest().is_some_and(|record| record["silences"][0]["by"] == "anna")
    })
    .await;

    let record = newest().expect("a lease");
    assert_eq!(
        (&record["hosts"], &record["containers"]),
        (&1.into(), &1.into()),
        "{record}"
    );
    assert!(
        record["rules"].as_u64() > Some(5) && record["channels"][0] == "console",
        "{record}"
    );

    consumer.signal(nix::sys::signal::Signal::SIGTERM);
    consumer.wait();
    let record = newest().expect("a lease");
    assert_eq!(
        (&record["state"], &record["value"]),
        (&"ended".into(), &0.into())
    );
}

/// If the broker refuses the records that renew a consumer's lease, the consumer evaluates no samples and reports this
/// in its log.
#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_whose_renewals_are_refused_logs_that_alerting_is_paused() {
    let (broker, dir) = broker_and_dir();
    let consumer = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    broker.lock().refuses_leases = true;
    until("the error is logged", || {
        let log = consumer.log();
        log.contains("ERROR") && log.contains("alerting paused")
    })
    .await;
    let log = consumer.log();
    assert!(
        log.contains("alerting paused: cannot renew the lease"),
        "{log}"
    );

    broker.sample("web", now_ms(), 5.0);
    broker.lock().refuses_leases = false;
    until("it resumes", || consumer.log().contains("alerting resumed")).await;
    consumer.until_line("metrics/docker/web/cpu 5.0 %").await;
}

/// Another client has used the lease's producer id: for a record of another topic, or with a
/// sequence number so high that the broker refuses all that the lease could use.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_recovers_from_a_sequence_number_that_is_taken() {
    for taken in [2, 1_000_000_000_000_000] {
        let broker = FakeBroker::start_ordered();
        let mut first = lease(&broker, "first");
        let mut second = lease(&broker, "second");
        first.acquire_or_renew().await.expect("a lease");
        let id = format!("c1.turns.{:08x}", crc32c::crc32c(b"c1"));
        let config = ClientConfig::new(vec![broker.address.to_string()], &id);
        let other = Producer::open(config, taken, SystemClock::shared());
        other
            .send("metrics/x", b"consumers/c1", b"1")
            .await
            .expect("stored");
        first
            .acquire_or_renew()
            .await
            .expect_err("the sequence number is taken");
        for _ in 0..3 {
            assert_eq!(attempt(&mut first).await, Acquired { took_over: false });
            assert_eq!(attempt(&mut second).await, HeldByOther);
        }
        first.release().await.expect("ended");
        assert_eq!(attempt(&mut second).await, Acquired { took_over: true });
    }
}
