//! Checks that the work for one input ends soon after its budget, and takes little more memory than that allows.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use aklight_common::budget::Budget;
use aklight_common::clock::SystemClock;

const BUDGET_BYTES: usize = 64 << 20;
const BUDGET_TIME: Duration = Duration::from_millis(200);

/// A vector that grows has its old and its new memory for a moment.
const BYTES_MAX: usize = 3 * BUDGET_BYTES;

/// An unoptimized build on a busy host stays far below this. Work that ignores its budget does not.
const TIME_MAX: Duration = Duration::from_secs(30);

thread_local! {
    /// The memory that this thread may still allocate, while it runs an input.
    static BYTES_LEFT: Cell<Option<usize>> = const { Cell::new(None) };
}

struct LimitingAllocator;

// SAFETY: both methods pass their arguments on to the system's allocator, and an allocation may fail.
unsafe impl GlobalAlloc for LimitingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(left) = BYTES_LEFT.take() {
            let Some(left) = left.checked_sub(layout.size()) else {
                return std::ptr::null_mut();
            };
            BYTES_LEFT.set(Some(left));
        }
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        BYTES_LEFT.set(BYTES_LEFT.get().map(|left| left + layout.size()));
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: LimitingAllocator = LimitingAllocator;

/// Runs the work for a text. Too much memory or stack aborts the process, so the text is first saved in `target/tmp`.
#[allow(clippy::disallowed_methods, reason = "tests use real files")]
pub fn run_limited(text: &str, work: impl FnOnce(&Budget)) {
    let path = format!(
        "{}/{}.input",
        env!("CARGO_TARGET_TMPDIR"),
        std::thread::current().name().unwrap_or_default()
    );

    // ext4 would write a file to the disk after it was emptied.
    let mut file = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(path)
        .expect("the directory is writable");
    file.write_all(text.as_bytes())
        .and_then(|()| file.set_len(text.len() as u64))
        .expect("the disk works");

    let clock = SystemClock::shared();
    let limit = Budget::new(clock.clone(), TIME_MAX, 0);

    BYTES_LEFT.set(Some(BYTES_MAX));
    work(&Budget::new(clock, BUDGET_TIME, BUDGET_BYTES));
    BYTES_LEFT.set(None);

    assert_eq!(limit.check(), Ok(()), "{text}");
}
