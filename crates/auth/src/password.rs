//! Hashes and checks passwords with argon2id.
//!
//! One hash takes 19 MiB and about 40 ms. So hashes are computed outside of the async runtime, two at a time.

use std::sync::Arc;

use argon2::{Algorithm, Argon2, Block, Params, PasswordHash, Version};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use tokio::sync::Semaphore;

use crate::error::AuthError;
use crate::secret::random_bytes;

/// The cost parameters that OWASP's Password Storage Cheat Sheet recommends: memory in KiB, passes, and lanes.
const COSTS: (u32, u32, u32) = (19_456, 2, 1);

const CONCURRENT_HASHES: usize = 2;

/// The number of bytes allocated to compute one hash. It is more than a hash needs, because glibc reliably returns a
/// freed block to the system only above 32 MiB (`M_MMAP_THRESHOLD` in mallopt(3)). With smaller blocks, 40 logins made
/// a broker grow to 290 MiB. The unused part of the block takes no physical memory.
const MAPPED_BYTES: usize = 33 << 20;

/// The allowed password lengths in characters. NIST SP 800-63B requires a minimum of 8 and a maximum of at least 64.
const PASSWORD_CHARS: std::ops::RangeInclusive<usize> = 8..=256;

/// A dummy hash with the usual costs, which matches no known password. It is checked if a name has no password, so that
/// the response time does not reveal which names exist.
const DUMMY_HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Computes hashes, a few at a time.
pub(crate) struct PasswordHasher(Arc<Semaphore>);

impl PasswordHasher {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(CONCURRENT_HASHES)))
    }

    /// Returns the hash of a new password, as a PHC string.
    pub(crate) async fn hash(&self, password: &str) -> Result<String, AuthError> {
        if !PASSWORD_CHARS.contains(&password.chars().count()) {
            let (min, max) = PASSWORD_CHARS.into_inner();
            return Err(AuthError::Invalid(format!(
                "a password must have {min} to {max} characters"
            )));
        }

        let password = password.to_owned();
        self.run(move || {
            let salt = random_bytes::<16>();
            let (m, t, p) = COSTS;
            let hash = argon2id(&password, &salt, Params::new(m, t, p, None).ok()?)?;
            let salt = STANDARD_NO_PAD.encode(salt);
            let hash = STANDARD_NO_PAD.encode(hash);
            Some(format!("$argon2id$v=19$m={m},t={t},p={p}${salt}${hash}"))
        })
        .await
    }

    /// Whether `password` matches `hash`. If `hash` is `None`, the result is false, but the check takes just as long.
    pub(crate) async fn verify(
        &self,
        password: &str,
        hash: Option<&str>,
    ) -> Result<bool, AuthError> {
        let password = password.to_owned();
        let stored = hash.unwrap_or(DUMMY_HASH).to_owned();
        let matches = self.run(move || {
            let stored = PasswordHash::new(&stored).ok()?;
            let params = Params::try_from(&stored).ok()?;
            let hash = argon2id(&password, stored.salt.as_ref()?.as_ref(), params)?;
            Some(verify_slices_are_equal(&hash, stored.hash?.as_bytes()).is_ok())
        });
        Ok(matches.await? && hash.is_some())
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Result<T, AuthError> {
        let permit = self.0.clone().acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            // The permit is held until the work is done, even if the client no longer waits.
            let _permit = permit;
            work()
        });
        task.await.ok().flatten().ok_or_else(|| {
            AuthError::Unavailable("this broker cannot hash a password now: try again".to_owned())
        })
    }
}

fn argon2id(password: &str, salt: &[u8], params: Params) -> Option<[u8; 32]> {
    let mut memory = Vec::new();
    memory
        .try_reserve_exact(params.block_count().max(MAPPED_BYTES / Block::SIZE))
        .ok()?;
    memory.resize(params.block_count(), Block::default());
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let mut hash = [0; 32];
    argon2
        .hash_password_into_with_memory(password.as_bytes(), salt, &mut hash, memory)
        .ok()?;
    Some(hash)
}

#[cfg(test)]
mod tests {
    use argon2::PasswordVerifier;

    use super::*;

    #[tokio::test]
    async fn a_hash_verifies_and_has_the_costs_of_the_dummy_hash() {
        let hasher = PasswordHasher::new();
        let hash = hasher.hash("correct horse").await.expect("a hash");
        let shape = |hash: &str| (hash.rsplitn(3, '$').last().map(str::to_owned), hash.len());
        assert_eq!(shape(&hash), shape(DUMMY_HASH));

        let library_result = Argon2::default().verify_password(b"correct horse", hash.as_str());
        assert_eq!(library_result, Ok(()));
        assert_eq!(hasher.verify("correct horse", Some(&hash)).await, Ok(true));
        assert_eq!(
            hasher.verify("correct horse ", Some(&hash)).await,
            Ok(false)
        );
        assert_eq!(hasher.verify("correct horse", None).await, Ok(false));
        assert!(hasher.hash("seven 7").await.is_err());
    }
}
