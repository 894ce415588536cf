//! Alerts, their notification log, and the state file that stores both.
//!
//! # Crash safety
//!
//! 1. A record changes the state of a rule's state machine. The new state and the record's offset are put into one
//!    [`ConsumerState`], together with the notification log and every [`AlertEvent`] that the change causes.
//! 2. The state is written as one file, atomically and synced ([`StateFile`]).
//! 3. Only then is anything sent: the console prints, the queues of the channels receive the notifications that are
//!    due, and the alert events go to the broker.
//! 4. The log notes what was delivered, stored alert events are removed, and the file is written again. The incoming
//!    record of step 1 is acknowledged only after the broker has stored the alert events that it caused.
//!
//! If the consumer is killed before step 2, no notification was sent. The broker sends the record again, and the
//! consumer evaluates it again from the old state. If the consumer is killed between steps 2 and 4, it skips the record
//! after the restart, finds the notification's reference in the log and sends it again. It may have been delivered
//! before the kill. The table shows for each destination how a duplicate is avoided or recognized:
//!
//! | destination | after a crash between sending a notification and noting that in the file |
//! |---|---|
//! | an alert event | sent again under the same sequence number (PRODUCE_ONCE): stored once |
//! | WhatsApp | looked up at Twilio before it is sent again: delivered once |
//! | a webhook | sent again under the same `Idempotency-Key`: at least once, and the receiver can deduplicate |
//! | e-mail | sent again under the same `Message-ID`: at least once, and mail clients can deduplicate |
//! | the console | printed again: at least once, but only a kill within a few milliseconds can cause a duplicate |
//!
//! # Two consumers with the same id
//!
//! Of several consumers with the same id, only one is active at a time: see [`crate::lease`]. At a takeover, the
//! successor gets the offsets from the broker, and the alert states and the notification log from the alert events
//! (`engine::failover`). It sends what the log lacks. The log has the references of the notifications that were on
//! their way, so duplicates are avoided or detected as after a crash (see the table above).
//!
//! Duplicates remain possible in two cases. First, a host fails after it has passed a notification to a delivery
//! service, but before the record of the log is stored. `--group-wait` makes this unlikely, because the record is
//! normally stored while the notification waits. Second, a consumer is partitioned from the brokers but still reaches a
//! delivery service. What it sends then, its successor sends again.

pub mod actions;
pub(crate) mod encoding;
pub(crate) mod notification_log;
pub(crate) mod state;
pub(crate) mod state_file;

pub(crate) use actions::AlertAction;
pub use state::{AlertEvent, ConsumerState};
pub use state_file::StateFile;
