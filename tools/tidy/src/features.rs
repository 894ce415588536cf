//! Checks that every crate builds alone, without compiling each one.
//!
//! Cargo unifies the features of all crates that it builds together. So a crate that builds in the workspace can fail
//! alone, if it relies on a feature that only another crate enables. These tests find the features that the
//! direct dependencies of a crate lose, and search the crate for their use. `.ci/run standalone` compiles every crate
//! alone, which takes about 20 CPU minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use crate::source::{production_files, root};

/// Features of a package that some crates lack when they are built alone.
struct OptionalFeatures {
    package: &'static str,
    /// The names, separated by spaces.
    names: &'static str,
    /// Fragments of code that needs one of the features. Empty if they add no item.
    uses: &'static [&'static str],
}

const fn optional(
    package: &'static str,
    names: &'static str,
    uses: &'static [&'static str],
) -> OptionalFeatures {
    OptionalFeatures {
        package,
        names,
        uses,
    }
}

/// A crate must not lose any feature that is not listed here.
const OPTIONAL_FEATURES: &[OptionalFeatures] = &[
    optional("aklight-app", "encryption", &["encryption::"]),
    optional("aklight-client", "admin", &["AdminClient"]),
    optional("aklight-client", "clap", &["LoginArgs"]),
    // `openapi` implements traits of utoipa, which only tests use.
    optional("aklight-common", "openapi", &[]),
    optional(
        "aklight-common",
        "tls",
        &["CertificateVerifier", "key_fingerprint"],
    ),
    optional("aklight-protocol", "openapi", &[]),
    // These decide which classes an expression may have. The crate `regex` enables those that it accepts.
    optional(
        "regex-syntax",
        "unicode unicode-age unicode-bool unicode-perl unicode-segment",
        &[],
    ),
    optional(
        "futures-util",
        "async-await async-await-macro futures-macro",
        &["futures_util::join!", "futures_util::select"],
    ),
    optional(
        "futures-util",
        "channel futures-channel",
        &["remote_handle"],
    ),
    optional(
        "futures-util",
        "io futures-io memchr",
        &["futures_util::io", "into_async_read"],
    ),
    optional("futures-util", "sink futures-sink", &["SinkExt"]),
    optional(
        "hashbrown",
        "allocator-api2 default-hasher equivalent raw-entry",
        &["hashbrown::HashMap", "hashbrown::HashSet"],
    ),
    optional("hyper", "full", &[]),
    optional("hyper-util", "server", &["hyper_util::server"]),
    optional("nix", "mount", &["nix::mount"]),
    optional(
        "nix",
        "net",
        &["nix::ifaddrs", " nix::net", "SockaddrIn", "sockopt::Tcp"],
    ),
    optional("regex", "perf perf-cache perf-inline perf-literal", &[]),
    // Go has only categories and scripts. `re2::translate` rewrites `\d`, `\s`, `\w` and `\b`, which are ASCII in Go.
    optional(
        "regex",
        "unicode unicode-age unicode-bool unicode-perl unicode-segment",
        &[],
    ),
    optional("reqwest", "socks", &["Proxy::"]),
    optional("reqwest", "stream", &["bytes_stream", "wrap_stream"]),
    optional("serde", "alloc", &[]),
    optional("serde_json", "raw_value", &["RawValue"]),
    optional("tokio", "fs", &["tokio::fs"]),
    optional(
        "tokio",
        "test-util",
        &["start_paused", "time::advance", "time::pause"],
    ),
    optional("tokio-rustls", "aws-lc-rs aws_lc_rs tls12", &[]),
    optional("tokio-util", "codec libc", &["tokio_util::codec"]),
    optional("tokio-util", "io", &["tokio_util::io"]),
    optional("tracing", "max_level_debug release_max_level_debug", &[]),
];

/// Returns the features of the packages that `cargo tree` lists. A key is `NAME vVERSION`, followed by ` (DIRECTORY)`
/// for a crate of the workspace.
fn resolve(arguments: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--locked",
            "--prefix=none",
            "--format={p}|{f}",
            "--edges=normal,no-proc-macro",
        ])
        .args(arguments)
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let text = String::from_utf8(output.stdout)
        .expect("text")
        .replace(" (*)", "");
    let mut packages = BTreeMap::new();
    for (package, features) in text.lines().filter_map(|line| line.rsplit_once('|')) {
        let features = features
            .split_terminator(',')
            .filter(|feature| *feature != "default");
        packages.insert(package.to_owned(), features.map(str::to_owned).collect());
    }

    assert!(
        !packages.is_empty(),
        "with no packages, every check would pass"
    );
    packages
}

fn name_of(package: &str) -> &str {
    package.split(' ').next().expect("a name")
}

/// Returns the fragments of code that need a feature, or `None` if the feature is not listed.
fn uses_of(package: &str, feature: &str) -> Option<&'static [&'static str]> {
    let mut rows = OPTIONAL_FEATURES
        .iter()
        .filter(|row| row.package == package);
    rows.find(|row| row.names.split(' ').any(|name| name == feature))
        .map(|row| row.uses)
}

#[test]
fn no_crate_relies_on_a_feature_that_only_another_one_enables() {
    let unified = resolve(&["--workspace", "--edges=dev"]);
    let files = production_files();
    let mut violations = Vec::new();

    for member in resolve(&["--workspace", "--depth=0"]).keys() {
        let (_, dir) = member
            .trim_end_matches(')')
            .split_once(" (")
            .expect("a directory");
        let sources: Vec<_> = files
            .iter()
            .filter(|file| root().join(&file.path).starts_with(dir))
            .collect();
        let mut dependencies = resolve(&["--package", name_of(member), "--depth=1"]);
        dependencies.remove(member);

        for (dependency, features) in &dependencies {
            let name = name_of(dependency);
            for feature in unified[dependency].difference(features) {
                let Some(uses) = uses_of(name, feature) else {
                    violations.push(format!(
                        "{member} lacks {name}/{feature}: enable it, or list it as optional"
                    ));
                    continue;
                };
                for file in sources
                    .iter()
                    .filter(|file| uses.iter().any(|code| file.has_code(code)))
                {
                    violations.push(format!("{} uses {name}/{feature}: enable it", file.path));
                }
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn stress_needs_no_tls_library() {
    for package in resolve(&["--package=aklight-stress"]).keys() {
        assert!(
            !package.starts_with("aws-lc") && !package.contains("tls v"),
            "{package}"
        );
    }
}
