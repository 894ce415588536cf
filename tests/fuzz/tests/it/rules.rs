//! Checks that no template and no rule file causes a panic, or exceeds the limits on time, memory and stack.

use std::path::Path;

use aklight_common::labels::Labels;
use aklight_rules::template::{Template, no_queries};
use aklight_rules::{file, prometheus_file};

use crate::grammar::check_texts;

/// `T` stands for text with actions, `C` for a call, `V` for a value, `F` for a function and `G` for a format.
const TEMPLATES: [(char, &str); 6] = [
    ('S', r#"{{$x := "aé"}}TT"#),
    (
        'T',
        "a;TT;{{C}};{{- C -}};{{$x = C}};{{if C}}T{{else if C}}T{{else}}T{{end}};{{with C}}T{{end}};{{/* a */}};\
         {{range 99}}TT{{end}};{{range $k, $v := V}}T{{continue}}{{else}}T{{end}};{{$x = print $x $x}}",
    ),
    (
        'C',
        r#"V;F V;F V V;F V V V;C | F;printf "GG" V V;reReplaceAll "(.?)" V V;slice V V V"#,
    ),
    (
        'V',
        r#"$x;(C);(C).a;$labels;$labels.a;$value;.;$;0;1;2;-1;9223372036854775807;1e308;'é';true;nil;"$1$1";`[`"#,
    ),
    (
        'F',
        "print;println;printf;len;index;and;or;not;eq;lt;html;js;urlquery;match;title;toUpper;stripPort;humanize;humanize1024;humanizeDuration;humanizePercentage;W",
    ),
    (
        'G',
        "%v;%s;%d;%q;%x;%c;%U;%e;%g;%#v;%+08.3f;%.1s;%9000d;%.65535f;%.70000e;%.65535g;%*d;%.*f;%[2]*[1]d;%[9]s;%",
    ),
];

/// `R` stands for a rule, `K` for its keys, `C` for a condition, `D` for a duration, `N` for a number and `V` for any
/// value.
const TOML_FILES: [(char, &str); 7] = [
    ('S', "R;RS;[quiet]\nfrom = V\nto = V\nzone = V\nS"),
    (
        'R',
        "[[rule]]\nname = \"aN\"\nmatch = \"metrics/+/#\"\nfire = \"C\"\nK;[[rule]]\nname = \"bN\"\nexpr = \"rate(a[D]) > (N)\"\nK",
    ),
    (
        'K',
        ";KK;for = \"D\"\n;clear = \"C\"\n;average = \"D\"\n;increase = \"D\"\n;absent = \"D\"\n;notify = V\n;interval = \"D\"\n;severity = V\n;summary = V\n;labels = V\n;field = V\n;a.b = V\n",
    ),
    ('C', "> N;<= N%;== é;!= N;>= N MiB"),
    ('D', "1m;Ns;Nd;NhNms;N"),
    ('N', "1;0;2;0.5;-1;1e308;18446744073709551615;nan"),
    (
        'V',
        "\"critical\";N;[V,V];{a = V};\"{{$labels.é}}\";\"22:N\";'''\né''';1979-05-27",
    ),
];

/// The symbols are those of [`TOML_FILES`].
const YAML_FILES: [(char, &str); 6] = [
    (
        'S',
        "groups:\n- name: &a g\n  interval: D\n  rules:\nR;S---\nS;x: &b V\nS",
    ),
    (
        'R',
        "  - alert: aN\n    expr: rate(a[D]) > (N)\nK;  - record: b\n    expr: V\nK;RR",
    ),
    (
        'K',
        ";KK;    for: D\n;    keep_firing_for: D\n;    labels: {a: V}\n;    annotations: {summary: V}\n;    <<: V\n",
    ),
    ('D', "1m;Ns;Ny;NhNms;N"),
    ('N', "1;0;2;0.5;-1;1e308;18446744073709551615;.nan"),
    (
        'V',
        "é;N;[V,V];{a: V};'{{ ($value) }}';*a;&b [V,V];[*b,*b,*b];!!binary V;~",
    ),
];

#[test]
fn templates() {
    let labels = Labels::new([("a", "[::1]:80"), ("b", "é")]);
    bolero::check!()
        .with_test_time(crate::duration())
        .for_each(|input: &[u8]| {
            let value = f64::from_le_bytes(input.last_chunk().copied().unwrap_or_default());
            check_texts(&TEMPLATES, input, |text, budget| {
                // This name has a symbol of the grammar.
                if let Ok(template) = Template::parse(&text.replace('W', "humanizeTimestamp")) {
                    drop(
                        template
                            .expander(budget, &no_queries(), 0)
                            .expand(&labels, value),
                    );
                }
            });
        });
}

#[test]
fn rule_files() {
    let path = Path::new("rules");
    bolero::check!()
        .with_test_time(crate::duration())
        .for_each(|input: &[u8]| {
            check_texts(&TOML_FILES, input, |text, _| {
                drop(file::parse(path, text).map_err(|errors| errors.to_string()))
            });
            check_texts(&YAML_FILES, input, |text, _| {
                drop(prometheus_file::parse(path, text).map_err(|errors| errors.to_string()))
            });
        });
}
