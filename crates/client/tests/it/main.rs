//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.

mod consume;
mod fake;
mod link;
