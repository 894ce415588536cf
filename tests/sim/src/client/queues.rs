//! The queues of a simulation, and the messages in them.
//!
//! There is a queue in each partition. The dead letters of `jobs` stay in their partition, and those of `mail` move to
//! the other one, which often has another leader.

use aklight_common::queue::{QueueName, QueueSettings};
use aklight_oracle::Rule;
use aklight_store::{StoreError, StoreHandle};
use aklight_workloads::queues::QueueSpec;

use super::ClientContext;
use super::streams::request;

/// The longest delay of a message. It is long enough that retention moves the message to the base meanwhile.
const DELAY_MS_MAX: u64 = 12_000;

/// The longest visibility timeout. It is longer than a leader election.
const VISIBILITY_TIMEOUT_MS_MAX: u64 = 6000;

/// A queue with the default settings. It is created automatically when its first message is sent.
const JOBS: QueueSpec = QueueSpec {
    number: 0,
    name: "jobs",
    dead_letter_queue: "jobs.dead",
    attempts: 5,
    delay_ms_max: DELAY_MS_MAX,
    visibility_timeout_ms_max: VISIBILITY_TIMEOUT_MS_MAX,
};

/// A queue that is created with settings. It allows few delivery attempts, so that many messages become dead letters.
const MAIL: QueueSpec = QueueSpec {
    number: 1,
    name: "mail",
    dead_letter_queue: "bounced",
    attempts: 2,
    delay_ms_max: DELAY_MS_MAX,
    visibility_timeout_ms_max: VISIBILITY_TIMEOUT_MS_MAX,
};

pub const QUEUES: [QueueSpec; 2] = [JOBS, MAIL];

/// Creates the queues that do not have the default settings.
///
/// # Errors
/// When the cluster cannot store the settings now. The call can be repeated.
pub async fn create(store: &StoreHandle) -> Result<(), StoreError> {
    let named = |name: &str| {
        name.parse::<QueueName>()
            .expect("the names above are valid")
    };
    let limited = QueueSettings {
        max_attempts: Some(MAIL.attempts),
        dead_letter_queue: Some(named(MAIL.dead_letter_queue)),
        ..QueueSettings::default()
    };
    let unlimited = QueueSettings {
        max_attempts: None,
        ..QueueSettings::default()
    };
    store
        .queue(named(MAIL.dead_letter_queue))
        .create(unlimited)
        .await?;
    store.queue(named(MAIL.name)).create(limited).await?;
    Ok(())
}

/// Checks that each dead-letter queue has received as many messages as its queue has given up. Returns the reason if
/// that cannot be decided now.
pub(super) async fn check_dead_letters(ctx: &ClientContext, broker: u64) -> Result<(), String> {
    let list = |store: StoreHandle| async move { store.queues().await };
    let views = request(ctx, broker, list).await?;
    // The partitions are queried at different times.
    if views != request(ctx, broker, list).await? || views.iter().any(|view| view.counts.moving > 0)
    {
        return Err("messages are moving".to_owned());
    }

    let counts = |name| {
        views
            .iter()
            .find(|view| view.name.as_str() == name)
            .map(|view| view.counts)
            .unwrap_or_default()
    };
    for queue in QUEUES {
        let removed = counts(queue.name).dead_lettered;
        let received = counts(queue.dead_letter_queue).sent;
        if removed != received {
            let text = format!(
                "broker {broker} counts {removed} dead letters in {}, and {received} in {}",
                queue.name, queue.dead_letter_queue
            );
            ctx.report(Rule::DeadLetterOnce, &text);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::PARTITIONS;

    #[test]
    fn dead_letters_move_within_a_partition_and_between_partitions() {
        let names = [
            JOBS.name,
            JOBS.dead_letter_queue,
            MAIL.name,
            MAIL.dead_letter_queue,
        ];
        assert_eq!(
            names.map(|name| QueueName::partition_of(name, PARTITIONS).0),
            [1, 1, 0, 1]
        );
    }
}
