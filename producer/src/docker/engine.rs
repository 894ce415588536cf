//! The address of a container engine, and the errors of requests to it.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use bollard::errors::Error;

/// The response timeout. A busy container engine takes a second or two.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The default TCP port of a container engine without TLS.
const DEFAULT_TCP_PORT: u16 = 2375;

/// One value of `--docker-host`. An empty environment variable counts as not set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerHostArg(pub Option<EngineAddress>);

impl FromStr for DockerHostArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self(None));
        }
        Ok(Self(Some(text.parse()?)))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAddress {
    /// A Unix socket on this host.
    Unix(PathBuf),
    /// A host and a port: a container engine on another host, or a proxy that allows only GET requests.
    Tcp(String),
}

impl FromStr for EngineAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "write the address of an engine as unix:///PATH or tcp://HOST:PORT, not '{text}'; \
                 for TLS or ssh, use the address of a proxy or a tunnel"
            )
        };
        if let Some(path) = text.strip_prefix("unix://")
            && path.starts_with('/')
        {
            return Ok(Self::Unix(PathBuf::from(path)));
        }

        let host_port = text
            .strip_prefix("tcp://")
            .ok_or_else(invalid)?
            .trim_end_matches('/');
        match host_port.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                Ok(Self::Tcp(format!("{host}:{port}")))
            }
            None if !host_port.is_empty() => {
                Ok(Self::Tcp(format!("{host_port}:{DEFAULT_TCP_PORT}")))
            }
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for EngineAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(host_port) => write!(f, "tcp://{host_port}"),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The container engine does not run, or this process may not connect to it.
    #[error("{address} cannot be reached: {source}{}", permission_hint(source))]
    Unreachable {
        address: EngineAddress,
        source: io::Error,
    },
    #[error("the connection failed: {0}")]
    Connection(Box<Error>),
    #[error("no response to {0} within {RESPONSE_TIMEOUT:?}")]
    Timeout(String),
    #[error("{path} returned {status}: {message}")]
    ErrorStatus {
        path: String,
        status: u16,
        message: String,
    },
    #[error("invalid response to {path}: {reason}")]
    InvalidResponse { path: String, reason: String },
    /// The container engine closed the event stream, because it stops or restarts.
    #[error("the engine closed the event stream")]
    EventStreamClosed,
}

fn permission_hint(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::PermissionDenied => {
            " (run the producer as root or in the group docker, or specify a proxy with DOCKER_HOST)"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_and_tcp_addresses_are_parsed() {
        let unix = EngineAddress::Unix(PathBuf::from("/run/docker.sock"));
        assert_eq!("unix:///run/docker.sock".parse(), Ok(unix));
        assert_eq!(
            "tcp://proxy:2376".parse(),
            Ok(EngineAddress::Tcp("proxy:2376".to_owned()))
        );
        assert_eq!(
            "tcp://proxy".parse(),
            Ok(EngineAddress::Tcp("proxy:2375".to_owned()))
        );
        assert_eq!(
            "tcp://[::1]:1/".parse(),
            Ok(EngineAddress::Tcp("[::1]:1".to_owned()))
        );

        for text in [
            "ssh://host",
            "/run/docker.sock",
            "npipe://x",
            "unix://x",
            "tcp://",
            "tcp://x:y",
        ] {
            let error = text.parse::<EngineAddress>().expect_err(text);
            assert!(error.contains("unix:///PATH or tcp://HOST:PORT"), "{error}");
        }
    }

    #[test]
    fn an_empty_variable_counts_as_unset() {
        assert_eq!("".parse(), Ok(DockerHostArg(None)));
        let tcp = EngineAddress::Tcp("x:2375".to_owned());
        assert_eq!("tcp://x".parse(), Ok(DockerHostArg(Some(tcp))));
        assert!("x".parse::<DockerHostArg>().is_err());
    }
}
