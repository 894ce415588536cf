//! The guarantees of work queues, one per file.
//!
//! Most of them are checked after the last event. The reason is that a message is in flight only while its worker's
//! connection is open. Only a later response on that connection shows that it was still open at a given time.

mod attempt_numbers;
mod dead_letter_once;
mod exclusive_delivery;
mod group_order;
mod no_message_loss;
mod no_phantom_messages;
mod no_redelivery;

use super::Invariant;

/// Returns one checker for each guarantee of queues.
pub(super) fn all() -> [Box<dyn Invariant>; 7] {
    [
        Box::new(no_message_loss::NoMessageLoss),
        Box::new(no_phantom_messages::NoPhantomMessages),
        Box::new(no_redelivery::NoRedelivery),
        Box::new(exclusive_delivery::ExclusiveDelivery),
        Box::new(group_order::GroupOrder),
        Box::new(attempt_numbers::AttemptNumbers),
        Box::new(dead_letter_once::DeadLetterOnce),
    ]
}

#[cfg(test)]
mod fixtures;
