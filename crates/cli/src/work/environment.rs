//! The environment variables of a command: those inherited from the worker, and those that describe the message.
//!
//! A sender chooses the attributes, so their names get a prefix and cannot replace a variable such as `PATH`. The
//! command inherits none of the worker's `AKLIGHT_…` variables except those in [`INHERITED`], because many of them hold
//! a secret or say where to find one.
#![expect(
    clippy::disallowed_methods,
    reason = "finds a command in PATH, and hides keys from it"
)]

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use aklight_common::queue::{QueueName, Receipt, header};
use aklight_common::record::RecordAttributes;
use anyhow::ensure;
use nix::unistd::{AccessFlags, access};

/// The worker's `AKLIGHT_…` variables that a command inherits. They say how to reach the brokers, so that the command
/// can send messages itself.
const INHERITED: [&str; 3] = ["AKLIGHT_BROKERS", "AKLIGHT_HTTP", "AKLIGHT_CA"];

/// The maximum total size of the variables that describe a message, counting names and values. Linux always allows
/// twice this size for a program's arguments and environment together. So a large message cannot prevent the command
/// from starting.
const ENV_BYTES_MAX: usize = 64 << 10;

/// The headers that the broker sets on a dead letter.
const DEAD_LETTER_HEADERS: [&str; 4] = [
    header::FROM,
    header::REASON,
    header::ATTEMPTS,
    header::HISTORY,
];

/// The directories that the C library searches if `PATH` is not set.
const PATH_DEFAULT: &str = "/bin:/usr/bin";

/// The variables that describe a message.
#[derive(Debug, Default)]
pub struct MessageEnv {
    pub values: BTreeMap<String, OsString>,
    /// The names of the variables that were omitted. A variable is omitted if its value has a NUL byte, if it would
    /// exceed `ENV_BYTES_MAX`, or if its name is already in use.
    pub omitted: Vec<String>,
    bytes: usize,
}

impl MessageEnv {
    pub fn new(
        queue: &QueueName,
        receipt: Receipt,
        group: &[u8],
        attributes: RecordAttributes<'_>,
    ) -> Self {
        let mut variables = Self::default();
        variables.set("AKLIGHT_QUEUE".to_owned(), queue.as_str().as_bytes());
        variables.set(
            "AKLIGHT_MESSAGE_ID".to_owned(),
            receipt.id.to_string().as_bytes(),
        );
        variables.set(
            "AKLIGHT_ATTEMPT".to_owned(),
            receipt.attempt.to_string().as_bytes(),
        );
        variables.set("AKLIGHT_GROUP".to_owned(), group);

        for (name, value) in attributes.headers() {
            match name.strip_prefix('$') {
                None => variables.set(format!("AKLIGHT_ATTR_{}", to_variable_name(name)), value),
                Some(rest) if DEAD_LETTER_HEADERS.contains(&name) => {
                    variables.set(format!("AKLIGHT_DEAD_{}", to_variable_name(rest)), value);
                }
                Some(_) => {}
            }
        }
        variables
    }

    fn set(&mut self, name: String, value: &[u8]) {
        let bytes = self.bytes + name.len() + value.len();
        if value.contains(&0) || bytes > ENV_BYTES_MAX || self.values.contains_key(&name) {
            self.omitted.push(name);
        } else {
            self.values
                .insert(name, OsStr::from_bytes(value).to_owned());
            self.bytes = bytes;
        }
    }
}

/// Converts a header name to a variable name that every shell accepts: capital letters, digits and `_`.
fn to_variable_name(name: &str) -> String {
    let normalize = |c: char| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_uppercase()
        } else {
            '_'
        }
    };
    name.chars().map(normalize).collect()
}

/// Returns the names of the worker's variables that a command must not inherit.
pub fn withheld_variables() -> Vec<OsString> {
    let is_withheld = |name: &OsString| {
        name.as_bytes().starts_with(b"AKLIGHT_")
            && !INHERITED.iter().any(|inherited| name == inherited)
    };
    env::vars_os()
        .map(|(name, _)| name)
        .filter(is_withheld)
        .collect()
}

/// Checks that a program exists and may be run. A name without `/` is searched in `PATH`.
pub fn check_program(program: &OsStr) -> anyhow::Result<()> {
    let is_executable = |path: &Path| path.is_file() && access(path, AccessFlags::X_OK).is_ok();
    let path = PathBuf::from(program);
    let name = program.display();
    if program.as_bytes().contains(&b'/') {
        ensure!(
            path.is_file(),
            "the command {name} is not a file: check its path"
        );
        ensure!(
            is_executable(&path),
            "the command {name} may not be run: try `chmod +x {name}`"
        );
        return Ok(());
    }

    let search_path = env::var_os("PATH").unwrap_or_else(|| PATH_DEFAULT.into());
    ensure!(
        env::split_paths(&search_path).any(|dir| is_executable(&dir.join(program))),
        "the command '{name}' is not in PATH: write ./NAME for a file in this directory, and sh -c '…' for a line of shell"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use aklight_common::record::RecordAttributesBuf;

    use super::*;

    #[test]
    fn an_attribute_is_set_under_a_valid_name_or_omitted() {
        let mut attributes = RecordAttributesBuf::default();
        attributes.push("trace-id", b"4bf9");
        attributes.push("trace.id", b"second");
        attributes.push("a=ä", b"\xff\n");
        attributes.push("binary", b"a\0b");
        attributes.push("large", &[b'x'; ENV_BYTES_MAX]);
        attributes.push("$delay", b"5");
        attributes.push("$reason", b"no disk");

        let queue = "jobs".parse().expect("a name");
        let variables = MessageEnv::new(&queue, Receipt::new(17, 2), b"ada", attributes.get());
        let set = variables
            .values
            .iter()
            .map(|(name, value)| format!("{name}={}", value.display()));
        let expected = [
            "AKLIGHT_ATTEMPT=2",
            "AKLIGHT_ATTR_A__=\u{fffd}\n",
            "AKLIGHT_ATTR_TRACE_ID=4bf9",
            "AKLIGHT_DEAD_REASON=no disk",
            "AKLIGHT_GROUP=ada",
            "AKLIGHT_MESSAGE_ID=17",
            "AKLIGHT_QUEUE=jobs",
        ];
        assert_eq!(set.collect::<Vec<_>>(), expected);

        let omitted = [
            "AKLIGHT_ATTR_TRACE_ID",
            "AKLIGHT_ATTR_BINARY",
            "AKLIGHT_ATTR_LARGE",
        ];
        assert_eq!(variables.omitted, omitted);
    }
}
