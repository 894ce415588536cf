//! Rejects three ways of compressing code, for which clippy has no lint.

use syn::punctuated::Punctuated;
use syn::visit::{self, Visit};
use syn::{Expr, ExprClosure, ExprMethodCall, Local, Macro, Pat, PatIdent, Signature, Token};

use crate::source::files_with_extensions;

/// Collects the violations of one file.
#[derive(Default)]
struct StyleVisitor {
    /// The name of the function that began last.
    function: String,
    violations: Vec<String>,
}

impl StyleVisitor {
    fn report(&mut self, advice: &str) {
        self.violations.push(format!("{}: {advice}", self.function));
    }
}

impl Visit<'_> for StyleVisitor {
    fn visit_signature(&mut self, signature: &Signature) {
        self.function = signature.ident.to_string();
        visit::visit_signature(self, signature);
    }

    fn visit_local(&mut self, local: &Local) {
        // With `else`, the statement tests several values at once.
        if let Some(init) = &local.init
            && init.diverge.is_none()
            && matches!(local.pat, Pat::Tuple(_))
            && matches!(*init.expr, Expr::Tuple(_))
        {
            self.report("bind one name in each `let`");
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_method_call(&mut self, call: &ExprMethodCall) {
        if call.method == "filter"
            && let Some(Expr::Closure(ExprClosure { inputs, .. })) = call.args.first()
            && let Some(Pat::Wild(_)) = inputs.first()
        {
            self.report("write `if` in place of a filter that ignores its value");
        }
        visit::visit_expr_method_call(self, call);
    }

    fn visit_pat_ident(&mut self, pattern: &PatIdent) {
        if pattern.ident == "it" {
            self.report("name `it` for what it is");
        }
        visit::visit_pat_ident(self, pattern);
    }

    /// Looks into the macros whose arguments are expressions, such as `assert!` and `format!`.
    fn visit_macro(&mut self, call: &Macro) {
        let parser = Punctuated::<Expr, Token![,]>::parse_terminated;
        for argument in call.parse_body_with(parser).unwrap_or_default() {
            self.visit_expr(&argument);
        }
    }
}

fn violations(file: &syn::File) -> Vec<String> {
    let mut visitor = StyleVisitor::default();
    visitor.visit_file(file);
    visitor.violations
}

#[test]
fn each_pattern_is_found() {
    let source = "fn compressed() {
        let (first, second) = (1, 2);
        let (Some(first), Some(second)) = (first, second) else { return };
        assert!(first.filter(|_| second).is_some_and(|it| it));
    }";
    let found = violations(&syn::parse_file(source).expect("valid Rust"));
    assert_eq!(found.len(), 3, "{found:#?}");
}

#[test]
fn statements_are_ordinary() {
    let mut found = Vec::new();
    for file in files_with_extensions(&[".rs"]) {
        for violation in violations(&file.parse()) {
            found.push(format!("{}: {violation}", file.path));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}
