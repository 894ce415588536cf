//! Tests settings as users see them: with a given command line and file, the result is a struct or
//! an error message.

use std::io::Write;

use clap::Subcommand;

use super::*;

#[derive(Debug, Parser)]
#[command(name = "ak")]
struct TestCli {
    #[command(subcommand)]
    command: TestCommand,
}

#[derive(Debug, Subcommand)]
enum TestCommand {
    Broker(BrokerFlags),
    Other,
}

#[derive(Debug, clap::Args)]
struct BrokerFlags {
    #[arg(long)]
    data_dir: PathBuf,
    #[arg(long, env = "AKLIGHT_TEST_SETTINGS_PORT", default_value_t = 7000)]
    port: u16,
    #[arg(long, value_delimiter = ',')]
    peers: Vec<String>,
    #[arg(long, default_value = "x")]
    brokers: String,
    #[arg(long)]
    pattern: Vec<String>,
    #[arg(long, env = "AKLIGHT_TEST_SETTINGS_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[arg(long)]
    quiet: bool,
    #[arg(long, requires = "quiet")]
    needs_quiet: Option<String>,
}

fn with_file(content: &str, extra_args: &[&str]) -> Result<BrokerFlags, String> {
    let mut file = tempfile::Builder::new()
        .suffix(".toml")
        .tempfile()
        .expect("a file");
    file.write_all(content.as_bytes()).expect("written");

    let path = file.path().to_str().expect("a name").to_owned();
    let mut args = vec!["ak", "broker", "--config", &path];
    args.extend(extra_args);
    match parse_from::<TestCli>(args) {
        Ok(TestCli {
            command: TestCommand::Broker(flags),
        }) => Ok(flags),
        Ok(other) => panic!("parsed as {other:?}"),
        Err(error) => {
            assert_eq!(error.exit_code(), i32::from(EXIT_USAGE));
            Err(error.to_string().replace(&path, "F"))
        }
    }
}

fn assert_error(content: &str, fragments: &[&str]) {
    let text = with_file(content, &[]).expect_err("an error");
    for part in fragments {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[test]
fn a_file_overrides_the_default_and_a_flag_the_file() {
    let flags = with_file("data_dir = '/d'\nport = 0x1b59\nquiet = true", &[]).expect("parsed");
    assert_eq!(
        (flags.data_dir, flags.port, flags.quiet),
        (PathBuf::from("/d"), 7001, true)
    );
    let flags = with_file("data-dir = '/d'\nport = 7001", &["--port", "7002"]).expect("parsed");
    assert_eq!(
        (flags.port, flags.quiet, &*flags.brokers),
        (7002, false, "x")
    );
}

/// Runs a test in another process, because all tests of a process share its environment.
fn run_with_env(test: &str, variables: &[(&str, &str)]) {
    let test_binary = env::current_exe().expect("this test");
    let run = std::process::Command::new(test_binary)
        .args([
            "--exact",
            &format!("settings::tests::{test}"),
            "--include-ignored",
        ])
        .envs(variables.iter().copied())
        .output()
        .expect("ran");
    let text = String::from_utf8_lossy(&run.stdout);
    assert!(
        run.status.success() && text.contains("1 passed"),
        "{variables:?}: {text}"
    );
}

#[test]
fn a_variable_overrides_the_file_but_not_a_flag() {
    const VARIABLE: &str = "AKLIGHT_TEST_SETTINGS_PORT";

    if env::var_os(VARIABLE).is_none() {
        return run_with_env(
            "a_variable_overrides_the_file_but_not_a_flag",
            &[(VARIABLE, "7003")],
        );
    }

    let file = "data-dir = '/d'\nport = 7001";
    assert_eq!(with_file(file, &[]).expect("parsed").port, 7003);
    assert_eq!(
        with_file(file, &["--port=7004"]).expect("parsed").port,
        7004
    );
}

#[test]
fn an_array_is_converted_to_the_list_form_of_its_flag() {
    let file = "data-dir='/d'\npeers=['a','b']\nbrokers=['c:1','d:2']\npattern=['e,f','g']";
    let flags = with_file(file, &[]).expect("parsed");
    assert_eq!(flags.peers, ["a", "b"]);
    assert_eq!(flags.brokers, "c:1,d:2");
    assert_eq!(flags.pattern, ["e,f", "g"]);
}

#[test]
fn an_unknown_key_is_reported_with_its_line_and_a_suggestion() {
    assert_error(
        "# settings\n\ndata_dri = '/d'",
        &["F:3:", "'data_dri'", "'data-dir'"],
    );
    assert_error("zzzzzzzz = 1", &["F:1:", "the settings are data-dir, port"]);
}

#[test]
fn all_errors_of_a_file_are_reported_at_once() {
    assert_error(
        "prot = 1\nport = 'many'\nquiet = 3\n[peers]\na = 1",
        &[
            "F:1:",
            "'port'?",
            "F:2: port: invalid value 'many'",
            "F:3: quiet: this must be true or false",
            "F:4: peers: sections are not supported",
        ],
    );
    assert_error("data-dir='/a'\ndata_dir='/b'", &["F:2:", "set twice"]);
}

#[test]
fn invalid_toml_names_its_line() {
    assert_error("port = 1\nport 2", &["F:2:", "not valid TOML"]);
}

#[test]
fn a_missing_file_is_named_in_the_error() {
    let error =
        parse_from::<TestCli>(["ak", "other", "--config=/no/such.toml"]).expect_err("missing");
    assert!(
        error.to_string().contains("/no/such.toml cannot be read"),
        "{error}"
    );
}

#[test]
fn a_value_is_validated_without_its_required_flags() {
    let flags = with_file("data-dir='/d'\nneeds-quiet='x'", &[]).expect("parsed");
    assert_eq!(flags.needs_quiet.as_deref(), Some("x"));
}

#[test]
fn help_shows_what_a_file_sets_but_no_secret() {
    let file = "data-dir='/d'\nport=7007\ntoken='s3cret'";
    let mut config = tempfile::NamedTempFile::new().expect("a file");
    config.write_all(file.as_bytes()).expect("written");
    let path = config.path().to_str().expect("a name");
    let help =
        parse_from::<TestCli>(["ak", "broker", "--config", path, "--help"]).expect_err("help");
    let help = help.to_string();
    assert!(
        help.contains("[default: 7007]") && !help.contains("s3cret"),
        "{help}"
    );
    assert_eq!(
        with_file(file, &[]).expect("parsed").token.as_deref(),
        Some("s3cret")
    );
}

#[test]
fn nearest_suggests_only_similar_names() {
    assert_eq!(nearest("lisen", &["listen", "listen-http"]), Some("listen"));
    assert_eq!(nearest("colour", &["listen", "port"]), None);
}
