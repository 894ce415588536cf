//! Checks that the run of a seed does not depend on real time. This test is a separate program,
//! because it stops the clocks of its process permanently.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aklight_sim::frozen_clock;

#[test]
fn frozen_clocks_do_not_advance() {
    let before = (Instant::now(), SystemTime::now());
    std::thread::sleep(Duration::from_millis(2));
    assert!(before.0.elapsed() >= Duration::from_millis(2));
    assert!(before.1.elapsed().expect("advances") >= Duration::from_millis(2));

    frozen_clock::freeze();
    let instant = Instant::now();
    let time = SystemTime::now();
    std::thread::sleep(Duration::from_millis(2));
    assert_eq!(instant.elapsed(), Duration::ZERO);
    assert_eq!(SystemTime::now(), time);

    let since = time.duration_since(UNIX_EPOCH).expect("after 1970");
    assert_eq!(since, Duration::from_secs(frozen_clock::START_S.into()));
    // The simulation still needs time to pass inside a paused tokio runtime. The runtime's own clock must start at the
    // time of the stopped system clock, and then advance. Outside the runtime, the clock must stay stopped.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    let started = runtime.block_on(async {
        let started = tokio::time::Instant::now();
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(started.elapsed(), Duration::from_secs(60));
        started
    });
    assert_eq!(started.into_std(), instant);
    assert_eq!(tokio::time::Instant::now(), started);
}
