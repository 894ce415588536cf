//! Parses the rules file: turns a TOML text into rules and quiet hours, or into a list of all its mistakes.
//!
//! The text is parsed into TOML values with their positions, and each rule is then read key by key. An unknown key is a
//! mistake. A mistake does not stop the parser: it is recorded and a harmless value is used instead, so that one run
//! reports all mistakes. If the text is not valid TOML, its rules are not read, because an incomplete table would cause
//! false reports.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::path::Path;

use aklight_common::Pattern;
use aklight_common::settings::nearest;
use aklight_common::wire::command::check_client_id;
use toml::de::{DeTable, DeValue};

use super::condition::{Condition, Measured, Window};
use super::mistake::{Gathered, instead};
use super::quiet::{self, Quiet};
use super::values::{at_once, by_name, milliseconds, test};
use super::{Channel, Mistakes, Rule, Rules, Severity};
use crate::sample::VALUE;

/// The keys that a rule may have in a rules file.
pub const KEYS: [&str; 15] = [
    "name",
    "enabled",
    "match",
    "field",
    "fire",
    "clear",
    "for",
    "clear_for",
    "increase",
    "average",
    "repeat",
    "absent",
    "severity",
    "notify",
    "fallback",
];

/// The keys of `[quiet]`.
pub const QUIET_KEYS: [&str; 4] = ["from", "to", "zone", "except"];

/// Key names that people know from other alerting systems, each with the name that is used here.
const OTHER_NAMES: [(&str, &str); 11] = [
    ("keep_firing_for", "clear_for"),
    ("threshold", "fire"),
    ("when", "fire"),
    ("above", "fire"),
    ("topic", "match"),
    ("pattern", "match"),
    ("duration", "for"),
    ("resolve", "clear"),
    ("silent", "absent"),
    ("channels", "notify"),
    ("level", "severity"),
];

/// The maximum length of a rule's name in bytes. It leaves room for the rest of the topic `alerts/{rule}/{topic}`.
const NAME_BYTES_MAX: usize = 64;

/// The maximum number of rules in a file. Each sample is judged by all rules that match. Users who need more rules
/// should use wildcards.
const RULES_MAX: usize = 1_000;

/// The text of the default rules file, as `aklight rules defaults` prints it.
pub const DEFAULTS: &str = include_str!("../../../config/rules.toml");

/// The built-in rules.
#[must_use]
pub fn defaults() -> Rules {
    parse(Path::new("config/rules.toml"), DEFAULTS)
        .unwrap_or_else(|mistakes| unreachable!("a test reads the same file: {mistakes}"))
}

impl Rules {
    /// Adds the built-in rules to the rules of a file. A rule of the file replaces the built-in rule of the same name.
    #[must_use]
    pub fn with_defaults(self) -> Self {
        let Self { mut list, disabled, quiet } = self;
        let mut all: Vec<Rule> = Vec::new();
        for built_in in defaults().list.into_iter().filter(|rule| !disabled.contains(&rule.name)) {
            let own = list.iter().position(|rule| rule.name == built_in.name);
            all.push(own.map_or(built_in, |own| list.remove(own)));
        }
        all.extend(list);
        Self { list: all, disabled, quiet }
    }
}

/// Parses rules from `text`. The path `file` is only used in error messages.
///
/// # Errors
/// Every mistake, with its position and what to write instead.
pub fn parse(file: &Path, text: &str) -> Result<Rules, Mistakes> {
    let mut mistakes = Gathered::new(text);
    let (table, errors) = DeTable::parse_recoverable(text);
    for error in &errors {
        let at = error.span().map_or(0, |span| span.start);
        mistakes.add(at, format!("not valid TOML: {}", error.message().replace('\n', ", ")));
    }
    if !errors.is_empty() {
        return mistakes.finish(file, Rules::default());
    }
    let mut rules = Vec::new();
    let mut disabled = BTreeSet::new();
    let mut quiet = None;
    for (key, value) in table.get_ref() {
        match (key.get_ref().as_ref(), value.get_ref()) {
            ("rule", DeValue::Array(tables)) => {
                for entry in tables.iter() {
                    match entry.get_ref().as_table() {
                        Some(table) => {
                            let mut reader = Reader::new(table, entry.span(), &mut mistakes);
                            if reader.is_disabled() {
                                disabled.extend(reader.disabled());
                            } else {
                                let rule = reader.rule();
                                rules.extend(rule.map(|rule| (rule, entry.span().start)));
                            }
                        }
                        None => {
                            mistakes.add(entry.span().start, "a rule is a table: write [[rule]]");
                        }
                    }
                }
            }
            ("quiet", DeValue::Table(table)) => {
                quiet = Reader::new(table, key.span(), &mut mistakes).quiet();
            }
            ("rule", _) => {
                mistakes
                    .add(key.span().start, "write [[rule]], with two brackets, before each rule");
            }
            ("quiet", _) => {
                mistakes.add(key.span().start, "write [quiet], and its keys below it");
            }
            (other, _) => {
                let text = format!(
                    "unknown key '{other}': a rules file holds [[rule]] tables and [quiet] only; put it below a [[rule]] line"
                );
                mistakes.add(key.span().start, text);
            }
        }
    }
    check_together(&rules, &mut mistakes);
    let list = rules.into_iter().map(|(rule, _)| rule).collect();
    mistakes.finish(file, Rules { list, disabled, quiet })
}

/// Checks for mistakes that concern several rules: too many rules, and duplicate names.
fn check_together(rules: &[(Rule, usize)], mistakes: &mut Gathered<'_>) {
    let mut first: HashMap<&str, usize> = HashMap::new();
    for (n, (rule, at)) in rules.iter().enumerate() {
        if n == RULES_MAX {
            mistakes.add(*at, format!("more than {RULES_MAX} rules: join some with wildcards"));
        }
        if let Some(earlier) = first.get(rule.name.as_str()) {
            let line = mistakes.line(*earlier);
            mistakes.add(
                *at,
                format!("this rule and the one in line {line} are both called '{}': give each its own name", rule.name),
            );
        }
        first.entry(&rule.name).or_insert(*at);
    }
}

/// Reads the keys of one table of the rules file.
struct Reader<'a, 'i, 'm> {
    table: &'a DeTable<'i>,
    at: Range<usize>,
    mistakes: &'a mut Gathered<'m>,
}

impl<'a, 'i, 'm> Reader<'a, 'i, 'm> {
    fn new(table: &'a DeTable<'i>, at: Range<usize>, mistakes: &'a mut Gathered<'m>) -> Self {
        Self { table, at, mistakes }
    }

    /// Whether the rule is switched off.
    fn is_disabled(&mut self) -> bool {
        let Some(value) = self.table.get("enabled") else { return false };
        match value.get_ref().as_bool() {
            Some(enabled) => !enabled,
            None => {
                let text = "'enabled' must be true or false, without quotes: write enabled = false";
                self.mistake_at("enabled", text);
                false
            }
        }
    }

    /// Returns the name of a rule that is switched off. Its TOML table may hold a complete rule, or just the name of a
    /// built-in rule.
    fn disabled(&mut self) -> Option<String> {
        let is_own = self.table.contains_key("match");
        if is_own {
            return self.rule().map(|rule| rule.name);
        }
        self.check_keys(&KEYS, right_key);
        self.required("a rule", "name", "name = \"cpu-high\"", |name| {
            let built_in = defaults().list;
            let names: Vec<_> = built_in.iter().map(|rule| rule.name.as_str()).collect();
            match names.contains(&name) {
                true => Ok(name.to_owned()),
                false => {
                    Err(format!("no built-in rule is called '{name}': {}", instead(name, &names)))
                }
            }
        })
    }

    fn rule(&mut self) -> Option<Rule> {
        self.check_keys(&KEYS, right_key);
        let name = self.required("a rule", "name", "name = \"cpu-high\"", check_name);
        let pattern =
            self.required("a rule", "match", "match = \"metrics/docker/+/cpu\"", |text| {
                Pattern::new(text).map_err(|error| format!("'{text}' is not a pattern: {error}"))
            });
        let condition = self.condition();
        let repeat_ms = self.optional("repeat", milliseconds);
        let severity =
            self.optional("severity", |text| by_name(&Severity::BY_NAME, "severity", text));
        let channels = "[\"console\", \"whatsapp\"]";
        let notify = self.names("notify", channels, "channel", &Channel::BY_NAME);
        let fallback = self.names("fallback", "[\"email\"]", "channel", &Channel::BY_NAME);
        Some(Rule {
            name: name?,
            pattern: pattern?,
            condition: condition?,
            repeat_ms,
            severity: severity.unwrap_or(Severity::Warning),
            notify,
            fallback: fallback.unwrap_or_default(),
        })
    }

    fn quiet(&mut self) -> Option<Quiet> {
        self.check_keys(&QUIET_KEYS, |given| instead(given, &QUIET_KEYS));
        let from = self.required("[quiet]", "from", "from = \"22:00\"", quiet::time);
        let to = self.required("[quiet]", "to", "to = \"07:00\"", quiet::time);
        let zone = self.required("[quiet]", "zone", "zone = \"UTC\"", quiet::zone);
        let except = self.names("except", "[\"critical\"]", "severity", &Severity::BY_NAME);
        let except = except.unwrap_or_default();
        Some(Quiet { from: from?, to: to?, zone: zone?, except })
    }

    fn check_keys(&mut self, known: &[&str], right: impl Fn(&str) -> String) {
        for key in self.table.keys() {
            if !known.contains(&key.get_ref().as_ref()) {
                let text = format!("unknown key '{0}': {1}", key.get_ref(), right(key.get_ref()));
                self.mistakes.add(key.span().start, text);
            }
        }
    }

    fn condition(&mut self) -> Option<Condition> {
        let has = |key: &str| self.table.contains_key(key);
        match (has("fire"), has("absent")) {
            (true, true) => {
                self.mistake_at("absent", "a rule has either 'fire' or 'absent': write two rules");
                None
            }
            (false, false) => {
                let text = "a rule needs a condition: fire = \"> 80\" or absent = \"30s\"";
                self.mistakes.add(self.at.start, text);
                None
            }
            (false, true) => {
                for key in ["clear", "for", "clear_for", "increase", "average", "field"] {
                    if self.table.contains_key(key) {
                        let text = format!(
                            "'{key}' applies only to 'fire', and this rule has 'absent': leave it out"
                        );
                        self.mistake_at(key, text);
                    }
                }
                let after_ms = self.optional("absent", milliseconds)?;
                Some(Condition::Absent { after_ms })
            }
            (true, false) => self.measured().map(Condition::Measured),
        }
    }

    fn measured(&mut self) -> Option<Measured> {
        let fire = self.optional("fire", test);
        let clear = self.optional("clear", test);
        let for_ms = self.optional("for", milliseconds).unwrap_or(0);
        let clear_for_ms = self.optional("clear_for", milliseconds).unwrap_or(0);
        let increase = self.optional("increase", milliseconds).map(Window::Increase);
        let average = self.optional("average", milliseconds).map(Window::Average);
        if increase.is_some() && average.is_some() {
            self.mistake_at(
                "average",
                "a rule has either 'average' or 'increase': write two rules",
            );
        }
        let field = self.optional("field", |text| {
            if text.is_empty() {
                Err("'field' needs a name: write field = \"fs_used_percent\"".to_owned())
            } else {
                Ok(text.to_owned())
            }
        });
        let fire = fire?;
        let is_number = matches!(fire, super::Test::Number(_));
        if increase.is_some() && !is_number {
            self.mistake_at("increase", "'increase' needs a number: write fire = \"> 2\"");
        }
        if average.is_some() && !is_number {
            self.mistake_at("average", "'average' needs a number: write fire = \"> 80\"");
        }
        let clear = clear.unwrap_or_else(|| fire.opposite());
        if let Some(text) = at_once(&fire, &clear) {
            self.mistake_at("clear", text);
        }
        let field = field.unwrap_or_else(|| VALUE.to_owned());
        Some(Measured { field, fire, clear, for_ms, clear_for_ms, window: increase.or(average) })
    }

    /// Reads a key whose value is a list of names, such as `notify`.
    fn names<T: Copy>(
        &mut self,
        key: &str,
        example: &str,
        what: &str,
        known: &[(&str, T)],
    ) -> Option<Vec<T>> {
        let value = self.table.get(key)?;
        let Some(entries) = value.get_ref().as_array() else {
            let text = format!(
                "'{key}' must be a list of texts, not {}: write {key} = {example}",
                article(value.get_ref())
            );
            self.mistakes.add(value.span().start, text);
            return None;
        };
        let mut names = Vec::new();
        for entry in entries.iter() {
            let name = match entry.get_ref().as_str() {
                Some(name) => by_name(known, what, name),
                None => {
                    Err(format!("a {what} must be quoted text, not {}", article(entry.get_ref())))
                }
            };
            match name {
                Ok(name) => names.push(name),
                Err(text) => self.mistakes.add(entry.span().start, text),
            }
        }
        Some(names)
    }

    fn required<T>(
        &mut self,
        what: &str,
        key: &str,
        example: &str,
        read: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        if !self.table.contains_key(key) {
            self.mistakes.add(self.at.start, format!("{what} needs '{key}': write {example}"));
        }
        self.optional(key, read)
    }

    fn optional<T>(
        &mut self,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.table.get(key)?;
        let read = match value.get_ref().as_str() {
            Some(text) => read(text),
            None => Err(format!("'{key}' must be quoted text, not {}", article(value.get_ref()))),
        };
        read.map_err(|text| self.mistakes.add(value.span().start, text)).ok()
    }

    fn mistake_at(&mut self, key: &str, text: impl Into<String>) {
        let at = self.table.get(key).map_or(self.at.start, |value| value.span().start);
        self.mistakes.add(at, text);
    }
}

fn right_key(given: &str) -> String {
    let others: Vec<_> = OTHER_NAMES.iter().map(|(other, _)| *other).collect();
    let known = |name: &str| OTHER_NAMES.iter().find(|(other, _)| *other == name);
    // The user may have written a key of another alerting system, perhaps misspelled. So the unknown key is also
    // compared with the keys that other systems use.
    let other = nearest(given, &others).filter(|_| nearest(given, &KEYS).is_none());
    match other.and_then(known) {
        Some((_, name)) => format!("it is called '{name}' here"),
        None => instead(given, &KEYS),
    }
}

fn check_name(name: &str) -> Result<String, String> {
    if name.len() > NAME_BYTES_MAX {
        return Err(format!("a rule's name has at most {NAME_BYTES_MAX} bytes"));
    }
    check_client_id(name.as_bytes()).map(str::to_owned).map_err(|_| {
        format!("'{name}' is not a valid name for a rule: the name is one level of the topic alerts/{{rule}}/…, so it has no '/', '+', '#' or '|'")
    })
}

fn article(value: &DeValue<'_>) -> String {
    let kind = value.type_str();
    let article = if kind.starts_with(['a', 'e', 'i', 'o', 'u']) { "an" } else { "a" };
    format!("{article} {kind}")
}
