//! The templates in the labels and annotations of PromQL rules.
//!
//! The language is Go's `text/template`, with the variables and the functions for text, numbers and queries that
//! <https://prometheus.io/docs/prometheus/latest/configuration/template_reference/> describes. A template that needs
//! another function, such as `graphLink`, is refused when it is loaded.
//!
//! The library has no limits on time or memory. So the syntax tree is rewritten to pass every argument and every result
//! through a function that charges a [`Budget`].

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

use aklight_client::QuerySample;
use aklight_common::budget::{Budget, BudgetError, check_depth};
use aklight_common::labels::Labels;
use aklight_common::sample::Value as SampleValue;
use aklight_common::text::shorten;
use aklight_promql::BoundedRegex;
use gotmpl::parse::{ActionNode, BranchNode, CommandNode, Expr, ListNode, Node, PipeNode, Pos};
use gotmpl::{TemplateError, Value};
use parking_lot::Mutex;

/// Defines the variables of every template.
const PRELUDE: &str = "{{$labels := .Labels}}{{$value := .Value}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}";

/// The library returns the syntax tree only of a template that has a name.
const NAME: &str = "rule";

/// The maximum length of an expanded template, in characters. It is stored with each alert.
const TEXT_CHARS_MAX: usize = 2_000;

/// The maximum length of a template in bytes.
const SOURCE_BYTES_MAX: usize = 64 << 10;

/// The size of all values that one expansion may compute, in bytes.
const EXPANSION_BYTES_MAX: usize = 1 << 20;

/// `printf` is not called if its result could be longer than this, in bytes. The estimate is far too high for most
/// calls.
const PRINTF_BYTES_MAX: usize = 8 << 20;

/// The size of a value besides its text. It limits an expansion to about 16,000 steps.
const VALUE_BYTES: usize = 64;

/// The functions that the rewritten tree calls. Each returns its argument. A template cannot spell these names.
const CHARGE: &str = "charge value";
const CHARGE_FORMAT: &str = "charge format";

/// The functions whose work the series of one evaluation share: compiled regular expressions, and results of queries.
const CACHING_FUNCTIONS: [&str; 3] = ["match", "query", "reReplaceAll"];

/// The maximum size of the result of a query, in bytes. It leaves an expansion enough for a few uses of the result.
const QUERY_RESULT_BYTES_MAX: usize = EXPANSION_BYTES_MAX / 8;

/// The number of results that the series of one evaluation share.
const CACHED_RESULTS_MAX: usize = 16;

/// Evaluates a PromQL expression for the time of the rule's evaluation. Its error becomes the text of the template.
pub type QueryFunction = Arc<dyn Fn(&str) -> Result<Vec<QuerySample>, String> + Send + Sync>;

/// Returns a [`QueryFunction`] that always fails, for evaluations without a broker.
#[must_use]
pub fn no_queries() -> QueryFunction {
    Arc::new(|_| Err("queries of templates run only in a consumer".to_owned()))
}

/// The functions of the language itself.
const BUILT_IN_FUNCTIONS: [&str; 17] = [
    "and", "eq", "ge", "gt", "html", "js", "le", "len", "lt", "ne", "not", "or", "print", "printf",
    "println", "slice", "urlquery",
];

type Function = fn(&[Value]) -> Option<Value>;

/// Each function returns `None` for arguments that it does not accept.
const FUNCTIONS: [(&str, Function); 14] = [
    ("first", |args| match args {
        [Value::List(samples)] => samples.first().cloned(),
        _ => None,
    }),
    ("label", |args| match args {
        [Value::String(name), sample] => Some(text(label_of(sample, name)?)),
        _ => None,
    }),
    ("sortByLabel", |args| match args {
        [Value::String(name), Value::List(samples)] => {
            let mut sorted = samples.to_vec();
            sorted.sort_by(|left, right| label_of(left, name).cmp(&label_of(right, name)));
            Some(Value::List(sorted.into()))
        }
        _ => None,
    }),
    ("value", |args| match args {
        [Value::Map(sample)] => sample.get("Value").cloned(),
        _ => None,
    }),
    ("humanize", |args| format_number(args, humanize)),
    ("humanize1024", |args| {
        format_number(args, |number| {
            scale_down(
                number,
                1024.0,
                &["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"],
            )
        })
    }),
    ("humanizeDuration", |args| {
        format_number(args, humanize_duration)
    }),
    ("humanizePercentage", |args| {
        Some(text(significant(number(args)? * 100.0) + "%"))
    }),
    ("humanizeTimestamp", |args| {
        format_number(args, humanize_timestamp)
    }),
    ("index", |args| match args {
        // In Go, a map of strings has an empty string for a missing key.
        [Value::Map(map), Value::String(key)] => {
            Some(map.get(key).cloned().unwrap_or_else(|| text("")))
        }
        _ => None,
    }),
    ("stripPort", |args| {
        strings(args).map(|[address]| text(strip_port(address)))
    }),
    ("title", |args| {
        strings(args).map(|[input]| text(title_case(input)))
    }),
    ("toLower", |args| {
        strings(args).map(|[input]| text(input.to_lowercase()))
    }),
    ("toUpper", |args| {
        strings(args).map(|[input]| text(input.to_uppercase()))
    }),
];

/// A template that has been checked.
#[derive(Clone)]
pub struct Template {
    source: String,
    /// `None` if the source is plain text.
    compiled: Option<Arc<gotmpl::Template>>,
}

impl Template {
    /// Parses a template.
    ///
    /// # Errors
    /// A text that says what is wrong with it.
    pub fn parse(source: &str) -> Result<Self, String> {
        if !source.contains("{{") {
            return Ok(Self {
                source: source.to_owned(),
                compiled: None,
            });
        }
        if source.len() > SOURCE_BYTES_MAX {
            return Err(format!(
                "a template must have at most {SOURCE_BYTES_MAX} bytes"
            ));
        }

        // The library limits the nesting of blocks, but also recurses for each `else if`.
        let actions = source
            .split("{{")
            .map(|action| action.trim_start_matches(|c: char| !c.is_ascii_alphabetic()));
        check_nesting(actions.filter(|action| action.starts_with("else")).count())?;

        let parsed = gotmpl::Template::new(NAME).parse(&format!("{PRELUDE}{source}"));
        let parsed = parsed.map_err(|error| match error {
            TemplateError::Parse { message, .. } | TemplateError::Lex { message, .. } => message,
            other => other.to_string(),
        })?;
        let mut compiled = gotmpl::Template::new("");
        if let Some(mut tree) = parsed.lookup(NAME).cloned() {
            prepare_list(&mut tree, 0)?;
            compiled = compiled.add_parse_tree(NAME, tree);
        }

        for (name, function) in FUNCTIONS {
            compiled = compiled.func(name, move |args| {
                function(args).ok_or_else(|| argument_error(name, args))
            });
        }

        Ok(Self {
            source: source.to_owned(),
            compiled: Some(Arc::new(compiled)),
        })
    }

    /// Returns the template as it was written.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Prepares the expansions of one evaluation of a rule, which has this budget.
    #[must_use]
    pub fn expander(&self, budget: &Budget, query: &QueryFunction) -> TemplateExpander<'_> {
        let state = Arc::new(Mutex::new(ExpansionState {
            evaluation: budget.clone(),
            expansion: budget.clone(),
            regexes: HashMap::new(),
            query: query.clone(),
            results: HashMap::new(),
            largest_value_bytes: 0,
            largest_map_len: 0,
            format: FormatSize::default(),
        }));
        let compiled = self.compiled.as_deref().map(|compiled| {
            let mut compiled = compiled.clone();
            for name in [CHARGE, CHARGE_FORMAT].into_iter().chain(CACHING_FUNCTIONS) {
                let state = state.clone();
                compiled = compiled.func(name, move |args| state.lock().call(name, args));
            }
            compiled
        });

        TemplateExpander {
            source: &self.source,
            compiled,
            state,
        }
    }
}

/// Expands a [`Template`] for the series of one result.
pub struct TemplateExpander<'a> {
    source: &'a str,
    compiled: Option<gotmpl::Template>,
    state: Arc<Mutex<ExpansionState>>,
}

struct ExpansionState {
    evaluation: Budget,
    expansion: Budget,
    /// Compiling takes far longer than matching, so all series share the expressions.
    regexes: HashMap<String, BoundedRegex>,
    query: QueryFunction,
    /// The result of each query so far.
    results: HashMap<String, Result<Value, String>>,
    /// The largest value, map and format of the expansion so far. They limit what a call of `printf` can return.
    largest_value_bytes: usize,
    largest_map_len: usize,
    format: FormatSize,
}

/// What determines the length of the result of `printf`, besides its arguments.
#[derive(Default)]
struct FormatSize {
    verbs: usize,
    /// The sum of all widths and precisions.
    padding: usize,
}

impl FormatSize {
    fn new(format: &str) -> Self {
        /// The library's limit for a width, which an argument can give with `*`.
        const WIDTH_MAX: usize = u16::MAX as usize;

        let mut size = Self::default();
        for verb in format.split('%').skip(1) {
            // The brackets of an argument's index may hold any text.
            let end = verb.find(char::is_alphabetic).unwrap_or(verb.len());
            let flags = if verb[..end].contains('[') {
                verb
            } else {
                &verb[..end]
            };
            let numbers = flags
                .split(|c: char| !c.is_ascii_digit())
                .filter(|digits| !digits.is_empty());
            size.padding += numbers
                .map(|digits| digits.parse::<u16>().map_or(WIDTH_MAX, usize::from))
                .sum::<usize>();
            size.padding += WIDTH_MAX * flags.matches('*').count();
            size.verbs += 1;
        }
        size
    }
}

impl ExpansionState {
    fn call(&mut self, name: &str, args: &[Value]) -> Result<Value, TemplateError> {
        let result = match (name, args) {
            (CHARGE_FORMAT, [value @ Value::String(format)]) => {
                let FormatSize { verbs, padding } = FormatSize::new(format);
                self.format.verbs = self.format.verbs.max(verbs);
                self.format.padding = self.format.padding.max(padding);
                self.charge(value)
            }
            (CHARGE | CHARGE_FORMAT, [value]) => self.charge(value),
            ("query", [Value::String(expr)]) => {
                return self.query(expr).map_err(TemplateError::Exec);
            }
            ("match", [Value::String(pattern), Value::String(input)]) => {
                self.regex(pattern)?.is_match(input).map(Value::Bool)
            }
            (
                "reReplaceAll",
                [
                    Value::String(pattern),
                    Value::String(replacement),
                    Value::String(input),
                ],
            ) => {
                let output = self.expansion.clone();
                self.regex(pattern)?
                    .replace_all(input, replacement, &output)
                    .map(text)
            }
            _ => return Err(argument_error(name, args)),
        };
        result.map_err(|error| TemplateError::Exec(error.to_string()))
    }

    fn charge(&mut self, value: &Value) -> Result<Value, BudgetError> {
        let bytes = VALUE_BYTES + text_bytes(value);
        self.expansion.charge(bytes)?;

        // Each verb of `printf` can repeat the same argument, and pads each key and each value of a map.
        self.largest_value_bytes = self.largest_value_bytes.max(bytes);
        let padding = self
            .format
            .padding
            .saturating_mul(1 + 2 * self.largest_map_len);
        if padding.saturating_add(self.format.verbs * self.largest_value_bytes) > PRINTF_BYTES_MAX {
            return Err(self
                .expansion
                .fail(BudgetError::Memory(EXPANSION_BYTES_MAX)));
        }
        Ok(value.clone())
    }

    /// Returns a list of samples. A failure does not exhaust the budget, so that the alert is still sent.
    fn query(&mut self, expr: &str) -> Result<Value, String> {
        let result = match self.results.get(expr) {
            Some(result) => result.clone(),
            None => (self.query)(expr).and_then(|samples| sample_list(&samples)),
        };
        if self.results.len() < CACHED_RESULTS_MAX {
            self.results.insert(expr.to_owned(), result.clone());
        }

        // `printf` pads each label of the result.
        let samples = result?;
        self.largest_map_len = self.largest_map_len.max(entry_count(&samples));
        Ok(samples)
    }

    fn regex(&mut self, pattern: &str) -> Result<&BoundedRegex, TemplateError> {
        if !self.regexes.contains_key(pattern) {
            let regex = BoundedRegex::new(pattern, &self.evaluation)
                .map_err(|error| TemplateError::Exec(error.to_string()))?;
            self.regexes.insert(pattern.to_owned(), regex);
        }
        Ok(&self.regexes[pattern])
    }
}

/// Collects the text of an expansion, and charges it.
struct TemplateOutput {
    text: String,
    budget: Budget,
}

impl fmt::Write for TemplateOutput {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.budget.charge(text.len()).map_err(|_| fmt::Error)?;
        self.text.write_str(text)
    }
}

impl TemplateExpander<'_> {
    /// Expands the template for a series. An error of the template becomes the text, as in Prometheus, so that the
    /// alert is still sent.
    ///
    /// # Errors
    /// If the expansion or the whole evaluation exceeds its budget.
    pub fn expand(&self, labels: &Labels, value: f64) -> Result<String, BudgetError> {
        let Some(compiled) = &self.compiled else {
            return Ok(shorten(self.source, TEXT_CHARS_MAX, |_| 1).into_owned());
        };

        let mut state = self.state.lock();
        state.expansion = state.evaluation.child(EXPANSION_BYTES_MAX);
        state.largest_map_len = labels.iter().count();
        let mut output = TemplateOutput {
            text: String::new(),
            budget: state.expansion.clone(),
        };
        drop(state);

        let data = map([
            ("Labels", label_map(labels)),
            ("Value", Value::Float(value)),
            ("ExternalLabels", map([])),
            ("ExternalURL", text("")),
        ]);
        if let Err(error) = compiled.execute_template_fmt(&mut output, NAME, &data) {
            output.text = format!("<error expanding template: {error}>");
        }

        self.state.lock().evaluation.check()?;
        output.budget.check()?;
        Ok(shorten(&output.text, TEXT_CHARS_MAX, |_| 1).into_owned())
    }
}

impl fmt::Debug for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.source.fmt(f)
    }
}

impl PartialEq for Template {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

fn check_nesting(depth: usize) -> Result<(), String> {
    check_depth(depth)
        .map_err(|error| format!("the template is too complex: {error}, counting each 'else'"))
}

/// Checks that all functions exist, which the library would only do at an expansion, and adds the calls of [`CHARGE`].
fn prepare_list(list: &mut ListNode, depth: usize) -> Result<(), String> {
    check_nesting(depth)?;
    for node in &mut list.nodes {
        match node {
            Node::List(list) => prepare_list(list, depth + 1)?,
            Node::Action(action) => prepare_pipe(&mut action.pipe, depth)?,
            Node::If(branch) | Node::With(branch) => prepare_branch(branch, depth)?,
            Node::Range(branch) => {
                prepare_branch(branch, depth)?;
                // Each round has a cost, even if its body is empty.
                let pos = branch.pos;
                let pipe = call(pos, CHARGE, [Expr::String(pos, "".into())]);
                branch
                    .body
                    .nodes
                    .insert(0, Node::Action(ActionNode { pos, pipe }));
            }
            Node::Template(_) | Node::Define(_) => {
                return Err("named templates are not supported".to_owned());
            }
            Node::Text(_) | Node::Break(_) | Node::Continue(_) => {}
        }
    }
    Ok(())
}

fn prepare_branch(branch: &mut BranchNode, depth: usize) -> Result<(), String> {
    prepare_pipe(&mut branch.pipe, depth)?;
    prepare_list(&mut branch.body, depth + 1)?;
    if let Some(else_body) = &mut branch.else_body {
        prepare_list(else_body, depth + 1)?;
    }
    Ok(())
}

fn prepare_pipe(pipe: &mut PipeNode, depth: usize) -> Result<(), String> {
    check_nesting(depth)?;
    for mut command in std::mem::take(&mut pipe.commands) {
        let pos = command.pos;
        let is_printf =
            matches!(command.args.first(), Some(Expr::Identifier(_, name)) if name == "printf");
        for (index, argument) in command.args.iter_mut().enumerate() {
            // The call that charges an argument is a further level.
            prepare_expr(argument, depth + 2)?;
            if index > 0 {
                let function = if is_printf && index == 1 {
                    CHARGE_FORMAT
                } else {
                    CHARGE
                };
                let value = std::mem::replace(argument, Expr::Nil(pos));
                *argument = Expr::Pipe(pos, call(pos, function, [value]));
            }
        }

        let has_piped_format = is_printf && command.args.len() == 1 && !pipe.commands.is_empty();
        if has_piped_format {
            pipe.commands.extend(call(pos, CHARGE_FORMAT, []).commands);
        }
        pipe.commands.push(command);
        pipe.commands.extend(call(pos, CHARGE, []).commands);
    }
    Ok(())
}

/// Also makes an expression read a label through `index`, because the library has no empty string for a missing one.
fn prepare_expr(expr: &mut Expr, depth: usize) -> Result<(), String> {
    let label = match expr {
        Expr::Identifier(_, name) => return check_function(name),
        Expr::Pipe(_, pipe) => return prepare_pipe(pipe, depth),
        Expr::Chain(_, inner, _) if matches!(**inner, Expr::Identifier(..)) => {
            return Err("a function has no fields".to_owned());
        }
        Expr::Chain(_, inner, _) => return prepare_expr(inner, depth + 1),
        Expr::Variable(_, name, path) if matches!(&**name, "$labels" | "$externalLabels") => {
            path.pop()
        }
        Expr::Field(_, path) if path.len() == 2 && path[0].ends_with("Labels") => path.pop(),
        _ => None,
    };
    if let Some(label) = label {
        let pos = expr.pos();
        let args = [expr.clone(), Expr::String(pos, label.as_str().into())];
        *expr = Expr::Pipe(pos, call(pos, "index", args));
    }
    Ok(())
}

fn check_function(name: &str) -> Result<(), String> {
    let names = [&FUNCTIONS.map(|(name, _)| name)[..], &CACHING_FUNCTIONS].concat();
    if BUILT_IN_FUNCTIONS.contains(&name) || names.contains(&name) {
        return Ok(());
    }
    Err(format!(
        "the function '{name}' is not supported: use those of Go, or {}",
        names.join(", ")
    ))
}

/// Returns the tree of a function call.
fn call(pos: Pos, function: &str, args: impl IntoIterator<Item = Expr>) -> PipeNode {
    let args = [Expr::Identifier(pos, function.into())]
        .into_iter()
        .chain(args)
        .collect();
    PipeNode {
        pos,
        decl: Vec::new(),
        commands: vec![CommandNode { pos, args }],
        is_assign: false,
    }
}

fn argument_error(function: &str, args: &[Value]) -> TemplateError {
    TemplateError::Exec(format!("{function} does not accept {args:?}"))
}

/// Returns the length of the texts in a value, in bytes.
fn text_bytes(value: &Value) -> usize {
    match value {
        Value::Map(map) => map
            .iter()
            .map(|(key, value)| key.len() + text_bytes(value))
            .sum(),
        Value::List(list) => list.iter().map(|item| VALUE_BYTES + text_bytes(item)).sum(),
        _ => value.as_str().map_or(0, str::len),
    }
}

/// Returns the number of entries of all maps in a value.
fn entry_count(value: &Value) -> usize {
    match value {
        Value::Map(map) => map.len() + map.values().map(entry_count).sum::<usize>(),
        Value::List(list) => list.iter().map(entry_count).sum(),
        _ => 0,
    }
}

fn label_map(labels: &Labels) -> Value {
    map(labels.iter().map(|(name, value)| (name, text(value))))
}

fn sample_list(samples: &[QuerySample]) -> Result<Value, String> {
    let sizes = samples
        .iter()
        .map(|sample| VALUE_BYTES + sample.labels.encoded().len());
    if sizes.sum::<usize>() > QUERY_RESULT_BYTES_MAX {
        return Err(format!(
            "the result of the query has {} series, which is too large for a template: use topk",
            samples.len()
        ));
    }

    let to_value = |sample: &QuerySample| {
        map([
            ("Labels", label_map(&sample.labels)),
            ("Value", Value::Float(number_of(sample))),
        ])
    };
    Ok(Value::List(samples.iter().map(to_value).collect()))
}

/// Returns the value of a sample, or the count of a histogram.
pub(crate) fn number_of(sample: &QuerySample) -> f64 {
    match &sample.value {
        SampleValue::Float(value) => *value,
        SampleValue::Histogram(histogram) => histogram.count,
    }
}

/// Returns the value of a label of an element of [`sample_list`], which is empty if it has no such label.
fn label_of<'a>(sample: &'a Value, name: &str) -> Option<&'a str> {
    let Value::Map(sample) = sample else {
        return None;
    };
    let Value::Map(labels) = sample.get("Labels")? else {
        return None;
    };
    Some(labels.get(name).and_then(Value::as_str).unwrap_or_default())
}

fn map<'a>(entries: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    Value::Map(Arc::new(
        entries
            .into_iter()
            .map(|(key, value)| (key.into(), value))
            .collect(),
    ))
}

fn text(text: impl AsRef<str>) -> Value {
    Value::String(text.as_ref().into())
}

fn strings<const N: usize>(args: &[Value]) -> Option<[&str; N]> {
    args.iter()
        .map(Value::as_str)
        .collect::<Option<Vec<_>>>()?
        .try_into()
        .ok()
}

fn number(args: &[Value]) -> Option<f64> {
    match args {
        [Value::String(text)] => text.parse().ok(),
        [value] => value.as_float(),
        _ => None,
    }
}

fn format_number(args: &[Value], format: fn(f64) -> String) -> Option<Value> {
    let value = number(args)?;
    let formatted = if value.is_finite() {
        format(value)
    } else {
        significant(value)
    };
    Some(text(formatted))
}

/// Formats a number with four significant digits.
fn significant(value: f64) -> String {
    static FORMAT: LazyLock<Option<gotmpl::Template>> = LazyLock::new(|| {
        gotmpl::Template::new("")
            .parse(r#"{{printf "%.4g" .}}"#)
            .ok()
    });

    // The library spells the infinities as Rust does.
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }

    FORMAT
        .as_ref()
        .and_then(|template| template.execute_to_string(&Value::Float(value)).ok())
        .unwrap_or_default()
}

fn scale_down(mut value: f64, base: f64, prefixes: &[&str]) -> String {
    let mut prefix = "";
    for larger in prefixes {
        if value.abs() >= base {
            value /= base;
            prefix = larger;
        }
    }
    significant(value) + prefix
}

fn humanize(mut value: f64) -> String {
    if value == 0.0 || value.abs() >= 1.0 {
        return scale_down(value, 1000.0, &["k", "M", "G", "T", "P", "E", "Z", "Y"]);
    }
    let mut prefix = "";
    for smaller in ["m", "u", "n", "p", "f", "a", "z", "y"] {
        if value.abs() < 1.0 {
            value *= 1000.0;
            prefix = smaller;
        }
    }
    significant(value) + prefix
}

fn humanize_duration(seconds: f64) -> String {
    let sign = if seconds < 0.0 { "-" } else { "" };
    let whole = seconds.abs() as u64;
    let parts = [
        (whole / 86_400, 'd'),
        (whole / 3600 % 24, 'h'),
        (whole / 60 % 60, 'm'),
        (whole % 60, 's'),
    ];
    let parts: Vec<_> = parts
        .iter()
        .skip_while(|(count, _)| *count == 0)
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    if whole < 60 {
        humanize(seconds) + "s"
    } else {
        sign.to_owned() + &parts.join(" ")
    }
}

fn humanize_timestamp(seconds: f64) -> String {
    match jiff::Timestamp::from_millisecond((seconds * 1000.0) as i64) {
        Ok(time) => time.strftime("%Y-%m-%d %H:%M:%S%.f +0000 UTC").to_string(),
        Err(_) => significant(seconds),
    }
}

fn strip_port(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, _)) if host.starts_with('[') && host.ends_with(']') => &host[1..host.len() - 1],
        Some((host, _)) if !host.contains(':') => host,
        _ => address,
    }
}

fn title_case(input: &str) -> String {
    let words = input.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_');
    words
        .flat_map(|word| {
            word.chars()
                .take(1)
                .flat_map(char::to_uppercase)
                .chain(word.chars().skip(1))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_expand_as_in_prometheus() {
        let labels = Labels::new([("instance", "db1:9100"), ("job", "node")]);
        for (source, value, expected) in [
            (
                "{{ $labels.instance | stripPort }} {{ .Labels.job | title }}",
                0.0,
                "db1 Node",
            ),
            (
                "{{ $labels }} = {{ $value }}",
                0.5,
                "map[instance:db1:9100 job:node] = 0.5",
            ),
            (
                r#"<{{ $labels.none }}>{{ if eq $labels.none "" }}empty{{ end }}"#,
                0.0,
                "<>empty",
            ),
            (
                "{{ with $labels.none -}} a {{- else -}} b {{- end }}",
                0.0,
                "b",
            ),
            (
                r#"{{ printf "%.2f" $value }} {{ $value | humanizePercentage }}"#,
                0.12345,
                "0.12 12.35%",
            ),
            (
                "{{ humanize $value }} {{ humanize1024 $value }}",
                1_234_567.0,
                "1.235M 1.177Mi",
            ),
            (
                "{{ humanize $value }} {{ humanizeDuration $value }}",
                -0.0025,
                "-2.5m -2.5ms",
            ),
            ("{{ humanizeDuration $value }}", 86_461.5, "1d 0h 1m 1s"),
            ("{{ humanize $value }}", f64::INFINITY, "+Inf"),
            (
                "{{ humanizeTimestamp $value }}",
                1_435_065_584.5,
                "2015-06-23 13:19:44.5 +0000 UTC",
            ),
            (
                r#"{{ reReplaceAll "(.*):.*" "${1}!" $labels.instance }}"#,
                0.0,
                "db1!",
            ),
        ] {
            let template = Template::parse(source).expect(source);
            let expanded = template
                .expander(&Budget::unlimited(), &no_queries())
                .expand(&labels, value);
            assert_eq!(expanded.as_deref(), Ok(expected));
        }
    }

    #[test]
    fn an_unsupported_function_is_refused_in_any_branch() {
        let error = Template::parse(r#"{{ if $labels.a }}{{ (graphLink "up") | first }}{{ end }}"#);
        assert!(
            error
                .expect_err("refused")
                .starts_with("the function 'graphLink' is not supported")
        );
        assert!(Template::parse("{{ if }").is_err());
    }

    #[test]
    fn a_template_reads_the_result_of_a_query_and_survives_its_failure() {
        let sample = |mount: &str, value| QuerySample {
            labels: Labels::new([("mount", mount)]),
            ms: 0,
            value: SampleValue::Float(value),
        };
        let query: QueryFunction = Arc::new(move |expr| match expr {
            "free" => Ok(vec![sample("/var", 7.0), sample("/", 2.5)]),
            "many" => Ok(vec![sample("/", 1.0); 10_000]),
            "none" => Ok(Vec::new()),
            _ => Err("no broker".to_owned()),
        });

        for (source, expected) in [
            (
                r#"{{ with query "free" }}{{ . | first | value }}{{ end }}"#,
                "7",
            ),
            (
                r#"{{ with query "none" }}a{{ else }}nothing{{ end }}"#,
                "nothing",
            ),
            (r#"{{ query "free" | first | label "mount" }}"#, "/var"),
            (
                r#"{{ range query "free" | sortByLabel "mount" }}{{ .Labels.mount }}={{ .Value }} {{ end }}"#,
                "/=2.5 /var=7 ",
            ),
            (r#"{{ query "other" }}"#, "no broker>"),
            (r#"{{ query "many" }}"#, "use topk>"),
        ] {
            let template = Template::parse(source).expect(source);
            let expander = template.expander(&Budget::unlimited(), &query);
            let expanded = expander.expand(&Labels::default(), 0.0).expect(source);
            assert!(expanded.ends_with(expected), "{source}: {expanded}");
        }
    }

    fn expand(source: &str) -> Result<String, String> {
        let expanded = Template::parse(source)?
            .expander(&Budget::unlimited(), &no_queries())
            .expand(&Labels::default(), 0.0);
        expanded.map_err(|error| error.to_string())
    }

    #[test]
    fn the_deepest_templates_fit_the_stack_and_deeper_ones_are_refused() {
        let branches = |count| {
            format!(
                "{{{{if 0}}}}{}{{{{end}}}}1",
                "{{- else if 0}}".repeat(count)
            )
        };
        let calls = |count| format!("{{{{{}1{}}}}}", "print (".repeat(count), ")".repeat(count));
        for source in [branches(99), calls(50)] {
            assert_eq!(expand(&source).as_deref(), Ok("1"));
        }

        for source in [branches(2400), calls(51)] {
            assert!(
                expand(&source)
                    .expect_err("too deep")
                    .contains("levels of nesting")
            );
        }
    }

    #[test]
    fn an_expansion_ends_with_its_budget() {
        let long = "a".repeat(20_000);
        for source in [
            r#"{{$x := "aaaaaaaa"}}{{range 26}}{{$x = print $x $x}}{{end}}"#,
            r#"{{range 9000000}}{{$x := printf "%9000d" 1}}{{end}}"#,
            "{{range 9000000}}{{end}}",
            &format!("{{{{range 1000}}}}{long}{{{{end}}}}"),
            &format!(r#"{{{{printf "{}" "{long}"}}}}"#, "%[1]s".repeat(8000)),
            &format!(r#"{{{{reReplaceAll "" "{long}" "{long}"}}}}"#),
        ] {
            assert_eq!(
                expand(source),
                Err("it needs over 1 MiB of memory".to_owned()),
                "{source:.60}"
            );
        }
    }
}
