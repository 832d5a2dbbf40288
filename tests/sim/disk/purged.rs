//! Checks at every step that no row is older than a purged tombstone of its key.
//!
//! A row counts when a request stores it, or when a reply has it. So the rows of a backup or of an
//! older disk may exist, until their node uses them.

use a3_ports::{ReplicaReply, ReplicaRequest};

use super::Disk;

impl Disk {
    pub(super) fn check_against_purge(&self, request: &ReplicaRequest, reply: &ReplicaReply) {
        let row = match (request, reply) {
            (ReplicaRequest::Write { record, .. }, ReplicaReply::Stored { .. }) => {
                Some(record.version)
            }
            (ReplicaRequest::Read { hints: true, .. }, _) => None,
            (_, ReplicaReply::Record { record, .. }) => record.as_ref().map(|r| r.version),
            (_, ReplicaReply::Version { seen, .. }) => seen.map(|seen| seen.version),
            (_, ReplicaReply::Promised(promise)) => promise.record.as_ref().map(|r| r.version),
            _ => None,
        };
        let (at, key) = (self.at, request.key());
        if let Some((row, (purged, _))) = row.zip(self.witness.buried(key))
            && row < purged
        {
            let violation = format!("{at} uses {row:?} of {key:?}, though {purged:?} was purged");
            self.trace.note(&violation);
            self.older_than_purged.lock().get_or_insert(violation);
        }
    }

    /// Returns the first violation on this disk.
    pub(crate) fn row_older_than_purged(&self) -> Option<String> {
        self.older_than_purged.lock().clone()
    }
}
