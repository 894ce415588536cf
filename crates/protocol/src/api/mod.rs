//! The JSON types of the HTTP API that brokers and other programs share. Those of queues are in
//! [`aklight_common::queue`].
//!
//! With the feature `openapi`, the types also describe themselves for `/openapi.json`. Their comments appear there.

mod account;
mod cluster;
mod consumer;
mod diagnostics;
mod join_token;
mod settings;
mod severity;
mod stream;
mod transaction;

pub use account::{AccountKind, AccountLimits, Session};
pub use cluster::{BrokerState, BrokerView, ClusterView, RaftGroupView, ReplicaView};
pub use consumer::{
    ConsumerKind, ConsumerReset, ConsumerSelector, ConsumerView, PositionView, SubscriptionView,
};
pub use diagnostics::{DiagnosticsView, Finding, FindingLevel};
pub use join_token::JoinToken;
pub use settings::{
    AppliedSettings, ChannelSetting, ChartSetting, FieldError, RetentionSetting, SettingKind,
    SettingView, StorageView, TargetSetting,
};
pub use severity::Severity;
pub use stream::{CleanupPolicy, NewStream, StreamPartitionView, StreamSettings, StreamView};
pub use transaction::{TransactionSelector, TransactionStatus, TransactionView};
