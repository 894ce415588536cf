//! The CPU load: one busy thread per core.

use std::hint::black_box;

use crate::control::RunControl;

/// The number of calculation steps between two checks for a pause or stop. These steps take some tenths of a
/// millisecond, so the thread stops promptly and the lock costs almost nothing.
const STEPS: u32 = 200_000;

/// Keeps one core busy until the run ends, except while `control` pauses the load.
pub(crate) fn burn(control: &RunControl) {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    while control.wait_while_idle() {
        for _ in 0..STEPS {
            // Marsaglia's xorshift. Each step needs the result of the last one, so the compiler cannot skip any.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
        }
        black_box(state);
    }
}
