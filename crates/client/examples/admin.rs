//! Creates a queue, and prints a new key with the permissions that the other examples need.
//!
//! Usage: `admin BROKERS KEY_FILE CA_FILE`
#![allow(clippy::disallowed_methods, reason = "reads its arguments")]

use aklight_client::{AccountChange, AdminClient, ClientConfig, ClientError, QueueOptions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [brokers, key_file, ca_file] = args.as_slice() else {
        return Err("usage: admin BROKERS KEY_FILE CA_FILE".into());
    };
    println!("{}", run(brokers, key_file, ca_file).await?);
    Ok(())
}

/// Runs the example, and returns its output.
pub async fn run(brokers: &str, key_file: &str, ca_file: &str) -> Result<String, ClientError> {
    let config = ClientConfig::builder(brokers, "admin-example")
        .key_file(key_file)
        .ca_file(ca_file)
        .build()?;
    let admin = AdminClient::new(config);
    let options = QueueOptions {
        max_attempts: Some(Some(3)),
        ..QueueOptions::default()
    };
    let queue = "receipts".parse().expect("a valid name");
    admin.create_queue(&queue, &options).await?;

    let permissions = [
        "read orders/#",
        "write orders/#",
        "write $queue/receipts",
        "work receipts",
    ];
    let account = AccountChange {
        permissions: Some(permissions.map(String::from).to_vec()),
        ..AccountChange::default()
    };
    let created = admin.create_key("shop", &account).await?;
    Ok(created.key.unwrap_or_default())
}
