//! Encrypts the secrets of stored settings, with AES-256-GCM and a random nonce.
//!
//! The key is derived with HKDF-SHA256 from a secret of high entropy and from a context. So a ciphertext cannot be
//! moved to another context, such as another setting.

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::hkdf;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// The salt is a part of the format.
const SALT: &[u8] = b"aklight settings 1";

fn derive_key(secret: &[u8], context: &str) -> RandomizedNonceKey {
    let mut bytes = [0; 32];
    let info = [context.as_bytes()];
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(secret);
    extracted
        .expand(&info, hkdf::HKDF_SHA256)
        .and_then(|key| key.fill(&mut bytes))
        .and_then(|()| RandomizedNonceKey::new(&AES_256_GCM, &bytes))
        .expect("one SHA-256 digest is a key for AES-256")
}

/// Returns the nonce and the ciphertext, in base64.
#[must_use]
pub fn encrypt(secret: &[u8], context: &str, plaintext: &[u8]) -> String {
    let mut bytes = plaintext.to_vec();
    let nonce = derive_key(secret, context)
        .seal_in_place_append_tag(Aad::empty(), &mut bytes)
        .expect("a setting is far below the limit of GCM");
    STANDARD.encode([&nonce.as_ref()[..], &bytes].concat())
}

/// Reverses [`encrypt`]. Returns `None` if the secret or the context differs, or the text was changed.
#[must_use]
pub fn decrypt(secret: &[u8], context: &str, text: &str) -> Option<Vec<u8>> {
    let mut bytes = STANDARD.decode(text).ok()?;
    let (nonce, ciphertext) = bytes.split_at_mut_checked(NONCE_LEN)?;
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
    let plaintext = derive_key(secret, context)
        .open_in_place(nonce, Aad::empty(), ciphertext)
        .ok()?;
    Some(plaintext.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ciphertext_needs_its_secret_and_its_context() {
        let text = encrypt(b"secret", "channels/a", b"token");
        assert_eq!(
            decrypt(b"secret", "channels/a", &text).as_deref(),
            Some(&b"token"[..])
        );
        assert_eq!(decrypt(b"other", "channels/a", &text), None);
        assert_eq!(decrypt(b"secret", "channels/b", &text), None);
        assert_eq!(decrypt(b"secret", "channels/a", "AAAA"), None);
        assert_ne!(text, encrypt(b"secret", "channels/a", b"token"));
    }
}
