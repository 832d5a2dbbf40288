//! Applies the operations of a ballot to its base, one after the other.
//!
//! Each write gets a version of its own, and each condition is judged on the write before it. Only
//! the last record is stored.

use a3_types::{
    Edit, Hlc, IdempotencyHistory, IdempotencyRecord, IdempotentResult, Proposal, Record,
    ReplyError, Update, Verdict, Version, read_counter,
};

use super::ProposerMachine;
use crate::peers::median_clock::MedianTime;
use crate::register::promised_state::PromisedState;
use crate::register::results::NextResults;

/// The effect of all operations. It counts only if it is chosen.
pub(super) struct Decision {
    /// The record afterwards. An expired value is its tombstone here.
    pub(super) current: Option<Record>,
    pub(super) has_written: bool,
    pub(super) recent: IdempotencyHistory,
    pub(super) verdicts: Vec<Verdict>,
}

impl ProposerMachine {
    pub(super) fn decide(&mut self, state: &PromisedState<'_>, now: MedianTime) -> Decision {
        let expired = state.base().and_then(|r| r.end_by(now.earlier, &self.key));
        let mut current = expired.or_else(|| state.base().cloned());
        let base_version = current.as_ref().map(|record| record.version);
        let ttl_from = *self.ttl_from.get_or_insert(now.later);
        let until_ms = self.results_kept_ms.map_or(0, |kept_ms| now.later.ms() + kept_ms);
        let mut results = NextResults::new(state, now.earlier);
        let mut capacity_left = results.capacity_left();
        let decide_one = |(index, proposal): (usize, &Proposal)| {
            let request = proposal.idempotency;
            let first = request.and_then(|request| results.find(request.key));
            match first {
                _ if self.withdrawn.contains(&index) => return Verdict::Conflict,
                Some(first) if Some(first.request) == request => return repeated(&first),
                _ if self.is_in_doubt(index, state) => return self.unknown(),
                Some(_) => return Verdict::KeyReused,
                None if request.is_some() && capacity_left == 0 => {
                    return self.without_capacity(state);
                }
                None => {}
            }
            let verdict = self.apply(proposal, &mut current, state, ttl_from);
            if let Some(result) = result_of(proposal, &verdict, until_ms) {
                results.add(result);
                capacity_left -= 1;
            }
            verdict
        };
        let verdicts = self.proposals.iter().enumerate().map(decide_one).collect();
        let has_written = current.as_ref().map(|record| record.version) != base_version;
        Decision { current, has_written, recent: results.finish(), verdicts }
    }

    /// Replaces the current record if the condition is true.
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
        let previous =
            current.as_ref().map_or(state.floor_version.max(self.base_version), |r| r.version);
        let previous = previous.max(self.base_after_loss);
        let Some(version) = previous.conditional() else { return Verdict::Exhausted };
        // This clock may lag behind that of the base. A later state must not look older.
        let written = current.as_ref().map_or(self.written, |r| r.written.max(self.written));
        let written = written.max(version.hlc);
        let created = live.is_none();
        let expires_at_ms = content.expires_at_ms();
        let value = proposal.edit.value_to_report(&content);
        *current = Some(Record::seal(&self.key, version, written, content));
        Verdict::Applied { version, created, expires_at_ms, value, acked: Vec::new() }
    }

    fn without_capacity(&self, state: &PromisedState<'_>) -> Verdict {
        let failed = state.promises.iter().map(|(node, _)| (*node, ReplyError::TooManyResults));
        Verdict::Unavailable {
            required: self.required(),
            acked: Vec::new(),
            failed: failed.collect(),
        }
    }
}

/// Returns the result that retries of this request will get.
fn result_of(proposal: &Proposal, verdict: &Verdict, until_ms: u64) -> Option<IdempotencyRecord> {
    let request = proposal.idempotency?;
    let adds = matches!(proposal.edit, Edit::Update { update: Update::Add(_), .. });
    let (answer, version) = match verdict {
        Verdict::Applied { version, created, value: Some(sum), .. } if adds => {
            (IdempotentResult::Added { created: *created, sum: read_counter(sum)? }, *version)
        }
        Verdict::Applied { version, created: true, .. } => (IdempotentResult::Created, *version),
        Verdict::Applied { version, .. } => (IdempotentResult::Replaced, *version),
        Verdict::ConditionFailed { current } => {
            let live = current.as_ref().filter(|record| !record.is_tombstone());
            (IdempotentResult::ConditionFailed, live.map_or_else(Version::default, |r| r.version))
        }
        Verdict::Unfit { error, .. } => (IdempotentResult::Unfit(*error), Version::default()),
        _ => return None,
    };
    Some(IdempotencyRecord { request, answer, version, until_ms })
}

fn repeated(first: &IdempotencyRecord) -> Verdict {
    let version = first.version;
    let applied = |created, value| Verdict::Applied {
        version,
        created,
        expires_at_ms: None,
        value,
        acked: Vec::new(),
    };
    match first.answer {
        IdempotentResult::Created => applied(true, None),
        IdempotentResult::Replaced => applied(false, None),
        IdempotentResult::Added { created, sum } => applied(created, Some(sum.to_string().into())),
        IdempotentResult::Unfit(error) => Verdict::Unfit { error, expires_at_ms: None },
        IdempotentResult::ConditionFailed => {
            Verdict::FailedBefore { version: Some(version).filter(|v| *v != Version::default()) }
        }
    }
}
