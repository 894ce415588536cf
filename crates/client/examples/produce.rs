//! Stores three orders, without waiting for one before sending the next.
//!
//! Usage: `produce BROKERS KEY_FILE CA_FILE`
#![allow(clippy::disallowed_methods, reason = "reads its arguments")]

use aklight_client::{ClientConfig, ClientError, Producer};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [brokers, key_file, ca_file] = args.as_slice() else {
        return Err("usage: produce BROKERS KEY_FILE CA_FILE".into());
    };
    println!("{}", run(brokers, key_file, ca_file).await?);
    Ok(())
}

/// Runs the example, and returns its output.
pub async fn run(brokers: &str, key_file: &str, ca_file: &str) -> Result<String, ClientError> {
    let config = ClientConfig::builder(brokers, "produce-example")
        .key_file(key_file)
        .ca_file(ca_file)
        .build()?;
    let producer = Producer::connect(config).await?;
    let mut deliveries = Vec::new();
    for order in ["espresso", "latte", "tea"] {
        // Records with the same key go to the same partition, and keep their order.
        deliveries.push(
            producer
                .enqueue("orders/new", b"customer-7", order.as_bytes())
                .await,
        );
    }

    let mut offsets = Vec::new();
    for delivery in deliveries {
        offsets.push(delivery.wait().await?.offset.to_string());
    }
    Ok(format!("stored at the offsets {}", offsets.join(", ")))
}
