//! What a connection remembers about the topics that it writes, so that a small Produce request allocates nothing.
//!
//! The cache is emptied when a stream changes, and when it is full. Whether a topic exists and may be written can
//! change without that, so it is checked each time.

use std::collections::HashMap;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_store::{GAPLESS_SUFFIX, StoreHandle, TopicLayout};
use md5::{Digest as _, Md5};

use super::codec::batch::BatchProducer;
use super::error::{INVALID_TOPIC, KafkaError};
use super::server::KafkaClient;
use super::topic_names::to_pattern;
use super::topics::{exists, layout};

/// The memory that the cache of one connection may take, in bytes. It suffices for some thousand topics.
const BYTES_MAX: usize = 1 << 20;

/// The approximate size of an entry without its names and partitions, in bytes.
const ENTRY_BYTES: usize = 200;

/// A topic to which records can be written.
pub(super) struct CachedTopic {
    /// The name that the client has used.
    pub(super) name: Arc<str>,
    /// A pattern without wildcards.
    pub(super) topic: Pattern,
    pub(super) layout: TopicLayout,
}

/// An idempotent producer in one of the topics that it writes.
#[derive(PartialEq, Eq, Hash)]
struct TopicProducer {
    id: i64,
    epoch: i16,
    topic: Pattern,
}

/// The topics and the idempotent producers of one connection.
#[derive(Default)]
pub(super) struct ProduceCache {
    streams_version: u64,
    bytes: usize,
    topics: HashMap<Arc<str>, Arc<CachedTopic>>,
    /// The store's id for each producer id, epoch and topic.
    producers: HashMap<TopicProducer, Arc<str>>,
}

impl ProduceCache {
    /// Empties the cache if a stream has changed since the last call.
    pub(super) fn refresh(&mut self, handle: &StoreHandle) {
        let streams_version = handle.streams().version();
        if streams_version != self.streams_version {
            *self = Self {
                streams_version,
                ..Self::default()
            };
        }
    }

    /// Returns the topic with this name in Kafka's spelling, if the client may write it and this broker knows it.
    pub(super) fn topic(
        &mut self,
        client: &KafkaClient,
        name: &str,
    ) -> Result<Arc<CachedTopic>, KafkaError> {
        if let Some(cached) = self
            .topics
            .get(name)
            .filter(|cached| exists(client, &cached.topic))
        {
            client.handle.authorize_write(cached.topic.as_str())?;
            return Ok(cached.clone());
        }

        let topic = to_pattern(name)?;
        if topic
            .as_literal()
            .is_none_or(|topic| topic.starts_with(TOPIC_PREFIX))
        {
            let text = "records can be written to a topic, but not to a pattern or a queue";
            return Err(KafkaError::new(INVALID_TOPIC, text));
        }

        client.handle.authorize_write(topic.as_str())?;
        let layout = layout(client, &topic)?;
        self.reserve(2 * name.len() + size_of_val(&layout.partitions[..]));
        let cached = Arc::new(CachedTopic {
            name: name.into(),
            topic,
            layout,
        });
        self.topics.insert(cached.name.clone(), cached.clone());
        Ok(cached)
    }

    /// Returns the store's id for a producer of a topic.
    pub(super) fn producer_id(
        &mut self,
        handle: &StoreHandle,
        BatchProducer { id, epoch, .. }: BatchProducer,
        topic: &Pattern,
    ) -> Arc<str> {
        let key = TopicProducer {
            id,
            epoch,
            topic: topic.clone(),
        };
        if let Some(cached) = self.producers.get(&key) {
            return cached.clone();
        }

        let hash = u128::from_be_bytes(Md5::digest(topic.as_str()).into()) as u64;
        let scoped =
            handle.scoped_producer_id(format_args!("k.{id:x}.{epoch}.{hash:x}{GAPLESS_SUFFIX}"));
        self.reserve(scoped.len() + topic.as_str().len());
        self.producers.entry(key).or_insert(scoped.into()).clone()
    }

    fn reserve(&mut self, bytes: usize) {
        if self.bytes >= BYTES_MAX {
            *self = Self {
                streams_version: self.streams_version,
                ..Self::default()
            };
        }
        self.bytes += ENTRY_BYTES + bytes;
    }
}
