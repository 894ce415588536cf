//! A client for Kafka's protocol (<https://kafka.apache.org/protocol>), for partition 0 of each topic.
//!
//! Records go to a thousand topics round-robin, and a Kafka batch holds records of only one topic. So each record is
//! sent in a request of its own, which is the worst case for this protocol. `test_kafka.py` measures a real client
//! with large batches.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use super::{
    ConsumeCodec, LoadShard, PublishCodec, ReadSelection, ReceivedRecord, RecordSink, parse_frames,
};
use crate::connection::Connection;
use crate::record_generator::RecordGenerator;

/// The request types. Each constant holds the API key and the API version, as they appear in a request header.
const PRODUCE: [u8; 4] = [0, 0, 0, 3];
const FETCH: [u8; 4] = [0, 1, 0, 4];
const API_VERSIONS: [u8; 4] = [0, 18, 0, 0];

/// The maximum size of the records in one fetch response, in bytes. A response must fit into the 128 KiB buffer in
/// which the bench keeps an incomplete response.
const FETCH_BYTES: i32 = 96 << 10;

/// `BATCH_HEADER_BYTES` is the size of a record batch's header. The batch's checksum covers the bytes from
/// `CRC_DATA_START` on.
const BATCH_HEADER_BYTES: usize = 61;
const CRC_DATA_START: usize = 21;

/// Appends a four-byte length, followed by the bytes that `body` writes.
fn put_sized(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    body(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

fn put_request(out: &mut Vec<u8>, api: [u8; 4], body: impl FnOnce(&mut Vec<u8>)) {
    put_sized(out, |out| {
        out.extend_from_slice(&api);
        // The correlation id is 0, and the client id is empty.
        out.extend_from_slice(&[0; 6]);
        body(out);
    });
}

/// Appends a topic list that contains only `topic`. The topic's partition list contains only partition 0.
fn put_partition(out: &mut Vec<u8>, topic: &[u8]) {
    out.extend_from_slice(&[0, 0, 0, 1, 0, topic.len() as u8]);
    out.extend_from_slice(topic);
    out.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 0]);
}

/// Appends a length as a varint in zigzag encoding.
fn put_length(out: &mut Vec<u8>, length: usize) {
    let mut rest = 2 * length;
    while rest > 127 {
        out.push(rest as u8 | 128);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Reads a length that is a varint in zigzag encoding. The length -1 (null) is read as 0.
fn take_length(bytes: &mut &[u8]) -> Option<usize> {
    let digits = bytes.split_off(..=bytes.iter().position(|byte| *byte < 128)?)?;
    Some(
        digits
            .iter()
            .rev()
            .fold(0, |value, byte| value << 7 | usize::from(byte & 127))
            / 2,
    )
}

fn read_be_uint(bytes: &[u8], start: usize, width: usize) -> Option<usize> {
    Some(
        bytes
            .get(start..start + width)?
            .iter()
            .fold(0, |value, byte| value << 8 | usize::from(*byte)),
    )
}

/// Returns the first response frame and its size, if it is complete.
fn first_response(bytes: &[u8]) -> Result<Option<(&[u8], usize)>> {
    Ok(read_be_uint(bytes, 0, 4).and_then(|length| Some((bytes.get(..4 + length)?, 4 + length))))
}

/// Checks the error code of a response's only partition, and returns the bytes after that code. `topics_start` is the
/// position of the topic list in the response.
fn partition_response(response: &[u8], topics_start: usize) -> Result<&[u8]> {
    let start = topics_start
        + 6
        + read_be_uint(response, topics_start + 4, 2).context("truncated response")?
        + 8;
    let code = read_be_uint(response, start, 2).context("truncated response")?;
    ensure!(code == 0, "the server responded with error code {code}");
    Ok(&response[start + 2..])
}

/// Waits until the server responds.
pub fn handshake(conn: &mut Connection) -> Result<()> {
    let mut out = Vec::new();
    put_request(&mut out, API_VERSIONS, |_| {});
    conn.round_trip(&out, |bytes| {
        Ok(first_response(bytes)?.map(|(_, length)| length))
    })
}

/// Encodes each record as a Kafka produce request, and parses the responses.
pub struct KafkaProducer {
    load: Arc<RecordGenerator>,
    shard: LoadShard,
    sent: u64,
    record: Vec<u8>,
}

impl KafkaProducer {
    pub fn new(load: &Arc<RecordGenerator>, shard: LoadShard) -> Self {
        Self {
            load: Arc::clone(load),
            shard,
            sent: 0,
            record: Vec::new(),
        }
    }
}

impl PublishCodec for KafkaProducer {
    fn publish(&mut self, out: &mut Vec<u8>) {
        let n = self.shard.record_number(self.sent);
        self.sent += 1;
        // The record has no attributes, a timestamp delta and an offset delta of 0, a null key, a value and no headers.
        self.record.splice(.., [0, 0, 0, 1]);
        put_length(&mut self.record, self.load.payload_bytes());
        self.load.payload(n, &mut self.record);
        self.record.push(0);
        put_request(out, PRODUCE, |out| {
            // The request has no transactional id, `acks=all` and a timeout of 0.
            out.extend_from_slice(&[255, 255, 255, 255, 0, 0, 0, 0]);
            put_partition(out, self.load.topic(self.load.topic_index(n)));
            put_sized(out, |out| {
                let start = out.len();
                out.extend_from_slice(&[0; 8]);
                put_sized(out, |out| {
                    // The batch header: leader epoch 0, magic number 2, zeros from the checksum to the timestamps,
                    // no producer id, and a record count of 1.
                    out.extend([0, 0, 0, 0, 2].into_iter().chain([0; 26]));
                    out.extend([255; 14].into_iter().chain([0, 0, 0, 1]));
                    put_length(out, self.record.len());
                    out.extend_from_slice(&self.record);
                });
                let checksum = crc32c::crc32c(&out[start + CRC_DATA_START..]);
                out[start + CRC_DATA_START - 4..start + CRC_DATA_START]
                    .copy_from_slice(&checksum.to_be_bytes());
            });
        });
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, acked: &mut u64) -> Result<usize> {
        parse_frames(bytes, first_response, |response| {
            partition_response(response, 8)?;
            *acked += 1;
            Ok(())
        })
    }
}

/// Reads the records of all topics by fetching `metrics._all_`, a topic name that AKLight treats as a wildcard pattern.
pub struct KafkaConsumer {
    is_live: bool,
    offset: usize,
    is_finished: bool,
}

impl KafkaConsumer {
    /// Creates a consumer that begins at offset 0. Returns `None` if `selection` selects only some of the topics.
    pub fn new(selection: ReadSelection) -> Option<Self> {
        let is_live = selection == ReadSelection::Live;
        let consumer = Self {
            is_live,
            offset: 0,
            is_finished: false,
        };
        (is_live || selection == ReadSelection::All).then_some(consumer)
    }

    /// Passes the records of the first batch to `sink`, and removes the batch.
    fn decode_batch(&mut self, batches: &mut &[u8], sink: RecordSink<'_>) -> Option<()> {
        let batch = batches.split_off(..12 + read_be_uint(batches, 8, 4)?)?;
        self.offset = read_be_uint(batch, 0, 8)? + read_be_uint(batch, CRC_DATA_START + 2, 4)? + 1;
        let mut records = batch.get(BATCH_HEADER_BYTES..)?;
        while !records.is_empty() {
            let length = take_length(&mut records)?;
            let mut record = records.split_off(..length)?.get(1..)?;
            let _timestamp_delta = take_length(&mut record)?;
            let _offset_delta = take_length(&mut record)?;
            let key_len = take_length(&mut record)?;
            record = record.get(key_len..)?;
            let value_len = take_length(&mut record)?;
            sink(ReceivedRecord::from_payload(record.get(..value_len)?));
        }
        Some(())
    }
}

impl ConsumeCodec for KafkaConsumer {
    fn start(&mut self, out: &mut Vec<u8>) {
        put_request(out, FETCH, |out| {
            let wait_ms = if self.is_live { 500 } else { 0 };
            out.extend(
                [-1, wait_ms, 1, FETCH_BYTES]
                    .into_iter()
                    .flat_map(i32::to_be_bytes)
                    .chain([0]),
            );
            put_partition(out, b"metrics._all_");
            out.extend_from_slice(&(self.offset as u64).to_be_bytes());
            out.extend_from_slice(&FETCH_BYTES.to_be_bytes());
        });
    }

    fn is_finished(&self) -> bool {
        self.is_finished
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        let Some((response, length)) = first_response(bytes)? else {
            return Ok(0);
        };

        // The 24 skipped bytes hold two offsets, an empty list of aborted transactions, and the batches' length.
        let mut batches = partition_response(response, 12)?
            .get(24..)
            .context("truncated response")?;
        self.is_finished = batches.is_empty() && !self.is_live;
        while !batches.is_empty() {
            self.decode_batch(&mut batches, sink)
                .context("a batch is not valid")?;
        }

        if !self.is_finished {
            self.start(out);
        }
        Ok(length)
    }
}
