//! Measures AKLight's SQS protocol with ten messages in each request.
//!
//! All messages are sent, then all are received, and then all are deleted, so that each action has its own figure. Each
//! connection is kept alive and has one request in flight, as in the AWS SDKs. The figure "requests a core" is the
//! number of requests that the broker answers in one second of processor time.

use std::net::SocketAddr;

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::queue::IN_HAND_MAX;
use super::{Measure, Stage, Unit, float, measure};
use crate::clock::{now_ns, seconds_since};
use crate::http;
use crate::load::{Load, number_of};
use crate::peers::QUEUE;
use crate::server::Fleet;
use crate::wire::{Wire, wait};

/// The number of messages in a request, which is the most that SQS allows.
const MESSAGES: usize = 10;

/// The number of connections. Each request waits for a disk sync, so this many are needed to keep a core busy.
const CONNECTIONS: usize = 32;

/// The headers that the AWS SDKs add to every request. A broker that requires no login does not check the signature.
const HEADERS: &str = "Content-Type: application/x-amz-json-1.0\r\nx-amzn-query-mode: true\r\n\
    X-Amz-Date: 20260101T000000Z\r\nAuthorization: AWS4-HMAC-SHA256 \
    Credential=any/20260101/us-east-1/sqs/aws4_request, \
    SignedHeaders=content-type;host;x-amz-date;x-amz-target;x-amzn-query-mode, \
    Signature=0000000000000000000000000000000000000000000000000000000000000000\r\n";

/// The fields that the bench reads from the answers of all actions.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Answer {
    queue_url: String,
    successful: Vec<IgnoredAny>,
    messages: Vec<Message>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Message {
    receipt_handle: String,
    body: String,
}

/// The answers to all requests of one SQS action, with the elapsed time and the broker's processor time.
struct Phase {
    answers: Vec<Answer>,
    seconds: f64,
    cpu_seconds: f64,
}

impl Phase {
    fn successful(&self) -> usize {
        self.answers.iter().map(|answer| answer.successful.len()).sum()
    }
}

/// Measures how many requests a broker answers in a second, and in a second of its processor time.
///
/// # Errors
/// When the broker fails, or does not hand out each message exactly once.
pub fn batches(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let fleet = stage.start(1)?;
    let wires = (0..CONNECTIONS).map(|_| Wire::connect(fleet.http_address(0)));
    let mut wires = wires.collect::<anyhow::Result<Vec<_>>>()?;
    let mut run = |action, bodies: Vec<Value>| {
        phase(&fleet, &mut wires, action, &bodies).with_context(|| format!("calling {action}"))
    };
    let created = run("CreateQueue", vec![json!({ "QueueName": QUEUE })])?;
    let url = &created.answers[0].queue_url;
    let batches = |field: &str, values: &[&str]| {
        let entry = |(id, value): (usize, _)| json!({ "Id": id.to_string(), field: value });
        let entries = |values: &[&str]| {
            values.iter().map(|value| json!(value)).enumerate().map(entry).collect::<Vec<_>>()
        };
        let batch = |values| json!({ "QueueUrl": url, "Entries": entries(values) });
        values.chunks(MESSAGES).map(batch).collect::<Vec<_>>()
    };

    let count = stage.sizes.ingest_records.min(IN_HAND_MAX);
    let payloads = payloads(&stage.load, count)?;
    let payloads: Vec<_> = payloads.iter().map(String::as_str).collect();
    let send = run("SendMessageBatch", batches("MessageBody", &payloads))?;
    ensure!(send.successful() == payloads.len(), "{} of {count} were sent", send.successful());

    let request =
        json!({ "QueueUrl": url, "MaxNumberOfMessages": MESSAGES, "VisibilityTimeout": 600 });
    let receive = run("ReceiveMessage", vec![request; send.answers.len()])?;
    let messages = || receive.answers.iter().flat_map(|answer| &answer.messages);
    let mut numbers: Vec<_> =
        messages().map(|message| number_of(message.body.as_bytes())).collect();
    numbers.sort_unstable();
    ensure!(numbers.into_iter().eq((0..count).map(Some)), "not every message came exactly once");

    let receipts: Vec<_> = messages().map(|message| message.receipt_handle.as_str()).collect();
    let delete = run("DeleteMessageBatch", batches("ReceiptHandle", &receipts))?;
    ensure!(
        delete.successful() == receipts.len(),
        "{} of {count} were deleted",
        delete.successful()
    );
    Ok(figures([("CPU to send", &send), ("CPU to receive", &receive), ("CPU to delete", &delete)]))
}

fn payloads(load: &Load, count: u64) -> anyhow::Result<Vec<String>> {
    let payload = |number| {
        let mut payload = Vec::new();
        load.payload(number, &mut payload);
        Ok(String::from_utf8(payload)?)
    };
    (0..count).map(payload).collect()
}

fn figures(phases: [(&'static str, &Phase); 3]) -> Vec<Measure> {
    let requests = |phase: &Phase| float(phase.answers.len() as u64);
    let sum = |of: &dyn Fn(&Phase) -> f64| phases.iter().map(|(_, phase)| of(phase)).sum::<f64>();
    let all = sum(&requests);
    let mut measures = vec![
        measure("requests a core", all / sum(&|phase| phase.cpu_seconds), Unit::PerSecond),
        measure("requests", all / sum(&|phase| phase.seconds), Unit::PerSecond),
    ];
    measures.extend(phases.map(|(name, phase)| {
        measure(name, phase.cpu_seconds * 1e6 / requests(phase), Unit::Micros)
    }));
    measures
}

/// Sends a request for each body. Requests are encoded before the measurement, and answers are decoded after it.
fn phase(
    fleet: &Fleet<'_>,
    wires: &mut [Wire],
    action: &str,
    bodies: &[Value],
) -> anyhow::Result<Phase> {
    let requests: Vec<_> =
        bodies.iter().map(|body| request(fleet.http_address(0), action, body)).collect();
    let (before, begin_ns) = (fleet.cpu(), now_ns());
    let answers = exchange(wires, &requests)?;
    let (seconds, cpu_seconds) = (seconds_since(begin_ns), fleet.cpu().seconds_since(&before));
    let answers =
        answers.iter().map(|body| serde_json::from_slice(body)).collect::<Result<_, _>>()?;
    Ok(Phase { answers, seconds, cpu_seconds })
}

fn request(server: SocketAddr, action: &str, body: &Value) -> String {
    let body = body.to_string();
    format!(
        "POST / HTTP/1.1\r\nHost: {server}\r\nX-Amz-Target: AmazonSQS.{action}\r\n{HEADERS}\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Sends each request on the next free connection. Returns the bodies of the answers in the order of their arrival.
fn exchange(wires: &mut [Wire], requests: &[String]) -> anyhow::Result<Vec<Vec<u8>>> {
    let (mut unsent, mut answers) = (requests.iter(), Vec::with_capacity(requests.len()));
    for (wire, request) in wires.iter_mut().zip(&mut unsent) {
        wire.out.extend_from_slice(request.as_bytes());
    }
    while answers.len() < requests.len() {
        let mut fds: Vec<_> = wires.iter().map(Wire::poll_fd).collect();
        wait(&mut fds)?;
        let ready: Vec<_> = fds.iter().map(|fd| fd.any() != Some(false)).collect();
        for (wire, _) in wires.iter_mut().zip(ready).filter(|(_, is_ready)| *is_ready) {
            wire.receive(|bytes, out| {
                let Some((body, length)) = http::answer(bytes)? else { return Ok(0) };
                answers.push(body.to_vec());
                out.extend_from_slice(unsent.next().map_or(&[], String::as_bytes));
                Ok(length)
            })?;
            wire.flush()?;
        }
    }
    Ok(answers)
}
