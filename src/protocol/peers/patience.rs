//! Patience: a request waits longer for slow nodes than for silent ones.
//!
//! A short timeout fails healthy requests on a slow disk, and a long one keeps the client waiting
//! for a dead node. A default timeout is therefore followed by some *patience*, which ends as soon
//! as every node that still owes a reply is *silent*.
//!
//! For example, an increment on a hard disk may take 2 s. Its replicas keep answering probes, so it
//! outlasts the timeout of 1 s. If one of its two replicas is paused instead, it fails after 1 s.

use std::ops::{Add, Sub};
use std::time::Duration;

use a3_types::{Degradation, NodeNum, ProposalTimeout};

/// How much longer than its default timeout a request waits for nodes that are not silent.
pub const PATIENCE: Duration = Duration::from_secs(4);
/// A shorter timeout asks for quick failures, so it gets no patience.
const PATIENT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// A node is silent once it has ignored a probe for this long, plus two round trips.
pub const SILENCE_MIN: Duration = Duration::from_millis(500);

/// Returns the patience that goes with a configured timeout.
pub fn patience_for(configured_timeout: Duration) -> Duration {
    if configured_timeout >= PATIENT_TIMEOUT_MIN { PATIENCE } else { Duration::ZERO }
}

/// How long a request may take. A plain [`Duration`] converts to an exact timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeout {
    pub duration: Duration,
    pub patience: Duration,
}

impl From<Duration> for Timeout {
    fn from(duration: Duration) -> Self {
        Self { duration, patience: Duration::ZERO }
    }
}

impl Timeout {
    pub fn starting_at<T: Add<Duration, Output = T>>(self, start: T) -> Deadline<T> {
        Deadline { at: start + self.duration, patience: self.patience, client_leaves_at: None }
    }
}

/// When a request stops waiting, on a clock whose readings have the type `T`. A plain reading
/// converts to an exact deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline<T> {
    /// When the timeout expires, and patience begins.
    pub at: T,
    pub patience: Duration,
    /// When the client stops waiting, if it has said so. A conditional write goes on after that,
    /// because a retry can reuse its result.
    pub client_leaves_at: Option<T>,
}

impl<T> From<T> for Deadline<T> {
    fn from(at: T) -> Self {
        Self { at, patience: Duration::ZERO, client_leaves_at: None }
    }
}

impl<T: Copy + Ord + Add<Duration, Output = T> + Sub<Output = Duration>> Deadline<T> {
    /// Returns the deadline of a proposal that arrives `now`, after `transit` on its way.
    pub fn for_proposal(sent: ProposalTimeout, transit: Duration, now: T) -> Self {
        let duration = Duration::from_millis(sent.timeout_ms.into());
        let patience = Duration::from_millis(sent.patience_ms.into());
        let client_wait = sent.client_wait_ms.map(|ms| Duration::from_millis(ms.into()));

        // A coordinator that has only its patience left waits until the proposer counts as silent.
        let has_coordinator_left = transit >= duration.max(patience.min(SILENCE_MIN));
        let client_leaves_at = if has_coordinator_left {
            Some(now)
        } else {
            client_wait.map(|wait| now + wait.saturating_sub(transit))
        };
        Self { at: now + duration, patience, client_leaves_at }
    }

    /// Returns when the request stops waiting, even for nodes that are alive.
    pub fn end(self) -> T {
        self.at + self.patience
    }

    /// Whether to stop waiting. `is_hopeless` says whether the request depends on silent nodes.
    pub fn has_passed(self, now: T, is_hopeless: impl FnOnce() -> bool) -> bool {
        now >= self.end() || (now >= self.at && is_hopeless())
    }

    /// Whether the client is known to have stopped waiting by `now`.
    pub fn has_client_left(self, now: T) -> bool {
        self.client_leaves_at.is_some_and(|leaves_at| now >= leaves_at)
    }

    /// Shortens the deadline so that it ends by `limit`.
    pub fn cut_at(self, limit: T) -> Self {
        let cut = Self::between(self.at.min(limit), self.end().min(limit));
        Self { client_leaves_at: self.client_leaves_at, ..cut }
    }

    /// Shortens the deadline so that it ends by the time that the client leaves.
    pub fn cut_to_client(self) -> Self {
        self.client_leaves_at.map_or(self, |limit| self.cut_at(limit))
    }

    /// Returns a deadline that passes no earlier than either of the two.
    pub fn covering(self, other: Self) -> Self {
        Self::between(self.at.max(other.at), self.end().max(other.end()))
    }

    fn between(at: T, end: T) -> Self {
        Self { patience: end - at, ..at.into() }
    }
}

/// Why a node is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Silence {
    IgnoredProbes,
    Disconnected,
    FrozenDisk,
}

/// Says why these nodes are silent, as in "n2 and n3 ignored probes".
pub fn describe_silence(silent_nodes: &[(NodeNum, Silence)]) -> String {
    let mut causes = Vec::new();
    let mut ignoring_nodes = Vec::new();
    for (node, silence) in silent_nodes {
        match silence {
            Silence::IgnoredProbes => ignoring_nodes.push(node.to_string()),
            Silence::Disconnected => causes.push(format!("{node} is disconnected")),
            Silence::FrozenDisk => causes.push(Degradation::DiskFrozen.describe(*node)),
        }
    }

    if !ignoring_nodes.is_empty() {
        causes.push(format!("{} ignored probes", ignoring_nodes.join(" and ")));
    }
    causes.join(", and ")
}

/// Tells from probes whether a peer is silent. All times must come from the same monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SilenceDetector {
    /// When the first probe since the peer's last reply was sent.
    ignored_since: Option<Duration>,
    /// The round-trip time of the last probe. Unlike an estimate from several probes, it follows a
    /// link that has become slow at once, and forgets a stall just as quickly.
    round_trip: Duration,
    is_disk_frozen: bool,
}

impl SilenceDetector {
    pub fn on_probe_sent(&mut self, now: Duration) {
        self.ignored_since.get_or_insert(now);
    }

    /// Records a reply to any request.
    pub fn on_reply(&mut self) {
        self.ignored_since = None;
    }

    /// Records a probe's round-trip time, or `None` if it went unanswered.
    pub fn on_probe(&mut self, round_trip: Option<Duration>) {
        self.round_trip = round_trip.unwrap_or_default();
    }

    pub fn set_disk_frozen(&mut self, is_disk_frozen: bool) {
        self.is_disk_frozen = is_disk_frozen;
    }

    pub fn ignores_probes(&self, now: Duration) -> bool {
        self.ignored_since.is_some_and(|since| now >= since + SILENCE_MIN + 2 * self.round_trip)
    }

    pub fn is_silent(&self, now: Duration) -> bool {
        self.is_disk_frozen || self.ignores_probes(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn deadline(at_ms: u64, patience_ms: u64) -> Deadline<Duration> {
        Deadline { patience: ms(patience_ms), ..ms(at_ms).into() }
    }

    #[test]
    fn patience_is_spent_only_while_there_is_hope() {
        for (deadline, is_hopeless, passes_at_ms) in [
            (deadline(1_000, 4_000), false, 5_000),
            (deadline(1_000, 4_000), true, 1_000),
            (ms(5_000).into(), true, 5_000),
        ] {
            let has_passed = |now_ms| deadline.has_passed(ms(now_ms), || is_hopeless);

            assert!(!has_passed(passes_at_ms - 1), "{deadline:?}");
            assert!(has_passed(passes_at_ms), "{deadline:?}");
        }
    }

    #[test]
    fn cut_takes_from_patience_first() {
        let cut_at = |limit_ms| deadline(1_000, 4_000).cut_at(ms(limit_ms));

        assert_eq!(cut_at(9_000), deadline(1_000, 4_000));
        assert_eq!(cut_at(1_600), deadline(1_000, 600));
        assert_eq!(cut_at(300), deadline(300, 0));
    }

    #[test]
    fn shared_deadline_waits_for_silent_nodes_as_long_as_the_exact_one() {
        assert_eq!(deadline(1_000, 4_000).covering(ms(3_000).into()), deadline(3_000, 2_000));
    }

    #[test]
    fn peer_is_silent_after_half_a_second_and_two_round_trips() {
        for (round_trip, silent_at_ms) in [(Some(ms(1)), 502), (Some(ms(600)), 1_700), (None, 500)]
        {
            let mut peer = SilenceDetector::default();
            peer.on_probe(round_trip);
            peer.on_probe_sent(ms(0));
            peer.on_probe_sent(ms(250));

            assert!(!peer.is_silent(ms(silent_at_ms - 1)));
            assert!(peer.is_silent(ms(silent_at_ms)));

            peer.on_reply();
            assert!(!peer.is_silent(ms(60_000)));
        }
    }

    #[test]
    fn peer_with_a_frozen_disk_is_silent_although_it_answers_probes() {
        let mut peer = SilenceDetector::default();
        peer.set_disk_frozen(true);

        assert!(peer.is_silent(ms(0)));
        assert!(!peer.ignores_probes(ms(0)));
    }
}
