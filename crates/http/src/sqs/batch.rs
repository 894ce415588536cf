//! The code that the three batch actions share: the rules for entry ids, and a response with a result for each entry.

use std::fmt;

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::error::{SqsError, SqsErrorCode};
use super::names;

/// The maximum number of entries of a batch, and of messages in a response. Amazon SQS has the same limit.
pub(super) const ENTRIES_MAX: u32 = 10;

/// The parameters of a batch action.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", bound = "T: Deserialize<'de>")]
pub(super) struct BatchRequest<T> {
    pub(super) queue_url: String,
    #[serde(default = "Vec::new", deserialize_with = "deserialize_entries")]
    pub(super) entries: Vec<T>,
}

/// Parsing fails if a batch has more entries than this. The limit bounds memory: an empty entry takes only three bytes
/// in a request, but far more once it is parsed.
const PARSED_ENTRIES_MAX: usize = 1000;

fn deserialize_entries<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct EntriesVisitor<T>(Vec<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for EntriesVisitor<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {ENTRIES_MAX} entries")
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut seq: A) -> Result<Vec<T>, A::Error> {
            while let Some(entry) = seq.next_element()? {
                if self.0.len() == PARSED_ENTRIES_MAX {
                    return Err(A::Error::invalid_length(PARSED_ENTRIES_MAX, &self));
                }
                self.0.push(entry);
            }
            Ok(self.0)
        }
    }

    deserializer.deserialize_seq(EntriesVisitor(Vec::new()))
}

impl<T> BatchRequest<T> {
    /// Checks the number and the ids of the entries. `action` is the name of the action, for the error.
    pub(super) fn check(&self, action: &str, id: impl Fn(&T) -> &str) -> Result<(), SqsError> {
        let count = self.entries.len();
        if count == 0 {
            let text = format!("There should be at least one {action}RequestEntry in the request.");
            return Err(SqsError::new(SqsErrorCode::EmptyBatchRequest, text));
        }

        if count > ENTRIES_MAX as usize {
            let text = format!(
                "Maximum number of entries per request are {ENTRIES_MAX}. You have sent {count}."
            );
            return Err(SqsError::new(
                SqsErrorCode::TooManyEntriesInBatchRequest,
                text,
            ));
        }

        for (index, entry_id) in self.entries.iter().map(&id).enumerate() {
            if !names::is_identifier(entry_id) {
                let text = "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most 80 letters long.";
                return Err(SqsError::new(SqsErrorCode::InvalidBatchEntryId, text));
            }
            if self.entries[..index]
                .iter()
                .any(|earlier| id(earlier) == entry_id)
            {
                let text = format!("Id {entry_id} repeated.");
                return Err(SqsError::new(SqsErrorCode::BatchEntryIdsNotDistinct, text));
            }
        }
        Ok(())
    }
}

/// The response to a batch action. `T` is the result of one entry, with its id.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct BatchResults<'a, T> {
    successful: Vec<T>,
    failed: Vec<BatchErrorEntry<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct BatchErrorEntry<'a> {
    id: &'a str,
    sender_fault: bool,
    code: String,
    message: String,
}

impl<'a, T: Serialize> BatchResults<'a, T> {
    pub(super) fn new() -> Self {
        Self {
            successful: Vec::with_capacity(ENTRIES_MAX as usize),
            failed: Vec::new(),
        }
    }

    pub(super) fn succeed(&mut self, result: T) {
        self.successful.push(result);
    }

    /// Reports that the client's entry is invalid. This is not used for errors of the broker. Those fail the whole
    /// request, so that SDKs retry it.
    pub(super) fn fail(&mut self, id: &'a str, error: SqsError) {
        let code = error.code.query_name();
        let message = error.text;
        self.failed.push(BatchErrorEntry {
            id,
            sender_fault: true,
            code,
            message,
        });
    }
}
