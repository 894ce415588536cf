//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

mod consume;
mod link;
