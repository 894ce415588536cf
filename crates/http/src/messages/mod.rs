//! Topics and queues over plain HTTP and JSON. `docs/reference/http.md` shows how to use them.
//!
//! - `/messages/queues`: creates, shows, changes and deletes queues (`queues`)
//! - `/messages/messages/queue/NAME`: sends, receives and acknowledges messages (`queue_messages`)
//! - `/messages/topics`, `POST /messages/messages/topic/NAME`: creates, lists and deletes topics, and publishes
//!   (`topics`)
//! - `GET /messages/messages/topic/PATTERN`: sends records as server-sent events (`stream`, `events`)
//! - `/messages/consumers`: shows the lag of the consumers of all protocols, and resets them (`consumers`)
//! - `/messages/transactions`: lists the open transactions of Kafka producers, and aborts them (`transactions`)
//!
//! The handlers only translate. The store checks the permissions for each topic and queue. `content` reads bodies and
//! keeps bytes that are not text intact. `times` parses durations and timestamps.

pub(super) mod consumers;
mod content;
mod events;
pub(super) mod queue_messages;
pub(super) mod queues;
pub(super) mod stream;
mod times;
pub(super) mod topic_tree;
pub(super) mod topics;
pub(super) mod transactions;
