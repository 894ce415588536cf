//! The fuzz targets. They form one binary, because each binary takes seconds to link. `FUZZ_SECONDS` sets their
//! duration.

mod block;
mod compression;
mod decode;
mod grammar;
mod limits;
mod promql;
mod rules;

/// Returns how long a target runs.
#[allow(clippy::disallowed_methods, reason = "a test reads its own settings")]
fn duration() -> std::time::Duration {
    std::time::Duration::from_secs(
        std::env::var("FUZZ_SECONDS").map_or(1, |text| text.parse().expect("seconds")),
    )
}
