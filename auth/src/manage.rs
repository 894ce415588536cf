//! The management of accounts and sessions: which of them a caller may see and change.
//!
//! The functions here check a request and return a [`DirectoryChange`]. The store writes it to the metadata.
//!
//! The manager of an account can see its key and make a login link for it. So an administrator manages only accounts
//! whose rights it could grant itself. A limited administrator (one without the role `admin`) must also have created
//! the account, and nobody else may change that account's rights. Otherwise the limited administrator could keep a
//! credential of the account, and gain the rights that somebody gives to the account later.

use std::sync::Arc;

use aklight_common::Pattern;

use crate::account::{
    ACCOUNTS_MAX, ANYBODY, Account, AccountKind, AccountLimits, ROOT, normal_name,
};
use crate::caller::Caller;
use crate::denial::Denial;
use crate::directory::{DirectoryChange, Session};
use crate::gate::UsedLink;
use crate::known::Identity;
use crate::rights::{Grant, Permission, Rights};
use crate::token::{self, Claims, Purpose};

/// The maximum number of roles and rights of an account. It is low because a check may compare a topic with each.
const GRANTS_MAX: usize = 64;

/// The fields of an account that are to be set. `None` leaves a field as it is.
#[derive(Default)]
pub struct AccountEdit {
    /// The new roles and rights. They replace all existing ones.
    pub rights: Option<Vec<Grant>>,
    /// The new limits. They replace all existing ones.
    pub limits: Option<AccountLimits>,
    /// The password of a user. A new password ends the user's sessions and tokens.
    pub password: Option<String>,
    /// Whether a key gets a new secret, or a user's sessions, tokens and links are ended.
    pub renews: bool,
}

impl AccountEdit {
    /// Describes the edit for the audit log, without the password.
    #[must_use]
    pub fn summary(&self) -> String {
        let rights = self.rights.as_ref().map(|rights| {
            let all: Vec<_> = rights.iter().map(Grant::to_string).collect();
            format!("rights [{}]", all.join(", "))
        });
        let limits = self.limits.and_then(|limits| serde_json::to_string(&limits).ok());
        let parts = [
            self.password.as_ref().map(|_| "a password".to_owned()),
            self.renews.then(|| "new credentials".to_owned()),
            limits.map(|limits| format!("limits {limits}")),
            rights,
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}

/// A session that is about to be opened.
pub struct NewSession {
    /// The metadata change that opens the session.
    pub change: DirectoryChange,
    /// The token for the browser's cookie. It is valid once the change is applied.
    pub token: String,
    /// The secret without which the token is refused.
    pub secret: String,
}

impl Caller {
    /// Whether the caller manages all accounts, and not only those that it has created.
    fn is_full_administrator(&self, rights: &Rights) -> bool {
        // An anonymous client is not a full administrator if the broker has a stored secret. Otherwise the client could
        // obtain keys that stay valid when the broker later requires a login.
        let is_stranger = self.identity.is_none() && self.known.has_secret;
        !is_stranger && "admin".parse().is_ok_and(|role| rights.may_grant(&role))
    }

    fn manages(&self, rights: &Rights, account: &Account) -> bool {
        (account.created_by.as_deref() == Some(self.name()) || self.is_full_administrator(rights))
            && account.rights.iter().all(|grant| rights.may_grant(grant))
    }

    fn as_administrator(&self, action: &str) -> Result<Rights, Denial> {
        self.check(action, "admin #", Rights::manages_accounts)
    }

    /// Returns the accounts of a kind that the caller manages, sorted by name.
    ///
    /// # Errors
    /// When the caller is not an administrator.
    pub fn accounts(&self, kind: AccountKind) -> Result<Vec<Arc<Account>>, Denial> {
        let rights = self.as_administrator(&format!("list the {}s", kind.name()))?;
        let view = self.known.view();
        let all = view.directory()?.accounts();
        Ok(all.filter(|one| one.kind == kind && self.manages(&rights, one)).cloned().collect())
    }

    /// Returns an account that the caller manages. `verb` says what the caller wants to do with it.
    fn managed(&self, verb: &str, kind: AccountKind, name: &str) -> Result<Arc<Account>, Denial> {
        self.as_administrator(&format!("{verb} a {}", kind.name()))?;
        let name = normal_name(name)?;
        if name == ROOT {
            return Err(Denial::Conflict(
                "root belongs to the cluster's secret: `aklight secret` shows how to derive or replace it".to_owned(),
            ));
        }
        let account = self.known.view().directory()?.account(&name).cloned();
        let account = account.filter(|account| account.kind == kind);
        let account = account
            .ok_or_else(|| Denial::NotFound(format!("there is no {} {name}", kind.name())))?;
        let action = format!("{verb} the {} {name}", kind.name());
        self.check(action, "admin", |rights| self.manages(rights, &account))?;
        Ok(account)
    }

    /// Prepares the creation of an account.
    ///
    /// # Errors
    /// When the name is invalid or taken, or the caller may not grant the rights.
    pub async fn create(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<DirectoryChange, Denial> {
        let rights = self.as_administrator(&format!("create a {}", kind.name()))?;
        let name = normal_name(name)?;
        if kind == AccountKind::Key {
            self.need_secret()?;
        }
        let directory = self.known.view().directory()?.clone();
        if [ROOT, ANYBODY].contains(&name.as_str()) || directory.account(&name).is_some() {
            return Err(Denial::Conflict(format!(
                "the name {name} is taken by a user or a key: choose another name"
            )));
        }
        if directory.accounts().len() >= ACCOUNTS_MAX {
            let text = format!("a cluster has at most {ACCOUNTS_MAX} users and keys: delete one");
            return Err(Denial::Conflict(text));
        }
        let mut account = Account::new(name, kind);
        account.created_by = (!self.is_full_administrator(&rights)).then(|| self.name().to_owned());
        let account = self.edited(account, edit).await?;
        Ok(DirectoryChange::Put { account, replaces: None })
    }

    /// Prepares a change of an account.
    ///
    /// # Errors
    /// When there is no such account, the caller does not manage it, or may not grant the rights.
    pub async fn edit(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<DirectoryChange, Denial> {
        let old = self.managed("change", kind, name)?;
        let account = self.edited(old.revised(), edit).await?;
        old.check_replacement(Some(&account))?;
        Ok(DirectoryChange::Put { account, replaces: Some(old.revision) })
    }

    /// Prepares a change that gives a key a new secret. Also returns the new key as `id.secret`, because a caller that
    /// renews its own key loses its login, and could not ask for the new key afterwards.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::edit`].
    pub async fn renew_key(
        &self,
        id: &str,
        edit: AccountEdit,
    ) -> Result<(DirectoryChange, String), Denial> {
        let old = self.managed("change", AccountKind::Key, id)?;
        self.need_secret()?;
        let account = self.edited(old.revised(), AccountEdit { renews: true, ..edit }).await?;
        old.check_replacement(Some(&account))?;
        let key = self.known.view().secrets.key(&account.name, account.generation);
        Ok((DirectoryChange::Put { account, replaces: Some(old.revision) }, key))
    }

    /// Prepares a change of the caller's own password. The caller must have logged in with the old one just now.
    ///
    /// # Errors
    /// When the caller did not present a password, or the new one is not valid.
    pub async fn set_own_password(&self, password: String) -> Result<DirectoryChange, Denial> {
        let by_password = self.identity.as_ref().is_some_and(|own| own.secret.is_none());
        let old = self.account()?.filter(|_| by_password);
        let old = old.ok_or_else(|| Denial::unauthorized("the present password is needed"))?;
        let edit = AccountEdit { password: Some(password), ..AccountEdit::default() };
        let account = self.edited(old.revised(), edit).await?;
        Ok(DirectoryChange::Put { account, replaces: Some(old.revision) })
    }

    async fn edited(&self, mut account: Account, edit: AccountEdit) -> Result<Account, Denial> {
        if let Some(grants) = edit.rights {
            if grants.len() > GRANTS_MAX {
                let text = format!("an account has at most {GRANTS_MAX} rights: use wildcards");
                return Err(Denial::Invalid(text));
            }
            if let Some(creator) = account.created_by.as_ref().filter(|name| *name != self.name()) {
                return Err(Denial::Conflict(format!(
                    "{creator} has created {0} and may know its credentials: to give {0} other rights, delete it and create it again",
                    account.name
                )));
            }
            for grant in &grants {
                self.check(format!("grant '{grant}'"), grant, |rights| rights.may_grant(grant))?;
            }
            account.rights = grants;
        }
        account.limits = edit.limits.unwrap_or(account.limits);
        if edit.renews || edit.password.is_some() {
            account.renew();
        }
        if let Some(password) = edit.password {
            if account.kind == AccountKind::Key {
                return Err(Denial::Invalid("a key has no password".to_owned()));
            }
            account.password = Some(self.known.hasher.hash(&password).await?);
        }
        Ok(account)
    }

    /// Prepares the deletion of an account.
    ///
    /// # Errors
    /// When there is no such account, the caller does not manage it, or it is a built-in key.
    pub fn delete(&self, kind: AccountKind, name: &str) -> Result<DirectoryChange, Denial> {
        let old = self.managed("delete", kind, name)?;
        old.check_replacement(None)?;
        Ok(DirectoryChange::Delete { name: old.name.clone(), replaces: old.revision })
    }

    fn need_secret(&self) -> Result<(), Denial> {
        if self.known.has_secret {
            return Ok(());
        }
        Err(Denial::Conflict(
            "this broker is open and has no secret, so it needs no keys or links: start it with --closed to use them".to_owned(),
        ))
    }

    /// Returns a key's account, and the key as `id.secret`. The audit log records this.
    ///
    /// # Errors
    /// When there is no such key, or the caller does not manage it.
    pub fn reveal_key(&self, id: &str) -> Result<(Arc<Account>, String), Denial> {
        let account = self.managed("see", AccountKind::Key, id)?;
        self.need_secret()?;
        self.record(&format!("see the secret of the key {}", account.name));
        let key = self.known.view().secrets.key(&account.name, account.generation);
        Ok((account, key))
    }

    /// Returns a link that logs a browser in as a user, once and within an hour. `url` is the address of the page.
    ///
    /// # Errors
    /// When there is no such user, or the caller does not manage it. A link for `root` needs the key `root`.
    pub fn link_for(&self, name: &str, url: &str) -> Result<String, Denial> {
        let (name, generation) = if name == ROOT {
            self.need_secret()?;
            // A caller with a session or token of `root` gets no link. It could otherwise renew its session for ever,
            // and `root` has no generation number with which to revoke the session.
            if self.identity.as_ref().is_none_or(|own| own.name != ROOT || own.token.is_some()) {
                let text = "a link for root needs the key root: run `aklight login-link` on the broker's machine";
                return Err(self.refuse("make a link for root", Denial::Forbidden(text.to_owned())));
            }
            (ROOT.to_owned(), 0)
        } else {
            let user = self.managed("make a link for", AccountKind::User, name)?;
            (user.name.clone(), user.generation)
        };
        self.need_secret()?;
        self.record(&format!("make a login link for {name}"));
        let claims = Claims::new(Purpose::Link, &name, generation, self.known.now());
        Ok(token::link(url, &claims.sign(&self.known.view().secrets)))
    }

    /// Returns the claims of a new token. A caller that has presented a token gets no new token, because a stolen token
    /// could otherwise be renewed for ever.
    fn claims(&self, purpose: Purpose) -> Result<Claims, Denial> {
        let generation = match self.identity.as_deref() {
            Some(Identity { token: Some(_), .. }) => {
                let denial = Denial::unauthorized("a token needs a key or a password");
                return Err(self.refuse("get a token", denial));
            }
            identity => identity.map_or(0, |identity| identity.generation),
        };
        Ok(Claims::new(purpose, self.name(), generation, self.known.now()))
    }

    /// Returns an access token for the caller.
    ///
    /// # Errors
    /// When the caller has presented a token itself.
    pub fn access_token(&self) -> Result<String, Denial> {
        Ok(self.claims(Purpose::Access)?.sign(&self.known.view().secrets))
    }

    /// Prepares a session for the caller. `link` is the login link that it uses up.
    ///
    /// # Errors
    /// When the caller has presented a token.
    pub fn new_session(&self, link: Option<UsedLink>) -> Result<NewSession, Denial> {
        let claims = self.claims(Purpose::Session)?;
        let secrets = self.known.view().secrets;
        let (token, secret) = (claims.sign(&secrets), secrets.current().of_session(&claims.jti));
        let Claims { jti: id, sub: name, iat: since, exp: until, .. } = claims;
        let session = Session { id, name, from: self.address.to_canonical(), since, until };
        let link = link.map(|UsedLink { id, until }| (id, until));
        Ok(NewSession { change: DirectoryChange::LogIn { session, link }, token, secret })
    }

    /// Returns the id of the session with which the caller has authenticated.
    #[must_use]
    pub fn session(&self) -> Option<&str> {
        let token = self.identity.as_ref()?.token.as_ref()?;
        (token.purpose == Purpose::Session).then_some(&token.id)
    }

    /// Returns the caller's sessions, the oldest first. A caller with `admin #` gets everybody's.
    ///
    /// # Errors
    /// When the caller's credential is no longer valid.
    pub fn sessions(&self) -> Result<Vec<Session>, Denial> {
        let sees_all = self.rights()?.has(Permission::Admin, &Pattern::all());
        let (view, now) = (self.known.view(), self.known.now());
        let open = view.directory()?.sessions().filter(|session| session.until > now);
        let seen = open.filter(|session| sees_all || session.name == self.name());
        let mut seen: Vec<_> = seen.cloned().collect();
        seen.sort_by_key(|session| session.since);
        Ok(seen)
    }

    /// Prepares the end of one of the sessions in [`Self::sessions`]. Also returns the name of its account.
    ///
    /// # Errors
    /// When the caller sees no such session.
    pub fn end_session(&self, id: &str) -> Result<(DirectoryChange, String), Denial> {
        let session = self.sessions()?.into_iter().find(|session| session.id == id);
        let Session { id, name, .. } = session.ok_or_else(|| {
            self.refuse("end a session", Denial::NotFound("there is no such session".to_owned()))
        })?;
        Ok((DirectoryChange::LogOut { id }, name))
    }
}
