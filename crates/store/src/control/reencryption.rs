//! Encrypts the secrets of stored settings again after the cluster's secret has been replaced, while the brokers still
//! have the old one too.

use aklight_cluster::metadata::{MetadataCommand, SettingChange, StoredSetting};
use aklight_partition::StoreError;

use crate::store::Store;

/// Stores each setting again whose secrets are not encrypted with the current secret. Only the leader of the metadata
/// calls it, because brokers disagree on the current secret while it is replaced.
pub(super) async fn reencrypt_settings(store: &Store) -> Result<(), StoreError> {
    let Store {
        authenticator,
        metadata,
        events,
        ..
    } = store;
    let is_outdated = |(_, setting): &(&String, &StoredSetting)| {
        setting
            .ciphertext
            .as_ref()
            .is_some_and(|it| authenticator.needs_reencryption(it))
    };
    let outdated: Vec<_> = metadata.state().settings(|table| {
        table
            .0
            .iter()
            .filter(is_outdated)
            .map(|(key, it)| (key.clone(), it.clone()))
            .collect()
    });
    for (key, old) in outdated {
        let Some(secrets) = old
            .ciphertext
            .as_ref()
            .and_then(|it| authenticator.decrypt(&key, it))
        else {
            continue;
        };
        let ciphertext = Some(authenticator.encrypt(&key, &secrets)?);
        let replaces = old.revision;
        let text = format!("the setting {key} is now encrypted with the current secret");
        let setting = Some(StoredSetting { ciphertext, ..old });
        metadata
            .write(&MetadataCommand::Setting(SettingChange {
                key,
                replaces,
                setting,
            }))
            .await?;
        metadata.request_checkpoint();
        events.info("settings", text);
    }
    Ok(())
}
