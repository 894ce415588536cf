//! Waits until the metadata describes a cluster, and creates the cluster if this broker leads the metadata.

use std::time::Duration;

use aklight_cluster::metadata::{BrokerInfo, MetadataCommand, MetadataStore};
use tokio::time::sleep;

use super::{NodeContext, NodeError};
use crate::config::PARTITIONS_DEFAULT;

/// The interval between checks whether the cluster has been created.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of checks (one every `POLL_INTERVAL`) between two warnings that this broker is still waiting for its
/// cluster.
const POLLS_PER_WARNING: u32 = 200;

impl NodeContext {
    /// Returns the number of partitions of the cluster. If the metadata does not hold this number yet, waits until the
    /// leader of the metadata has created the cluster. A restored cluster also waits for the name of its object directory.
    pub(super) async fn wait_for_partition_count(
        &self,
        metadata: &MetadataStore,
        own_info: &BrokerInfo,
        existing_partitions: u32,
    ) -> Result<u32, NodeError> {
        let mut polls = 0;
        let stored = loop {
            let partitions = metadata.state().partitions();
            if let Some(stored) = partitions
                && let Some(directory) = metadata.state().object_directory(&self.peers.cluster())
            {
                self.object_directory.get_or_init(|| directory);
                break stored;
            }

            if metadata.group().role().leader(self.config.broker) == Some(self.config.broker) {
                if partitions.is_none() {
                    self.create_cluster(metadata, own_info, existing_partitions)
                        .await?;
                    continue;
                }

                let name = format!("{}-{:016x}", self.peers.cluster(), rand::random::<u64>());
                if let Err(error) = metadata
                    .write(&MetadataCommand::NameObjectDirectory(name))
                    .await
                {
                    tracing::warn!(%error, "cannot write the metadata yet: trying again");
                }
            }

            polls += 1;
            if polls % POLLS_PER_WARNING == 0 {
                let text =
                    "waiting for the cluster's metadata: is a majority of the brokers running?";
                self.events.warn("join", text);
            }
            sleep(POLL_INTERVAL).await;
        };

        match self.config.partitions {
            Some(given) if given != stored => {
                Err(NodeError::PartitionCountMismatch { stored, given })
            }
            _ => Ok(stored),
        }
    }

    async fn create_cluster(
        &self,
        metadata: &MetadataStore,
        own_info: &BrokerInfo,
        existing_partitions: u32,
    ) -> Result<(), NodeError> {
        let saved = self
            .saved_streams
            .as_ref()
            .map(|it| it.default_stream().partition_count());
        let partitions = match (saved.unwrap_or(existing_partitions), self.config.partitions) {
            (0, configured) => configured.unwrap_or(PARTITIONS_DEFAULT),
            (stored, Some(given)) if stored != given => {
                return Err(NodeError::PartitionCountMismatch { stored, given });
            }
            // The disk has the logs of `stored` partitions but no metadata, because the metadata's directory was moved
            // away. Keep that number of partitions.
            (stored, _) => stored,
        };

        let members = metadata.group().voters();
        match aklight_cluster::fetch_initial_members(&self.peers, own_info.clone(), &members).await
        {
            // If another broker has become the leader, it creates the cluster instead, and this broker
            // receives the metadata from it.
            Some(brokers) => {
                match metadata
                    .create(partitions, brokers, self.saved_streams.clone())
                    .await
                {
                    Err(error) if members.len() > 1 => {
                        tracing::warn!(%error, "cannot create the metadata yet: trying again");
                    }
                    created => created?,
                }
            }
            None => sleep(POLL_INTERVAL).await,
        }
        Ok(())
    }
}
