//! Checks that the fast ways to match topics (`TopicMatcher` and the trees) give the same results as
//! `Pattern::matches`. Topics and patterns are drawn from a small alphabet, so that they match
//! often.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use aklight_common::Pattern;
use aklight_common::matcher::TopicMatcher;
use aklight_common::tree::{PatternTree, TopicTree};
use proptest::collection::vec;
use proptest::prelude::*;

fn level() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["a", "b", "cpu", "$SYS", "$", "é"])
}

fn topic() -> impl Strategy<Value = String> {
    vec(level(), 1..6).prop_map(|levels| levels.join("/"))
}

fn pattern() -> impl Strategy<Value = Pattern> {
    let level = prop_oneof![2 => level(), 1 => Just("+")];
    (vec(level, 0..6), any::<bool>())
        .prop_filter("a pattern has a level", |(levels, hash)| {
            *hash || !levels.is_empty()
        })
        .prop_map(|(mut levels, hash)| {
            if hash {
                levels.push("#");
            }
            Pattern::new(&levels.join("/")).expect("a pattern")
        })
}

proptest! {
    #[test]
    fn a_matcher_agrees_with_its_pattern(pattern in pattern(), topics in vec(topic(), 1..20)) {
        let matcher = TopicMatcher::new(&pattern);
        // The random topics may all fail to match. So the test adds a topic that is built to match the pattern.
        let matching = pattern.as_str().replace('+', "a").replace('#', "b");
        for topic in topics.iter().chain([&matching]) {
            let expect = pattern.matches(topic);
            prop_assert_eq!(matcher.matches(topic.as_bytes()), expect, "{} over {}", pattern, topic);
        }
    }

    #[test]
    fn the_topic_tree_agrees_with_pattern_matches(
        topics in vec(topic(), 0..60),
        removed in vec(any::<prop::sample::Index>(), 0..20),
        pattern in pattern(),
        nodes_max in 1..9_usize,
    ) {
        let mut tree = TopicTree::new();
        let mut names: BTreeSet<String> = BTreeSet::new();
        for topic in &topics {
            prop_assert_eq!(tree.insert(topic, topic.clone()).is_some(), !names.insert(topic.clone()));
        }
        if !topics.is_empty() {
            for index in &removed {
                let topic = index.get(&topics);
                prop_assert_eq!(tree.remove(topic).is_some(), names.remove(topic));
            }
        }
        prop_assert_eq!(tree.len(), names.len());
        let mut found = Vec::new();
        tree.matching(&pattern, &mut |name, value| {
            assert_eq!(name, value);
            found.push(name.to_owned());
        });
        let (mut incremental, mut from) = (Vec::new(), None);
        loop {
            let mut visit = |name: &str, _: &String| incremental.push(name.to_owned());
            from = tree.matching_bounded(&pattern, from.as_deref(), nodes_max, &mut visit);
            if from.is_none() {
                break;
            }
        }
        prop_assert_eq!(&incremental, &found);
        let unique: BTreeSet<String> = found.iter().cloned().collect();
        prop_assert_eq!(unique.len(), found.len(), "no duplicates");
        let expect: BTreeSet<String> =
            names.into_iter().filter(|name| pattern.matches(name)).collect();
        prop_assert_eq!(unique, expect);
    }

    #[test]
    fn the_pattern_tree_agrees_with_pattern_matches(
        patterns in vec(pattern(), 0..60),
        removed in vec(any::<prop::sample::Index>(), 0..20),
        topic in topic(),
    ) {
        let mut tree = PatternTree::new();
        let mut inserted: BTreeSet<Pattern> = BTreeSet::new();
        for pattern in &patterns {
            prop_assert_eq!(
                tree.insert(pattern, pattern.clone()).is_some(),
                !inserted.insert(pattern.clone())
            );
        }
        if !patterns.is_empty() {
            for index in &removed {
                let pattern = index.get(&patterns);
                prop_assert_eq!(tree.remove(pattern).is_some(), inserted.remove(pattern));
            }
        }
        prop_assert_eq!(tree.len(), inserted.len());
        let mut found = Vec::new();
        tree.matches(&topic, &mut 0, &mut |pattern| {
            found.push(pattern.clone());
            ControlFlow::Continue(())
        });
        let unique: BTreeSet<Pattern> = found.iter().cloned().collect();
        prop_assert_eq!(unique.len(), found.len(), "no duplicates");
        let expect: BTreeSet<Pattern> =
            inserted.into_iter().filter(|pattern| pattern.matches(&topic)).collect();
        prop_assert_eq!(unique, expect);
    }
}

/// Matching one topic against thousands of patterns must visit only a few tree nodes, because the search follows the
/// levels of the topic. Matching one pattern against thousands of topics must find exactly the matching topics.
#[test]
fn matching_scales_to_thousands_of_topics_and_patterns() {
    let mut topics = TopicTree::new();
    let mut patterns = PatternTree::new();
    for host in 0..2000 {
        topics.insert(&format!("metrics/docker/host{host}/cpu"), host);
        topics.insert(&format!("metrics/docker/host{host}/memory"), host);
        patterns.insert(
            &Pattern::new(&format!("metrics/docker/host{host}/#")).expect("ok"),
            host,
        );
        patterns.insert(
            &Pattern::new(&format!("metrics/+/host{host}/cpu")).expect("ok"),
            host,
        );
    }

    for host in 0..2000 {
        let mut found = Vec::new();
        let mut visited = 0;
        patterns.matches(
            &format!("metrics/docker/host{host}/cpu"),
            &mut visited,
            &mut |h| {
                found.push(*h);
                ControlFlow::Continue(())
            },
        );
        assert_eq!(found, [host, host]);
        assert!(visited < 10, "{visited} nodes for one topic");
    }

    let mut count = 0;
    topics.matching(
        &Pattern::new("metrics/+/+/cpu").expect("ok"),
        &mut |_, _| count += 1,
    );
    assert_eq!(count, 2000);
}
