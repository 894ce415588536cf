//! Tests of the watchdog, the heartbeat and the alert about a dead broker.
//!
//! Each scenario spends most of its time waiting for the watchdog's timeout, so they all run at the same time.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;
use wiremock::{Mock, MockServer, Request, ResponseTemplate};

use crate::support::{ConsumerProcess, FakeBroker, Fault, now_ms, until};

const RULES: &str = r#"
[[rule]]
name = "broker-down"
match = "cluster/brokers/+"
field = "state"
fire = "== dead"
"#;

/// A timeout for scenarios in which the shortest one would leave little margin on a busy host.
const LONG_WATCHDOG_TIMEOUT: (&str, &str) = ("AKLIGHT_WATCHDOG_TIMEOUT", "15s");

/// The requests that the webhook and the heartbeat URL have received.
#[derive(Default)]
struct ReceivedRequests {
    notifications: Vec<Value>,
    heartbeats: usize,
    webhook_is_down: bool,
}

/// A broker, a webhook, a heartbeat URL and the directory of a consumer.
struct WatchdogFixture {
    broker: FakeBroker,
    server: MockServer,
    received: Arc<Mutex<ReceivedRequests>>,
    directory: TempDir,
}

impl WatchdogFixture {
    async fn new() -> Self {
        let server = MockServer::start().await;
        let received = Arc::<Mutex<ReceivedRequests>>::default();
        let shared = Arc::clone(&received);
        let respond = move |request: &Request| {
            let mut received = shared.lock().unwrap();
            match request.url.path() {
                "/s3cret" => received.heartbeats += 1,
                _ if received.webhook_is_down => return ResponseTemplate::new(429),
                _ => received.notifications.push(request.body_json().unwrap()),
            }
            ResponseTemplate::new(200)
        };
        Mock::given(wiremock::matchers::any())
            .respond_with(respond)
            .mount(&server)
            .await;

        // On a busy disk, one fsync of the state file can take as long as the watchdog's timeout.
        let directory = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .unwrap();
        let fixture = Self {
            broker: FakeBroker::start_ordered(),
            server,
            received,
            directory,
        };
        std::fs::write(fixture.path("rules.toml"), RULES).unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn start_with(&self, offsets: &str, env: &[(&str, &str)]) -> ConsumerProcess {
        let webhook = self.server.uri();
        let heartbeat = format!("{}/s3cret", self.server.uri());
        let rules = self.path("rules.toml");
        let common_env = [
            ("AKLIGHT_WATCHDOG_TIMEOUT", "10s"),
            ("AKLIGHT_WEBHOOK_URL", &webhook),
            ("AKLIGHT_HEARTBEAT_URL", &heartbeat),
            ("AKLIGHT_RULES", rules.to_str().unwrap()),
            ("AKLIGHT_GROUP_WAIT", "0s"),
        ];
        ConsumerProcess::start(
            &self.broker,
            &self.path(offsets),
            &[],
            &[&common_env, env].concat(),
        )
    }

    fn start(&self) -> ConsumerProcess {
        self.start_with("offsets", &[])
    }

    /// Starts a consumer and waits until it evaluates rules.
    async fn start_evaluating(&self) -> ConsumerProcess {
        let consumer = self.start();
        until("the first heartbeat", || self.heartbeats() > 0).await;
        consumer
    }

    fn heartbeats(&self) -> usize {
        self.received.lock().unwrap().heartbeats
    }

    fn notifications(&self) -> Vec<Value> {
        self.received.lock().unwrap().notifications.clone()
    }

    async fn until_firing(&self, cause: &str) {
        until(&format!("a notification: {cause}"), || {
            !self.notifications().is_empty()
        })
        .await;
        let text = self.notifications()[0]["text"].to_string();
        assert!(
            text.contains("FIRING") && text.contains(cause),
            "{cause}: {text}"
        );

        let title = self.notifications()[0]["title"].to_string();
        let is_outage = text.contains("alerting-down") || text.contains("majority-lost");
        let is_short = title.contains("): AKLight") && title.ends_with(": alerting is down\"");
        assert_eq!(is_short, is_outage, "{title}");
    }

    async fn until_resolved(&self, what: &str) {
        until(&format!("the recovery: {what}"), || {
            self.notifications().len() > 1
        })
        .await;
        let states: Vec<_> = self
            .notifications()
            .iter()
            .map(|notification| notification["state"].clone())
            .collect();
        assert_eq!(states, ["firing", "resolved"], "{what}");
    }
}

/// The broker fails before the consumer starts.
async fn fault_from_the_start(fault: Fault, cause: &str) {
    let fixture = WatchdogFixture::new().await;
    fixture.broker.set_fault(Some(fault));
    // An attempt to store the lease takes 8 s to fail.
    let env: &[_] = if fault == Fault::DiskFull {
        &[LONG_WATCHDOG_TIMEOUT]
    } else {
        &[]
    };
    let consumer = fixture.start_with("offsets", env);
    fixture.until_firing(cause).await;
    consumer.until_line(cause).await;
    assert_eq!(fixture.heartbeats(), 0, "{fault:?}");

    fixture.broker.set_fault(None);
    fixture.until_resolved(cause).await;
    until("a heartbeat", || fixture.heartbeats() > 0).await;
    assert!(!consumer.log().contains("s3cret"), "{}", consumer.log());
}

/// The broker fails while the consumer evaluates rules, and all alerts are silenced.
async fn fault_while_silenced(fault: Fault, cause: &str) {
    let fixture = WatchdogFixture::new().await;
    let _consumer = fixture.start();
    until("registered", || fixture.broker.lock().registrations > 0).await;
    let silence = serde_json::json!({
        "action": "silence", "rule": "+", "match": "#", "by": "anna", "until": now_ms() + 3_600_000,
    });
    fixture
        .broker
        .append("actions/alerts", &silence.to_string(), 0);
    until("the first heartbeat", || fixture.heartbeats() > 0).await;
    // A new silence causes a renewal at once, which must not be counted as one after the fault.
    until("the lease has the silence", || {
        let broker = fixture.broker.lock();
        broker
            .leases()
            .iter()
            .any(|lease| lease.sample["silences"][0]["by"] == "anna")
    })
    .await;
    fixture.broker.set_fault(Some(fault));

    let renewals = fixture.broker.lock().leases().len();
    fixture.until_firing(cause).await;
    assert!(
        fixture.broker.lock().leases().len() <= renewals + 1,
        "{fault:?}: the lease is renewed"
    );
    fixture.broker.set_fault(None);
    fixture.until_resolved(cause).await;
}

/// The main loop blocks in a read of the rules file, which has become a pipe.
async fn blocked_main_loop() {
    let fixture = WatchdogFixture::new().await;
    let consumer = fixture.start_evaluating().await;
    let rules = fixture.path("rules.toml");
    std::fs::remove_file(&rules).unwrap();
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&rules)
            .status()
            .unwrap()
            .success()
    );

    consumer.signal(Signal::SIGHUP);
    fixture.until_firing("is blocked").await;
    std::fs::write(&rules, RULES).unwrap();
    fixture.until_resolved("a blocked main loop").await;
}

/// The lease is renewed, but the samples of the other partition are refused.
async fn one_full_partition() {
    let fixture = WatchdogFixture::new().await;
    let _consumer = fixture.start_evaluating().await;
    fixture.broker.set_fault(Some(Fault::OnePartitionFull));
    fixture.until_firing("partition 0 stores no messages").await;
    fixture.broker.set_fault(None);
    fixture.until_resolved("one full partition").await;
}

async fn unwritable_state() {
    let fixture = WatchdogFixture::new().await;
    std::fs::write(fixture.path("offsets"), "a file instead of the directory").unwrap();
    let _consumer = fixture.start();
    fixture.until_firing("cannot create the directory").await;
    std::fs::remove_file(fixture.path("offsets")).unwrap();
    fixture.until_resolved("an unwritable state").await;
}

/// The settings of one channel are wrong. After they are corrected, the consumer is restarted.
async fn invalid_settings_and_a_restart() {
    let fixture = WatchdogFixture::new().await;
    let first = fixture.start_with("offsets", &[("TWILIO_ACCOUNT_SID", "AC1")]);
    fixture.until_firing("only partly set up").await;
    let saved = || std::fs::read_to_string(fixture.path("offsets/c1.offsets.watchdog"));
    until("the delivery is saved", || {
        saved().is_ok_and(|text| !text.contains("webhook"))
    })
    .await;
    first.signal(Signal::SIGTERM);
    assert_eq!(first.wait().0.code(), Some(0));

    let _second = fixture.start();
    fixture.until_resolved("a restart").await;
    until("the file is removed", || saved().is_err()).await;
}

/// The watchdog reports that the state file is refused, and neither file is changed.
async fn files_of_another_version() {
    let fixture = WatchdogFixture::new().await;
    let files = [
        (
            "offsets/c1.offsets",
            "AKLIGHT-CONSUMER|2\nconsumer|c1\nend|edited\n",
        ),
        (
            "offsets/c1.offsets.watchdog",
            r#"{"firing":null,"pending":[],"last_id":1}"#,
        ),
    ];

    std::fs::create_dir(fixture.path("offsets")).unwrap();
    for (name, content) in files {
        std::fs::write(fixture.path(name), content).unwrap();
    }

    let consumer = fixture.start();
    fixture.until_firing("another version").await;
    until("the watchdog's error", || {
        consumer.log().contains("does not save its state")
    })
    .await;

    for (name, content) in files {
        assert_eq!(
            std::fs::read_to_string(fixture.path(name)).unwrap(),
            content
        );
    }
}

/// The webhook refuses requests until the incident is over.
async fn unreachable_channel() {
    let fixture = WatchdogFixture::new().await;
    fixture.received.lock().unwrap().webhook_is_down = true;
    fixture.broker.set_fault(Some(Fault::Down));
    let consumer = fixture.start();
    consumer.until_line("alerting-down").await;
    fixture.broker.set_fault(None);
    consumer.until_line("RESOLVED").await;
    fixture.received.lock().unwrap().webhook_is_down = false;
    fixture.until_resolved("an unreachable channel").await;
}

/// No samples arrive. One consumer is active, one is its standby, and one keeps no state.
async fn idle_system() {
    let fixture = WatchdogFixture::new().await;
    let active = fixture.start_with("offsets", &[LONG_WATCHDOG_TIMEOUT]);
    until("registered", || fixture.broker.lock().registrations > 0).await;
    let standby = fixture.start_with(
        "standby",
        &[LONG_WATCHDOG_TIMEOUT, ("AKLIGHT_HEARTBEAT_URL", "")],
    );
    let stateless = fixture.start_with(
        "none",
        &[LONG_WATCHDOG_TIMEOUT, ("AKLIGHT_PERSISTENT", "false")],
    );

    // Five renewals take longer than the timeout.
    let renewals = fixture.broker.lock().leases().len();
    until("five renewals", || {
        fixture.broker.lock().leases().len() >= renewals + 5
    })
    .await;
    assert!(
        fixture.notifications().is_empty(),
        "{:?}",
        fixture.notifications()
    );
    until("the standby waits", || {
        standby.log().contains("waiting as standby")
    })
    .await;
    assert!(
        [active, standby, stateless]
            .iter()
            .all(|consumer| consumer.lines().is_empty())
    );
}

/// A broker dies, and is later removed from the cluster.
async fn dead_broker() {
    let fixture = WatchdogFixture::new().await;
    fixture.broker.lock().peers = vec!["alive", "dead"];
    let _consumer = fixture.start_with("offsets", &[LONG_WATCHDOG_TIMEOUT]);
    fixture.until_firing("broker 3 is dead").await;
    fixture.broker.lock().peers.pop();
    fixture.until_resolved("a removed broker").await;
    until("recorded", || {
        fixture.broker.alert_states("broker-down") == ["firing", "ok"]
    })
    .await;
}

async fn lost_majority() {
    let fixture = WatchdogFixture::new().await;
    let _consumer = fixture.start_evaluating().await;
    let set = |is_lost: bool| {
        let mut log = fixture.broker.lock();
        log.peers = vec![if is_lost { "dead" } else { "alive" }; 2];
        log.leaderless = is_lost;
        log.refuses_leases = is_lost;
    };
    set(true);
    fixture.until_firing("majority-lost").await;
    set(false);
    fixture.until_resolved("a lost majority").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_failure_of_alerting_sends_one_notification_and_one_on_recovery() {
    let scenarios = [
        fault_from_the_start(Fault::Down, "no broker responds").boxed_local(),
        fault_from_the_start(Fault::KeyRevoked, "the key was revoked").boxed_local(),
        fault_from_the_start(Fault::DiskFull, "disk full").boxed_local(),
        fault_while_silenced(Fault::Down, "no broker responds").boxed_local(),
        fault_while_silenced(Fault::KeyRevoked, "the key was revoked").boxed_local(),
        fault_while_silenced(Fault::Paused, "alerting is down").boxed_local(),
        fault_while_silenced(Fault::SubscriptionStalled, "delivers no messages").boxed_local(),
        blocked_main_loop().boxed_local(),
        one_full_partition().boxed_local(),
        unwritable_state().boxed_local(),
        files_of_another_version().boxed_local(),
        invalid_settings_and_a_restart().boxed_local(),
        unreachable_channel().boxed_local(),
        idle_system().boxed_local(),
        dead_broker().boxed_local(),
        lost_majority().boxed_local(),
    ];

    // A scenario that fails does not stop the others, so that one run shows all failures.
    let results =
        join_all(scenarios.map(|scenario| std::panic::AssertUnwindSafe(scenario).catch_unwind()))
            .await;
    assert_eq!(
        results.iter().filter(|result| result.is_err()).count(),
        0,
        "failed scenarios"
    );
}
