//! The authenticator: the only code that checks a credential and creates a [`Principal`].
//!
//! With authentication off, every client gets all permissions. Every credential is ignored except the key `root`, which
//! a client needs in order to see existing keys. With authentication required, keys, signatures, access tokens and
//! sessions are accepted. The address of a client is never trusted, because a proxy or a container engine replaces it.
//!
//! Password attempts are rate-limited. Attempts with keys and tokens are not, because these cannot be guessed, and a
//! limit would let one attacker lock out all programs behind the same proxy.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use governor::Quota;
use tokio::sync::watch;

use crate::account::{AccountKind, ROOT, normalize_name};
use crate::acl::Acl;
use crate::audit::{AuditEntry, AuditLog};
use crate::directory::{AccountDirectory, DirectoryChange};
use crate::error::AuthError;
use crate::join_code::{self, JoinCode};
use crate::password::PasswordHasher;
use crate::principal::Principal;
use crate::rate_limit::{AccountLimiters, KeyedRateLimiter, network};
use crate::secret::{ClusterSecrets, SHORT_SECRET_CHARS};
use crate::sigv4::RequestSignature;
use crate::state::{AuthSnapshot, AuthState, Identity, TokenInfo};
use crate::token::{Claims, TokenPurpose};

/// The default limit on password attempts for one account name, per minute.
pub const LOGINS_PER_MINUTE: NonZeroU32 = NonZeroU32::new(10).expect("not zero");

/// The limit on password attempts from one address is this many times that for one name. Users may share an address.
const USERS_PER_ADDRESS: NonZeroU32 = NonZeroU32::new(3).expect("not zero");

/// The limit on the pings of one kind for one heartbeat. They are kept among the alerts, whose history they would
/// otherwise displace.
const PINGS_PER_MINUTE: NonZeroU32 = NonZeroU32::new(20).expect("not zero");

/// The settings of an [`Authenticator`].
#[derive(Debug, Clone)]
pub struct AuthConfig {
    /// Whether clients without a credential are accepted.
    pub allows_anonymous: bool,
    /// The cluster's secrets. Not needed when authentication is off.
    pub secrets: Option<ClusterSecrets>,
    /// The limit on password attempts for one account name, per minute.
    pub logins_per_minute: NonZeroU32,
    /// The file of the secret that encrypts stored settings if there are no `secrets`.
    pub settings_secret_file: Option<PathBuf>,
}

impl AuthConfig {
    /// Authentication off, and no secret.
    pub const DISABLED: Self = Self {
        allows_anonymous: true,
        secrets: None,
        logins_per_minute: LOGINS_PER_MINUTE,
        settings_secret_file: None,
    };
}

/// The credential that a client presents. This type has no `Debug`, so that a secret cannot reach a log by accident.
#[derive(Clone, Copy)]
pub enum Credential<'a> {
    /// The client presents no credential.
    None,
    /// A key, which consists of an id and a secret.
    Key {
        /// The id.
        id: &'a str,
        /// The secret.
        secret: &'a str,
    },
    /// The signature of an HTTP request, made with a key.
    Signed(&'a RequestSignature),
    /// An access token.
    Token(&'a str),
    /// The session of a browser.
    Session {
        /// The token in the cookie. A browser sends it to every port of the host, so it proves nothing by itself.
        token: &'a str,
        /// The secret that the web UI keeps in the storage of its own origin.
        secret: &'a str,
    },
}

impl<'a> Credential<'a> {
    /// Returns the credential in a text that is either a key (`id.secret`) or an access token.
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
        // A JWT begins with `eyJ`, which is `{"` in base64. A key cannot, because its id has no capital letters.
        match text.rsplit_once('.') {
            Some((id, secret)) if !text.starts_with("eyJ") => Self::Key { id, secret },
            _ => Self::Token(text),
        }
    }
}

/// A client's request to authenticate.
#[derive(Clone, Copy)]
pub struct AuthRequest<'a> {
    /// The client's credential.
    pub credential: Credential<'a>,
    /// The client's address.
    pub from: IpAddr,
    /// What the client wants to do, for the audit log. It must not contain any text that the client has chosen.
    pub action: &'a str,
}

/// A valid login link that is about to be redeemed.
pub struct RedeemedLoginLink {
    pub(crate) id: String,
    pub(crate) until: u64,
}

/// A valid join token that is about to be redeemed.
pub struct RedeemedJoinToken {
    /// The principal of the token.
    pub principal: Principal,
    /// The change that gives the token's key a new secret.
    pub change: DirectoryChange,
    /// The new key, which is valid once `change` is committed.
    pub key: String,
}

/// Checks the credentials of a broker's clients.
pub struct Authenticator {
    pub(crate) state: Arc<AuthState>,
    pub(crate) settings_secret_file: Option<PathBuf>,
    allows_anonymous: bool,
    logins_per_name: KeyedRateLimiter<String>,
    logins_per_address: KeyedRateLimiter<IpAddr>,
    pings: KeyedRateLimiter<String>,
}

impl Authenticator {
    /// Creates an authenticator. It knows only `root` until [`Self::set_directory`] is called.
    #[must_use]
    pub fn new(config: AuthConfig, clock: SharedClock) -> Arc<Self> {
        let AuthConfig {
            allows_anonymous,
            secrets,
            logins_per_minute,
            settings_secret_file,
        } = config;
        let has_secret = secrets.is_some();
        let secrets = Arc::new(secrets.unwrap_or_else(ClusterSecrets::random));
        let (snapshot, _) = watch::channel(AuthSnapshot {
            secrets,
            directory: None,
        });
        let per_address = logins_per_minute.saturating_mul(USERS_PER_ADDRESS);
        Arc::new(Self {
            allows_anonymous,
            settings_secret_file,
            logins_per_name: KeyedRateLimiter::new(Quota::per_minute(logins_per_minute), &clock),
            logins_per_address: KeyedRateLimiter::new(Quota::per_minute(per_address), &clock),
            pings: KeyedRateLimiter::new(Quota::per_minute(PINGS_PER_MINUTE), &clock),
            state: Arc::new(AuthState {
                snapshot,
                has_secret,
                audit: AuditLog::new(clock.clone()),
                limiters: AccountLimiters::new(clock.clone()),
                quota_refusals: Default::default(),
                hasher: PasswordHasher::new(),
                clock,
            }),
        })
    }

    /// Whether clients without a credential are accepted.
    #[must_use]
    pub const fn allows_anonymous(&self) -> bool {
        self.allows_anonymous
    }

    /// Returns the secrets that sign tokens.
    #[must_use]
    pub fn secrets(&self) -> Arc<ClusterSecrets> {
        self.state.snapshot().secrets
    }

    /// Replaces the secrets. Principals whose credential was derived from a removed secret are revoked.
    pub fn set_secrets(&self, secrets: ClusterSecrets) {
        self.state
            .snapshot
            .send_modify(|snapshot| snapshot.secrets = Arc::new(secrets));
    }

    /// Replaces the accounts and sessions. The change applies to all principals at once.
    pub fn set_directory(&self, directory: Arc<AccountDirectory>) {
        self.state
            .snapshot
            .send_modify(|snapshot| snapshot.directory = Some(directory));
    }

    /// Returns who may write which topics now.
    #[must_use]
    pub fn topic_writers(&self) -> crate::TopicWriters {
        self.state
            .snapshot()
            .directory
            .as_deref()
            .map(crate::TopicWriters::new)
            .unwrap_or_default()
    }

    /// Returns the number of users. Keys are not counted.
    #[must_use]
    pub fn user_count(&self) -> usize {
        let Some(directory) = self.state.snapshot().directory else {
            return 0;
        };
        directory
            .accounts()
            .filter(|account| account.kind == AccountKind::User)
            .count()
    }

    /// Returns the current ACL of an account, or `None` if there is no such account. It is for work that the broker
    /// does after the account's client has disconnected.
    ///
    /// # Errors
    /// When the broker has not loaded the accounts yet.
    pub fn acl_of(&self, name: &str) -> Result<Option<Acl>, AuthError> {
        self.state.snapshot().acl_of(name)
    }

    /// Returns the accounts that this broker has refused for a quota in the last five minutes, each with the resource.
    #[must_use]
    pub fn exceeded_quotas(&self) -> Vec<(String, crate::SharedResource)> {
        self.state
            .quota_refusals
            .recent(self.state.clock.monotonic_ms())
    }

    /// Waits until there are entries for the audit log, and takes them.
    pub async fn audit_entries(&self) -> Vec<AuditEntry> {
        self.state.audit.drain().await
    }

    /// Records in the audit log that a protocol handler rejected a client before the client presented a credential.
    pub fn record_denial(&self, from: IpAddr, action: &str, error: &AuthError) {
        self.state.audit.record_denied(None, from, action, error);
    }

    /// Authenticates a client. A failure is recorded in the audit log.
    ///
    /// # Errors
    /// When authentication is required and the credential is not valid.
    pub fn authenticate(&self, request: &AuthRequest<'_>) -> Result<Principal, AuthError> {
        self.try_authenticate(request).inspect_err(|error| {
            let account = self.claimed_name(request.credential);
            self.state
                .audit
                .record_denied(account.as_deref(), request.from, request.action, error);
        })
    }

    /// Like [`Self::authenticate`], but does not record a failure. Use it if the broker may retry the check after a
    /// failure.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::authenticate`].
    pub fn try_authenticate(&self, request: &AuthRequest<'_>) -> Result<Principal, AuthError> {
        if !self.allows_anonymous {
            return self.identify(request);
        }
        let is_root = matches!(request.credential, Credential::Key { id: ROOT, .. });
        if is_root && let Ok(root) = self.identify(request) {
            return Ok(root);
        }
        Ok(Principal {
            state: self.state.clone(),
            address: request.from,
            identity: None,
            restriction: None,
        })
    }

    /// Returns the principal of an account, for a write that the account has requested earlier. Returns `None` if there
    /// is no such account any more.
    ///
    /// # Errors
    /// `Unavailable` until the accounts are loaded.
    pub fn deferred_principal(&self, name: &str) -> Result<Option<Principal>, AuthError> {
        let generation = match self.state.snapshot().directory()?.account(name) {
            Some(account) => account.generation,
            None if name == ROOT => 0,
            None => return Ok(None),
        };
        let identity = Identity {
            name: name.to_owned(),
            generation,
            secret: None,
            token: None,
        };
        Ok(Some(Principal {
            identity: Some(Arc::new(identity)),
            ..self.broker_principal()
        }))
    }

    /// Counts a ping with a valid token. `key` names the heartbeat and the kind of the ping.
    ///
    /// # Errors
    /// `RateLimited` if there are too many.
    pub fn admit_ping(&self, key: &String) -> Result<(), AuthError> {
        self.pings
            .try_acquire(key)
            .map_err(|retry_after| AuthError::RateLimited {
                text: format!(
                    "a heartbeat accepts {PINGS_PER_MINUTE} such pings a minute: send fewer"
                ),
                retry_after,
            })
    }

    /// Returns a principal with all permissions, with which the broker collects its own metrics. It must never act for
    /// a client.
    #[must_use]
    pub fn broker_principal(&self) -> Principal {
        Principal {
            state: self.state.clone(),
            address: std::net::Ipv4Addr::LOCALHOST.into(),
            identity: None,
            restriction: None,
        }
    }

    fn identify(&self, request: &AuthRequest<'_>) -> Result<Principal, AuthError> {
        let snapshot = self.state.snapshot();
        let identity = match request.credential {
            Credential::None => {
                return Err(AuthError::unauthorized(
                    "authentication is required: create a key with `aklight keys`, or a web UI login link with `aklight users login-link`",
                ));
            }
            Credential::Key { id, secret } => {
                key_identity(&snapshot, id, |derived| is_same_secret(derived, secret))?
            }
            Credential::Signed(signature) => {
                signature.check_time(self.state.now())?;
                let verified = key_identity(&snapshot, &signature.id, |derived| {
                    signature.verify(derived)
                });
                verified.map_err(|error| match error {
                    AuthError::Unauthorized(text) => AuthError::Unauthorized(format!(
                        "the request was changed after it was signed, or {text}"
                    )),
                    other => other,
                })?
            }
            Credential::Token(token) => {
                self.token_identity(&snapshot, token, TokenPurpose::Access)?
            }
            Credential::Session { token, secret } => {
                let identity = self.token_identity(&snapshot, token, TokenPurpose::Session)?;
                check_session_secret(&snapshot, &identity, secret)?;
                identity
            }
        };

        let principal = self.new_principal(identity, request.from)?;
        self.state
            .audit
            .record_login(principal.name(), request.from, "connect");
        Ok(principal)
    }

    fn new_principal(&self, identity: Identity, address: IpAddr) -> Result<Principal, AuthError> {
        let identity = Some(Arc::new(identity));
        let principal = Principal {
            state: self.state.clone(),
            address,
            identity,
            restriction: None,
        };
        principal.acl()?;
        Ok(principal)
    }

    fn token_identity(
        &self,
        snapshot: &AuthSnapshot,
        token: &str,
        purpose: TokenPurpose,
    ) -> Result<Identity, AuthError> {
        let (claims, secret) = Claims::verify(token, purpose, &snapshot.secrets, self.state.now())?;
        let Claims {
            sub: name,
            generation,
            jti: id,
            exp: until,
            ..
        } = claims;
        let token = Some(TokenInfo { purpose, id, until });
        Ok(Identity {
            name,
            generation,
            secret: Some(secret),
            token,
        })
    }

    /// Returns the account name in a rejected credential, if the account exists or the token has a valid signature.
    fn claimed_name(&self, credential: Credential<'_>) -> Option<String> {
        let subject = |token, purpose| {
            let (claims, _) = Claims::verify(token, purpose, &self.secrets(), 0).ok()?;
            Some(claims.sub)
        };
        match credential {
            Credential::None => None,
            Credential::Key { id, .. } => self.existing_name(id),
            Credential::Signed(signature) => self.existing_name(&signature.id),
            Credential::Token(token) => subject(token, TokenPurpose::Access),
            Credential::Session { token, .. } => subject(token, TokenPurpose::Session),
        }
    }

    /// Whether the accounts are known, and none has this name.
    #[must_use]
    pub fn is_unknown_account(&self, name: &str) -> bool {
        name != ROOT
            && self
                .state
                .snapshot()
                .directory
                .is_some_and(|directory| directory.account(name).is_none())
    }

    fn existing_name(&self, name: &str) -> Option<String> {
        let directory = self.state.snapshot().directory;
        let exists =
            name == ROOT || directory.is_some_and(|directory| directory.account(name).is_some());
        exists.then(|| name.to_owned())
    }

    /// Authenticates a user by password. An unknown name gets the same error as a wrong password, and takes as long.
    ///
    /// # Errors
    /// When the name or the password is wrong, or there were too many attempts.
    pub async fn log_in(
        &self,
        from: IpAddr,
        name: &str,
        password: &str,
    ) -> Result<Principal, AuthError> {
        const ACTION: &str = "log in with a password";

        // All invalid names become the empty name. They share one rate limit, and no account has that name.
        let name = normalize_name(name).unwrap_or_default();
        let principal = self
            .check_password(from, &name, password)
            .await
            .inspect_err(|error| {
                let account = self.existing_name(&name);
                self.state
                    .audit
                    .record_denied(account.as_deref(), from, ACTION, error);
            })?;
        principal.audit(ACTION);
        Ok(principal)
    }

    async fn check_password(
        &self,
        from: IpAddr,
        name: &str,
        password: &str,
    ) -> Result<Principal, AuthError> {
        self.logins_per_address
            .try_acquire(&network(from))
            .and_then(|()| self.logins_per_name.try_acquire(&name.to_owned()))
            .map_err(|wait| {
                let text = format!("too many attempts to log in: wait {} s", wait.as_secs() + 1);
                AuthError::RateLimited {
                    text,
                    retry_after: wait,
                }
            })?;

        let account = self.state.snapshot().directory()?.account(name).cloned();
        let hash = account
            .as_ref()
            .and_then(|account| account.password.as_deref());
        let matches = self.state.hasher.verify(password, hash).await?;
        let account = match account {
            Some(account) if matches => account,
            _ => return Err(AuthError::unauthorized("wrong name or password")),
        };

        let identity = Identity {
            name: account.name.clone(),
            generation: account.generation,
            secret: None,
            token: None,
        };
        self.new_principal(identity, from)
    }

    /// Authenticates a client by the token of a login link. The link must then be redeemed by
    /// [`Principal::new_session`], before the principal does anything else.
    ///
    /// # Errors
    /// When the link is invalid, has expired or was used.
    pub fn redeem_link(
        &self,
        from: IpAddr,
        token: &str,
    ) -> Result<(Principal, RedeemedLoginLink), AuthError> {
        self.check_link(from, token)
            .inspect_err(|error| self.record_denial(from, "log in with a link", error))
    }

    fn check_link(
        &self,
        from: IpAddr,
        token: &str,
    ) -> Result<(Principal, RedeemedLoginLink), AuthError> {
        let snapshot = self.state.snapshot();
        let identity = self.token_identity(&snapshot, token, TokenPurpose::Link)?;
        let link = identity.token.as_ref().map(|token| RedeemedLoginLink {
            id: token.id.clone(),
            until: token.until,
        });
        let directory = snapshot.directory()?;
        let link = link
            .filter(|link| !directory.is_link_used(&link.id))
            .ok_or_else(RedeemedLoginLink::already_used)?;
        let identity = Identity {
            token: None,
            ..identity
        };
        Ok((self.new_principal(identity, from)?, link))
    }

    /// Checks a join token, given as `HOST.CODE`. The returned change makes the token invalid, so a token works once.
    ///
    /// # Errors
    /// When the token is invalid, has expired or was used.
    pub fn redeem_join_token(
        &self,
        from: IpAddr,
        token: &str,
    ) -> Result<RedeemedJoinToken, AuthError> {
        self.check_join_token(from, token)
            .inspect_err(|error| self.record_denial(from, "JOIN", error))
    }

    fn check_join_token(&self, from: IpAddr, token: &str) -> Result<RedeemedJoinToken, AuthError> {
        let snapshot = self.state.snapshot();
        let (name, code) = token.rsplit_once('.').unwrap_or_default();
        let code = JoinCode::decode(code).ok_or_else(|| {
            AuthError::unauthorized("the join token is incomplete: copy it again")
        })?;
        let old = snapshot.directory()?.account(name);
        let old = old.ok_or_else(join_code::invalid)?;
        let secret = code.verify(&snapshot.secrets, old, self.state.now())?;

        let mut account = old.revised();
        account.rotate_credentials();
        let key = snapshot.secrets.key(&account.name, account.generation);
        let change = DirectoryChange::Put {
            account,
            replaces: Some(old.revision),
        };

        let identity = Identity {
            name: old.name.clone(),
            generation: old.generation,
            secret: Some(secret.id.clone()),
            token: None,
        };
        Ok(RedeemedJoinToken {
            principal: self.new_principal(identity, from)?,
            change,
            key,
        })
    }
}

impl RedeemedLoginLink {
    /// Returns the error for a link that was already used.
    #[must_use]
    pub fn already_used() -> AuthError {
        AuthError::unauthorized(
            "the link was already used: `aklight users login-link` prints a new one",
        )
    }
}

fn check_session_secret(
    snapshot: &AuthSnapshot,
    session: &Identity,
    presented: &str,
) -> Result<(), AuthError> {
    let signer = snapshot
        .secrets
        .all()
        .iter()
        .find(|secret| Some(&secret.id) == session.secret.as_ref());
    if let Some(signer) = signer
        && let Some(token) = &session.token
        && is_same_secret(&signer.session_secret(&token.id), presented)
    {
        return Ok(());
    }
    Err(AuthError::unauthorized(
        "the session's secret does not match its cookie: log in again",
    ))
}

/// Compares two secrets in constant time.
#[must_use]
pub fn is_same_secret(one: &str, other: &str) -> bool {
    verify_slices_are_equal(one.as_bytes(), other.as_bytes()).is_ok()
}

/// Returns the identity of a key. `matches` is called with each secret that the key may have, and returns whether the
/// client has proven that it knows that secret. The work is the same whether or not the key exists.
fn key_identity(
    snapshot: &AuthSnapshot,
    id: &str,
    matches: impl Fn(&str) -> bool,
) -> Result<Identity, AuthError> {
    let generation = if id == ROOT {
        Some(0)
    } else {
        snapshot
            .directory()?
            .account(id)
            .filter(|account| account.kind == AccountKind::Key)
            .map(|key| key.generation)
    };
    let secret = snapshot.secrets.all().iter().find(|secret| {
        let derived = secret.key_secret(id, generation.unwrap_or_default());
        matches(&derived) || matches(&derived[..SHORT_SECRET_CHARS])
    });
    let (Some(secret), Some(generation)) = (secret, generation) else {
        return Err(AuthError::unauthorized(
            "the key is wrong, was deleted, or belongs to another cluster",
        ));
    };

    Ok(Identity {
        name: id.to_owned(),
        generation,
        secret: Some(secret.id.clone()),
        token: None,
    })
}
