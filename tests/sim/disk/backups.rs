//! Wiping a disk, and restoring a backup of older records as `a3 restore` does.

use super::{Disk, blank};

/// The number of batches between two backups.
const BACKUP_EVERY: u64 = 16;

impl Disk {
    /// Wipes the disk. If the identity is lost too, the node is a new one. Otherwise the new
    /// identity names the old instance, and a backup may be restored: older records, and nothing
    /// else.
    pub(crate) fn wipe(&self, identity_too: bool, restored: Option<u64>) {
        let mut content = self.content.lock();
        let node = content.identity.node;
        let old = std::mem::replace(&mut *content, blank(node, self.sql, &self.random)).identity;
        if !identity_too && old.cluster.is_some() {
            let identity = &mut content.identity;
            (identity.cluster, identity.known_addresses) = (old.cluster, old.known_addresses);
            identity.succeeds = old.succeeds;
            identity.succeeds.push(old.instance);
            identity.rebuilding = true;
            let backups = self.backups.lock();
            let chosen =
                restored.filter(|_| !backups.is_empty()).map(|which| which % backups.len() as u64);
            if let Some(backup) = chosen.and_then(|which| backups.get(which as usize)) {
                self.trace.note(format_args!(
                    "{} restores a backup of {} records",
                    self.at,
                    backup.len()
                ));
                content.rows.merge_entries(backup);
            }
        }
    }

    /// Takes a backup after every [`BACKUP_EVERY`] batches.
    pub(super) fn back_up(&self) {
        let mut batches = self.batches.lock();
        *batches += 1;
        if batches.is_multiple_of(BACKUP_EVERY) {
            let content = self.content.lock();
            let Some(seed) = content.seed() else { return };
            let slots = self.watched.lock().clone();
            let records = slots.into_iter().flat_map(|slot| content.rows.slot(seed, slot));
            let records = records
                .filter_map(|(key, record, _)| Some((key.token(seed), (key, Some(record?), None))));
            self.backups.lock().push(records.collect());
        }
    }
}
