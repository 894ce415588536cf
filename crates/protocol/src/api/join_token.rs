//! The token with which a new host gets its key.

use std::fmt;
use std::str::FromStr;

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Everything that a producer needs to join a cluster. As text it is `HOST~BROKERS~CERTIFICATES~SECRET`.
///
/// The token holds the certificates themselves and not their hash, so the producer makes no unverified connection.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The name of the new host.
    pub host: String,
    /// The addresses of the brokers, separated by commas.
    pub brokers: String,
    /// The certificates of the cluster's authorities, in the PEM format.
    pub ca_pem: String,
    /// The signed token that the command JOIN takes.
    pub secret: String,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bodies = self.ca_pem.replace(PEM_BEGIN, "").replace(PEM_END, ",");
        let bodies: String = bodies.split_whitespace().collect();
        let Self {
            host,
            brokers,
            secret,
            ..
        } = self;
        write!(
            f,
            "{host}~{brokers}~{}~{secret}",
            bodies.trim_end_matches(',')
        )
    }
}

impl FromStr for JoinToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts: Vec<_> = text.trim().split('~').collect();
        let [host, brokers, bodies, secret] = parts[..] else {
            return Err("this is not a complete join token: copy it again from Add host");
        };

        let pem = |body| format!("{PEM_BEGIN}\n{body}\n{PEM_END}\n");
        Ok(Self {
            host: host.to_owned(),
            brokers: brokers.to_owned(),
            ca_pem: bodies.split(',').map(pem).collect(),
            secret: secret.to_owned(),
        })
    }
}
