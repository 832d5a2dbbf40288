//! Applies a batch of operations to the key's current record, one after the other.
//!
//! Each write gets its own version, and each condition sees the effect of the previous write. Only
//! the final record is stored.

use a3_types::{
    Edit, Hlc, IdempotencyHistory, IdempotencyId, IdempotencyRecord, IdempotentResult, Proposal,
    Record, ReplyError, Update, Verdict, Version, read_counter,
};

use super::ProposerMachine;
use crate::peers::median_clock::MedianTime;
use crate::register::promised_state::PromisedState;
use crate::register::results::ResultHistoryBuilder;

/// The combined effect of a batch of operations. It is tentative until a majority has accepted it.
pub(super) struct Decision {
    /// The resulting record. An expired value has been replaced by its tombstone.
    pub(super) current_record: Option<Record>,
    pub(super) has_written: bool,
    pub(super) recent_results: IdempotencyHistory,
    pub(super) verdicts: Vec<Verdict>,
}

impl ProposerMachine {
    pub(super) fn decide(&mut self, state: &PromisedState<'_>, now: MedianTime) -> Decision {
        let expiry_tombstone =
            state.base_record().and_then(|r| r.tombstone_if_expired(now.earlier, &self.key));
        let mut current_record = expiry_tombstone.or_else(|| state.base_record().cloned());
        let base_version = current_record.as_ref().map(|record| record.version);

        let ttl_from = *self.ttl_starts_at.get_or_insert(now.later);
        let until_ms = now.later.ms() + self.context.result_retention_ms;
        let mut results = ResultHistoryBuilder::new(state, now.earlier);
        let mut capacity_left = results.capacity_left();

        let mut verdicts = Vec::with_capacity(self.proposals.len());
        for proposal in &self.proposals {
            if let Some(verdict) = self.early_verdict(&verdicts, state, &results, capacity_left) {
                verdicts.push(verdict);
                continue;
            }

            let verdict = self.apply(proposal, &mut current_record, state, ttl_from);
            if let Some(result) = idempotency_record(proposal, &verdict, until_ms) {
                results.add(result);
                capacity_left -= 1;
            }
            verdicts.push(verdict);
        }

        let has_written = current_record.as_ref().map(|record| record.version) != base_version;
        Decision { current_record, has_written, recent_results: results.finish(), verdicts }
    }

    /// Given the batch's final verdicts, returns those that another ballot would give to retries of
    /// its requests. A request is left out unless its result has been chosen and written.
    pub fn retry_verdicts(&self, verdicts: &[Verdict]) -> Vec<(IdempotencyId, Verdict)> {
        let results = self.proposals.iter().zip(verdicts);
        results
            .filter_map(|(proposal, verdict)| {
                Some((proposal.idempotency?, retry_verdict(proposal, verdict)?))
            })
            .collect()
    }

    /// Returns a verdict if the operation that follows the `earlier` ones must not be evaluated, for
    /// example because it is a retry.
    fn early_verdict(
        &self,
        earlier: &[Verdict],
        state: &PromisedState<'_>,
        results: &ResultHistoryBuilder<'_, '_>,
        capacity_left: usize,
    ) -> Option<Verdict> {
        let index = earlier.len();
        if self.expired_operations.contains(&index) {
            return Some(Verdict::Conflict);
        }

        let request = self.proposals[index].idempotency;
        let earlier_result = request.and_then(|request| results.find(request.key));
        if let Some(result) = &earlier_result
            && Some(result.request) == request
        {
            return Some(replay_verdict(result));
        }

        if self.is_outcome_unknown(index, state) {
            Some(self.unknown_verdict())
        } else if self.is_overtaken(state, earlier) {
            Some(Verdict::Conflict)
        } else if earlier_result.is_some() {
            Some(Verdict::IdempotencyKeyReused)
        } else if request.is_some() && capacity_left == 0 {
            Some(self.too_many_results_verdict(state))
        } else {
            None
        }
    }

    /// Evaluates the operation's condition. If it holds, makes the new record the current one.
    fn apply(
        &self,
        proposal: &Proposal,
        current: &mut Option<Record>,
        state: &PromisedState<'_>,
        ttl_from: Hlc,
    ) -> Verdict {
        let live = current.as_ref().filter(|record| !record.is_tombstone());
        if !proposal.applies_to(live) {
            return Verdict::ConditionFailed { current: current.clone() };
        }

        let content = match proposal.edit.apply(live, ttl_from) {
            Ok(content) => content,
            Err(error) => {
                let expires_at_ms = live.and_then(Record::expires_at_ms);
                return Verdict::Unfit { error, expires_at_ms };
            }
        };

        // The new version must exceed any that the key has had, even a purged or lost one.
        let previous = current
            .as_ref()
            .map_or(state.floor_version.max(self.context.base_version), |r| r.version);
        let previous = previous.max(self.base_version_after_data_loss);
        let Some(version) = previous.next_conditional() else { return Verdict::VersionsExhausted };

        // Keep write times monotonic, even if our clock is behind the previous writer's.
        let written = current.as_ref().map_or(self.written_at, |r| r.written.max(self.written_at));
        let written = written.max(version.hlc);

        let created = live.is_none();
        let expires_at_ms = content.expires_at_ms();
        let value = proposal.edit.value_to_report(&content);
        *current = Some(Record::new(&self.key, version, written, content));
        Verdict::Applied { version, created, expires_at_ms, value, acked: Vec::new() }
    }

    fn too_many_results_verdict(&self, state: &PromisedState<'_>) -> Verdict {
        let failed = state.promises.iter().map(|(node, _)| (*node, ReplyError::TooManyResults));
        Verdict::Unavailable {
            required: self.quorum_size(),
            acked: Vec::new(),
            failed: failed.collect(),
        }
    }
}

/// Returns the result that retries of this request will get.
fn idempotency_record(
    proposal: &Proposal,
    verdict: &Verdict,
    until_ms: u64,
) -> Option<IdempotencyRecord> {
    let request = proposal.idempotency?;

    let (answer, version) = match verdict {
        Verdict::Applied { version, created, value, .. } => {
            (applied_result(&proposal.edit, *created, value.as_deref())?, *version)
        }
        Verdict::ConditionFailed { current } => {
            let live = current.as_ref().filter(|record| !record.is_tombstone());
            (IdempotentResult::ConditionFailed, live.map_or_else(Version::default, |r| r.version))
        }
        Verdict::Unfit { error, .. } => (IdempotentResult::Unfit(*error), Version::default()),
        _ => return None,
    };
    Some(IdempotencyRecord { request, answer, version, until_ms })
}

/// Returns what to store about an applied edit. A retry reports only what is stored here, and a
/// merged document would be too large.
fn applied_result(edit: &Edit, created: bool, value: Option<&[u8]>) -> Option<IdempotentResult> {
    match edit {
        Edit::Update { update: Update::Add(_), .. } => {
            Some(IdempotentResult::Added { created, sum: read_counter(value?)? })
        }
        Edit::Update { update: Update::Replace { .. } | Update::Merge { .. }, .. }
        | Edit::Write(_)
        | Edit::Touch { .. } => {
            Some(if created { IdempotentResult::Created } else { IdempotentResult::Replaced })
        }
    }
}

fn retry_verdict(proposal: &Proposal, original: &Verdict) -> Option<Verdict> {
    // This request was a retry itself.
    if let Verdict::FailedBefore { .. } = original {
        return Some(original.clone());
    }

    let mut verdict = replay_verdict(&idempotency_record(proposal, original, 0)?);
    if let Verdict::Applied { acked: replicas, .. } = original
        && let Verdict::Applied { acked, .. } = &mut verdict
    {
        acked.clone_from(replicas);
    }
    Some(verdict)
}

/// Rebuilds the original verdict for a retried request.
fn replay_verdict(original: &IdempotencyRecord) -> Verdict {
    let version = original.version;
    let applied = |created, value| Verdict::Applied {
        version,
        created,
        expires_at_ms: None,
        value,
        acked: Vec::new(),
    };

    match original.answer {
        IdempotentResult::Created => applied(true, None),
        IdempotentResult::Replaced => applied(false, None),
        IdempotentResult::Added { created, sum } => applied(created, Some(sum.to_string().into())),
        IdempotentResult::Unfit(error) => Verdict::Unfit { error, expires_at_ms: None },
        IdempotentResult::ConditionFailed => {
            Verdict::FailedBefore { version: Some(version).filter(|v| *v != Version::default()) }
        }
    }
}
