//! Metrics for conditional writes.

use a3_ports::metrics::{self, Counter};
use a3_types::Verdict;

const VERDICT_NAMES: [&str; 8] = [
    "applied",
    "condition_failed",
    "key_reused",
    "conflict",
    "exhausted",
    "unavailable",
    "unknown",
    "unfit",
];

metrics::table! {
    VERDICTS: Counter = "a3_conditional_verdicts_total",
        "Conditional writes that clients sent to this node, by result.", verdict: &VERDICT_NAMES;
    PROPOSALS_FORWARDED: Counter = "a3_conditional_forwarded_total",
        "Conditional writes forwarded to the key's proposer.";
    BALLOTS: Counter = "a3_register_ballots_total",
        "Paxos ballots started by this node. If ballots far outnumber conditional writes, \
         proposers are competing for the same keys.";
}

#[derive(Debug)]
pub(super) struct Metrics {
    verdicts: [Counter; VERDICT_NAMES.len()],
    pub(super) forwarded_proposals: Counter,
    pub(super) ballots: Counter,
}

impl Metrics {
    pub(super) fn new() -> Self {
        let verdict = |name| metrics::counter(VERDICTS, &[("verdict", name)]);
        Self {
            verdicts: VERDICT_NAMES.map(verdict),
            forwarded_proposals: metrics::counter(PROPOSALS_FORWARDED, &[]),
            ballots: metrics::counter(BALLOTS, &[]),
        }
    }

    pub(super) fn record_verdict(&self, verdict: &Verdict) {
        let index = match verdict {
            Verdict::Applied { .. } => 0,
            Verdict::ConditionFailed { .. } | Verdict::FailedBefore { .. } => 1,
            Verdict::IdempotencyKeyReused => 2,
            Verdict::Conflict => 3,
            Verdict::VersionsExhausted => 4,
            Verdict::Unavailable { .. } => 5,
            Verdict::Unknown { .. } => 6,
            Verdict::Unfit { .. } => 7,
            Verdict::MustWait { .. } => return,
        };
        self.verdicts[index].increment(1);
    }
}
