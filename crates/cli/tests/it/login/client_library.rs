//! Tests of the public interface of `aklight-client`, and of its examples, with TLS and keys.

#![allow(
    dead_code,
    reason = "the tests call `run` of each example, and not `main`"
)]

#[path = "../../../../client/examples/admin.rs"]
mod admin;
#[path = "../../../../client/examples/consume.rs"]
mod consume;
#[path = "../../../../client/examples/produce.rs"]
mod produce;
#[path = "../../../../client/examples/queue.rs"]
mod queue;

use std::assert_matches;
use std::time::Duration;

use aklight_client::{
    AdminClient, ClientConfig, ClientError, Consumer, ErrorCode, Method, Producer, QueueClient,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::SecuredBroker;
use crate::support::{TEST_TIMEOUT, block_on, free_port};

/// Runs a test in a spawned task, which also checks that the futures of the clients are `Send`.
fn run_as_task(test: impl Future<Output = Result<(), ClientError>> + Send + 'static) {
    let result = block_on(async { timeout(TEST_TIMEOUT, tokio::spawn(test)).await });
    result
        .expect("in time")
        .expect("no panic")
        .expect("no error");
}

#[test]
fn the_examples_work() {
    let fixture = SecuredBroker::start_broker();
    fixture.write("root.key", &fixture.secrets.key("root", 0));
    let [root, shop, ca] =
        ["root.key", "shop.key", "ca.pem"].map(|name| fixture.path(name).display().to_string());
    let brokers = format!("127.0.0.1:{}", fixture.port);
    run_as_task(async move {
        std::fs::write(&shop, admin::run(&brokers, &root, &ca).await?).expect("written");
        // A new consumer begins at the end of the log, so it is registered before the orders are stored.
        let config = ClientConfig::builder(&brokers, "consume-example")
            .key_file(&shop)
            .ca_file(&ca);
        assert!(
            Consumer::persistent(config.build()?, &["orders/#"])
                .await?
                .close()
                .await
        );
        assert!(
            produce::run(&brokers, &shop, &ca)
                .await?
                .starts_with("stored at")
        );
        assert!(
            produce::run(&brokers, &shop, &ca)
                .await?
                .starts_with("stored at")
        );

        for order in ["espresso", "latte", "tea", "espresso"] {
            assert_eq!(
                consume::run(&brokers, &shop, &ca).await?,
                format!("orders/new: {order}")
            );
        }

        assert_eq!(
            queue::run(&brokers, &shop, &ca).await?,
            "print receipt 17: done at attempt 2"
        );
        Ok(())
    });
}

#[test]
fn every_client_classifies_retryable_errors_and_fails_over() {
    let fixture = SecuredBroker::start_broker();
    fixture.add_key(
        "shop",
        &[
            "read orders/#",
            "write orders/#",
            "write $queue/q",
            "work q",
        ],
    );

    let dead = format!("127.0.0.1:{}", free_port());
    let builder = ClientConfig::builder(&format!("{dead},127.0.0.1:{}", fixture.port), "test")
        .ca_file(fixture.path("ca.pem"));
    let config = builder
        .clone()
        .key_file(fixture.path("shop.key"))
        .build()
        .expect("valid");
    let wrong_key = builder.key("shop.wrong").build().expect("valid");
    let unreachable = ClientConfig::builder(&dead, "test").build().expect("valid");
    run_as_task(async move {
        for (config, is_retryable) in [(wrong_key, false), (unreachable, true)] {
            for error in [
                Producer::connect(config.clone()).await.err(),
                Consumer::persistent(config.clone(), &["orders/#"])
                    .await
                    .err(),
                QueueClient::connect(config.clone(), "q").await.err(),
                AdminClient::new(config)
                    .get::<Value>("/auth/me")
                    .await
                    .err(),
            ] {
                let error = error.expect("an error");
                assert_eq!(error.is_retryable(), is_retryable, "{error}");
                assert_eq!(
                    matches!(error, ClientError::Login { .. }),
                    !is_retryable,
                    "{error}"
                );
            }
        }

        let mut consumer = Consumer::ephemeral(config.clone(), &["orders/#"]).await?;
        let producer = Producer::connect(config.clone()).await?;
        producer.send("orders/new", b"", b"tea").await?;
        assert_eq!(consumer.recv().await?.payload, "tea");

        let error = producer
            .send("other", b"", b"x")
            .await
            .expect_err("no permission");
        assert_eq!(
            (error.code(), error.is_retryable()),
            (Some(ErrorCode::Forbidden), false)
        );

        let admin = AdminClient::new(config.clone());
        let key = json!({ "id": "x", "permissions": ["admin"] });
        let error = admin
            .mutate::<Value>(Method::POST, "/auth/keys", Some(&key))
            .await
            .expect_err("no permission");
        assert!(
            matches!(error, ClientError::Http { status: 403, .. }) && !error.is_retryable(),
            "{error}"
        );

        let error = admin
            .get::<Value>("@example.com/")
            .await
            .expect_err("no path");
        assert_matches!(error, ClientError::InvalidInput(_), "{error}");

        // The reply to a cancelled request is not mistaken for that of the next one.
        let mut queue = QueueClient::connect(config, "q").await?;
        let cancelled = timeout(
            Duration::from_millis(50),
            queue.receive(1, TEST_TIMEOUT, None),
        )
        .await;
        assert!(cancelled.is_err());

        queue.send(b"", b"job").await?;
        assert_eq!(
            queue.receive(1, TEST_TIMEOUT, None).await?[0].payload,
            "job"
        );
        Ok(())
    });
}
