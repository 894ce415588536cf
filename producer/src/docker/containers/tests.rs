use serde_json::Value as Json;
use tempfile::TempDir;

use super::super::details::tests::running;
use super::*;
use crate::readings::fixture::Tree;
use crate::record::{Said, parse_line};

const ID: &str = "1a2b3c4d5e6f1a2b3c4d5e6f";

fn at(seconds: u64) -> Moment {
    Moment { wall_ms: seconds * 1000, monotonic_us: seconds * 1_000_000 }
}

/// Returns fake `/proc` and `/sys` files for a machine that runs one container.
fn machine() -> Tree {
    let tree = Tree::new(&[
        ("/proc/meminfo", "MemTotal:  1048576 kB\nMemAvailable:  786432 kB\n"),
        ("/proc/1/net/dev", ""),
        ("/sys/fs/cgroup/cgroup.controllers", "cpu memory\n"),
    ]);
    put_group(&tree, ID);
    spend(&tree, 0);
    tree
}

/// Creates the files of a container's control group.
fn put_group(tree: &Tree, id: &str) {
    for (file, text) in [
        ("cpu.stat", "usage_usec 0\n"),
        ("memory.current", "512\n"),
        ("memory.max", "1024\n"),
        ("memory.stat", "anon 1\ninactive_file 0\n"),
        ("memory.events", "oom_kill 0\n"),
    ] {
        tree.put(&format!("/sys/fs/cgroup/docker/{id}/{file}"), text);
    }
}

/// Updates the kernel's files to their state after the given number of seconds. The container uses
/// half of one processor.
fn spend(tree: &Tree, seconds: u64) {
    let ticks = 1000 + seconds * 100;
    tree.put("/proc/stat", &format!("cpu  {ticks} 0 0 {ticks} 0 0 0\ncpu0 1\ncpu1 1\n"));
    let stat = format!("usage_usec {}\n", seconds * 500_000);
    tree.put(&format!("/sys/fs/cgroup/docker/{ID}/cpu.stat"), &stat);
}

struct Scene {
    tree: Tree,
    filter: Filter,
    folder: TempDir,
    containers: Containers,
    lines: Lines,
    seconds: u64,
}

impl Scene {
    fn new(filter: Filter) -> Self {
        let (tree, folder) = (machine(), tempfile::tempdir().expect("a folder"));
        let containers = Self::containers(&tree, &filter, &folder);
        Self { tree, filter, folder, containers, lines: Lines::default(), seconds: 0 }
    }

    fn containers(tree: &Tree, filter: &Filter, folder: &TempDir) -> Containers {
        let watch = Watch {
            scrape_every: std::time::Duration::from_secs(15),
            output: true,
            producer: "p".to_owned(),
            address: None,
            filter: filter.clone(),
            host: tree.root(),
            folder: folder.path().to_owned(),
        };
        Containers::new(&watch, Hierarchies::find(tree.root()), 1_000_000)
    }

    /// Simulates a restart of the producer: replaces `containers` by a new instance, which reads the state that the old
    /// instance saved in `folder`.
    fn restart(&mut self) {
        self.containers = Self::containers(&self.tree, &self.filter, &self.folder);
    }

    /// Measures the containers a second later, and returns the records.
    fn tick(&mut self) -> Told {
        self.seconds += 1;
        spend(&self.tree, self.seconds);
        self.containers.tick(at(self.seconds), &mut self.lines);
        self.told()
    }

    fn take(&mut self, news: News) -> Told {
        self.containers.take(news, at(self.seconds), &mut self.lines);
        self.told()
    }

    fn seen(&mut self, details: Details, action: Option<Action>) -> Told {
        let ts_ms = self.seconds * 1000 + 500;
        let happening = action.map(|action| Happening { action, ts_ms });
        self.take(News::Seen(Box::new(details), happening))
    }

    fn told(&mut self) -> Told {
        let bytes = self.lines.take_all();
        let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines
            .map(|line| match parse_line(line) {
                Some(Said::Record(record)) => {
                    (record.topic, serde_json::from_slice(&record.payload).expect("JSON"))
                }
                other => panic!("{other:?}"),
            })
            .collect()
    }
}

fn topics(told: &[(String, Json)]) -> Vec<&str> {
    told.iter().map(|(topic, _)| topic.as_str()).collect()
}

fn ended(code: i64) -> Details {
    let mut details = running(ID, "web");
    "exited".clone_into(&mut details.state);
    details.exit_code = code;
    details.pid = None;
    details
}

fn restarted(restarts: u64) -> Details {
    let mut details = running(ID, "web");
    details.restarts = restarts;
    details.started_ms = details.started_ms.map(|ms| ms + 60_000 * (restarts + 1));
    details
}

/// Records that were written, as topics and payloads.
type Told = Vec<(String, Json)>;

/// Returns the names of the events of the container `web` among these records.
fn events(told: &[(String, Json)]) -> Vec<&str> {
    let of_web = told.iter().filter(|(topic, _)| topic == "events/docker/p/web");
    of_web.filter_map(|(_, event)| event["event"].as_str()).collect()
}

#[test]
fn what_happened_to_containers_while_no_producer_ran_is_told_by_the_next() {
    let mut scene = Scene::new(Filter::default());
    for (id, name) in [(ID, "web"), ("22", "removed"), ("33", "same")] {
        scene.seen(running(id, name), None);
    }
    scene.tick();
    scene.restart();
    let listed = [ID, "33", "44"].map(str::to_owned).into();
    let gone = scene.take(News::Listed(listed));
    assert_eq!(topics(&gone), ["info/docker/p/removed"]);
    assert_eq!((&gone[0].1["value"], &gone[0].1["id"]), (&0.into(), &"22".into()));
    let renamed = scene.seen(running(ID, "old_web"), None);
    assert_eq!(topics(&renamed), ["info/docker/p/web", "info/docker/p/old_web"]);
    assert_eq!((&renamed[0].1["value"], &renamed[0].1["renamed"]), (&0.into(), &"old_web".into()));
    assert_eq!(renamed[1].1["formerly"], "web");
    let same = scene.seen(running("33", "same"), None);
    assert_eq!((same.len(), &same[0].1["value"]), (1, &1.into()));
    scene.tick();
    scene.restart();
    assert_eq!(
        topics(&scene.take(News::Listed(HashSet::new()))),
        ["info/docker/p/old_web", "info/docker/p/same"]
    );
}

#[test]
fn whether_an_end_was_asked_for_is_known_when_the_engine_has_forgotten_it() {
    for (signal, failed) in [(Some(9), 0), (None, 1)] {
        let mut scene = Scene::new(Filter::default());
        scene.seen(running(ID, "web"), None);
        let kill = signal.map(|signal| Action::Kill(Some(signal)));
        for action in kill.into_iter().chain([Action::Die(Some(3))]) {
            scene.seen(ended(3), Some(action));
        }
        scene.tick();
        let state = |told: Told| {
            let mut states = told.into_iter().filter(|(topic, _)| topic.ends_with("/state"));
            states.next_back().expect("a state").1["failed"].clone()
        };
        // Simulate a restart of the container engine. The producer must still know whether the container failed or was
        // stopped on purpose.
        scene.take(News::Lost("it does not answer".to_owned()));
        scene.seen(ended(3), None);
        assert_eq!(state(scene.tick()), failed);
        // Now the producer itself restarts, as it does when the whole machine is restarted. It must still know whether
        // the container failed.
        scene.restart();
        scene.seen(ended(3), None);
        assert_eq!(state(scene.tick()), failed);
    }
    let mut scene = Scene::new(Filter::default());
    scene.seen(ended(3), None);
    let told = scene.tick();
    let state = told.iter().find(|(topic, _)| topic.ends_with("/state")).expect("a state");
    assert_eq!(state.1["failed"], 0, "the reason is unknown");
}

#[test]
fn an_end_that_is_seen_before_its_event_is_judged_when_that_comes() {
    for (signal, failed) in [(Some(9), 0), (None, 1)] {
        let mut scene = Scene::new(Filter::default());
        scene.seen(running(ID, "web"), None);
        scene.tick();
        let told = scene.seen(ended(137), None);
        assert_eq!((events(&told), &told[0].1["failed"]), (vec!["die"], &0.into()));
        let kill = signal.map(|signal| Action::Kill(Some(signal)));
        for action in kill.into_iter().chain([Action::Die(Some(137))]) {
            let happening = Happening { action, ts_ms: scene.seconds * 1000 - 1 };
            let told = scene.take(News::Seen(Box::new(ended(137)), Some(happening)));
            assert_eq!(events(&told), [""; 0]);
        }
        let told = scene.tick();
        let state = told.iter().find(|(topic, _)| topic.ends_with("/state")).expect("a state");
        assert_eq!(state.1["failed"], failed);
    }
}

/// If Podman restarts a container at once, it does not report an OOM kill, and the cgroup files that would show the
/// kill are gone. The producer then assumes an OOM kill if the container was close to its memory limit and the kernel
/// has killed a process on this machine.
#[test]
fn one_that_was_nearly_full_when_the_kernel_killed_somebody_was_killed_for_memory() {
    for (bytes, kills, told_of) in [(900, 8, 1), (900, 7, 0), (500, 8, 0)] {
        let mut scene = Scene::new(Filter::default());
        scene.tree.put("/proc/vmstat", "pgfault 1\noom_kill 7\n");
        let group = format!("/sys/fs/cgroup/docker/{ID}");
        scene.tree.put(&format!("{group}/memory.current"), &format!("{bytes}\n"));
        scene.seen(running(ID, "web"), None);
        scene.tick();
        scene.tree.put("/proc/vmstat", &format!("pgfault 1\noom_kill {kills}\n"));
        let told = scene.seen(restarted(1), Some(Action::Die(Some(137))));
        assert_eq!(told[0].1["oom_killed"], told_of, "{bytes} of 1024 bytes, {kills} kills");
    }
}

#[test]
fn a_restart_that_podman_tells_itself_is_told_once() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let mut told = scene.seen(restarted(1), Some(Action::Die(Some(1))));
    told.extend(scene.seen(restarted(1), Some(Action::Restart)));
    told.extend(scene.seen(restarted(1), Some(Action::Start)));
    assert_eq!(events(&told), ["die", "restart", "start"]);
}

#[test]
fn one_that_runs_is_described_and_measured_each_second() {
    let mut scene = Scene::new(Filter::default());
    let told = scene.seen(running(ID, "web"), None);
    assert_eq!(topics(&told), ["info/docker/p/web"]);
    assert_eq!(told[0].1["source"], "cgroup v2");
    let told = scene.tick();
    let of = |metric| &told.iter().find(|(topic, _)| topic.ends_with(metric)).expect(metric).1;
    assert_eq!(of("web/cpu")["value"], 50);
    assert_eq!(of("web/cpu")["usage_us"], 500_000);
    assert_eq!(of("web/memory")["value"], 50);
    assert_eq!(of("web/state")["value"], 1);
    assert_eq!(of("web/restarts")["value"], 0);
    assert_eq!(scene.containers.count(), 1);
}

#[test]
fn what_nobody_watches_by_the_second_is_told_every_five_and_a_restart_at_once() {
    let mut scene = Scene::new(Filter::default());
    for what in ["cpu", "memory", "io"] {
        let file = format!("/sys/fs/cgroup/docker/{ID}/{what}.pressure");
        scene.tree.put(&file, "some avg10=7.5 avg60=1.4 avg300=0.3 total=1\n");
    }
    scene.tree.put(&format!("/sys/fs/cgroup/docker/{ID}/pids.current"), "3\n");
    scene.tree.put(&format!("/sys/fs/cgroup/docker/{ID}/memory.swap.current"), "0\n");
    scene.tree.put("/proc/swaps", "Filename Type\n/swapfile file\n");
    scene.seen(running(ID, "web"), None);
    let mut told = Vec::new();
    for second in 1..=11 {
        if second == 9 {
            scene.seen(restarted(1), Some(Action::Start));
        }
        let samples = scene.tick().into_iter();
        told.extend(samples.filter_map(|(topic, sample)| {
            let metric = topic.strip_prefix("metrics/docker/p/web/")?.to_owned();
            let is_seldom = ["pids", "pressure", "swap", "restarts"].contains(&metric.as_str());
            assert_eq!(sample.get("interval_ms").is_some(), is_seldom, "{metric}");
            is_seldom
                .then(|| (second, metric, sample["value"].as_f64(), sample["interval_ms"].as_u64()))
        }));
    }
    let expect = [1, 6, 9, 11].into_iter().flat_map(|second| {
        let restarts = f64::from(second / 9);
        let all = [("pids", 3.0), ("pressure", 7.5), ("swap", 0.0), ("restarts", restarts)];
        let told = all.map(|(metric, value)| (second, metric.to_owned(), Some(value), Some(5000)));
        told.into_iter().skip(if second == 9 { 3 } else { 0 })
    });
    assert_eq!(told, expect.collect::<Vec<_>>());
}

#[test]
fn what_it_is_is_told_again_each_minute() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let infos = (0..120).flat_map(|_| scene.tick()).filter(|(topic, _)| topic.starts_with("info"));
    assert_eq!(infos.count(), 2);
}

#[test]
fn an_end_is_told_before_the_state_shows_it() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    (0..3).for_each(|_| drop(scene.tick()));
    scene.containers.take(
        News::Seen(
            Box::new(ended(137)),
            Some(Happening { action: Action::Die(Some(137)), ts_ms: 3500 }),
        ),
        at(3),
        &mut scene.lines,
    );
    let told = scene.tick();
    let state = "metrics/docker/p/web/state";
    assert_eq!(topics(&told), ["events/docker/p/web", state, state]);
    let die = &told[0].1;
    assert_eq!((&die["exit_code"], &die["oom_killed"]), (&137.into(), &0.into()));
    assert_eq!(die["last_cpu"], serde_json::json!([50, 50, 50]));
    assert_eq!(die["ts"], 3500);
    for (_, state) in &told[1..3] {
        assert_eq!((&state["value"], &state["failed"]), (&0.into(), &1.into()));
    }
}

#[test]
fn an_end_of_which_the_engine_tells_late_is_no_older_than_the_state_before_it() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let before = scene.tick();
    let state = before.iter().find(|(topic, _)| topic.ends_with("/state")).expect("a state");
    let end = Happening { action: Action::Die(Some(1)), ts_ms: 900 };
    let told = scene.take(News::Seen(Box::new(restarted(1)), Some(end)));
    assert_eq!((&told[0].1["event"], &told[0].1["ts"]), (&"die".into(), &900.into()));
    assert_eq!((&state.1["ts"], &told[1].1["ts"]), (&1000.into(), &1001.into()));
    assert_eq!(told[1].1["failed"], 1);
}

#[test]
fn killed_for_memory_is_what_the_engine_its_event_or_the_kernel_says() {
    let by_engine = |scene: &mut Scene| {
        let mut details = ended(137);
        details.oom_killed = true;
        scene.seen(details, Some(Action::Die(Some(137))))
    };
    let by_event = |scene: &mut Scene| {
        let told = scene.seen(running(ID, "web"), Some(Action::Oom));
        assert_eq!(events(&told), ["oom"]);
        assert!(told[0].1["last_cpu"].is_array());
        scene.seen(ended(137), Some(Action::Die(Some(137))))
    };
    let by_kernel = |scene: &mut Scene| {
        scene.tree.put(&format!("/sys/fs/cgroup/docker/{ID}/memory.events"), "oom_kill 1\n");
        scene.tick();
        scene.seen(ended(137), Some(Action::Die(Some(137))))
    };
    let ways: [&dyn Fn(&mut Scene) -> Told; 3] = [&by_engine, &by_event, &by_kernel];
    for way in ways {
        let mut scene = Scene::new(Filter::default());
        scene.seen(running(ID, "web"), None);
        scene.tick();
        let told = way(&mut scene);
        assert_eq!((&told[0].1["oom_killed"], &told[0].1["failed"]), (&1.into(), &1.into()));
        // The container engine may forget the out-of-memory kill. The producer's state samples must still report
        // the kill until the container is started again.
        scene.seen(ended(137), None);
        let killed = |told: Told| {
            let state = told.into_iter().find(|(topic, _)| topic.ends_with("/state"));
            state.expect("a state").1["oom_killed"].clone()
        };
        assert_eq!(killed(scene.tick()), 1);
        scene.seen(restarted(0), Some(Action::Start));
        assert_eq!(killed(scene.tick()), 0);
        let told = scene.seen(ended(137), Some(Action::Die(Some(137))));
        assert_eq!(told[0].1["oom_killed"], 0, "the kill was before the last start");
    }
}

#[test]
fn a_count_that_could_not_be_read_for_a_while_is_no_kill() {
    let kills = |scene: &Scene, text: &str| {
        scene.tree.put(&format!("/sys/fs/cgroup/docker/{ID}/memory.events"), text);
    };
    let without_baseline = |scene: &mut Scene| {
        scene.tree.remove("/proc/stat");
        scene.seen(running(ID, "web"), None);
        scene.tick();
    };
    let unread_once = |scene: &mut Scene| {
        scene.seen(running(ID, "web"), None);
        for text in ["", "oom_kill 0\n"] {
            kills(scene, text);
            scene.tick();
        }
    };
    let ways: [&dyn Fn(&mut Scene); 2] = [&without_baseline, &unread_once];
    for way in ways {
        let mut scene = Scene::new(Filter::default());
        way(&mut scene);
        let told = scene.seen(ended(137), Some(Action::Die(Some(137))));
        assert_eq!(told[0].1["oom_killed"], 0);
    }
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    for text in ["", "oom_kill 1\n"] {
        kills(&scene, text);
        scene.tick();
    }
    let told = scene.seen(ended(137), Some(Action::Die(Some(137))));
    assert_eq!(told[0].1["oom_killed"], 1, "a kill between two readings counts");
}

#[test]
fn a_restart_by_the_engine_is_told_in_place_of_a_start() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    // Simulate a restart so fast that the container is running again by the time the producer asks the container engine
    // why it stopped. The exit must still be reported.
    let told = scene.seen(restarted(1), Some(Action::Die(Some(1))));
    assert_eq!(events(&told), ["die"]);
    assert_eq!(told[0].1["exit_code"], 1);
    let (topic, state) = &told[1];
    assert!(topic.ends_with("/state"), "the end has a state sample: {topic}");
    assert_eq!((&state["state"], &state["failed"]), (&"exited".into(), &1.into()));
    let told = scene.seen(restarted(1), Some(Action::Start));
    assert_eq!(events(&told), ["restart"]);
    assert_eq!(told[0].1["restarts"], 1);
    let told = scene.tick();
    let restarts = told.iter().find(|(topic, _)| topic.ends_with("/restarts")).expect("restarts");
    assert_eq!(restarts.1["value"], 1);
    assert_eq!(events(&scene.seen(restarted(0), Some(Action::Start))), ["start"]);
}

#[test]
fn what_was_missed_is_told_once_from_the_difference() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    scene.tick();
    assert_eq!(events(&scene.seen(ended(3), None)), ["die"]);
    // The container engine's `die` event arrives after the producer has already reported the exit. The exit must not be
    // reported again.
    let late = Happening { action: Action::Die(Some(3)), ts_ms: 900 };
    assert_eq!(events(&scene.take(News::Seen(Box::new(ended(3)), Some(late)))), [""; 0]);
    scene.tick();
    assert_eq!(events(&scene.seen(restarted(0), None)), ["start"]);
    assert_eq!(events(&scene.seen(restarted(0), None)), [""; 0]);
}

#[test]
fn a_clock_that_is_set_back_silences_nobody() {
    let mut scene = Scene::new(Filter::default());
    let hour = |seconds: u64| Moment { wall_ms: 3_600_000 + seconds * 1000, ..at(seconds) };
    let take = |scene: &mut Scene, news, now| {
        scene.containers.take(news, now, &mut scene.lines);
        scene.told()
    };
    take(&mut scene, News::Seen(Box::new(running(ID, "web")), None), hour(1));
    let told = take(&mut scene, News::Seen(Box::new(ended(3)), None), hour(2));
    assert_eq!(events(&told), ["die"]);
    // The test sets the wall clock back by an hour, and lets half a minute pass, after which the producer no longer
    // ignores events that look old. Events and `info` records must still be sent.
    let happening = Happening { action: Action::Start, ts_ms: 33_000 };
    let started = News::Seen(Box::new(restarted(0)), Some(happening));
    assert_eq!(events(&take(&mut scene, started, at(33))), ["start"]);
    let infos = (34..100).flat_map(|seconds| {
        scene.containers.tick(at(seconds), &mut scene.lines);
        scene.told()
    });
    assert_eq!(infos.filter(|(topic, _)| topic.starts_with("info")).count(), 1);
}

#[test]
fn one_that_is_removed_has_a_last_word_and_no_more_samples() {
    let destroyed = Happening { action: Action::Destroy, ts_ms: 1500 };
    for news in [News::Happened(ID.to_owned(), destroyed), News::Listed(HashSet::new())] {
        let mut scene = Scene::new(Filter::default());
        scene.seen(running(ID, "web"), None);
        scene.tick();
        let told = scene.take(news);
        assert_eq!(topics(&told), ["events/docker/p/web", "info/docker/p/web"]);
        assert_eq!((&told[0].1["event"], &told[1].1["value"]), (&"destroy".into(), &0.into()));
        assert_eq!(scene.tick(), []);
        assert_eq!(scene.containers.count(), 0);
    }
}

#[test]
fn one_that_is_removed_as_it_ends_is_told_with_what_is_known() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let died = Happening { action: Action::Die(Some(9)), ts_ms: 700 };
    let told = scene.take(News::Happened(ID.to_owned(), died));
    assert_eq!((&told[0].1["event"], &told[0].1["exit_code"]), (&"die".into(), &9.into()));
    assert_eq!(scene.tick().len(), 2, "state and restarts only");
}

#[test]
fn a_new_name_is_a_new_topic_and_the_old_one_ends() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let told = scene.seen(running(ID, "shop"), Some(Action::Change));
    assert_eq!(topics(&told), ["info/docker/p/web", "info/docker/p/shop"]);
    assert_eq!((&told[0].1["value"], &told[1].1["value"]), (&0.into(), &1.into()));
    assert_eq!((&told[0].1["renamed"], &told[1].1["formerly"]), (&"shop".into(), &"web".into()));
    assert_eq!(told[0].1["id"], told[1].1["id"]);
    assert!(scene.tick().iter().all(|(topic, _)| topic.contains("/shop/")));
}

#[test]
fn one_that_fits_no_more_ends_and_one_that_never_did_is_not_there() {
    let filter = Filter { include: Vec::new(), exclude: vec!["tmp-*".parse().expect("a pattern")] };
    let mut scene = Scene::new(filter);
    assert_eq!(scene.seen(running(ID, "tmp-1"), Some(Action::Start)), []);
    scene.seen(running(ID, "web"), None);
    let told = scene.seen(running(ID, "tmp-2"), Some(Action::Change));
    assert_eq!(topics(&told), ["info/docker/p/web"]);
    assert_eq!(told[0].1["value"], 0);
    assert_eq!(scene.tick(), []);
}

#[test]
fn without_an_engine_those_that_can_be_read_go_on_and_others_are_silent() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let mut other = running("ffff", "gone");
    other.pid = None;
    "exited".clone_into(&mut other.state);
    scene.seen(other, None);
    assert!(scene.tick().iter().any(|(topic, _)| topic.contains("/gone/")));
    scene.take(News::Lost("it does not answer".to_owned()));
    let told = scene.tick();
    assert!(topics(&told).contains(&"metrics/docker/p/web/cpu"));
    assert!(topics(&told).contains(&"metrics/docker/p/web/state"));
    assert!(!told.iter().any(|(topic, _)| topic.contains("/gone/")));
}

#[test]
fn one_without_files_is_measured_by_the_engine() {
    let mut scene = Scene::new(Filter::default());
    let told = scene.seen(running("ffff", "far"), None);
    assert_eq!(told[0].1["source"], "engine");
    let asked: Vec<&String> = scene.containers.without_files().collect();
    assert_eq!(asked, ["ffff"]);
    let stats = |n: u64| {
        let stats = serde_json::json!({"cpu_stats": {"cpu_usage": {"total_usage": n * 1_000_000_000},
            "online_cpus": 4}});
        Box::new(serde_json::from_value(stats).expect("stats"))
    };
    // The test removes the local `/proc/stat` to show that it is not needed if the container engine is on another
    // machine.
    scene.tree.remove("/proc/stat");
    scene.containers.tick(at(1), &mut scene.lines);
    let told = scene.told();
    assert!(topics(&told).contains(&"metrics/docker/p/far/state"), "{told:?}");
    scene.take(News::Measured("ffff".to_owned(), stats(1), at(1)));
    let told = scene.take(News::Measured("ffff".to_owned(), stats(2), at(2)));
    let cpu = told.iter().find(|(topic, _)| topic == "metrics/docker/p/far/cpu").expect("cpu");
    assert_eq!(cpu.1["value"], 100);
}

#[test]
fn no_more_than_so_many_are_watched() {
    let mut scene = Scene::new(Filter::default());
    for n in 0..CONTAINERS_MAX + 5 {
        let mut details = running(&format!("id{n}"), &format!("c{n}"));
        "created".clone_into(&mut details.state);
        scene.seen(details, None);
    }
    assert_eq!(scene.containers.count(), CONTAINERS_MAX);
    // The limit is reached, but none of the watched containers is running. One of them must make room for a running
    // container.
    let told = scene.seen(running(ID, "web"), None);
    assert!(topics(&told).contains(&"info/docker/p/web"), "{told:?}");
    assert_eq!(scene.containers.count(), CONTAINERS_MAX);
}

/// Returns two values of the field `failed`: one from the last state sample, and one from the last `die`
/// event.
fn failed(told: &[(String, Json)]) -> (Json, Json) {
    let last = |fits: &dyn Fn(&(String, Json)) -> bool| {
        told.iter().rfind(|record| fits(record)).expect("a record").1["failed"].clone()
    };
    (last(&|(topic, _)| topic.ends_with("/state")), last(&|(_, record)| record["event"] == "die"))
}

#[test]
fn what_somebody_asked_for_is_no_failure_and_the_next_crash_is_one() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let happened = |scene: &mut Scene, action| {
        let ts_ms = scene.seconds * 1000 + 500;
        scene.take(News::Happened(ID.to_owned(), Happening { action, ts_ms }))
    };
    assert_eq!(happened(&mut scene, Action::Kill(Some(9))), []);
    let mut told = scene.seen(ended(137), Some(Action::Die(Some(137))));
    told.extend(scene.seen(ended(137), Some(Action::Stop)));
    // The producer inspects the container again. The engine's answer does not show that the container was stopped on
    // purpose, so the producer must remember that from the earlier events.
    told.extend(scene.seen(ended(137), None));
    told.extend(scene.tick());
    assert_eq!(failed(&told), (0.into(), 0.into()));
    scene.seen(restarted(0), Some(Action::Start));
    happened(&mut scene, Action::Kill(Some(1)));
    let mut told = scene.seen(ended(137), Some(Action::Die(Some(137))));
    told.extend(scene.tick());
    assert_eq!(failed(&told), (1.into(), 1.into()));
}

#[test]
fn one_that_is_killed_and_removed_at_once_has_not_failed() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let mut told = Told::new();
    for action in [Action::Kill(Some(9)), Action::Die(Some(137))] {
        told.extend(scene.take(News::Happened(ID.to_owned(), Happening { action, ts_ms: 700 })));
    }
    told.extend(scene.tick());
    assert_eq!(failed(&told), (0.into(), 0.into()));
}

#[test]
fn one_that_fails_again_and_again_has_not_failed_once_it_is_stopped() {
    let mut scene = Scene::new(Filter::default());
    scene.seen(running(ID, "web"), None);
    let mut restarting = ended(1);
    "restarting".clone_into(&mut restarting.state);
    let mut told = scene.seen(restarting, Some(Action::Die(Some(1))));
    told.extend(scene.tick());
    assert_eq!(failed(&told), (1.into(), 1.into()));
    scene.seen(ended(1), Some(Action::Stop));
    told.extend(scene.tick());
    assert_eq!(failed(&told).0, 0);
}

/// Returns two values for each container: the network named in its last `info` record, and whether the
/// container has samples of its network traffic.
fn networks_of(scene: &mut Scene, names: [&str; 3]) -> [(Json, bool); 3] {
    let mut told = scene.tick();
    told.extend(scene.tick());
    names.map(|name| {
        let info = told.iter().rfind(|(topic, _)| *topic == format!("info/docker/p/{name}"));
        let network = info.map(|(_, info)| info["network"].clone()).unwrap_or_default();
        let metric = format!("metrics/docker/p/{name}/network");
        (network, topics(&told).contains(&metric.as_str()))
    })
}

#[test]
fn a_network_is_of_the_container_that_made_it_whatever_was_asked_for() {
    let mut scene = Scene::new(Filter::default());
    let dev = " eth0: 10 1 2 3 0 0 0 0 20 1 4 5 0 0 0 0\n";
    // The test sets up two network namespaces: the machine's (process 1) and a separate one (process 5). The producer
    // identifies a namespace by the inode of `net/dev`, so the test adds a process to a namespace by creating a hard
    // link to that file.
    scene.tree.put("/proc/1/net/dev", dev);
    scene.tree.put("/proc/5/net/dev", dev);
    let mut put = |name: &str, pid: i32, network_mode: &str, space: i32| {
        let id = name.repeat(8);
        put_group(&scene.tree, &id);
        scene.tree.put(&format!("/proc/{pid}/cgroup"), &format!("0::/docker/{id}\n"));
        let path = |pid| scene.tree.root().path(format!("/proc/{pid}/net/dev").as_ref());
        std::fs::create_dir_all(path(pid).parent().expect("a folder")).expect("made");
        if space != pid {
            std::fs::hard_link(path(space), path(pid)).expect("linked");
        }
        let mut details = running(&id, name);
        details.pid = Some(pid);
        network_mode.clone_into(&mut details.network_mode);
        scene.containers.take(News::Seen(Box::new(details), None), at(0), &mut scene.lines);
    };
    put("db", 6, "bridge", 5);
    put("app", 7, "container:dbdbdbdbdbdbdbdb", 5);
    put("far", 8, "container:hosthost", 1);
    let of_db = ("container:db".into(), false);
    assert_eq!(
        networks_of(&mut scene, ["db", "app", "far"]),
        [(Json::Null, true), of_db, ("host".into(), false)]
    );
    // `app` shares the network of `db`. After `db` is removed, the network's traffic is counted for `app`.
    let destroyed = Happening { action: Action::Destroy, ts_ms: 1500 };
    scene.take(News::Happened("db".repeat(8), destroyed));
    assert_eq!(networks_of(&mut scene, ["app", "far", "db"])[0], (Json::Null, true));
}

#[test]
fn without_processes_a_network_is_whose_it_was_asked_to_be() {
    let mut scene = Scene::new(Filter::default());
    for (name, mode) in [("a", "host"), ("b", "container:a"), ("c", "container:b")] {
        let mut details = running(name, name);
        mode.clone_into(&mut details.network_mode);
        scene.seen(details, None);
    }
    let machine = ("host".into(), false);
    let expect = [machine.clone(), machine.clone(), machine];
    assert_eq!(networks_of(&mut scene, ["a", "b", "c"]), expect);
}

#[test]
fn a_crash_and_restart_without_events_is_reported_once() {
    let crashed = |previous_exit| Details { finished_ms: Some(500), previous_exit, ..restarted(1) };
    for (restarts_producer, previous_exit) in
        [(false, Some((137, true))), (true, Some((137, true))), (true, None)]
    {
        let mut scene = Scene::new(Filter::default());
        scene.seen(running(ID, "web"), None);
        scene.tick();
        if restarts_producer {
            scene.restart();
        }
        let told = scene.seen(crashed(previous_exit), None);
        assert_eq!(events(&told), ["die", "restart"]);
        assert_eq!((&told[0].1["failed"], &told[1].1["failed"]), (&1.into(), &1.into()));
        assert_eq!(told[0].1["exit_code"].as_i64(), previous_exit.map(|(code, _)| code));
        scene.tick();
        scene.restart();
        assert_eq!(events(&scene.seen(crashed(previous_exit), None)), [""; 0]);
    }
    let mut installed_later = Scene::new(Filter::default());
    assert_eq!(events(&installed_later.seen(crashed(None), None)), [""; 0]);
}

#[test]
fn the_file_of_an_earlier_version_reveals_a_crash_but_repeats_no_old_exit() {
    let exited = Details { finished_ms: Some(500), ..ended(3) };
    let crashed = Details { finished_ms: Some(500), ..restarted(1) };
    let kept = serde_json::json!({ID: {"name": "web", "started_ms": exited.started_ms}});
    for (details, expected) in [(exited, &[][..]), (crashed, &["die", "restart"])] {
        let mut scene = Scene::new(Filter::default());
        let file = scene.folder.path().join(super::super::roster::FILE);
        std::fs::write(file, kept.to_string()).expect("written");
        scene.restart();
        assert_eq!(events(&scene.seen(details, None)), expected);
    }
}
