//! Signed tokens: JWTs (RFC 7519) with EdDSA (RFC 8037). The header's `kid` names the cluster's secret.
//!
//! A token identifies an account. It carries no permissions, because they can change while a token is valid. The claim
//! `aud` marks a token as an access token, a session or a login link, so that none can be used as another.

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::account::ROOT;
use crate::error::AuthError;
use crate::secret::{ClusterSecret, ClusterSecrets, random_id};

/// How long an access token is valid, in seconds.
pub const ACCESS_SECONDS: u64 = 15 * 60;

/// How long a login link is valid, in seconds.
pub const LINK_SECONDS: u64 = 3600;

/// How long a browser stays logged in, in seconds. A dashboard on a status display then needs a login once a month.
pub const SESSION_SECONDS: u64 = 30 * 24 * 3600;

const ISSUER: &str = "aklight";

/// The maximum length of a token in bytes. The tokens that a broker issues are less than half as long.
const TOKEN_BYTES_MAX: usize = 1024;

/// What a token is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenPurpose {
    Access,
    Session,
    Link,
}

impl TokenPurpose {
    const fn audience(self) -> &'static str {
        match self {
            Self::Access => "aklight",
            Self::Session => "aklight-session",
            Self::Link => "aklight-link",
        }
    }

    const fn ttl_seconds(self) -> u64 {
        match self {
            Self::Access => ACCESS_SECONDS,
            Self::Session => SESSION_SECONDS,
            Self::Link => LINK_SECONDS,
        }
    }
}

/// The content of a token. Times are Unix seconds.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Claims {
    iss: String,
    aud: String,
    /// The name of the account.
    pub(crate) sub: String,
    /// The account's generation number when the token was issued. The token becomes invalid when that number changes.
    #[serde(rename = "gen")]
    pub(crate) generation: u64,
    pub(crate) iat: u64,
    pub(crate) exp: u64,
    /// The id of the token. A session or a used link is stored under it.
    pub(crate) jti: String,
}

impl Claims {
    pub(crate) fn new(purpose: TokenPurpose, name: &str, generation: u64, now: u64) -> Self {
        Self {
            iss: ISSUER.to_owned(),
            aud: purpose.audience().to_owned(),
            sub: name.to_owned(),
            generation,
            iat: now,
            exp: now.saturating_add(purpose.ttl_seconds()),
            jti: random_id(),
        }
    }

    /// Returns the token, signed with the current secret.
    pub(crate) fn sign(&self, secrets: &ClusterSecrets) -> String {
        let secret = secrets.current();
        let header = Header {
            kid: Some(secret.id.clone()),
            ..Header::new(Algorithm::EdDSA)
        };
        let private = derive_key_pair(secret)
            .to_pkcs8v1()
            .expect("an Ed25519 key has a PKCS#8 form");
        jsonwebtoken::encode(&header, self, &EncodingKey::from_ed_der(private.as_ref()))
            .expect("the key fits the algorithm, and the claims are plain JSON")
    }

    /// Verifies a token. Returns its claims, and the id of the secret that signed it.
    pub(crate) fn verify(
        token: &str,
        purpose: TokenPurpose,
        secrets: &ClusterSecrets,
        now: u64,
    ) -> Result<(Self, String), AuthError> {
        let invalid = || AuthError::unauthorized("the token is not a valid token of this cluster");
        if token.len() > TOKEN_BYTES_MAX {
            return Err(invalid());
        }

        let kid = jsonwebtoken::decode_header(token)
            .ok()
            .and_then(|header| header.kid);
        let secret = secrets
            .all()
            .iter()
            .find(|secret| Some(&secret.id) == kid.as_ref())
            .ok_or_else(invalid)?;

        // The algorithm is fixed here. The one in the token's header is only compared with it.
        let mut validation = Validation::new(Algorithm::EdDSA);
        validation.set_issuer(&[ISSUER]);
        validation.set_audience(&[purpose.audience()]);

        // Expiry is checked below against `now`, because `jsonwebtoken` would use the system clock.
        validation.validate_exp = false;
        let key = DecodingKey::from_ed_der(derive_key_pair(secret).public_key().as_ref());
        let claims: Self = jsonwebtoken::decode(token, &key, &validation)
            .map_err(|_| invalid())?
            .claims;
        if claims.exp <= now {
            return Err(expired(purpose));
        }
        Ok((claims, secret.id.clone()))
    }
}

pub(crate) fn expired(purpose: TokenPurpose) -> AuthError {
    AuthError::unauthorized(match purpose {
        TokenPurpose::Access => "the token has expired: get a new one",
        TokenPurpose::Session => "the session has expired: log in again",
        TokenPurpose::Link => "the link has expired: `aklight users login-link` prints a new one",
    })
}

fn derive_key_pair(secret: &ClusterSecret) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&secret.derive("tokens"))
        .expect("any 32 bytes are the seed of an Ed25519 key")
}

impl ClusterSecrets {
    /// Returns the public keys that verify tokens, as a JSON Web Key Set (RFC 7517).
    #[must_use]
    pub fn jwks(&self) -> Value {
        let keys = self.all().iter().map(|secret| {
            let x = URL_SAFE_NO_PAD.encode(derive_key_pair(secret).public_key());
            json!({"kty": "OKP", "crv": "Ed25519", "alg": "EdDSA", "use": "sig", "kid": secret.id, "x": x})
        });
        json!({ "keys": keys.collect::<Vec<_>>() })
    }

    /// Returns a link that logs a browser in as `root`, once and within an hour of `now` (Unix seconds). `url` is the
    /// address of the web UI. The token is in the URL fragment, which a browser does not send to a server or proxy.
    #[must_use]
    pub fn login_link(&self, url: &str, now: u64) -> String {
        link(
            url,
            &Claims::new(TokenPurpose::Link, ROOT, 0, now).sign(self),
        )
    }
}

pub(crate) fn link(url: &str, token: &str) -> String {
    format!("{}/#login={token}", url.trim_end_matches('/'))
}
