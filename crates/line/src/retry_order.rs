//! Keeps the order of a producer's records while their topic moves to other partitions.
//!
//! The old partition refuses the records that reach it after its fence, and the producer sends them again. The records
//! behind them in the pipeline must not be stored in the new partition first. So when the table of streams changes, the
//! connection waits for the replies to its earlier records. If one was refused, so are the following ones, until the
//! producer begins to repeat. This applies only to records with a sequence number, by which a repeat is recognized.
//!
//! The store's writer keeps the order within one partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aklight_protocol::wire::{ErrorCode, WireError};
use aklight_store::APPEND_TIMEOUT;
use tokio::time::Instant;

/// Decides whether a record could overtake one that its producer has to send again.
#[derive(Default)]
pub(super) struct RetryOrderGuard {
    /// Whether a reply was `unavailable` since the producer last repeated a record. The handler sets it.
    pub(super) has_refusal: Arc<AtomicBool>,
    last_sequence: u64,
    /// The version of the table of streams by which the previous record was routed.
    streams_version: u64,
    /// Records are refused until a repeat arrives. The deadline is for a producer that never repeats.
    refuse_until: Option<Instant>,
}

impl RetryOrderGuard {
    /// Admits a record in the usual case: it is no repeat, and the streams have not changed. Otherwise returns `false`.
    #[inline]
    pub(super) const fn try_admit(&mut self, sequence: u64, streams_version: u64) -> bool {
        let is_admitted = sequence > self.last_sequence
            && !self.needs_replies(streams_version)
            && self.refuse_until.is_none();
        if is_admitted {
            self.last_sequence = sequence;
        }
        is_admitted
    }

    /// Whether all earlier records must have their replies before [`Self::admit`] is called.
    #[inline]
    pub(super) const fn needs_replies(&self, streams_version: u64) -> bool {
        streams_version != self.streams_version
    }

    /// Admits a record, or returns the reply to it.
    pub(super) fn admit(&mut self, sequence: u64, streams_version: u64) -> Result<(), WireError> {
        if sequence <= self.last_sequence {
            self.has_refusal.store(false, Ordering::Relaxed);
            self.refuse_until = None;
        } else if self.needs_replies(streams_version) && self.has_refusal.load(Ordering::Relaxed) {
            self.refuse_until = Some(Instant::now() + APPEND_TIMEOUT);
        }

        self.last_sequence = sequence;
        self.streams_version = streams_version;
        self.refuse_until
            .take_if(|deadline| *deadline <= Instant::now());
        match self.refuse_until {
            None => Ok(()),
            Some(_) => Err(ErrorCode::Unavailable.with_message(
                "a stream has changed, and this record could overtake a refused one: send the refused records again, in their order",
            )),
        }
    }
}
