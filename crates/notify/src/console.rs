//! The consumer's console output: one line for each sample, and highlighted lines for alerts.
//!
//! The output is text for humans, with colour on a terminal (`NO_COLOR` is respected), or one JSON object per line for
//! programs. Untrusted text is printed without its control characters, so that no payload can inject escape sequences.

use std::io::{self, Write};

use aklight_app::format::{format_time, format_value};
use aklight_client::Message;
use aklight_common::text::{escape_controls, one_line, shorten};
use aklight_protocol::monitoring::{ContainerEventKind, ContainerEventRecord, MonitoringTopic};
use aklight_rules::alert::{Alert, describe};
use aklight_rules::sample::{Sample, VALUE};
use aklight_rules::{ChangeKind, Severity, TopicSubject};
use anstyle::{AnsiColor, Style};
use serde_json::json;

use crate::render::banner;

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// Lines for humans.
    // Other commands call this format `table`. It is accepted here too, so that one AKLIGHT_OUTPUT serves all commands.
    #[value(alias = "table")]
    Text,
    /// One JSON object per line.
    Json,
}

/// The maximum number of characters that are printed from an untrusted text, such as a field of a
/// payload.
const PRINTED_CHARS_MAX: usize = 80;

const DIM: Style = Style::new().dimmed();
const CRITICAL_STYLE: Style = AnsiColor::Red.on_default().bold();
const WARNING_STYLE: Style = AnsiColor::Yellow.on_default().bold();
const RESOLVED_STYLE: Style = AnsiColor::Green.on_default().bold();

/// Writes the lines for samples and alerts. The lines contain colour codes, which the output stream may remove (see
/// `anstream`).
pub struct Console {
    out: Box<dyn Write + Send>,
    output: OutputFormat,
    prints_samples: bool,
}

impl Console {
    /// Creates a console that writes to `out`. If `prints_samples` is set, it prints a line for each sample too.
    #[must_use]
    pub fn new(out: Box<dyn Write + Send>, output: OutputFormat, prints_samples: bool) -> Self {
        Self {
            out,
            output,
            prints_samples,
        }
    }

    /// Prints the line of a record. Records that describe containers or consumers are not printed, because they are
    /// repeated periodically.
    pub fn print_record(&mut self, message: &Message) -> io::Result<()> {
        let Message {
            topic,
            offset,
            partition,
            payload,
            ..
        } = message;
        let subject = TopicSubject::from_topic(topic);
        let is_periodic = matches!(
            subject,
            Some(TopicSubject::Info(_) | TopicSubject::Consumer(_))
        );
        if !self.prints_samples || is_periodic {
            return Ok(());
        }

        let text = String::from_utf8_lossy(payload);
        let sample = Sample::from_record(topic, payload)
            .ok()
            .filter(|sample| sample.number(VALUE).is_some());
        let sample = sample.as_ref();
        if self.output == OutputFormat::Json {
            let line = json!({
                "type": if sample.is_some() { "sample" } else { "record" },
                "topic": topic.as_str(),
                "partition": partition.0,
                "offset": offset.0,
                "ts": sample.and_then(|sample| sample.at_ms),
                "value": sample.map(|sample| sample.value),
                "unit": sample.map(|sample| sample.unit.as_str()),
                "payload": if sample.is_some() { None } else { Some(text) },
            });
            return writeln!(self.out, "{}", escape_controls(&line.to_string()));
        }

        let text = match sample {
            Some(sample) if matches!(subject, Some(TopicSubject::Event(_))) => {
                sanitize(&describe_event(&sample.to_payload()))
            }
            Some(sample) => format_value(printed_value(topic.as_str(), sample), &sample.unit),
            None => sanitize(&text),
        };
        let topic = one_line(topic.as_str());
        writeln!(
            self.out,
            "{topic} {text} {DIM}(p{partition}@{offset}){DIM:#}"
        )
    }

    /// Prints the line of an alert. Prints nothing for changes that users are not notified of.
    pub fn print_alert(&mut self, alert: &Alert) -> io::Result<()> {
        let Some(banner_text) = banner(alert.kind) else {
            return Ok(());
        };

        if self.output == OutputFormat::Json {
            let mut line =
                json!({ "type": "alert", "text": format!("{banner_text} {}", describe(alert)) });
            if let Some(line) = line.as_object_mut()
                && let Ok(serde_json::Value::Object(alert)) = serde_json::to_value(alert)
            {
                line.extend(alert);
            }
            writeln!(self.out, "{}", escape_controls(&line.to_string()))?;
        } else {
            let style = match (alert.kind, alert.severity) {
                (ChangeKind::Resolved, _) => RESOLVED_STYLE,
                (_, Severity::Critical) => CRITICAL_STYLE,
                _ => WARNING_STYLE,
            };
            let severity = alert.severity.as_str();
            let rule = one_line(&alert.rule);
            let description = describe(alert);
            let at = format_time(alert.at_ms);
            writeln!(
                self.out,
                "{style}{banner_text}{style:#} [{severity}] {rule}: {description} {DIM}at {at}{DIM:#}"
            )?;
        }
        self.out.flush()
    }

    /// Prints `text` as a line that is marked as a note.
    pub fn print_note(&mut self, text: &str) -> io::Result<()> {
        match self.output {
            // The text may contain the response of a delivery service, so it is reduced to one line.
            OutputFormat::Text => writeln!(
                self.out,
                "{WARNING_STYLE}note{WARNING_STYLE:#} {}",
                one_line(text)
            )?,
            OutputFormat::Json => {
                let line = json!({ "type": "note", "text": text });
                writeln!(self.out, "{}", escape_controls(&line.to_string()))?;
            }
        }
        self.out.flush()
    }
}

/// Returns the number in the line of a sample. For the CPU of a host it is the percentage of all CPUs, which alerts and
/// the web UI show too, whereas the sample's `value` counts 100 % for each CPU.
fn printed_value(topic: &str, sample: &Sample) -> f64 {
    match MonitoringTopic::parse(topic) {
        Some(MonitoringTopic::HostSample { metric: "cpu", .. }) => {
            sample.number("limit_percent").unwrap_or(sample.value)
        }
        _ => sample.value,
    }
}

/// Describes a container's event in words: `die, exit code 137, OOM-killed`.
fn describe_event(event: &ContainerEventRecord) -> String {
    let mut text = event
        .kind
        .as_ref()
        .map_or("event", ContainerEventKind::as_str)
        .to_owned();
    if let Some(health) = &event.health {
        text = format!("{text} {health}");
    }
    if let Some(code) = event.exit_code {
        text = format!("{text}, exit code {code}");
    }
    if event.oom_killed == Some(true) {
        text.push_str(", OOM-killed");
    }
    text
}

/// Makes an untrusted text safe to print as a part of a line, and shortens it.
fn sanitize(text: &str) -> String {
    shorten(&one_line(text), PRINTED_CHARS_MAX, |_| 1).into_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use aklight_common::{Offset, PartitionId, Topic};

    use super::*;
    use crate::render::tests::alert;

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("a lock").write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn printed(output: OutputFormat, print: impl FnOnce(&mut Console) -> io::Result<()>) -> String {
        let buffer = SharedBuffer::default();
        // Removes escape sequences, as anstream does if the output is not a terminal.
        let plain = anstream::StripStream::new(Box::new(buffer.clone()) as Box<dyn Write + Send>);
        print(&mut Console::new(Box::new(plain), output, true)).expect("printed");
        String::from_utf8(buffer.0.lock().expect("a lock").clone()).expect("text")
    }

    fn message(payload: &'static [u8]) -> Message {
        Message {
            attributes: Default::default(),
            time_ms: None,
            topic: Topic::new("metrics/docker/producer1/cpu").expect("a topic"),
            offset: Offset(1234),
            partition: PartitionId(0),
            key: payload[..0].into(),
            payload: payload.into(),
        }
    }

    #[test]
    fn the_cpu_of_a_host_has_the_scale_of_its_alerts() {
        let message = message(br#"{"value":200,"unit":"percent","limit_percent":100}"#);
        let line = printed(OutputFormat::Text, |console| console.print_record(&message));
        assert_eq!(line, "metrics/docker/producer1/cpu 100.0 % (p0@1234)\n");
    }

    #[test]
    fn a_sample_is_one_short_line() {
        let message = message(br#"{"ts":1,"value":12.34,"unit":"percent"}"#);
        let line = printed(OutputFormat::Text, |c| c.print_record(&message));
        assert_eq!(line, "metrics/docker/producer1/cpu 12.3 % (p0@1234)\n");
        let line = printed(OutputFormat::Json, |c| c.print_record(&message));
        let json: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!(
            (json["offset"].as_u64(), json["value"].as_f64()),
            (Some(1234), Some(12.34))
        );
    }

    #[test]
    fn an_event_is_one_line_and_container_info_is_not_printed() {
        let print = |topic: &str, payload: &'static [u8]| {
            let message = Message {
                topic: Topic::new(topic).expect("a topic"),
                ..message(payload)
            };
            printed(OutputFormat::Text, |c| c.print_record(&message))
        };
        let die = br#"{"ts":1,"value":1,"unit":"event","event":"die","exit_code":137,"oom_killed":1,"last_cpu":[1,2]}"#;
        assert_eq!(
            print("events/docker/p/web", die),
            "events/docker/p/web die, exit code 137, OOM-killed (p0@1234)\n"
        );

        let health = br#"{"ts":1,"value":1,"event":"health","health":"unhealthy"}"#;
        assert_eq!(
            print("events/docker/p/web", health),
            "events/docker/p/web health unhealthy (p0@1234)\n"
        );
        assert_eq!(print("info/docker/p/web", br#"{"ts":1,"value":1}"#), "");
    }

    #[test]
    fn a_payload_cannot_inject_control_characters() {
        let message = message(b"\x1b[2Jgone\r\n\xff");
        let line = printed(OutputFormat::Text, |c| c.print_record(&message));
        assert_eq!(
            line,
            "metrics/docker/producer1/cpu \u{fffd}[2Jgone\u{fffd}\u{fffd}\u{fffd} (p0@1234)\n"
        );
    }

    #[test]
    fn an_alert_names_rule_topic_value_and_limit() {
        let line = printed(OutputFormat::Text, |c| {
            c.print_alert(&alert(ChangeKind::Fired))
        });
        assert_eq!(
            line,
            "*** THRESHOLD EXCEEDED *** [critical] cpu-high: web: CPU use is 93.1 %, \
             limit > 80, for 5s at 2026-11-21T02:52:12Z\n"
        );

        let line = printed(OutputFormat::Text, |c| {
            c.print_alert(&alert(ChangeKind::Resolved))
        });
        assert!(
            line.starts_with("--- RESOLVED --- [critical] cpu-high: "),
            "{line}"
        );
        assert_eq!(
            printed(OutputFormat::Text, |c| c
                .print_alert(&alert(ChangeKind::Pending))),
            ""
        );

        let line = printed(OutputFormat::Json, |c| {
            c.print_alert(&alert(ChangeKind::Fired))
        });
        let json: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!(
            (json["type"].as_str(), json["rule"].as_str()),
            (Some("alert"), Some("cpu-high"))
        );
    }
}
