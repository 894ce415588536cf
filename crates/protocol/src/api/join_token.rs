//! The token with which a new host gets its key.

use std::fmt;
use std::str::FromStr;

/// Everything that a producer needs to join a cluster. As text it is `HOST~BROKERS~FINGERPRINTS~CODE`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The name of the new host.
    pub host: String,
    /// The addresses of the brokers, separated by commas.
    pub brokers: String,
    /// The fingerprints of the keys of the cluster's authorities. With them, the producer verifies a broker before it
    /// sends the code.
    pub ca_fingerprints: Vec<String>,
    /// The secret part.
    pub code: String,
}

impl JoinToken {
    /// Returns the argument of the command JOIN, which is `HOST.CODE`.
    #[must_use]
    pub fn credential(&self) -> String {
        format!("{}.{}", self.host, self.code)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            host,
            brokers,
            ca_fingerprints,
            code,
        } = self;
        write!(f, "{host}~{brokers}~{}~{code}", ca_fingerprints.join(","))
    }
}

impl FromStr for JoinToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts: Vec<_> = text.trim().split('~').collect();
        let [host, brokers, fingerprints, code] = parts[..] else {
            return Err("this is not a complete join token: copy it again from Add host");
        };

        Ok(Self {
            host: host.to_owned(),
            brokers: brokers.to_owned(),
            ca_fingerprints: fingerprints.split(',').map(str::to_owned).collect(),
            code: code.to_owned(),
        })
    }
}
