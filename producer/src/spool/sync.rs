//! Syncs files without waiting for the disk, with the kernel's asynchronous I/O (io_submit(2)).
//!
//! The producer's loop must keep reading the collectors while a disk is slow. It cannot leave the wait to a thread,
//! because it forks.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr;

use libc::{c_long, c_ulong};
use nix::errno::Errno;

/// The number of files that can be synced at a time.
pub(super) const FILES_MAX: usize = 8;

/// Source: `linux/aio_abi.h`.
const IOCB_CMD_FDSYNC: u16 = 3;

/// The `struct io_event` of `linux/aio_abi.h`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct IoEvent {
    data: u64,
    request: u64,
    /// 0, or a negated `errno`.
    result: i64,
    second_result: i64,
}

/// The calls of `fdatasync` that the kernel is running.
#[derive(Debug, Default)]
pub(super) struct AsyncSync {
    /// 0 until the first call, because most producers never write to their spool.
    context: c_ulong,
    running: usize,
}

impl AsyncSync {
    /// Begins to sync a file, which may be closed at once. At most [`FILES_MAX`] may be unfinished.
    pub(super) fn start(&mut self, file: &File) -> io::Result<()> {
        if self.context == 0 {
            // SAFETY: the kernel writes one `c_ulong` to the pointer.
            Errno::result(unsafe {
                libc::syscall(libc::SYS_io_setup, FILES_MAX, &raw mut self.context)
            })?;
        }

        // SAFETY: `iocb` has only numbers.
        let mut request: libc::iocb = unsafe { std::mem::zeroed() };
        request.aio_lio_opcode = IOCB_CMD_FDSYNC;
        request.aio_fildes = file.as_raw_fd().cast_unsigned();
        let mut requests = [&raw mut request];
        // SAFETY: the kernel uses the request only during the call, and this command has no buffer.
        Errno::result(unsafe {
            libc::syscall(
                libc::SYS_io_submit,
                self.context,
                requests.len(),
                requests.as_mut_ptr(),
            )
        })?;
        self.running += 1;
        Ok(())
    }

    /// Returns whether all files are synced.
    ///
    /// # Errors
    /// When a file could not be synced.
    pub(super) fn is_finished(&mut self) -> io::Result<bool> {
        if self.running == 0 {
            return Ok(true);
        }

        let mut events = [IoEvent::default(); FILES_MAX];
        let events_min: c_long = 0;
        // SAFETY: the kernel writes at most as many events as the array has. It waits for none, so it needs no timeout.
        let count = Errno::result(unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                self.context,
                events_min,
                events.len(),
                events.as_mut_ptr(),
                ptr::null::<libc::timespec>(),
            )
        })?;
        self.running -= count as usize;

        match events.iter().find(|event| event.result < 0) {
            Some(failed) => Err(io::Error::from_raw_os_error(-failed.result as i32)),
            None => Ok(self.running == 0),
        }
    }
}

impl Drop for AsyncSync {
    /// Waits until all files are synced.
    fn drop(&mut self) {
        if self.context != 0 {
            // SAFETY: the call takes a number, and the context is not used again.
            unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
        }
    }
}
