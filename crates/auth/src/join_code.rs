//! The secret part of a join token: its time of expiry, and a message authentication code.
//!
//! A JWT would be ten times as long, and the token is part of a command that people paste. The code covers the name and
//! the generation of the host's key. Joining changes the generation, so a code works once.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::account::Account;
use crate::error::AuthError;
use crate::secret::{ClusterSecret, ClusterSecrets};

/// How long a join token is valid, in seconds.
pub const JOIN_SECONDS: u64 = 24 * 3600;

const TAG_BYTES: usize = 16;

/// A code whose form is valid.
pub(crate) struct JoinCode {
    /// In Unix seconds, which fit until the year 2106.
    expires_at: u32,
    tag: [u8; TAG_BYTES],
}

impl JoinCode {
    /// Creates a code for the key of a host. `now` is in Unix seconds.
    pub(crate) fn new(secret: &ClusterSecret, key: &Account, now: u64) -> Self {
        let expires_at = u32::try_from(now.saturating_add(JOIN_SECONDS)).unwrap_or(u32::MAX);
        Self {
            expires_at,
            tag: derive_tag(secret, key, expires_at),
        }
    }

    /// Returns the code as 27 characters of base64url.
    pub(crate) fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode([&self.expires_at.to_be_bytes()[..], &self.tag].concat())
    }

    /// The inverse of [`Self::encode`].
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (expires_at, tag) = bytes.split_first_chunk()?;
        Some(Self {
            expires_at: u32::from_be_bytes(*expires_at),
            tag: tag.try_into().ok()?,
        })
    }

    /// Checks the code against the present state of its key, and returns the secret that made it.
    pub(crate) fn verify<'a>(
        &self,
        secrets: &'a ClusterSecrets,
        key: &Account,
        now: u64,
    ) -> Result<&'a ClusterSecret, AuthError> {
        let is_issuer = |secret: &&ClusterSecret| {
            verify_slices_are_equal(&derive_tag(secret, key, self.expires_at), &self.tag).is_ok()
        };
        let secret = secrets.all().iter().find(is_issuer).ok_or_else(invalid)?;

        if u64::from(self.expires_at) <= now {
            return Err(AuthError::unauthorized(
                "the join token has expired: `aklight hosts add` prints a new one",
            ));
        }
        Ok(secret)
    }
}

/// Returns the error for a code that does not fit its key. It does not reveal whether the key exists.
pub(crate) fn invalid() -> AuthError {
    AuthError::unauthorized(
        "the join token was used, or its key was deleted: `aklight hosts add` prints a new one",
    )
}

fn derive_tag(secret: &ClusterSecret, key: &Account, expires_at: u32) -> [u8; TAG_BYTES] {
    let derived = secret.derive(&format!(
        "join {expires_at} {} {}",
        key.generation, key.name
    ));
    std::array::from_fn(|index| derived[index])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::account::AccountKind;

    const NOW: u64 = 1_800_000_000;

    #[test]
    fn a_code_is_valid_for_one_generation_of_one_key_until_it_expires() {
        let secrets = ClusterSecrets::random();
        let key = Account::new("web1".to_owned(), AccountKind::Key);
        let text = JoinCode::new(secrets.current(), &key, NOW).encode();
        let code = JoinCode::decode(&text).expect("a code");
        let error = |code: &JoinCode, key: &Account, now: u64| {
            let error = code.verify(&secrets, key, now).err();
            error.map(|error| error.to_string()).unwrap_or_default()
        };

        assert_eq!(error(&code, &key, NOW + JOIN_SECONDS - 1), "");
        assert!(error(&code, &key, NOW + JOIN_SECONDS).contains("has expired"));
        assert!(code.verify(&ClusterSecrets::random(), &key, NOW).is_err());

        let mut joined = key.clone();
        joined.rotate_credentials();
        assert!(error(&code, &joined, NOW).contains("was used"));
        let mut other_host = key.clone();
        other_host.name = "web2".to_owned();
        assert_ne!(error(&code, &other_host, NOW), "");
        let extended = JoinCode {
            expires_at: u32::MAX,
            ..code
        };
        assert_ne!(error(&extended, &key, NOW), "");
    }
}
