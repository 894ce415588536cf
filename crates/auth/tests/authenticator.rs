//! Tests of the authenticator and of principals, on a manual clock.

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::AccountKind::{Key, User};
use aklight_auth::{
    ACCESS_SECONDS, AccountDirectory, AccountEdit, AccountKind, AccountLimits, AuthConfig,
    AuthError, AuthRequest, Authenticator, ClusterSecrets, Credential, DirectoryChange,
    LINK_SECONDS, Principal, ROOT,
};
use aklight_common::clock::{Clock, ManualClock};
use proptest::prelude::*;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PASSWORD: &str = "correct horse";

/// An authenticator that requires a credential, and the directory that a store would maintain for it.
struct Fixture {
    authenticator: Arc<Authenticator>,
    clock: Arc<ManualClock>,
    secrets: ClusterSecrets,
    directory: AccountDirectory,
    index: u64,
}

fn edit(grants: &[&str]) -> AccountEdit {
    let grants = Some(
        grants
            .iter()
            .map(|text| text.parse().expect(text))
            .collect(),
    );
    AccountEdit {
        grants,
        ..AccountEdit::default()
    }
}

impl Fixture {
    fn new() -> Self {
        let broker = Self::starting(false);
        broker.authenticator.set_directory(Arc::default());
        broker
    }

    /// Returns a broker that has not loaded its accounts yet.
    fn starting(allows_anonymous: bool) -> Self {
        let secrets = ClusterSecrets::random();
        let clock = ManualClock::at(1_800_000_000_000_000);
        let config = AuthConfig {
            allows_anonymous,
            secrets: Some(secrets.clone()),
            ..AuthConfig::DISABLED
        };
        let authenticator = Authenticator::new(config, clock.clone());
        Self {
            authenticator,
            clock,
            secrets,
            directory: AccountDirectory::default(),
            index: 0,
        }
    }

    fn now(&self) -> u64 {
        self.clock.wall_ms() / 1000
    }

    fn advance(&self, seconds: u64) {
        self.clock.advance_us(seconds * 1_000_000);
    }

    fn authenticate(&self, credential: Credential<'_>) -> Result<Principal, AuthError> {
        let request = AuthRequest {
            credential,
            from: LOCALHOST,
            action: "test",
        };
        self.authenticator.authenticate(&request)
    }

    fn authenticate_text(&self, text: &str) -> Result<Principal, AuthError> {
        self.authenticate(Credential::parse(text))
    }

    fn root(&self) -> Principal {
        self.authenticate_text(&self.secrets.key(ROOT, 0))
            .expect("root")
    }

    fn apply(&mut self, change: Result<DirectoryChange, AuthError>) {
        self.index += 1;
        self.directory
            .apply(change.expect("allowed"), self.index, self.now());
        self.authenticator
            .set_directory(Arc::new(self.directory.clone()));
    }

    async fn add(&mut self, kind: AccountKind, name: &str, grants: &[&str]) {
        let password = (kind == User).then(|| PASSWORD.to_owned());
        self.apply(
            self.root()
                .create_account(
                    kind,
                    name,
                    AccountEdit {
                        password,
                        ..edit(grants)
                    },
                )
                .await,
        );
    }

    fn key(&self, id: &str) -> String {
        self.root().reveal_key(id).expect("a key").1
    }
}

fn is_unauthorized<T>(result: Result<T, AuthError>) -> bool {
    matches!(result, Err(AuthError::Unauthorized(_)))
}

fn is_forbidden<T>(result: Result<T, AuthError>) -> bool {
    matches!(result, Err(AuthError::Forbidden(_)))
}

#[tokio::test]
async fn a_built_in_key_is_not_deleted_and_only_its_stale_values_are_replaced() {
    let broker = Fixture::new();
    let result = broker.root().delete_account(Key, "consumer");
    assert_matches!(result, Err(AuthError::Conflict(_)));

    let current = broker
        .authenticator
        .built_in_replacement("consumer", "consumer.stale")
        .expect("a key");
    assert!(broker.authenticate_text(&current).is_ok());

    for unchanged in [current.as_str(), "other.key", ""] {
        assert_eq!(
            broker
                .authenticator
                .built_in_replacement("consumer", unchanged),
            None
        );
    }
}

#[tokio::test]
async fn a_key_that_is_renewed_or_created_again_has_another_secret() {
    let mut broker = Fixture::new();
    broker.add(Key, "shop.eu", &["write shop/#"]).await;
    let first = broker.key("shop.eu");
    let principal = broker.authenticate_text(&first).expect("authenticated");
    let token = principal.access_token().expect("a token");
    let renew = AccountEdit {
        rotate_credentials: true,
        ..AccountEdit::default()
    };
    broker.apply(broker.root().edit_account(Key, "shop.eu", renew).await);

    let second = broker.key("shop.eu");
    assert!(is_unauthorized(principal.acl()) && broker.authenticate_text(&second).is_ok());
    assert_matches!(principal.revoked().await, AuthError::Unauthorized(_));

    broker.apply(broker.root().delete_account(Key, "shop.eu"));
    broker.add(Key, "shop.eu", &["write shop/#"]).await;
    for old in [first, second, token] {
        assert!(is_unauthorized(broker.authenticate_text(&old)));
    }
}

#[tokio::test]
async fn only_an_existing_key_has_a_secret() {
    let mut broker = Fixture::new();
    broker.add(User, "ada", &["admin"]).await;
    broker.apply(Ok(DirectoryChange::Delete {
        name: "producer".to_owned(),
        replaces: 0,
    }));
    for id in ["producer", "nobody", "ada", "anybody", ""] {
        assert!(
            is_unauthorized(broker.authenticate_text(&broker.secrets.key(id, 0))),
            "{id}"
        );
    }

    assert!(
        broker
            .authenticate_text(&broker.secrets.key("consumer", 0))
            .is_ok()
    );
    assert!(is_unauthorized(
        broker
            .authenticator
            .log_in(LOCALHOST, "consumer", PASSWORD)
            .await
    ));
}

#[test]
fn only_root_authenticates_before_accounts_are_loaded() {
    let broker = Fixture::starting(false);
    assert!(
        broker
            .root()
            .acl()
            .is_ok_and(|grants| grants.is_unlimited())
    );
    let result = broker.authenticate_text(&broker.secrets.key("producer", 0));
    assert_matches!(result, Err(AuthError::Unavailable(_)));
}

#[test]
fn a_secret_is_valid_while_it_is_in_the_file() {
    let broker = Fixture::new();
    let old = broker.secrets.clone();
    let new = ClusterSecrets::random();
    let principal = broker.root();
    let credentials = [
        old.key(ROOT, 0),
        principal.access_token().expect("a token"),
        new.key(ROOT, 0),
    ];
    let accepted = || {
        credentials
            .each_ref()
            .map(|text| broker.authenticate_text(text).is_ok())
    };
    assert_eq!(accepted(), [true, true, false]);

    broker
        .authenticator
        .set_secrets(ClusterSecrets::parse(&(new.text() + &old.text())).expect("two"));
    assert_eq!((accepted(), principal.acl().is_ok()), ([true; 3], true));

    broker.authenticator.set_secrets(new);
    assert_eq!(
        (accepted(), principal.acl().is_ok()),
        ([false, false, true], false)
    );
}

#[test]
fn a_token_expires_and_cannot_renew_itself() {
    let broker = Fixture::new();
    let token = broker.root().access_token().expect("a token");
    broker.advance(ACCESS_SECONDS - 1);
    let principal = broker.authenticate_text(&token).expect("still valid");
    assert!(is_unauthorized(principal.access_token()));
    assert!(is_unauthorized(principal.new_session(None)));
    assert!(is_forbidden(principal.login_link_for(ROOT, "http://a")));
    broker.advance(1);
    assert!(is_unauthorized(principal.acl()) && is_unauthorized(broker.authenticate_text(&token)));
}

#[test]
fn a_link_works_once_for_an_hour_and_only_as_a_link() {
    let mut broker = Fixture::new();
    let token = |link: String| {
        link.split_once("http://a/#login=")
            .expect("a link")
            .1
            .to_owned()
    };
    let [first, second] =
        [(); 2].map(|()| token(broker.secrets.login_link("http://a/", broker.now())));
    assert!(is_unauthorized(broker.authenticate_text(&first)));
    assert!(is_unauthorized(broker.authenticate(Credential::Session {
        token: &first,
        secret: ""
    })));

    let (principal, link) = broker
        .authenticator
        .redeem_link(LOCALHOST, &first)
        .expect("redeemed");
    let session = principal.new_session(Some(link)).expect("a session");
    let credential = Credential::Session {
        token: &session.token,
        secret: &session.secret,
    };
    assert!(
        is_unauthorized(broker.authenticate(credential)),
        "not stored yet"
    );

    broker.apply(Ok(session.change));
    let browser = broker.authenticate(credential).expect("logged in");
    assert!(is_unauthorized(broker.authenticate_text(&session.token)));
    assert!(is_unauthorized(
        broker.authenticator.redeem_link(LOCALHOST, &session.token)
    ));

    broker.apply(
        browser
            .end_session(browser.session().expect("a session"))
            .map(|end| end.0),
    );
    assert!(is_unauthorized(browser.acl()));
    assert!(is_unauthorized(
        broker.authenticator.redeem_link(LOCALHOST, &first)
    ));

    broker.advance(LINK_SECONDS);
    assert!(is_unauthorized(
        broker.authenticator.redeem_link(LOCALHOST, &second)
    ));
}

#[tokio::test]
async fn an_administrator_cannot_escalate_through_another_account() {
    let mut broker = Fixture::new();
    broker
        .add(Key, "limited", &["admin shop/#", "read shop/#"])
        .await;
    broker.add(User, "new", &[]).await;
    broker.add(Key, "full", &["admin"]).await;
    broker.add(User, "ada", &["viewer"]).await;

    let limited = broker
        .authenticate_text(&broker.key("limited"))
        .expect("authenticated");
    broker.apply(
        limited
            .create_account(Key, "reader", edit(&["read shop/a"]))
            .await,
    );

    let promoted = broker
        .root()
        .edit_account(Key, "reader", edit(&["admin"]))
        .await;
    assert_matches!(
        promoted,
        Err(AuthError::Conflict(_)),
        "its creator knows its secret"
    );
    assert!(
        is_forbidden(limited.login_link_for("new", "http://a")),
        "it may get permissions later"
    );

    let visible = limited.accounts(Key).expect("listed");
    assert_eq!(
        visible.iter().map(|key| &key.name[..]).collect::<Vec<_>>(),
        ["reader"]
    );
    assert!(is_forbidden(limited.reveal_key("full")));
    assert!(is_forbidden(limited.delete_account(Key, "full")));
    assert!(is_forbidden(limited.login_link_for("ada", "http://a")));

    let password = AccountEdit {
        password: Some(PASSWORD.to_owned()),
        ..AccountEdit::default()
    };
    assert!(is_forbidden(
        limited.edit_account(User, "ada", password).await
    ));
    assert!(is_forbidden(
        limited.edit_account(Key, "reader", edit(&["admin"])).await
    ));
    assert!(is_forbidden(
        limited
            .create_account(Key, "other", edit(&["write shop/#"]))
            .await
    ));

    let full = broker
        .authenticate_text(&broker.key("full"))
        .expect("authenticated");
    assert!(is_forbidden(full.login_link_for(ROOT, "http://a")));
    assert!(full.reveal_key(" Root").is_err());
    assert!(full.create_account(Key, "ROOT", edit(&[])).await.is_err());

    let reader = broker
        .authenticate_text(&broker.key("reader"))
        .expect("authenticated");
    assert!(is_forbidden(reader.accounts(Key)) && is_forbidden(reader.reveal_key("reader")));
}

#[tokio::test]
async fn anonymous_clients_cannot_obtain_existing_credentials() {
    let mut broker = Fixture::starting(true);
    broker.authenticator.set_directory(Arc::default());
    broker.add(User, "ada", &["admin"]).await;
    for anonymous in [
        broker.authenticate(Credential::None),
        broker.authenticate_text("root.wrong"),
    ] {
        let anonymous = anonymous.expect("authentication is off");
        assert!(is_forbidden(anonymous.reveal_key("producer")));
        for name in [ROOT, "ada"] {
            assert!(
                is_forbidden(anonymous.login_link_for(name, "http://a")),
                "{name}"
            );
        }

        assert!(
            anonymous
                .create_account(User, "eve", edit(&["admin"]))
                .await
                .is_ok()
        );
    }
    assert!(broker.root().reveal_key("producer").is_ok());
}

#[tokio::test]
async fn an_ordinary_account_cannot_flood_the_audit_log() {
    let broker = Fixture::new();
    let principal = broker
        .authenticate_text(&broker.secrets.key("consumer", 0))
        .expect("authenticated");
    (0..5000).for_each(|_| principal.audit("forget a consumer"));
    assert_eq!(broker.authenticator.audit_entries().await.len(), 1 + 1000);
}

#[tokio::test]
async fn a_password_change_revokes_tokens_and_needs_the_old_password() {
    let mut broker = Fixture::new();
    broker.add(User, "ada", &["viewer"]).await;
    let ada = broker
        .authenticator
        .log_in(LOCALHOST, " Ada ", PASSWORD)
        .await
        .expect("logged in");
    let by_token = broker
        .authenticate_text(&ada.access_token().expect("a token"))
        .expect("authenticated");
    assert!(is_unauthorized(
        by_token
            .set_own_password("a thief's password".to_owned())
            .await
    ));

    broker.apply(ada.set_own_password("another password".to_owned()).await);
    assert!(is_unauthorized(by_token.acl()));
    assert!(is_unauthorized(
        broker
            .authenticator
            .log_in(LOCALHOST, "ada", PASSWORD)
            .await
    ));
    assert!(
        broker
            .authenticator
            .log_in(LOCALHOST, "ada", "another password")
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn logins_are_rate_limited_per_normalized_name_and_per_network() {
    let broker = Fixture::new();
    let config = AuthConfig {
        logins_per_minute: NonZeroU32::MIN,
        ..AuthConfig::DISABLED
    };
    let authenticator = Authenticator::new(config, broker.clock.clone());
    authenticator.set_directory(Arc::default());

    let is_limited = async |from: &str, name: &str| {
        let result = authenticator
            .log_in(from.parse().expect("an address"), name, "guess")
            .await;
        matches!(result, Err(AuthError::RateLimited { .. }))
    };
    assert!(!is_limited("10.0.0.1", "ada").await);
    assert!(is_limited("10.0.0.2", " ADA").await);

    for (from, name) in [
        ("2001:db8::1", "a"),
        ("2001:db8::2", "b"),
        ("2001:db8::3", "c"),
    ] {
        assert!(!is_limited(from, name).await);
    }

    assert!(is_limited("2001:db8::4", "d").await);
    broker.advance(60);
    assert!(!is_limited("2001:db8::4", "ada").await);
}

#[tokio::test]
async fn account_limits_are_shared_by_all_its_connections() {
    let mut broker = Fixture::new();
    let two = NonZeroU32::new(2);
    let limits = AccountLimits {
        requests_per_second: two,
        connections: two,
        bytes_per_second: None,
    };
    let edit = AccountEdit {
        limits: Some(limits),
        ..edit(&[])
    };
    broker.apply(broker.root().create_account(Key, "slow", edit).await);

    let [one, other] = [(); 2].map(|()| {
        broker
            .authenticate_text(&broker.key("slow"))
            .expect("authenticated")
    });
    assert!(one.try_request(1).is_ok() && other.try_request(1).is_ok());

    let rejected = one.try_request(1);
    assert_matches!(rejected, Err(AuthError::RateLimited { retry_after: wait, .. }) if wait == Duration::from_millis(500));

    let open = [one.connect("line", 100), other.connect("line", 100)];
    assert!(open.iter().all(Result::is_ok) && one.connect("line", 100).is_err());
    drop(open);
    assert!(one.connect("line", 100).is_ok() && broker.root().try_request(u64::MAX).is_ok());
}

#[tokio::test]
async fn the_audit_log_names_accounts_and_leaks_no_client_input() {
    let mut broker = Fixture::new();
    broker.add(User, "ada", &["viewer"]).await;
    broker.authenticator.audit_entries().await;
    for name in ["ada", "canary-typed-as-name"] {
        assert!(
            broker
                .authenticator
                .log_in(LOCALHOST, name, "canary-password")
                .await
                .is_err()
        );
    }

    assert!(broker.authenticate_text("producer.canary").is_err());
    assert!(broker.authenticate_text("canary.canary").is_err());
    let entries = broker.authenticator.audit_entries().await;
    let accounts: Vec<_> = entries
        .iter()
        .map(|entry| (entry.account.as_deref(), entry.allowed))
        .collect();
    assert_eq!(
        accounts,
        [
            (Some("ada"), false),
            (None, false),
            (Some("producer"), false),
            (None, false)
        ]
    );
    assert!(!format!("{entries:?}").contains("canary"), "{entries:?}");
}

proptest! {
    #[test]
    fn a_credential_with_one_changed_character_is_rejected(index: usize, other in "[ -~]", is_token: bool) {
        let broker = Fixture::new();
        let token = broker.root().access_token().expect("a token");
        let valid = if is_token { token } else { broker.secrets.key(ROOT, 0) };
        let (index, mut changed) = (index % valid.len(), valid.clone());
        changed.replace_range(index..=index, &other);
        prop_assert_eq!(broker.authenticate_text(&changed).is_ok(), changed == valid);
    }
}
