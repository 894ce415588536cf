//! Checks the sources against the *walls*, the rules in ARCHITECTURE.md about the structure of the
//! code.
//!
//! There are three kinds of walls: a name may be used in one part of the code (a *room*) only,
//! imports may go in one direction only, and a file may contain one idea only. The compiler cannot
//! check them, because every crate of the workspace may use every other crate.
//!
//! The test reads the sources as text. First it replaces comments and quoted texts by blanks. It also
//! blanks everything under `#[cfg(test)]`, because tests are allowed to use the clock and the disk. Then
//! it expands `use` trees, so that `use std::{fs, io}` counts as `std::fs`. It does not know types, so a
//! re-export under another name is not found. Exceptions are listed in tables with their reasons. An
//! exception that is no longer needed is an error too.

#[path = "walls/circles.rs"]
mod circles;
#[path = "walls/source.rs"]
mod source;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use source::Source;

/// The crates that are checked.
const CRATES: [&str; 15] = [
    "common", "auth", "log", "queue", "promql", "store", "broker", "oracle", "producer",
    "consumer", "stress", "sim", "bench", "cli", "jobs",
];

/// The maximum number of lines of a file, not counting its tests. A longer file usually has two
/// responsibilities. Files should stay within 400 lines; the limit is 100 lines higher to allow for a
/// table or a long description.
const FILE_LINES_MAX: usize = 500;

/// An exception to an architecture rule. It allows a forbidden name in one file or folder, and gives the
/// reason.
struct Door {
    /// The path of a file. A path that ends with `/` stands for all files below that folder.
    place: &'static str,
    why: &'static str,
}

const fn door(place: &'static str, why: &'static str) -> Door {
    Door { place, why }
}

/// Returns whether a file contains a `main`. Such a file may use the real clock, disk and network,
/// because `main` passes them to the rest of the code.
fn is_main(path: &str) -> bool {
    path.ends_with("/src/main.rs") || path.contains("/src/bin/")
}

fn check_wall(names: &[&str], mains: bool, doors: &[Door]) {
    let mut used = vec![false; doors.len()];
    let mut breaches = Vec::new();
    for source in sources() {
        for (line, name) in source.finds(names) {
            if mains && is_main(&source.path) {
                continue;
            }
            let open = doors.iter().position(|door| {
                source.path == door.place
                    || (door.place.ends_with('/') && source.path.starts_with(door.place))
            });
            match open {
                Some(at) => used[at] = true,
                None => breaches.push(format!("{}:{line}: {name}", source.path)),
            }
        }
    }
    let stale = doors
        .iter()
        .zip(used)
        .filter(|(_, used)| !used)
        .map(|(door, _)| format!("{}: the exception is not needed ({})", door.place, door.why));
    breaches.extend(stale);
    assert!(breaches.is_empty(), "names outside of their rooms:\n  {}", breaches.join("\n  "));
}

#[test]
fn openraft_is_named_in_replication_only() {
    check_wall(
        &["openraft", "openraft_multi"],
        false,
        &[door("store/src/replication/", "the one place that speaks Raft")],
    );
}

#[test]
fn tonic_is_named_in_one_door_only() {
    check_wall(
        &["tonic", "tonic_prost", "prost", "h2"],
        false,
        &[
            door("broker/src/doors/peer/", "the one place that speaks gRPC"),
            door("broker/src/doors/http/ingest/", "OTLP and remote write are Protocol Buffers"),
        ],
    );
}

#[test]
fn axum_is_named_in_one_door_only() {
    check_wall(
        &["axum"],
        false,
        &[door("broker/src/doors/http/", "the one place that speaks HTTP")],
    );
}

/// The SQL engine takes longer to build than all of AKLight. The lock file shows indirect dependencies too.
#[test]
fn the_sql_engine_stays_in_its_own_workspace() {
    let lock = read(&root().join("Cargo.lock"));
    for name in ["datafusion", "ballista", "object_store", "arrow"] {
        assert!(!lock.contains(&format!("name = \"{name}")), "Cargo.lock has {name}");
    }
}

#[test]
fn the_log_knows_no_runtime() {
    let breaches: Vec<_> = sources()
        .into_iter()
        .filter(|source| source.path.starts_with("log/"))
        .flat_map(|source| {
            let path = source.path.clone();
            source.finds(&["tokio"]).into_iter().map(move |(line, _)| format!("{path}:{line}"))
        })
        .collect();
    assert!(breaches.is_empty(), "tokio in the log:\n  {}", breaches.join("\n  "));
}

/// A process that forks must have no threads and no async runtime. So the producer may use a runtime
/// only in the collectors for containers and applications, which do not fork.
#[test]
fn the_producer_has_a_runtime_in_two_rooms() {
    let breaches: Vec<_> = sources()
        .into_iter()
        .filter(|source| source.path.starts_with("producer/"))
        .filter(|source| !source.path.starts_with("producer/src/docker/"))
        .filter(|source| !source.path.starts_with("producer/src/apps/"))
        .flat_map(|source| {
            let path = source.path.clone();
            let found =
                source.finds(&["tokio", "hyper", "hyper_util", "http_body_util", "reqwest"]);
            found.into_iter().map(move |(line, name)| format!("{path}:{line}: {name}"))
        })
        .collect();
    assert!(breaches.is_empty(), "a runtime where processes fork:\n  {}", breaches.join("\n  "));
}

#[test]
fn time_is_passed_in() {
    check_wall(
        &["Instant::now", "SystemTime::now", "Timestamp::now", "Zoned::now"],
        true,
        &[
            door("common/src/clock.rs", "the clock that is passed to all other code"),
            // The files below may read the time directly, because they use tokio's clock, which simulations control.
            door("store/src/partition/", "how long records may wait"),
            door("store/src/queues/", "how long workers wait for messages"),
            door("store/src/writer.rs", "the time by which a caller gets an answer"),
            door("store/src/replication/leader_rpc.rs", "the time limit for asking a leader"),
            door("store/src/cluster/", "how long brokers have been silent or back"),
            door(
                "store/src/control/",
                "how long brokers have been back, and answers are waited for",
            ),
            door("broker/src/doors/framed/", "how long a client may take to send and to read"),
            door("broker/src/doors/kafka/", "how long a fetch waits, and members are silent"),
            door("broker/src/doors/mqtt/connection.rs", "how long a client is silent"),
            door("jobs/src/server/lease.rs", "how long a lease has not changed"),
            door("sim/src/", "the clock that a simulation controls"),
            door("bench/src/clock.rs", "real time is what the bench measures"),
        ],
    );
}

#[test]
fn files_are_opened_in_few_rooms() {
    check_wall(
        &["std::fs", "tokio::fs"],
        false,
        &[
            door("log/src/disk/", "the log's only access to a disk, real or faulty"),
            door("common/src/atomic_file.rs", "writes small files completely or not at all"),
            door("auth/src/secret.rs", "the file of the cluster's secret"),
            door("broker/src/tls/keeper.rs", "the files of the user's certificate"),
            door("common/src/client/login.rs", "the files of a client's key and certificates"),
            door("common/src/private.rs", "makes files unreadable for other users"),
            door("common/src/settings.rs", "the file of settings, read once at the start"),
            door("producer/src/host/", "the readings of /proc and cgroups are files"),
            door("producer/src/proctitle.rs", "the process's own name is read from /proc/self"),
            door("producer/src/collector.rs", "counts its threads in /proc/self before it forks"),
            door("producer/src/spool/", "samples wait on the disk while no broker answers"),
            door(
                "producer/src/docker/state_file.rs",
                "the next process must know the containers of this one",
            ),
            door("consumer/src/load.rs", "the rules file and a token file: what the user wrote"),
            door("consumer/src/alerts/store.rs", "offsets and alert state: read, or set aside"),
            door(
                "consumer/src/alerts/dead_letter.rs",
                "appends lines to alerts.dead, which is no log",
            ),
            door("cli/src/backup/", "copies folders, and puts them back"),
            door("cli/src/client_keys.rs", "writes the files of keys, with their owner and mode"),
            door("cli/src/job/", "reads the files of jobs and queries, and writes results"),
            door("cli/src/verify/folders.rs", "looks for logs in the folders that it is given"),
            door("cli/src/up/mod.rs", "makes its folder, for the rules of a demonstration"),
            door("cli/src/chaos/", "makes the folders of its brokers, fills a disk, removes all"),
            door("bench/src/", "measures processes in /proc, gives them folders, writes a report"),
            door("jobs/src/args.rs", "checks the folders that the user names"),
            door("jobs/src/shop.rs", "writes the data of an example"),
            door("jobs/src/worker.rs", "makes and clears the folder for rows between stages"),
            door("stress/src/machine.rs", "memory and CPUs of the container are files"),
        ],
    );
}

#[test]
fn the_environment_is_read_in_mains_and_settings() {
    check_wall(
        &["std::env"],
        true,
        &[
            door("common/src/settings.rs", "reads arguments and variables for every main"),
            door("cli/src/work/environment.rs", "finds a command in PATH, and hides keys from it"),
            door("cli/src/job/program.rs", "finds aklight-jobs beside this program or in PATH"),
            door("jobs/src/worker.rs", "starts itself again with the same arguments"),
            door("bench/src/programs.rs", "finds the servers of other products in PATH"),
            door("bench/src/systems/aklight.rs", "hides the users' variables from our broker"),
        ],
    );
}

/// Crates may depend on each other in one direction only: `common ← {auth, log, queue} ← store ← broker`. Clients
/// depend on `common` only. `[dev-dependencies]` are not checked, because a test may start
/// anything.
#[test]
fn crates_import_one_way() {
    let allowed = BTreeMap::from([
        ("common", vec![]),
        ("auth", vec!["common"]),
        ("log", vec!["common"]),
        ("queue", vec!["common"]),
        ("promql", vec![]),
        ("store", vec!["auth", "common", "log", "queue"]),
        ("broker", vec!["auth", "common", "log", "promql", "store"]),
        ("oracle", vec!["common"]),
        ("producer", vec!["common"]),
        ("consumer", vec!["common"]),
        ("stress", vec!["common"]),
        ("jobs", vec!["common"]),
        // The benchmark uses no crate of AKLight. It implements AKLight's protocol itself, as it
        // does with the protocols of other products.
        ("bench", vec![]),
        ("sim", vec!["auth", "broker", "common", "log", "oracle", "store"]),
        (
            "cli",
            vec![
                "auth", "broker", "common", "consumer", "log", "oracle", "producer", "store",
                "stress",
            ],
        ),
    ]);
    for name in CRATES {
        let manifest = read(&root().join(name).join("Cargo.toml"));
        for dependency in own_dependencies(&manifest) {
            assert!(
                allowed[name].contains(&dependency.as_str()),
                "{name}/Cargo.toml depends on aklight-{dependency}; it may know {:?}",
                allowed[name]
            );
        }
    }
}

/// Returns the layer of a module, 0 for the lowest, or `None` if all modules may use it.
type Height = dyn Fn(&str) -> Option<u32>;

/// Checks the imports between the modules of the store, and between the protocols in
/// `broker/src/doors/`. A module may use modules of lower layers, but no other module of its own
/// layer. Modules without a layer, such as settings and events, may be used by all.
#[test]
fn rooms_import_one_way() {
    let of_store = |room: &str| match room {
        "replication" => Some(0),
        "partition" => Some(1),
        "read" | "metadata" => Some(2),
        "queues" => Some(3),
        "cluster" | "retention" => Some(4),
        "store" => Some(5),
        "writer" => Some(6),
        "control" | "history" => Some(7),
        // These modules form the top layer. The crate `broker` uses them, and the rest of the store does not.
        "handle" | "node" => Some(8),
        _ => None,
    };
    // Every module that the doors do not share is a door, so a new door is checked without a change here.
    let of_doors = |room: &str| match room {
        "framed" | "permits" | "shared" | "unread" => Some(0),
        "mod" => None,
        _ => Some(1),
    };
    let mut breaches = Vec::new();
    for source in sources() {
        let (inside, parent, height): (_, _, &Height) =
            if let Some(inside) = source.path.strip_prefix("store/src/") {
                (inside, "crate", &of_store)
            } else if let Some(inside) = source.path.strip_prefix("broker/src/doors/") {
                (inside, "crate::doors", &of_doors)
            } else {
                continue;
            };
        let room = inside.split(['/', '.']).next().unwrap_or_default().to_owned();
        let Some(own) = height(&room) else { continue };
        for (line, named) in source.modules_of(parent) {
            if named != room && height(&named).is_some_and(|other| other >= own) {
                breaches.push(format!("{}:{line}: {room} names {named}", source.path));
            }
        }
    }
    assert!(breaches.is_empty(), "rooms that use higher rooms:\n  {}", breaches.join("\n  "));
}

/// The protocols in `broker/src/doors/` must use the interface of the store, and must not use the
/// underlying log directly. The compiler cannot enforce this, because the log is a separate crate with a
/// public interface.
#[test]
fn doors_do_not_reach_behind_the_store() {
    let is_door = |source: &Source| source.path.starts_with("broker/src/doors/");
    let doors: Vec<_> = sources().into_iter().filter(is_door).collect();
    assert!(!doors.is_empty());
    let breaches: Vec<_> = doors
        .iter()
        .filter(|door| !door.finds(&["aklight_log"]).is_empty())
        .map(|door| &door.path)
        .collect();
    assert!(breaches.is_empty(), "doors that name the log: {breaches:?}");
}

/// The compiler keeps other crates from constructing a `Caller` (an admitted client). But any code could create its own
/// `Gate` that admits everybody, and get a `Caller` from that gate.
#[test]
fn only_the_gate_of_the_broker_creates_callers() {
    let creating = sources().into_iter().filter(|source| source.raw.contains("Caller { known"));
    assert_eq!(creating.map(|source| source.path).collect::<Vec<_>>(), ["auth/src/gate.rs"]);
    check_wall(
        &["Gate::new"],
        false,
        &[
            door("broker/src/opening.rs", "creates the one gate of a broker"),
            door("sim/src/", "simulated brokers are open"),
        ],
    );
}

/// Everything that concerns records, consumers or accounts must be a method of `KeyProvisioner`, which has a `Caller`.
/// This test lists the public methods of `Store` itself, so that nobody adds such a method by accident.
#[test]
fn the_store_does_nothing_for_a_client_without_a_caller() {
    let admitting = "authenticate authenticator handle log_in redeem_login_link";
    let about_the_broker = "addresses blocking_executor cluster_name events fault is_removed partitions readiness_failures shutdown_reason stats status stopping";
    let allowed: Vec<_> = admitting.split(' ').chain(about_the_broker.split(' ')).collect();
    let mut found = Vec::new();
    for source in sources().iter().filter(|source| source.path.starts_with("store/")) {
        let blocks = source.raw.split("\nimpl Store {\n").skip(1);
        let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "}"));
        let public = lines.filter_map(|line| line.strip_prefix("    pub ")?.split_once("fn "));
        found.extend(
            public.filter_map(|(_, rest)| rest.split(['(', '<']).next().map(str::to_owned)),
        );
    }
    assert!(found.iter().any(|name| name == "handle"), "{found:?}");
    found.retain(|name| !allowed.contains(&name.as_str()));
    assert!(found.is_empty(), "these methods of Store should be methods of StoreHandle: {found:?}");
}

#[test]
fn no_files_take_names_from_each_other() {
    let circles = circles::circles(&sources());
    assert!(circles.is_empty(), "files that import from each other:\n  {}", circles.join("\n  "));
}

#[test]
fn every_module_opens_with_a_lesson() {
    let silent: Vec<_> = sources()
        .into_iter()
        .filter(|source| !source.raw.starts_with("//!"))
        .map(|source| source.path)
        .collect();
    assert!(silent.is_empty(), "no `//!` at the top:\n  {}", silent.join("\n  "));
}

#[test]
fn a_file_is_one_idea() {
    let long: Vec<_> = sources()
        .into_iter()
        .map(|source| (source.lines_before_tests(), source.path))
        .filter(|(lines, _)| *lines > FILE_LINES_MAX)
        .map(|(lines, path)| format!("{path}: {lines} lines before its tests"))
        .collect();
    assert!(long.is_empty(), "over {FILE_LINES_MAX} lines:\n  {}", long.join("\n  "));
}

/// Checks that the sources are found. If none were found, the other tests would always succeed.
#[test]
fn the_walls_see_the_sources() {
    let sources = sources();
    for name in CRATES {
        assert!(sources.iter().any(|s| s.path.starts_with(&format!("{name}/src/"))), "{name}");
    }
    let clock = sources.iter().find(|s| s.path == "common/src/clock.rs").expect("the clock");
    assert!(!clock.finds(&["Instant::now"]).is_empty());
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_owned()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the sources of all crates except tests, sorted by path.
fn sources() -> Vec<Source> {
    let mut files = Vec::new();
    for name in CRATES {
        collect(&root().join(name).join("src"), &mut files);
    }
    files.sort();
    let sources: Vec<_> = files
        .iter()
        .map(|path| {
            let name = path.strip_prefix(root()).expect("inside").to_string_lossy().into_owned();
            Source::new(name, read(path))
        })
        .collect();
    let tests: Vec<_> = sources.iter().flat_map(Source::test_modules).collect();
    let is_test = |path: &str| {
        tests.iter().any(|stem| {
            path.strip_prefix(stem.as_str())
                .is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
        })
    };
    sources.into_iter().filter(|source| !is_test(&source.path)).collect()
}

fn collect(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("a crate has src/") {
        let path = entry.expect("listed").path();
        if path.is_dir() {
            collect(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

/// Returns the `aklight-…` crates in `[dependencies]` and `[build-dependencies]`, without the
/// prefix.
fn own_dependencies(manifest: &str) -> Vec<String> {
    let mut inside = false;
    let mut found = Vec::new();
    for line in manifest.lines().map(str::trim) {
        if line.starts_with('[') {
            inside = matches!(line, "[dependencies]" | "[build-dependencies]");
        } else if inside && let Some(rest) = line.strip_prefix("aklight-") {
            found.extend(rest.split(['.', ' ', '=']).next().map(str::to_owned));
        }
    }
    found
}
