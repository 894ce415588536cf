//! The templates in the labels and annotations of PromQL rules.
//!
//! The language is Go's `text/template`, with the variables and the functions for text and numbers that
//! <https://prometheus.io/docs/prometheus/latest/configuration/template_reference/> describes. A template that needs
//! another function, such as `query`, is refused when it is loaded.

use std::fmt;
use std::sync::{Arc, LazyLock};

use aklight_common::labels::Labels;
use aklight_common::text::shorten;
use gotmpl::parse::{BranchNode, CommandNode, Expr, ListNode, Node, PipeNode};
use gotmpl::{TemplateError, Value};

/// Defines the variables of every template.
const PRELUDE: &str = "{{$labels := .Labels}}{{$value := .Value}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}";

/// The library returns the syntax tree only of a template that has a name.
const NAME: &str = "rule";

/// The maximum length of an expanded template, in characters. It is stored with each alert.
const TEXT_CHARS_MAX: usize = 2_000;

/// The functions of the language itself.
const BUILT_IN_FUNCTIONS: [&str; 17] = [
    "and", "eq", "ge", "gt", "html", "js", "le", "len", "lt", "ne", "not", "or", "print", "printf",
    "println", "slice", "urlquery",
];

type Function = fn(&[Value]) -> Option<Value>;

/// Each function returns `None` for arguments that it does not accept.
const FUNCTIONS: [(&str, Function); 12] = [
    ("humanize", |args| format_number(args, humanize)),
    ("humanize1024", |args| {
        format_number(args, |it| {
            scale_down(it, 1024.0, &["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"])
        })
    }),
    ("humanizeDuration", |args| format_number(args, humanize_duration)),
    ("humanizePercentage", |args| Some(text(significant(number(args)? * 100.0) + "%"))),
    ("humanizeTimestamp", |args| format_number(args, humanize_timestamp)),
    ("index", |args| match args {
        // In Go, a map of strings has an empty string for a missing key.
        [Value::Map(map), Value::String(key)] => {
            Some(map.get(key).cloned().unwrap_or_else(|| text("")))
        }
        _ => None,
    }),
    ("match", |args| {
        strings(args).and_then(|[pattern, input]| {
            Some(Value::Bool(regex_lite::Regex::new(pattern).ok()?.is_match(input)))
        })
    }),
    ("reReplaceAll", |args| {
        let [pattern, replacement, input] = strings(args)?;
        Some(text(regex_lite::Regex::new(pattern).ok()?.replace_all(input, replacement)))
    }),
    ("stripPort", |args| strings(args).map(|[address]| text(strip_port(address)))),
    ("title", |args| strings(args).map(|[input]| text(title_case(input)))),
    ("toLower", |args| strings(args).map(|[input]| text(input.to_lowercase()))),
    ("toUpper", |args| strings(args).map(|[input]| text(input.to_uppercase()))),
];

/// A template that has been checked.
#[derive(Clone)]
pub struct Template {
    source: String,
    /// `None` if the source is plain text.
    compiled: Option<Arc<gotmpl::Template>>,
}

impl Template {
    /// Parses a template, or returns what is wrong with it.
    pub fn parse(source: &str) -> Result<Self, String> {
        if !source.contains("{{") {
            return Ok(Self { source: source.to_owned(), compiled: None });
        }
        let parsed = gotmpl::Template::new(NAME).parse(&format!("{PRELUDE}{source}"));
        let parsed = parsed.map_err(|error| match error {
            TemplateError::Parse { message, .. } | TemplateError::Lex { message, .. } => message,
            other => other.to_string(),
        })?;
        let mut compiled = gotmpl::Template::new("");
        if let Some(mut tree) = parsed.lookup(NAME).cloned() {
            prepare_list(&mut tree)?;
            compiled = compiled.add_parse_tree(NAME, tree);
        }
        for (name, function) in FUNCTIONS {
            let error = move |args: &[Value]| {
                TemplateError::Exec(format!("{name} does not accept {args:?}"))
            };
            compiled = compiled.func(name, move |args| function(args).ok_or_else(|| error(args)));
        }
        Ok(Self { source: source.to_owned(), compiled: Some(Arc::new(compiled)) })
    }

    /// Returns the template as it was written.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Expands the template for a series. An error becomes the text, as in Prometheus, so that the alert is still sent.
    pub fn expand(&self, labels: &Labels, value: f64) -> String {
        let expanded = self.compiled.as_ref().map_or_else(
            || self.source.clone(),
            |compiled| {
                let map = |labels: &Labels| {
                    Value::Map(Arc::new(
                        labels.iter().map(|(name, value)| (name.into(), text(value))).collect(),
                    ))
                };
                let fields = [
                    ("Labels", map(labels)),
                    ("Value", Value::Float(value)),
                    ("ExternalLabels", map(&Labels::default())),
                    ("ExternalURL", text("")),
                ];
                let data = Value::Map(Arc::new(
                    fields.into_iter().map(|(name, value)| (name.into(), value)).collect(),
                ));
                compiled
                    .execute_template_to_string(NAME, &data)
                    .unwrap_or_else(|error| format!("<error expanding template: {error}>"))
            },
        );
        shorten(&expanded, TEXT_CHARS_MAX, |_| 1).into_owned()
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

/// Checks that all functions exist, which the library would only do at an expansion, and reads labels through `index`,
/// because the library has no empty string for a missing one.
fn prepare_list(list: &mut ListNode) -> Result<(), String> {
    list.nodes.iter_mut().try_for_each(|node| match node {
        Node::List(list) => prepare_list(list),
        Node::Action(action) => prepare_pipe(&mut action.pipe),
        Node::If(branch) | Node::Range(branch) | Node::With(branch) => {
            let BranchNode { pipe, body, else_body, .. } = branch;
            prepare_pipe(pipe)
                .and_then(|()| [body].into_iter().chain(else_body).try_for_each(prepare_list))
        }
        Node::Template(_) | Node::Define(_) => Err("named templates are not supported".to_owned()),
        Node::Text(_) | Node::Break(_) | Node::Continue(_) => Ok(()),
    })
}

fn prepare_pipe(pipe: &mut PipeNode) -> Result<(), String> {
    pipe.commands.iter_mut().flat_map(|command| &mut command.args).try_for_each(prepare_expr)
}

fn prepare_expr(expr: &mut Expr) -> Result<(), String> {
    let label = match expr {
        Expr::Identifier(_, name)
            if !BUILT_IN_FUNCTIONS.contains(&&**name)
                && FUNCTIONS.iter().all(|it| it.0 != &**name) =>
        {
            let names = FUNCTIONS.map(|it| it.0).join(", ");
            return Err(format!(
                "the function '{name}' is not supported: use those of Go, or {names}"
            ));
        }
        Expr::Pipe(_, pipe) => return prepare_pipe(pipe),
        Expr::Chain(_, inner, _) => return prepare_expr(inner),
        Expr::Variable(_, name, path) if matches!(&**name, "$labels" | "$externalLabels") => {
            path.pop()
        }
        Expr::Field(_, path) if path.len() == 2 && path[0].ends_with("Labels") => path.pop(),
        _ => None,
    };
    if let Some(label) = label {
        let pos = expr.pos();
        let args = vec![
            Expr::Identifier(pos, "index".into()),
            expr.clone(),
            Expr::String(pos, label.as_str().into()),
        ];
        *expr = Expr::Pipe(
            pos,
            PipeNode {
                pos,
                decl: Vec::new(),
                commands: vec![CommandNode { pos, args }],
                is_assign: false,
            },
        );
    }
    Ok(())
}

fn text(text: impl AsRef<str>) -> Value {
    Value::String(text.as_ref().into())
}

fn strings<const N: usize>(args: &[Value]) -> Option<[&str; N]> {
    args.iter().map(Value::as_str).collect::<Option<Vec<_>>>()?.try_into().ok()
}

fn number(args: &[Value]) -> Option<f64> {
    match args {
        [Value::String(text)] => text.parse().ok(),
        [value] => value.as_float(),
        _ => None,
    }
}

fn format_number(args: &[Value], format: fn(f64) -> String) -> Option<Value> {
    number(args)
        .map(|value| text(if value.is_finite() { format(value) } else { significant(value) }))
}

/// Formats a number with four significant digits.
fn significant(value: f64) -> String {
    static FORMAT: LazyLock<Option<gotmpl::Template>> =
        LazyLock::new(|| gotmpl::Template::new("").parse(r#"{{printf "%.4g" .}}"#).ok());
    // The library spells the infinities as Rust does.
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    FORMAT
        .as_ref()
        .and_then(|it| it.execute_to_string(&Value::Float(value)).ok())
        .unwrap_or_default()
}

fn scale_down(mut value: f64, base: f64, prefixes: &[&str]) -> String {
    let mut prefix = "";
    for larger in prefixes {
        if value.abs() >= base {
            (value, prefix) = (value / base, larger);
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
            (value, prefix) = (value * 1000.0, smaller);
        }
    }
    significant(value) + prefix
}

fn humanize_duration(seconds: f64) -> String {
    let (sign, whole) = (if seconds < 0.0 { "-" } else { "" }, seconds.abs() as u64);
    let parts = [
        (whole / 86_400, 'd'),
        (whole / 3600 % 24, 'h'),
        (whole / 60 % 60, 'm'),
        (whole % 60, 's'),
    ];
    let parts: Vec<_> = parts
        .iter()
        .skip_while(|part| part.0 == 0)
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    if whole < 60 { humanize(seconds) + "s" } else { sign.to_owned() + &parts.join(" ") }
}

fn humanize_timestamp(seconds: f64) -> String {
    let time = jiff::Timestamp::from_millisecond((seconds * 1000.0) as i64);
    time.map_or_else(
        |_| significant(seconds),
        |time| time.strftime("%Y-%m-%d %H:%M:%S%.f +0000 UTC").to_string(),
    )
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
            word.chars().take(1).flat_map(char::to_uppercase).chain(word.chars().skip(1))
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
            ("{{ $labels.instance | stripPort }} {{ .Labels.job | title }}", 0.0, "db1 Node"),
            ("{{ $labels }} = {{ $value }}", 0.5, "map[instance:db1:9100 job:node] = 0.5"),
            (r#"<{{ $labels.none }}>{{ if eq $labels.none "" }}empty{{ end }}"#, 0.0, "<>empty"),
            ("{{ with $labels.none -}} a {{- else -}} b {{- end }}", 0.0, "b"),
            (
                r#"{{ printf "%.2f" $value }} {{ $value | humanizePercentage }}"#,
                0.12345,
                "0.12 12.35%",
            ),
            ("{{ humanize $value }} {{ humanize1024 $value }}", 1_234_567.0, "1.235M 1.177Mi"),
            ("{{ humanize $value }} {{ humanizeDuration $value }}", -0.0025, "-2.5m -2.5ms"),
            ("{{ humanizeDuration $value }}", 86_461.5, "1d 0h 1m 1s"),
            ("{{ humanize $value }}", f64::INFINITY, "+Inf"),
            ("{{ humanizeTimestamp $value }}", 1_435_065_584.5, "2015-06-23 13:19:44.5 +0000 UTC"),
            (r#"{{ reReplaceAll "(.*):.*" "${1}!" $labels.instance }}"#, 0.0, "db1!"),
        ] {
            assert_eq!(Template::parse(source).expect(source).expand(&labels, value), expected);
        }
    }

    #[test]
    fn an_unsupported_function_is_refused_in_any_branch() {
        let error = Template::parse(r#"{{ if $labels.a }}{{ (query "up") | first }}{{ end }}"#);
        assert!(error.expect_err("refused").starts_with("the function 'query' is not supported"));
        assert!(Template::parse("{{ if }").is_err());
    }
}
