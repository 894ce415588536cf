//! Sends WhatsApp messages through Twilio.
//!
//! Twilio has no idempotency keys. After a timeout it is unknown whether Twilio accepted a message, so the message is
//! looked up by recipient, sender and day before it is sent again. The reply `201 queued` does not mean that a message
//! was delivered: its status is polled until Twilio reports the final result.
//!
//! Callbacks from Twilio are not supported, because the consumer would need an address that Twilio can reach.

pub mod settings;
pub mod twilio;

pub use settings::{TwilioArgs, TwilioSettings, TwilioSettingsError, masked};
pub use twilio::{MessageContent, Twilio};
