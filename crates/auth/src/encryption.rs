//! Encrypts the secrets of stored settings with the cluster's secret.
//!
//! A ciphertext is `ID.BASE64`, where `ID` names the secret. A broker without authentication may have no cluster
//! secret. It then uses a secret in a file of its own, which it creates when it is first needed.

use aklight_app::encryption::{decrypt, encrypt};

use crate::authenticator::Authenticator;
use crate::error::AuthError;
use crate::secret::{ClusterSecret, ClusterSecrets};

/// The name of the file with the secret for settings, in the data directory of a broker that has no cluster secret.
pub const SETTINGS_SECRET_FILE: &str = "settings.secret";

/// The label from which the key is derived. It is a part of the format.
const LABEL: &str = "settings";

impl Authenticator {
    fn encryption_secret(&self) -> Result<ClusterSecret, AuthError> {
        if self.state.has_secret {
            return Ok(self.secrets().current().clone());
        }
        let file = self.settings_secret_file.as_ref().ok_or_else(|| {
            AuthError::Conflict(
                "these brokers share no secret with which to encrypt this: give all of them the same --cluster-secret-file"
                    .to_owned(),
            )
        })?;
        let secrets = ClusterSecrets::read_or_create(file)
            .map_err(|error| AuthError::Unavailable(error.to_string()))?;
        Ok(secrets.current().clone())
    }

    /// Encrypts the secrets of the setting `key`.
    ///
    /// # Errors
    /// `Conflict` if the brokers share no secret, and `Unavailable` if its file cannot be created.
    pub fn encrypt(&self, key: &str, plaintext: &[u8]) -> Result<String, AuthError> {
        let secret = self.encryption_secret()?;
        let ciphertext = encrypt(&secret.derive(LABEL), key, plaintext);
        Ok(format!("{}.{ciphertext}", secret.id))
    }

    /// Reverses [`Self::encrypt`]. Returns `None` if this broker does not have the secret that was used.
    #[must_use]
    pub fn decrypt(&self, key: &str, ciphertext: &str) -> Option<Vec<u8>> {
        let (id, text) = ciphertext.split_once('.')?;
        let find =
            |secrets: &ClusterSecrets| secrets.all().iter().find(|secret| secret.id == id).cloned();
        let secret = find(&self.secrets()).or_else(|| {
            let file = self.settings_secret_file.as_ref()?;
            let secrets = ClusterSecrets::read(file).ok().flatten()?;
            find(&secrets)
        })?;
        decrypt(&secret.derive(LABEL), key, text)
    }

    /// Whether the cluster's current secret is another one than that of a ciphertext.
    #[must_use]
    pub fn needs_reencryption(&self, ciphertext: &str) -> bool {
        self.state.has_secret && !ciphertext.starts_with(&self.secrets().current().id)
    }
}
