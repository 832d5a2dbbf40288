//! An import writes an exported record to all home replicas under its original version.
//!
//! Unlike an ordinary write, an import is never retried with a newer timestamp. The record may be
//! years old, so the key may since have been overwritten, or deleted and purged. The following
//! rules handle these cases:
//!
//! - **The same version with different content stops the import.** If two clusters start from the
//!   same export, conditional writes can produce the same version in both. The higher checksum
//!   would win, so an import could replace an acknowledged write without changing its ETag. The
//!   driver therefore reads at quorum first, and writes only if the record is newer. If a home
//!   replica still turns out to have different content, no hints are sent. The result is then
//!   [`ImportState::ValueConflict`], unless another replica shows that the record is outdated.
//! - **A newer version stops the import.** If one replica stored the record and another has a newer
//!   version, the result is [`ImportVerdict::Older`]. Anti-entropy later spreads the newer version.
//! - **Home replicas check their purge floors before any hint is sent.** Reads do not check hints
//!   against a purge floor. A hint is therefore sent only if a home replica has the record and none
//!   has rejected it as purged or outdated. Hints are sent only when the quorum needs them. Any
//!   other missing copies are left to anti-entropy.
//! - **Old records get no hints** ([`ImportOptions::hints`]). A purge waits until all old hints
//!   have been delivered, and assumes that no more will appear. If an import added one afterwards,
//!   its target could reject it, and a copy that counted toward the quorum would be lost. An old
//!   record therefore needs a majority of the home replicas.
//! - **Purged records stay deleted.** While a floor is being raised, some replicas may store the
//!   record and others reject it, and anti-entropy cannot repair that difference. The import
//!   therefore waits until *every* home replica has replied or timed out. If one replica rejects
//!   the record while another has just recreated the key from it, the result is
//!   [`ImportVerdict::Older`] with `take_back`. The driver then undoes the import by writing a
//!   tombstone that is above the floor but older than any later write. This also removes copies
//!   left by earlier attempts ([`ImportOptions::planted`]), but never a record that predates the
//!   import.
//! - **A record that a majority already had is kept.** A replica that rejects it as below the floor
//!   must have lost its row.
//!
//! Imported records must not interfere with a floor that is being raised:
//! - A purge never drops a *value*. If a floor rejects it, the rule for purged records applies.
//! - A purge could drop an old *tombstone* that arrived after the replicas were compared. If some
//!   of them had not received it yet, the deleted value would come back. An imported tombstone is
//!   therefore dated at the time of the import (`a3_node::kv::coordinator::import`), and is kept
//!   for a full grace period.
//!
//! Caveats:
//! - A home replica that times out while a floor is raised may later reject a record that the
//!   others stored. Their copies then differ until the key is written again.
//! - A conditional write between the driver's read and the import may produce the same version with
//!   different content. The copy with the higher checksum wins on all replicas. The import reports
//!   [`ImportState::ValueConflict`] only if a reply reveals the conflict.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_types::{
    Hlc, Level, NodeNum, Record, RecordSummary, Refusal, ReplicaReply, ReplicaResult, ReplyError,
    Version,
};
use smallvec::SmallVec;

use super::hints::{WriteHint, WriteHints};
use super::replies::{QuorumState, Replies, Reply};
use super::{Reachability, ReachabilityFn, WriteToSend};
use crate::topology::group::Group;
use crate::topology::ring::Placement;

/// The maximum age of a record for which hints are sent. This is roughly as long as an import keeps
/// retrying, and a record this young cannot be below a purge floor yet (see
/// [`crate::repair::purge::seal_age_ms`]).
pub(super) const HINTED_RECORD_AGE_MS_MAX: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportVerdict {
    /// A majority has the record and did not have it before.
    Stored,
    /// A majority already had exactly this version.
    Unchanged,
    /// The key has a newer version, or was deleted and purged. `take_back` means that some replicas
    /// stored the record anyway, and the driver must remove it from them.
    Older { take_back: bool },
}

/// What the driver knows about a record before it contacts the home replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportOptions {
    /// Whether the record is recent enough for fallbacks to store hints.
    pub hints: bool,
    /// Whether the key had no value before the import, so that any existing copy of the record may
    /// come from an earlier attempt.
    pub planted: bool,
}

impl ImportOptions {
    /// Creates the options for a record written at `written`, allowing hints only if it is recent.
    pub fn at(written: Hlc, now_ms: u64, planted: bool) -> Self {
        Self { hints: written.ms().saturating_add(HINTED_RECORD_AGE_MS_MAX) >= now_ms, planted }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportState {
    Waiting,
    Decided(ImportVerdict),
    /// The replicas rejected the record permanently, so retrying is pointless.
    Refused(Refusal),
    /// A replica has, or had, different content under the same version.
    ValueConflict,
    /// No majority is reachable now.
    Failed,
}

/// The reply of one home replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ImportReply {
    /// The record was stored, and there was no row before.
    Inserted,
    /// The record replaced a tombstone.
    ReplacedTombstone,
    /// The record replaced an older value.
    ReplacedValue,
    /// The replica already had the record.
    Identical,
    /// The replica had different content under this version, which may now have been replaced.
    Conflicting,
    /// The replica has a newer version.
    Superseded,
    /// The replica has no row, and the record may have been purged.
    BelowFloor,
}

impl ImportReply {
    /// Returns why the replica does not have the record, or `None` if it does.
    fn error(self) -> Option<ReplyError> {
        match self {
            ImportReply::Inserted
            | ImportReply::ReplacedTombstone
            | ImportReply::ReplacedValue
            | ImportReply::Identical => None,
            ImportReply::Conflicting => Some(ReplyError::ValueConflict),
            ImportReply::Superseded => Some(ReplyError::NewerVersion),
            ImportReply::BelowFloor => Some(ReplyError::BelowFloor),
        }
    }
}

fn has_record(reply: &Reply<ImportReply>) -> bool {
    matches!(reply, Reply::Given(given) if given.error().is_none())
}

/// Returns the replica's refusal if a retry cannot help, because the problem lies with the record
/// itself.
fn permanent_refusal(reply: &Reply<ImportReply>) -> Option<Refusal> {
    let Reply::Failed(ReplyError::Refused(refusal)) = reply else { return None };
    let is_final =
        matches!(refusal, Refusal::ClockSkew { .. } | Refusal::TooLarge { .. } | Refusal::Corrupt);
    is_final.then_some(*refusal)
}

/// Imports a single record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportMachine {
    home_replies: Replies<ImportReply>,
    hints: WriteHints,
    version: Version,
    checksum: u64,
    is_tombstone: bool,
    options: ImportOptions,
}

impl ImportMachine {
    pub fn new(placement: Arc<Placement>, record: &Record, options: ImportOptions) -> Self {
        Self {
            home_replies: Replies::new(placement),
            hints: WriteHints::default(),
            version: record.version,
            checksum: record.checksum,
            is_tombstone: record.is_tombstone(),
            options,
        }
    }

    /// Sends the record to all connected home replicas.
    pub fn start(&mut self, reachability: ReachabilityFn<'_>) -> SmallVec<[WriteToSend; 4]> {
        self.home_replies
            .send_to_home_replicas(reachability)
            .into_iter()
            .map(|to| WriteToSend::Write { to })
            .collect()
    }

    /// Handles a home replica's reply.
    pub fn on_write_reply(
        &mut self,
        from: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.home_replies.on_reply(from, self.classify(reply));
        self.send_to_fallbacks(reachability)
    }

    fn classify(&self, result: &ReplicaResult) -> Reply<ImportReply> {
        let reply = match result {
            Ok(ReplicaReply::Stored { replaced }) => match replaced {
                None => ImportReply::Inserted,
                Some(old) if old.version == self.version => self.compare_content(old),
                Some(old) if old.tombstone => ImportReply::ReplacedTombstone,
                Some(_) => ImportReply::ReplacedValue,
            },
            Ok(ReplicaReply::Superseded { by }) if by.version == self.version => {
                self.compare_content(by)
            }
            Ok(ReplicaReply::Superseded { .. }) => ImportReply::Superseded,
            Ok(ReplicaReply::BelowFloor { .. }) => ImportReply::BelowFloor,
            other => return Reply::from_failure(other),
        };
        Reply::Given(reply)
    }

    /// Compares the record with one of the same version. Two tombstones of one version are the same
    /// deletion, even if they were written at different times.
    fn compare_content(&self, existing: &RecordSummary) -> ImportReply {
        let is_identical =
            existing.checksum == self.checksum || (existing.tombstone && self.is_tombstone);
        if is_identical { ImportReply::Identical } else { ImportReply::Conflicting }
    }

    /// Handles a fallback's reply.
    pub fn on_hint_reply(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.hints.on_reply(from, target, true, reply);
        self.send_to_fallbacks(reachability)
    }

    /// Handles home replicas that have timed out.
    pub fn on_replica_timeout(
        &mut self,
        timed_out: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.home_replies.mark_overdue(|node| timed_out.contains(&node));
        self.send_to_fallbacks(reachability)
    }

    pub fn state(&self) -> ImportState {
        // Wait for every responsive replica, because any of them may report that the key was
        // purged.
        if self.home_replies.any(|reply| *reply == Reply::Pending) {
            return ImportState::Waiting;
        }
        if self.home_replies.state() == QuorumState::Met {
            return self.decide();
        }

        // Without a majority of the home replicas, hints may still complete the quorum.
        let home_has_record = |node| self.home_replies.get(node).is_some_and(has_record);
        let hints = |group: Group<'_>| {
            let fallback = group.fallback.into_iter();
            self.hints.count_holders(group, fallback, |hint| hint.is_stored, home_has_record)
        };
        if self.may_send_hints() && self.home_replies.meets_with(Level::Quorum, has_record, hints) {
            return ImportState::Decided(self.stored_or_unchanged());
        }
        if self.home_replies.any(Reply::may_still_arrive)
            || self.hints.awaited_holders().next().is_some()
        {
            return ImportState::Waiting;
        }

        // A retry is pointless if the permanent rejections alone rule out a majority.
        let may_succeed_later = self
            .home_replies
            .meets_level(Level::Quorum, |reply| permanent_refusal(reply).is_none());
        match self.home_replies.iter().find_map(|(_, reply)| permanent_refusal(reply)) {
            Some(refusal) if !may_succeed_later => ImportState::Refused(refusal),
            _ => ImportState::Failed,
        }
    }

    /// Decides the outcome once a majority of the home replicas has replied.
    fn decide(&self) -> ImportState {
        if self.has_reply(ImportReply::Superseded) {
            return ImportState::Decided(ImportVerdict::Older { take_back: false });
        }

        let created_key =
            self.has_reply(ImportReply::Inserted) || self.has_reply(ImportReply::ReplacedTombstone);
        let take_back =
            created_key || (self.options.planted && self.has_reply(ImportReply::Identical));
        if self.has_reply(ImportReply::BelowFloor)
            && (take_back || !self.home_replies.meets_level(Level::Quorum, has_record))
        {
            return ImportState::Decided(ImportVerdict::Older { take_back });
        }

        if self.has_reply(ImportReply::Conflicting) {
            ImportState::ValueConflict
        } else {
            ImportState::Decided(self.stored_or_unchanged())
        }
    }

    /// Returns `Stored` if this attempt wrote a record that a majority did not already have.
    fn stored_or_unchanged(&self) -> ImportVerdict {
        let majority_had_it = self
            .home_replies
            .meets_level(Level::Quorum, |reply| *reply == Reply::Given(ImportReply::Identical));
        if self.has_stored() && !majority_had_it {
            ImportVerdict::Stored
        } else {
            ImportVerdict::Unchanged
        }
    }

    /// Whether a replica is known to have stored the record in this attempt.
    pub fn has_stored(&self) -> bool {
        [ImportReply::Inserted, ImportReply::ReplacedTombstone, ImportReply::ReplacedValue]
            .into_iter()
            .any(|reply| self.has_reply(reply))
    }

    fn has_reply(&self, reply: ImportReply) -> bool {
        self.home_replies.received().any(|(_, given)| *given == reply)
    }

    pub fn placement(&self) -> &Placement {
        &self.home_replies.placement
    }

    /// Returns the home replicas that have the record.
    pub fn acked(&self) -> Vec<NodeNum> {
        self.home_replies.iter().filter(|(_, reply)| has_record(reply)).map(|(n, _)| n).collect()
    }

    /// Returns each home replica that lacks the record, and why.
    pub fn failures(&self) -> Vec<(NodeNum, ReplyError)> {
        self.home_replies.failures(|_, reply| reply.error())
    }

    /// Whether all failures so far were caused by full disks.
    pub fn failed_only_from_full_disks(&self) -> bool {
        self.home_replies.failed_only_from_full_disks(has_record)
    }

    /// Whether it is safe to send hints. The record must be recent, at least one home replica must
    /// have stored it, and no home replica may have rejected it permanently.
    fn may_send_hints(&self) -> bool {
        let forbids = |reply: &Reply<ImportReply>| match reply {
            Reply::Given(given) => given.error().is_some(),
            reply => permanent_refusal(reply).is_some(),
        };
        self.options.hints && self.home_replies.any(has_record) && !self.home_replies.any(forbids)
    }

    /// Sends hints for unresponsive home replicas, if the remaining ones are too few for a
    /// majority.
    fn send_to_fallbacks(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let mut requests = SmallVec::new();
        if !self.may_send_hints() {
            return requests;
        }

        let may_have_record = |reply: &Reply<_>| has_record(reply) || *reply == Reply::Pending;
        for group in self.home_replies.placement.groups() {
            let Some(to) = group.fallback else { continue };
            let is_needed = self.home_replies.falls_short(group, Level::Quorum, may_have_record);
            let is_usable =
                !self.hints.has_refused(to) && reachability(to) == Reachability::Reachable;
            if !is_needed || !is_usable {
                continue;
            }

            for target in self.home_replies.missing_homes(group) {
                let is_same = |hint: &WriteHint| hint.target == target && hint.holder == to;
                if !self.hints.sent_hints.iter().any(is_same) {
                    self.hints.sent_hints.push(WriteHint::sent(target, to, true));
                    requests.push(WriteToSend::Hint { to, target, counted: true });
                }
            }
        }
        requests
    }
}
