//! Checks the user's settings. All errors are reported at once, before anything is started.

use aklight_client::{ClientConfig, parse_brokers};
use aklight_common::clock::SharedClock;
use aklight_common::text::with_causes;
use aklight_notify::heartbeat::HeartbeatClient;
use aklight_notify::{Notifier, RetryPolicy};
use aklight_protocol::wire::command::check_client_id;
use aklight_rules::{RuleSet, defaults};
use anyhow::anyhow;

use crate::ConsumerArgs;
use crate::user_files::load_rules;

/// The validated settings of the consumer.
pub(crate) struct ConsumerSettings {
    pub(crate) args: ConsumerArgs,
    pub(crate) config: ClientConfig,
    pub(crate) rules: RuleSet,
    pub(crate) notifiers: Vec<Notifier>,
    pub(crate) heartbeat: Option<HeartbeatClient>,
    pub(crate) policy: RetryPolicy,
    pub(crate) clock: SharedClock,
}

impl ConsumerSettings {
    /// Checks everything that can be checked before the start, and reports all errors at once.
    pub(crate) fn resolve(args: ConsumerArgs, clock: SharedClock) -> anyhow::Result<Self> {
        let policy = RetryPolicy::default();
        let mut errors = Vec::new();
        let mut add_error = |error: String| errors.push(error);
        let brokers =
            parse_brokers(&args.brokers).map_err(|error| add_error(format!("--brokers: {error}")));
        if let Err(rule) = check_client_id(args.id.as_bytes()) {
            add_error(format!("--id: {rule}"));
        }
        if args.patterns.is_empty() {
            add_error("--patterns: name at least one, as in metrics/docker/#".to_owned());
        }

        let rules = match args.rules_file() {
            Some(file) => load_rules(file).map_err(|error| add_error(with_causes(&error))),
            None => Ok(defaults()),
        };
        let notifiers = args
            .channels
            .resolve(&policy, &clock)
            .map_err(|channel_errors| channel_errors.into_iter().for_each(&mut add_error));
        let heartbeat = args
            .heartbeat
            .resolve(&policy)
            .map_err(|error| add_error(with_causes(&error)));
        match (brokers, rules, notifiers, heartbeat) {
            (Ok(brokers), Ok(rules), Ok(notifiers), Ok(heartbeat)) if errors.is_empty() => {
                let login = args.login.login();
                let config = ClientConfig {
                    login,
                    ..ClientConfig::new(brokers, &args.id)
                };
                Ok(Self {
                    args,
                    config,
                    rules,
                    notifiers,
                    heartbeat,
                    policy,
                    clock,
                })
            }
            _ => Err(anyhow!(errors.join("\n"))),
        }
    }
}
