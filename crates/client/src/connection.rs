//! A client that sends requests and waits for the replies, over one connection to one broker.
//!
//! It is meant for interactive commands and for tests. It does not reconnect. After an error other than
//! [`ClientError::Rejected`], the state of the connection is unknown, and it is best dropped. [`super::Producer`] and
//! [`super::Consumer`] reconnect by themselves.
//!
//! No request here makes the broker push records, so every line that arrives belongs to the reply to the current
//! request.

use std::collections::BTreeSet;
use std::time::Duration;

use aklight_common::limits::FETCH_RECORDS_MAX;
use aklight_common::record::RecordAttributesBuf;
use aklight_common::topic::check_topic;
use aklight_common::{Offset, PartitionId, Pattern, Topic, boxed};
use aklight_protocol::api::{
    CheckStatus, ContainerUpdate, LineCountRequest, LineCounts, SettingView,
};
use aklight_protocol::wire::{
    Command, ErrorCode, Line, LineDecoder, ProduceOptions, Reply, WireError,
};
use bytes::Bytes;
use tokio::time::timeout;

use super::config::{ClientConfig, REPLY_BYTES_MAX};
use super::error::ClientError;
use super::login_error::LoginError;
use super::stream::{DialError, MaybeTlsStream, dial};
use super::types::{
    BrokerInfo, ClusterInfo, FetchRequest, FetchResponse, Message, PartitionInfo, ProducerRecord,
    RecordMetadata, TopicCount,
};

/// An offset beyond the end of every log.
const BEYOND_END: Offset = Offset(u64::MAX);

/// The buffer space that is reserved for each read from the socket, in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// One connection to one broker, for single requests. It does not reconnect: after an error other than
/// [`ClientError::Rejected`], or after a cancelled request, drop it and connect again.
///
/// ```no_run
/// # async fn run(config: aklight_client::ClientConfig) -> Result<(), aklight_client::ClientError> {
/// use aklight_client::{Client, Pattern};
///
/// let mut client = Client::connect(config).await?;
/// for newest in client.last(&Pattern::new("orders/#")?).await? {
///     println!("{}: {:?}", newest.topic, newest.payload);
/// }
/// # Ok(()) }
/// ```
pub struct Client {
    pub(super) config: ClientConfig,
    broker: String,
    stream: MaybeTlsStream,
    decoder: LineDecoder,
    pub(super) out: Vec<u8>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("broker", &self.broker)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to the first broker of the list that accepts the login and responds to a PING.
    ///
    /// # Errors
    /// [`ClientError::Login`] if a login has failed. Otherwise [`ClientError::NoBroker`] names each broker with its
    /// reason.
    #[boxed]
    pub async fn connect(config: ClientConfig) -> Result<Self, ClientError> {
        let mut attempts = Vec::new();
        let mut is_starting = false;
        let mut login_error = None;
        for broker in &config.brokers {
            match Self::open(&config, broker).await {
                Ok(client) => return Ok(client),
                // The next broker is still tried, because this one may not have learned of a new key yet.
                Err(DialError::Login(error)) => {
                    login_error.get_or_insert(ClientError::Login {
                        broker: broker.clone(),
                        error,
                    });
                }
                Err(error) => {
                    is_starting |= error.is_broker_starting();
                    attempts.push(format!("{broker} ({error})"));
                }
            }
        }

        Err(login_error.unwrap_or_else(|| ClientError::NoBroker {
            tried: attempts.join(", "),
            is_starting,
        }))
    }

    fn new(config: &ClientConfig, broker: &str, stream: MaybeTlsStream) -> Self {
        Self {
            config: config.clone(),
            broker: broker.to_owned(),
            stream,
            decoder: LineDecoder::new(REPLY_BYTES_MAX),
            out: Vec::new(),
        }
    }

    async fn open(config: &ClientConfig, broker: &str) -> Result<Self, DialError> {
        let (stream, handshake) = dial(config, broker).await?;
        let mut client = Self::new(config, broker, stream);
        match client.handshake(handshake.auth).await {
            Ok(()) => Ok(client),
            Err(ClientError::Login { error, .. }) => Err(error.into()),
            Err(error) => Err(DialError::Handshake(error)),
        }
    }

    /// Exchanges the secret of a join token for the key of its host, as `id.secret`. A token works once.
    #[doc(hidden)]
    #[boxed]
    pub async fn join(config: ClientConfig, secret: &str) -> Result<String, ClientError> {
        let mut attempts = Vec::new();
        for broker in &config.brokers {
            let stream = match dial(&config, broker).await {
                Ok((stream, _)) => stream,
                Err(DialError::Login(error)) => {
                    return Err(ClientError::Login {
                        broker: broker.clone(),
                        error,
                    });
                }
                Err(error) => {
                    attempts.push(format!("{broker} ({error})"));
                    continue;
                }
            };

            let mut client = Self::new(&config, broker, stream);
            let mut key = String::new();
            let mut visit = |_: &str, _, payload: &[u8]| {
                key.push_str(std::str::from_utf8(payload).ok()?);
                Some(())
            };
            let command = Command::Join {
                token: secret.as_bytes(),
            };
            client.request_rows(&command, &mut visit).await?;
            return Ok(key);
        }

        Err(ClientError::NoBroker {
            tried: attempts.join(", "),
            is_starting: false,
        })
    }

    /// Returns the stored settings that a consumer or a producer applies, with their secrets. `scope` is `channels`,
    /// `rules`, `targets/HOST` or `checks/HOST`.
    #[doc(hidden)]
    pub async fn settings(&mut self, scope: &str) -> Result<Vec<SettingView>, ClientError> {
        self.request_json_rows(&Command::Settings { scope }).await
    }

    /// Returns the states of all checks.
    #[doc(hidden)]
    pub async fn checks(&mut self) -> Result<Vec<CheckStatus>, ClientError> {
        self.request_json_rows(&Command::Checks).await
    }

    /// Counts the lines for a log rule.
    #[doc(hidden)]
    pub async fn count_lines(
        &mut self,
        request: &LineCountRequest,
    ) -> Result<LineCounts, ClientError> {
        let request = serde_json::to_vec(request).unwrap_or_default().into();
        let mut rows = self.request_json_rows(&Command::Count { request }).await?;
        Ok(rows.pop().unwrap_or_default())
    }

    /// Returns the updates of a container in the last hour, the newest first. The names are topic levels.
    #[doc(hidden)]
    pub async fn updates(
        &mut self,
        host: &str,
        container: &str,
    ) -> Result<Vec<ContainerUpdate>, ClientError> {
        check_names([host, container])?;
        self.request_json_rows(&Command::Updates { host, container })
            .await
    }

    /// Returns the last lines that a container has printed before `exit_ms` on its host's clock, the oldest first.
    #[doc(hidden)]
    pub async fn last_lines(
        &mut self,
        host: &str,
        container: &str,
        exit_ms: u64,
    ) -> Result<Vec<String>, ClientError> {
        check_names([host, container])?;
        let command = Command::LastLines {
            host,
            container,
            exit_ms,
        };
        self.request_json_rows(&command).await
    }

    async fn request_json_rows<T: serde::de::DeserializeOwned + Send>(
        &mut self,
        command: &Command<'_>,
    ) -> Result<Vec<T>, ClientError> {
        let mut rows = Vec::new();
        let mut visit = |_: &str, _, payload: &[u8]| {
            rows.push(serde_json::from_slice(payload).ok()?);
            Some(())
        };
        self.request_rows(command, &mut visit).await?;
        Ok(rows)
    }

    async fn handshake(&mut self, auth: Vec<u8>) -> Result<(), ClientError> {
        let saved_timeout = self.config.request_timeout;
        self.config.request_timeout = self.config.handshake_timeout;
        if !auth.is_empty() {
            self.out = auth;
            self.read_reply(|reply| matches!(reply, Reply::Ok)).await?;
        }

        self.ping().await?;
        if self.config.include_headers {
            self.request_ok(&Command::Headers).await?;
        }
        self.config.request_timeout = saved_timeout;
        Ok(())
    }

    /// Returns the address of the connected broker, as it was given.
    #[must_use]
    pub fn broker(&self) -> &str {
        &self.broker
    }

    /// Stores a record. The broker replies once the record is durable.
    ///
    /// # Errors
    /// After any error except a rejection, it is unknown whether the record was stored.
    pub async fn produce(
        &mut self,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<RecordMetadata, ClientError> {
        let results = self
            .produce_all(&[ProducerRecord {
                topic,
                key,
                payload,
            }])
            .await?;
        let result = results.into_iter().next();
        result
            .ok_or_else(|| self.unexpected("no response"))?
            .map_err(ClientError::Rejected)
    }

    /// Stores records. All of them are sent without waiting for replies. The results are in the order of the records.
    ///
    /// # Errors
    /// Returns an error if the connection is lost. It is then unknown which records were stored. If the broker rejects
    /// a single record, only the result of that record is an error.
    #[doc(hidden)]
    pub async fn produce_all(
        &mut self,
        records: &[ProducerRecord<'_>],
    ) -> Result<Vec<Result<RecordMetadata, WireError>>, ClientError> {
        self.produce_with_attributes(&RecordAttributesBuf::default(), records)
            .await
    }

    /// Like [`Self::produce_all`], but applies `attributes` to every record. `attributes` can add headers, and can
    /// mark the key or the payload as null.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::produce_all`].
    #[doc(hidden)]
    pub async fn produce_with_attributes(
        &mut self,
        attributes: &RecordAttributesBuf,
        records: &[ProducerRecord<'_>],
    ) -> Result<Vec<Result<RecordMetadata, WireError>>, ClientError> {
        // All topics are checked before any record is encoded, so that no partial batch is left in the output.
        for record in records {
            check_topic(record.topic.as_bytes())
                .map_err(|error| ErrorCode::BadTopic.with_message(&error.to_string()))?;
        }

        for &ProducerRecord {
            topic,
            key,
            payload,
        } in records
        {
            let key = key.into();
            let payload = payload.into();
            let command = if attributes.get().is_none() {
                Command::Produce {
                    topic,
                    key,
                    payload,
                }
            } else {
                let options = Box::new(ProduceOptions {
                    sequence: None,
                    attributes: attributes.clone(),
                });
                Command::ProduceWith {
                    options,
                    topic,
                    key,
                    payload,
                }
            };
            command.encode(&mut self.out);
        }
        self.read_acks(records.len()).await
    }

    /// Sends the `count` commands in the buffer `out`, each of which stores a record. Returns one result per command.
    pub(super) async fn read_acks(
        &mut self,
        count: usize,
    ) -> Result<Vec<Result<RecordMetadata, WireError>>, ClientError> {
        let mut results = Vec::with_capacity(count);
        let mut unexpected = None;
        self.exchange(&mut |reply| {
            match reply {
                Reply::Ack {
                    offset, partition, ..
                } => {
                    results.push(Ok(RecordMetadata { offset, partition }));
                }
                Reply::Err(error) => results.push(Err(error)),
                other => unexpected = Some(format!("{other:?}")),
            }
            results.len() < count && unexpected.is_none()
        })
        .await?;
        match unexpected {
            Some(detail) => Err(self.unexpected(detail)),
            None => Ok(results),
        }
    }

    /// Reads stored records.
    ///
    /// # Errors
    /// Returns an error if the broker rejects the request or no reply arrives.
    pub async fn fetch(&mut self, request: &FetchRequest) -> Result<FetchResponse, ClientError> {
        let mut messages = Vec::new();
        let mut time_ms = None;
        let mut on_line = |reply: Reply<'_>| match reply {
            Reply::Time(ms) => time_ms.replace(ms).is_none(),
            reply => {
                let Some(mut message) = Message::from_reply(reply) else {
                    return false;
                };
                message.time_ms = time_ms.take();
                messages.push(message);
                true
            }
        };
        let next = self.fetch_each(request, &mut on_line).await?;
        Ok(FetchResponse { messages, next })
    }

    /// Makes later fetches of this connection set [`Message::time_ms`].
    ///
    /// # Errors
    /// Returns an error if no reply arrives.
    pub async fn request_timestamps(&mut self) -> Result<(), ClientError> {
        self.request_ok(&Command::Timestamps).await
    }

    /// Sends a FETCH and calls `on_line` with each line of the reply, as [`Self::request_list`] does. Returns the
    /// offset at which the next FETCH continues in each partition.
    pub(super) async fn fetch_each(
        &mut self,
        request: &FetchRequest,
        on_line: &mut (dyn FnMut(Reply<'_>) -> bool + Send),
    ) -> Result<Vec<(PartitionId, Offset)>, ClientError> {
        // The broker may wait up to `wait_ms` for records, so the timeout for the reply is extended by `wait_ms`.
        let saved_timeout = self.config.request_timeout;
        self.config.request_timeout += Duration::from_millis(request.wait_ms);
        let command = Command::Fetch {
            pattern: request.pattern.as_str(),
            offset: request.offset,
            partition: request.partition,
            max: request.max,
            wait_ms: request.wait_ms,
        };
        let result = self.request_list(&command, on_line).await;
        self.config.request_timeout = saved_timeout;
        Ok(result?.unwrap_or_default())
    }

    /// Reads all stored records that match a pattern, up to the current end of the log. Meant for topics with few
    /// records.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::fetch`].
    pub async fn fetch_all(&mut self, pattern: &Pattern) -> Result<Vec<Message>, ClientError> {
        let mut messages = Vec::new();
        for partition in self.partitions_for(pattern).await? {
            let mut offset = partition.start;
            while offset < partition.end {
                let (page, next) = self
                    .fetch_page(pattern, partition.id, offset, FETCH_RECORDS_MAX)
                    .await?;
                messages.extend(page);
                if next <= offset {
                    // This broker has no more records.
                    break;
                }
                offset = next;
            }
        }
        Ok(messages)
    }

    /// Reads at most `max` matching records of a partition that [`Self::partitions_for`] has returned. Also returns
    /// the offset of the next page, which is `offset` at the end of the log.
    ///
    /// Records that were deleted in the meantime are skipped. If the partition was deleted with its stream, the
    /// offset of the next page is the highest possible one.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::fetch`]. `offset_out_of_range` means that the record at `offset` is corrupt.
    pub async fn fetch_page(
        &mut self,
        pattern: &Pattern,
        partition: PartitionId,
        offset: Offset,
        max: u64,
    ) -> Result<(Vec<Message>, Offset), ClientError> {
        let mut request = FetchRequest {
            pattern: pattern.clone(),
            offset,
            partition: Some(partition),
            max,
            wait_ms: 0,
        };
        loop {
            let error = match self.fetch(&request).await {
                Ok(FetchResponse { messages, next }) => {
                    return Ok((
                        messages,
                        next.first().map_or(request.offset, |(_, next)| *next),
                    ));
                }
                Err(error) => error,
            };
            if !matches!(
                error.code(),
                Some(ErrorCode::OffsetOutOfRange | ErrorCode::BadNumber)
            ) {
                return Err(error);
            }

            let partitions = self.cluster().await?.partitions;
            match partitions.into_iter().find(|info| info.id == partition) {
                None => return Ok((Vec::new(), BEYOND_END)),
                Some(PartitionInfo { start, .. }) if start > request.offset => {
                    tracing::warn!(%partition, from = %request.offset, %start, "records were deleted before they were read");
                    request.offset = start;
                }
                Some(_) => return Err(error),
            }
        }
    }

    /// Returns the partitions that may hold records for `pattern`, in the order of their ids. If a topic has moved to
    /// another stream, its older records are in the partitions that come first.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::fetch`].
    pub async fn partitions_for(
        &mut self,
        pattern: &Pattern,
    ) -> Result<Vec<PartitionInfo>, ClientError> {
        let mut partitions = self.cluster().await?.partitions;
        let ids = self.partition_ids_for(pattern).await?;
        partitions.retain(|partition| ids.contains(&partition.id));
        Ok(partitions)
    }

    /// Like [`Self::partitions_for`], but returns only the ids, which is cheaper.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::fetch`].
    #[doc(hidden)]
    pub async fn partition_ids_for(
        &mut self,
        pattern: &Pattern,
    ) -> Result<BTreeSet<PartitionId>, ClientError> {
        // A request beyond the end of the log reads nothing, and its reply names the partitions that it covers.
        let request = FetchRequest {
            pattern: pattern.clone(),
            offset: BEYOND_END,
            partition: None,
            max: 1,
            wait_ms: 0,
        };
        let response = self.fetch(&request).await?;
        Ok(response.next.into_iter().map(|(id, _)| id).collect())
    }

    /// Reads the newest record of each matching topic.
    ///
    /// # Errors
    /// Returns an error if the broker rejects the request or no reply arrives.
    pub async fn last(&mut self, pattern: &Pattern) -> Result<Vec<Message>, ClientError> {
        let mut messages = Vec::new();
        let command = Command::Last {
            pattern: pattern.as_str(),
        };
        self.request_list(&command, &mut |reply| push_message(reply, &mut messages))
            .await?;
        Ok(messages)
    }

    /// Reads the list of matching topics.
    ///
    /// # Errors
    /// Returns an error if the broker rejects the request or no reply arrives.
    pub async fn topics(&mut self, pattern: &Pattern) -> Result<Vec<TopicCount>, ClientError> {
        let mut topics = Vec::new();
        let command = Command::Topics {
            pattern: pattern.as_str(),
        };
        self.request_list(&command, &mut |reply| match reply {
            Reply::Topic { name, records } => {
                if let Ok(topic) = Topic::new(name) {
                    topics.push(TopicCount { topic, records });
                }
                true
            }
            _ => false,
        })
        .await?;
        Ok(topics)
    }

    /// Reads the brokers of the cluster, and the leader of each partition.
    ///
    /// # Errors
    /// Returns an error if the broker rejects the request or no reply arrives.
    pub async fn cluster(&mut self) -> Result<ClusterInfo, ClientError> {
        let mut cluster = ClusterInfo::default();
        self.request_list(&Command::Cluster, &mut |reply| {
            match reply {
                Reply::Broker { id, address, state } => {
                    let address = address.to_owned();
                    let state = state.to_owned();
                    cluster.brokers.push(BrokerInfo { id, address, state });
                }
                Reply::Partition {
                    id,
                    leader,
                    start,
                    end,
                } => {
                    cluster.partitions.push(PartitionInfo {
                        id,
                        leader,
                        start,
                        end,
                    });
                }
                _ => return false,
            }
            true
        })
        .await?;
        Ok(cluster)
    }

    /// Checks that the broker responds.
    ///
    /// # Errors
    /// Returns an error if the broker does not respond.
    pub async fn ping(&mut self) -> Result<(), ClientError> {
        const TOKEN: &[u8] = b"client";
        let is_pong = |reply: &Reply<'_>| matches!(reply, Reply::Pong(token) if *token == TOKEN);
        self.request(&Command::Ping { token: TOKEN }, is_pong).await
    }

    /// Returns the broker's time, in Unix milliseconds.
    ///
    /// # Errors
    /// Returns an error if the broker rejects the request or no reply arrives.
    pub async fn time_ms(&mut self) -> Result<u64, ClientError> {
        let mut time_ms = 0;
        let on_reply = |reply: &Reply<'_>| match reply {
            Reply::Time(ms) => {
                time_ms = *ms;
                true
            }
            _ => false,
        };
        self.request(&Command::Time, on_reply).await?;
        Ok(time_ms)
    }

    /// Deletes a persistent consumer's offsets on the broker. Call it for a consumer that will not be used
    /// again.
    ///
    /// # Errors
    /// Returns an error if the broker rejects the request or no reply arrives.
    pub async fn forget_consumer(&mut self, id: &str) -> Result<(), ClientError> {
        self.request_ok(&Command::ForgetConsumer { id }).await
    }

    /// Sends QUIT, which closes the connection.
    ///
    /// # Errors
    /// Returns an error if the connection was already lost.
    pub async fn quit(mut self) -> Result<(), ClientError> {
        self.request(&Command::Quit, |reply| matches!(reply, Reply::Bye))
            .await
    }

    /// Sends a command whose reply is OK.
    pub(super) async fn request_ok(&mut self, command: &Command<'_>) -> Result<(), ClientError> {
        self.request(command, |reply| matches!(reply, Reply::Ok))
            .await
    }

    /// Sends a command that has a one-line reply.
    pub(super) async fn request(
        &mut self,
        command: &Command<'_>,
        expect: impl FnMut(&Reply<'_>) -> bool + Send,
    ) -> Result<(), ClientError> {
        command.encode(&mut self.out);
        self.read_reply(expect).await
    }

    /// Sends the command in the buffer `out`, and reads a one-line reply. Fails unless `expect` accepts the reply.
    async fn read_reply(
        &mut self,
        mut expect: impl FnMut(&Reply<'_>) -> bool + Send,
    ) -> Result<(), ClientError> {
        let mut outcome = Ok(());
        let broker = self.broker.clone();
        self.exchange(&mut |reply| {
            outcome = match reply {
                reply if expect(&reply) => Ok(()),
                Reply::Err(error) => Err(ClientError::Rejected(error)),
                other => Err(ClientError::unexpected(&broker, format!("{other:?}"))),
            };
            false
        })
        .await?;
        outcome
    }

    /// Sends a command whose reply consists of several lines and ends with END. The callback `on_line` is called for
    /// each line before END, and must return false if that line is not valid in a reply to this command.
    pub(super) async fn request_list(
        &mut self,
        command: &Command<'_>,
        on_line: &mut (dyn FnMut(Reply<'_>) -> bool + Send),
    ) -> Result<Option<Vec<(PartitionId, Offset)>>, ClientError> {
        command.encode(&mut self.out);
        let mut outcome = Ok(None);
        let mut count = 0;
        let broker = self.broker.clone();
        let unexpected = |detail: String| Err(ClientError::unexpected(&broker, detail));
        self.exchange(&mut |reply| {
            outcome = match reply {
                Reply::End {
                    count: reported,
                    next,
                } if reported == count => Ok(next),
                Reply::End {
                    count: reported, ..
                } => unexpected(format!(
                    "a listing of {count} lines whose END reports {reported}"
                )),
                Reply::Err(error) => Err(ClientError::Rejected(error)),
                reply => {
                    if !matches!(reply, Reply::Time(_)) {
                        count += 1;
                    }
                    let kind = reply_name(&reply);
                    if on_line(reply) {
                        return true;
                    }
                    unexpected(format!("a {kind} in a listing"))
                }
            };
            false
        })
        .await?;
        outcome
    }

    /// Sends the encoded commands and passes the replies to `on_reply` until it returns false. Replies are
    /// read while commands are still being written. Otherwise the socket buffers could fill up, and client
    /// and broker would deadlock.
    async fn exchange(
        &mut self,
        on_reply: &mut (dyn FnMut(Reply<'_>) -> bool + Send),
    ) -> Result<(), ClientError> {
        let out = std::mem::take(&mut self.out);
        if out.is_empty() {
            return Ok(());
        }

        let mut out = Bytes::from(out);
        let limit = self.config.request_timeout;
        let Self {
            stream,
            decoder,
            broker,
            ..
        } = self;
        let lost = |source| ClientError::ConnectionLost {
            broker: broker.clone(),
            source,
        };

        loop {
            while let Some(line) = decoder.next_line() {
                let Line::Complete(line) = line else {
                    return Err(ClientError::unexpected(broker, "a line that is too long"));
                };
                let reply = Reply::decode(&line)
                    .map_err(|error| ClientError::unexpected(broker, error.to_string()))?;
                if let Reply::Err(error) = &reply
                    && error.code == ErrorCode::Unauthorized
                {
                    let error = LoginError::rejected(error);
                    return Err(ClientError::Login {
                        broker: broker.clone(),
                        error,
                    });
                }

                if !on_reply(reply) {
                    return Ok(());
                }
            }

            let input = decoder.buffer();
            input.reserve(CHUNK_BYTES);
            match timeout(limit, stream.transfer(Some(input), &mut out)).await {
                Ok(done) => done.map_err(lost)?,
                Err(_) => {
                    return Err(ClientError::TimedOut {
                        broker: broker.clone(),
                        waited: limit,
                    });
                }
            }
        }
    }

    fn unexpected(&self, detail: impl Into<String>) -> ClientError {
        ClientError::unexpected(&self.broker, detail)
    }
}

fn push_message(reply: Reply<'_>, messages: &mut Vec<Message>) -> bool {
    let Some(message) = Message::from_reply(reply) else {
        return false;
    };
    messages.push(message);
    true
}

fn reply_name(reply: &Reply<'_>) -> &'static str {
    match reply {
        Reply::Message { .. } => "MESSAGE",
        Reply::Stalled(_) => "STALLED",
        Reply::Topic { .. } => "TOPIC",
        Reply::Broker { .. } => "BROKER",
        Reply::Partition { .. } => "PARTITION",
        Reply::Ok | Reply::OkPositions(_) => "OK",
        _ => "line of another kind",
    }
}

fn check_names(names: [&str; 2]) -> Result<(), ClientError> {
    match names.into_iter().find(|name| Topic::new(name).is_err()) {
        Some(name) => Err(ClientError::InvalidInput(format!(
            "{name:?} is not a topic level"
        ))),
        None => Ok(()),
    }
}
