//! Sets the name that `ps` shows for a process.
//!
//! There are two names: the short name of 15 bytes (`ps`, `top`; prctl(2) sets it) and the command line (`ps aux`). The
//! kernel reads the command line from the process's own memory, where the arguments were stored at its start. To change
//! it, the arguments are overwritten in place with the name, followed by NUL bytes up to the end. `/proc/self/stat`
//! shows where the arguments are. A name that does not fit is truncated, and no memory outside of the arguments is
//! changed.
#![expect(clippy::disallowed_methods, reason = "reads /proc/self")]

use std::ffi::CStr;
use std::io;
use std::ops::Range;

use nix::sys::prctl;

/// The number of fields between the process name and `arg_start` in `/proc/self/stat`. `arg_start` is field 48 and
/// `arg_end` field 49 (proc(5)). Counting starts after the name, at field 3, because the name may contain spaces.
const ARG_START_AFTER_NAME: usize = 48 - 3;

/// Sets the name that `ps` and `ps aux` show for this process.
///
/// # Errors
/// When the kernel does not report where the arguments are. The name that plain `ps` shows is then set already.
pub fn set(name: &CStr) -> io::Result<()> {
    prctl::set_name(name)?;
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let addresses = argv_range(&stat).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "/proc/self/stat does not locate the arguments",
        )
    })?;
    overwrite(addresses, name.to_bytes());
    Ok(())
}

/// Returns the start and end addresses of this process's command-line arguments in memory. Returns `None` if
/// the addresses are hidden (zero) or there are no arguments.
fn argv_range(stat: &str) -> Option<Range<usize>> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name
        .split_ascii_whitespace()
        .skip(ARG_START_AFTER_NAME);
    let start: usize = fields.next()?.parse().ok()?;
    let end: usize = fields.next()?.parse().ok()?;
    (start != 0 && start < end).then_some(start..end)
}

fn overwrite(Range { start, end }: Range<usize>, name: &[u8]) {
    // `name` is truncated so that the memory of the arguments (`start..end`) still ends with a NUL. Otherwise the
    // kernel assumes that the name continues into the environment variables, which follow in memory.
    let length = name.len().min(end - start - 1);
    let arguments: *mut u8 = std::ptr::with_exposed_provenance_mut(start);

    // SAFETY: the kernel put the arguments into [start, end) of our stack, which is writable and stays mapped
    // for as long as the process lives. No Rust object lies there. Only libc and `std::env::args` also hold
    // pointers into this range, and they copy the strings at each call. After the write, each of their pointers
    // still points to a NUL-terminated string, although a shorter one. This is the only thread (checked before
    // each fork), so no other code reads the memory during the write.
    unsafe {
        std::ptr::copy_nonoverlapping(name.as_ptr(), arguments, length);
        std::ptr::write_bytes(arguments.add(length), 0, end - start - length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_argv_range_is_parsed_after_any_name() {
        let stat = std::fs::read_to_string("/proc/self/stat").expect("stat");
        let Range { start, end } = argv_range(&stat).expect("a range");
        let cmdline = std::fs::read("/proc/self/cmdline").expect("cmdline");
        assert_eq!(end - start, cmdline.len());
        let tail = stat.rsplit_once(')').expect("a name").1;
        assert_eq!(
            argv_range(&format!("1 (a) b (c)) {tail}")),
            Some(start..end)
        );
    }

    #[test]
    fn a_hidden_argv_range_is_none() {
        assert_eq!(argv_range(&format!("1 (a){}", " 0".repeat(60))), None);
        assert_eq!(argv_range("1 (a) S 1"), None);
        assert_eq!(argv_range(""), None);
    }

    #[test]
    fn a_name_fills_the_argv_range_and_never_overflows() {
        for (capacity, expect) in [
            (20, &b"cpu_collector\0\0\0\0\0\0\0"[..]),
            (14, b"cpu_collector\0"),
            (5, b"cpu_\0"),
            (1, b"\0"),
        ] {
            let mut memory = vec![b'x'; capacity + 1];
            let start = memory.as_mut_ptr().expose_provenance();
            overwrite(start..start + capacity, b"cpu_collector");
            assert_eq!(&memory[..capacity], expect);
            assert_eq!(memory[capacity], b'x', "one past the end");
        }
    }
}
