//! The import state machine: writes one record to all home replicas, under the version that it
//! already has.
//!
//! An import is never restamped: newer rows and purge floors decide whether the record is stored. A
//! record from an export may be years old, so it needs rules that other writes do not need:
//!
//! - **The same version with another content stops the import.** Two clusters may continue from one
//!   export. A conditional write then gets the same version in both, with different contents. The
//!   greater checksum would stay, so the import could replace an acknowledged write without a new
//!   ETag. So the driver first reads at quorum, and writes only if nothing as new is there. If a
//!   home replica nevertheless has or had another content, the result is *differs*, unless the
//!   record is older. No hint is left then.
//! - **A newer version stops the import.** If one replica stored the record and another has a newer
//!   version, the result is *older*. Anti-entropy copies the newer version to both.
//! - **Home replicas check their floors before a hint is left.** Reads use hints without a check of
//!   the home replica's floor. So a hint is left only if a home replica has the record, and none
//!   reports its floor or a newer version. Hints are left only if acknowledgements alone are no
//!   majority, and they count. Other missing copies are left to anti-entropy.
//! - **Old records get no hints** ([`ImportTerms::hints`]). Before a floor is raised, all hints
//!   that it covers are delivered. Other writes leave none later, because a floor is further in the
//!   past than any write takes. The hint of an old record could come later and be rejected below
//!   the floor, and a counted copy would be lost. So an old record needs a majority of home
//!   replicas.
//! - **Purged records stay deleted.** A floor covers a record by its version and the time of its
//!   write. All home replicas have the same floor, except while it is being raised. Then some may
//!   store the record and others reject it, and anti-entropy cannot repair this difference. So the
//!   state machine waits for *all* home replicas that reply within their timeouts. One replica may
//!   reject a record that another one, without a value, has just stored. Then the result is *older*
//!   with `take_back` ([`ImportVerdict::Older`]), and the driver writes a newer tombstone over the
//!   record. No floor covers this tombstone, and every later write supersedes it. Records from
//!   before the import are never removed, but those of its earlier attempts are
//!   ([`ImportTerms::planted`]).
//! - **A record that a majority already had stays.** A replica that rejects it below its floor has
//!   lost its row.
//!
//! Imported records must not disturb a floor that is being raised:
//! - A purge never drops a *value*. If a floor rejects it, the rule for purged records applies.
//! - A purge could drop an old *tombstone* that reached some replicas after they were compared. If
//!   the others did not have it yet, the deleted value would return. So an imported tombstone gets
//!   the time of the import (`a3_node::kv::coordinator::import`) and stays for a whole grace
//!   period.
//!
//! Caveats:
//! - A home replica that times out while a floor is raised may later reject a record that the
//!   others stored. Their copies then differ until the key is written again.
//! - A conditional write between the driver's read and the import may take the same version with
//!   another content. The copies converge by checksum, and the import reports *differs* if it sees
//!   this.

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
use super::{Reachability, ReachabilityOf, WriteToSend};
use crate::topology::ring::{Placement, WriteSet};

/// The maximum age of a record for which hints are left, in milliseconds. An import retries a
/// record for about as long. The seal of a purge is much older
/// ([`crate::repair::purge::seal_age_ms`]).
pub(super) const HINTED_AGE_MS_MAX: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportVerdict {
    /// A majority has the record and did not have it before.
    Stored,
    /// A majority already had exactly this version.
    Unchanged,
    /// A newer version is there, or was there and has been purged. `take_back`: some replica stored
    /// the record, others will never accept it, and it must be removed.
    Older { take_back: bool },
}

/// Facts about a record that are known before the home replicas are asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportTerms {
    /// The record is so recent that fallbacks may store hints for it.
    pub hints: bool,
    /// No majority had more than a tombstone, but an earlier attempt may have stored the record
    /// since.
    pub planted: bool,
}

impl ImportTerms {
    /// Returns the terms for a record that was written at this time.
    pub fn at(written: Hlc, now_ms: u64, planted: bool) -> Self {
        Self { hints: written.ms().saturating_add(HINTED_AGE_MS_MAX) >= now_ms, planted }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportState {
    Waiting,
    Decided(ImportVerdict),
    /// The replicas reject this record, and would reject it again.
    Refused(Refusal),
    /// A replica has or had another content under this version.
    Differs,
    /// No majority is reachable now.
    Failed,
}

/// The reply of one home replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ImportReply {
    /// The record was stored, and there was no row before.
    New,
    /// The record replaced a tombstone.
    Revived,
    /// The record replaced an older value.
    Over,
    /// The replica already had the record.
    Same,
    /// The replica has another content under this version, or had it until the record replaced it.
    Other,
    /// The replica has a newer version.
    Greater,
    /// The replica has no row, and the record may have been purged.
    Below,
}

impl ImportReply {
    /// Returns the reason if the replica does not have the record.
    fn error(self) -> Option<ReplyError> {
        match self {
            ImportReply::New | ImportReply::Revived | ImportReply::Over | ImportReply::Same => None,
            ImportReply::Other => Some(ReplyError::OtherValue),
            ImportReply::Greater => Some(ReplyError::NewerVersion),
            ImportReply::Below => Some(ReplyError::BelowFloor),
        }
    }
}

fn has_record(reply: &Reply<ImportReply>) -> bool {
    matches!(reply, Reply::Given(given) if given.error().is_none())
}

/// Returns the reason if the replica rejects the record itself, and would reject it again.
fn rejection(reply: &Reply<ImportReply>) -> Option<Refusal> {
    let Reply::Failed(ReplyError::Refused(refusal)) = reply else { return None };
    let is_final =
        matches!(refusal, Refusal::ClockSkew { .. } | Refusal::TooLarge { .. } | Refusal::Corrupt);
    is_final.then_some(*refusal)
}

/// The state of the import of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportMachine {
    homes: Replies<ImportReply>,
    hints: WriteHints,
    version: Version,
    checksum: u64,
    tombstone: bool,
    terms: ImportTerms,
}

impl ImportMachine {
    pub fn new(placement: Arc<Placement>, record: &Record, terms: ImportTerms) -> Self {
        let version = record.version;
        let checksum = record.checksum;
        let tombstone = record.is_tombstone();
        let homes = Replies::new(placement);
        let hints = WriteHints::default();
        Self { homes, hints, version, checksum, tombstone, terms }
    }

    /// Sends the record to all connected home replicas.
    pub fn start(&mut self, reachability: ReachabilityOf<'_>) -> SmallVec<[WriteToSend; 4]> {
        self.homes
            .ask_home_replicas(reachability)
            .into_iter()
            .map(|to| WriteToSend::Write { to })
            .collect()
    }

    /// Handles a home replica's reply.
    pub fn on_write(
        &mut self,
        from: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let reply =
            match reply {
                Ok(ReplicaReply::Stored { replaced: None }) => Reply::Given(ImportReply::New),
                Ok(
                    ReplicaReply::Stored { replaced: Some(by) } | ReplicaReply::Superseded { by },
                ) if by.version == self.version => Reply::Given(self.equal(by)),
                Ok(ReplicaReply::Stored { replaced: Some(by) }) if by.tombstone => {
                    Reply::Given(ImportReply::Revived)
                }
                Ok(ReplicaReply::Stored { replaced: Some(_) }) => Reply::Given(ImportReply::Over),
                Ok(ReplicaReply::Superseded { .. }) => Reply::Given(ImportReply::Greater),
                Ok(ReplicaReply::BelowFloor { .. }) => Reply::Given(ImportReply::Below),
                other => Reply::failed(other),
            };
        self.homes.on_reply(from, reply);
        self.ask_fallbacks(reachability)
    }

    /// Compares the record with one of the same version. Two tombstones of one version are the same
    /// deletion, even if they were written at different times.
    fn equal(&self, by: &RecordSummary) -> ImportReply {
        let alike = by.checksum == self.checksum || (by.tombstone && self.tombstone);
        if alike { ImportReply::Same } else { ImportReply::Other }
    }

    /// Handles a fallback's reply.
    pub fn on_hint(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.hints.on_reply(from, target, true, reply);
        self.ask_fallbacks(reachability)
    }

    /// Handles the timeout of these home replicas.
    pub fn on_silence(
        &mut self,
        silent: &[NodeNum],
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.homes.on_silence(|node| silent.contains(&node));
        self.ask_fallbacks(reachability)
    }

    pub fn state(&self) -> ImportState {
        if self.homes.any(|reply| *reply == Reply::Silent) {
            return ImportState::Waiting;
        }
        if self.homes.state() == QuorumState::Met {
            return self.definite_state();
        }
        let home_has_record = |node| self.homes.get(node).is_some_and(has_record);
        let hints = |set: &WriteSet| self.hints.disks(set, |hint| hint.kept, home_has_record);
        if self.may_leave_hints() && self.homes.meets_with(Level::Quorum, has_record, hints) {
            return ImportState::Decided(self.stored_or_unchanged());
        }
        if self.homes.any(Reply::is_open) || self.hints.is_open() {
            return ImportState::Waiting;
        }
        match self.homes.iter().find_map(|(_, reply)| rejection(reply)) {
            Some(refusal)
                if !self.homes.meets(Level::Quorum, |reply| rejection(reply).is_none()) =>
            {
                ImportState::Refused(refusal)
            }
            _ => ImportState::Failed,
        }
    }

    /// Returns the state after a majority has replied.
    fn definite_state(&self) -> ImportState {
        let fresh = self.any(ImportReply::New) || self.any(ImportReply::Revived);
        let take_back = fresh || (self.terms.planted && self.any(ImportReply::Same));
        if self.any(ImportReply::Greater) {
            return ImportState::Decided(ImportVerdict::Older { take_back: false });
        }
        if self.any(ImportReply::Below)
            && (take_back || !self.homes.meets(Level::Quorum, has_record))
        {
            return ImportState::Decided(ImportVerdict::Older { take_back });
        }
        if self.any(ImportReply::Other) {
            ImportState::Differs
        } else {
            ImportState::Decided(self.stored_or_unchanged())
        }
    }

    /// Returns whether the record is new on its majority.
    fn stored_or_unchanged(&self) -> ImportVerdict {
        let same =
            self.homes.meets(Level::Quorum, |reply| *reply == Reply::Given(ImportReply::Same));
        if self.has_stored() && !same { ImportVerdict::Stored } else { ImportVerdict::Unchanged }
    }

    /// Whether a replica is known to have stored the record in this attempt.
    pub fn has_stored(&self) -> bool {
        [ImportReply::New, ImportReply::Revived, ImportReply::Over]
            .into_iter()
            .any(|reply| self.any(reply))
    }

    fn any(&self, reply: ImportReply) -> bool {
        self.homes.given().any(|(_, given)| *given == reply)
    }

    pub fn placement(&self) -> &Placement {
        &self.homes.placement
    }

    /// Returns the home replicas that have the record.
    pub fn acked(&self) -> Vec<NodeNum> {
        self.homes.iter().filter(|(_, reply)| has_record(reply)).map(|(n, _)| n).collect()
    }

    /// Returns the home replicas without the record, with the reasons.
    pub fn failed(&self) -> Vec<(NodeNum, ReplyError)> {
        self.homes.failed(|_, reply| reply.error())
    }

    /// Whether every home replica without the record reported a full disk, or is about to reply.
    pub fn disks_full(&self) -> bool {
        self.homes.disks_full(has_record)
    }

    /// Whether hints may be left: the record is recent, a home replica has it, and no reply forbids
    /// it.
    fn may_leave_hints(&self) -> bool {
        let forbids = |reply: &Reply<ImportReply>| match reply {
            Reply::Given(given) => given.error().is_some(),
            reply => rejection(reply).is_some(),
        };
        self.terms.hints && self.homes.any(has_record) && !self.homes.any(forbids)
    }

    /// Sends hints for home replicas that are unreachable or timed out, if the others are no
    /// majority.
    fn ask_fallbacks(&mut self, reachability: ReachabilityOf<'_>) -> SmallVec<[WriteToSend; 4]> {
        let mut requests = SmallVec::new();
        let enough =
            self.homes.meets(Level::Quorum, |reply| has_record(reply) || *reply == Reply::Silent);
        if enough || !self.may_leave_hints() {
            return requests;
        }
        let has_hint = |n: NodeNum| self.hints.sent.iter().any(|hint| hint.target == n);
        let targets = self
            .homes
            .iter()
            .filter(|(n, reply)| reply.needs_fallback() && !has_hint(*n))
            .map(|(n, _)| n);
        for target in targets.collect::<SmallVec<[NodeNum; 4]>>() {
            let free = |n: &NodeNum| {
                !self.hints.has_refused(*n) && !self.hints.sent.iter().any(|hint| hint.holder == *n)
            };
            let holder = self
                .placement()
                .fallbacks
                .iter()
                .copied()
                .find(|n| free(n) && reachability(*n) == Reachability::Reachable);
            let Some(to) = holder else { break };
            self.hints.sent.push(WriteHint { target, holder: to, counted: true, kept: false });
            requests.push(WriteToSend::Hint { to, target, counted: true });
        }
        requests
    }
}
