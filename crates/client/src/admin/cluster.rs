//! The requests about the cluster and its brokers.

use aklight_common::BrokerId;
use aklight_protocol::api::{
    ClusterView, DiagnosticsView, DoneResponse, EventResponse, StorageView,
};
use serde::Serialize;
use serde_json::json;

use super::{AdminClient, with_query};
use crate::error::ClientError;

/// A fault that a broker simulates, if it was started with `--allow-faults`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "fault", rename_all = "lowercase")]
pub enum Fault {
    /// The broker responds to neither brokers nor clients.
    Dead,
    /// All faults of the broker end.
    Alive,
    /// The broker is partitioned from other brokers.
    Isolate,
    /// Everything that the broker sends to other brokers is delayed.
    Slow {
        /// The delay, in milliseconds.
        ms: u64,
    },
}

impl AdminClient {
    /// Returns the brokers and the Raft groups, as one broker sees them.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn cluster(&self) -> Result<ClusterView, ClientError> {
        self.get("/cluster").await
    }

    /// Adds a broker. `peer` is the address at which other brokers reach it.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn add_broker(&self, id: BrokerId, peer: &str) -> Result<DoneResponse, ClientError> {
        self.post("/cluster/add", &json!({ "id": id.0, "peer": peer }))
            .await
    }

    /// Removes a broker at once and permanently.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn remove_broker(&self, id: BrokerId) -> Result<DoneResponse, ClientError> {
        self.post("/cluster/remove", &json!({ "id": id.0 })).await
    }

    /// Replaces a dead broker with a new one.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn replace_broker(
        &self,
        dead: BrokerId,
        id: BrokerId,
        peer: &str,
    ) -> Result<DoneResponse, ClientError> {
        self.post(
            "/cluster/replace",
            &json!({ "dead": dead.0, "id": id.0, "peer": peer }),
        )
        .await
    }

    /// Begins to move all replicas away from a broker, which is then removed. With `cancel`, the broker stays.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn decommission_broker(
        &self,
        id: BrokerId,
        cancel: bool,
    ) -> Result<DoneResponse, ClientError> {
        self.post(
            "/cluster/decommission",
            &json!({ "id": id.0, "cancel": cancel }),
        )
        .await
    }

    /// Makes a broker the leader of a Raft group, such as `metadata` or `partition 0`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn transfer_leader(
        &self,
        group: &str,
        to: BrokerId,
    ) -> Result<DoneResponse, ClientError> {
        self.post(
            "/cluster/transfer-leader",
            &json!({ "group": group, "to": to.0 }),
        )
        .await
    }

    /// Makes a broker simulate a fault.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn inject_fault(
        &self,
        broker: BrokerId,
        fault: Fault,
    ) -> Result<DoneResponse, ClientError> {
        let mut body = json!(fault);
        body["broker"] = broker.0.into();
        self.post("/fault", &body).await
    }

    /// Returns one part of a backup. The type of the request belongs to the store.
    #[doc(hidden)]
    pub async fn backup_part(&self, request: &impl Serialize) -> Result<Vec<u8>, ClientError> {
        self.query_bytes("/cluster/backup", &json!(request)).await
    }

    /// Returns the recent events of the broker that responds.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn events(&self) -> Result<Vec<EventResponse>, ClientError> {
        self.get("/debug/events").await
    }

    /// Returns the disk use and the retention of the broker that responds.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn storage(&self) -> Result<StorageView, ClientError> {
        self.get("/api/storage").await
    }

    /// Returns the findings about everything that alerts depend on. The broker compares the client's time, in Unix
    /// milliseconds, and the client's version with its own.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn diagnostics(
        &self,
        now_ms: u64,
        version: &str,
    ) -> Result<DiagnosticsView, ClientError> {
        let now_ms = now_ms.to_string();
        self.get(&with_query(
            "/api/diagnostics",
            &[("client_ms", &now_ms), ("client_version", version)],
        ))
        .await
    }
}
