//! Prints the next order. The first run waits for a new order, and each later run continues after the order that the
//! previous one acknowledged.
//!
//! Usage: `consume BROKERS KEY_FILE CA_FILE`
#![allow(clippy::disallowed_methods, reason = "reads its arguments")]

use aklight_client::{ClientConfig, ClientError, Consumer};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [brokers, key_file, ca_file] = args.as_slice() else {
        return Err("usage: consume BROKERS KEY_FILE CA_FILE".into());
    };
    println!("{}", run(brokers, key_file, ca_file).await?);
    Ok(())
}

/// Runs the example, and returns its output.
pub async fn run(brokers: &str, key_file: &str, ca_file: &str) -> Result<String, ClientError> {
    let config = ClientConfig::builder(brokers, "consume-example")
        .key_file(key_file)
        .ca_file(ca_file)
        .build()?;
    let mut consumer = Consumer::persistent(config, &["orders/#"]).await?;
    let order = consumer.recv().await?;
    consumer.ack(&order.topic, order.offset, order.partition);
    if !consumer.close().await {
        eprintln!("the acknowledgement was not stored, so the order will be delivered again");
    }

    Ok(format!(
        "{}: {}",
        order.topic,
        String::from_utf8_lossy(&order.payload)
    ))
}
