//! Measures AKLight's SQS protocol with ten messages in each request.
//!
//! All messages are sent, then all are received, and then all are deleted, so that each action has its own figure. Each
//! connection is kept alive and has one request in flight, as in the AWS SDKs. The figure "requests per core" is the
//! number of requests that the broker serves in one second of CPU time.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::queue::IN_FLIGHT_MAX;
use super::{Measurement, Unit, WorkloadContext, measure, to_f64};
use crate::clock::{now_ns, seconds_since};
use crate::connection::{Connection, wait};
use crate::http;
use crate::record_generator::{RecordGenerator, record_number};
use crate::server::ServerGroup;
use crate::systems::QUEUE_NAME;

/// The number of messages in a request, which is the most that SQS allows.
const BATCH_MESSAGES: usize = 10;

/// The number of connections. Each request waits for a disk sync, so this many are needed to keep a core busy.
const CONNECTIONS: usize = 32;

/// The headers that the AWS SDKs add to every request. A broker that requires no authentication does not check the
/// signature.
const HEADERS: &str = "Content-Type: application/x-amz-json-1.0\r\nx-amzn-query-mode: true\r\n\
    X-Amz-Date: 20260101T000000Z\r\nAuthorization: AWS4-HMAC-SHA256 \
    Credential=any/20260101/us-east-1/sqs/aws4_request, \
    SignedHeaders=content-type;host;x-amz-date;x-amz-target;x-amzn-query-mode, \
    Signature=0000000000000000000000000000000000000000000000000000000000000000\r\n";

/// The fields that the bench reads from the responses of all actions.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct SqsResponse {
    queue_url: String,
    successful: Vec<IgnoredAny>,
    messages: Vec<SqsMessage>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SqsMessage {
    receipt_handle: String,
    body: String,
}

/// The responses to all requests of one SQS action, with the elapsed time and the broker's CPU time.
struct PhaseStats {
    responses: Vec<SqsResponse>,
    seconds: f64,
    cpu_seconds: f64,
}

impl PhaseStats {
    fn successful(&self) -> usize {
        self.responses
            .iter()
            .map(|response| response.successful.len())
            .sum()
    }
}

/// Measures how many requests a broker serves in a second, and in a second of its CPU time.
///
/// # Errors
/// When the broker fails, or does not deliver each message exactly once.
pub fn run(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let servers = ctx.start(1)?;
    let conns = (0..CONNECTIONS).map(|_| Connection::connect(servers.http_address(0)));
    let mut conns = conns.collect::<Result<Vec<_>>>()?;
    let mut call = |action, bodies: Vec<Value>| {
        run_phase(&servers, &mut conns, action, &bodies)
            .with_context(|| format!("calling {action}"))
    };
    let created = call("CreateQueue", vec![json!({ "QueueName": QUEUE_NAME })])?;
    let url = &created.responses[0].queue_url;
    let batches = |field: &str, values: &[&str]| {
        let entry = |(id, value): (usize, _)| json!({ "Id": id.to_string(), field: value });
        let entries = |values: &[&str]| {
            values
                .iter()
                .map(|value| json!(value))
                .enumerate()
                .map(entry)
                .collect::<Vec<_>>()
        };
        let batch = |values| json!({ "QueueUrl": url, "Entries": entries(values) });
        values.chunks(BATCH_MESSAGES).map(batch).collect::<Vec<_>>()
    };

    let count = ctx.sizes.ingest_records.min(IN_FLIGHT_MAX);
    let payloads = payloads(&ctx.load, count)?;
    let payloads: Vec<_> = payloads.iter().map(String::as_str).collect();
    let send = call("SendMessageBatch", batches("MessageBody", &payloads))?;
    ensure!(
        send.successful() == payloads.len(),
        "{} of {count} were sent",
        send.successful()
    );

    let request =
        json!({ "QueueUrl": url, "MaxNumberOfMessages": BATCH_MESSAGES, "VisibilityTimeout": 600 });
    let receive = call("ReceiveMessage", vec![request; send.responses.len()])?;
    let messages = || {
        receive
            .responses
            .iter()
            .flat_map(|response| &response.messages)
    };
    let mut numbers: Vec<_> = messages()
        .map(|message| record_number(message.body.as_bytes()))
        .collect();
    numbers.sort_unstable();
    ensure!(
        numbers.into_iter().eq((0..count).map(Some)),
        "not every message came exactly once"
    );

    let receipts: Vec<_> = messages()
        .map(|message| message.receipt_handle.as_str())
        .collect();
    let delete = call("DeleteMessageBatch", batches("ReceiptHandle", &receipts))?;
    ensure!(
        delete.successful() == receipts.len(),
        "{} of {count} were deleted",
        delete.successful()
    );
    Ok(to_measurements([
        ("CPU to send", &send),
        ("CPU to receive", &receive),
        ("CPU to delete", &delete),
    ]))
}

fn payloads(load: &RecordGenerator, count: u64) -> Result<Vec<String>> {
    let payload = |number| {
        let mut payload = Vec::new();
        load.payload(number, &mut payload);
        Ok(String::from_utf8(payload)?)
    };
    (0..count).map(payload).collect()
}

fn to_measurements(phases: [(&'static str, &PhaseStats); 3]) -> Vec<Measurement> {
    let requests = |phase: &PhaseStats| to_f64(phase.responses.len() as u64);
    let sum = |select: &dyn Fn(&PhaseStats) -> f64| {
        phases.iter().map(|(_, phase)| select(phase)).sum::<f64>()
    };
    let total_requests = sum(&requests);
    let mut measurements = vec![
        measure(
            "requests per core",
            total_requests / sum(&|phase| phase.cpu_seconds),
            Unit::PerSecond,
        ),
        measure(
            "requests",
            total_requests / sum(&|phase| phase.seconds),
            Unit::PerSecond,
        ),
    ];

    measurements.extend(phases.map(|(name, phase)| {
        measure(
            name,
            phase.cpu_seconds * 1e6 / requests(phase),
            Unit::Micros,
        )
    }));
    measurements
}

/// Sends a request for each body. Requests are encoded before the measurement, and responses are decoded after it.
fn run_phase(
    servers: &ServerGroup<'_>,
    conns: &mut [Connection],
    action: &str,
    bodies: &[Value],
) -> Result<PhaseStats> {
    let requests: Vec<_> = bodies
        .iter()
        .map(|body| encode_request(servers.http_address(0), action, body))
        .collect();
    let before = servers.cpu();
    let begin_ns = now_ns();
    let responses = exchange(conns, &requests)?;
    let seconds = seconds_since(begin_ns);
    let cpu_seconds = servers.cpu().seconds_since(&before);
    let responses = responses
        .iter()
        .map(|body| serde_json::from_slice(body))
        .collect::<Result<_, _>>()?;
    Ok(PhaseStats {
        responses,
        seconds,
        cpu_seconds,
    })
}

fn encode_request(server: SocketAddr, action: &str, body: &Value) -> String {
    let body = body.to_string();
    format!(
        "POST / HTTP/1.1\r\nHost: {server}\r\nX-Amz-Target: AmazonSQS.{action}\r\n{HEADERS}\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Sends each request on the next free connection. Returns the bodies of the responses in the order of their arrival.
fn exchange(conns: &mut [Connection], requests: &[String]) -> Result<Vec<Vec<u8>>> {
    let mut unsent = requests.iter();
    let mut responses = Vec::with_capacity(requests.len());
    for (conn, request) in conns.iter_mut().zip(&mut unsent) {
        conn.out.extend_from_slice(request.as_bytes());
    }

    while responses.len() < requests.len() {
        let mut fds: Vec<_> = conns.iter().map(Connection::poll_fd).collect();
        wait(&mut fds)?;
        let ready: Vec<_> = fds.iter().map(|fd| fd.any() != Some(false)).collect();
        for (conn, is_ready) in conns.iter_mut().zip(ready) {
            if !is_ready {
                continue;
            }
            conn.receive(|bytes, out| {
                let Some((body, length)) = http::parse_response(bytes)? else {
                    return Ok(0);
                };
                responses.push(body.to_vec());
                if let Some(request) = unsent.next() {
                    out.extend_from_slice(request.as_bytes());
                }
                Ok(length)
            })?;
            conn.flush()?;
        }
    }
    Ok(responses)
}
