//! Pins the names that serde writes and reads.
//!
//! Renaming a field or a variant still compiles, and with `#[serde(default)]` the stored value is then dropped without
//! an error. This check describes every type that derives `Serialize` or `Deserialize` in one line, and compares the
//! lines with a snapshot. A line has the serialized names in their order, on which postcard depends, and no Rust name.
//! A changed line of a stored type means that the version of its format must be raised.

use std::collections::BTreeMap;
use std::fs;

use heck::{ToKebabCase, ToLowerCamelCase, ToShoutySnakeCase, ToSnakeCase, ToUpperCamelCase};
use syn::ext::IdentExt;
use syn::punctuated::Punctuated;
use syn::visit::{self, Visit};
use syn::{Attribute, Expr, ExprLit, Fields, Ident, Lit, Meta, Token};

use crate::source::{is_test_only, production_files, read, root};

const SNAPSHOT: &str = "tests/fixtures/serialized-names.txt";

/// The options whose values are part of the format. The values of the others name Rust items.
const FORMAT_VALUES: [&str; 3] = ["alias", "content", "tag"];

/// The options of the `#[serde(…)]` attributes of a type, a variant or a field.
struct SerdeOptions(Vec<(String, String)>);

impl SerdeOptions {
    fn new(attributes: &[Attribute]) -> Self {
        let mut options = Vec::new();
        for attribute in attributes
            .iter()
            .filter(|attribute| attribute.path().is_ident("serde"))
        {
            let list = attribute.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated);
            for meta in list.expect("serde options") {
                let key = meta.path().get_ident().expect("an option").to_string();
                let value = match &meta {
                    Meta::NameValue(pair) => match &pair.value {
                        Expr::Lit(ExprLit {
                            lit: Lit::Str(text),
                            ..
                        }) => text.value(),
                        _ => panic!("the value of the serde option {key} is not a string"),
                    },
                    Meta::Path(_) => String::new(),
                    Meta::List(_) => panic!("this check does not support serde's {key}(…)"),
                };
                options.push((key, value));
            }
        }
        options.sort();
        Self(options)
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(name, _)| name == key)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the serialized name of a variant or a field. `case` is the `rename_all` that applies.
    fn name(&self, ident: &Ident, case: Option<&str>) -> String {
        let name = ident.unraw().to_string();
        match (self.get("rename"), case) {
            (Some(name), _) => name.to_owned(),
            (None, None) => name,
            (None, Some("lowercase")) => name.to_lowercase(),
            (None, Some("UPPERCASE")) => name.to_uppercase(),
            (None, Some("snake_case")) => name.to_snake_case(),
            (None, Some("SCREAMING_SNAKE_CASE")) => name.to_shouty_snake_case(),
            (None, Some("kebab-case")) => name.to_kebab_case(),
            (None, Some("camelCase")) => name.to_lower_camel_case(),
            (None, Some("PascalCase")) => name.to_upper_camel_case(),
            (None, Some(case)) => panic!("this check does not support rename_all = {case:?}"),
        }
    }

    /// Returns the options that are not about names, such as `[default]`.
    fn suffix(&self) -> String {
        let options = self.0.iter().filter(|(key, _)| !key.starts_with("rename"));
        let describe = |(key, value): &(String, String)| match FORMAT_VALUES.contains(&&**key) {
            true => format!("[{key}={value}]"),
            false => format!("[{key}]"),
        };
        options.map(describe).collect()
    }
}

/// Returns `None` for a field that is not serialized.
fn describe_field(field: &syn::Field, case: Option<&str>) -> Option<String> {
    let options = SerdeOptions::new(&field.attrs);
    if options.get("skip").is_some() {
        return None;
    }

    let name = match &field.ident {
        Some(ident) if options.get("flatten").is_none() => options.name(ident, case),
        _ => "_".to_owned(),
    };
    Some(name + &options.suffix())
}

fn describe_fields(fields: &Fields, case: Option<&str>) -> String {
    if matches!(fields, Fields::Unit) {
        return String::new();
    }
    let descriptions: Vec<_> = fields
        .iter()
        .filter_map(|field| describe_field(field, case))
        .collect();
    format!("({})", descriptions.join(" "))
}

fn describe_variant(variant: &syn::Variant, enum_options: &SerdeOptions) -> String {
    let options = SerdeOptions::new(&variant.attrs);
    let name = match enum_options.get("untagged") {
        Some(_) => "_".to_owned(),
        None => options.name(&variant.ident, enum_options.get("rename_all")),
    };
    let case = options
        .get("rename_all")
        .or(enum_options.get("rename_all_fields"));
    name + &options.suffix() + &describe_fields(&variant.fields, case)
}

fn derives_serde(attributes: &[Attribute]) -> bool {
    let lists = attributes
        .iter()
        .filter_map(|attribute| attribute.meta.require_list().ok());
    let mut derives = lists.filter(|list| list.path.is_ident("derive"));
    derives.any(|list| list.tokens.to_string().to_lowercase().contains("serialize"))
}

/// Collects the description of each serialized type, with the file and the name of the type.
#[derive(Default)]
struct FormatCollector {
    path: String,
    formats: BTreeMap<String, String>,
}

impl Visit<'_> for FormatCollector {
    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if !is_test_only(&item.attrs) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_struct(&mut self, item: &syn::ItemStruct) {
        if derives_serde(&item.attrs) {
            let options = SerdeOptions::new(&item.attrs);
            let fields = describe_fields(&item.fields, options.get("rename_all"));
            let line = format!("struct{} {fields}", options.suffix());
            self.formats
                .insert(line, format!("{} in {}", item.ident, self.path));
        }
    }

    fn visit_item_enum(&mut self, item: &syn::ItemEnum) {
        if !derives_serde(&item.attrs) {
            return;
        }
        let options = SerdeOptions::new(&item.attrs);
        let variants: Vec<_> = item
            .variants
            .iter()
            .map(|variant| describe_variant(variant, &options))
            .collect();
        let line = format!("enum{} {}", options.suffix(), variants.join(" | "));
        self.formats
            .insert(line, format!("{} in {}", item.ident, self.path));
    }
}

#[test]
fn serialized_names_match_the_snapshot() {
    let mut collector = FormatCollector::default();
    // Parsing all files would take ten times as long.
    for file in production_files()
        .iter()
        .filter(|file| file.text.contains("erialize"))
    {
        collector.path.clone_from(&file.path);
        collector.visit_file(&file.parse());
    }

    let mut formats = collector.formats;
    if std::env::var_os("UPDATE_SNAPSHOTS").is_some() {
        let lines: String = formats.keys().map(|line| format!("{line}\n")).collect();
        fs::write(root().join(SNAPSHOT), lines).expect("a writable snapshot");
    }

    let snapshot = read(SNAPSHOT);
    let removed = snapshot
        .lines()
        .filter(|line| formats.remove(*line).is_none());
    let mut changes: Vec<_> = removed.map(|line| format!("- {line}")).collect();
    changes.extend(
        formats
            .iter()
            .map(|(line, origin)| format!("+ {line}    <- {origin}")),
    );
    assert!(
        changes.is_empty(),
        "serialized names differ from {SNAPSHOT}:\n{}\nIf such a type is stored, or sent between brokers, \
         raise the version of its format (docs/internals/formats.md). Then run this test with UPDATE_SNAPSHOTS=1.",
        changes.join("\n")
    );
}
