//! Checks at every step that no row is older than a purged tombstone of its key.
//!
//! A row is only checked when a request stores it or a reply returns it. A restored or rolled-back
//! disk may therefore contain old rows, as long as its node does not use them.

use a3_ports::{ReplicaReply, ReplicaRequest};

use super::Disk;
use crate::violation::Violation;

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

        let node = self.socket;
        let key = request.key();
        if let Some((row, (purged, _))) = row.zip(self.record_log.purged_tombstone(key))
            && row < purged
        {
            let violation = format!(
                "resurrected data: {node} uses {row:?} of {key:?} after {purged:?} was purged"
            );
            self.trace.log(&violation);
            self.older_than_purged.lock().get_or_insert(Violation::from(violation).happening_now());
        }
    }

    /// Returns the first violation on this disk.
    pub(crate) fn row_older_than_purged(&self) -> Option<Violation> {
        self.older_than_purged.lock().clone()
    }
}
