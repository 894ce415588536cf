//! Tests that notifications are neither lost nor duplicated after a crash or a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;
use wiremock::matchers::method;
use wiremock::{Mock, MockServer, ResponseTemplate};

use crate::support::twilio::{twilio, twilio_env};
use crate::support::{
    ConsumerProcess, FIRED, FakeBroker, RESOLVED, broker_and_dir, now_ms, state_file, until,
    write_rules,
};

const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
clear = "< 70"
"#;

/// How long the fake Twilio and webhook servers take to respond. It is long enough that the consumer can be killed
/// before the response.
const RESPONSE_DELAY: Duration = Duration::from_millis(100);

/// How many times a test run kills the consumer.
const ROUNDS: u64 = 30;

/// Returns the seed of the random numbers, which the test prints. To repeat a run, set KILLS_SEED
/// to its seed.
fn seed() -> u64 {
    std::env::var("KILLS_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or_else(now_ms)
}

/// Returns the next random number (xorshift64). The test uses these numbers to choose when to kill
/// the consumer. The same seed gives the same numbers.
fn next_random(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

/// Returns whether the WhatsApp message `body` reports that an alert about `host` fired or ended. A notification with a
/// single alert must contain `banner` (such as `THRESHOLD EXCEEDED`). A notification with several alerts must have a
/// line that starts with `word` (such as `FIRING`).
fn reports(body: &str, banner: &str, word: &str, host: &str) -> bool {
    let is_single = body.contains(banner) && !body.contains(" alerts\n") && body.contains(host);
    is_single
        || body
            .lines()
            .any(|line| line.starts_with(word) && line.contains(host))
}

/// Returns the idempotency keys that the webhook received, grouped by the topic and the state of
/// the alert.
async fn idempotency_keys(webhook: &MockServer) -> BTreeMap<(String, String), BTreeSet<String>> {
    let mut keys_by_alert: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for request in webhook.received_requests().await.expect("recorded") {
        let key = request.headers["idempotency-key"]
            .to_str()
            .expect("text")
            .to_owned();
        let body: Value = serde_json::from_slice(&request.body).expect("JSON");
        for alert in body["alerts"].as_array().expect("a list") {
            let text = |name: &str| alert[name].as_str().expect("text").to_owned();
            keys_by_alert
                .entry((text("topic"), text("state")))
                .or_default()
                .insert(key.clone());
        }
    }
    keys_by_alert
}

/// The consumer is killed 30 times, each time while one alert fires and another resolves. Each change must result in
/// exactly one notification at Twilio, one idempotency key at the webhook, and one record at the broker.
#[tokio::test(flavor = "multi_thread")]
async fn random_kills_lose_and_duplicate_no_notification_or_record() {
    let seed = seed();
    println!("KILLS_SEED={seed}");
    let mut state = seed | 1;
    let (server, bodies) = twilio(RESPONSE_DELAY, RESPONSE_DELAY).await;
    let webhook = MockServer::start().await;
    let slow = ResponseTemplate::new(200).set_delay(RESPONSE_DELAY);
    Mock::given(method("POST"))
        .respond_with(slow)
        .mount(&webhook)
        .await;

    let uri = server.uri();
    let hook = webhook.uri();
    let extra_env = [
        ("AKLIGHT_WEBHOOK_URL", hook.as_str()),
        ("AKLIGHT_WHATSAPP_PER_MINUTE", "4800"),
    ];
    let env = [&twilio_env(&uri)[..], &extra_env].concat();
    let (broker, dir) = broker_and_dir();
    let rules = write_rules(dir.path(), RULES);
    let args = ["--group-wait", "20ms", "--rules", &rules];
    let mut lines = Vec::new();
    let name = |round: u64| format!("web{round:02}");
    let twilio_count = |banner: &str, word: &str, host: &str| {
        bodies
            .all()
            .iter()
            .filter(|body| reports(body, banner, word, host))
            .count()
    };

    // The test waits until both channels have the notification before it ends the alert. If the alert ended earlier,
    // the consumer would drop the notification.
    let until_sent = async |round: u64| {
        let subject = format!("{}: CPU use", name(round));
        until("Twilio has the alert", || {
            twilio_count(FIRED, "FIRING", &subject) > 0
        })
        .await;

        let alert = (
            format!("metrics/docker/{}/cpu", name(round)),
            "firing".to_owned(),
        );
        let at_webhook = async {
            while !idempotency_keys(&webhook).await.contains_key(&alert) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(aklight_testkit::TIMEOUT, at_webhook)
            .await
            .expect("the webhook has the alert");
    };

    for round in 0..ROUNDS {
        let consumer = ConsumerProcess::register(&broker, dir.path(), &args, &env).await;
        broker.sample(&name(round), now_ms(), 90.0);
        if round > 0 {
            until_sent(round - 1).await;
            broker.sample(&name(round - 1), now_ms(), 50.0);
        }
        // The only purpose of this pause is to kill the consumer at a random time.
        tokio::time::sleep(Duration::from_millis(next_random(&mut state) % 120)).await;
        lines.extend(consumer.kill());
    }

    let last = ConsumerProcess::register(&broker, dir.path(), &args, &env).await;
    until_sent(ROUNDS - 1).await;
    broker.sample(&name(ROUNDS - 1), now_ms(), 50.0);
    let hosts: Vec<_> = (0..ROUNDS).map(name).collect();
    until("all alerts and resolutions are sent", || {
        hosts.iter().all(|host| {
            twilio_count(FIRED, "FIRING", host) > 0 && twilio_count(RESOLVED, "RESOLVED", host) > 0
        })
    })
    .await;
    until("all is recorded", || {
        broker.alert_states("hot").len() as u64 >= 2 * ROUNDS
    })
    .await;
    until("no message waits", || {
        !state_file(dir.path()).contains("\nnotified|")
    })
    .await;
    lines.extend(last.kill());
    assert_eq!(
        broker.alert_states("hot").len() as u64,
        2 * ROUNDS,
        "seed {seed}"
    );

    let keys_by_alert = idempotency_keys(&webhook).await;
    for host in &hosts {
        let topic = format!("metrics/docker/{host}/cpu");
        let counts = (
            twilio_count(FIRED, "FIRING", host),
            twilio_count(RESOLVED, "RESOLVED", host),
        );
        assert_eq!(
            counts,
            (1, 1),
            "seed {seed}, {host} at Twilio: {:#?}",
            bodies.all()
        );

        for state in ["firing", "ok"] {
            let keys = keys_by_alert.get(&(topic.clone(), state.to_owned()));
            let keys = keys.map_or(0, BTreeSet::len);
            assert_eq!(
                keys, 1,
                "seed {seed}, {topic} {state} at the webhook: {keys_by_alert:#?}"
            );
        }

        let on_console = lines
            .iter()
            .filter(|line| line.contains(FIRED) && line.contains(host))
            .count();

        // A restarted consumer cannot find out whether its last run printed a line, so it may print
        // the line a second time.
        assert!(
            (1..=2).contains(&on_console),
            "seed {seed}, {topic}: {lines:#?}"
        );
    }
}

/// A broker, and the directories of two hosts that run consumers with the same id.
struct FailoverFixture {
    broker: FakeBroker,
    first_dir: TempDir,
    second_dir: TempDir,
    args: Vec<String>,
    env: Vec<(&'static str, String)>,
}

impl FailoverFixture {
    fn new(rules: &str, args: &[&str], env: &[(&'static str, &str)]) -> Self {
        let new_dir = || tempfile::tempdir().expect("a directory");
        let broker = FakeBroker::start_ordered();
        let first_dir = new_dir();
        let second_dir = new_dir();
        // Both consumers read this file. It is in the second host's directory (`second_dir`), so that it remains if the
        // first host's directory (`first_dir`) is lost.
        let file = write_rules(second_dir.path(), rules);
        let common_args = ["--rules", file.as_str()];
        let args = common_args
            .iter()
            .chain(args)
            .map(|arg| (*arg).to_owned())
            .collect();
        let env = env
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()))
            .collect();
        Self {
            broker,
            first_dir,
            second_dir,
            args,
            env,
        }
    }

    fn start(&self, dir: &TempDir) -> ConsumerProcess {
        let args: Vec<_> = self.args.iter().map(String::as_str).collect();
        let env: Vec<_> = self
            .env
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        ConsumerProcess::start(&self.broker, dir.path(), &args, &env)
    }

    /// Starts two consumers with the same id. The first is active, and the second waits to take
    /// over.
    async fn start_pair(&self) -> (&FakeBroker, ConsumerProcess, ConsumerProcess) {
        let first = self.start(&self.first_dir);
        until("registered", || self.broker.lock().registrations == 1).await;
        let second = self.start(&self.second_dir);
        until("the second waits", || {
            second.log().contains("waiting as standby")
        })
        .await;
        (&self.broker, first, second)
    }
}

/// Two consumers with the same id run on two hosts. One is active, and the other waits. When the first one stops, the
/// second one continues its work, without the state file of the first.
#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_consumers_is_active_and_the_other_takes_over() {
    let fixture = FailoverFixture::new(RULES, &[], &[]);
    let (broker, first, second) = fixture.start_pair().await;
    broker.sample("web", now_ms(), 90.0);
    first.until_line(FIRED).await;
    until("recorded", || broker.alert_states("hot") == ["firing"]).await;

    first.signal(Signal::SIGTERM);
    assert_eq!(first.wait().0.code(), Some(0));
    until("the second takes over", || broker.lock().registrations == 2).await;
    broker.sample("web", now_ms(), 91.0);
    broker.sample("web", now_ms(), 50.0);
    second.until_line(RESOLVED).await;
    assert_eq!(
        second.count(FIRED),
        0,
        "the first consumer reported it: {:?}",
        second.lines()
    );

    broker.sample("db", now_ms(), 90.0);
    second.until_line(FIRED).await;
    until("recorded", || {
        broker.alert_states("hot") == ["firing", "ok", "firing"]
    })
    .await;

    // Restart the first consumer with its outdated state file, and kill the second one so that the first takes over. It
    // must not repeat what the second one has reported.
    let first = fixture.start(&fixture.first_dir);
    until("the first waits", || {
        first.log().contains("waiting as standby")
    })
    .await;
    second.kill();
    until("the first takes over", || broker.lock().registrations == 3).await;
    broker.sample("web", now_ms(), 50.0);
    broker.sample("db", now_ms(), 90.0);
    broker.sample("db", now_ms(), 50.0);
    first.until_line(RESOLVED).await;
    assert_eq!(
        first.lines().len(),
        1,
        "the end of 'web' is not repeated: {:?}",
        first.lines()
    );
}

/// A producer stops sending, and the active consumer ends at the same time. A second consumer takes over and reports
/// the producer as absent.
#[tokio::test(flavor = "multi_thread")]
async fn absence_that_begins_before_a_takeover_fires() {
    let rules = "[[rule]]\nname = \"silent\"\nmatch = \"metrics/docker/+/cpu\"\nabsent = \"10s\"";
    let fixture = FailoverFixture::new(rules, &["--patterns", "metrics/docker/host2/#"], &[]);
    let (broker, first, second) = fixture.start_pair().await;
    broker.sample("host2", now_ms(), 5.0);
    broker.sample("host3", now_ms(), 5.0);
    until("a sample is acknowledged", || {
        broker.lock().positions["c1"][&0] > 0
    })
    .await;
    first.signal(Signal::SIGTERM);
    assert!(
        first.wait().1.is_empty(),
        "the absence is not long enough yet"
    );

    until("the second takes over", || broker.lock().registrations == 2).await;
    second.until_line("Host host2 is down").await;
    until("recorded", || !broker.alert_states("silent").is_empty()).await;
    assert_eq!(
        broker.alert_states("silent"),
        ["firing"],
        "no alert about host3"
    );
}

/// A consumer is suspended until another consumer has taken over. When it resumes, it must evaluate no further records.
#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_suspended_past_its_lease_exits_without_notifying() {
    let fixture = FailoverFixture::new(RULES, &[], &[]);
    let (broker, first, second) = fixture.start_pair().await;
    first.signal(Signal::SIGSTOP);
    until("the second takes over", || broker.lock().registrations == 2).await;
    broker.sample("web", now_ms(), 90.0);
    second.until_line(FIRED).await;
    first.signal(Signal::SIGCONT);

    let (status, lines, log) = first.wait();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(
        log.contains("took over") && lines.is_empty(),
        "{lines:?}\n{log}"
    );
    // The notification does not wait for the broker to store the alert.
    until("recorded", || !broker.alert_states("hot").is_empty()).await;
    assert_eq!(broker.alert_states("hot"), ["firing"]);
}

/// A consumer's host is lost at one of two times: while a notification is waiting to be sent, or after Twilio has
/// received the notification but before it responds. A second consumer with the same id takes over and reports the
/// alert. No notification arrives twice.
#[tokio::test(flavor = "multi_thread")]
async fn notifications_pending_on_a_lost_host_are_sent_once_by_the_successor() {
    tokio::join!(lose_host("5s"), lose_host("0s"));
}

async fn lose_host(group_wait: &str) {
    let (server, bodies) = twilio(Duration::from_secs(9), Duration::ZERO).await;
    let uri = server.uri();
    let env = twilio_env(&uri);
    let fixture = FailoverFixture::new(RULES, &["--group-wait", group_wait], &env);
    let (broker, first, second) = fixture.start_pair().await;
    broker.sample("web", now_ms(), 90.0);
    until("recorded", || broker.alert_states("hot") == ["firing"]).await;
    if group_wait == "0s" {
        until("Twilio has it", || bodies.count_containing(FIRED) == 1).await;
    }

    until("acknowledged", || broker.lock().positions["c1"][&0] == 1).await;
    first.kill();
    let is_lost = group_wait == "0s";
    if is_lost {
        std::fs::remove_file(fixture.first_dir.path().join("c1.offsets")).expect("removed");
    }

    until("the second takes over", || broker.lock().registrations == 2).await;
    let status = |status: &str| {
        let log = broker.lock();
        let pattern = format!("\"status\":\"{status}\"");
        log.partitions[0]
            .iter()
            .filter(|record| record.text().contains(&pattern))
            .count()
    };
    until("the message is sent", || status("delivered") == 1).await;
    assert_eq!(
        bodies.all().len(),
        1,
        "--group-wait {group_wait}: {:#?}",
        bodies.all()
    );

    broker.sample("web", now_ms(), 91.0);
    broker.sample("web", now_ms(), 50.0);
    until("the resolution is sent", || {
        bodies.count_containing(RESOLVED) == 1
    })
    .await;
    assert_eq!(
        bodies.all().len(),
        2,
        "--group-wait {group_wait}: {:#?}",
        bodies.all()
    );
    assert_eq!(second.count(FIRED), 0);

    if is_lost {
        return;
    }

    // Twilio can have the resolution before the broker has its record, without which a successor would repeat it.
    until("the resolution is recorded", || {
        broker
            .alert_states("hot")
            .last()
            .is_some_and(|state| state == "ok")
    })
    .await;

    // The first consumer is started again with its old state file, which still lists the alert's notification as
    // unsent. It must not send that notification, because the second consumer has already done so.
    let first = fixture.start(&fixture.first_dir);
    until("the first waits", || {
        first.log().contains("waiting as standby")
    })
    .await;
    second.kill();
    until("the first takes over", || broker.lock().registrations == 3).await;
    broker.sample("db", now_ms(), 90.0);
    until("a new alert is sent", || bodies.all().len() > 2).await;
    assert!(
        bodies.all().last().expect("one").contains("db: CPU use"),
        "{:#?}",
        bodies.all()
    );
    assert_eq!(first.count(RESOLVED), 0);
}

/// A consumer is restarted while no broker responds, so it does not know whether another consumer with the same id is
/// active. After a while, it sends its waiting notifications anyway.
#[tokio::test(flavor = "multi_thread")]
async fn pending_notifications_are_sent_after_a_restart_without_a_broker() {
    let webhook = MockServer::start().await;
    let outage = Mock::given(method("POST")).respond_with(ResponseTemplate::new(503));
    let outage = outage.mount_as_scoped(&webhook).await;
    let hook = webhook.uri();
    let fixture = FailoverFixture::new(RULES, &[], &[("AKLIGHT_WEBHOOK_URL", &hook)]);
    let first = fixture.start(&fixture.first_dir);
    until("registered", || fixture.broker.lock().registrations == 1).await;
    fixture.broker.sample("web", now_ms(), 90.0);
    until("recorded", || {
        fixture.broker.alert_states("hot") == ["firing"]
    })
    .await;
    first.kill();
    drop(outage);
    Mock::given(method("POST"))
        .respond_with(ResponseTemplate::new(200))
        .mount(&webhook)
        .await;

    let offline = FailoverFixture {
        broker: FakeBroker::unreachable(),
        ..fixture
    };
    let _restarted = offline.start(&offline.first_dir);
    until("it is sent", || {
        state_file(offline.first_dir.path()).contains(r#""notified":{"firing":"#)
    })
    .await;
}
