//! Creates a queue, and prints a new key with the permissions that the other examples need.
//!
//! Usage: `admin BROKERS KEY_FILE CA_FILE`
#![allow(clippy::disallowed_methods, reason = "reads its arguments")]

use aklight_client::{AdminClient, ClientConfig, ClientError, Method};
use serde_json::{Value, json};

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
    let queue = json!({ "name": "receipts", "max_attempts": 3 });
    admin
        .mutate::<Value>(Method::POST, "/messages/queues", Some(&queue))
        .await?;

    let permissions = [
        "read orders/#",
        "write orders/#",
        "write $queue/receipts",
        "work receipts",
    ];
    let account = json!({ "id": "shop", "permissions": permissions });
    let created: Value = admin
        .mutate(Method::POST, "/auth/keys", Some(&account))
        .await?;
    Ok(created["key"].as_str().unwrap_or_default().to_owned())
}
