//! Authenticates clients, and changes accounts and sessions.
//!
//! The crate `aklight-auth` decides who is authenticated and which changes are allowed. This module updates the
//! broker's metadata before such a decision, and stores the resulting changes. A key that was created at one broker
//! therefore works at every other broker at once.

use std::net::IpAddr;
use std::sync::Arc;

use aklight_auth::{
    Account, AccountEdit, AccountKind, AuthError, AuthRequest, Credential, DirectoryChange,
    NewSession, PermissionGrant, Principal, RedeemedJoinToken, RedeemedLoginLink, Session,
};
use aklight_cluster::metadata::MetadataCommand;
use aklight_common::boxed;
use aklight_partition::StoreError;
use aklight_partition::read::barrier::{READ_TIMEOUT, SHORT_READ_TIMEOUT};

use super::StoreHandle;
use crate::store::Store;

impl Store {
    /// Authenticates a client that presents a key, a token or a session. A refusal is recorded in the audit log.
    ///
    /// # Errors
    /// When the broker requires a login and the credential is not valid.
    #[boxed]
    pub async fn authenticate(&self, request: &AuthRequest<'_>) -> Result<Principal, AuthError> {
        if !matches!(request.credential, Credential::None) {
            if let Ok(principal) = self.authenticator.try_authenticate(request) {
                return Ok(principal);
            }
            self.try_refresh_accounts().await;
        }
        self.authenticator.authenticate(request)
    }

    /// Called at the end of startup to give the accounts to the authenticator. A broker that requires a login first
    /// catches up with the metadata, because its checkpoint may hold accounts that have since been deleted.
    pub(crate) async fn connect_authenticator(&self) {
        if !self.authenticator.allows_anonymous() {
            self.try_refresh_accounts().await;
        }
        self.metadata.state().connect(self.authenticator.clone());
    }

    /// Authenticates a user who presents a password.
    ///
    /// # Errors
    /// When the name or the password is wrong, or there were too many attempts.
    #[boxed]
    pub async fn log_in(
        &self,
        from: IpAddr,
        name: &str,
        password: &str,
    ) -> Result<Principal, AuthError> {
        self.try_refresh_accounts().await;
        self.authenticator.log_in(from, name, password).await
    }

    /// Logs a client in with a single-use login link. Returns the client's identity, and its new session.
    ///
    /// # Errors
    /// When the link is invalid, has expired or was used, or its use cannot be stored.
    #[boxed]
    pub async fn redeem_login_link<'a>(
        self: &'a Arc<Self>,
        from: IpAddr,
        token: &'a str,
    ) -> Result<(Principal, NewSession), StoreError> {
        const ACTION: &str = "log in with a link";

        self.try_refresh_accounts().await;
        let (principal, link) = self.authenticator.redeem_link(from, token)?;
        let session = principal.new_session(Some(link))?;

        let handle = self.handle(principal.clone());
        let committed = handle
            .accounts()
            .commit(session.change.clone(), ACTION)
            .await;
        match committed {
            Ok(()) => Ok((principal, session)),
            Err(StoreError::Denied(_)) => Err(principal
                .deny(ACTION, RedeemedLoginLink::already_used())
                .into()),
            Err(error) => Err(error),
        }
    }

    /// Exchanges a join token for the key of its host, as `id.secret`.
    ///
    /// # Errors
    /// When the token is invalid, has expired or was used, or its use cannot be stored.
    #[boxed]
    pub async fn redeem_join_token<'a>(
        self: &'a Arc<Self>,
        from: IpAddr,
        token: &'a str,
    ) -> Result<String, StoreError> {
        self.try_refresh_accounts().await;
        let RedeemedJoinToken {
            principal,
            change,
            key,
        } = self.authenticator.redeem_join_token(from, token)?;
        self.handle(principal)
            .accounts()
            .commit(change, "join, and get a new key")
            .await?;
        Ok(key)
    }

    /// Waits briefly until this broker has the newest accounts. If no majority of brokers responds, the broker uses the
    /// accounts that it already has, so that users can log in and see what is wrong.
    async fn try_refresh_accounts(&self) {
        if let Err(error) = self.metadata.group().barrier(SHORT_READ_TIMEOUT).await {
            tracing::debug!(%error, "a login is checked against accounts that may be outdated");
        }
    }
}

/// The operations of a [`StoreHandle`] on users, keys and sessions.
#[derive(Clone, Copy)]
pub struct AccountsHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on users, keys and sessions.
    #[must_use]
    pub const fn accounts(&self) -> AccountsHandle<'_> {
        AccountsHandle { handle: self }
    }
}

impl AccountsHandle<'_> {
    /// Returns the accounts of a kind that the principal manages, sorted by name.
    ///
    /// # Errors
    /// When the principal is not an administrator.
    #[boxed]
    pub async fn list(&self, kind: AccountKind) -> Result<Vec<Arc<Account>>, StoreError> {
        self.handle.store.try_refresh_accounts().await;
        Ok(self.handle.principal.accounts(kind)?)
    }

    /// Returns a key's account, and the key as `id.secret`.
    ///
    /// # Errors
    /// When there is no such key, or the principal does not manage it.
    #[boxed]
    pub async fn reveal_key(&self, id: &str) -> Result<(Arc<Account>, String), StoreError> {
        self.handle.store.try_refresh_accounts().await;
        Ok(self.handle.principal.reveal_key(id)?)
    }

    /// Returns a login link for a user. `url` is the address of the broker's web UI.
    ///
    /// # Errors
    /// When there is no such user, or the principal does not manage it.
    #[boxed]
    pub async fn login_link(&self, name: &str, url: &str) -> Result<String, StoreError> {
        self.handle.store.try_refresh_accounts().await;
        Ok(self.handle.principal.login_link_for(name, url)?)
    }

    /// Returns the code of the token with which `host` gets a key for itself alone. The key is created unless it exists.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::create`], and when a key of that name has other permissions.
    #[boxed]
    pub async fn join_token(&self, host: &str) -> Result<String, StoreError> {
        let grant: PermissionGrant = format!("host {host}").parse()?;
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        match self.handle.principal.join_token(host, &grant) {
            Err(AuthError::NotFound(_)) => {
                let edit = AccountEdit {
                    grants: Some(vec![grant.clone()]),
                    ..AccountEdit::default()
                };
                self.create(AccountKind::Key, host, edit).await?;
                Ok(self.handle.principal.join_token(host, &grant)?)
            }
            token => Ok(token?),
        }
    }

    /// Creates an account, and returns it.
    ///
    /// # Errors
    /// When the name is invalid or taken, the principal may not grant the permissions, or the change cannot be stored.
    #[boxed]
    pub async fn create(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<Account, StoreError> {
        let summary = edit.summary();
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        let change = self
            .handle
            .principal
            .create_account(kind, name, edit)
            .await?;
        self.put_account("create", change, &summary).await
    }

    /// Changes an account, and returns it.
    ///
    /// # Errors
    /// When there is no such account, the principal may not make the change, or it cannot be stored.
    #[boxed]
    pub async fn edit(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<Account, StoreError> {
        let summary = edit.summary();
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        let change = self.handle.principal.edit_account(kind, name, edit).await?;
        self.put_account("change", change, &summary).await
    }

    /// Changes a key and gives it a new secret. Returns its account, and the new key as `id.secret`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::edit`].
    #[boxed]
    pub async fn rotate_key(
        &self,
        id: &str,
        edit: AccountEdit,
    ) -> Result<(Account, String), StoreError> {
        let summary = edit.summary();
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        let (change, key) = self.handle.principal.renew_key(id, edit).await?;
        let account = self.put_account("renew", change, &summary).await?;
        Ok((account, key))
    }

    /// Changes the principal's own password. The principal must come from [`Store::log_in`].
    ///
    /// # Errors
    /// When the password is not valid, or the change cannot be stored.
    #[boxed]
    pub async fn set_own_password(&self, password: String) -> Result<(), StoreError> {
        let change = self.handle.principal.set_own_password(password).await?;
        self.commit(change, "change the own password").await
    }

    /// Deletes an account. Its connections are ended.
    ///
    /// # Errors
    /// When there is no such account, the principal does not manage it, or the change cannot be stored.
    #[boxed]
    pub async fn delete(&self, kind: AccountKind, name: &str) -> Result<(), StoreError> {
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        let change = self.handle.principal.delete_account(kind, name)?;
        let action = format!("delete the {} {}", kind.name(), name.trim());
        self.commit(change, &action).await
    }

    /// Opens a session for a browser.
    ///
    /// # Errors
    /// When the principal has logged in with a token, or the session cannot be stored.
    #[boxed]
    pub async fn open_session(&self) -> Result<NewSession, StoreError> {
        let session = self.handle.principal.new_session(None)?;
        self.commit(session.change.clone(), "open a session")
            .await?;
        Ok(session)
    }

    /// Returns the sessions that the principal may see, the oldest first.
    ///
    /// # Errors
    /// When the principal's credential is no longer valid.
    #[boxed]
    pub async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        self.handle.store.try_refresh_accounts().await;
        Ok(self.handle.principal.sessions()?)
    }

    /// Ends one of the sessions that the principal may see.
    ///
    /// # Errors
    /// When there is no such session, or the change cannot be stored.
    #[boxed]
    pub async fn end_session(&self, id: &str) -> Result<(), StoreError> {
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        let (change, name) = self.handle.principal.end_session(id)?;
        self.commit(change, &format!("end a session of {name}"))
            .await
    }

    async fn put_account(
        &self,
        verb: &str,
        change: DirectoryChange,
        summary: &str,
    ) -> Result<Account, StoreError> {
        let DirectoryChange::Put { account, .. } = change.clone() else {
            unreachable!("the callers create or change an account");
        };
        let action = format!(
            "{verb} the {} {}: {summary}",
            account.kind.name(),
            account.name
        );
        self.commit(change, &action).await?;
        Ok(account)
    }

    /// Stores a change in the metadata, and records it in the audit log.
    async fn commit(&self, change: DirectoryChange, action: &str) -> Result<(), StoreError> {
        let metadata = &self.handle.store.metadata;
        // The audit entry is made first, because the change may take effect even if the client disconnects or the write
        // times out.
        self.handle.principal.audit(action);
        metadata
            .write(&MetadataCommand::Accounts(change.clone()))
            .await?;

        if !metadata.state().has_applied(&change) {
            let text = "another request has changed the account at the same time: try again";
            let error = AuthError::Conflict(text.to_owned());
            return Err(self.handle.principal.deny(action, error).into());
        }
        metadata.request_checkpoint();
        Ok(())
    }
}
