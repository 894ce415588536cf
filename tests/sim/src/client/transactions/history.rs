//! What the clients know about their transactions, and the rules that reads must satisfy.

use std::collections::BTreeMap;

use aklight_oracle::Rule;

use super::CHANGELOG;

/// What the producer of a transaction knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// The producer has not requested a commit.
    Open,
    /// It has requested one, without success so far.
    Unknown,
    Committed,
    Aborted,
}

/// The payload of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkloadRecord {
    /// A number that no other record has.
    pub id: u64,
    /// In the output, the id of the record that it is a copy of. In the changelog, an offset of the input.
    pub value: u64,
}

impl WorkloadRecord {
    pub fn encode(self) -> Vec<u8> {
        [self.id, self.value].map(u64::to_be_bytes).concat()
    }

    pub fn decode(payload: &[u8]) -> Self {
        let number =
            |bytes: Option<&[u8; 8]>| bytes.map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes));
        Self {
            id: number(payload.first_chunk()),
            value: number(payload.last_chunk()),
        }
    }
}

#[derive(Default)]
pub struct TransactionHistory {
    outcomes: Vec<TransactionOutcome>,
    /// The transaction and the topic of each record, by its id.
    records: Vec<(usize, &'static str)>,
}

impl TransactionHistory {
    /// Returns the number of a new transaction.
    pub fn begin(&mut self) -> usize {
        self.outcomes.push(TransactionOutcome::Open);
        self.outcomes.len() - 1
    }

    /// Returns a new record of a transaction.
    pub fn add(
        &mut self,
        transaction: usize,
        topic: &'static str,
        value: Option<u64>,
    ) -> WorkloadRecord {
        let id = self.records.len() as u64;
        self.records.push((transaction, topic));
        WorkloadRecord {
            id,
            value: value.unwrap_or(id),
        }
    }

    pub fn set_outcome(&mut self, transaction: usize, outcome: TransactionOutcome) {
        self.outcomes[transaction] = outcome;
    }

    pub fn count(&self, outcome: TransactionOutcome) -> u64 {
        self.outcomes
            .iter()
            .filter(|other| **other == outcome)
            .count() as u64
    }

    /// Checks a record that a reader of committed records has got.
    pub fn check_read(&self, record: WorkloadRecord) -> Result<(), (Rule, String)> {
        let found = self
            .records
            .get(record.id as usize)
            .map(|(transaction, topic)| (transaction, topic, self.outcomes[*transaction]));
        match found {
            Some((_, _, TransactionOutcome::Unknown | TransactionOutcome::Committed)) => Ok(()),
            Some((transaction, topic, outcome)) => Err((
                Rule::NoAbortedReads,
                format!(
                    "record {} in {topic}, whose transaction {transaction} is {outcome:?}",
                    record.id
                ),
            )),
            None => Err((Rule::NoPhantomRecords, format!("{record:?}"))),
        }
    }

    pub fn outcomes(&self) -> Vec<TransactionOutcome> {
        self.outcomes.clone()
    }

    /// Checks that `records` has all or none of each transaction's input and output, and all if it is committed in
    /// `outcomes`.
    pub fn check_atomic(
        &self,
        records: &[WorkloadRecord],
        outcomes: &[TransactionOutcome],
    ) -> Vec<(Rule, String)> {
        let mut sent_counts = vec![0; self.outcomes.len()];
        for (transaction, topic) in &self.records {
            if *topic != CHANGELOG {
                sent_counts[*transaction] += 1;
            }
        }
        let mut found_counts = vec![0; self.outcomes.len()];
        for record in records {
            if let Some((transaction, _)) = self.records.get(record.id as usize) {
                found_counts[*transaction] += 1;
            }
        }

        let mut violations = Vec::new();
        for (transaction, (sent, found)) in sent_counts.into_iter().zip(found_counts).enumerate() {
            let text = || format!("transaction {transaction} has {found} of its {sent} records");
            if found < sent && outcomes.get(transaction) == Some(&TransactionOutcome::Committed) {
                violations.push((Rule::NoLostTransactions, text()));
            }
            if 0 < found && found < sent {
                violations.push((Rule::AtomicTransactions, text()));
            }
            if found > sent {
                violations.push((Rule::NoDuplicates, text()));
            }
        }
        violations
    }

    /// Checks all records of the input and the output, when every transaction is complete and the input is processed.
    pub fn check_complete(
        &self,
        input: &[WorkloadRecord],
        output: &[WorkloadRecord],
    ) -> Vec<(Rule, String)> {
        let mut violations = self.check_atomic(&[input, output].concat(), &self.outcomes);
        let mut copies: BTreeMap<_, u32> = input.iter().map(|record| (record.id, 0)).collect();
        for record in output {
            *copies.entry(record.value).or_insert(1) += 1;
        }

        let wrong = copies.into_iter().find(|(_, count)| *count != 1);
        violations.extend(wrong.map(|(id, count)| {
            (
                Rule::ExactlyOnce,
                format!("record {id} of the input has {count} copies"),
            )
        }));
        violations
    }
}
