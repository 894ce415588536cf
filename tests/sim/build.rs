//! Exports this crate's own versions of the C functions `getrandom` and `clock_gettime`, so that all libraries in the
//! program use them: see `src/entropy.rs` and `src/frozen_clock.rs`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-link-arg-bins=-Wl,--export-dynamic-symbol=getrandom");
    println!("cargo:rustc-link-arg-bins=-Wl,--export-dynamic-symbol=clock_gettime");
}
