//! Detects stale reads and lost increments on one counter. It does no I/O and reads no clock.
//!
//! Each write stores the count along with the ID of its increment, as in `17 (addition 40)`. A read
//! therefore reveals which increment it builds on, and the increments form a tree. The counter
//! *contains* the increments on the path to the newest version that any client has seen.
//!
//! - An increment is **lost** if it was acknowledged but the counter does not contain it. A write
//!   with an unknown outcome never counts as lost, and cannot mask another loss if it was applied.
//! - A read is **stale** if it misses a version that was acknowledged before the read began.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use a3_types::Version;

use crate::toolkit::dev_control::load_report::{
    CounterOperation, CounterOperationKind, CounterReport, IncrementStrategy, OutcomesPerSecond,
};

#[derive(Clone, Copy, Debug)]
pub(super) struct IncrementAttempt {
    node: u16,
    begin_ms: u64,
    /// The version and ID of the newest increment that was acknowledged before the attempt began.
    last_acked_at_start: Option<(Version, usize)>,
}

impl IncrementAttempt {
    fn failed_operation(
        self,
        kind: CounterOperationKind,
        text: String,
        end_ms: u64,
    ) -> CounterOperation {
        let Self { node, begin_ms, .. } = self;
        CounterOperation { node, kind, value: None, version: None, begin_ms, end_ms, text }
    }
}

/// The outcome of the write that completes an increment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum IncrementOutcome {
    Acknowledged(Version),
    ConditionFailed,
    /// The write failed, and nothing was written.
    NotApplied(String),
    /// The write failed, but may have been applied.
    Unknown(String),
}

/// A read of the counter, followed by a write of the next value.
#[derive(Clone, Debug)]
struct Increment {
    node: u16,
    /// The increment whose value was read.
    parent: Option<usize>,
    /// The counter value that this increment writes.
    count: u64,
    read_version: Option<Version>,
    /// When the read began and ended. The write starts immediately afterward.
    read_span_ms: Range<u64>,
    /// When the write finished, or `None` while it is in progress.
    written_ms: Option<u64>,
    acked_version: Option<Version>,
}

/// Request statistics for one second of the workload.
#[derive(Clone, Copy, Debug, Default)]
struct PerSecondCounts {
    completed_requests: u32,
    rejected_requests: u32,
    stale_reads: u32,
}

#[derive(Debug)]
pub(super) struct CounterChecker {
    /// The running totals. The remaining fields of the report are computed on demand.
    totals: CounterReport,
    rejections_by_node: BTreeMap<u16, u64>,
    /// Every increment so far. An increment's ID is its index.
    increments: Vec<Increment>,
    /// The newest version that was read or acknowledged, and the increment that wrote it.
    newest_observed: Option<(Version, Option<usize>)>,
    newest_acknowledged: Option<(Version, usize)>,
    /// The counter values that atomic increments have returned.
    returned_values: BTreeSet<u64>,
    counts_by_second: Vec<PerSecondCounts>,
}

impl CounterChecker {
    pub(super) fn new(strategy: IncrementStrategy, key: String) -> Self {
        Self {
            totals: CounterReport {
                strategy,
                keys: vec![key.clone()],
                key,
                ..CounterReport::default()
            },
            rejections_by_node: BTreeMap::new(),
            increments: Vec::new(),
            newest_observed: None,
            newest_acknowledged: None,
            returned_values: BTreeSet::new(),
            counts_by_second: Vec::new(),
        }
    }

    /// Starts an attempt. Call this before sending its first request.
    pub(super) fn begin_attempt(&self, node: u16, now_ms: u64) -> IncrementAttempt {
        IncrementAttempt { node, begin_ms: now_ms, last_acked_at_start: self.newest_acknowledged }
    }

    /// Records a successful read. Returns the ID of the new increment and the value to write.
    ///
    /// A missing value counts as 0, and so does a value that another program has written.
    pub(super) fn on_read(
        &mut self,
        attempt: IncrementAttempt,
        version: Option<Version>,
        value: &[u8],
        now_ms: u64,
    ) -> (usize, String) {
        let parent = parse_increment_id(value).filter(|id| *id < self.increments.len());
        let count = parent.map_or(0, |parent| self.increments[parent].count) + 1;
        let id = self.increments.len();
        self.increments.push(Increment {
            node: attempt.node,
            parent,
            count,
            read_version: version,
            read_span_ms: attempt.begin_ms..now_ms,
            written_ms: None,
            acked_version: None,
        });
        self.newest_observed = self.newest_observed.max(version.map(|version| (version, parent)));

        if let Some((newer, missed)) = attempt.last_acked_at_start
            && version < Some(newer)
        {
            self.totals.stale_reads += 1;
            self.counts_for_second(now_ms).stale_reads += 1;
            self.totals.last_stale_read = self.stale_read_example(missed, id);
        }

        (id, format!("{count} (addition {id})"))
    }

    /// Returns the write of the increment `missed`, and the read of `reader` that did not see it.
    fn stale_read_example(&self, missed: usize, reader: usize) -> Vec<CounterOperation> {
        let mut write = self.increments[missed].write_operation();
        let mut read = self.increments[reader].read_operation();

        // Both sides of a partition keep counting, so the older value need not have a lower count.
        // The ID that is stored with the count then tells the two apart.
        if read.value >= write.value
            && let Some(found) = self.increments[reader].parent
        {
            let writer = self.increments[found].node;
            write.text += &format!(" (addition {missed})");
            read.text += &format!(" (addition {found}), an older value from n{writer}");
        }
        vec![write, read]
    }

    pub(super) fn on_refused_read(&mut self, attempt: IncrementAttempt, reason: &str, now_ms: u64) {
        let text = format!("n{} cannot read: {reason}", attempt.node);
        self.record_refusal(attempt.failed_operation(CounterOperationKind::Read, text, now_ms));
    }

    /// Records the outcome of the write for an increment that [`Self::on_read`] started.
    pub(super) fn on_write(&mut self, id: usize, outcome: IncrementOutcome, now_ms: u64) {
        let Some(increment) = self.increments.get_mut(id) else { return };
        increment.written_ms = Some(now_ms);

        let (reason, consequence) = match outcome {
            IncrementOutcome::Acknowledged(version) => {
                increment.acked_version = Some(version);
                self.newest_observed = self.newest_observed.max(Some((version, Some(id))));
                self.newest_acknowledged = self.newest_acknowledged.max(Some((version, id)));
                self.totals.acknowledged_increments += 1;
                self.counts_for_second(now_ms).completed_requests += 1;
                return;
            }
            IncrementOutcome::ConditionFailed => {
                self.totals.conflicts += 1;
                self.counts_for_second(now_ms).completed_requests += 1;
                return;
            }
            IncrementOutcome::NotApplied(reason) => (reason, "nothing was written"),
            IncrementOutcome::Unknown(reason) => {
                self.totals.unknown_outcomes += 1;
                (reason, "the outcome is unknown")
            }
        };

        let Increment { node, count, .. } = *increment;
        let text = format!("n{node} cannot write {count}: {reason}; {consequence}");
        let write = CounterOperation { text, ..increment.write_operation() };
        self.record_refusal(write);
    }

    /// Records the outcome of an atomic increment. `sum` is the new value of the counter. If two
    /// increments return the same sum, one of them counts as lost.
    pub(super) fn on_atomic_increment(
        &mut self,
        attempt: IncrementAttempt,
        outcome: IncrementOutcome,
        sum: Option<u64>,
        now_ms: u64,
    ) {
        if let IncrementOutcome::NotApplied(reason) | IncrementOutcome::Unknown(reason) = &outcome {
            self.totals.unknown_outcomes +=
                u64::from(matches!(outcome, IncrementOutcome::Unknown(_)));
            let text = format!("n{} cannot add: {reason}", attempt.node);
            let write = attempt.failed_operation(CounterOperationKind::Write, text, now_ms);
            self.record_refusal(write);
            return;
        }

        self.returned_values.extend(sum);
        self.totals.acknowledged_increments += 1;
        self.counts_for_second(now_ms).completed_requests += 1;
    }

    fn record_refusal(&mut self, operation: CounterOperation) {
        self.totals.failed_requests += 1;
        *self.rejections_by_node.entry(operation.node).or_default() += 1;
        self.counts_for_second(operation.end_ms).rejected_requests += 1;
        self.totals.last_failure = vec![operation];
    }

    fn counts_for_second(&mut self, now_ms: u64) -> &mut PerSecondCounts {
        let second = (now_ms / 1000) as usize;
        if self.counts_by_second.len() <= second {
            self.counts_by_second.resize(second + 1, PerSecondCounts::default());
        }
        &mut self.counts_by_second[second]
    }

    /// Returns the totals, along with time series that cover `seconds`.
    pub(super) fn report(&self, seconds: Range<u64>) -> CounterReport {
        let newest = self.newest_observed.and_then(|(_, increment)| increment);
        let mut path: Vec<usize> =
            std::iter::successors(newest, |id| self.increments[*id].parent).collect();
        // After reversing, the increment that wrote the count n is at index n - 1.
        path.reverse();

        let surviving = path.iter().filter(|id| self.increments[**id].acked_version.is_some());
        let lost_increments = self.totals.acknowledged_increments
            - (surviving.count() + self.returned_values.len()) as u64;

        let series = |field: fn(&PerSecondCounts) -> u32| -> Vec<u32> {
            let totals = seconds.clone().map(|second| self.counts_by_second.get(second as usize));
            totals.map(|totals| totals.map_or(0, field)).collect()
        };
        CounterReport {
            counter: self.returned_values.last().copied().unwrap_or(path.len() as u64),
            lost_increments,
            last_lost_update: if lost_increments == 0 {
                Vec::new()
            } else {
                self.last_lost_update(&path)
            },
            failures_by_node: self
                .rejections_by_node
                .iter()
                .map(|(node, count)| (*node, *count))
                .collect(),
            per_second: OutcomesPerSecond {
                completed_increments: series(|totals| totals.completed_requests),
                failed_requests: series(|totals| totals.rejected_requests),
                stale_reads: series(|totals| totals.stale_reads),
            },
            ..self.totals.clone()
        }
    }

    /// Returns the reads and writes that illustrate the most recent lost update. They come from the
    /// lost increment and from the increment in `path` that wrote the same counter value. If `path`
    /// never reaches that value, its last increment is shown instead.
    fn last_lost_update(&self, path: &[usize]) -> Vec<CounterOperation> {
        let survivor_of = |increment: &Increment| path.get(increment.count as usize - 1);
        let is_lost = |(id, increment): &(usize, &Increment)| {
            increment.acked_version.is_some() && survivor_of(increment) != Some(id)
        };
        let Some((_, lost)) = self.increments.iter().enumerate().rev().find(is_lost) else {
            return Vec::new();
        };

        let mut write = lost.write_operation();
        write.text.push_str(", which is lost");
        let mut operations = vec![lost.read_operation(), write];
        if let Some(surviving) = survivor_of(lost).or(path.last()).map(|id| &self.increments[*id]) {
            operations.extend([surviving.read_operation(), surviving.write_operation()]);
        }

        operations.sort_by_key(|operation| (operation.begin_ms, operation.end_ms));
        operations
    }
}

impl Increment {
    fn read_operation(&self) -> CounterOperation {
        CounterOperation {
            node: self.node,
            kind: CounterOperationKind::Read,
            value: Some(self.count - 1),
            version: self.read_version.map(|version| version.to_string()),
            begin_ms: self.read_span_ms.start,
            end_ms: self.read_span_ms.end,
            text: format!("n{} reads {}", self.node, self.count - 1),
        }
    }

    fn write_operation(&self) -> CounterOperation {
        let suffix = if self.acked_version.is_some() { "" } else { ", which is not acknowledged" };
        CounterOperation {
            node: self.node,
            kind: CounterOperationKind::Write,
            value: Some(self.count),
            version: self.acked_version.map(|version| version.to_string()),
            begin_ms: self.read_span_ms.end,
            end_ms: self.written_ms.unwrap_or(self.read_span_ms.end),
            text: format!("n{} writes {}{suffix}", self.node, self.count),
        }
    }
}

/// Extracts the increment ID from a stored value.
fn parse_increment_id(value: &[u8]) -> Option<usize> {
    let (_, id) = std::str::from_utf8(value).ok()?.split_once(" (addition ")?;
    id.strip_suffix(')')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, WriterId};

    use super::*;

    fn version(hlc: u64) -> Version {
        Version::plain(Hlc(hlc), WriterId(1))
    }

    #[test]
    fn atomic_increment_is_lost_if_another_returns_the_same_sum() {
        let mut judge = CounterChecker::new(IncrementStrategy::Add, "k".into());
        for sum in [1, 3, 3] {
            let outcome = IncrementOutcome::Acknowledged(version(sum));
            judge.on_atomic_increment(judge.begin_attempt(1, 0), outcome, Some(sum), 0);
        }

        let report = judge.report(0..1);
        assert_eq!(
            (report.counter, report.acknowledged_increments, report.lost_increments),
            (3, 3, 1)
        );
    }

    /// A judge with a clock that advances 100 ms with each event.
    struct History {
        judge: CounterChecker,
        now_ms: u64,
    }

    /// An increment's ID and the value that it writes.
    type PendingWrite = (usize, String);

    impl History {
        fn new() -> Self {
            Self { judge: CounterChecker::new(IncrementStrategy::One, "k".into()), now_ms: 0 }
        }

        fn tick(&mut self) -> u64 {
            self.now_ms += 100;
            self.now_ms
        }

        fn begin(&mut self, node: u16) -> IncrementAttempt {
            let now_ms = self.tick();
            self.judge.begin_attempt(node, now_ms)
        }

        fn answer(
            &mut self,
            read: IncrementAttempt,
            found: Option<(u64, &PendingWrite)>,
        ) -> PendingWrite {
            let value = found.map_or(&[][..], |(_, (_, value))| value.as_bytes());
            let now_ms = self.tick();
            self.judge.on_read(read, found.map(|(hlc, _)| version(hlc)), value, now_ms)
        }

        /// Simulates a read that finds the given version and value, or a missing key.
        fn read(&mut self, node: u16, found: Option<(u64, &PendingWrite)>) -> PendingWrite {
            let read = self.begin(node);
            self.answer(read, found)
        }

        fn end(&mut self, increment: &PendingWrite, outcome: IncrementOutcome) {
            let now_ms = self.tick();
            self.judge.on_write(increment.0, outcome, now_ms);
        }

        fn acknowledge(&mut self, increment: &PendingWrite, hlc: u64) {
            self.end(increment, IncrementOutcome::Acknowledged(version(hlc)));
        }

        /// Returns `[counter, acknowledged increments, lost increments, stale reads]`.
        fn totals(&self) -> [u64; 4] {
            let report = self.judge.report(0..0);
            [
                report.counter,
                report.acknowledged_increments,
                report.lost_increments,
                report.stale_reads,
            ]
        }
    }

    fn texts(operations: &[CounterOperation]) -> Vec<&str> {
        operations.iter().map(|operation| operation.text.as_str()).collect()
    }

    #[test]
    fn sequential_increments_lose_nothing() {
        let mut history = History::new();
        let first = history.read(1, None);
        history.acknowledge(&first, 1);
        let second = history.read(2, Some((1, &first)));
        history.acknowledge(&second, 2);

        assert_eq!(history.totals(), [2, 2, 0, 0]);
        assert_eq!(second.1, "2 (addition 1)");
        assert!(history.judge.report(0..0).last_lost_update.is_empty());
    }

    #[test]
    fn one_of_two_concurrent_additions_is_lost() {
        let mut history = History::new();
        let read_1 = history.begin(1);
        let read_2 = history.begin(2);
        let one = history.answer(read_1, None);
        let other = history.answer(read_2, None);
        history.acknowledge(&other, 2);
        history.acknowledge(&one, 1);

        assert_eq!(history.totals(), [1, 2, 1, 0]);
        assert_eq!(
            texts(&history.judge.report(0..0).last_lost_update),
            ["n1 reads 0", "n2 reads 0", "n1 writes 1, which is lost", "n2 writes 1"]
        );
    }

    #[test]
    fn read_is_stale_only_if_the_write_was_acknowledged_before_it_began() {
        let mut history = History::new();
        let first = history.read(1, None);
        let concurrent = history.begin(2);
        history.acknowledge(&first, 1);
        history.answer(concurrent, None);
        assert_eq!(history.totals(), [1, 1, 0, 0]);

        history.read(3, None);
        assert_eq!(history.totals(), [1, 1, 0, 1]);
        assert_eq!(
            texts(&history.judge.report(0..0).last_stale_read),
            ["n1 writes 1", "n3 reads 0"]
        );
    }

    #[test]
    fn stale_read_of_an_equal_count_shows_both_stored_values() {
        let mut history = History::new();
        let isolated = history.read(3, None);
        let newer = history.read(1, None);
        history.acknowledge(&isolated, 1);
        history.acknowledge(&newer, 2);

        history.read(3, Some((1, &isolated)));

        assert_eq!(
            texts(&history.judge.report(0..0).last_stale_read),
            ["n1 writes 1 (addition 1)", "n3 reads 1 (addition 0), an older value from n3"]
        );
    }

    #[test]
    fn unknown_write_is_never_lost_and_makes_no_read_stale() {
        let mut history = History::new();
        let unknown = history.read(1, None);
        history.end(&unknown, IncrementOutcome::Unknown("timed out".into()));
        let next = history.read(2, None);
        history.acknowledge(&next, 2);

        assert_eq!(history.totals(), [1, 1, 0, 0]);
        assert_eq!(history.judge.report(0..0).unknown_outcomes, 1);
    }

    #[test]
    fn applied_unknown_write_hides_no_loss() {
        let mut history = History::new();
        let lost = history.read(1, None);
        let unknown = history.read(2, None);
        history.acknowledge(&lost, 1);
        history.end(&unknown, IncrementOutcome::Unknown("timed out".into()));
        let next = history.read(3, Some((2, &unknown)));
        history.acknowledge(&next, 3);

        // The counter equals the number of acknowledged increments, yet one of them is missing.
        assert_eq!(history.totals(), [2, 2, 1, 0]);
    }

    #[test]
    fn write_that_is_read_before_its_acknowledgement_is_not_lost() {
        let mut history = History::new();
        let slow = history.read(1, None);
        let next = history.read(2, Some((1, &slow)));
        history.acknowledge(&next, 2);
        assert_eq!(history.totals(), [2, 1, 0, 0]);

        history.acknowledge(&slow, 1);
        assert_eq!(history.totals(), [2, 2, 0, 0]);
    }

    #[test]
    fn overwrite_by_another_program_counts_earlier_additions_as_lost() {
        let mut history = History::new();
        let first = history.read(1, None);
        history.acknowledge(&first, 1);

        for value in ["blue", "5 (addition 99)"] {
            assert!(history.read(1, Some((2, &(0, value.into())))).1.starts_with("1 "));
        }

        assert_eq!(history.totals(), [0, 1, 1, 0]);
        assert_eq!(history.judge.report(0..0).last_lost_update.len(), 2);
    }

    #[test]
    fn refusals_are_counted_by_node_and_second_and_exclude_conflicts() {
        let mut history = History::new();
        let conflicting = history.read(1, None);
        history.end(&conflicting, IncrementOutcome::ConditionFailed);

        let read = history.begin(3);
        history.judge.on_refused_read(read, "too few replicas", 1400);

        history.now_ms = 1500;
        let refused = history.read(3, None);
        history.end(&refused, IncrementOutcome::NotApplied("too few replicas".into()));

        let report = history.judge.report(0..3);
        assert_eq!((report.failed_requests, report.conflicts, report.unknown_outcomes), (2, 1, 0));
        assert_eq!(report.failures_by_node, [(3, 2)]);
        assert_eq!(report.per_second.completed_increments, [1, 0, 0]);
        assert_eq!(report.per_second.failed_requests, [0, 2, 0]);
        assert_eq!(
            texts(&report.last_failure),
            ["n3 cannot write 1: too few replicas; nothing was written"]
        );
    }
}
