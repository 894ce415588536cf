//! Simulates a working day of an ordinary server, and evaluates it with the built-in rules. The rules must report
//! exactly the problems that need action, and nothing else.
//!
//! The host has four CPUs and ten services. At night there are a backup and an upgrade, in the morning a deployment of
//! all services. One service leaks memory until it is killed, one crashes every hour, and the second disk becomes full.

use aklight_common::Topic;
use aklight_rules::backtest::Backtest;
use aklight_rules::{ChangeKind, defaults};
use serde_json::{Value, json};

/// The interval of the samples in seconds. The rules use minutes, so shorter intervals are not
/// needed.
const STEP_S: u64 = 10;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// The midnight at which the day begins, in Unix milliseconds.
const START_MS: u64 = 1_795_305_600_000;

const SERVICES: [&str; 10] = [
    "api", "web", "db", "cache", "mail", "search", "queue", "proxy", "leaky", "crashing",
];

/// How long a container takes to be replaced or started again.
const RESTART_S: u64 = 20;

fn within(second: u64, from: u64, seconds: u64) -> bool {
    (from..from + seconds).contains(&second)
}

/// Returns whether a service is down. The upgrade restarts all services, and the deployment
/// replaces them one after the other.
fn is_down(n: u64, second: u64) -> bool {
    within(second, 3 * HOUR + 4 * MINUTE, RESTART_S) || within(second, deployed_at(n), RESTART_S)
}

fn deployed_at(n: u64) -> u64 {
    10 * HOUR + n * MINUTE
}

/// Returns the memory use of the service that leaks. It grows after the deployment, until the
/// service is killed, and then grows again.
fn leaky_memory(second: u64) -> f64 {
    const KILLED_AT: u64 = 15 * HOUR;
    let since = if second < KILLED_AT {
        deployed_at(8)
    } else {
        KILLED_AT
    };
    let whole = (KILLED_AT - deployed_at(8)) as f64;
    (20.0 + 80.0 * (second.saturating_sub(since)) as f64 / whole).min(100.0)
}

fn host_cpu(second: u64) -> f64 {
    if within(second, 3 * HOUR, 4 * MINUTE) {
        return 100.0; // the upgrade
    }
    let backup = if within(second, 2 * HOUR, 90 * MINUTE) {
        45.0
    } else {
        0.0
    };
    let deployment = if within(second, 10 * HOUR, 11 * MINUTE) {
        40.0
    } else {
        0.0
    };
    8.0 + backup + deployment
}

fn disk_used(second: u64) -> f64 {
    match second {
        ..61_200 => 70.0 + 22.0 * second as f64 / 61_200.0,
        61_200..64_800 => 92.0,
        _ => 60.0, // files are deleted at 18:00
    }
}

/// Returns all samples that are measured at the given second of the day.
fn samples(second: u64) -> Vec<(String, Value)> {
    let mut samples = vec![
        (
            "cpu".to_owned(),
            json!({ "value": 4.0 * host_cpu(second), "limit_percent": host_cpu(second) }),
        ),
        ("memory".to_owned(), json!({ "value": 61.0 })),
        (
            "disk".to_owned(),
            json!({ "value": 0, "fs_used_percent": 48.0, "fs_inodes_percent": 9.0 }),
        ),
        (
            "disk/fs/%2Fdata".to_owned(),
            json!({ "value": 0, "mount": "/data", "fs_used_percent": disk_used(second) }),
        ),
    ];
    for (n, service) in (0..).zip(SERVICES) {
        let crashes = service == "crashing";
        let killed = service == "leaky";
        let crashed = crashes && within(second, second / HOUR * HOUR + 30 * MINUTE, RESTART_S);
        let killed = killed && within(second, 15 * HOUR, RESTART_S);
        let runs = !(crashed || killed || is_down(n, second));
        let state = json!({
            "value": u8::from(runs), "state": if runs { "running" } else { "exited" }, "health": "none",
            "exit_code": if killed { 137 } else { u8::from(crashed) }, "oom_killed": u8::from(killed),
            "failed": u8::from(crashed || killed),
        });
        let restarts = if crashes {
            (second + 30 * MINUTE) / HOUR
        } else {
            0
        };
        samples.push((format!("{service}/state"), state));
        samples.push((format!("{service}/restarts"), json!({ "value": restarts })));

        if runs {
            let memory = if service == "leaky" {
                leaky_memory(second)
            } else {
                35.0
            };
            samples.push((format!("{service}/memory"), json!({ "value": memory })));
        }
    }
    samples
}

#[test]
fn a_working_day_notifies_only_of_actionable_problems() {
    let mut backtest = Backtest::new(defaults());
    let mut notifications = Vec::new();
    for second in (0..24 * HOUR).step_by(usize::try_from(STEP_S).expect("small")) {
        let at_ms = START_MS + second * 1000;
        for (metric, mut sample) in samples(second) {
            sample["ts"] = json!(at_ms);
            sample["interval_ms"] = json!(STEP_S * 1000);
            let topic = Topic::new(&format!("metrics/docker/nas/{metric}")).expect("a topic");
            for fired in backtest.process_record(&topic, sample.to_string().as_bytes(), at_ms) {
                if !fired.is_sent {
                    continue;
                }
                let kind = if fired.alert.kind == ChangeKind::Resolved {
                    "resolved"
                } else {
                    "fired"
                };
                let time = format!("{:02}:{:02}", second / HOUR, second / MINUTE % 60);
                let subject = fired
                    .alert
                    .topic
                    .trim_start_matches("metrics/docker/nas/")
                    .to_owned();
                notifications.push(format!("{time} {kind} {} {subject}", fired.alert.rule));
            }
        }
    }

    // The simulated day includes a backup, an upgrade and a deployment. These three are normal work, so none of the
    // expected notifications below is about them.
    assert_eq!(
        notifications,
        [
            // This container fails every hour. After the second failure, the rule waits longer than an hour before it
            // ends the alert. So the alert stays firing, and no more notifications are sent.
            "00:30 fired container-failed crashing/state",
            "00:42 resolved container-failed crashing/state",
            "01:30 fired container-failed crashing/state",
            "14:46 fired container-memory leaky/memory",
            "15:00 fired container-failed leaky/state",
            "15:00 resolved container-memory leaky/memory",
            "15:12 resolved container-failed leaky/state",
            "15:28 fired disk-full disk/fs/%2Fdata",
            "18:00 resolved disk-full disk/fs/%2Fdata",
            "19:38 fired container-memory leaky/memory",
        ]
    );
}
