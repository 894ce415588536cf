//! Checks of the source tree that neither the compiler nor clippy can make. They run as tests:
//! `cargo test -p aklight-tidy`.
#![cfg(test)]
#![expect(clippy::disallowed_methods, reason = "reads the source tree")]

mod architecture;
mod features;
mod repository;
mod serialized_names;
mod source;
mod style;
mod terminology;
