//! Serves one connection of the fake broker.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};

use aklight_common::clock::{Clock, SystemClock};
use aklight_common::limits::SEQUENCE_WINDOW;
use aklight_common::partitioner::Partitioner;
use aklight_common::{BrokerId, Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_protocol::wire::{Command, ErrorCode, Line, ProducerMode, Reply, batch};

use super::{
    BrokerState, DEFAULT_PARTITIONS, Fault, FaultPlan, LEASE_PARTITION, SharedState, StoredRecord,
};

/// An open connection.
pub(super) struct Session {
    pub(super) socket: TcpStream,
    plan: FaultPlan,
    /// The number of records that were stored from this connection.
    stored: usize,
    producer: String,
    is_cumulative: bool,
    /// The id of a persistent consumer.
    consumer: Option<String>,
    patterns: Vec<Pattern>,
    /// For each partition, the offset of the next record to push.
    next: PartitionOffsets,
    is_pushing: bool,
    /// The last sequence number that was refused because of [`BrokerState::busy`], until the producer repeats.
    refused_sequence: Option<u64>,
}

impl Session {
    pub(super) fn push(&mut self, partitions: &[Vec<StoredRecord>]) {
        if self.is_pushing {
            self.write(&messages(partitions, &self.next, &self.patterns));
            self.next = end_offsets(partitions);
        }
    }

    fn write(&self, bytes: &[u8]) {
        for part in bytes.chunks(self.plan.chunk.unwrap_or(usize::MAX)) {
            // An error is ignored, because a client that has closed the connection needs no reply.
            let _ = (&self.socket).write_all(part);
        }
    }
}

/// Handles the commands of the connection with this number, until either side closes it.
pub(super) fn serve(socket: &TcpStream, number: usize, shared: &SharedState) {
    let mut reader = BufReader::new(socket);
    let mut line = Vec::new();
    while reader.read_until(b'\n', &mut line).is_ok() && line.pop() == Some(b'\n') {
        // The lock is held until the reply is written, so that no record is pushed between the lines of a reply.
        let is_paused = |state: &mut BrokerState| state.fault == Some(Fault::Paused);
        let mut state = shared
            .fault_changed
            .wait_while(shared.lock(), is_paused)
            .expect("a lock");
        let Some(mut session) = state.sessions.remove(&number) else {
            return;
        };

        let mut reply = Vec::new();
        let stays_open =
            session.plan.unresponsive || state.handle(&line, number, &mut session, &mut reply);
        session.write(&reply);
        if !stays_open {
            break;
        }

        // Like a real broker, this one pushes nothing until it has read all SUBSCRIBEs that arrived together.
        if !session.patterns.is_empty() && reader.buffer().is_empty() {
            session.is_pushing = true;
        }
        state.sessions.insert(number, session);
        state.push();
        line.clear();
    }
    let _ = socket.shutdown(Shutdown::Both);
    shared.lock().sessions.remove(&number);
}

impl BrokerState {
    /// Registers a new connection, and returns its number.
    pub(super) fn open_session(&mut self, socket: &TcpStream) -> usize {
        socket.set_nodelay(true).expect("set");
        let session = Session {
            socket: socket.try_clone().expect("a second handle"),
            plan: self.plans.pop_front().unwrap_or_default(),
            stored: 0,
            producer: String::new(),
            is_cumulative: false,
            consumer: None,
            patterns: Vec::new(),
            next: end_offsets(&self.partitions),
            is_pushing: false,
            refused_sequence: None,
        };
        self.connections += 1;
        self.sessions.insert(self.connections, session);
        self.connections
    }

    /// Returns the stored positions of a persistent consumer.
    fn positions_of(&self, id: &str) -> PartitionOffsets {
        self.positions[id]
            .iter()
            .map(|(id, next)| (PartitionId(*id), Offset(*next)))
            .collect()
    }

    /// Appends the reply to a command to `out`. Returns whether the connection stays open.
    fn handle(
        &mut self,
        line: &[u8],
        number: usize,
        session: &mut Session,
        out: &mut Vec<u8>,
    ) -> bool {
        if batch::is_batch(line) {
            let commands = batch::decode(line, usize::MAX).expect("the batch is valid");
            Reply::Ok.encode(out);
            return commands.iter().all(|command| match command {
                Line::Complete(command) => self.handle(command, number, session, out),
                Line::TooLong => false,
            });
        }

        let command = Command::decode(line).expect("the client speaks the protocol");
        match command {
            Command::ProduceOnce { sequence, .. } => {
                self.received_sequences.push((number, sequence))
            }
            // The fake broker discards the lines of containers.
            Command::ProduceWith { topic, .. } if topic.starts_with("$logs/") => {
                Reply::Acks(1).encode(out);
                return true;
            }
            _ => self.lines.push(String::from_utf8_lossy(line).into_owned()),
        }

        let is_isolated = self.isolated || session.plan.leaderless;
        let reply = match &command {
            _ if self.fault == Some(Fault::Down) => return false,
            _ if self.fault == Some(Fault::KeyRevoked) => {
                error(ErrorCode::Unauthorized, "the key was revoked")
            }
            Command::Ping { token } => Reply::Pong(token),
            Command::Quit => Reply::Bye,
            Command::Cluster => self.cluster(session, is_isolated, out),
            Command::RegisterProducer { id, mode } => {
                session.producer = (*id).to_owned();
                session.is_cumulative = *mode == ProducerMode::Cumulative;
                self.producers.push((*id).to_owned());
                Reply::Ok
            }
            _ if is_isolated => error(ErrorCode::Unavailable, "no leader"),
            Command::ProduceOnce { .. } if session.plan.ignores_records => return true,
            Command::ProduceOnce {
                sequence,
                topic,
                key,
                payload,
            } => {
                let producer = session.producer.clone();
                let sequence = *sequence;
                assert!(!producer.is_empty(), "a producer registers before it sends");
                let record = StoredRecord {
                    producer,
                    sequence,
                    ..StoredRecord::new(topic, key, payload)
                };
                match self.check_record(&record, session) {
                    Some(refusal) => refusal,
                    None => return self.produce_once(record, session, out),
                }
            }
            Command::Produce { topic, key, .. } if self.is_ordered => {
                let partition = Partitioner::new(2).route(key);
                if partition.0 != LEASE_PARTITION && self.fault == Some(Fault::OnePartitionFull) {
                    error(ErrorCode::Busy, "the disk is full")
                } else {
                    Reply::Ack {
                        topic,
                        offset: Offset(0),
                        partition,
                    }
                }
            }
            Command::Produce {
                topic,
                key,
                payload,
            } => {
                let offset = Offset(self.append(StoredRecord::new(topic, key, payload), 0));
                Reply::Ack {
                    topic,
                    offset,
                    partition: PartitionId(0),
                }
            }
            Command::RegisterConsumer { id, persistent } => {
                self.registrations += 1;
                session.next = end_offsets(&self.partitions);
                if *persistent {
                    let ends = session.next.iter().map(|(id, end)| (id.0, end.0)).collect();
                    self.positions.entry((*id).to_owned()).or_insert(ends);
                    session.next = self.positions_of(id);
                    session.consumer = Some((*id).to_owned());
                }
                Reply::OkPositions(session.next.iter().collect())
            }
            Command::Subscribe { pattern } => {
                Reply::Ok.encode(out);
                self.subscribe(Pattern::new(pattern).expect("a pattern"), session, out);
                return true;
            }
            Command::Ack { .. } if session.plan.lose_ack => return false,
            Command::Ack { partition, .. }
            | Command::Fetch {
                partition: Some(partition),
                ..
            } if !end_offsets(&self.partitions).contains(*partition) => {
                error(ErrorCode::BadNumber, "there is no such partition")
            }
            Command::Ack {
                offset, partition, ..
            } => {
                let end = self.partitions[partition.0 as usize].len() as u64;
                // Without a leader, a replica may lack a record that the consumer received from another broker.
                assert!(
                    offset.0 < end || self.leaderless,
                    "acknowledged a missing record"
                );

                if let Some(positions) = session
                    .consumer
                    .as_ref()
                    .and_then(|id| self.positions.get_mut(id))
                {
                    let position = positions.entry(partition.0).or_default();
                    *position = (*position).max(offset.0 + 1);
                }
                return true;
            }
            Command::Fetch {
                pattern,
                offset,
                partition,
                max,
                ..
            } => self.fetch(
                &Pattern::new(pattern).expect("a pattern"),
                *offset,
                *partition,
                *max,
                out,
            ),
            Command::Last { pattern } => self.last(&Pattern::new(pattern).expect("a pattern"), out),
            Command::Topics { .. } => {
                Reply::Topic {
                    name: "metrics/a",
                    records: 3,
                }
                .encode(out);
                Reply::End {
                    count: 1,
                    next: None,
                }
            }
            // The fake broker has no series and no settings, so every result is empty.
            Command::Query { .. }
            | Command::History { .. }
            | Command::Settings { .. }
            | Command::Count { .. }
            | Command::Updates { .. }
            | Command::LastLines { .. }
            | Command::Checks => Reply::End {
                count: 0,
                next: None,
            },
            Command::Timestamps | Command::Headers => Reply::Ok,
            Command::Time => Reply::Time(SystemClock::new().wall_ms()),
            other => panic!("the fake broker does not know {other:?}"),
        };
        reply.encode(out);
        command != Command::Quit
    }

    /// Returns the error with which a PRODUCE_ONCE is refused, if there is one.
    fn check_record(
        &mut self,
        record: &StoredRecord,
        session: &mut Session,
    ) -> Option<Reply<'static>> {
        let plan = &mut session.plan;
        if let Some(index) = plan
            .rejections
            .iter()
            .position(|(sequence, _)| *sequence == record.sequence)
        {
            return Some(error(
                plan.rejections.remove(index).1,
                "injected by the fault plan",
            ));
        }

        if self.fault == Some(Fault::DiskFull) {
            return Some(error(ErrorCode::Busy, "the disk is full"));
        }
        if self.refuses_leases && is_lease(record) {
            return Some(error(ErrorCode::Forbidden, "not yours"));
        }

        // As at a real broker, no record overtakes a refused one.
        if session
            .refused_sequence
            .take()
            .is_some_and(|refused| record.sequence > refused)
        {
            session.refused_sequence = Some(record.sequence);
            return Some(error(ErrorCode::Busy, "an earlier record was refused"));
        }
        if self.busy > 0 && record.topic.starts_with("alerts/") {
            self.busy -= 1;
            session.refused_sequence = Some(record.sequence);
            return Some(error(ErrorCode::Busy, "later"));
        }

        // This simplifies the rule of a real broker, which remembers the highest numbers however far apart they are.
        let highest = self.highest.entry(record.producer.clone()).or_default();
        *highest = record.sequence.max(*highest);
        if record.sequence < highest.saturating_sub(SEQUENCE_WINDOW) {
            self.below_window += 1;
            return Some(error(ErrorCode::BadSequence, "too old"));
        }
        None
    }

    /// Stores a record unless it is a duplicate, and acknowledges it. Returns whether the connection stays open.
    fn produce_once(
        &mut self,
        record: StoredRecord,
        session: &mut Session,
        out: &mut Vec<u8>,
    ) -> bool {
        let id = (record.producer.clone(), record.sequence);
        let topic = record.topic.clone();
        let existing = self.offsets.get(&id).copied();
        if existing.is_some() {
            self.duplicates += 1;
        }
        let (partition, offset) = existing.unwrap_or_else(|| {
            let partition = if !self.is_ordered {
                (record.sequence % 2) as u32
            } else if is_lease(&record) {
                self.lease_partition
            } else {
                0
            };
            (partition, self.append(record, partition))
        });
        self.offsets.insert(id, (partition, offset));
        session.stored += 1;

        let is_last = session
            .plan
            .drop_after
            .is_some_and(|after| session.stored >= after);
        let skips_ack = self
            .stop_acking_after
            .is_some_and(|limit| self.partitions[0].len() > limit);
        let offset = Offset(offset);
        let partition = PartitionId(partition);
        match session.is_cumulative {
            _ if skips_ack || is_last && session.plan.drop_last_reply => {}
            true => Reply::Acks(1).encode(out),
            false => Reply::Ack {
                topic: &topic,
                offset,
                partition,
            }
            .encode(out),
        }

        if is_last && session.plan.truncate_last_reply {
            out.truncate(out.len() / 2);
        }
        !is_last
    }

    /// Adds a pattern. Unless the fake broker is ordered, its backlog is sent at once, before that of later patterns.
    fn subscribe(&self, pattern: Pattern, session: &mut Session, out: &mut Vec<u8>) {
        if !self.is_ordered {
            if let Some(id) = &session.consumer {
                let from = self.positions_of(id);
                out.extend(messages(
                    &self.partitions,
                    &from,
                    std::slice::from_ref(&pattern),
                ));
            }
            session.next = end_offsets(&self.partitions);
            session.is_pushing = true;
        }
        session.patterns.push(pattern);
    }

    /// Appends the lines of a reply to FETCH, and returns its END. The same holds for the next two methods.
    fn fetch(
        &self,
        pattern: &Pattern,
        from: Offset,
        only_partition: Option<PartitionId>,
        max: u64,
        out: &mut Vec<u8>,
    ) -> Reply<'static> {
        let mut count = 0;
        let mut next = Vec::new();
        let partitions = visible(&self.partitions);
        for (partition, records) in
            partitions.filter(|(id, _)| only_partition.is_none_or(|only| only == *id))
        {
            let mut offset = from;
            while count < max
                && let Some(record) = records.get(offset.0 as usize)
            {
                if pattern.matches(&record.topic) {
                    message(record, partition, offset).encode(out);
                    count += 1;
                }
                offset = offset.next();
            }
            next.push((partition, offset));
        }

        Reply::End {
            count,
            next: Some(next),
        }
    }

    fn last(&self, pattern: &Pattern, out: &mut Vec<u8>) -> Reply<'static> {
        let newest: BTreeMap<_, _> = records_from(&self.partitions, PartitionOffsets::default())
            .filter(|(record, ..)| pattern.matches(&record.topic))
            .map(|(record, partition, offset)| (&record.topic, message(record, partition, offset)))
            .collect();
        for message in newest.values() {
            message.encode(out);
        }
        Reply::End {
            count: newest.len() as u64,
            next: None,
        }
    }

    fn cluster(&self, session: &Session, is_isolated: bool, out: &mut Vec<u8>) -> Reply<'static> {
        let address = session.socket.local_addr().expect("an address").to_string();
        Reply::Broker {
            id: BrokerId(1),
            address: &address,
            state: "alive",
        }
        .encode(out);

        for (id, state) in (2..).map(BrokerId).zip(&self.peers) {
            Reply::Broker {
                id,
                address: "127.0.0.1:9",
                state,
            }
            .encode(out);
        }

        let leader = (!is_isolated && !self.leaderless).then_some(BrokerId(1));
        let ends = end_offsets(&self.partitions);
        for (id, end) in ends.iter() {
            Reply::Partition {
                id,
                leader,
                start: Offset(0),
                end,
            }
            .encode(out);
        }

        Reply::End {
            count: (1 + self.peers.len() + ends.len()) as u64,
            next: None,
        }
    }
}

fn is_lease(record: &StoredRecord) -> bool {
    record.topic.starts_with("consumers/")
}

fn error(code: ErrorCode, text: &str) -> Reply<'static> {
    Reply::Err(code.with_message(text))
}

/// Returns the partitions that replies name, with their records.
fn visible(
    partitions: &[Vec<StoredRecord>],
) -> impl Iterator<Item = (PartitionId, &Vec<StoredRecord>)> {
    let partitions = (0..).map(PartitionId).zip(partitions);
    partitions.filter(|(id, records)| (id.0 as usize) < DEFAULT_PARTITIONS || !records.is_empty())
}

fn end_offsets(partitions: &[Vec<StoredRecord>]) -> PartitionOffsets {
    visible(partitions)
        .map(|(id, records)| (id, Offset(records.len() as u64)))
        .collect()
}

/// Returns the records of all partitions, beginning at these offsets.
fn records_from(
    partitions: &[Vec<StoredRecord>],
    from: PartitionOffsets,
) -> impl Iterator<Item = (&StoredRecord, PartitionId, Offset)> {
    visible(partitions).flat_map(move |(id, records)| {
        let records = records.iter().enumerate().skip(from.get(id).0 as usize);
        records.map(move |(offset, record)| (record, id, Offset(offset as u64)))
    })
}

/// Returns the MESSAGE lines of the records that match one of the patterns, beginning at these offsets.
fn messages(
    partitions: &[Vec<StoredRecord>],
    from: &PartitionOffsets,
    patterns: &[Pattern],
) -> Vec<u8> {
    let mut out = Vec::new();
    for (record, partition, offset) in records_from(partitions, from.clone()) {
        if patterns
            .iter()
            .any(|pattern| pattern.matches(&record.topic))
        {
            message(record, partition, offset).encode(&mut out);
        }
    }
    out
}

fn message(record: &StoredRecord, partition: PartitionId, offset: Offset) -> Reply<'_> {
    let key = record.key.as_slice().into();
    let payload = record.payload.as_slice().into();
    Reply::Message {
        topic: &record.topic,
        offset,
        partition,
        key,
        payload,
        attributes: Default::default(),
    }
}
