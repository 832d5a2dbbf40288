//! The driver for the retry of a plain write. [`a3_protocol::quorum::retry`] has the rule.

use a3_protocol::quorum::prior::PriorVersions;
use a3_protocol::quorum::retry::{Retry, RetryDecision};
use a3_protocol::topology::ring::Ring;
use a3_types::{Hlc, Level, Record};

use super::Coordinator;
use crate::kv::request::{Failure, FailureKind, Outcome, Put};

impl Put {
    /// Whether this write looks for its earlier attempts. At `one`, it may reach no home replica,
    /// and is not ordered with conditional writes anyway.
    pub(super) fn is_guarded_retry(&self) -> bool {
        self.first_attempt_ms.is_some() && self.level != Level::One
    }
}

impl Coordinator {
    /// Returns the record of an earlier attempt, if the write is a retry that can complete one.
    ///
    /// # Errors
    /// Fails if a conditional write may build on an earlier attempt.
    pub(super) fn find_earlier_attempt(
        &self,
        ring: &Ring,
        put: &Put,
        prior: &PriorVersions,
    ) -> Result<Option<Record>, Failure> {
        let Some(first_attempt_ms) = put.first_attempt_ms else { return Ok(None) };

        let now = self.parts.clock.median_time().later;
        let began_at_ms = first_attempt_ms.saturating_sub(self.greatest_clock_lag_ms(ring, now));
        let began_at = Hlc::from_ms(began_at_ms.min(now.ms()));
        let retry = Retry { key: &put.key, content: &put.content, began_at, now };

        match retry.decide(prior.newest_copy) {
            RetryDecision::WriteAgain => Ok(None),
            RetryDecision::Complete(record) => Ok(Some(record)),
            RetryDecision::Overtaken => Err(Failure {
                outcome: Some(Outcome::Unknown),
                ..Failure::unsent(FailureKind::Overtaken, put.level)
            }),
        }
    }

    /// Returns how far the slowest clock that may stamp a write is behind the cluster's time.
    fn greatest_clock_lag_ms(&self, ring: &Ring, cluster_time: Hlc) -> u64 {
        let clock = &self.parts.clock;
        let wall_ms = clock.wall_ms();
        let members = ring.topology().members.iter();
        let offsets = members.filter_map(|member| clock.offset_from_node_ms(member.node));

        offsets
            .chain([0])
            .map(|offset| cluster_time.ms().saturating_sub(wall_ms.saturating_sub_signed(offset)))
            .filter(|lag_ms| *lag_ms <= clock.skew_max_ms())
            .max()
            .unwrap_or(0)
    }
}
