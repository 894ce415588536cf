//! Parses the rules file: turns a TOML text into rules and quiet hours, or into a list of all its errors.
//!
//! The text is parsed into TOML values with their positions, and each rule is then read key by key. An unknown key is
//! an error. An error does not stop the parser: it is recorded and a default is used instead, so that one run reports
//! all errors. If the text is not valid TOML, its rules are not read, because an incomplete table would cause false
//! reports.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::path::Path;

use aklight_app::settings::nearest;
use aklight_checks::schedule::Schedule;
use aklight_common::Pattern;
use aklight_common::labels::Labels;
use aklight_protocol::monitoring::log::{ALL_LOGS, LOGS_PREFIX};
use aklight_protocol::rule_groups::NAME_BYTES_MAX;
use aklight_protocol::wire::command::check_client_id;
use toml::de::{DeTable, DeValue};

use crate::condition::{Condition, Predicate, ValueCondition, WindowFunction};
use crate::error::{ErrorCollector, suggest};
use crate::inhibition::InhibitRule;
use crate::log_rule::{self, LogCondition};
use crate::query::{INTERVAL_MS_MIN, QueryRule, QueryRuleKind, RuleGroup};
use crate::sample::VALUE;
use crate::silence::{self, Silence};
use crate::values::{
    by_name, overlap_error, parse_channel_name, parse_duration_ms, parse_predicate,
};
use crate::{Rule, RuleErrors, RuleSet, Severity};

/// The keys that a rule may have in a rules file.
pub const KEYS: [&str; 24] = [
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
    "lines",
    "window",
    "expr",
    "interval",
    "summary",
    "severity",
    "notify",
    "fallback",
    "labels",
    "inhibit",
    "while",
    "equal",
];

/// The keys of an inhibition rule.
const INHIBIT_KEYS: [&str; 5] = ["name", "enabled", "inhibit", "while", "equal"];

/// The maximum size of the labels of a threshold rule, in bytes. Each record of its alerts has them.
const LABELS_BYTES_MAX: usize = 1_000;

/// The keys of `[quiet]`.
pub const QUIET_KEYS: [&str; 4] = ["from", "to", "zone", "except"];

/// Key names that users know from other alerting systems, each with the name that is used here.
const KEY_ALIASES: [(&str, &str); 11] = [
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

/// The default time between two evaluations of a rule with `expr`, in milliseconds. It is the usual scrape interval.
const INTERVAL_MS_DEFAULT: u64 = 15_000;

/// The name of the file of the built-in rules.
const DEFAULTS_FILE: &str = "(built in)";

/// The maximum number of rules in a file. Each sample is evaluated by all rules that match. Users who need more rules
/// should use wildcards.
const RULES_MAX: usize = 1_000;

/// The text of the default rules file, as `aklight rules defaults` prints it.
pub const DEFAULTS: &str = include_str!("../../../config/rules.toml");

/// The built-in rules.
#[must_use]
pub fn defaults() -> RuleSet {
    parse(Path::new(DEFAULTS_FILE), DEFAULTS)
        .unwrap_or_else(|errors| unreachable!("a test reads the same file: {errors}"))
}

impl RuleGroup {
    /// Whether the group is that of a built-in rule.
    pub fn is_built_in(&self) -> bool {
        self.file == DEFAULTS_FILE
    }
}

impl RuleSet {
    /// Adds the built-in rules to the rules of a file. A rule of the file replaces the built-in rule of the same name.
    #[must_use]
    pub fn with_defaults(self) -> Self {
        let Self {
            mut list,
            mut groups,
            mut definitions,
            disabled,
            quiet_hours,
            mut inhibitions,
        } = self;
        let mut built_in = defaults();
        built_in
            .inhibitions
            .retain(|rule| !definitions.contains_key(&rule.name));
        inhibitions.append(&mut built_in.inhibitions);
        built_in.definitions.retain(|name, _| {
            !definitions.contains_key(name) && list.iter().all(|rule| rule.name != *name)
        });
        definitions.append(&mut built_in.definitions);

        let is_kept =
            |name: &String| !disabled.contains(name) && list.iter().all(|rule| rule.name != *name);
        groups.extend(
            built_in
                .groups
                .into_iter()
                .filter(|group| is_kept(&group.name)),
        );

        let mut merged: Vec<Rule> = Vec::new();
        for built_in in built_in
            .list
            .into_iter()
            .filter(|rule| !disabled.contains(&rule.name))
        {
            match list.iter().position(|rule| rule.name == built_in.name) {
                Some(index) => merged.push(list.remove(index)),
                None => merged.push(built_in),
            }
        }
        merged.extend(list);

        Self {
            list: merged,
            groups,
            definitions,
            disabled,
            quiet_hours,
            inhibitions,
        }
    }

    /// Adds the rules of a further file.
    ///
    /// # Errors
    /// If both have quiet hours, or a threshold rule of the same name.
    pub fn merge(&mut self, other: Self) -> Result<(), String> {
        if self.quiet_hours.is_some() && other.quiet_hours.is_some() {
            return Err("an earlier file has [quiet] too: keep one of them".to_owned());
        }

        let (queries, thresholds): (Vec<_>, Vec<_>) =
            other.list.into_iter().partition(Rule::is_query);
        if let Some(rule) = thresholds
            .iter()
            .find(|new| self.list.iter().any(|earlier| earlier.name == new.name))
        {
            return Err(format!(
                "an earlier file has a rule called '{}' too: give each its own name",
                rule.name
            ));
        }

        self.list.extend(thresholds);
        // The groups are added anew, because the ids of their rules depend on the earlier ones.
        let first = self.list.len();
        for group in other.groups {
            self.add_group(group);
        }
        for (added, rule) in self.list[first..].iter_mut().zip(queries) {
            *added = Rule {
                pattern: added.pattern.clone(),
                ..rule
            };
        }

        self.inhibitions.extend(other.inhibitions);
        self.definitions.extend(other.definitions);
        self.disabled.extend(other.disabled);
        self.quiet_hours = self.quiet_hours.take().or(other.quiet_hours);
        Ok(())
    }
}

/// Parses rules from `text`. The path `file` is only used in error messages.
///
/// # Errors
/// Every error, with its position and what to write instead.
pub fn parse(file: &Path, text: &str) -> Result<RuleSet, RuleErrors> {
    let mut errors = ErrorCollector::new(text);
    let (table, syntax_errors) = DeTable::parse_recoverable(text);
    for error in &syntax_errors {
        let position = error.span().map_or(0, |span| span.start);
        errors.add(
            position,
            format!("not valid TOML: {}", error.message().replace('\n', ", ")),
        );
    }
    if !syntax_errors.is_empty() {
        return errors.finish(file, RuleSet::default());
    }

    let mut rules = Vec::new();
    let mut groups = Vec::new();
    let mut disabled = BTreeSet::new();
    let mut quiet = None;
    let mut inhibitions = Vec::new();
    for (key, value) in table.get_ref() {
        match (key.get_ref().as_ref(), value.get_ref()) {
            ("rule", DeValue::Array(tables)) => {
                for entry in tables.iter() {
                    let Some(table) = entry.get_ref().as_table() else {
                        errors.add(entry.span().start, "a rule is a table: write [[rule]]");
                        continue;
                    };
                    let mut parser = TableParser::new(table, entry.span(), &mut errors);
                    if parser.is_disabled() {
                        disabled.extend(parser.disabled_name());
                    } else if parser.is_inhibition() {
                        inhibitions.extend(parser.parse_inhibition());
                    } else if let Some((rule, group)) = parser.parse_rule() {
                        rules.push((rule, entry.span().start));
                        if let Some(group) = group {
                            groups.push(RuleGroup {
                                file: file.display().to_string(),
                                ..group
                            });
                        }
                    }
                }
            }
            ("quiet", DeValue::Table(table)) => {
                quiet = TableParser::new(table, key.span(), &mut errors).parse_quiet_hours();
            }
            ("rule", _) => {
                errors.add(
                    key.span().start,
                    "write [[rule]], with two brackets, before each rule",
                );
            }
            ("quiet", _) => {
                errors.add(key.span().start, "write [quiet], and its keys below it");
            }
            (other, _) => {
                let text = format!(
                    "unknown key '{other}': a rules file holds [[rule]] tables and [quiet] only; put it below a [[rule]] line"
                );
                errors.add(key.span().start, text);
            }
        }
    }

    check_rule_set(&rules, &mut errors);
    let list = rules.into_iter().map(|(rule, _)| rule).collect();
    let definitions = definitions(file, text);
    let rule_set = RuleSet {
        list,
        groups,
        definitions,
        disabled,
        quiet_hours: quiet,
        inhibitions,
    };
    errors.finish(file, rule_set)
}

/// Returns the keys of each rule as they are written, by the name of the rule.
fn definitions(file: &Path, text: &str) -> BTreeMap<String, (String, serde_json::Value)> {
    let document: serde_json::Value = toml::from_str(text).unwrap_or_default();
    let definition = |table: &serde_json::Value| {
        let mut keys = table.as_object()?.clone();
        let name = keys.remove("name")?.as_str()?.to_owned();
        Some((name, (file.display().to_string(), keys.into())))
    };
    document["rule"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(definition)
        .collect()
}

/// Checks for errors that concern several rules: too many rules, and duplicate names.
fn check_rule_set(rules: &[(Rule, usize)], errors: &mut ErrorCollector<'_>) {
    let mut first: HashMap<&str, usize> = HashMap::new();
    for (index, (rule, position)) in rules.iter().enumerate() {
        if index == RULES_MAX {
            errors.add(
                *position,
                format!("more than {RULES_MAX} rules: join some with wildcards"),
            );
        }

        if let Some(earlier) = first.get(rule.name.as_str()) {
            let line = errors.line(*earlier);
            errors.add(
                *position,
                format!("this rule and the one in line {line} are both called '{}': give each its own name", rule.name),
            );
        }
        first.entry(&rule.name).or_insert(*position);
    }
}

/// Reads the keys of one table of the rules file.
struct TableParser<'a, 'i, 'm> {
    table: &'a DeTable<'i>,
    span: Range<usize>,
    errors: &'a mut ErrorCollector<'m>,
}

impl<'a, 'i, 'm> TableParser<'a, 'i, 'm> {
    fn new(table: &'a DeTable<'i>, span: Range<usize>, errors: &'a mut ErrorCollector<'m>) -> Self {
        Self {
            table,
            span,
            errors,
        }
    }

    fn is_disabled(&mut self) -> bool {
        let Some(value) = self.table.get("enabled") else {
            return false;
        };
        let enabled = value.get_ref().as_bool();
        if enabled.is_none() {
            let text = "'enabled' must be true or false, without quotes: write enabled = false";
            self.error_at("enabled", text);
        }
        enabled == Some(false)
    }

    /// Returns the name of a rule that is disabled. Its TOML table may hold a complete rule, or just the name of a
    /// built-in rule.
    fn disabled_name(&mut self) -> Option<String> {
        if ["match", "expr", "lines"]
            .into_iter()
            .any(|key| self.table.contains_key(key))
        {
            return self.parse_rule().map(|(rule, _)| rule.name);
        }
        if self.is_inhibition() {
            return self.parse_inhibition().map(|rule| rule.name);
        }
        self.check_keys(&KEYS, suggest_key);
        self.required("a rule", "name", "name = \"cpu-high\"", |name| {
            let built_in = defaults().definitions;
            let names: Vec<_> = built_in.keys().map(String::as_str).collect();
            if names.contains(&name) {
                Ok(name.to_owned())
            } else {
                Err(format!(
                    "no built-in rule is called '{name}': {}",
                    suggest(name, &names)
                ))
            }
        })
    }

    fn is_inhibition(&self) -> bool {
        ["inhibit", "while", "equal"]
            .into_iter()
            .any(|key| self.table.contains_key(key))
    }

    fn parse_inhibition(&mut self) -> Option<InhibitRule> {
        const WHAT: &str = "an inhibition rule";

        self.check_keys(&KEYS, suggest_key);
        let other_keys: Vec<_> = KEYS
            .into_iter()
            .filter(|key| !INHIBIT_KEYS.contains(key))
            .collect();
        self.refuse_keys(&other_keys, "does not apply to an inhibition rule");

        let name = self.required(WHAT, "name", "name = \"critical-first\"", check_name);
        let target = self.required(
            WHAT,
            "inhibit",
            "inhibit = '{severity=\"warning\"}'",
            str::parse,
        );
        let source = self.required(
            WHAT,
            "while",
            "while = '{severity=\"critical\"}'",
            str::parse,
        );
        let equal = self.parse_list("equal", "[\"host\"]", "label", parse_label_name);
        Some(InhibitRule {
            name: name?,
            target: target?,
            source: source?,
            equal: equal.unwrap_or_default(),
        })
    }

    fn parse_labels(&mut self) -> Labels {
        let pairs = self
            .parse_list("labels", "[\"team=db\"]", "label", parse_label)
            .unwrap_or_default();
        let labels = Labels::new(
            pairs
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str())),
        );
        if labels.encoded().len() > LABELS_BYTES_MAX {
            self.error_at(
                "labels",
                format!("the labels must have at most {LABELS_BYTES_MAX} bytes"),
            );
        }
        labels
    }

    /// Returns the rule, and its group if it is a PromQL rule.
    fn parse_rule(&mut self) -> Option<(Rule, Option<RuleGroup>)> {
        self.check_keys(&KEYS, suggest_key);
        let name = self.required("a rule", "name", "name = \"cpu-high\"", check_name);
        let severity = self.optional("severity", |text| {
            by_name(&Severity::BY_NAME, "severity", text)
        });
        let severity = severity.unwrap_or(Severity::Warning);
        let labels = self.parse_labels();

        let (pattern, condition, group) = if self.table.contains_key("expr") {
            let mut rules = RuleSet::default();
            if let Some(group) =
                self.parse_query(name.as_deref().unwrap_or_default(), severity, &labels)
            {
                rules.add_group(group);
            }
            let (pattern, condition) = rules
                .list
                .pop()
                .map(|rule| (rule.pattern, rule.condition))
                .unzip();
            (pattern, condition, rules.groups.pop())
        } else {
            self.refuse_keys(
                &["interval", "summary"],
                "applies only to a rule with 'expr'",
            );
            if self.table.contains_key("lines") {
                (self.parse_log_pattern(), self.parse_log_condition(), None)
            } else {
                self.refuse_keys(&["window"], "applies only to a rule with 'lines'");
                let example = "match = \"metrics/docker/+/cpu\"";
                let pattern = self.required("a rule", "match", example, |text| {
                    if text.starts_with(LOGS_PREFIX) {
                        return Err(
                            "a rule for logs needs 'lines': write lines = \"(?i)error\"".to_owned()
                        );
                    }
                    parse_pattern(text)
                });
                (pattern, self.parse_condition(), None)
            }
        };

        let repeat_ms = self.optional("repeat", parse_duration_ms);
        let notify = self.parse_list(
            "notify",
            "[\"console\", \"phone\"]",
            "channel",
            parse_channel_name,
        );
        let fallback = self.parse_list("fallback", "[\"email\"]", "channel", parse_channel_name);

        let rule = Rule {
            name: name?,
            pattern: pattern?,
            condition: condition?,
            repeat_ms,
            severity,
            labels,
            notify,
            fallback: fallback.unwrap_or_default(),
        };
        Some((rule, group))
    }

    /// Reads the keys of a PromQL rule, which is the only rule of its group.
    fn parse_query(
        &mut self,
        name: &str,
        severity: Severity,
        labels: &Labels,
    ) -> Option<RuleGroup> {
        let threshold_keys = [
            "match", "field", "fire", "clear", "increase", "average", "absent", "lines", "window",
        ];
        self.refuse_keys(&threshold_keys, "does not apply to a rule with 'expr'");
        let interval_ms = self.optional("interval", |text| match parse_duration_ms(text)? {
            ..INTERVAL_MS_MIN => Err("the interval must be at least 1s".to_owned()),
            ms => Ok(ms),
        });
        let for_ms = self.optional("for", parse_duration_ms).unwrap_or(0);
        let clear_for_ms = self.optional("clear_for", parse_duration_ms).unwrap_or(0);

        let mut rule = self.optional("expr", |expr| {
            QueryRule::new(name, QueryRuleKind::Alerting, expr)
        })?;
        rule.definition.for_ms = for_ms;
        rule.definition.keep_firing_for_ms = clear_for_ms;
        rule.set_label("severity", severity.as_str()).ok()?;
        for (name, value) in labels.iter() {
            if let Err(error) = rule.set_label(name, value) {
                self.error_at("labels", error);
            }
        }
        self.optional("summary", |text| rule.set_annotation("summary", text));

        let interval_ms = interval_ms.unwrap_or(INTERVAL_MS_DEFAULT);
        Some(RuleGroup {
            name: name.to_owned(),
            interval_ms,
            rules: vec![rule],
            ..RuleGroup::default()
        })
    }

    fn parse_log_pattern(&mut self) -> Option<Pattern> {
        if !self.table.contains_key("match") {
            return Pattern::new(ALL_LOGS).ok();
        }
        self.optional("match", |text| {
            let pattern = parse_pattern(text)?;
            log_rule::check_pattern(&pattern)?;
            Ok(pattern)
        })
    }

    fn parse_log_condition(&mut self) -> Option<Condition> {
        let other_keys = ["field", "increase", "average", "absent"];
        self.refuse_keys(&other_keys, "does not apply to a rule with 'lines'");
        let window_ms = self.optional("window", log_rule::parse_window_ms);
        let mut condition = self.optional("lines", LogCondition::new)?;

        condition.window_ms = window_ms.unwrap_or(condition.window_ms);
        condition.count = self.parse_value_condition(Some(condition.count.fire))?;
        if let Err(error) = log_rule::check_count(&condition.count) {
            self.error_at("fire", error);
        }
        Some(Condition::Log(condition))
    }

    /// Reports each of these keys that the table has.
    fn refuse_keys(&mut self, keys: &[&str], reason: &str) {
        for key in keys.iter().filter(|key| self.table.contains_key(**key)) {
            self.error_at(key, format!("'{key}' {reason}: leave it out"));
        }
    }

    fn parse_quiet_hours(&mut self) -> Option<Silence> {
        self.check_keys(&QUIET_KEYS, |name| suggest(name, &QUIET_KEYS));
        let from = self.required("[quiet]", "from", "from = \"22:00\"", silence::parse_time);
        let to = self.required("[quiet]", "to", "to = \"07:00\"", silence::parse_time);
        let zone = self.required("[quiet]", "zone", "zone = \"UTC\"", |zone| {
            Schedule::parse("0 0 * * *", Some(zone)).map_err(|error| error.reason)?;
            Ok(zone.to_owned())
        });
        let except = self.parse_list("except", "[\"critical\"]", "severity", |name| {
            by_name(&Severity::BY_NAME, "severity", name)
        });

        Silence::quiet_hours(from?, to?, &zone?, &except.unwrap_or_default())
            .map_err(|error| self.error_at(&error.field, error.reason))
            .ok()
    }

    fn check_keys(&mut self, valid: &[&str], suggest: impl Fn(&str) -> String) {
        for key in self.table.keys() {
            if !valid.contains(&key.get_ref().as_ref()) {
                let text = format!(
                    "unknown key '{0}': {1}",
                    key.get_ref(),
                    suggest(key.get_ref())
                );
                self.errors.add(key.span().start, text);
            }
        }
    }

    fn parse_condition(&mut self) -> Option<Condition> {
        let has = |key: &str| self.table.contains_key(key);
        match (has("fire"), has("absent")) {
            (true, true) => {
                self.error_at(
                    "absent",
                    "a rule has either 'fire' or 'absent': write two rules",
                );
                None
            }
            (false, false) => {
                let text = "a rule needs a condition: fire = \"> 80\" or absent = \"30s\"";
                self.errors.add(self.span.start, text);
                None
            }
            (false, true) => {
                let keys = ["clear", "for", "clear_for", "increase", "average", "field"];
                self.refuse_keys(&keys, "applies only to 'fire', and this rule has 'absent'");
                let after_ms = self.optional("absent", parse_duration_ms)?;
                Some(Condition::Absent { after_ms })
            }
            (true, false) => self.parse_value_condition(None).map(Condition::Value),
        }
    }

    fn parse_value_condition(&mut self, default_fire: Option<Predicate>) -> Option<ValueCondition> {
        let fire = self.optional("fire", parse_predicate).or(default_fire);
        let clear = self.optional("clear", parse_predicate);
        let for_ms = self.optional("for", parse_duration_ms).unwrap_or(0);
        let clear_for_ms = self.optional("clear_for", parse_duration_ms).unwrap_or(0);
        let increase = self
            .optional("increase", parse_duration_ms)
            .map(WindowFunction::Increase);
        let average = self
            .optional("average", parse_duration_ms)
            .map(WindowFunction::Average);
        if increase.is_some() && average.is_some() {
            self.error_at(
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
        let is_number = matches!(fire, Predicate::Number(_));
        if increase.is_some() && !is_number {
            self.error_at(
                "increase",
                "'increase' needs a number: write fire = \"> 2\"",
            );
        }
        if average.is_some() && !is_number {
            self.error_at("average", "'average' needs a number: write fire = \"> 80\"");
        }

        let clear = clear.unwrap_or_else(|| fire.negate());
        if let Some(text) = overlap_error(&fire, &clear) {
            self.error_at("clear", text);
        }

        let field = field.unwrap_or_else(|| VALUE.to_owned());
        let window = increase.or(average);
        Some(ValueCondition {
            field,
            fire,
            clear,
            for_ms,
            clear_for_ms,
            window,
        })
    }

    /// Reads a key whose value is a list of names, such as `notify`.
    fn parse_list<T>(
        &mut self,
        key: &str,
        example: &str,
        what: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Option<Vec<T>> {
        let value = self.table.get(key)?;
        let Some(entries) = value.get_ref().as_array() else {
            let text = format!(
                "'{key}' must be a list of texts, not {}: write {key} = {example}",
                describe_type(value.get_ref())
            );
            self.errors.add(value.span().start, text);
            return None;
        };

        let mut names = Vec::new();
        for entry in entries.iter() {
            let name = match entry.get_ref().as_str() {
                Some(name) => parse(name),
                None => Err(format!(
                    "a {what} must be quoted text, not {}",
                    describe_type(entry.get_ref())
                )),
            };
            match name {
                Ok(name) => names.push(name),
                Err(text) => self.errors.add(entry.span().start, text),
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
            self.errors.add(
                self.span.start,
                format!("{what} needs '{key}': write {example}"),
            );
        }
        self.optional(key, read)
    }

    fn optional<T>(
        &mut self,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.table.get(key)?;
        let result = match value.get_ref().as_str() {
            Some(text) => read(text),
            None => Err(format!(
                "'{key}' must be quoted text, not {}",
                describe_type(value.get_ref())
            )),
        };
        match result {
            Ok(parsed) => Some(parsed),
            Err(text) => {
                self.errors.add(value.span().start, text);
                None
            }
        }
    }

    fn error_at(&mut self, key: &str, text: impl Into<String>) {
        let position = self
            .table
            .get(key)
            .map_or(self.span.start, |value| value.span().start);
        self.errors.add(position, text);
    }
}

fn parse_pattern(text: &str) -> Result<Pattern, String> {
    Pattern::new(text).map_err(|error| format!("'{text}' is not a pattern: {error}"))
}

fn suggest_key(key: &str) -> String {
    let others: Vec<_> = KEY_ALIASES.iter().map(|(other, _)| *other).collect();
    let find_alias = |name: &str| KEY_ALIASES.iter().find(|(other, _)| *other == name);
    // The user may have written a key of another alerting system, perhaps misspelled. So the unknown key is also
    // compared with the keys that other systems use.
    if nearest(key, &KEYS).is_none()
        && let Some((_, name)) = nearest(key, &others).and_then(find_alias)
    {
        return format!("it is called '{name}' here");
    }
    suggest(key, &KEYS)
}

fn check_name(name: &str) -> Result<String, String> {
    if name.len() > NAME_BYTES_MAX {
        return Err(format!(
            "a rule's name must have at most {NAME_BYTES_MAX} bytes"
        ));
    }
    check_client_id(name.as_bytes()).map(str::to_owned).map_err(|_| {
        format!("'{name}' is not a valid name for a rule: the name is one level of the topic alerts/{{rule}}/…, so it has no '/', '+', '#' or '|'")
    })
}

fn parse_label_name(name: &str) -> Result<String, String> {
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_valid {
        return Err(format!(
            "'{name}' is not the name of a label: use letters, digits and _"
        ));
    }
    Ok(name.to_owned())
}

/// Parses `name=value`.
fn parse_label(text: &str) -> Result<(String, String), String> {
    let Some((name, value)) = text.split_once('=').filter(|(_, value)| !value.is_empty()) else {
        return Err(format!(
            "'{text}' is not a label: write a name and a value, as in team=db"
        ));
    };
    match name {
        "alertname" => Err("the label alertname is the name of the rule: leave it out".to_owned()),
        "severity" => Err("set the label severity with the key 'severity'".to_owned()),
        _ => Ok((parse_label_name(name)?, value.to_owned())),
    }
}

fn describe_type(value: &DeValue<'_>) -> String {
    let kind = value.type_str();
    let article = if kind.starts_with(['a', 'e', 'i', 'o', 'u']) {
        "an"
    } else {
        "a"
    };
    format!("{article} {kind}")
}
