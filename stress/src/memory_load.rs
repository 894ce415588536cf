//! The memory load: allocates memory in blocks, and touches every page periodically to keep it resident.
//!
//! Invariant: `touched_mib` is at most the requested size, and all of it is resident unless the kernel swaps. The
//! memory is freed when [`MemoryLoad`] is dropped.

use std::time::Duration;

use parking_lot::Mutex;

use crate::control::RunControl;
use crate::host_resources::MIB;

/// The size of one block in MiB. Blocks are small, so that a request to stop is noticed soon while memory is being
/// filled.
const BLOCK_MIB: u64 = 8;

/// The smallest size of a memory page in bytes. The kernel allocates a page when it is first written, so one write per
/// page is enough to make memory resident.
const PAGE_BYTES: usize = 4096;

/// How often all pages are written again, so that the kernel does not swap them out as unused.
const TOUCH_INTERVAL: Duration = Duration::from_secs(1);

/// A failed allocation.
#[derive(Debug, thiserror::Error)]
#[error(
    "only {allocated} of {requested} MiB could be allocated: request less, or raise `ulimit -v`"
)]
pub(crate) struct AllocError {
    allocated: u64,
    requested: u64,
}

pub(crate) struct MemoryLoad {
    requested_mib: u64,
    blocks: Mutex<Vec<Vec<u8>>>,
}

impl MemoryLoad {
    pub(crate) fn new(requested_mib: u64) -> Self {
        Self {
            requested_mib,
            blocks: Mutex::new(Vec::new()),
        }
    }

    pub(crate) fn touched_mib(&self) -> u64 {
        self.blocks
            .lock()
            .iter()
            .map(|block| block.len() as u64 / MIB)
            .sum()
    }

    /// Fills memory and keeps it resident until the run ends.
    pub(crate) fn keep_resident(&self, control: &RunControl) -> Result<(), AllocError> {
        let mut allocated = 0;
        while allocated < self.requested_mib {
            if control.is_stopped() {
                return Ok(());
            }
            let mib = BLOCK_MIB.min(self.requested_mib - allocated);
            let block = allocate_block(mib).ok_or(AllocError {
                allocated,
                requested: self.requested_mib,
            })?;
            self.blocks.lock().push(block);
            allocated += mib;
        }

        let mut round = 0_u8;
        while self.requested_mib > 0 && control.wait_for_stop(TOUCH_INTERVAL).is_none() {
            round = round.wrapping_add(1);
            for block in self.blocks.lock().iter_mut() {
                touch(block, round);
            }
        }
        Ok(())
    }
}

fn allocate_block(mib: u64) -> Option<Vec<u8>> {
    let bytes = usize::try_from(mib * MIB).ok()?;
    let mut block = Vec::new();
    block.try_reserve_exact(bytes).ok()?;
    // Whole pages are copied, because `resize` writes byte by byte in a build without optimization.
    for _ in 0..bytes / PAGE_BYTES {
        block.extend_from_slice(&[0; PAGE_BYTES]);
    }
    // The kernel may map all zeroed pages to one shared page until they are written. So `touch` writes to
    // each page, which gives this process its own pages.
    touch(&mut block, u8::MAX);
    Some(block)
}

/// Writes different content to every page of the block, so that the kernel cannot merge any two pages of the block.
fn touch(block: &mut [u8], round: u8) {
    for (index, page) in block.chunks_mut(PAGE_BYTES).enumerate() {
        page[0] = round;
        if let Some(number) = page.get_mut(1..9) {
            number.copy_from_slice(&(index as u64).to_le_bytes());
        }
    }
    std::hint::black_box(block);
}
