//! Tries of topics and of patterns. They find the topics that match a pattern, and the patterns that match a topic,
//! without trying each one.
//!
//! [`TopicTree`] holds topics and finds those that match a pattern. It visits one child for a plain level, all children
//! for `+`, and whole branches for `#`. [`PatternTree`] holds patterns and finds those that match a topic. A node has
//! its named children, at most one child for `+` and at most one for `#`. The search for a topic visits each node at
//! most once, and usually only about as many nodes as the topic has levels. A client may choose patterns that make one
//! search visit thousands of nodes, so [`PatternTree::matches`] counts the visited nodes.
//!
//! ```text
//! TopicTree                      PatternTree                       its patterns
//! metrics                        metrics ─┬─ #                     metrics/#
//! └─ docker                               └─ + ── web ── cpu       metrics/+/web/cpu
//!    ├─ web ── cpu
//!    └─ db ─┬─ cpu
//!           └─ memory
//! ```
//!
//! Invariants: no node is empty except the root, because removing a topic or pattern removes empty
//! nodes. No path is deeper than [`TOPIC_LEVELS_MAX`], which bounds every recursion here. The rule of
//! MQTT 3.1.1 section 4.7.2 holds: a pattern that begins with a wildcard never matches a topic that
//! begins with `$`.
//!
//! The trees have no locks. A caller that shares a tree between threads needs its own lock. The caller can release the
//! lock in the middle of a long walk, because [`TopicTree::matching_bounded`] continues where the walk stopped.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use crate::Pattern;
use crate::limits::TOPIC_LEVELS_MAX;

/// A tree of topics with a value each, ordered level by level.
#[derive(Debug, Clone)]
pub struct TopicTree<T> {
    root: TopicNode<T>,
    len: usize,
}

#[derive(Debug, Clone)]
struct TopicNode<T> {
    value: Option<T>,
    children: BTreeMap<Box<str>, TopicNode<T>>,
}

impl<T> Default for TopicNode<T> {
    fn default() -> Self {
        Self {
            value: None,
            children: BTreeMap::new(),
        }
    }
}

impl<T> Default for TopicTree<T> {
    fn default() -> Self {
        Self {
            root: TopicNode::default(),
            len: 0,
        }
    }
}

impl<T> TopicTree<T> {
    /// Creates an empty tree.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of topics.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no topic.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Sets the value of a topic and returns the previous one.
    ///
    /// # Panics
    /// When `topic` has more than [`TOPIC_LEVELS_MAX`] levels.
    pub fn insert(&mut self, topic: &str, value: T) -> Option<T> {
        let mut node = &mut self.root;
        for (depth, level) in topic.split('/').enumerate() {
            assert!(
                depth < TOPIC_LEVELS_MAX,
                "the topic has too many levels: {topic}"
            );
            // The level is looked up twice, because `entry` would allocate a key even if the level exists already.
            if !node.children.contains_key(level) {
                node.children.insert(level.into(), TopicNode::default());
            }
            node = node.children.get_mut(level).expect("inserted above");
        }

        let previous = node.value.replace(value);
        if previous.is_none() {
            self.len += 1;
        }
        previous
    }

    /// Returns the value of a topic.
    #[must_use]
    pub fn get(&self, topic: &str) -> Option<&T> {
        let mut node = &self.root;
        for level in topic.split('/') {
            node = node.children.get(level)?;
        }
        node.value.as_ref()
    }

    /// Removes a topic, and prunes empty nodes. Returns its value.
    pub fn remove(&mut self, topic: &str) -> Option<T> {
        let removed = self.root.remove(topic)?;
        self.len -= 1;
        Some(removed)
    }

    /// Calls `visit` for every topic that the pattern matches, sorted by the first level of their names, then by the
    /// second, and so on.
    pub fn matching<'a>(&'a self, pattern: &Pattern, visit: &mut dyn FnMut(&str, &'a T)) {
        self.matching_bounded(pattern, None, usize::MAX, visit);
    }

    /// Does the work of `matching` in several calls. Each call visits at most `nodes_max` nodes of the tree
    /// and returns where the next call must continue. The tree may change between two calls. A matching
    /// topic is passed to `visit` exactly once if it stays in the tree during all calls.
    pub fn matching_bounded<'a>(
        &'a self,
        pattern: &Pattern,
        from: Option<&str>,
        nodes_max: usize,
        visit: &mut dyn FnMut(&str, &'a T),
    ) -> Option<String> {
        let levels: Vec<&str> = pattern.levels().collect();
        let from: Vec<&str> = from.map_or_else(Vec::new, |from| from.split('/').collect());
        let mut name = String::new();
        let mut walk = TopicWalk {
            remaining: nodes_max,
            visit,
        };
        let walked = self.root.matching(&levels, &from, &mut name, &mut walk);
        walked.is_break().then_some(name)
    }

    /// Calls `visit` for every topic, including those that begin with `$`, in the order of the levels.
    pub fn for_each<'a>(&'a self, visit: &mut dyn FnMut(&str, &'a T)) {
        self.root.for_each(&mut String::new(), visit);
    }
}

/// A walk over the topics that a pattern matches.
struct TopicWalk<'w, 'a, T> {
    /// The number of nodes that may still be visited.
    remaining: usize,
    visit: &'w mut dyn FnMut(&str, &'a T),
}

impl<T> TopicNode<T> {
    fn is_empty(&self) -> bool {
        self.value.is_none() && self.children.is_empty()
    }

    fn remove(&mut self, path: &str) -> Option<T> {
        let (level, rest) = first_level(path);
        let child = self.children.get_mut(level)?;
        let removed = match rest {
            None => child.value.take(),
            Some(rest) => child.remove(rest),
        };
        if child.is_empty() {
            self.children.remove(level);
        }
        removed
    }

    /// Visits the matching topics at and below this node. `name` holds the path to this node. A walk may stop early,
    /// and then leaves the path of the stopping point in `name`. To resume there, pass that path as `from`, relative to
    /// this node.
    fn matching<'a>(
        &'a self,
        pattern: &[&str],
        from: &[&str],
        name: &mut String,
        walk: &mut TopicWalk<'_, 'a, T>,
    ) -> ControlFlow<()> {
        if from.is_empty() {
            if walk.remaining == 0 {
                return ControlFlow::Break(());
            }
            walk.remaining -= 1;
        }

        match pattern.split_first() {
            None => self.visit_value(from, name, walk),
            Some((&"#", _)) => {
                self.visit_value(from, name, walk);
                self.matching_children(pattern, from, name, walk)?;
            }
            Some((&"+", rest)) => self.matching_children(rest, from, name, walk)?,
            Some((level, rest)) => {
                if let Some(child) = self.children.get(*level) {
                    let from = from.get(1..).unwrap_or_default();
                    with_level(name, level, |name| child.matching(rest, from, name, walk))?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Visits every child that a wildcard matches.
    fn matching_children<'a>(
        &'a self,
        pattern: &[&str],
        from: &[&str],
        name: &mut String,
        walk: &mut TopicWalk<'_, 'a, T>,
    ) -> ControlFlow<()> {
        let is_root = name.is_empty();
        let (first, below) = from.split_first().unwrap_or((&"", &[]));
        let range = (Bound::Included(*first), Bound::Unbounded);
        for (level, child) in self.children.range::<str, _>(range) {
            if !(is_root && level.starts_with('$')) {
                let from = if &**level == *first { below } else { &[] };
                with_level(name, level, |name| {
                    child.matching(pattern, from, name, walk)
                })?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Calls `visit` for this node's topic, unless the search has visited it before. That is the case if `from` is not
    /// empty, which means that an interrupted search is resuming below this node.
    fn visit_value<'a>(&'a self, from: &[&str], name: &str, walk: &mut TopicWalk<'_, 'a, T>) {
        if from.is_empty()
            && let Some(value) = &self.value
        {
            (walk.visit)(name, value);
        }
    }

    fn for_each<'a>(&'a self, name: &mut String, visit: &mut dyn FnMut(&str, &'a T)) {
        if let Some(value) = &self.value {
            visit(name, value);
        }
        for (level, child) in &self.children {
            let _ = with_level(name, level, |name| {
                child.for_each(name, visit);
                ControlFlow::Continue(())
            });
        }
    }
}

/// Appends `level` to the topic name `name`, and runs `f`. Then removes the level again, unless `f` returned
/// `Break`.
fn with_level(
    name: &mut String,
    level: &str,
    visit: impl FnOnce(&mut String) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let len = name.len();
    if len > 0 {
        name.push('/');
    }
    name.push_str(level);
    visit(name)?;
    name.truncate(len);
    ControlFlow::Continue(())
}

/// A tree of patterns with a value each, which finds the patterns that match a topic.
#[derive(Debug, Clone)]
pub struct PatternTree<T> {
    root: PatternNode<T>,
    len: usize,
}

#[derive(Debug, Clone)]
struct PatternNode<T> {
    /// The value of the pattern that ends at this node.
    value: Option<T>,
    /// The value of the pattern that ends with `#` after this node.
    multi_level: Option<T>,
    /// The node of the patterns that continue with `+`.
    single_level: Option<Box<PatternNode<T>>>,
    /// The child nodes, sorted by the name of the pattern's next level. Wildcard levels are not stored here. A map
    /// would reserve capacity for eleven children, and most nodes have one.
    children: Vec<(Box<str>, Box<PatternNode<T>>)>,
}

impl<T> Default for PatternNode<T> {
    fn default() -> Self {
        Self {
            value: None,
            multi_level: None,
            single_level: None,
            children: Vec::new(),
        }
    }
}

impl<T> Default for PatternTree<T> {
    fn default() -> Self {
        Self {
            root: PatternNode::default(),
            len: 0,
        }
    }
}

impl<T> PatternTree<T> {
    /// Creates an empty tree.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of patterns.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no pattern.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Sets the value of a pattern and returns the previous one.
    pub fn insert(&mut self, pattern: &Pattern, value: T) -> Option<T> {
        let mut node = &mut self.root;
        let mut is_multi_level = false;
        for level in pattern.levels() {
            match level {
                "#" => is_multi_level = true,
                "+" => node = node.single_level.get_or_insert_default(),
                level => node = node.child_or_insert(level),
            }
        }

        let slot = if is_multi_level {
            &mut node.multi_level
        } else {
            &mut node.value
        };
        let previous = slot.replace(value);
        if previous.is_none() {
            self.len += 1;
        }
        previous
    }

    /// Returns the value of exactly this pattern.
    #[must_use]
    pub fn get(&self, pattern: &Pattern) -> Option<&T> {
        let mut node = &self.root;
        for level in pattern.levels() {
            node = match level {
                "#" => return node.multi_level.as_ref(),
                "+" => node.single_level.as_deref()?,
                level => node.child(level)?,
            };
        }
        node.value.as_ref()
    }

    /// Calls `update` for every value.
    pub fn for_each_mut(&mut self, update: &mut dyn FnMut(&mut T)) {
        self.root.for_each_mut(update);
    }

    /// Removes a pattern, and prunes empty nodes. Returns its value.
    pub fn remove(&mut self, pattern: &Pattern) -> Option<T> {
        let removed = self.root.remove(pattern.as_str())?;
        self.len -= 1;
        Some(removed)
    }

    /// Calls `visit` once for each pattern that matches the topic, with the value of the pattern. Stops when `visit`
    /// returns `Break`. Adds the number of visited nodes to `visited`.
    pub fn matches<'a>(
        &'a self,
        topic: &str,
        visited: &mut usize,
        visit: &mut dyn FnMut(&'a T) -> ControlFlow<()>,
    ) {
        let mut node = &self.root;
        let mut rest = Some(topic);
        if topic.starts_with('$') {
            // The topic begins with `$`, so patterns that begin with a wildcard do not match it. The search
            // therefore skips the wildcards at the root.
            let (level, below) = first_level(topic);
            let Some(child) = self.root.child(level) else {
                return;
            };
            node = child;
            rest = below;
        }

        // The result is ignored. It only reports whether `visit` stopped the search, which the caller already
        // knows.
        let _ = node.matches(rest, visited, visit);
    }
}

impl<T> PatternNode<T> {
    fn search(&self, level: &str) -> Result<usize, usize> {
        self.children
            .binary_search_by(|(name, _)| (**name).cmp(level))
    }

    fn child(&self, level: &str) -> Option<&Self> {
        Some(&self.children[self.search(level).ok()?].1)
    }

    fn child_or_insert(&mut self, level: &str) -> &mut Self {
        let index = self.search(level).unwrap_or_else(|index| {
            if self.children.is_empty() {
                self.children.reserve_exact(1);
            }
            self.children.insert(index, (level.into(), Box::default()));
            index
        });
        &mut self.children[index].1
    }

    fn is_empty(&self) -> bool {
        self.value.is_none()
            && self.multi_level.is_none()
            && self.single_level.is_none()
            && self.children.is_empty()
    }

    fn remove(&mut self, path: &str) -> Option<T> {
        let (level, rest) = first_level(path);
        if level == "#" {
            return self.multi_level.take();
        }

        let index = if level == "+" {
            None
        } else {
            Some(self.search(level).ok()?)
        };
        let child = match index {
            None => self.single_level.as_deref_mut()?,
            Some(index) => &mut *self.children[index].1,
        };
        let removed = match rest {
            None => child.value.take(),
            Some(rest) => child.remove(rest),
        };
        if child.is_empty() {
            match index {
                None => self.single_level = None,
                Some(index) => drop(self.children.remove(index)),
            }
        }
        removed
    }

    fn for_each_mut(&mut self, update: &mut dyn FnMut(&mut T)) {
        if let Some(value) = &mut self.value {
            update(value);
        }
        if let Some(value) = &mut self.multi_level {
            update(value);
        }
        if let Some(child) = &mut self.single_level {
            child.for_each_mut(update);
        }
        for (_, child) in &mut self.children {
            child.for_each_mut(update);
        }
    }

    fn matches<'a>(
        &'a self,
        topic: Option<&str>,
        visited: &mut usize,
        visit: &mut dyn FnMut(&'a T) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        *visited += 1;
        // `a/#` matches `a` too, so a pattern with `#` after this node matches even if the topic ends here.
        if let Some(value) = &self.multi_level {
            visit(value)?;
        }

        let Some(topic) = topic else {
            return self.value.as_ref().map_or(ControlFlow::Continue(()), visit);
        };
        let (level, rest) = first_level(topic);
        if let Some(child) = self.child(level) {
            child.matches(rest, visited, visit)?;
        }

        match &self.single_level {
            Some(child) => child.matches(rest, visited, visit),
            None => ControlFlow::Continue(()),
        }
    }
}

fn first_level(path: &str) -> (&str, Option<&str>) {
    path.split_once('/')
        .map_or((path, None), |(level, rest)| (level, Some(rest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> Pattern {
        Pattern::new(text).expect(text)
    }

    fn check(topics: &[&str], text: &str, expect: &[&str]) {
        let mut tree = TopicTree::new();
        for topic in topics {
            tree.insert(topic, (*topic).to_owned());
        }
        let mut found = Vec::new();
        tree.matching(&pattern(text), &mut |name, value| {
            assert_eq!(name, value, "the visited path must be the topic");
            found.push(name.to_owned());
        });
        assert_eq!(found, expect, "{text}");
    }

    #[test]
    fn matching_topics_are_visited_in_level_order() {
        let topics = [
            "m/web/cpu",
            "m",
            "m/db/cpu",
            "m/db/memory",
            "$SYS/cpu",
            "x/web/cpu",
        ];
        check(&topics, "m/+/cpu", &["m/db/cpu", "m/web/cpu"]);
        check(
            &topics,
            "m/#",
            &["m", "m/db/cpu", "m/db/memory", "m/web/cpu"],
        );
        check(&topics, "+/+/cpu", &["m/db/cpu", "m/web/cpu", "x/web/cpu"]);
        check(&topics, "+/cpu", &[]);
        check(&topics, "$SYS/#", &["$SYS/cpu"]);
        check(&topics, "m/db", &[]);
    }

    #[test]
    fn removal_prunes_empty_nodes() {
        let mut tree = TopicTree::new();
        assert_eq!(tree.insert("a/b/c", 1), None);
        assert_eq!(tree.insert("a", 2), None);
        assert_eq!(tree.insert("a", 3), Some(2));
        assert_eq!(tree.len(), 2);
        assert_eq!(tree.remove("a/b"), None);
        assert_eq!(tree.remove("a/b/c"), Some(1));
        assert!(tree.root.children["a"].children.is_empty());
        assert_eq!((tree.get("a"), tree.len()), (Some(&3), 1));
        assert_eq!(tree.remove("a"), Some(3));
        assert!(tree.root.is_empty() && tree.is_empty());
    }

    #[test]
    fn patterns_are_inserted_and_removed_independently() {
        let mut tree = PatternTree::new();
        let texts = ["a/#", "a", "a/+", "+/b", "#", "$SYS/#"];
        for text in texts {
            assert_eq!(tree.insert(&pattern(text), text), None);
            assert_eq!(tree.get(&pattern(text)), Some(&text));
        }

        let mut found = Vec::new();
        tree.matches("a/b", &mut 0, &mut |text| {
            found.push(*text);
            ControlFlow::Continue(())
        });
        found.sort_unstable();
        assert_eq!(found, ["#", "+/b", "a/#", "a/+"]);

        for (n, text) in texts.iter().enumerate() {
            assert_eq!(tree.remove(&pattern(text)), Some(*text));
            assert_eq!(tree.remove(&pattern(text)), None);
            assert_eq!(tree.len(), texts.len() - n - 1);
        }
        assert!(tree.root.is_empty());
    }
}
