//! Checks of the source tree that neither the compiler nor clippy can make. They run as tests:
//! `cargo test -p aklight-tidy`.
#![cfg(test)]

mod serialized_names;
mod source;
