//! Remembers when the cluster was last backed up.
//!
//! `a3 backup --cluster` tells one node. The note spreads with the members' status reports, and
//! each member saves it in its identity file, so that it outlives restarts and lost nodes.

use std::time::Duration;

use a3_ports::StoreError;
use a3_types::{BackupNote, Identity};

use crate::Node;
use crate::parts::NodeParts;

/// How often a node checks whether a peer has a newer note than its identity file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Returns the time since the last backup of the cluster, unless none is expected.
    pub fn last_backup_age(&self) -> Option<Duration> {
        let finished_ms = latest_note(&self.parts)?.finished_ms?;
        Some(Duration::from_millis(self.cluster_time_ms().saturating_sub(finished_ms)))
    }

    /// Records that a backup of the cluster has just finished.
    ///
    /// # Errors
    /// Fails if the note could not be saved.
    pub async fn record_backup(&self) -> Result<(), StoreError> {
        self.replace_backup_note(Some(self.cluster_time_ms())).await
    }

    /// Records that no more backups are expected.
    ///
    /// # Errors
    /// Fails if the note could not be saved.
    pub async fn forget_backups(&self) -> Result<(), StoreError> {
        self.replace_backup_note(None).await
    }

    async fn replace_backup_note(&self, finished_ms: Option<u64>) -> Result<(), StoreError> {
        let note = BackupNote::after(latest_note(&self.parts), self.cluster_time_ms(), finished_ms);
        save(&self.parts, note).await?;
        self.gossip.refresh_own_info();
        Ok(())
    }
}

/// Returns the latest note that this node has saved or heard of.
pub(super) fn latest_note(parts: &NodeParts) -> Option<BackupNote> {
    let reported = parts.directory.entries().into_values().filter_map(|e| e.info?.last_backup);
    reported.chain(parts.store.identity().last_backup).max()
}

/// Saves the notes of other members, until the node shuts down.
pub(crate) async fn save_notes_of_peers(parts: NodeParts) {
    loop {
        tokio::time::sleep(SAVE_INTERVAL).await;
        if let Some(note) = latest_note(&parts)
            && Some(note) > parts.store.identity().last_backup
            && let Err(error) = save(&parts, note).await
        {
            tracing::debug!(%error, "cannot save the time of the last backup");
        }
    }
}

async fn save(parts: &NodeParts, note: BackupNote) -> Result<(), StoreError> {
    let update = move |identity: &mut Identity| {
        identity.last_backup = identity.last_backup.max(Some(note));
    };
    parts.store.update_identity(Box::new(update)).await
}
