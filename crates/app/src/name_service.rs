//! Makes a statically linked program look up hosts and users without the libraries of the system.
//!
//! For a service in `/etc/nsswitch.conf` other than `files` and `dns`, glibc loads a module such as `libnss_mdns4.so`.
//! That module needs the system's own glibc, and a static program with another version crashes in it.

#[cfg(target_env = "gnu")]
use std::ffi::{c_char, c_int};

#[cfg(target_env = "gnu")]
unsafe extern "C" {
    /// Declared in `<nss.h>`. Overrides one line of `/etc/nsswitch.conf` for this process and its forks.
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// In a statically linked program, limits lookups to the services that glibc has built in since version 2.34:
/// `/etc/hosts`, DNS and `/etc/passwd`. Does nothing in other programs. Call it before the first lookup.
pub fn init() {
    // SAFETY: `getauxval` has no preconditions. `AT_BASE` is the address of the dynamic linker, or 0 without one.
    let is_static = unsafe { nix::libc::getauxval(nix::libc::AT_BASE) } == 0;
    if !is_static {
        return;
    }

    #[cfg(target_env = "gnu")]
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: both strings are static, and end in NUL. The call fails only for an unknown database.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
