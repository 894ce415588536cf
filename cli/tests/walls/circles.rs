//! Finds circular imports between the files of a crate. Imports are read from `use` and from paths that
//! begin with `crate`.
//!
//! An import of a re-exported name (`pub use`) is treated as an import from the file that defines the
//! name. Paths in code without a `use`, such as `super::name()`, are not found. A submodule may always
//! import from its parent modules, even if this forms a circle, because that is how Rust code shares
//! private items with a submodule.

use std::collections::{BTreeMap, BTreeSet};

use super::source::Source;

/// The source files, indexed by module path, such as `broker::doors::line`.
struct Modules<'a> {
    files: BTreeMap<String, &'a Source>,
    /// The re-exports (`pub use`). The key is the module and the re-exported name. The value is the name's original
    /// path.
    passed_on: BTreeMap<(String, String), String>,
}

/// Returns every import that is part of an import cycle, as `importing module -> imported module`.
pub fn circles(sources: &[Source]) -> Vec<String> {
    let mut modules = Modules { files: BTreeMap::new(), passed_on: BTreeMap::new() };
    for source in sources {
        modules.files.insert(module(&source.path), source);
    }
    for source in sources {
        let own = module(&source.path);
        for (path, _) in source.imports().into_iter().filter(|(_, is_passed_on)| *is_passed_on) {
            let name = path.rsplit("::").next().unwrap_or_default().to_owned();
            modules.passed_on.insert((own.clone(), name), path);
        }
    }
    let mut arrows = BTreeSet::new();
    for source in sources {
        let own = module(&source.path);
        for (path, _) in source.imports().into_iter().filter(|(_, is_passed_on)| !is_passed_on) {
            let from = modules.home(&own, &path, 0);
            let from = from.filter(|from| *from != own && !own.starts_with(&format!("{from}::")));
            arrows.extend(from.map(|from| (own.clone(), from)));
        }
    }
    let is_in_circle = |(taker, giver): &&(String, String)| reaches(&arrows, giver, taker);
    let found = arrows.iter().filter(is_in_circle);
    found.map(|(taker, giver)| format!("{taker} -> {giver}")).collect()
}

/// Returns whether one module imports from another one, directly or through other modules.
fn reaches(arrows: &BTreeSet<(String, String)>, from: &str, to: &str) -> bool {
    let mut seen = BTreeSet::from([from]);
    let mut next = vec![from];
    while let Some(here) = next.pop() {
        let further = arrows.iter().filter(|(taker, _)| taker == here).map(|(_, giver)| &**giver);
        next.extend(further.filter(|giver| seen.insert(giver)));
    }
    seen.contains(to)
}

impl Modules<'_> {
    /// Resolves `path` as it is written in the module `own`, and returns the module that defines the item.
    /// Returns `None` if the item is in another crate.
    fn home(&self, own: &str, path: &str, depth: usize) -> Option<String> {
        let mut names = path.split("::").peekable();
        let mut here = own.to_owned();
        match *names.peek()? {
            "crate" => {
                here = own.split("::").next()?.to_owned();
                names.next();
            }
            "self" => drop(names.next()),
            "super" => {}
            child if self.files.contains_key(&format!("{own}::{child}")) => {}
            _ => return None,
        }
        while names.next_if_eq(&"super").is_some() {
            here = here.rsplit_once("::")?.0.to_owned();
        }
        for name in names {
            let below = format!("{here}::{name}");
            if self.files.contains_key(&below) {
                here = below;
                continue;
            }
            let passed_on = self.passed_on.get(&(here.clone(), name.to_owned()));
            // `passed_on` is the target of a re-export (`pub use`). At most 8 re-exports are followed, which is enough
            // because no module is nested more than 8 levels deep. Without a limit, this function would recurse forever
            // on a file that contains `mod x { … }` and `pub use self::x::x`.
            return match passed_on.filter(|_| depth < 8) {
                Some(path) => self.home(&here, path, depth + 1).or(Some(here)),
                None => Some(here),
            };
        }
        Some(here)
    }
}

/// Returns the module path of a file: `broker/src/doors/line/mod.rs` is `broker::doors::line`.
fn module(path: &str) -> String {
    let path = path.trim_end_matches(".rs").replace("/src/", "/");
    let path =
        ["/mod", "/lib", "/main"].iter().find_map(|end| path.strip_suffix(end)).unwrap_or(&path);
    path.replace('/', "::")
}
