//! The JSON types of the HTTP API that brokers and other programs share. The description of a queue is in
//! [`aklight_common::queue`].
//!
//! With the feature `openapi`, the types also describe themselves for `/openapi.json`. Their comments appear there.

mod account;
mod check;
mod cluster;
mod consumer;
mod diagnostics;
mod done;
mod field_change;
mod forget;
mod history;
mod join_token;
mod overview;
mod query;
mod queue;
mod search;
mod series;
mod settings;
mod stream;
mod transaction;
mod updates;

pub use crate::severity::Severity;
#[cfg(feature = "openapi")]
pub use account::Permissions;
pub use account::{
    AccountKind, AccountLimits, AccountResponse, AgentUpgradeResponse, JoinTokenResponse,
    LoginLink, Session,
};
pub use check::{
    CertificateStatus, CheckSetting, CheckState, CheckStatus, CheckType, Checks, HeartbeatFailure,
    HeartbeatStatus, ProbeStatus,
};
pub use cluster::{BrokerState, BrokerView, ClusterView, RaftGroupView, ReplicaView};
pub use consumer::{
    ConsumerKind, ConsumerReset, ConsumerSelector, ConsumerView, PositionView, SubscriptionView,
};
pub use diagnostics::{DiagnosticsView, EventResponse, Finding, FindingLevel};
pub use done::DoneResponse;
pub use field_change::FieldChange;
pub use forget::ForgetRequest;
pub use history::{History, HistorySeries};
pub use join_token::JoinToken;
pub use overview::{ContainerOrder, EntityList, MonitoredEntity, Overview, StatusLevel};
pub use query::{
    LatestRecords, QueryPoint, QueryResponse, QueryResult, QuerySeries, RecordView, SearchPage,
};
pub use queue::{
    Encoding, PeekedMessage, PeekedMessages, PurgeResponse, Queues, ReceiveResponse,
    ReceivedMessage, RedriveResponse,
};
pub use search::{
    LineCountRequest, LineCounts, LinePosition, QuotedLine, RecordCounts, RecordFilter,
    SearchCursor, SearchOrder, SearchProgress, StepCount,
};
pub use series::SeriesDeletion;
pub use settings::{
    AppliedSettings, ChannelSetting, ChannelTest, ChannelTestResponse, ChartSetting, FieldError,
    RetentionSetting, RuleSetting, SettingKind, SettingView, Settings, StorageView, TargetSetting,
    TestDelivery,
};
pub use stream::{
    CleanupPolicy, NewStream, StreamPartitionView, StreamSettings, StreamSettingsPatch, StreamView,
};
pub use transaction::{TransactionSelector, TransactionStatus, TransactionView};
pub use updates::{ContainerUpdate, ContainerUpdates, ErrorsStatus, ImageUsage, NewError};
