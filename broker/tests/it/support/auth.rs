//! Keys, valid and invalid access tokens of `root`, and HTTP requests that present them.

use std::net::SocketAddr;
use std::path::Path;

use aklight_auth::{
    ACCESS_SECONDS, AuthConfig, AuthRequest, Authenticator, ClusterSecrets, Credential, ROOT,
    SECRET_FILE,
};
use aklight_common::clock::{ManualClock, SystemClock};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::try_http;

pub fn read_secrets(dir: &Path) -> ClusterSecrets {
    ClusterSecrets::read(&dir.join(SECRET_FILE))
        .expect("readable")
        .expect("a secret")
}

pub fn root_key(dir: &Path) -> String {
    read_secrets(dir).key(ROOT, 0)
}

/// Sends a request such as `POST /auth/keys` with a key and a body of JSON. Returns the status and the body.
pub fn request_with_key(http: SocketAddr, key: &str, request: &str, body: &str) -> (u16, String) {
    let headers = format!("Authorization: Bearer {key}\r\nContent-Type: application/json\r\n");
    try_http(http, &format!("{request} HTTP/1.1\r\n{headers}"), body).expect("HTTP is served")
}

/// Checks that a request has succeeded, and returns the JSON of its response.
pub fn success_json((status, body): (u16, String)) -> Value {
    assert!((200..300).contains(&status), "{status}: {body}");
    serde_json::from_str(&body).expect("JSON")
}

/// Creates the key that `account` describes in JSON, and returns it as `id.secret`.
pub fn create_key(http: SocketAddr, root: &str, account: &str) -> String {
    let created = success_json(request_with_key(http, root, "POST /auth/keys", account));
    created["key"].as_str().expect("a key").to_owned()
}

/// Returns an access token of `root` that was issued some seconds ago.
pub fn token_of(secrets: &ClusterSecrets, age_seconds: u64) -> String {
    let clock = ManualClock::at(SystemClock::shared().wall_us() - age_seconds * 1_000_000);
    let config = AuthConfig {
        allows_anonymous: false,
        secrets: Some(secrets.clone()),
        ..AuthConfig::DISABLED
    };
    let key = secrets.key(ROOT, 0);
    let attempt = AuthRequest {
        credential: Credential::parse(&key),
        from: [0; 4].into(),
        action: "",
    };
    Authenticator::new(config, clock)
        .authenticate(&attempt)
        .and_then(|root| root.access_token())
        .expect("a token")
}

/// Returns tokens that a broker with these secrets must refuse, each after its description.
pub fn invalid_tokens(secrets: &ClusterSecrets) -> [(&'static str, String); 4] {
    let valid = token_of(secrets, 0);
    let public = &secrets.jwks()["keys"][0];
    let unsigned = |algorithm: &str| {
        let header = json!({"typ": "JWT", "alg": algorithm, "kid": public["kid"]}).to_string();
        format!(
            "{}.{}",
            URL_SAFE_NO_PAD.encode(header),
            valid.split('.').nth(1).expect("claims")
        )
    };

    let public_key = URL_SAFE_NO_PAD
        .decode(public["x"].as_str().expect("a key"))
        .expect("base64");
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, &public_key),
        unsigned("HS256").as_bytes(),
    );
    [
        ("expired", token_of(secrets, ACCESS_SECONDS)),
        ("of another cluster", token_of(&ClusterSecrets::random(), 0)),
        ("alg none", format!("{}.", unsigned("none"))),
        (
            "HS256",
            format!("{}.{}", unsigned("HS256"), URL_SAFE_NO_PAD.encode(tag)),
        ),
    ]
}
