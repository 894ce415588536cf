//! Tests of the producer's processes: their names, how they are restarted, and how they end.

use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use aklight_testkit::process::children;
use nix::sys::signal::Signal;

use crate::support::{ProducerProcess, dir_and_broker, is_alive, send, wait_until};

#[test]
fn collectors_have_process_titles_and_all_processes_have_one_thread() {
    let dir = tempfile::tempdir().expect("a directory");
    let producer = ProducerProcess::start("127.0.0.1:1", dir.path());
    // The collectors are found by their titles.
    let collectors = producer.collectors();
    for pid in collectors.into_iter().chain([producer.pid()]) {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
        assert!(status.contains("Threads:\t1\n"), "{status}");
    }
}

#[test]
fn a_killed_collector_is_restarted() {
    let (dir, broker) = dir_and_broker();
    let producer = ProducerProcess::start(&broker.name(), dir.path());
    for (name, metric) in [("cpu_collector", "cpu"), ("mem_collector", "memory")] {
        let before = wait_until(name, || producer.collector(name));
        wait_until("a first sample", || broker.records_of(metric).pop());
        send(before, Signal::SIGKILL);
        let after = wait_until("a new collector", || {
            producer.collector(name).filter(|pid| *pid != before)
        });
        assert!(is_alive(after));
        let count_before = broker.records_of(metric).len();
        wait_until("further samples", || {
            broker.records_of(metric).len() > count_before + 1
        });
    }
}

#[test]
fn crashes_of_all_processes_are_counted_until_an_orderly_stop() {
    let (dir, broker) = dir_and_broker();
    let wait_for_count = |count: u64| {
        wait_until("the count is reported", || {
            let cost = broker.records_of("cost").pop()?;
            (cost.sample["crashes"] == count).then_some(())
        });
    };

    let mut first = ProducerProcess::start(&broker.name(), dir.path());
    let collector = wait_until("a collector", || first.collector("cpu_collector"));
    send(collector, Signal::SIGKILL);
    wait_for_count(1);
    first.kill();

    let mut second = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_count(2);
    second.signal(Signal::SIGTERM);
    assert_eq!(second.wait().code(), Some(0));

    let _third = ProducerProcess::start(&broker.name(), dir.path());
    wait_for_count(0);
}

/// No measurement is due and no broker is reachable, and yet all other processes must show that they work.
#[test]
fn only_a_collector_that_hangs_is_restarted() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("bound");
    systemd.set_nonblocking(true).expect("set");

    let mut command = ProducerProcess::command("127.0.0.1:1", &dir.path().join("spool"));
    command
        .env("AKLIGHT_INTERVAL", "1h")
        .env("DOCKER_HOST", "tcp://127.0.0.1:1")
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "4000000");
    let producer = ProducerProcess::start_command(command);
    wait_until("all collectors run", || children(producer.pid()).len() == 7);

    // After these messages, the other collectors have run for longer than the timeout when the hang is detected.
    for _ in 0..3 {
        wait_until("a keep-alive message", || systemd.recv(&mut [0]).ok());
    }
    let hung = wait_until("the collector", || producer.collector("cpu_collector"));
    send(hung, Signal::SIGSTOP);
    producer.wait_for_log("cpu_collector is running again");
    assert!(!is_alive(hung));

    let log = producer.log();
    assert_eq!(log.matches("has not responded").count(), 1, "{log}");
}

#[test]
fn restarts_of_a_crash_looping_collector_are_rate_limited() {
    let dir = tempfile::tempdir().expect("a directory");
    let producer = ProducerProcess::start("127.0.0.1:1", dir.path());
    let started = Instant::now();
    let mut last = 0;
    for _ in 0..4 {
        let pid = wait_until("a collector", || {
            producer
                .collector("cpu_collector")
                .filter(|pid| *pid != last)
        });
        send(pid, Signal::SIGKILL);
        last = pid;
    }

    // Three restarts have two delays of 800 ms between them.
    assert!(
        started.elapsed() >= Duration::from_millis(1600),
        "{:?}",
        started.elapsed()
    );
}

#[test]
fn collectors_exit_when_the_parent_is_killed() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut producer = ProducerProcess::start("127.0.0.1:1", dir.path());
    let collectors = producer.collectors();
    // A suspended collector cannot notice that its pipe is closed, but it must still end when its
    // parent is killed.
    send(collectors[0], Signal::SIGSTOP);
    producer.kill();
    for pid in collectors {
        wait_until("a collector to exit", || !is_alive(pid));
    }
}

#[test]
fn a_signal_stops_all_processes_and_sets_the_exit_code() {
    for (signal, code) in [(Signal::SIGTERM, 0), (Signal::SIGINT, 130)] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut producer = ProducerProcess::start("127.0.0.1:1", dir.path());
        let collectors = producer.collectors();
        producer.signal(signal);
        assert_eq!(producer.wait().code(), Some(code));

        let [cpu, memory, disk] = collectors;
        assert!(
            !is_alive(cpu) && !is_alive(memory),
            "the parent waited for them"
        );
        // The parent does not wait for this one, because a network file system can block it.
        wait_until("the disk collector exits", || !is_alive(disk));
    }
}

#[test]
fn collectors_ignore_sigint() {
    let (dir, broker) = dir_and_broker();
    let mut producer = ProducerProcess::start(&broker.name(), dir.path());
    let collectors = producer.collectors();
    // A terminal sends SIGINT to the whole process group. The test signals the child processes (collectors) first, to
    // check that they ignore the signal and keep measuring until their parent stops them.
    collectors
        .into_iter()
        .for_each(|pid| send(pid, Signal::SIGINT));
    for metric in ["cpu", "memory"] {
        let count_before = broker.records_of(metric).len();
        wait_until("samples", || {
            broker.records_of(metric).len() > count_before + 2
        });
    }

    assert_eq!(producer.collectors(), collectors);
    producer.signal(Signal::SIGINT);
    assert_eq!(producer.wait().code(), Some(130));
    assert!(!producer.log().contains("died"), "{}", producer.log());
}

#[test]
fn a_second_producer_on_the_same_spool_exits_with_a_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = ProducerProcess::start("127.0.0.1:1", dir.path());
    wait_until("the lock", || dir.path().join("lock").exists());
    first.collectors();
    wait_until("the first connection attempt", || {
        first.log().contains("no broker")
    });
    let mut second = ProducerProcess::start("127.0.0.1:1", dir.path());
    assert_eq!(second.wait().code(), Some(1));
    assert!(second.log().contains("--spool-dir"), "{}", second.log());
}
