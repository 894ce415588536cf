//! Rejects non-standard synonyms of technical terms in identifiers, comments and documents.

use std::collections::HashMap;

use heck::ToSnakeCase;

use crate::source::files_with_extensions;

/// The standard terms, and the words that they replace.
const TERMS: [(&str, &str); 21] = [
    ("server or listener", "door doors entrance converse"),
    ("permit, state or lock", "seat seats lobby"),
    ("unauthenticated client", "stranger strangers"),
    ("request or query", "question questions wish wishes"),
    ("notify, report or result", "told telling untold"),
    ("message or output", "said tale news happening"),
    ("receive or last_seen", "hear hears heard"),
    ("timeout or retry policy", "patience"),
    ("error or invalid", "mistakes nonsense trouble troubles"),
    ("batch or attributes", "parcel parcels extras"),
    ("heartbeat or initial members", "pulse founders"),
    (
        "repair, corruption or gap",
        "mend mends mended mending mender damage hole holes",
    ),
    ("the name of the task", "keeper desk clerk"),
    (
        "state, transition or evaluate",
        "book standing verdict verdicts judge judges judged rung",
    ),
    ("notifier or alert event", "carrier carriers outlet outlets"),
    (
        "action, duplicate or pending",
        "deed namesake namesakes owed",
    ),
    ("blocking, range or applied", "costly stretch learnt"),
    ("RNG, history or recorder", "dice story witness"),
    (
        "injected bug or sample containers",
        "plant plants planted zoo animals",
    ),
    ("directory", "folder folders"),
    ("phone or module documentation", "telephone lesson"),
];

#[test]
fn names_and_texts_use_standard_terms() {
    let pairs = TERMS
        .iter()
        .flat_map(|(term, words)| words.split(' ').map(move |word| (word, term)));
    let replacements: HashMap<_, _> = pairs.collect();
    let mut violations = Vec::new();
    for file in files_with_extensions(&[".rs", ".js", ".py", ".md"]) {
        if file.path == file!() {
            continue;
        }
        for (line, number) in std::iter::once(&*file.path)
            .chain(file.text.lines())
            .zip(0..)
        {
            // Quoted text and attributes are skipped, because they hold test data and the names of other systems.
            if line.starts_with("#[") {
                continue;
            }

            let unquoted = line
                .split(['"', '`'])
                .step_by(2)
                .collect::<Vec<_>>()
                .join(" ");
            for word in unquoted.to_snake_case().split('_') {
                if let Some(term) = replacements.get(word) {
                    violations.push(format!("{}:{number}: {word}: write {term}", file.path));
                }
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
