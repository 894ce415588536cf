//! Settings: builds one struct from flags, the environment and a file.
//!
//! Every command of AKLight reads its settings here. A flag takes precedence over its environment variable, the
//! variable over the file that `--config` (or `AKLIGHT_CONFIG`) names, and the file over the default. The file is TOML.
//! Its keys are the long names of the flags, with `-` or `_`. An array is equivalent to a comma-separated list:
//!
//! ```toml
//! data-dir = "/var/lib/aklight"
//! listen = "127.0.0.1:7000"
//! brokers = ["broker1:7000", "broker2:7000"]
//! ```
//!
//! The file is found and read before clap runs. Each value becomes the default of its argument, so clap
//! itself applies the precedence and shows the value in `--help`. Before that, each value in the file is
//! checked separately, so that all errors in the file are reported at once, each with its line number.
//!
//! This is also the only module in the library that reads the environment. A file cannot have sections,
//! because it belongs to one command. If arguments require each other, clap checks this for flags and
//! variables, but not for values from the file. Settings cannot be changed while a process runs.
#![expect(
    clippy::disallowed_methods,
    reason = "reads the arguments, variables and settings file of every program"
)]

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{env, fs};

use bytesize::ByteSize;
use clap::builder::Resettable;
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, Parser};
use toml::de::{DeTable, DeValue};

/// The exit code of a command that succeeded.
pub const EXIT_SUCCESS: u8 = 0;
/// The exit code of a command that failed.
pub const EXIT_FAILED: u8 = 1;
/// The exit code of a command with a usage error.
pub const EXIT_USAGE: u8 = 2;
/// The exit code of a command that was stopped with Ctrl-C. As in shells, it is 128 plus the number of
/// SIGINT. A command that is stopped with SIGTERM exits with [`EXIT_SUCCESS`] instead, because service
/// managers use that signal for a normal stop.
pub const EXIT_INTERRUPTED: u8 = 130;

/// The flag that names the settings file, and the environment variable of this flag.
const CONFIG_FLAG: &str = "config";
const CONFIG_ENV: &str = "AKLIGHT_CONFIG";

/// Variables that are refused, each with the one to use instead. Other unknown variables are ignored. Ignoring these
/// would leave a broker without authentication, or lose data that the user meant to keep.
const REFUSED_VARIABLES: [(&str, &str); 5] = [
    ("AKLIGHT_CLOSED", "AKLIGHT_REQUIRE_AUTH"),
    ("AKLIGHT_FSYNC_INTERVAL_MS", "AKLIGHT_FSYNC_INTERVAL"),
    ("AKLIGHT_RETENTION_BYTES", "AKLIGHT_RETENTION_SIZE"),
    ("AKLIGHT_RETENTION_HOURS", "AKLIGHT_RETENTION"),
    ("AKLIGHT_SPOOL_BYTES", "AKLIGHT_SPOOL_SIZE"),
];

/// Warnings about secrets that were given on the command line, where every user of the host can read
/// them. The warnings are kept here until they can be logged, because logging is set up only after the
/// settings are read.
static SECRET_WARNINGS: OnceLock<Vec<String>> = OnceLock::new();

/// Returns the warnings about secrets on the command line.
pub(crate) fn secret_warnings() -> &'static [String] {
    SECRET_WARNINGS.get().map_or(&[], Vec::as_slice)
}

/// Reads the settings of this process. If they are invalid, prints the errors and ends the process with [`EXIT_USAGE`].
/// After `--help` or `--version` it ends the process with [`EXIT_SUCCESS`].
pub fn parse<T: Parser>() -> T {
    parse_with(T::command())
}

/// Like [`parse`], with a variant of `T`'s command that has the same arguments.
pub fn parse_with<T: Parser>(command: Command) -> T {
    parse_args(command, env::args_os().collect()).unwrap_or_else(|error| error.exit())
}

/// Reads settings from three sources: the given arguments, the environment, and the settings file. The
/// first argument is the program's name. The path of the file comes from the arguments or the
/// environment.
///
/// # Errors
/// The errors, in the form in which clap shows them.
pub fn parse_from<T: Parser>(
    args: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<T, clap::Error> {
    parse_args(T::command(), args.into_iter().map(Into::into).collect())
}

fn parse_args<T: Parser>(command: Command, args: Vec<OsString>) -> Result<T, clap::Error> {
    let mut command = with_config_flag(command);
    if let Some(file) = config_file(&args) {
        let path = subcommand_path(&command, &args);
        let defaults = read_file(&command_chain(&command, &path), &file)
            .map_err(|errors| command.error(ErrorKind::InvalidValue, errors.join("\n  ")))?;
        command = with_defaults(command, &path, &defaults);
    }

    let mut matches = command.try_get_matches_from_mut(args)?;
    for (name, replacement) in REFUSED_VARIABLES {
        // Docker Compose passes variables that are not set as empty strings.
        if env::var_os(name).is_some_and(|value| !value.is_empty()) {
            let message = format!("{name} is not supported: remove it, and set {replacement}");
            return Err(command.error(ErrorKind::UnknownArgument, message));
        }
    }

    // `SECRET_WARNINGS` holds warnings about secrets on the command line. If a process reads its settings again, `set`
    // fails and the first warnings are kept.
    let _ = SECRET_WARNINGS.set(secrets_on_command_line(&command, &matches));
    T::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

/// Returns a warning for each secret on the command line. A flag is treated as a secret if it has a
/// counterpart that ends in `-file`. For example, `--webhook-url` has the counterpart
/// `--webhook-url-file`.
fn secrets_on_command_line(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let longs: Vec<&str> = command.get_arguments().filter_map(Arg::get_long).collect();
    let mut warnings = Vec::new();
    for arg in command.get_arguments() {
        let Some(long) = arg.get_long() else {
            continue;
        };
        let file = format!("{long}-file");
        let source = matches.value_source(arg.get_id().as_str());
        if source == Some(ValueSource::CommandLine) && longs.contains(&file.as_str()) {
            let variable = arg.get_env().unwrap_or_default().to_string_lossy();
            warnings.push(format!(
                "every user of this host can read --{long} in the process list: specify a file with --{file}, or set {variable}"
            ));
        }
    }

    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        warnings.extend(secrets_on_command_line(command, matches));
    }
    warnings
}

/// Adds `--config` to the command and all its subcommands. [`parse`] does this by itself, so call this
/// function only to render help, completions or manual pages.
#[must_use]
pub fn with_config_flag(command: Command) -> Command {
    command.arg(
        Arg::new(CONFIG_FLAG)
            .long(CONFIG_FLAG)
            .value_name("FILE")
            .env(CONFIG_ENV)
            .global(true)
            .value_parser(clap::value_parser!(PathBuf))
            .help_heading("Common options")
            .help("Settings from a TOML file: its keys are the flags' long names"),
    )
}

/// Whether colours are turned off: `NO_COLOR` is set and not empty (<https://no-color.org>).
#[must_use]
pub fn no_color() -> bool {
    env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

/// Returns the value of `RUST_LOG`, unless it is empty.
pub(crate) fn rust_log() -> Option<String> {
    env::var("RUST_LOG").ok().filter(|value| !value.is_empty())
}

/// Returns the path of the settings file. A path in the arguments takes precedence over a path in the
/// environment.
fn config_file(args: &[OsString]) -> Option<PathBuf> {
    let mut path = None;
    let mut args = args.iter().skip(1);
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("--") => break,
            Some("--config") => path = args.next().map(PathBuf::from).or(path),
            Some(text) => {
                path = text.strip_prefix("--config=").map(PathBuf::from).or(path);
            }
            None => {}
        }
    }

    path.or_else(|| {
        env::var_os(CONFIG_ENV)
            .filter(|path| !path.is_empty())
            .map(PathBuf::from)
    })
}

/// Returns the names of the subcommands that the arguments choose, the outermost first.
fn subcommand_path(command: &Command, args: &[OsString]) -> Vec<String> {
    let mut path = Vec::new();
    let mut current = command;
    let mut args = args.iter().skip(1).filter_map(|arg| arg.to_str());
    while let Some(text) = args.next() {
        if let Some(long) = text.strip_prefix("--") {
            if find_arg(&[current], long).is_some_and(|(_, arg)| arg.get_action().takes_values())
                || long == CONFIG_FLAG
            {
                args.next();
            }
        } else if let Some(next) = current.find_subcommand(text) {
            path.push(next.get_name().to_owned());
            current = next;
        }
    }
    path
}

/// The values of a settings file, keyed by the long name of the argument whose default they replace.
type DefaultOverrides = BTreeMap<String, Vec<String>>;

/// Returns `text` with `unit` appended if it is a number, and unchanged otherwise. Used for arguments whose unit is
/// optional, as in `aklight stress cpu 5`.
#[must_use]
pub fn with_default_unit(text: &str, unit: &str) -> String {
    let is_number = text.parse::<f64>().is_ok();
    format!("{text}{}", if is_number { unit } else { "" })
}

/// Parses a size, such as `1.5GiB`, for a setting in which 0 removes the limit.
///
/// # Errors
/// When the text is not a size, or is a fraction of a byte, which would be rounded to 0.
pub fn parse_size_limit(text: &str) -> Result<ByteSize, String> {
    let size: ByteSize = text.parse()?;
    if size.0 == 0 && text.contains(|digit| ('1'..='9').contains(&digit)) {
        return Err("this is less than one byte: add a unit, or write 0 for no limit".to_owned());
    }
    Ok(size)
}

/// Reads the settings file for the command that the user chose. If the file has errors, returns all of them.
fn read_file(commands: &[&Command], file: &Path) -> Result<DefaultOverrides, Vec<String>> {
    let name = file.display();
    let text = fs::read_to_string(file)
        .map_err(|error| vec![format!("the settings file {name} cannot be read: {error}")])?;
    let table = DeTable::parse(&text).map_err(|error| {
        let line = error.span().map_or(1, |span| line_of(&text, span.start));
        vec![format!(
            "{name}:{line}: this is not valid TOML: {}",
            error.message()
        )]
    })?;

    let mut values = DefaultOverrides::new();
    let mut errors = Vec::new();
    for (key, value) in table.get_ref() {
        let location = format!("{name}:{}", line_of(&text, key.span().start));
        let long = key.get_ref().replace('_', "-");
        let Some((owner, arg)) = find_arg(commands, &long) else {
            errors.push(format!(
                "{location}: {}",
                unknown_key_error(key.get_ref(), commands)
            ));
            continue;
        };

        let checked = to_arg_values(value.get_ref()).and_then(|list| {
            let list = join_for_arg(arg, list);
            check_values(owner, arg, &list)?;
            Ok(list)
        });
        match checked {
            Ok(list) if values.contains_key(&long) => errors.push(format!(
                "{location}: {long} is set twice (also by {} to {})",
                key.get_ref(),
                list.join(",")
            )),
            Ok(list) => {
                values.insert(long, list);
            }
            Err(reason) => errors.push(format!("{location}: {long}: {reason}")),
        }
    }

    if errors.is_empty() {
        Ok(values)
    } else {
        Err(errors)
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    1 + text.as_bytes()[..offset.min(text.len())]
        .iter()
        .filter(|byte| **byte == b'\n')
        .count()
}

/// Returns the root command, followed by the nested subcommands that `path` names.
fn command_chain<'a>(command: &'a Command, path: &[String]) -> Vec<&'a Command> {
    let mut commands = vec![command];
    for name in path {
        commands.extend(commands.last().and_then(|last| last.find_subcommand(name)));
    }
    commands
}

/// Finds the argument with the name `long`, if a settings file may set it. `commands` holds the root
/// command and the chosen subcommands, the outermost first. If several have such an argument, the innermost is used.
fn find_arg<'a>(commands: &[&'a Command], long: &str) -> Option<(&'a Command, &'a Arg)> {
    let has_name = |arg: &&Arg| arg.get_long() == Some(long);
    commands
        .iter()
        .rev()
        .find_map(|command| Some((*command, settable_args(command).find(has_name)?)))
}

fn settable_args(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| {
        let is_help_or_version = matches!(
            arg.get_action(),
            ArgAction::Help | ArgAction::HelpShort | ArgAction::HelpLong | ArgAction::Version
        );
        !is_help_or_version && arg.get_long().is_some_and(|long| long != CONFIG_FLAG)
    })
}

fn unknown_key_error(key: &str, commands: &[&Command]) -> String {
    let candidates: Vec<&str> = commands
        .iter()
        .flat_map(|command| settable_args(command))
        .filter_map(Arg::get_long)
        .collect();
    let input = key.replace('_', "-");
    match nearest(&input, &candidates) {
        Some(suggestion) => format!("unknown setting '{key}': did you mean '{suggestion}'?"),
        None if candidates.is_empty() => {
            format!("unknown setting '{key}': this command has no settings")
        }
        None => format!(
            "unknown setting '{key}': the settings are {}",
            candidates.join(", ")
        ),
    }
}

/// Returns the directory in which a program keeps its data if the user names no directory. The result does not depend
/// on the directory in which the program is started. For a service, systemd sets the directory (`StateDirectory=`).
/// Otherwise it is `/var/lib/aklight` for root and `~/.local/state/aklight` for other users, as in
/// <https://specifications.freedesktop.org/basedir-spec/latest/>.
#[must_use]
pub fn state_dir() -> PathBuf {
    let env_dir = |name: &str| {
        env::var_os(name)
            .map(PathBuf::from)
            .filter(|dir| dir.is_absolute())
    };
    if let Some(dir) = env_dir("STATE_DIRECTORY") {
        return dir;
    }
    if nix::unistd::geteuid().is_root() {
        return PathBuf::from("/var/lib/aklight");
    }
    let state = env_dir("XDG_STATE_HOME").or_else(|| Some(env_dir("HOME")?.join(".local/state")));
    state.unwrap_or_else(env::temp_dir).join("aklight")
}

/// Returns the directory that an environment variable names, if the variable is set. A command uses this to find the
/// files of another command, such as the data directory of a broker.
#[must_use]
pub fn dir_from_env(variable: &str) -> Option<PathBuf> {
    env::var_os(variable)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

/// Returns the known name that is most similar to a mistyped one.
///
/// The edit distance may be a third of the length, or 2 if that is more. A less similar name would mislead users.
#[must_use]
pub fn nearest<'a>(input: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let max_distance = (input.chars().count() / 3).max(2);
    candidates
        .iter()
        .map(|name| (edit_distance(input, name), *name))
        .filter(|(edit_distance, _)| *edit_distance <= max_distance)
        .min()
        .map(|(_, name)| name)
}

/// Returns the Levenshtein distance.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, a_char) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, b_char) in b.iter().enumerate() {
            let change = diagonal + usize::from(a_char != *b_char);
            diagonal = row[j + 1];
            row[j + 1] = change.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}

/// Returns a value as it would be typed on the command line: one text, or several for an array.
fn to_arg_values(value: &DeValue<'_>) -> Result<Vec<String>, String> {
    match value {
        DeValue::String(text) => Ok(vec![text.to_string()]),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map(|number| vec![number.to_string()])
            .map_err(|_| format!("{} is too large a number", number.as_str())),
        DeValue::Float(number) => Ok(vec![number.as_str().to_owned()]),
        DeValue::Boolean(flag) => Ok(vec![flag.to_string()]),
        DeValue::Datetime(datetime) => Ok(vec![datetime.to_string()]),
        DeValue::Array(items) => {
            let mut list = Vec::new();
            for item in items {
                match item.get_ref() {
                    DeValue::Array(_) | DeValue::Table(_) => {
                        return Err("a list may only contain plain values".to_owned());
                    }
                    value => list.extend(to_arg_values(value)?),
                }
            }
            Ok(list)
        }
        DeValue::Table(_) => {
            Err("sections are not supported: write the keys at the top of the file".to_owned())
        }
    }
}

/// Returns the values in the form that the flag `arg` expects: separate if the flag is repeated for each value, and
/// otherwise joined with commas.
fn join_for_arg(arg: &Arg, list: Vec<String>) -> Vec<String> {
    let repeated =
        matches!(arg.get_action(), ArgAction::Append) && arg.get_value_delimiter().is_none();
    if repeated { list } else { vec![list.join(",")] }
}

/// Checks whether the values in `list` are valid for `arg`, without considering any other argument.
fn check_values(owner: &Command, arg: &Arg, list: &[String]) -> Result<(), String> {
    if !arg.get_action().takes_values() {
        return match list {
            [value] if value == "true" || value == "false" => Ok(()),
            _ => Err("this must be true or false".to_owned()),
        };
    }

    let long = arg.get_long().unwrap_or_default();
    let isolated = owner
        .clone()
        .mut_args(|arg| {
            arg.required(false)
                .env(Resettable::<clap::builder::OsStr>::Reset)
        })
        .subcommand_required(false)
        .no_binary_name(true);
    let args = list.iter().map(|value| format!("--{long}={value}"));
    let Err(error) = isolated.try_get_matches_from(args) else {
        return Ok(());
    };

    let is_value_error = matches!(
        error.kind(),
        ErrorKind::InvalidValue
            | ErrorKind::ValueValidation
            | ErrorKind::InvalidUtf8
            | ErrorKind::NoEquals
            | ErrorKind::WrongNumberOfValues
            | ErrorKind::TooManyValues
            | ErrorKind::TooFewValues
    );

    // Other errors, such as a conflict or a missing argument, are not caused by this value.
    if !is_value_error || error.get(ContextKind::InvalidArg).is_none() {
        return Ok(());
    }

    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let text = text.split("\n\n").next().unwrap_or_default();
    Err(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Sets each value in `defaults` as the default of the argument that it belongs to. This is done for
/// `command` and for the subcommands in `path`.
fn with_defaults(mut command: Command, path: &[String], defaults: &DefaultOverrides) -> Command {
    command = command.mut_args(|arg| {
        let Some(list) = arg.get_long().and_then(|long| defaults.get(long)) else {
            return arg;
        };
        // An argument is a secret if `--help` hides the value of its environment variable. In that case,
        // `--help` must also hide the default value, which comes from the settings file.
        let hidden = arg.is_hide_env_values_set() || arg.is_hide_default_value_set();
        arg.required(false)
            .hide_default_value(hidden)
            .default_values(list)
    });
    match path.split_first() {
        Some((next, rest)) => {
            command.mut_subcommand(next, |sub| with_defaults(sub, rest, defaults))
        }
        None => command,
    }
}

#[cfg(test)]
mod tests;
