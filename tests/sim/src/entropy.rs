//! Replaces the system's randomness with numbers from a seed.
//!
//! The standard library's hash maps, tokio's `select!` and openraft's election timeouts all get their randomness from
//! the C function `getrandom`. A program may define that function itself; then its libraries use this definition. So
//! one seed always gives the same order of every hash map and the same length of every election timeout, and a run can
//! be repeated.
//!
//! The program exports the function (`build.rs`), because some libraries look it up at run time. `tests/it` checks
//! that it works: two runs of one seed must have the same trace.

use std::ffi::{c_uint, c_void};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::rng::{STEP, mix};

static STATE: AtomicU64 = AtomicU64::new(0);

/// Sets the seed for all random numbers from now on.
pub fn seed(seed: u64) {
    STATE.store(seed, Ordering::Relaxed);
}

/// Replaces the system's source of randomness with a predictable one.
///
/// # Safety
/// As for the C function, `buffer` must point to `length` writable bytes.
#[expect(
    unsafe_code,
    reason = "it replaces a C function, so that runs are repeatable"
)]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
    if buffer.is_null() {
        return 0;
    }
    // SAFETY: the caller guarantees `length` writable bytes, as for the function that this one replaces.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for part in bytes.chunks_mut(8) {
        let word = mix(STATE.fetch_add(STEP, Ordering::Relaxed)).to_le_bytes();
        part.copy_from_slice(&word[..part.len()]);
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}
