//! Stops the system's clocks, so that the run of a seed does not depend on the speed of the host.
//!
//! Brokers get the time from their runtime, and the simulation moves that time. But a runtime takes its first time from
//! the system, code that runs outside of a runtime gets the system's time, and a library may query the system directly.
//! All of them call the C function `clock_gettime`. A program may define that function itself, as it does for random
//! numbers ([`crate::entropy`]). The definition here always returns the same time once the clocks are stopped.
//!
//! `tests/frozen_clock.rs` checks that it works. Sleeping and waiting are not affected.

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};

/// The time that stopped clocks show, in seconds since the Unix epoch. Every simulation begins at this time.
pub const START_S: u32 = 1_767_225_600;

static FROZEN: AtomicBool = AtomicBool::new(false);

/// Stops the system's clocks for the whole program.
pub fn freeze() {
    FROZEN.store(true, Ordering::Relaxed);
}

/// Replaces the function that reads the system's clocks with one that can stop them.
///
/// # Safety
/// As for the C function, `time` must point to a writable `timespec`.
#[expect(
    unsafe_code,
    reason = "it replaces a C function, so that clocks can be stopped"
)]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if FROZEN.load(Ordering::Relaxed) && !time.is_null() {
        // SAFETY: the caller guarantees a writable `timespec`.
        unsafe {
            time.write(libc::timespec {
                tv_sec: START_S.into(),
                tv_nsec: 0,
            })
        };
        return 0;
    }

    // SAFETY: the system call needs a writable `timespec`, which the caller of this function guarantees.
    let outcome = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
    c_int::try_from(outcome).unwrap_or(-1)
}
