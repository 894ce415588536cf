//! Admits clients, and changes accounts and sessions.
//!
//! The crate `aklight-auth` decides who is admitted and which changes are allowed. This module updates the broker's
//! metadata before such a decision, and stores the resulting changes. A key that was created at one broker therefore
//! works at every other broker at once.

use std::net::IpAddr;
use std::sync::Arc;

use aklight_auth::{
    Account, AccountEdit, AccountKind, Attempt, Caller, Credential, Denial, DirectoryChange,
    NewSession, Session, UsedLink,
};

use super::Access;
use crate::control;
use crate::error::StoreError;
use crate::read::barrier::{GLANCE_WAIT, READ_WAIT};
use crate::sessions::{MetaCommand, SessionError};
use crate::store::Store;

impl Store {
    /// Admits a client that presents a key, a token or a session. A refusal is recorded in the audit log.
    ///
    /// # Errors
    /// When the broker requires a login and the credential is not valid.
    pub async fn admit(&self, attempt: &Attempt<'_>) -> Result<Caller, Denial> {
        if !matches!(attempt.credential, Credential::None) {
            if let Ok(caller) = self.gate.try_admit(attempt) {
                return Ok(caller);
            }
            self.glance_at_accounts().await;
        }
        self.gate.admit(attempt)
    }

    /// Called at the end of startup to give the accounts to the gate, the component that checks credentials. A broker
    /// that requires a login first catches up with the metadata, because its checkpoint may hold accounts that have
    /// since been deleted.
    pub(crate) async fn connect_gate(&self) {
        if !self.gate.is_open() {
            self.glance_at_accounts().await;
        }
        self.sessions.metadata().connect(self.gate.clone());
    }

    /// Admits a user who presents a password.
    ///
    /// # Errors
    /// When the name or the password is wrong, or there were too many attempts.
    pub async fn log_in(&self, from: IpAddr, name: &str, password: &str) -> Result<Caller, Denial> {
        self.glance_at_accounts().await;
        self.gate.log_in(from, name, password).await
    }

    /// Logs a client in with a single-use login link. Returns the client's identity, and its new session.
    ///
    /// # Errors
    /// When the link is invalid, has expired or was used, or its use cannot be stored.
    pub async fn follow_link(
        self: &Arc<Self>,
        from: IpAddr,
        token: &str,
    ) -> Result<(Caller, NewSession), StoreError> {
        const ACTION: &str = "log in with a link";
        self.glance_at_accounts().await;
        let (caller, link) = self.gate.follow_link(from, token)?;
        let session = caller.new_session(Some(link))?;
        match self.access(caller.clone()).commit(session.change.clone(), ACTION).await {
            Ok(()) => Ok((caller, session)),
            Err(StoreError::Denied(_)) => Err(caller.refuse(ACTION, UsedLink::again()).into()),
            Err(error) => Err(error),
        }
    }

    /// Waits briefly until this broker has the newest accounts. If no majority of brokers answers, the broker uses the
    /// accounts that it already has, so that people can log in and see what is wrong.
    async fn glance_at_accounts(&self) {
        if let Err(error) = self.sessions.group().barrier(GLANCE_WAIT).await {
            tracing::debug!(%error, "a login is checked against accounts that may be outdated");
        }
    }
}

impl Access {
    /// Returns the accounts of a kind that the caller manages, sorted by name.
    ///
    /// # Errors
    /// When the caller is not an administrator.
    pub async fn accounts(&self, kind: AccountKind) -> Result<Vec<Arc<Account>>, StoreError> {
        self.store.glance_at_accounts().await;
        Ok(self.caller.accounts(kind)?)
    }

    /// Returns a key's account, and the key as `id.secret`.
    ///
    /// # Errors
    /// When there is no such key, or the caller does not manage it.
    pub async fn reveal_key(&self, id: &str) -> Result<(Arc<Account>, String), StoreError> {
        self.store.glance_at_accounts().await;
        Ok(self.caller.reveal_key(id)?)
    }

    /// Returns a login link for a user. `url` is the address of the broker's web page.
    ///
    /// # Errors
    /// When there is no such user, or the caller does not manage it.
    pub async fn link_for(&self, name: &str, url: &str) -> Result<String, StoreError> {
        self.store.glance_at_accounts().await;
        Ok(self.caller.link_for(name, url)?)
    }

    /// Creates an account, and returns it.
    ///
    /// # Errors
    /// When the name is invalid or taken, the caller may not grant the rights, or the change cannot be stored.
    pub async fn create_account(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<Account, StoreError> {
        let summary = edit.summary();
        self.before_changing().await?;
        self.put("create", self.caller.create(kind, name, edit).await?, &summary).await
    }

    /// Changes an account, and returns it.
    ///
    /// # Errors
    /// When there is no such account, the caller may not make the change, or it cannot be stored.
    pub async fn edit_account(
        &self,
        kind: AccountKind,
        name: &str,
        edit: AccountEdit,
    ) -> Result<Account, StoreError> {
        let summary = edit.summary();
        self.before_changing().await?;
        self.put("change", self.caller.edit(kind, name, edit).await?, &summary).await
    }

    /// Changes a key and gives it a new secret. Returns its account, and the new key as `id.secret`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::edit_account`].
    pub async fn renew_key(
        &self,
        id: &str,
        edit: AccountEdit,
    ) -> Result<(Account, String), StoreError> {
        let summary = edit.summary();
        self.before_changing().await?;
        let (change, key) = self.caller.renew_key(id, edit).await?;
        Ok((self.put("renew", change, &summary).await?, key))
    }

    /// Changes the caller's own password. The caller must come from [`Store::log_in`].
    ///
    /// # Errors
    /// When the password is not valid, or the change cannot be stored.
    pub async fn set_own_password(&self, password: String) -> Result<(), StoreError> {
        let change = self.caller.set_own_password(password).await?;
        self.commit(change, "change the own password").await
    }

    /// Deletes an account. Its connections are ended.
    ///
    /// # Errors
    /// When there is no such account, the caller does not manage it, or the change cannot be stored.
    pub async fn delete_account(&self, kind: AccountKind, name: &str) -> Result<(), StoreError> {
        self.before_changing().await?;
        let change = self.caller.delete(kind, name)?;
        self.commit(change, &format!("delete the {} {}", kind.name(), name.trim())).await
    }

    /// Opens a session for a browser.
    ///
    /// # Errors
    /// When the caller has logged in with a token, or the session cannot be stored.
    pub async fn open_session(&self) -> Result<NewSession, StoreError> {
        let session = self.caller.new_session(None)?;
        self.commit(session.change.clone(), "open a session").await.map(|()| session)
    }

    /// Returns the sessions that the caller may see, the oldest first.
    ///
    /// # Errors
    /// When the caller's credential is no longer valid.
    pub async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        self.store.glance_at_accounts().await;
        Ok(self.caller.sessions()?)
    }

    /// Ends one of the sessions that the caller may see.
    ///
    /// # Errors
    /// When there is no such session, or the change cannot be stored.
    pub async fn end_session(&self, id: &str) -> Result<(), StoreError> {
        self.before_changing().await?;
        let (change, name) = self.caller.end_session(id)?;
        self.commit(change, &format!("end a session of {name}")).await
    }

    async fn before_changing(&self) -> Result<(), StoreError> {
        Ok(self.store.sessions.group().barrier(READ_WAIT).await.map_err(SessionError::from)?)
    }

    async fn put(
        &self,
        verb: &str,
        change: DirectoryChange,
        summary: &str,
    ) -> Result<Account, StoreError> {
        let DirectoryChange::Put { account, .. } = change.clone() else {
            unreachable!("the callers create or change an account");
        };
        let action = format!("{verb} the {} {}: {summary}", account.kind.name(), account.name);
        self.commit(change, &action).await.map(|()| account)
    }

    /// Stores a change in the metadata, and records it in the audit log.
    async fn commit(&self, change: DirectoryChange, action: &str) -> Result<(), StoreError> {
        let Store { sessions, .. } = &*self.store;
        control::allow_accounts(&self.store, &change).await?;
        // The audit entry is made first, because the change may take effect even if the client leaves or the write
        // times out.
        self.caller.record(action);
        sessions.write(&MetaCommand::Accounts(change.clone())).await?;
        if !sessions.metadata().has_applied(&change) {
            let text = "another request has changed the account at the same time: try again";
            return Err(self.caller.refuse(action, Denial::Conflict(text.to_owned())).into());
        }
        sessions.checkpoint_soon();
        Ok(())
    }
}
