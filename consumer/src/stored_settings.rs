//! The consumer's copy of the channels and the rules that the cluster stores.
//!
//! The copy is kept in two files beside the state file. Without it, a consumer that starts would drop the alerts of
//! stored rules, and the watchdog would have no channel while the brokers are down. The files are encrypted with the
//! consumer's key. Without a key they are only encoded, but every client may then request the settings anyway.

use std::io;
use std::path::{Path, PathBuf};

use aklight_app::encryption::{decrypt, encrypt};
use aklight_common::clock::SharedClock;
use aklight_notify::{Notifier, RetryPolicy};
use aklight_protocol::api::{ChannelSetting, SettingKind, SettingView};
use aklight_rules::routing::ChannelRoute;
use serde::Deserialize as _;

use crate::ConsumerArgs;
use crate::alerts::state_file;

/// The end of the name of the file with the channels. Backups leave it out, because it holds secrets.
pub const CHANNELS_SUFFIX: &str = ".offsets.channels";

/// Whether the consumer `id` has had a stored channel when it last reached a broker.
#[must_use]
pub fn has_stored_channel(offsets_dir: &Path, id: &str) -> bool {
    path(offsets_dir, id, SettingKind::Channels).exists()
}

fn path(dir: &Path, id: &str, kind: SettingKind) -> PathBuf {
    dir.join(format!("{id}.offsets.{}", kind.as_str()))
}

/// Reads the copy of a kind. It is empty if there is none, or if the consumer now has another key.
pub(crate) fn load(args: &ConsumerArgs, kind: SettingKind) -> Vec<SettingView> {
    if !args.persistent {
        return Vec::new();
    }
    read(args, kind).unwrap_or_default()
}

fn read(args: &ConsumerArgs, kind: SettingKind) -> Option<Vec<SettingView>> {
    let bytes = state_file::read_companion(&path(&args.offsets_dir, &args.id, kind)).ok()?;
    let key = args.login.login().key_material();
    let text = std::str::from_utf8(&bytes).ok()?;
    let json = decrypt(&key, kind.as_str(), text)?;
    serde_json::from_slice(&json).ok()
}

/// Replaces the copy of a kind, unless it is current.
pub(crate) fn save(
    args: &ConsumerArgs,
    kind: SettingKind,
    settings: &[SettingView],
) -> io::Result<()> {
    let path = path(&args.offsets_dir, &args.id, kind);
    if settings.is_empty() {
        return state_file::write_companion(&path, None);
    }
    if load(args, kind) == settings {
        return Ok(());
    }

    let text = encrypt(
        &args.login.login().key_material(),
        kind.as_str(),
        &serde_json::to_vec(settings)?,
    );
    state_file::write_companion(&path, Some(text.as_bytes()))
}

/// The client of a channel, from the consumer's own settings or from a stored one.
#[derive(Clone)]
pub(crate) struct ChannelClient {
    pub(crate) route: ChannelRoute,
    pub(crate) notifier: Notifier,
    /// The address of the web UI, for links.
    pub(crate) ui_url: Option<String>,
}

impl ChannelClient {
    /// Names a channel of the consumer's own settings.
    pub(crate) fn own(args: &ConsumerArgs, notifier: Notifier) -> Self {
        Self {
            route: ChannelRoute::new(notifier.default_name(), notifier.channel()),
            notifier,
            ui_url: args.channels.ui_url(),
        }
    }

    /// Creates the client of a stored channel, or returns why it cannot be used.
    pub(crate) fn stored(
        args: &ConsumerArgs,
        view: &SettingView,
        policy: &RetryPolicy,
        clock: &SharedClock,
    ) -> Result<Self, String> {
        if let Some(error) = &view.error {
            return Err(error.clone());
        }

        // The error of the parser may quote a secret.
        let setting = ChannelSetting::deserialize(&view.value)
            .map_err(|_| "this consumer does not know all fields of the channel: upgrade it")?;
        let (notifier, route) = args
            .channels
            .resolve_stored(&view.name, &setting, policy, clock)
            .map_err(|error| error.to_string())?;
        let ui_url = setting.link_url.or_else(|| args.channels.ui_url());
        Ok(Self {
            route,
            notifier,
            ui_url,
        })
    }
}
