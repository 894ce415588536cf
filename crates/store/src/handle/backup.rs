//! Serves the parts of a backup of the cluster.

use aklight_auth::Permission;
use aklight_common::{PartitionId, Pattern, boxed};
use bytes::Bytes;

use super::StoreHandle;
use crate::backup::BackupRequest;
use crate::error::StoreError;
use crate::partition::query::query_all;
use crate::read::backup::BackupQuery;
use crate::read::barrier::READ_TIMEOUT;

impl StoreHandle {
    /// Returns a part of a backup, for [`crate::backup::copy_cluster`].
    ///
    /// # Errors
    /// When the principal is not an administrator, or the part cannot be read now.
    #[boxed]
    pub async fn read_backup(
        &self,
        BackupRequest { part }: BackupRequest,
    ) -> Result<Bytes, StoreError> {
        let action = "back up the cluster";
        self.principal
            .authorize(action, "admin #", |acl| acl.has(Permission::Admin, &Pattern::all()))?;
        if let Some((first, BackupQuery::Pin)) = part {
            let streams = self.store.partitions.streams();
            let ids = streams
                .iter()
                .filter(|it| it.single_topic().is_some())
                .flat_map(|it| it.partitions());
            let partitions = self.store.partitions.select(ids.filter(|id| id.0 >= first));
            return query_all(partitions, &BackupQuery::Pin).await.map(|_| Bytes::new());
        }
        if let Some((id, query)) = part {
            return Ok(self.store.partitions.find(PartitionId(id))?.query(&query).await?.0);
        }
        self.audit(action);
        self.store.metadata.barrier(READ_TIMEOUT).await?;
        let checkpoint = crate::run_blocking(|| self.store.metadata.group().backup_checkpoint());
        checkpoint.map(Bytes::from).map_err(|error| StoreError::Internal(error.to_string()))
    }
}
