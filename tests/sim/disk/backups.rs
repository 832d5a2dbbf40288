//! Wiping a disk, and restoring a backup of older records as `a3 restore` does.

use super::{Disk, blank};

const BATCHES_PER_BACKUP: u64 = 16;

impl Disk {
    /// Wipes the disk. If `lose_identity` is set, the node starts from scratch. Otherwise it
    /// becomes the successor of its old instance, and `backup_choice` may select a backup to load.
    /// Backups contain only records.
    pub(crate) fn wipe(&self, lose_identity: bool, backup_choice: Option<u64>) {
        let mut content = self.content.lock();
        let node = content.identity.node;
        let old = std::mem::replace(&mut *content, blank(node, self.sql, &self.random)).identity;
        if lose_identity || old.cluster.is_none() {
            return;
        }

        let identity = &mut content.identity;
        identity.cluster = old.cluster;
        identity.known_addresses = old.known_addresses;
        identity.succeeds = old.succeeds;
        identity.succeeds.push(old.instance);
        identity.rebuilding = true;

        let backups = self.backups.lock();
        if let Some(choice) = backup_choice
            && !backups.is_empty()
        {
            let backup = &backups[(choice % backups.len() as u64) as usize];
            self.trace.log(format_args!(
                "{} restores a backup of {} records",
                self.socket,
                backup.len()
            ));
            content.rows.merge_entries(backup);
        }
    }

    /// Takes a backup after every [`BATCHES_PER_BACKUP`] batches.
    pub(super) fn back_up(&self) {
        let mut batches = self.batches.lock();
        *batches += 1;

        if batches.is_multiple_of(BATCHES_PER_BACKUP) {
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
