//! Passes Cargo's optimization level on to the crate, so that an unoptimized program can say that it is one.

#[expect(
    clippy::disallowed_methods,
    reason = "Cargo describes the build in variables"
)]
fn main() {
    let level = std::env::var("OPT_LEVEL").expect("Cargo sets it");
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=OPT_LEVEL={level}");
}
