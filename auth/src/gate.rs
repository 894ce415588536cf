//! The gate: the one place where a credential is checked and a [`Caller`] is created.
//!
//! An open gate admits everybody with all rights. It ignores every credential except the key `root`, which a client
//! needs in order to see existing keys. A closed gate admits keys, signatures, access tokens and sessions. The address
//! of a client decides nothing, because a proxy or a container engine replaces it.
//!
//! Password attempts are rate-limited. Attempts with keys and tokens are not, because these cannot be guessed, and a
//! limit would let one attacker lock out all programs behind the same proxy.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use governor::Quota;
use tokio::sync::watch;

use crate::account::{AccountKind, ROOT, normal_name};
use crate::audit::{Audit, AuditEntry};
use crate::caller::Caller;
use crate::denial::Denial;
use crate::directory::Directory;
use crate::known::{Identity, Known, TokenUse, View};
use crate::password::Hasher;
use crate::rights::Rights;
use crate::secret::Secrets;
use crate::sigv4::Signature;
use crate::throttle::{Meters, Rates, network};
use crate::token::{Claims, Purpose};

/// The default limit on password attempts for one account name, per minute.
pub const LOGINS_A_MINUTE: NonZeroU32 = NonZeroU32::new(10).expect("not zero");

/// The limit on password attempts from one address is this many times that for one name. People may share an address.
const PEOPLE_AN_ADDRESS: NonZeroU32 = NonZeroU32::new(3).expect("not zero");

/// The settings of a gate.
#[derive(Debug, Clone)]
pub struct GateConfig {
    /// Whether clients are admitted without a credential.
    pub is_open: bool,
    /// The cluster's secrets. An open broker needs none.
    pub secrets: Option<Secrets>,
    /// The limit on password attempts for one account name, per minute.
    pub logins_a_minute: NonZeroU32,
}

impl GateConfig {
    /// The settings of an open broker without a secret.
    pub const OPEN: Self = Self { is_open: true, secrets: None, logins_a_minute: LOGINS_A_MINUTE };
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
    Signed(&'a Signature),
    /// An access token.
    Token(&'a str),
    /// The session of a browser.
    Session {
        /// The token in the cookie. A browser sends it to every port of the host, so it proves nothing by itself.
        token: &'a str,
        /// The secret that the page keeps in the storage of its own origin.
        secret: &'a str,
    },
}

impl<'a> Credential<'a> {
    /// Returns the credential in a text that is either a key (`id.secret`) or an access token.
    #[must_use]
    pub fn of(text: &'a str) -> Self {
        // A JWT begins with `eyJ`, which is `{"` in base64. A key cannot, because its id has no capital letters.
        match text.rsplit_once('.') {
            Some((id, secret)) if !text.starts_with("eyJ") => Self::Key { id, secret },
            _ => Self::Token(text),
        }
    }
}

/// A client's attempt to be admitted.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    /// The client's credential.
    pub credential: Credential<'a>,
    /// The client's address.
    pub from: IpAddr,
    /// What the client wants to do, for the audit log. It must not contain any text that the client has chosen.
    pub action: &'a str,
}

/// A valid login link that is about to be used.
pub struct UsedLink {
    pub(crate) id: String,
    pub(crate) until: u64,
}

/// Checks the credentials of a broker's clients.
pub struct Gate {
    pub(crate) known: Arc<Known>,
    is_open: bool,
    logins_of_name: Rates<String>,
    logins_of_address: Rates<IpAddr>,
}

impl Gate {
    /// Creates a gate. It knows only `root` until [`Self::set_directory`] is called.
    #[must_use]
    pub fn new(config: GateConfig, clock: SharedClock) -> Arc<Self> {
        let GateConfig { is_open, secrets, logins_a_minute } = config;
        let has_secret = secrets.is_some();
        let secrets = Arc::new(secrets.unwrap_or_else(Secrets::random));
        let of_address = logins_a_minute.saturating_mul(PEOPLE_AN_ADDRESS);
        Arc::new(Self {
            is_open,
            logins_of_name: Rates::new(Quota::per_minute(logins_a_minute), &clock),
            logins_of_address: Rates::new(Quota::per_minute(of_address), &clock),
            known: Arc::new(Known {
                view: watch::channel(View { secrets, directory: None }).0,
                has_secret,
                audit: Audit::new(clock.clone()),
                meters: Meters::new(clock.clone()),
                hasher: Hasher::new(),
                clock,
            }),
        })
    }

    /// Whether clients are admitted without a credential.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns the secrets that sign tokens.
    #[must_use]
    pub fn secrets(&self) -> Arc<Secrets> {
        self.known.view().secrets
    }

    /// Replaces the secrets. Callers whose credential was derived from a removed secret are revoked.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.known.view.send_modify(|view| view.secrets = Arc::new(secrets));
    }

    /// Replaces the accounts and sessions. The change applies to all callers at once.
    pub fn set_directory(&self, directory: Arc<Directory>) {
        self.known.view.send_modify(|view| view.directory = Some(directory));
    }

    /// Returns the number of users. Keys are not counted.
    #[must_use]
    pub fn users(&self) -> usize {
        let Some(directory) = self.known.view().directory else { return 0 };
        directory.accounts().filter(|account| account.kind == AccountKind::User).count()
    }

    /// Returns the present rights of an account, or `None` if there is no such account. It is for work that the broker
    /// does after the account's client has left.
    ///
    /// # Errors
    /// When the broker does not know the accounts yet.
    pub fn rights_of(&self, name: &str) -> Result<Option<Rights>, Denial> {
        if name == ROOT {
            return Ok(Some(Rights::UNLIMITED));
        }
        Ok(self.known.view().directory()?.account(name).map(|account| account.held().clone()))
    }

    /// Waits until there are entries for the audit log, and takes them.
    pub async fn audit_entries(&self) -> Vec<AuditEntry> {
        self.known.audit.take().await
    }

    /// Records in the audit log that a protocol handler refused a client before the client presented a credential.
    pub fn refuse(&self, from: IpAddr, action: &str, denial: &Denial) {
        self.known.audit.refused(None, from, action, denial);
    }

    /// Admits a client, or refuses it and records that in the audit log.
    ///
    /// # Errors
    /// When the gate is closed and the credential is not valid.
    pub fn admit(&self, attempt: &Attempt<'_>) -> Result<Caller, Denial> {
        self.try_admit(attempt).inspect_err(|denial| {
            let who = self.claimed(attempt.credential);
            self.known.audit.refused(who.as_deref(), attempt.from, attempt.action, denial);
        })
    }

    /// Like [`Self::admit`], but does not record a refusal. Use it if the broker may retry the check after a failure.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::admit`].
    pub fn try_admit(&self, attempt: &Attempt<'_>) -> Result<Caller, Denial> {
        if !self.is_open {
            return self.identify(attempt);
        }
        let is_root = matches!(attempt.credential, Credential::Key { id: ROOT, .. });
        let root = is_root.then(|| self.identify(attempt).ok()).flatten();
        Ok(root.unwrap_or_else(|| Caller {
            known: self.known.clone(),
            address: attempt.from,
            identity: None,
        }))
    }

    fn identify(&self, attempt: &Attempt<'_>) -> Result<Caller, Denial> {
        let view = self.known.view();
        let identity = match attempt.credential {
            Credential::None => {
                return Err(Denial::unauthorized(
                    "this broker needs a key or a login: `aklight keys` makes keys, `aklight login-link` a link for the page",
                ));
            }
            Credential::Key { id, secret } => key(&view, id, |derived| {
                verify_slices_are_equal(derived.as_bytes(), secret.as_bytes()).is_ok()
            })?,
            Credential::Signed(signature) => {
                signature.check_time(self.known.now())?;
                let fitting = key(&view, &signature.id, |derived| signature.fits(derived));
                fitting.map_err(|denial| match denial {
                    Denial::Unauthorized(text) => Denial::Unauthorized(format!(
                        "the request was changed after it was signed, or {text}"
                    )),
                    other => other,
                })?
            }
            Credential::Token(token) => self.token(&view, token, Purpose::Access)?,
            Credential::Session { token, secret } => {
                let identity = self.token(&view, token, Purpose::Session)?;
                check_session_secret(&view, &identity, secret)?;
                identity
            }
        };
        let caller = self.caller(identity, attempt.from)?;
        self.known.audit.admitted(caller.name(), attempt.from, "connect");
        Ok(caller)
    }

    fn caller(&self, identity: Identity, address: IpAddr) -> Result<Caller, Denial> {
        let identity = Some(Arc::new(identity));
        let caller = Caller { known: self.known.clone(), address, identity };
        caller.rights().map(|_| caller)
    }

    fn token(&self, view: &View, token: &str, purpose: Purpose) -> Result<Identity, Denial> {
        let (claims, secret) = Claims::verify(token, purpose, &view.secrets, self.known.now())?;
        let Claims { sub: name, generation, jti: id, exp: until, .. } = claims;
        let token = Some(TokenUse { purpose, id, until });
        Ok(Identity { name, generation, secret: Some(secret), token })
    }

    /// Returns the account name in a refused credential, if the account exists or the token has a valid signature.
    fn claimed(&self, credential: Credential<'_>) -> Option<String> {
        let signed = |token, purpose| Claims::verify(token, purpose, &self.secrets(), 0).ok();
        match credential {
            Credential::None => None,
            Credential::Key { id, .. } => self.existing(id),
            Credential::Signed(signature) => self.existing(&signature.id),
            Credential::Token(token) => Some(signed(token, Purpose::Access)?.0.sub),
            Credential::Session { token, .. } => Some(signed(token, Purpose::Session)?.0.sub),
        }
    }

    fn existing(&self, name: &str) -> Option<String> {
        let directory = self.known.view().directory;
        let exists = name == ROOT || directory.is_some_and(|all| all.account(name).is_some());
        exists.then(|| name.to_owned())
    }

    /// Admits a user who presents a password. An unknown name gets the same answer as a wrong password, after the
    /// same time.
    ///
    /// # Errors
    /// When the name or the password is wrong, or there were too many attempts.
    pub async fn log_in(&self, from: IpAddr, name: &str, password: &str) -> Result<Caller, Denial> {
        const ACTION: &str = "log in with a password";
        // All invalid names become the empty name. They share one rate limit, and no account has that name.
        let name = normal_name(name).unwrap_or_default();
        let caller = self.check_password(from, &name, password).await.inspect_err(|denial| {
            self.known.audit.refused(self.existing(&name).as_deref(), from, ACTION, denial);
        })?;
        caller.record(ACTION);
        Ok(caller)
    }

    async fn check_password(
        &self,
        from: IpAddr,
        name: &str,
        password: &str,
    ) -> Result<Caller, Denial> {
        let counted = self.logins_of_address.take(&network(from));
        counted.and_then(|()| self.logins_of_name.take(&name.to_owned())).map_err(|wait| {
            let text = format!("too many attempts to log in: wait {} s", wait.as_secs() + 1);
            Denial::TooMany { text, wait }
        })?;
        let account = self.known.view().directory()?.account(name).cloned();
        let hash = account.as_ref().and_then(|account| account.password.as_deref());
        let fits = self.known.hasher.verify(password, hash).await?;
        let account = account.filter(|_| fits);
        let account = account.ok_or_else(|| Denial::unauthorized("wrong name or password"))?;
        let (name, generation) = (account.name.clone(), account.generation);
        self.caller(Identity { name, generation, secret: None, token: None }, from)
    }

    /// Admits the holder of a login link's token. The link must then be used up by [`Caller::new_session`], before
    /// the caller does anything else.
    ///
    /// # Errors
    /// When the link is invalid, has expired or was used.
    pub fn follow_link(&self, from: IpAddr, token: &str) -> Result<(Caller, UsedLink), Denial> {
        let followed = || {
            let view = self.known.view();
            let identity = self.token(&view, token, Purpose::Link)?;
            let link = identity
                .token
                .as_ref()
                .map(|token| UsedLink { id: token.id.clone(), until: token.until });
            let directory = view.directory()?;
            let link =
                link.filter(|link| !directory.is_used(&link.id)).ok_or_else(UsedLink::again)?;
            Ok((self.caller(Identity { token: None, ..identity }, from)?, link))
        };
        followed().inspect_err(|denial| self.refuse(from, "log in with a link", denial))
    }
}

impl UsedLink {
    /// Returns the refusal of a link that was used before.
    #[must_use]
    pub fn again() -> Denial {
        Denial::unauthorized("the link was already used: `aklight login-link` prints a new one")
    }
}

fn check_session_secret(view: &View, session: &Identity, presented: &str) -> Result<(), Denial> {
    let signer = view.secrets.all().iter().find(|it| Some(&it.id) == session.secret.as_ref());
    let expected =
        signer.zip(session.token.as_ref()).map(|(signer, token)| signer.of_session(&token.id));
    match expected {
        Some(expected)
            if verify_slices_are_equal(expected.as_bytes(), presented.as_bytes()).is_ok() =>
        {
            Ok(())
        }
        _ => Err(Denial::unauthorized(
            "the session's secret does not match its cookie: log in again",
        )),
    }
}

/// Returns the identity of a key. `fits` is called with each secret that the key may have, and returns whether the
/// client has proven that it knows that secret. The work is the same whether or not the key exists.
fn key(view: &View, id: &str, fits: impl Fn(&str) -> bool) -> Result<Identity, Denial> {
    let generation = if id == ROOT {
        Some(0)
    } else {
        let account = view.directory()?.account(id);
        account.filter(|account| account.kind == AccountKind::Key).map(|key| key.generation)
    };
    let mut secrets = view.secrets.all().iter();
    let secret = secrets.find(|secret| fits(&secret.of_key(id, generation.unwrap_or_default())));
    let (secret, generation) = secret.zip(generation).ok_or_else(|| {
        Denial::unauthorized("the key is wrong, was deleted, or belongs to another cluster")
    })?;
    Ok(Identity { name: id.to_owned(), generation, secret: Some(secret.id.clone()), token: None })
}
