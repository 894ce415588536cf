//! The watchdog's open incident and its undelivered notifications. This is the content of the watchdog's file.
//!
//! Invariant: the notifications of one recipient are in order, and alternate between firing and resolved.

use aklight_notify::{Destination, PendingNotification};
use aklight_rules::ChangeKind;
use aklight_rules::alert::Alert;
use serde::{Deserialize, Serialize};

/// The maximum number of notifications that wait for one recipient: a whole incident, and the beginning of the next.
const PENDING_MAX: usize = 3;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct WatchdogOutbox {
    firing: Option<Alert>,
    pending: Vec<PendingNotification>,
    last_id: u64,
}

impl WatchdogOutbox {
    /// Returns the alert of the open incident.
    pub(super) fn firing(&self) -> Option<&Alert> {
        self.firing.as_ref()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.firing.is_none() && self.pending.is_empty()
    }

    /// Prepares the state of a previous run for this one, whose recipients are `destinations`.
    pub(super) fn resume(&mut self, destinations: &[Destination]) {
        self.pending
            .retain(|notification| destinations.contains(&notification.destination));
        // The previous run may have sent them without saving that.
        for notification in &mut self.pending {
            notification.unsent = false;
        }
    }

    /// Opens or closes the incident, and adds a notification for each recipient.
    pub(super) fn push(&mut self, alert: &Alert, destinations: &[Destination], consumer: &str) {
        self.firing = (alert.kind == ChangeKind::Fired).then(|| alert.clone());
        for destination in destinations {
            let waiting = self
                .pending
                .iter()
                .filter(|notification| notification.destination == *destination);
            if let Some(opposite) = waiting
                .map(|notification| notification.id)
                .nth(PENDING_MAX - 1)
            {
                // The recipient is left with the same final state as if it got both notifications.
                self.remove(opposite);
                continue;
            }

            self.last_id += 1;
            let notification =
                PendingNotification::new(self.last_id, destination.clone(), alert.clone());
            // The engine numbers its notifications too, and a receiver drops a reference that it has seen.
            let reference = notification.reference(&format!("{consumer}-watchdog"));
            self.pending.push(PendingNotification {
                reference,
                unsent: true,
                ..notification
            });
        }
    }

    /// Returns the oldest notification for a recipient.
    pub(super) fn next(&self, destination: &Destination) -> Option<&PendingNotification> {
        self.pending
            .iter()
            .find(|notification| notification.destination == *destination)
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.pending.retain(|notification| notification.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outbox_is_bounded_and_ends_with_the_current_state() {
        let mut outbox = WatchdogOutbox::default();
        for kind in [ChangeKind::Fired, ChangeKind::Resolved].repeat(10) {
            outbox.push(
                &Alert {
                    kind,
                    ..Alert::example()
                },
                &[Destination::Console],
                "c1",
            );
            assert!(outbox.pending.len() <= PENDING_MAX);
            assert_eq!(
                outbox.pending.last().map(|pending| pending.alert.kind),
                Some(kind)
            );
            assert_eq!(
                outbox.next(&Destination::Console).map(|pending| pending.id),
                Some(1)
            );
        }
    }
}
