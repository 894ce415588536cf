//! Sends a message to a queue, fails to process it once, and then acknowledges it.
//!
//! Usage: `queue BROKERS KEY_FILE CA_FILE`
#![allow(clippy::disallowed_methods, reason = "reads its arguments")]

use std::time::Duration;

use aklight_client::{ClientConfig, ClientError, QueueClient};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [brokers, key_file, ca_file] = args.as_slice() else {
        return Err("usage: queue BROKERS KEY_FILE CA_FILE".into());
    };
    println!("{}", run(brokers, key_file, ca_file).await?);
    Ok(())
}

/// Runs the example, and returns its output.
pub async fn run(brokers: &str, key_file: &str, ca_file: &str) -> Result<String, ClientError> {
    let config = ClientConfig::builder(brokers, "queue-example")
        .key_file(key_file)
        .ca_file(ca_file)
        .build()?;
    let mut queue = QueueClient::connect(config, "receipts").await?;
    queue.send(b"", b"print receipt 17").await?;

    loop {
        let message = match queue.receive(1, Duration::from_secs(20), None).await {
            Ok(mut messages) => messages.pop(),
            Err(error) if error.is_retryable() => None,
            Err(error) => return Err(error),
        };
        match message {
            None => tokio::time::sleep(queue.retry_delay()).await,
            Some(message) if message.receipt.attempt == 1 => {
                queue
                    .nack(message.receipt, Duration::ZERO, "the printer has no paper")
                    .await?;
            }
            Some(message) => {
                queue.ack(&[message.receipt]).await?;
                let text = String::from_utf8_lossy(&message.payload);
                return Ok(format!(
                    "{text}: done at attempt {}",
                    message.receipt.attempt
                ));
            }
        }
    }
}
