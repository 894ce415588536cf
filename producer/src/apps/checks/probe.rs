//! Runs one probe, and says why it has failed.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_checks::probe::{CertificateTrust, Probe, ProbeTarget, ServerAddress};
use aklight_checks::result::{CertificateValidity, ProbeResult};
use aklight_common::tls::CertificateVerifier;
use aklight_outbound::{ExpiryRecorder, TlsFailure, causes, start_tls_with};
use surge_ping::{Client, Config, ICMP, PingIdentifier, PingSequence, SurgeError};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, timeout};

use super::http;
use crate::apps::client::NETWORK_HINT;

/// An echo request is repeated after this time, so that a single lost packet is no failure.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The payload of an echo request has the size that `ping` gives it.
const PING_PAYLOAD: [u8; 56] = [0; 56];

const PING_NOT_PERMITTED: &str = "the agent may not ping: on its host, set net.ipv4.ping_group_range = 0 2147483647 \
    in /etc/sysctl.d, and run sysctl --system";

/// Why a probe has not succeeded. No text quotes a URL or a response, which may hold secrets.
pub(super) enum ProbeError {
    /// The target does not work.
    Failed(String),
    /// The agent cannot run the probe.
    NotRun(String),
}

impl ProbeError {
    /// Describes an error by its innermost cause.
    pub(super) fn from_cause(error: &(dyn Error + 'static)) -> Self {
        match TlsFailure::find(error) {
            Some(TlsFailure::UntrustedCertificate(reason)) => {
                return Self::Failed(TlsFailure::describe_certificate(reason));
            }
            Some(TlsFailure::InvalidMessage) => {
                return Self::Failed("the server does not speak TLS on this port".to_owned());
            }
            None => {}
        }

        let cause = causes(error).last().unwrap_or(error);
        let code = cause.downcast_ref().and_then(io::Error::raw_os_error);
        let text = cause.to_string();
        let text = text.split(" (os error").next().unwrap_or_default();
        match code {
            Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS) => {
                Self::NotRun(format!("the agent lacks resources: {text}"))
            }
            _ => Self::Failed(text.to_owned()),
        }
    }
}

impl From<io::Error> for ProbeError {
    fn from(error: io::Error) -> Self {
        Self::from_cause(&error)
    }
}

/// Runs a probe within its timeout.
pub(super) async fn run(probe: &Probe, is_container: bool) -> ProbeResult {
    let recorder = ExpiryRecorder::new(match &probe.trust {
        CertificateTrust::System => None,
        CertificateTrust::Only(trusted) => Some(CertificateVerifier::new(trusted.clone())),
        CertificateTrust::Any => Some(CertificateVerifier::insecure()),
    });
    let mut status_code = None;

    let start = Instant::now();
    let attempt = async {
        match &probe.target {
            ProbeTarget::Http(request) => {
                http::run(request, &recorder, status_code.insert(0)).await
            }
            ProbeTarget::Tcp(server) => connect(server).await.map(drop),
            ProbeTarget::Tls(server) => handshake(server, &recorder).await,
            ProbeTarget::Ping(host) => ping(host).await,
        }
    };
    let outcome = timeout(probe.timeout, attempt).await.unwrap_or_else(|_| {
        let limit = humantime::format_duration(probe.timeout);
        let hint = if is_container { NETWORK_HINT } else { "" };
        Err(ProbeError::Failed(format!("timed out after {limit}{hint}")))
    });

    let error = match outcome {
        Ok(()) => None,
        Err(ProbeError::Failed(reason)) => Some(reason),
        Err(ProbeError::NotRun(reason)) => return ProbeResult::unknown(reason),
    };
    ProbeResult {
        success: Some(error.is_none()),
        error: error.unwrap_or_default(),
        // More digits would be noise, which takes space in the history.
        duration_seconds: Some(start.elapsed().as_micros() as f64 / 1e6),
        status_code,
        certificate: recorder.earliest().map(|validity| CertificateValidity {
            not_before: *validity.start(),
            not_after: *validity.end(),
        }),
    }
}

async fn connect(server: &ServerAddress) -> Result<TcpStream, ProbeError> {
    Ok(TcpStream::connect((server.host.as_str(), server.port)).await?)
}

async fn handshake(
    server: &ServerAddress,
    recorder: &Arc<ExpiryRecorder>,
) -> Result<(), ProbeError> {
    let stream = connect(server).await?;
    start_tls_with(recorder.client_config(), stream, &server.host).await?;
    Ok(())
}

/// Sends echo requests until one is answered. They go to each address of the host in turn.
async fn ping(host: &str) -> Result<(), ProbeError> {
    let addresses: Vec<_> = lookup_host((host, 0)).await?.collect();
    let mut unreachable = 0;
    for (address, sequence) in addresses.iter().cycle().zip(0..) {
        let kind = if address.is_ipv4() {
            ICMP::V4
        } else {
            ICMP::V6
        };
        let outcome = match Client::new(&Config::builder().kind(kind).build()) {
            Ok(client) => {
                let mut pinger = client
                    .pinger(address.ip(), PingIdentifier(rand::random()))
                    .await;
                pinger.timeout(PING_INTERVAL);
                pinger
                    .ping(PingSequence(sequence), &PING_PAYLOAD)
                    .await
                    .map(drop)
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(ProbeError::NotRun(PING_NOT_PERMITTED.to_owned()));
            }
            Err(error) => Err(error.into()),
        };

        match outcome {
            Ok(()) => return Ok(()),
            Err(SurgeError::Timeout { .. }) => {}
            Err(error) => {
                unreachable += 1;
                if unreachable >= addresses.len() {
                    return Err(ProbeError::from_cause(&error));
                }
            }
        }
    }
    Err(ProbeError::Failed("the name has no address".to_owned()))
}
