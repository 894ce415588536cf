//! The management of accounts and sessions: which of them a principal may see and change.
//!
//! The functions here check a request and return a [`DirectoryChange`]. The store writes it to the metadata.
//!
//! The manager of an account can see its key and make a login link for it. So an administrator manages only accounts
//! whose permissions it could grant itself. A limited administrator (one without the role `admin`) must also have
//! created the account, and nobody else may change that account's permissions. Otherwise the limited administrator
//! could keep a credential of the account, and gain the permissions that are granted to the account later.

use std::sync::Arc;

use aklight_common::Pattern;

use crate::account::{
    ACCOUNTS_MAX, ANONYMOUS, Account, AccountKind, AccountLimits, ROOT, normalize_name,
};
use crate::acl::{Acl, Permission, PermissionGrant};
use crate::authenticator::RedeemedLoginLink;
use crate::directory::{DirectoryChange, Session};
use crate::error::AuthError;
use crate::join_code::JoinCode;
use crate::principal::Principal;
use crate::state::Identity;
use crate::token::{self, Claims, TokenPurpose};

/// The maximum number of roles and permissions of an account. It is low because a check may compare a topic with each.
const GRANTS_MAX: usize = 64;

/// The fields of an account that are to be set. `None` leaves a field as it is.
#[derive(Default)]
pub struct AccountEdit {
    /// The new roles and permissions. They replace all existing ones.
    pub grants: Option<Vec<PermissionGrant>>,
    /// The new limits. They replace all existing ones.
    pub limits: Option<AccountLimits>,
    /// The password of a user. A new password revokes the user's sessions and tokens.
    pub password: Option<String>,
    /// Whether a key gets a new secret, or a user's sessions, tokens and links are revoked.
    pub rotate_credentials: bool,
}

impl AccountEdit {
    /// Describes the edit for the audit log, without the password.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut parts = Vec::new();
        if self.password.is_some() {
            parts.push("a password".to_owned());
        }
        if self.rotate_credentials {
            parts.push("new credentials".to_owned());
        }
        if let Some(limits) = &self.limits
            && let Ok(limits) = serde_json::to_string(limits)
        {
            parts.push(format!("limits {limits}"));
        }
        if let Some(grants) = &self.grants {
            let texts: Vec<_> = grants.iter().map(PermissionGrant::to_string).collect();
            parts.push(format!("permissions [{}]", texts.join(", ")));
        }
        parts.join("; ")
    }
}

/// A session that is about to be opened.
pub struct NewSession {
    /// The metadata change that opens the session.
    pub change: DirectoryChange,
    /// The token for the browser's cookie. It is valid once the change is applied.
    pub token: String,
    /// The secret without which the token is rejected.
    pub secret: String,
}

impl Principal {
    /// Whether the principal manages all accounts, and not only those that it has created.
    fn is_full_administrator(&self, acl: &Acl) -> bool {
        // An anonymous client is not a full administrator if the broker has a stored secret. Otherwise the client could
        // obtain keys that stay valid when the broker later requires a login.
        let is_untrusted = self.identity.is_none() && self.state.has_secret;
        !is_untrusted && "admin".parse().is_ok_and(|role| acl.can_grant(&role))
    }

    fn manages(&self, acl: &Acl, account: &Account) -> bool {
        (account.created_by.as_deref() == Some(self.name()) || self.is_full_administrator(acl))
            && account.grants.iter().all(|grant| acl.can_grant(grant))
    }

    fn require_administrator(&self, action: &str) -> Result<Acl, AuthError> {
        self.authorize(action, "admin #", Acl::manages_accounts)
    }

    /// Returns the accounts of a kind that the principal manages, sorted by name.
    ///
    /// # Errors
    /// When the principal is not an administrator.
    pub fn accounts(&self, kind: AccountKind) -> Result<Vec<Arc<Account>>, AuthError> {
        let acl = self.require_administrator(&format!("list the {}s", kind.name()))?;
        let snapshot = self.state.snapshot();
        let accounts = snapshot.directory()?.accounts();
        Ok(accounts
            .filter(|account| account.kind == kind && self.manages(&acl, account))
            .cloned()
            .collect())
    }

    /// Returns an account that the principal manages. `verb` names the requested action.
    fn managed_account(
        &self,
        verb: &str,
        kind: AccountKind,
        name: &str,
    ) -> Result<Arc<Account>, AuthError> {
        self.require_administrator(&format!("{verb} a {}", kind.name()))?;
        let name = normalize_name(name)?;
        if name == ROOT {
            return Err(AuthError::Conflict(
                "root belongs to the cluster's secret: `aklight secret` shows how to derive or replace it".to_owned(),
            ));
        }

        let account = self.state.snapshot().directory()?.account(&name).cloned();
        let account = account
            .filter(|account| account.kind == kind)
            .ok_or_else(|| AuthError::NotFound(format!("there is no {} {name}", kind.name())))?;
        let action = format!("{verb} the {} {name}", kind.name());
        self.authorize(action, "admin", |acl| self.manages(acl, &account))?;
        Ok(account)
    }

    /// Prepares the creation of an account.
    ///
    /// # Errors
    /// When the name is invalid or taken, or the principal may not grant the permissions.
    pub async fn create_account(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<DirectoryChange, AuthError> {
        let acl = self.require_administrator(&format!("create a {}", kind.name()))?;
        let name = normalize_name(name)?;
        if kind == AccountKind::Key {
            self.require_secret()?;
        }

        let directory = self.state.snapshot().directory()?.clone();
        if [ROOT, ANONYMOUS].contains(&name.as_str()) || directory.account(&name).is_some() {
            return Err(AuthError::Conflict(format!(
                "the name {name} is taken by a user or a key: choose another name"
            )));
        }
        if directory.accounts().len() >= ACCOUNTS_MAX {
            let text =
                format!("a cluster must have at most {ACCOUNTS_MAX} users and keys: delete one");
            return Err(AuthError::Conflict(text));
        }

        let mut account = Account::new(name, kind);
        account.created_by = (!self.is_full_administrator(&acl)).then(|| self.name().to_owned());
        let account = self.apply_edit(account, edit).await?;
        Ok(DirectoryChange::Put {
            account,
            replaces: None,
        })
    }

    /// Prepares a change of an account.
    ///
    /// # Errors
    /// When there is no such account, the principal does not manage it, or may not grant the permissions.
    pub async fn edit_account(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<DirectoryChange, AuthError> {
        let old = self.managed_account("change", kind, name)?;
        let account = self.apply_edit(old.revised(), edit).await?;
        old.check_replacement(Some(&account))?;
        Ok(DirectoryChange::Put {
            account,
            replaces: Some(old.revision),
        })
    }

    /// Prepares a change that gives a key a new secret. Also returns the new key as `id.secret`, because a principal
    /// that renews its own key loses its login, and could not request the new key afterwards.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::edit_account`].
    pub async fn renew_key(
        &self,
        id: &str,
        edit: AccountEdit,
    ) -> Result<(DirectoryChange, String), AuthError> {
        let old = self.managed_account("change", AccountKind::Key, id)?;
        self.require_secret()?;
        let edit = AccountEdit {
            rotate_credentials: true,
            ..edit
        };
        let account = self.apply_edit(old.revised(), edit).await?;
        old.check_replacement(Some(&account))?;

        let key = self
            .state
            .snapshot()
            .secrets
            .key(&account.name, account.generation);
        let change = DirectoryChange::Put {
            account,
            replaces: Some(old.revision),
        };
        Ok((change, key))
    }

    /// Prepares a change of the principal's own password. The principal must have logged in with the old one just now.
    ///
    /// # Errors
    /// When the principal did not present a password, or the new one is not valid.
    pub async fn set_own_password(&self, password: String) -> Result<DirectoryChange, AuthError> {
        let by_password = self
            .identity
            .as_ref()
            .is_some_and(|own| own.secret.is_none());
        let old = match self.account()? {
            Some(account) if by_password => account,
            _ => return Err(AuthError::unauthorized("the current password is required")),
        };

        let edit = AccountEdit {
            password: Some(password),
            ..AccountEdit::default()
        };
        let account = self.apply_edit(old.revised(), edit).await?;
        Ok(DirectoryChange::Put {
            account,
            replaces: Some(old.revision),
        })
    }

    async fn apply_edit(
        &self,
        mut account: Account,
        edit: AccountEdit,
    ) -> Result<Account, AuthError> {
        if let Some(grants) = edit.grants {
            if grants.len() > GRANTS_MAX {
                let text =
                    format!("an account must have at most {GRANTS_MAX} permissions: use wildcards");
                return Err(AuthError::Invalid(text));
            }

            if let Some(creator) = &account.created_by
                && creator != self.name()
            {
                return Err(AuthError::Conflict(format!(
                    "{creator} has created {0} and may know its credentials: to give {0} other permissions, delete it and create it again",
                    account.name
                )));
            }

            for grant in &grants {
                self.authorize(format!("grant '{grant}'"), grant, |acl| {
                    acl.can_grant(grant)
                })?;
            }
            account.grants = grants;
        }

        account.limits = edit.limits.unwrap_or(account.limits);
        if edit.rotate_credentials || edit.password.is_some() {
            account.rotate_credentials();
        }
        if let Some(password) = edit.password {
            if account.kind == AccountKind::Key {
                return Err(AuthError::Invalid("a key has no password".to_owned()));
            }
            account.password = Some(self.state.hasher.hash(&password).await?);
        }
        Ok(account)
    }

    /// Prepares the deletion of an account.
    ///
    /// # Errors
    /// When there is no such account, the principal does not manage it, or it is a built-in key.
    pub fn delete_account(
        &self,
        kind: AccountKind,
        name: &str,
    ) -> Result<DirectoryChange, AuthError> {
        let old = self.managed_account("delete", kind, name)?;
        old.check_replacement(None)?;
        Ok(DirectoryChange::Delete {
            name: old.name.clone(),
            replaces: old.revision,
        })
    }

    fn require_secret(&self) -> Result<(), AuthError> {
        if self.state.has_secret {
            return Ok(());
        }
        Err(AuthError::Conflict(
            "authentication is off and this broker has no secret, so it needs no keys or links: start it with --require-auth to use them".to_owned(),
        ))
    }

    /// Returns a key's account, and the key as `id.secret`. The audit log records this.
    ///
    /// # Errors
    /// When there is no such key, or the principal does not manage it.
    pub fn reveal_key(&self, id: &str) -> Result<(Arc<Account>, String), AuthError> {
        let account = self.managed_account("see", AccountKind::Key, id)?;
        self.require_secret()?;
        self.audit(&format!("see the secret of the key {}", account.name));
        let key = self
            .state
            .snapshot()
            .secrets
            .key(&account.name, account.generation);
        Ok((account, key))
    }

    /// Returns a link that logs a browser in as a user, once and within an hour. `url` is the address of the web UI.
    ///
    /// # Errors
    /// When there is no such user, or the principal does not manage it. A link for `root` needs the key `root`.
    pub fn login_link_for(&self, name: &str, url: &str) -> Result<String, AuthError> {
        let (name, generation) = if name == ROOT {
            self.require_secret()?;
            // A principal with a session or token of `root` gets no link. It could otherwise renew its session forever,
            // and `root` has no generation number with which to revoke the session.
            if self
                .identity
                .as_ref()
                .is_none_or(|own| own.name != ROOT || own.token.is_some())
            {
                let text = "a link for root needs the key root: run `aklight users login-link` on the broker's host";
                return Err(self.deny(
                    "make a link for root",
                    AuthError::Forbidden(text.to_owned()),
                ));
            }
            (ROOT.to_owned(), 0)
        } else {
            let user = self.managed_account("make a link for", AccountKind::User, name)?;
            (user.name.clone(), user.generation)
        };

        self.require_secret()?;
        self.audit(&format!("make a login link for {name}"));
        let claims = Claims::new(TokenPurpose::Link, &name, generation, self.state.now());
        Ok(token::link(
            url,
            &claims.sign(&self.state.snapshot().secrets),
        ))
    }

    /// Returns the code of the token with which a host gets the key `id`, once. That key must have only the permission
    /// `grant`, so that a host whose name is that of another key does not get that key.
    ///
    /// # Errors
    /// When there is no such key, it has other permissions, or the principal does not manage it.
    pub fn join_token(&self, id: &str, grant: &PermissionGrant) -> Result<String, AuthError> {
        let key = self.managed_account("make a join token for", AccountKind::Key, id)?;
        self.require_secret()?;
        if key.grants != std::slice::from_ref(grant) {
            let text = format!(
                "the key {} exists, and is not that of this host: choose another name",
                key.name
            );
            return Err(AuthError::Conflict(text));
        }

        self.audit(&format!("make a join token for {}", key.name));
        let snapshot = self.state.snapshot();
        Ok(JoinCode::new(snapshot.secrets.current(), &key, self.state.now()).encode())
    }

    /// Returns the claims of a new token. A principal that has presented a token gets no new token, because a stolen
    /// token could otherwise be renewed forever.
    fn new_claims(&self, purpose: TokenPurpose) -> Result<Claims, AuthError> {
        let generation = match self.identity.as_deref() {
            Some(Identity { token: Some(_), .. }) => {
                let error = AuthError::unauthorized("a token needs a key or a password");
                return Err(self.deny("get a token", error));
            }
            identity => identity.map_or(0, |identity| identity.generation),
        };
        Ok(Claims::new(
            purpose,
            self.name(),
            generation,
            self.state.now(),
        ))
    }

    /// Returns an access token for the principal.
    ///
    /// # Errors
    /// When the principal has presented a token itself.
    pub fn access_token(&self) -> Result<String, AuthError> {
        let claims = self.new_claims(TokenPurpose::Access)?;
        Ok(claims.sign(&self.state.snapshot().secrets))
    }

    /// Prepares a session for the principal. `link` is the login link that it redeems.
    ///
    /// # Errors
    /// When the principal has presented a token.
    pub fn new_session(&self, link: Option<RedeemedLoginLink>) -> Result<NewSession, AuthError> {
        let claims = self.new_claims(TokenPurpose::Session)?;
        let secrets = self.state.snapshot().secrets;
        let token = claims.sign(&secrets);
        let secret = secrets.current().session_secret(&claims.jti);
        let Claims {
            jti: id,
            sub: name,
            iat: since,
            exp: until,
            ..
        } = claims;
        let session = Session {
            id,
            name,
            from: self.address.to_canonical(),
            since,
            until,
        };

        let link = link.map(|RedeemedLoginLink { id, until }| (id, until));
        Ok(NewSession {
            change: DirectoryChange::LogIn { session, link },
            token,
            secret,
        })
    }

    /// Returns the id of the session with which the principal has authenticated.
    #[must_use]
    pub fn session(&self) -> Option<&str> {
        let token = self.identity.as_ref()?.token.as_ref()?;
        (token.purpose == TokenPurpose::Session).then_some(&token.id)
    }

    /// Returns the principal's sessions, the oldest first. A principal with `admin #` gets those of all accounts.
    ///
    /// # Errors
    /// When the principal's credential is no longer valid.
    pub fn sessions(&self) -> Result<Vec<Session>, AuthError> {
        let is_admin = self.acl()?.has(Permission::Admin, &Pattern::all());
        let snapshot = self.state.snapshot();
        let now = self.state.now();
        let mut visible: Vec<_> = snapshot
            .directory()?
            .sessions()
            .filter(|session| session.until > now)
            .filter(|session| is_admin || session.name == self.name())
            .cloned()
            .collect();
        visible.sort_by_key(|session| session.since);
        Ok(visible)
    }

    /// Prepares the end of one of the sessions in [`Self::sessions`]. Also returns the name of its account.
    ///
    /// # Errors
    /// When no such session is visible to the principal.
    pub fn end_session(&self, id: &str) -> Result<(DirectoryChange, String), AuthError> {
        let session = self
            .sessions()?
            .into_iter()
            .find(|session| session.id == id);
        let Session { id, name, .. } = session.ok_or_else(|| {
            self.deny(
                "end a session",
                AuthError::NotFound("there is no such session".to_owned()),
            )
        })?;
        Ok((DirectoryChange::LogOut { id }, name))
    }
}
