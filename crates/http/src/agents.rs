//! Hands out the agent: its programs, the script that installs them, and the commands that run the script.
//!
//! A command holds the checksum of the script, and the script holds those of the programs. So a host runs only what
//! this broker has described to the administrator, over whatever connection or proxy it downloads. The programs and the
//! script hold no secret, and need no login.
//!
//! The directory of the programs is read for each request, because a package manager replaces it before it restarts
//! the broker. Its file `SHA256SUMS` lists the programs, and no other file is served.

use std::io;
use std::path::Path as FilePath;

use aklight_net::{host_of, is_local};
use aklight_protocol::api::{AgentUpgradeResponse, FieldError};
use aws_lc_rs::digest::{SHA256, digest};
use axum::Json;
use axum::body::Body;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use tokio::fs::{self, File};
use tokio_util::io::ReaderStream;

use crate::limits::ConnectionContext;
use crate::problem::Problem;
use crate::{HttpConfig, SharedState};

const SCRIPT_NAME: &str = "install.sh";
const SCRIPT_TEMPLATE: &str = include_str!("../../../deploy/agent/install.sh");
const UNIT: &str = include_str!("../../../deploy/agent/aklight-agent.service");

/// How much of a program is read at once, and so the most that a slow client keeps in memory.
const CHUNK_BYTES: usize = 64 << 10;

/// The programs in the directory of agents.
pub(crate) struct Agents {
    /// The lines of `SHA256SUMS`, each a checksum, two spaces and the name of a file.
    checksums: String,
}

impl Agents {
    /// Returns `None` if the directory has no agents, as after `cargo build`.
    pub(crate) async fn read(dir: &FilePath) -> Result<Option<Self>, Problem> {
        match fs::read_to_string(dir.join("SHA256SUMS")).await {
            Ok(checksums) => Ok(Some(Self { checksums })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unreadable(&error)),
        }
    }

    fn contains(&self, name: &str) -> bool {
        self.checksums
            .lines()
            .any(|line| line.split_once("  ").is_some_and(|(_, file)| file == name))
    }

    fn script(&self) -> String {
        SCRIPT_TEMPLATE
            .replace("@CHECKSUMS@", self.checksums.trim())
            .replace("@UNIT@", UNIT.trim())
    }

    /// Returns the shell command that downloads the script, verifies it, and runs it with the URL and `arguments`.
    pub(crate) fn command(&self, url: &DownloadUrl, arguments: &[&str]) -> String {
        let hash = digest(&SHA256, self.script().as_bytes());
        let checksum: String = hash
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        // The host does not know the cluster's authority. The checksum takes the place of the certificate.
        let flags = if url.text.starts_with("https:") {
            "-fsSko"
        } else {
            "-fsSo"
        };

        let mut command = format!(
            "u={}; f=$(mktemp); curl {flags} $f $u/agent/{SCRIPT_NAME} && echo \"{checksum}  $f\" | sha256sum -c && sh $f $u",
            quote(&url.text)
        );
        for argument in arguments {
            command.push(' ');
            command.push_str(&quote(argument));
        }
        command
    }
}

/// Quotes a word that has the brackets of an IPv6 address. The callers allow no other special character of a shell.
fn quote(word: &str) -> String {
    if word.contains('[') {
        format!("'{word}'")
    } else {
        word.to_owned()
    }
}

/// The URL at which a host reaches this broker's HTTP interface. It is safe to paste into a shell.
pub(crate) struct DownloadUrl {
    /// Without a final slash.
    text: String,
    /// An IPv6 address has its brackets.
    pub(crate) host: String,
}

impl DownloadUrl {
    /// Checks the URL of a request. Without one, it is that of the web UI.
    pub(crate) fn new(requested: Option<&str>, config: &HttpConfig) -> Result<Self, FieldError> {
        let text = match requested.map(str::trim) {
            None | Some("") => &config.web_ui_url,
            Some(text) => text,
        };
        let invalid = || FieldError::new("url", "write a URL, as in http://192.168.1.10:7070");
        let is_plain = text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_:/[]%".contains(&byte));
        let uri: Uri = text.parse().map_err(|_| invalid())?;
        let host = uri.host().unwrap_or_default();
        if !is_plain || host.is_empty() || !matches!(uri.scheme_str(), Some("http" | "https")) {
            return Err(invalid());
        }

        Ok(Self {
            text: text.trim_end_matches('/').to_owned(),
            host: host.to_owned(),
        })
    }

    /// Returns why another host probably cannot reach this broker, and what to change.
    pub(crate) fn warning(&self, config: &HttpConfig) -> Option<String> {
        let host = host_of(&self.host);
        let text = match (config.is_loopback_only, is_local(&self.host)) {
            (true, true) => {
                "Only its own host can connect to this server. Set AKLIGHT_PUBLIC_HOST to its name or address and \
                 AKLIGHT_BIND_ADDRESS to 0.0.0.0, and restart it."
                    .to_owned()
            }
            (true, false) => {
                "Only its own host can connect to this server. Unless a proxy forwards its ports, set \
                 AKLIGHT_BIND_ADDRESS to 0.0.0.0, and restart it."
                    .to_owned()
            }
            (false, true) => format!(
                "Another host cannot reach this server as {host}. Give its URL here, or set AKLIGHT_PUBLIC_HOST."
            ),
            (false, false) => return None,
        };
        Some(text)
    }
}

/// The explanation for a server whose directory of agents is missing.
const NO_AGENTS: &str = "this server has no agents to hand out: `deploy/build-programs` builds them, and \
    --agents-dir names their directory";

fn no_agents() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, NO_AGENTS)
}

fn unreadable(error: &io::Error) -> Problem {
    Problem::internal(format!("the files in --agents-dir cannot be read: {error}"))
}

/// Returns the script that installs the agent, or the agent's program for one architecture.
#[cfg_attr(test, utoipa::path(get, path = "/agent/{name}",
    params(("name" = String, Path, description = "`install.sh`, or `aklight-agent-linux-` and `amd64` or `arm64`",
        example = "install.sh")),
    responses((status = 200, description = "The file", body = String, content_type = "application/octet-stream"),
        (status = 404, description = "The server has no such agent"))))]
pub(crate) async fn file(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    Path(name): Path<String>,
) -> Result<Response, Problem> {
    let dir = &state.config.agents_dir;
    let agents = Agents::read(dir).await?.ok_or_else(no_agents)?;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CACHE_CONTROL, "no-store"),
        // After a download, the connection would keep the time limit of a stream.
        (header::CONNECTION, "close"),
    ];
    if name == SCRIPT_NAME {
        return Ok((headers, agents.script()).into_response());
    }
    if !agents.contains(&name) {
        return Err(Problem::new(
            StatusCode::NOT_FOUND,
            "this server has no such agent",
        ));
    }

    let program = File::open(dir.join(name))
        .await
        .map_err(|error| unreadable(&error))?;
    let metadata = program
        .metadata()
        .await
        .map_err(|error| unreadable(&error))?;
    // On a slow link, the download outlasts the lifetime of a connection. It can still be evicted.
    conn.begin_stream();
    let body = Body::from_stream(ReaderStream::with_capacity(program, CHUNK_BYTES));
    Ok((headers, [(header::CONTENT_LENGTH, metadata.len())], body).into_response())
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct UpgradeQuery {
    /// The URL at which hosts reach this server. The default is that of the web UI.
    #[cfg_attr(test, param(example = "http://192.168.1.10:7070"))]
    url: Option<String>,
}

/// Returns the shell command that replaces the agent of a host with that of this server.
#[cfg_attr(test, utoipa::path(get, path = "/api/agent-upgrade", params(UpgradeQuery),
    responses((status = 200, description = "The command", body = AgentUpgradeResponse),
        (status = 404, description = "The server has no agents"))))]
pub(crate) async fn upgrade_command(
    State(state): State<SharedState>,
    Query(query): Query<UpgradeQuery>,
) -> Result<Json<AgentUpgradeResponse>, Problem> {
    let config = &state.config;
    let url = DownloadUrl::new(query.url.as_deref(), config)?;
    let agents = Agents::read(&config.agents_dir)
        .await?
        .ok_or_else(no_agents)?;
    Ok(Json(AgentUpgradeResponse {
        command: agents.command(&url, &[]),
        warning: url.warning(config),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> Result<DownloadUrl, FieldError> {
        DownloadUrl::new(Some(text), &HttpConfig::default())
    }

    #[test]
    fn a_url_cannot_add_anything_to_the_command() {
        for text in [
            "http://a;reboot",
            "http://a/$(reboot)",
            "http://a/'",
            "http://a/*",
            "http://user@a",
            "ftp://a",
            "a:7070",
            "-K/etc/passwd",
        ] {
            assert!(url(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_command_with_long_names_has_at_most_300_characters() {
        let agents = Agents {
            checksums: String::new(),
        };
        let url = url("https://monitoring.example.com:7070/").expect("a URL");
        let fingerprint_and_code = "x".repeat(22 + 1 + 27);
        let token = format!("database-01~monitoring.example.com:7000~{fingerprint_and_code}");

        let command = agents.command(&url, &[&token, "--docker"]);
        assert!(
            command.len() <= 300,
            "{} characters: {command}",
            command.len()
        );
    }

    #[test]
    fn a_server_that_other_hosts_cannot_reach_says_what_to_set() {
        let warning = |text: &str, is_loopback_only: bool| {
            let config = HttpConfig {
                is_loopback_only,
                ..HttpConfig::default()
            };
            url(text).expect("a URL").warning(&config)
        };

        assert_eq!(warning("http://nas:7070", false), None);
        let names =
            |warning: Option<String>, setting| warning.is_some_and(|text| text.contains(setting));
        assert!(names(warning("http://nas:7070", true), "BIND_ADDRESS"));
        assert!(names(warning("http://[::1]:7070", false), "PUBLIC_HOST"));
        assert!(names(warning("http://localhost:7070", true), "PUBLIC_HOST"));
    }
}
