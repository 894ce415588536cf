//! The templates in the labels and annotations of PromQL rules.
//!
//! The language is Go's `text/template`, with the variables and the functions that
//! <https://prometheus.io/docs/prometheus/latest/configuration/template_reference/> describes. A time or a duration is
//! the text that Go prints for it, and has no methods.
//!
//! The library has no limits on time or memory. So the syntax tree is rewritten to pass every argument and every result
//! through a function that charges a [`Budget`].

mod functions;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use aklight_client::QuerySample;
use aklight_common::budget::{Budget, BudgetError, check_depth};
use aklight_common::labels::Labels;
use aklight_common::sample::Value as SampleValue;
use aklight_common::text::shorten;
use aklight_promql::BoundedRegex;
use gotmpl::parse::{ActionNode, BranchNode, CommandNode, Expr, ListNode, Node, PipeNode, Pos};
use gotmpl::{TemplateError, Value};
use parking_lot::Mutex;

use self::functions::{FUNCTIONS, format_float};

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

/// The function that the rewritten tree calls before it prints a value. The library prints numbers as Rust does.
const PRINT: &str = "print value";

/// The functions that need the state of an evaluation: its time, its compiled regular expressions, and the results of
/// its queries.
const EVALUATION_FUNCTIONS: [&str; 4] = ["match", "now", "query", "reReplaceAll"];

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
        let mut compiled = gotmpl::Template::new("").func(PRINT, |args| match args {
            [Value::Float(number)] => Ok(text(format_float("%g", *number))),
            [value] => Ok(value.clone()),
            _ => Err(argument_error(PRINT, args)),
        });
        // The depth of a call is that of its caller plus its own. So a defined template may call no other.
        for name in parsed.templates() {
            let Some(mut tree) = parsed.lookup(name).cloned() else {
                continue;
            };
            if name != NAME && calls_template(&tree) {
                return Err(format!(
                    "the template '{name}' calls a template: only the text outside of 'define' may"
                ));
            }
            prepare_list(&mut tree, 0)?;
            compiled = compiled.add_parse_tree(name, tree);
        }

        for &(name, function) in FUNCTIONS {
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

    /// Prepares the expansions of one evaluation of a rule, which has this budget, and is for the time `at_ms` in Unix
    /// milliseconds.
    #[must_use]
    pub fn expander(
        &self,
        budget: &Budget,
        query: &QueryFunction,
        at_ms: u64,
    ) -> TemplateExpander<'_> {
        let state = Arc::new(Mutex::new(ExpansionState {
            evaluation: budget.clone(),
            expansion: budget.clone(),
            regexes: HashMap::new(),
            query: query.clone(),
            at_ms,
            results: HashMap::new(),
            largest_value_bytes: 0,
            largest_map_len: 0,
            format: FormatSize::default(),
        }));
        let compiled = self.compiled.as_deref().map(|compiled| {
            let mut compiled = compiled.clone();
            for name in [CHARGE, CHARGE_FORMAT]
                .into_iter()
                .chain(EVALUATION_FUNCTIONS)
            {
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
    at_ms: u64,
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
            ("now", []) => Ok(Value::Float(self.at_ms as f64 / 1000.0)),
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
        self.largest_map_len = self.largest_map_len.max(entry_count(value));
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
        result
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
            Node::Action(action) => {
                prepare_pipe(&mut action.pipe, depth)?;
                if action.pipe.decl.is_empty() {
                    let print = call(action.pos, PRINT, []);
                    action.pipe.commands.extend(print.commands);
                }
            }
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
            Node::Template(template) => {
                if let Some(pipe) = &mut template.pipe {
                    prepare_pipe(pipe, depth)?;
                }
            }
            Node::Define(_) => return Err("'define' must not be inside a block".to_owned()),
            Node::Text(_) | Node::Break(_) | Node::Continue(_) => {}
        }
    }
    Ok(())
}

fn calls_template(list: &ListNode) -> bool {
    list.nodes.iter().any(|node| match node {
        Node::Template(_) => true,
        Node::List(list) => calls_template(list),
        Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
            calls_template(&branch.body) || branch.else_body.iter().any(calls_template)
        }
        _ => false,
    })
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
    let mut names: Vec<_> = FUNCTIONS.iter().map(|(name, _)| *name).collect();
    names.extend(EVALUATION_FUNCTIONS);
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
            (
                "{{ $value }} {{ 999999.5 }} {{ 0.00001 }}",
                1_234_567.5,
                "1.2345675e+06 999999.5 1e-05",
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
                .expander(&Budget::unlimited(), &no_queries(), 0)
                .expand(&labels, value);
            assert_eq!(expanded.as_deref(), Ok(expected));
        }
    }

    #[test]
    fn an_unsupported_function_is_refused_in_any_branch() {
        let error = Template::parse(r#"{{ if $labels.a }}{{ (tmpl "up") | first }}{{ end }}"#);
        assert!(
            error
                .expect_err("refused")
                .starts_with("the function 'tmpl' is not supported")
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
            let expander = template.expander(&Budget::unlimited(), &query, 0);
            let expanded = expander.expand(&Labels::default(), 0.0).expect(source);
            assert!(expanded.ends_with(expected), "{source}: {expanded}");
        }
    }

    fn expand(source: &str) -> Result<String, String> {
        let expanded = Template::parse(source)?
            .expander(&Budget::unlimited(), &no_queries(), 0)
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
