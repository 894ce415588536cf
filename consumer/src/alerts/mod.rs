//! Alerts, the unsent messages about them, and the state file that stores both.
//!
//! # The order of steps that protects messages from `kill -9`
//!
//! 1. A record changes the state of a rule's state machine. The new state and the record's offset are put into one
//!    [`ConsumerState`], together with every [`PendingNotification`] and [`AlertEvent`] that the change causes.
//! 2. The state is written as one file, atomically and synced ([`StateFile`]).
//! 3. Only then is anything sent: the console prints, the queues of the channels receive the notifications that are
//!    due, and the alert events go to the broker.
//! 4. Delivered notifications and stored alert events are removed from the state, and the file is written again. The
//!    incoming record of step 1 is acknowledged only after the broker has stored the alert events that it caused.
//!
//! If the consumer is killed before step 2, no message was sent. The broker sends the record again, and the consumer
//! evaluates it again from the old state. If the consumer is killed between steps 2 and 4, it skips the record after
//! the restart, finds the message in the file and sends it. The message may have been delivered before the kill. The
//! table shows for each destination how a repeat is avoided or recognized:
//!
//! | destination | if the consumer is killed after sending the message but before removing it from the file |
//! |---|---|
//! | a record at the broker | sent again under the same sequence number (PRODUCE_ONCE): stored once |
//! | WhatsApp | looked up at Twilio before it is sent again: delivered once |
//! | a webhook | sent again under the same `Idempotency-Key`: at least once, and the receiver can detect the repeat |
//! | e-mail | sent again under the same `Message-ID`: at least once, and mail programs can detect the repeat |
//! | the console | printed again: at least once, but only a kill within a few milliseconds can cause a repeat |
//!
//! # Two consumers with the same id
//!
//! Of several consumers with the same id, on any hosts, only one is active at a time: see [`crate::lease`]. When the
//! first consumer stops, a second one continues its work. The second consumer gets the offsets from the broker, and the
//! states of the alerts from the alert records (`engine::failover`). It also sends the messages that the first consumer
//! left unsent. It does not need the first consumer's state file for this, because the record of an
//! alert lists the unsent messages about that alert. This record is stored before the sample that caused it is
//! acknowledged to the broker. The second consumer sends each message under the same reference as the first consumer
//! would have used. So repeats are avoided or recognized in the same way as after a kill (the table above).
//!
//! A message can still be sent twice in two cases. In the first case, a host dies after it has passed a message to a
//! delivery service, but before it has recorded the alert at the broker. The next consumer then sends the message
//! again. `--group-wait` makes this unlikely, because the alert is normally recorded while the message waits. In the
//! second case, a consumer is cut off from the brokers but still reaches a delivery service, so it keeps sending its
//! messages. If the next consumer looks a message up at the service just as the first consumer sends it, both consumers
//! send the message.

pub mod actions;
pub(crate) mod alert;
pub(crate) mod dead_letter;
mod encoding;
pub(crate) mod state;
pub(crate) mod state_file;

pub(crate) use actions::{Acknowledgement, Action, Mute};
pub use alert::{Alert, ValueKind, describe};
pub(crate) use alert::{OperatorActions, summarize};
pub use dead_letter::{DeadLetter, DeadLetterFile};
pub use state::{AlertEvent, ConsumerState, Destination, PendingNotification};
pub use state_file::StateFile;
