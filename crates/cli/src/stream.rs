//! `aklight stream`: manages streams, over HTTP.
//!
//! Each subcommand is one request. The broker checks all limits and permissions, so nothing here repeats them.

use std::time::Duration;

use aklight_app::format::format_duration_in_words;
use aklight_app::settings::parse_size_limit;
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs, printable};
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_protocol::api::{
    CleanupPolicy, FieldChange, NewStream, StreamPartitionView, StreamSettings,
    StreamSettingsPatch, StreamView,
};
use bytesize::ByteSize;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Value, json};

use crate::confirmation::ConfirmationArgs;

const EXAMPLES: &str = "\
Examples:
  aklight stream add logs 'logs/#' --retention 1d --retention-size 2GiB
  aklight stream add prices shop/prices --cleanup compact --partitions 4
  aklight stream set logs --retention default
  aklight stream show logs";

/// The value of a flag that restores the default of its setting.
const DEFAULT: &str = "default";

/// The fields of [`SettingsArgs`].
const SETTINGS: [&str; 9] = [
    "replicas",
    "local_retention_size",
    "retention",
    "retention_size",
    "cleanup",
    "segment_size",
    "tombstone_retention",
    "min_compaction_lag",
    "max_compaction_lag",
];

/// The arguments of `aklight stream`. Without a subcommand, it lists the streams.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, after_help = EXAMPLES)]
pub struct StreamArgs {
    #[command(subcommand)]
    command: Option<StreamCommand>,
    #[command(flatten)]
    list: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum StreamCommand {
    /// List the streams
    List(AdminArgs),
    /// Create a stream, which stores the new records of some topics
    #[command(visible_alias = "create")]
    Add(AddArgs),
    /// Show the settings and the partitions of a stream
    #[command(visible_alias = "describe")]
    Show(NameArgs),
    /// Change the settings of a stream, or add partitions
    Set(SetArgs),
    /// Delete all records of a stream, or the oldest ones of a partition
    #[command(visible_alias = "purge")]
    DeleteRecords(DeleteRecordsArgs),
    /// Delete a stream with its records
    #[command(visible_alias = "delete")]
    Remove {
        /// Also delete the history of its metrics, which outlives the records
        #[arg(long)]
        delete_history: bool,
        #[command(flatten)]
        stream: NameArgs,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
}

/// The arguments of a subcommand that needs only the name of a stream.
#[derive(Debug, Args)]
struct NameArgs {
    /// The name of the stream
    name: String,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct AddArgs {
    #[command(flatten)]
    stream: NameArgs,
    /// The topics that the stream claims: + stands for one level, # for all below. They cannot be changed
    #[arg(value_name = "PATTERN", required = true, value_parser = Pattern::new)]
    patterns: Vec<Pattern>,
    /// The number of partitions; 1 by default
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,

    /// Partition MQTT messages by this many leading levels of their topic; with 0 they all go to the first partition
    #[arg(long, value_name = "N", default_value_t = 0)]
    mqtt_partition_levels: u8,
    #[command(flatten)]
    settings: SettingsArgs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(SETTINGS).arg("partitions"))]
struct SetArgs {
    #[command(flatten)]
    stream: NameArgs,
    /// Raise the number of partitions to N, without other settings. New records of a key may then go to another
    /// partition
    // With other settings this would take two requests, of which only the first might succeed.
    #[arg(long, value_name = "N", conflicts_with_all = SETTINGS)]
    partitions: Option<u32>,
    #[command(flatten)]
    settings: SettingsArgs,
}

#[derive(Debug, Args)]
struct DeleteRecordsArgs {
    #[command(flatten)]
    stream: NameArgs,
    /// Delete only the records of the partition with this id, as `aklight stream show` lists it
    #[arg(long, value_name = "ID")]
    partition: Option<u32>,
    /// Delete only the records before this offset
    #[arg(long, value_name = "OFFSET", requires = "partition")]
    before: Option<u64>,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
}

/// The flags of the settings.
#[derive(Debug, Args)]
#[command(next_help_heading = "Settings (the value 'default' restores the default)")]
pub struct SettingsArgs {
    /// The replication factor; 3 by default, or the number of brokers if that is lower
    #[arg(long, value_name = "N", value_parser = parse_count)]
    replicas: Option<FieldChange<u32>>,
    /// How long records are kept, as in 1d; 0 for no limit. By default the broker's --retention
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    retention: Option<FieldChange<u64>>,
    /// How much each partition keeps, as in 2GiB; 0 for no limit. By default the broker's --retention-size, or no limit
    /// if the stream has its own --retention
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    retention_size: Option<FieldChange<u64>>,
    /// How much each partition keeps on the local disk if the brokers have an object store; 0 for everything. By
    /// default the broker's --local-retention-size
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    local_retention_size: Option<FieldChange<u64>>,
    /// Which records are removed: delete (those beyond the retention; the default), compact (all but the newest of each
    /// topic and key), or compact,delete
    #[arg(long, value_name = "POLICY", value_parser = parse_cleanup)]
    cleanup: Option<FieldChange<CleanupPolicy>>,
    /// The maximum size of a segment. The broker's --segment-size is the default and an upper bound
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    segment_size: Option<FieldChange<u64>>,
    /// How long compaction keeps a record with a null value, which deletes its key; 1d by default
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    tombstone_retention: Option<FieldChange<u64>>,
    /// The age before which a record is not compacted; 0 by default
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    min_compaction_lag: Option<FieldChange<u64>>,
    /// The age at which a record is compacted, however few new records there are; 1h by default
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    max_compaction_lag: Option<FieldChange<u64>>,
}

pub fn parse_duration(text: &str) -> Result<FieldChange<u64>, String> {
    if text == DEFAULT {
        return Ok(FieldChange::Reset);
    }
    let time =
        humantime::parse_duration(text).map_err(|error| format!("{error}: write 12h or 7d"))?;
    // Rounding could turn a short retention into 0, which stands for no limit.
    let ms = u64::try_from(time.as_millis())
        .ok()
        .filter(|ms| Duration::from_millis(*ms) == time);
    ms.map(FieldChange::Set)
        .ok_or_else(|| "write a whole number of milliseconds, below 2^64".to_owned())
}

pub fn parse_size(text: &str) -> Result<FieldChange<u64>, String> {
    if text == DEFAULT {
        Ok(FieldChange::Reset)
    } else {
        Ok(FieldChange::Set(parse_size_limit(text)?.0))
    }
}

fn parse_count(text: &str) -> Result<FieldChange<u32>, String> {
    if text == DEFAULT {
        return Ok(FieldChange::Reset);
    }
    text.parse::<u32>()
        .map(FieldChange::Set)
        .map_err(|_| "write a number, as in 3".to_owned())
}

fn parse_cleanup(text: &str) -> Result<FieldChange<CleanupPolicy>, String> {
    if text == DEFAULT {
        Ok(FieldChange::Reset)
    } else {
        Ok(FieldChange::Set(text.parse()?))
    }
}

impl SettingsArgs {
    pub fn for_new_stream(&self) -> StreamSettings {
        let mut settings = StreamSettings::default();
        self.to_patch().apply(&mut settings);
        settings
    }

    fn to_patch(&self) -> StreamSettingsPatch {
        StreamSettingsPatch {
            cleanup: self.cleanup.unwrap_or_default(),
            replicas: self.replicas.unwrap_or_default(),
            retention_ms: self.retention.unwrap_or_default(),
            retention_bytes: self.retention_size.unwrap_or_default(),
            local_retention_bytes: self.local_retention_size.unwrap_or_default(),
            segment_bytes: self.segment_size.unwrap_or_default(),
            tombstone_retention_ms: self.tombstone_retention.unwrap_or_default(),
            compaction_lag_ms_min: self.min_compaction_lag.unwrap_or_default(),
            compaction_lag_ms_max: self.max_compaction_lag.unwrap_or_default(),
        }
    }
}

pub async fn run(args: &StreamArgs) -> anyhow::Result<()> {
    match &args.command {
        None => list(&args.list).await,
        Some(StreamCommand::List(args)) => list(args).await,
        Some(StreamCommand::Add(args)) => add(args).await,
        Some(StreamCommand::Show(NameArgs { name, common })) => {
            let http = common.http.any_broker();
            let view = http.call(|admin| admin.stream(name)).await?;
            show(&view, &common.output)
        }
        Some(StreamCommand::Set(args)) => set(args).await,
        Some(StreamCommand::DeleteRecords(args)) => delete_records(args).await,
        Some(StreamCommand::Remove {
            delete_history,
            stream: stream @ NameArgs { name, common },
            confirmation,
        }) => {
            let prompt = async {
                let history = if *delete_history {
                    ", and the history of its metrics"
                } else {
                    ""
                };
                Ok(format!(
                    "Delete the stream {name} with {}{history}?",
                    stream.count_records(RecordScope::default()).await?
                ))
            };
            confirmation.ask(prompt).await?;

            let broker = common.http.any_broker();
            if *delete_history {
                broker
                    .call(|admin| admin.delete_stream_with_history(name))
                    .await?;
            } else {
                broker.call(|admin| admin.delete_stream(name)).await?;
            }

            common
                .output
                .done(&format!("The stream {name} is deleted."))
        }
    }
}

/// The records of a stream that a deletion removes. The default is all of them.
#[derive(Clone, Copy, Default)]
struct RecordScope {
    partition: Option<u32>,
    /// The offset of the first record that stays.
    before: Option<u64>,
}

impl NameArgs {
    /// Describes how many records a deletion would remove. Offsets overstate that, because compaction leaves gaps.
    async fn count_records(
        &self,
        RecordScope { partition, before }: RecordScope,
    ) -> anyhow::Result<String> {
        let view = self
            .common
            .http
            .any_broker()
            .call(|admin| admin.stream(&self.name))
            .await?;
        let count: u64 = view
            .partitions
            .iter()
            .filter(|listed| partition.is_none_or(|id| id == listed.id))
            .map(|listed| {
                let end = before.map_or(listed.end, |before| before.min(listed.end));
                end.saturating_sub(listed.start)
            })
            .sum();
        Ok(format!("up to {count} records"))
    }
}

async fn add(args: &AddArgs) -> anyhow::Result<()> {
    let NameArgs { name, common } = &args.stream;
    let new = NewStream {
        name: name.clone(),
        topics: args.patterns.iter().map(ToString::to_string).collect(),
        partitions: args.partitions,
        replicas: None,
        mqtt_partition_levels: args.mqtt_partition_levels,
        settings: args.settings.for_new_stream(),
    };
    let view = common
        .http
        .any_broker()
        .call(|admin| admin.create_stream(&new))
        .await?;
    common
        .output
        .print(&json!(view), &format!("The stream {name} is created."))
}

async fn set(args: &SetArgs) -> anyhow::Result<()> {
    let NameArgs { name, common } = &args.stream;
    let http = common.http.any_broker();
    let patch = args.settings.to_patch();
    let view = match args.partitions {
        Some(count) => {
            http.call(|admin| admin.set_partition_count(name, count))
                .await?
        }
        None => http.call(|admin| admin.alter_stream(name, &patch)).await?,
    };
    common
        .output
        .print(&json!(view), &format!("The stream {name} is changed."))
}

async fn delete_records(args: &DeleteRecordsArgs) -> anyhow::Result<()> {
    let NameArgs { name, common } = &args.stream;
    let count = args.stream.count_records(RecordScope {
        partition: args.partition,
        before: args.before,
    });
    args.confirmation
        .ask(async { Ok(format!("Delete {} of {name}?", count.await?)) })
        .await?;

    let partition = args.partition.map(PartitionId);
    let before = args.before.map(Offset);
    let view = common
        .http
        .any_broker()
        .call(|admin| admin.delete_records(name, partition, before))
        .await?;
    let text = match (partition, before) {
        (Some(id), Some(offset)) => {
            format!("The records of partition {id} before offset {offset} are deleted.")
        }
        (Some(id), None) => format!("The records of partition {id} are deleted."),
        (None, _) => format!("The records of {name} are deleted."),
    };
    common.output.print(&json!(view), &text)
}

async fn list(args: &AdminArgs) -> anyhow::Result<()> {
    let views = args.http.any_broker().call(|admin| admin.streams()).await?;

    let rows: Vec<_> = views.iter().map(stream_row).collect();
    let header = [
        "STREAM",
        "TOPICS",
        "PARTITION IDS",
        "CLEANUP",
        "RETENTION",
        "RETENTION SIZE",
        "ON DISK",
    ];
    Ok(Output::new(&args.output).table(&header, &rows, &json!(views))?)
}

fn stream_row(view: &StreamView) -> Vec<String> {
    let bytes = view
        .partitions
        .iter()
        .map(|partition| partition.bytes)
        .sum();
    vec![
        printable(view.name.as_bytes()),
        printable(view.topics.join(" ").as_bytes()),
        format_partition_ids(&view.partitions),
        view.effective.cleanup.as_str().to_owned(),
        format_retention(view),
        format_retention_size(view),
        ByteSize(bytes).to_string(),
    ]
}

fn partition_row(partition: &StreamPartitionView) -> Vec<String> {
    let StreamPartitionView {
        id,
        leader,
        start,
        end,
        bytes,
        remote_bytes,
        ref replicas,
    } = *partition;
    let leader = leader.map_or_else(|| "none".to_owned(), |id| id.to_string());
    let in_object_store = if remote_bytes > 0 {
        ByteSize(remote_bytes).to_string()
    } else {
        "-".to_owned()
    };
    let replicas: Vec<_> = replicas.iter().map(u64::to_string).collect();
    vec![
        id.to_string(),
        leader,
        start.to_string(),
        end.to_string(),
        ByteSize(bytes).to_string(),
        in_object_store,
        replicas.join(","),
    ]
}

fn show(view: &StreamView, args: &OutputArgs) -> anyhow::Result<()> {
    if args.output == Format::Json {
        return args.print(&json!(view), "");
    }
    let row = |(name, value): (&str, String)| vec![name.to_owned(), printable(value.as_bytes())];
    let settings: Vec<_> = describe(view).into_iter().map(row).collect();
    let partitions: Vec<_> = view.partitions.iter().map(partition_row).collect();
    let mut output = Output::new(args);
    output.table(&["SETTING", "VALUE"], &settings, &Value::Null)?;
    output.line("")?;
    let header = [
        "PARTITION",
        "LEADER",
        "START OFFSET",
        "END OFFSET",
        "ON DISK",
        "IN OBJECT STORE",
        "REPLICAS",
    ];
    Ok(output.table(&header, &partitions, &Value::Null)?)
}

/// Returns the name and the value of each setting that has an effect on the stream.
pub fn describe(view: &StreamView) -> Vec<(&str, String)> {
    let StreamView {
        settings,
        effective,
        ..
    } = view;
    let marked = |value: String, given: Option<u64>| {
        if given.is_some() {
            value
        } else {
            format!("{value} (default)")
        }
    };
    let mut rows = vec![
        ("topics", view.topics.join(" ")),
        (
            "replicas",
            marked(view.replicas.to_string(), settings.replicas.map(u64::from)),
        ),
        (
            "mqtt-partition-levels",
            view.mqtt_partition_levels.to_string(),
        ),
        ("cleanup", effective.cleanup.as_str().to_owned()),
    ];

    if effective.cleanup.deletes() {
        let retention = format_retention(view);
        let retention_size = format_retention_size(view);
        rows.push(("retention", marked(retention, settings.retention_ms)));
        rows.push((
            "retention-size",
            marked(retention_size, settings.retention_bytes),
        ));
    }

    if let Some(bytes @ 1..) = effective.local_retention_bytes {
        rows.push((
            "local-retention-size",
            marked(ByteSize(bytes).to_string(), settings.local_retention_bytes),
        ));
    }

    if effective.cleanup.compacts() {
        let durations = [
            (
                "tombstone-retention",
                effective.tombstone_retention_ms,
                settings.tombstone_retention_ms,
            ),
            (
                "min-compaction-lag",
                effective.compaction_lag_ms_min,
                settings.compaction_lag_ms_min,
            ),
            (
                "max-compaction-lag",
                effective.compaction_lag_ms_max,
                settings.compaction_lag_ms_max,
            ),
        ];
        for (name, ms, given) in durations {
            rows.push((name, marked(format_ms(ms.unwrap_or_default()), given)));
        }
    }

    let segment_size = ByteSize(effective.segment_bytes.unwrap_or_default()).to_string();
    rows.push(("segment-size", marked(segment_size, settings.segment_bytes)));
    for (name, value) in &settings.kafka_configs {
        rows.push(("kafka", format!("{name}={value}")));
    }
    if !view.owner.is_empty() {
        rows.push(("owner", view.owner.clone()));
    }
    rows
}

fn format_ms(ms: u64) -> String {
    if ms == 0 {
        "0".to_owned()
    } else {
        format_duration_in_words(Duration::from_millis(ms))
    }
}

/// Formats the limit on age that is in force.
fn format_retention(view: &StreamView) -> String {
    match view.effective.retention_ms {
        Some(ms @ 1..) if view.effective.cleanup.deletes() => format_ms(ms),
        _ => "unlimited".to_owned(),
    }
}

/// Formats the limit on size that is in force.
fn format_retention_size(view: &StreamView) -> String {
    match view.effective.retention_bytes {
        Some(bytes @ 1..) if view.effective.cleanup.deletes() => ByteSize(bytes).to_string(),
        _ => "unlimited".to_owned(),
    }
}

/// Formats the ids as ranges, as in `4-7,12`.
fn format_partition_ids(partitions: &[StreamPartitionView]) -> String {
    let ranges = partitions
        .chunk_by(|previous, next| previous.id + 1 == next.id)
        .map(|range| match range {
            [first, .., last] => format!("{}-{}", first.id, last.id),
            _ => range[0].id.to_string(),
        });
    ranges.collect::<Vec<_>>().join(",")
}
