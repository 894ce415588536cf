//! The commands for stored settings. The broker checks every value, so nothing here repeats that.

pub mod channels;
pub mod checks;
pub mod retention;
pub mod targets;

use std::path::Path;

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, printable};
use aklight_protocol::api::{SettingKind, SettingView};
use anyhow::Context;
use clap::Args;
use serde::Serialize;
use serde_json::json;

/// The arguments that name a setting.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The name
    name: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// The arguments that name a new setting.
#[derive(Debug, Args)]
pub struct NewNameArgs {
    #[command(flatten)]
    name: NameArgs,
    /// Replace a setting of this name, also a built-in one
    #[arg(long)]
    replace: bool,
}

impl NameArgs {
    /// Deletes the setting.
    pub async fn remove(&self, kind: SettingKind) -> anyhow::Result<()> {
        self.common
            .http
            .any_broker()
            .call(|admin| admin.delete_setting(kind, &self.name))
            .await?;
        self.common
            .output
            .done(&format!("The {} {} is removed.", kind.noun(), self.name))
    }
}

impl NewNameArgs {
    /// Stores the setting, and says so.
    pub async fn add(
        &self,
        kind: SettingKind,
        fields: &(impl Serialize + Sync),
    ) -> anyhow::Result<()> {
        self.store(kind, fields).await?;
        let NameArgs { name, common } = &self.name;
        common
            .output
            .done(&format!("The {} {name} is saved.", kind.noun()))
    }

    /// Fails if a setting that is not stored, such as a built-in rule, has the name and would be replaced unnoticed.
    pub async fn check_is_free(&self, kind: SettingKind) -> anyhow::Result<()> {
        let NameArgs { name, common } = &self.name;
        if !self.replace
            && let Some(other) = fetch(common, kind)
                .await?
                .iter()
                .find(|other| other.name == *name)
        {
            let noun = kind.noun();
            anyhow::bail!(
                "the {noun} {name} exists ({}): choose another name, or add --replace",
                other.source
            );
        }
        Ok(())
    }

    /// Stores the setting. The broker ignores fields that are null.
    async fn store(
        &self,
        kind: SettingKind,
        fields: &(impl Serialize + Sync),
    ) -> anyhow::Result<()> {
        let NameArgs { name, common } = &self.name;
        let revision = if self.replace { None } else { Some(0) };
        common
            .http
            .any_broker()
            .call(|admin| admin.put_setting(kind, name, fields, revision))
            .await?;
        Ok(())
    }
}

async fn fetch(args: &AdminArgs, kind: SettingKind) -> anyhow::Result<Vec<SettingView>> {
    args.http
        .any_broker()
        .query(|admin| admin.settings(kind))
        .await
}

/// Prints the settings of a kind.
pub async fn list(args: &AdminArgs, kind: SettingKind) -> anyhow::Result<()> {
    print(args, &fetch(args, kind).await?)
}

fn print(args: &AdminArgs, views: &[SettingView]) -> anyhow::Result<()> {
    let rows: Vec<_> = views.iter().map(setting_row).collect();
    Ok(Output::new(&args.output).table(&["NAME", "SOURCE", "SETTINGS"], &rows, &json!(views))?)
}

fn setting_row(view: &SettingView) -> Vec<String> {
    let fields = view
        .value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null());
    let fields: Vec<_> = fields
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let error = view
        .error
        .as_ref()
        .map(|error| format!("ERROR: {error}; "))
        .unwrap_or_default();
    [&view.name, &view.source, &(error + &fields.join(" "))]
        .map(|cell| printable(cell.as_bytes()))
        .to_vec()
}

/// Returns the secret in a file, if one is named.
#[expect(
    clippy::disallowed_methods,
    reason = "reads a file that the user names"
)]
fn read_secret(file: Option<&Path>) -> anyhow::Result<Option<String>> {
    let Some(file) = file else {
        return Ok(None);
    };
    let text = std::fs::read_to_string(file)
        .with_context(|| format!("{} cannot be read", file.display()))?;
    anyhow::ensure!(!text.trim().is_empty(), "{} is empty", file.display());
    Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned()))
}
