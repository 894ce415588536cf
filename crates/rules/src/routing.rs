//! Decides which channels get an alert. There is no tree and no order: every channel that selects it is notified.

use aklight_protocol::api::{ChannelSetting, FieldError};

use crate::alert::Alert;
use crate::selector::LabelSelector;
use crate::values::parse_duration_ms;
use crate::{Channel, Severity};

/// The shortest time between two reminders that a channel may have, in milliseconds.
const REPEAT_MS_MIN: u64 = 60_000;

/// A channel, as far as routing needs it.
#[derive(Debug, Clone, PartialEq)]
pub struct ChannelRoute {
    /// The name by which users know the channel.
    pub name: String,
    /// Its type, which rules may name in place of all channels of that type.
    pub channel: Channel,
    /// The alerts that it selects. Without a selector it gets all, unless it `is_default`.
    pub selector: Option<LabelSelector>,
    /// Whether it gets the alerts that no selector matches.
    pub is_default: bool,
    /// The time between two reminders of an alert whose rule has none, in milliseconds.
    pub repeat_ms: Option<u64>,
}

impl ChannelRoute {
    /// Returns the route of a channel that gets all alerts.
    #[must_use]
    pub fn new(name: &str, channel: Channel) -> Self {
        Self {
            name: name.to_owned(),
            channel,
            selector: None,
            is_default: false,
            repeat_ms: None,
        }
    }

    /// Returns the route of a stored channel.
    ///
    /// # Errors
    /// If its selector or its interval is not valid.
    pub fn from_setting(
        name: &str,
        channel: Channel,
        setting: &ChannelSetting,
    ) -> Result<Self, FieldError> {
        let selector = setting.selector.as_deref().map(str::parse).transpose();
        let repeat_ms = match setting.repeat.as_deref().map(parse_duration_ms).transpose() {
            Ok(Some(..REPEAT_MS_MIN)) => Err("write at least 1m".to_owned()),
            other => other,
        };
        Ok(Self {
            selector: selector.map_err(|error: String| FieldError::new("selector", error))?,
            is_default: setting.default == Some(true),
            repeat_ms: repeat_ms.map_err(|error| FieldError::new("repeat", error))?,
            ..Self::new(name, channel)
        })
    }

    /// Whether an entry of `notify` or `fallback` means this channel.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        self.name == name || self.channel.as_str() == name
    }
}

/// Returns, for each of the routes, whether its channel gets the alert. `notify` is that of the alert's rule.
///
/// An alert that no channel selects goes to the default ones, and without those to all. The same holds if `notify` has
/// a name that no channel has: a typing mistake must not lose an alert.
#[must_use]
pub fn select_channels(
    routes: &[&ChannelRoute],
    notify: Option<&[String]>,
    alert: &Alert,
) -> Vec<bool> {
    let select = |is_selected: &dyn Fn(&ChannelRoute) -> bool| -> Vec<bool> {
        routes.iter().map(|route| is_selected(route)).collect()
    };
    if alert.severity == Severity::None {
        return select(&|_| false);
    }

    if let Some(names) = notify {
        let named = select(&|route| names.iter().any(|name| route.has_name(name)));
        if named.contains(&true) || names.iter().all(|name| name == Channel::Console.as_str()) {
            return named;
        }
    }

    let matches = |route: &ChannelRoute| {
        let selector = route.selector.as_ref();
        selector.is_some_and(|selector| selector.matches(&alert.labels))
    };
    let is_matched = routes.iter().any(|route| matches(route));
    let selected = select(&|route| match (&route.selector, route.is_default) {
        (None, false) => true,
        (_, is_default) => matches(route) || (is_default && !is_matched),
    });
    if selected.contains(&true) {
        selected
    } else {
        select(&|_| true)
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::labels::Labels;

    use super::*;

    fn route(name: &str, selector: Option<&str>, is_default: bool) -> ChannelRoute {
        ChannelRoute {
            selector: selector.map(|text| text.parse().expect("a selector")),
            is_default,
            ..ChannelRoute::new(name, Channel::Webhook)
        }
    }

    fn selected(routes: &[&ChannelRoute], notify: Option<&[&str]>, severity: Severity) -> String {
        let alert = Alert {
            severity,
            labels: Labels::new([("severity", severity.as_str())]),
            ..Alert::example()
        };
        let notify = notify.map(|names| Vec::from_iter(names.iter().map(ToString::to_string)));
        let selection = select_channels(routes, notify.as_deref(), &alert);
        let names = routes
            .iter()
            .zip(selection)
            .filter(|(_, is_selected)| *is_selected);
        Vec::from_iter(names.map(|(route, _)| route.name.as_str())).join(" ")
    }

    #[test]
    fn critical_alerts_go_to_the_phone_and_the_rest_to_the_default() {
        let phone = route("phone", Some(r#"severity="critical""#), false);
        let chat = route("chat", None, true);
        let archive = route("archive", None, false);
        let routes = [&phone, &chat, &archive];
        assert_eq!(selected(&routes, None, Severity::Critical), "phone archive");
        assert_eq!(selected(&routes, None, Severity::Warning), "chat archive");
        assert_eq!(selected(&routes, None, Severity::None), "");
    }

    #[test]
    fn names_override_selectors_and_a_typing_mistake_loses_no_alert() {
        let phone = route("phone", Some(r#"severity="critical""#), false);
        let team = route("team", Some(r#"team="db""#), false);
        let routes = [&phone, &team];
        assert_eq!(
            selected(&routes, Some(&["team"]), Severity::Critical),
            "team"
        );
        assert_eq!(
            selected(&routes, Some(&["webhook"]), Severity::Critical),
            "phone team"
        );
        assert_eq!(
            selected(&routes, Some(&["console"]), Severity::Critical),
            ""
        );
        assert_eq!(selected(&routes, Some(&[]), Severity::Critical), "");
        assert_eq!(
            selected(&routes, Some(&["taem"]), Severity::Critical),
            "phone"
        );
        assert_eq!(selected(&routes, None, Severity::Warning), "phone team");
    }
}
