//! Keeps the secrets of producers and consumers from the child processes that do not need them.

use std::process::Command;

use aklight_consumer::ConsumerArgs;
use aklight_producer::ProducerArgs;
use clap::Args as _;

/// Removes the secret settings of producers and consumers, such as the URL of a webhook, from the environment of
/// `command`. A setting is secret if `--help` hides its value.
pub fn without_secrets(mut command: Command) -> Command {
    for augment in [ConsumerArgs::augment_args, ProducerArgs::augment_args] {
        let settings = augment(clap::Command::new("settings"));
        let secrets = settings
            .get_arguments()
            .filter(|arg| arg.is_hide_env_values_set());
        for variable in secrets.filter_map(clap::Arg::get_env) {
            command.env_remove(variable);
        }
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secrets_of_channels_and_exporters_are_withheld() {
        let mut command = Command::new("env");
        for name in [
            "AKLIGHT_WEBHOOK_URL",
            "AKLIGHT_SMTP_URL",
            "TWILIO_AUTH_TOKEN",
            "AKLIGHT_SCRAPE",
        ] {
            command.env(name, "canary");
        }

        command.env("AKLIGHT_BROKERS", "kept");
        let output = without_secrets(command).output().expect("ran");
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains("AKLIGHT_BROKERS=kept") && !printed.contains("=canary"));
    }
}
