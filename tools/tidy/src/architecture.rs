//! The rules of ARCHITECTURE.md that apply inside a crate. Those between crates are in `deny.toml`, and those about
//! clocks, files and the environment in `clippy.toml`.

use crate::source::{production_files, read};

/// The modules of a crate, from the lowest layer to the highest. A module may use lower layers only. Modules that are
/// not listed, such as `config` and `error`, may be used by any layer.
type Layers = &'static [&'static [&'static str]];

const PARTITION_LAYERS: Layers = &[
    &["streams"],
    &["base"],
    &["partition"],
    &["read"],
    &["queues"],
];

const CLUSTER_LAYERS: Layers = &[
    &["metadata"],
    &["data_dir"],
    &["backup", "bootstrap", "inspect", "retention"],
];

const STORE_LAYERS: Layers = &[
    &["quotas"],
    &["store"],
    &["writer"],
    &["control", "ingest"],
    &["handle", "node"],
];

/// Asserts that, of the files below `dir`, only those below one of `allowed` contain `fragment`.
#[track_caller]
fn assert_confined(fragment: &str, dir: &str, allowed: &[&str]) {
    let files = production_files()
        .into_iter()
        .filter(|file| !file.path.starts_with("tools/tidy/"));
    let users = files.filter(|file| file.path.starts_with(dir) && file.has_code(fragment));
    let (inside, outside): (Vec<_>, Vec<_>) = users
        .map(|file| file.path)
        .partition(|path| allowed.iter().any(|prefix| path.starts_with(prefix)));
    assert!(
        outside.is_empty(),
        "only {allowed:?} may use `{fragment}`, but these do: {outside:?}"
    );
    assert!(
        !inside.is_empty(),
        "nothing uses `{fragment}`: update or remove this rule"
    );
}

#[test]
fn libraries_are_confined_to_their_modules() {
    assert_confined(
        "use tonic::",
        "",
        &["broker/src/peer/", "crates/jobs/src/workers/"],
    );
    assert_confined("axum::", "", &["crates/http/"]);
    assert_confined(
        "use object_store::",
        "",
        &["broker/src/object_storage.rs", "crates/jobs/"],
    );
}

/// A process that forks must have no threads. These collectors create their runtime after the fork, and so
/// does the child process that exchanges a join token.
#[test]
fn the_producer_has_a_runtime_only_in_three_collectors() {
    let docker = "producer/src/docker/";
    let apps = "producer/src/apps/";
    let logs = "producer/src/logs/";
    assert_confined(
        "tokio::",
        "producer/",
        &[docker, apps, logs, "producer/src/join.rs"],
    );
    assert_confined("reqwest::", "producer/", &[docker, apps]);
    assert_confined("bollard::", "producer/", &[docker, apps, logs]);
}

#[test]
fn the_log_has_no_runtime() {
    assert!(!read("crates/log/Cargo.toml").contains("tokio"));
}

/// The SQL engine takes longer to build than all of AKLight. The lock file shows indirect dependencies too.
#[test]
fn the_sql_engine_stays_in_its_own_workspace() {
    let lock = read("Cargo.lock");
    for name in ["datafusion", "ballista", "arrow"] {
        assert!(
            !lock.contains(&format!("name = \"{name}")),
            "Cargo.lock has {name}"
        );
    }
}

#[test]
fn modules_of_the_store_use_lower_layers_only() {
    assert_layered("crates/partition/src/", PARTITION_LAYERS);
    assert_layered("crates/cluster/src/", CLUSTER_LAYERS);
    assert_layered("crates/store/src/", STORE_LAYERS);
}

#[test]
fn series_stores_do_not_use_their_readers() {
    assert_confined(
        "HistoryReader",
        "crates/series/",
        &["crates/series/src/history/"],
    );
}

/// Asserts that the modules in `dir` use lower layers only.
#[track_caller]
fn assert_layered(dir: &str, layers: Layers) {
    let mut violations = Vec::new();
    for file in production_files() {
        let Some(path) = file.path.strip_prefix(dir) else {
            continue;
        };
        let module = path.split(['/', '.']).next().unwrap_or_default();
        let forbidden = layers.iter().skip_while(|layer| !layer.contains(&module));
        for other in forbidden
            .copied()
            .flatten()
            .filter(|other| **other != module)
        {
            if [":", ";"]
                .iter()
                .any(|end| file.has_code(&format!("crate::{other}{end}")))
            {
                violations.push(format!("{} uses {other}", file.path));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

/// The compiler keeps other crates from constructing a `Principal`. But any code could create an `Authenticator` that
/// accepts everybody, and get a `Principal` from it.
#[test]
fn only_the_authenticator_of_the_broker_creates_principals() {
    assert_confined(
        "Principal { state",
        "",
        &["crates/auth/src/authenticator.rs"],
    );
    assert_confined(
        ".broker_principal()",
        "",
        &[
            "crates/auth/src/authenticator.rs",
            "crates/http/src/metrics/self_scrape.rs",
        ],
    );
    assert_confined(
        ".deferred_principal(",
        "",
        &["crates/store/src/control/client_state_expiry.rs"],
    );
    assert_confined(
        "Authenticator::new",
        "",
        &["broker/src/auth_mode.rs", "tests/sim/"],
    );
}

/// Everything that concerns records, consumers or accounts must be a method of `StoreHandle`, which has a `Principal`
/// and checks its permissions.
#[test]
fn client_operations_require_a_principal() {
    let allowed = "under_replicated_partitions authenticate authenticate_heartbeat authenticator handle log_in redeem_join_token redeem_login_link addresses client_addresses blocking_executor cluster_name \
                   claim_coordinator coordinator coordinator_epoch \
                   default_partitions events fault is_removed metadata_term open_partitions readiness_failures set_partitions_max \
                   shutdown_reason stats status stopping write_own_metrics write_paths";
    let files = production_files();
    let files = files
        .iter()
        .filter(|file| file.path.starts_with("crates/store/"));
    let blocks = files.flat_map(|file| file.text.split("\nimpl Store {\n").skip(1));
    let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "}"));
    let signatures = lines.filter_map(|line| line.strip_prefix("    pub ")?.split_once("fn "));
    let mut methods: Vec<_> = signatures
        .filter_map(|(_, rest)| rest.split(['(', '<']).next())
        .collect();
    assert!(methods.contains(&"handle"), "{methods:?}");

    methods.retain(|method| !allowed.split(' ').any(|name| name == *method));
    assert!(
        methods.is_empty(),
        "these methods of Store belong to StoreHandle: {methods:?}"
    );
}
