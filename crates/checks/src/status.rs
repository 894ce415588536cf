//! Derives the state of each check from its setting and from the newest records.

use std::collections::{BTreeMap, HashMap};

use aklight_protocol::api::{
    CertificateStatus, CheckSetting, CheckState, CheckStatus, CheckType, ProbeStatus, SettingView,
};
use serde::Deserialize as _;

use crate::heartbeat::{Heartbeat, PingKind, ReceivedPing};
use crate::result::{CertificateValidity, ProbeResult, ProbeSource, ReceivedResult};

const DAY_MS: u64 = 86_400_000;

/// A result is outdated this long after the next one was due. It covers the longest timeout, and the way to a broker.
pub const RESULT_DELAY_MS_MAX: u64 = 75_000;

/// A host is down after this time without a sample, as in the built-in rule.
const HOST_SILENT_MS: u64 = 180_000;

/// For this long, a host that sends nothing explains missing results. After that it may have been removed, so its
/// checks need attention themselves, and those of its containers are gone.
pub const HOST_DOWN_MS_MAX: u64 = DAY_MS;

/// A certificate is expiring when both less than this time and less than this part of its lifetime remain. The second
/// limit keeps a certificate of six days from being reported all the time.
const EXPIRING_MS: u64 = 14 * DAY_MS;
const EXPIRING_LIFETIME_DIVISOR: u64 = 5;

/// The newest records that concern checks. Where they cannot be read, a field holds the reason.
#[derive(Debug)]
pub struct CheckRecords {
    /// The results of probes.
    pub results: Result<BTreeMap<ProbeSource, ReceivedResult>, String>,
    /// The pings, by their topics.
    pub pings: Result<HashMap<String, ReceivedPing>, String>,
    /// When each host last sent a sample, in Unix milliseconds.
    pub hosts_seen_ms: HashMap<String, u64>,
}

/// Returns the states of the stored checks and of those of containers, ordered by name.
#[must_use]
pub fn statuses(stored: &[SettingView], records: &CheckRecords, now_ms: u64) -> Vec<CheckStatus> {
    let mut statuses: Vec<_> = stored
        .iter()
        .map(|view| records.stored_status(view, now_ms))
        .collect();

    match &records.results {
        Ok(results) => statuses.extend(
            results
                .values()
                .filter_map(|received| records.container_status(received, now_ms)),
        ),
        Err(reason) => statuses.push(CheckStatus::placeholder(reason.clone())),
    }
    statuses.sort_by(|one, other| one.name.cmp(&other.name));
    statuses
}

impl CheckRecords {
    fn stored_status(&self, view: &SettingView, now_ms: u64) -> CheckStatus {
        let setting = CheckSetting::deserialize(&view.value).unwrap_or_default();
        let mut status = CheckStatus {
            name: view.name.clone(),
            r#type: setting.r#type,
            target: describe_target(&setting),
            ..CheckStatus::default()
        };

        let outcome = if let Some(error) = &view.error {
            Err(error.clone())
        } else if setting.r#type == CheckType::Heartbeat {
            self.update_heartbeat(&mut status, &setting, now_ms)
        } else {
            // A time in the future is from a clock that has since been corrected.
            let changed_ms =
                Some(view.revision / 1000).filter(|ms| *ms <= now_ms + RESULT_DELAY_MS_MAX);
            self.update_probe(
                &mut status,
                &setting,
                changed_ms.unwrap_or_default(),
                now_ms,
            )
        };
        if let Err(reason) = outcome {
            status.reason = Some(reason);
        }
        status
    }

    fn update_heartbeat(
        &self,
        status: &mut CheckStatus,
        setting: &CheckSetting,
        now_ms: u64,
    ) -> Result<(), String> {
        let heartbeat = Heartbeat::from_setting(setting).map_err(|error| error.to_string())?;
        let pings = self.pings.as_ref()?;
        let name = status.name.clone();
        heartbeat.update_status(
            status,
            |kind: PingKind| pings.get(&kind.topic(&name)),
            now_ms,
        );
        Ok(())
    }

    fn update_probe(
        &self,
        status: &mut CheckStatus,
        setting: &CheckSetting,
        changed_ms: u64,
        now_ms: u64,
    ) -> Result<(), String> {
        let results = self.results.as_ref()?;
        for host in setting.hosts.iter().flatten() {
            let source = ProbeSource {
                name: status.name.clone(),
                host: host.clone(),
                is_container: false,
            };
            let last = results.get(&source);
            status.interval_ms = status.interval_ms.or(last.map(|last| last.interval_ms));

            // A result from before a change may be that of another target.
            let received = last.filter(|received| received.ms >= changed_ms);
            match received {
                Some(received) if received.is_current(now_ms) => {
                    add_result(status, received, now_ms)
                }
                _ => {
                    let due_ms = received.map_or(changed_ms, ReceivedResult::outdated_ms);
                    status
                        .results
                        .push(self.missing_result(host, due_ms, now_ms));
                }
            }
        }
        summarize(status);
        Ok(())
    }

    /// Returns `None` if this is not the result of a container's check, or the check has ended.
    fn container_status(&self, received: &ReceivedResult, now_ms: u64) -> Option<CheckStatus> {
        let ReceivedResult { source, result, .. } = received;
        if !source.is_container || *result == ProbeResult::default() {
            return None;
        }

        let r#type = if result.status_code.is_some() {
            CheckType::Http
        } else {
            CheckType::Tcp
        };
        let mut status = CheckStatus {
            name: source.check_name(),
            r#type,
            target: format!("container {}", source.name),
            interval_ms: Some(received.interval_ms),
            ..CheckStatus::default()
        };

        if received.is_current(now_ms) {
            add_result(&mut status, received, now_ms);
        } else {
            // If the host still reports, the container was removed while its agent did not run.
            let missing = self.missing_result(&source.host, received.outdated_ms(), now_ms);
            if !missing.is_host_down {
                return None;
            }
            status.results.push(missing);
        }
        summarize(&mut status);
        Some(status)
    }

    /// Explains why a host has not sent the result that was due at `due_ms`.
    fn missing_result(&self, host: &str, due_ms: u64, now_ms: u64) -> ProbeStatus {
        let seen_ms = self.hosts_seen_ms.get(host).copied().unwrap_or_default();
        let silent_ms = now_ms.saturating_sub(seen_ms);
        let is_silent = seen_ms < due_ms || silent_ms > HOST_SILENT_MS;
        let reason = if now_ms < due_ms.saturating_add(RESULT_DELAY_MS_MAX) {
            "waiting for a result"
        } else if is_silent {
            "the host sends nothing"
        } else {
            "the agent does not run the check: see its log, or upgrade it"
        };

        ProbeStatus {
            host: host.to_owned(),
            reason: Some(reason.to_owned()),
            is_host_down: is_silent && silent_ms <= HOST_DOWN_MS_MAX,
            ..ProbeStatus::default()
        }
    }
}

impl ReceivedResult {
    const fn outdated_ms(&self) -> u64 {
        self.ms
            .saturating_add(self.interval_ms)
            .saturating_add(RESULT_DELAY_MS_MAX)
    }

    fn is_current(&self, now_ms: u64) -> bool {
        now_ms <= self.outdated_ms() && self.result != ProbeResult::default()
    }
}

fn describe_target(setting: &CheckSetting) -> String {
    if let Some(url) = &setting.url {
        url.split('?').next().unwrap_or_default().to_owned()
    } else if let Some(schedule) = &setting.schedule {
        format!("{schedule} ({})", setting.zone.as_deref().unwrap_or("UTC"))
    } else if let Some(period) = &setting.period {
        format!("every {period}")
    } else {
        setting.address.clone().unwrap_or_default()
    }
}

fn add_result(status: &mut CheckStatus, received: &ReceivedResult, now_ms: u64) {
    status.interval_ms = Some(received.interval_ms);

    let result = &received.result;
    let state = match result.success {
        Some(true) => CheckState::Up,
        Some(false) => CheckState::Down,
        None => CheckState::Unknown,
    };
    status.results.push(ProbeStatus {
        host: received.source.host.clone(),
        state,
        reason: (state != CheckState::Up).then(|| result.error.clone()),
        duration_seconds: result.duration_seconds,
        is_host_down: false,
    });

    let found = result
        .certificate
        .map(|validity| certificate_status(validity, now_ms));
    status.certificate = found
        .into_iter()
        .chain(status.certificate)
        .min_by_key(|certificate| certificate.expires_ms);
}

fn certificate_status(validity: CertificateValidity, now_ms: u64) -> CertificateStatus {
    let expires_ms = validity.not_after.saturating_mul(1000);
    let lifetime_ms = expires_ms.saturating_sub(validity.not_before.saturating_mul(1000));
    let left_ms = expires_ms.saturating_sub(now_ms);
    CertificateStatus {
        expires_ms,
        days_left: ((expires_ms as f64 - now_ms as f64) / DAY_MS as f64).floor() as i64,
        is_expiring: left_ms <= EXPIRING_MS.min(lifetime_ms / EXPIRING_LIFETIME_DIVISOR),
    }
}

/// Sets the state from the results of the hosts. One success is enough: the target works, and the failure is that of
/// another host's network.
fn summarize(status: &mut CheckStatus) {
    let has = |state: &CheckState| status.results.iter().any(|result| result.state == *state);
    status.state = [CheckState::Up, CheckState::Down]
        .into_iter()
        .find(has)
        .unwrap_or_default();

    let reasons: Vec<_> = status
        .results
        .iter()
        .filter(|result| result.state == status.state)
        .filter_map(|result| Some(format!("from {}: {}", result.host, result.reason.as_ref()?)))
        .collect();
    status.reason = (!reasons.is_empty()).then(|| reasons.join("; "));
}

#[cfg(test)]
mod tests {
    use CheckState::{Down, Unknown, Up};
    use serde_json::json;

    use super::*;

    const NOW_MS: u64 = 1000 * DAY_MS;
    const HOUR_AGO_MS: u64 = NOW_MS - 3_600_000;

    fn received(host: &str, success: Option<bool>, ms: u64) -> ReceivedResult {
        ReceivedResult {
            source: ProbeSource {
                name: "shop".to_owned(),
                host: host.to_owned(),
                is_container: false,
            },
            result: ProbeResult {
                success,
                ..ProbeResult::unknown("refused")
            },
            ms,
            interval_ms: 30_000,
        }
    }

    /// Returns the states with the stored check `shop`, which runs on `a` and `b`. Both last reported at `seen_ms`.
    fn all(results: &[ReceivedResult], seen_ms: u64) -> Vec<CheckStatus> {
        let view = SettingView {
            name: "shop".to_owned(),
            value: json!({"hosts": ["a", "b"], "url": "https://example.org/?token=secret"}),
            ..SettingView::default()
        };
        let by_source = results
            .iter()
            .map(|result| (result.source.clone(), result.clone()));
        let records = CheckRecords {
            results: Ok(by_source.collect()),
            pings: Err("no leader".to_owned()),
            hosts_seen_ms: HashMap::from(["a", "b"].map(|host| (host.to_owned(), seen_ms))),
        };
        statuses(&[view], &records, NOW_MS)
    }

    #[test]
    fn a_check_is_down_if_it_fails_on_all_of_its_hosts_that_report() {
        let failure = received("a", Some(false), NOW_MS);
        let cases = [
            (received("b", Some(true), NOW_MS), Up),
            (received("b", Some(false), NOW_MS), Down),
            (received("b", None, NOW_MS), Down),
            (received("b", Some(true), HOUR_AGO_MS), Down),
            (received("intruder", Some(true), NOW_MS), Down),
        ];
        for (other, expected) in cases {
            let status = all(&[failure.clone(), other.clone()], NOW_MS).remove(0);
            assert_eq!(status.state, expected, "{other:?}");
            assert_eq!(status.target, "https://example.org/");
        }
    }

    #[test]
    fn an_old_result_is_unknown_and_says_whether_the_host_is_the_cause() {
        let result = received("a", Some(true), HOUR_AGO_MS);
        for (seen_ms, is_host_down) in [(NOW_MS, false), (HOUR_AGO_MS, true), (DAY_MS, false)] {
            let status = all(std::slice::from_ref(&result), seen_ms).remove(0);
            assert_eq!(status.state, Unknown);
            assert_eq!(status.results[0].is_host_down, is_host_down);
        }
    }

    #[test]
    fn the_check_of_a_container_outlasts_its_results_only_while_its_host_is_down() {
        let mut result = received("a", Some(false), HOUR_AGO_MS);
        result.source.is_container = true;
        let results = [result];
        assert_eq!(all(&results, HOUR_AGO_MS)[1].name, "shop@a");
        assert_eq!(all(&results, NOW_MS).len(), 1);
    }

    #[test]
    fn a_check_keeps_its_interval_while_its_host_is_down() {
        let stored = received("a", Some(false), HOUR_AGO_MS);
        let mut of_container = stored.clone();
        of_container.source.is_container = true;

        let found = all(&[stored, of_container], HOUR_AGO_MS);
        let intervals_ms: Vec<_> = found.iter().map(|status| status.interval_ms).collect();
        assert_eq!(intervals_ms, [Some(30_000); 2]);
    }

    #[test]
    fn the_checks_of_containers_are_not_left_out_silently_if_the_results_cannot_be_read() {
        let records = CheckRecords {
            results: Err("no leader".to_owned()),
            pings: Ok(HashMap::new()),
            hosts_seen_ms: HashMap::new(),
        };
        let found = statuses(&[], &records, NOW_MS);
        assert!(
            matches!(&found[..], [status] if status.is_placeholder() && status.state == Unknown)
        );
    }

    #[test]
    fn a_short_lived_certificate_is_expiring_only_near_its_end() {
        let status = |lifetime_days: i64, left_days: i64| {
            let not_after = (NOW_MS / 1000).saturating_add_signed(left_days * 86_400) + 1;
            let not_before = not_after.saturating_add_signed(-lifetime_days * 86_400);
            certificate_status(
                CertificateValidity {
                    not_before,
                    not_after,
                },
                NOW_MS,
            )
        };
        assert!(!status(90, 14).is_expiring);
        assert!(status(90, 13).is_expiring);
        assert!(!status(6, 2).is_expiring);
        assert!(status(6, 1).is_expiring);
        assert!(status(90, -3).is_expiring);
        assert_eq!(status(90, -3).days_left, -3);
    }
}
