//! Checks that every command in the documentation is valid. `docs/build-site` checks the links.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::run;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the path and the text of each Markdown file in the repository's root and in `docs/`.
fn pages() -> Vec<(PathBuf, String)> {
    let mut dirs = vec![root()];
    let mut pages = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("a directory") {
            let path = entry.expect("listed").path();
            if path.is_dir() && path.starts_with(root().join("docs")) {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push((path.clone(), fs::read_to_string(path).expect("text")));
            }
        }
    }
    pages
}

/// Returns the words of a command line after the program's name, up to a comment or another
/// command.
fn words(line: &str) -> Vec<&str> {
    let is_argument = |word: &&str| !matches!(*word, "#" | "|" | "&&" | ";" | "\\");
    line.split_whitespace().take_while(is_argument).collect()
}

/// Every subcommand and flag in the documentation must exist, because users run the commands exactly as
/// they are shown.
#[test]
fn every_documented_command_is_valid() {
    let mut invalid = Vec::new();
    let mut count = 0;
    let mut help_texts = std::collections::HashMap::new();
    for (page, text) in pages() {
        let blocks = text
            .split("```sh\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next());
        let in_text = text
            .split("`aklight ")
            .skip(1)
            .filter_map(|rest| rest.split('`').next());
        let in_text = in_text.map(|command| format!("aklight {command}"));
        let lines = blocks
            .flat_map(str::lines)
            .map(str::to_owned)
            .chain(in_text);
        for line in lines {
            let line = line.trim_start().trim_start_matches("sudo ");
            // Commands that run in a container or with cargo are checked too.
            let wrappers = [
                "exec aklight aklight ",
                "exec broker1 aklight ",
                "cargo run --release -- ",
                "cargo run -- ",
            ];
            let inner = wrappers
                .iter()
                .find_map(|before| Some(line.split_once(before)?.1));
            let Some(command) = inner.or_else(|| line.strip_prefix("aklight ")) else {
                continue;
            };

            let words = words(command);
            let plain = words.iter().take_while(|word| !word.starts_with('-'));
            let flags = words.iter().filter(|word| word.starts_with("--"));

            // The first words are subcommands, and the rest are arguments. To find the innermost subcommand, `--help`
            // is run with one more word each time, until it prints nothing.
            let help = plain
                .clone()
                .scan(Vec::new(), |path: &mut Vec<&str>, word| {
                    path.push(word);
                    let help = help_texts.entry(path.join(" ")).or_insert_with(|| {
                        let output = run(&[&path[..], &["--help"]].concat());
                        String::from_utf8_lossy(&output.stdout).into_owned()
                    });
                    Some(help.clone())
                });
            let help = help
                .take_while(|help| !help.is_empty())
                .last()
                .unwrap_or_default();
            let unknown: Vec<_> = flags
                .map(|flag| flag.split('=').next().unwrap_or_default())
                .filter(|flag| !help.contains(flag))
                .collect();
            count += 1;
            if help.is_empty() || !unknown.is_empty() {
                invalid.push(format!("{}: {line}: {unknown:?}", page.display()));
            }
        }
    }

    assert!(count > 60, "{count} commands");
    assert!(
        invalid.is_empty(),
        "these are not valid commands:\n{}",
        invalid.join("\n")
    );
}
