//! Hashes and checks passwords with argon2id.
//!
//! One hash takes 19 MiB and about 40 ms. So hashes are computed outside of the async runtime, two at a time.

use std::sync::Arc;

use argon2::{Algorithm, Argon2, Params, PasswordHasher, PasswordVerifier, Version};
use tokio::sync::Semaphore;

use crate::denial::Denial;
use crate::secret::random_bytes;

/// The costs that OWASP's Password Storage Cheat Sheet recommends: memory in KiB, passes, and lanes.
const COSTS: (u32, u32, u32) = (19_456, 2, 1);

const HASHES_AT_ONCE: usize = 2;

/// The lengths of a password in characters. NIST SP 800-63B asks for at least 8, and for room for 64.
const PASSWORD_CHARS: std::ops::RangeInclusive<usize> = 8..=256;

/// A hash with the usual costs that no known password has. It is checked if a name has no password, so that the time
/// of the answer does not reveal which names exist.
const NOBODY: &str = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Computes hashes, a few at a time.
pub(crate) struct Hasher(Arc<Semaphore>);

impl Hasher {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(HASHES_AT_ONCE)))
    }

    /// Returns the hash of a new password, as a PHC string.
    pub(crate) async fn hash(&self, password: &str) -> Result<String, Denial> {
        if !PASSWORD_CHARS.contains(&password.chars().count()) {
            let (least, most) = PASSWORD_CHARS.into_inner();
            return Err(Denial::Invalid(format!("a password has {least} to {most} characters")));
        }
        let password = password.to_owned();
        self.run(move |argon2| {
            let hash = argon2.hash_password_with_salt(password.as_bytes(), &random_bytes::<16>());
            hash.ok().map(|hash| hash.to_string())
        })
        .await
    }

    /// Whether a password has this hash. Without a hash the result is false, and takes just as long.
    pub(crate) async fn verify(&self, password: &str, hash: Option<&str>) -> Result<bool, Denial> {
        let (password, stored) = (password.to_owned(), hash.unwrap_or(NOBODY).to_owned());
        let fits = self.run(move |argon2| {
            Some(argon2.verify_password(password.as_bytes(), stored.as_str()).is_ok())
        });
        Ok(fits.await? && hash.is_some())
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(Argon2<'_>) -> Option<T> + Send + 'static,
    ) -> Result<T, Denial> {
        let turn = self.0.clone().acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            // The permit is held until the work is done, even if the client no longer waits.
            let _turn = turn;
            let params = Params::new(COSTS.0, COSTS.1, COSTS.2, None).ok()?;
            work(Argon2::new(Algorithm::Argon2id, Version::V0x13, params))
        });
        done.await.ok().flatten().ok_or_else(|| {
            Denial::Unavailable("this broker cannot hash a password now: try again".to_owned())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hash_has_the_same_costs_as_the_one_for_unknown_names() {
        let hasher = Hasher::new();
        let hash = hasher.hash("correct horse").await.expect("a hash");
        let shape = |hash: &str| (hash.rsplitn(3, '$').last().map(str::to_owned), hash.len());
        assert_eq!(shape(&hash), shape(NOBODY));
        assert!(argon2::PasswordHash::new(NOBODY).is_ok(), "a malformed hash would be fast");
        assert_eq!(hasher.verify("correct horse", Some(&hash)).await, Ok(true));
        assert_eq!(hasher.verify("correct horse ", Some(&hash)).await, Ok(false));
        assert_eq!(hasher.verify("correct horse", None).await, Ok(false));
        assert!(hasher.hash("seven 7").await.is_err());
    }
}
