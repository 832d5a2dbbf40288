//! Finds the stale reads and lost additions of one counter. Pure: times are arguments.
//!
//! Each write stores the count and the number of its addition: `17 (addition 40)`. A read thus
//! shows which addition it builds on, and the additions form a tree. The counter *contains* the
//! additions on the path to the newest version that any client has seen.
//!
//! - An addition is **lost** if it was acknowledged, and the counter does not contain it. A write
//!   with an unknown outcome is never lost. If it was applied, it hides no loss either.
//! - A read is **stale** (`old`) if it misses a version that was acknowledged before it began.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use a3_types::Version;

use crate::cli::dev_control::load_report::{
    CounterReport, CountingOperation, CountingOperationKind, CountingWay, PerSecond,
};

#[derive(Clone, Copy, Debug)]
pub(super) struct BegunRead {
    node: u16,
    begin_ms: u64,
    /// The acknowledged write with the newest version at that moment.
    must_see: Option<(Version, usize)>,
}

/// How the write of an addition ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WriteEnding {
    Acknowledged(Version),
    ConditionFalse,
    /// An error, and nothing was written.
    NotApplied(String),
    /// An error, and the write may have been applied.
    Unknown(String),
}

/// A read, and the write of the next count.
#[derive(Clone, Debug)]
struct Addition {
    node: u16,
    /// The addition whose value was read.
    parent: Option<usize>,
    /// The number that it writes.
    count: u64,
    read_version: Option<Version>,
    /// The write begins when the read ends.
    read_ms: Range<u64>,
    /// `None` while the write is in progress.
    written_ms: Option<u64>,
    acknowledged: Option<Version>,
}

/// The attempts that ended in one second.
#[derive(Clone, Copy, Debug, Default)]
struct SecondTotals {
    answered: u32,
    refused: u32,
    old: u32,
}

#[derive(Debug)]
pub(super) struct CounterJudge {
    /// The figures that need no search.
    totals: CounterReport,
    refused_at: BTreeMap<u16, u64>,
    additions: Vec<Addition>,
    /// The newest version that was read or acknowledged, and its addition.
    newest: Option<(Version, Option<usize>)>,
    newest_acknowledged: Option<(Version, usize)>,
    /// The sums that the store has returned.
    sums: BTreeSet<u64>,
    seconds: Vec<SecondTotals>,
}

impl CounterJudge {
    pub(super) fn new(way: CountingWay, key: String) -> Self {
        Self {
            totals: CounterReport { way, keys: vec![key.clone()], key, ..CounterReport::default() },
            refused_at: BTreeMap::new(),
            additions: Vec::new(),
            newest: None,
            newest_acknowledged: None,
            sums: BTreeSet::new(),
            seconds: Vec::new(),
        }
    }

    /// Call this before the read is sent.
    pub(super) fn begin_read(&self, node: u16, now_ms: u64) -> BegunRead {
        BegunRead { node, begin_ms: now_ms, must_see: self.newest_acknowledged }
    }

    /// Takes the answer to a read. Returns the number of the addition, and the value to write.
    ///
    /// A missing value counts as 0. So does a value that another program has written.
    pub(super) fn on_read(
        &mut self,
        read: BegunRead,
        (version, value): (Option<Version>, &[u8]),
        now_ms: u64,
    ) -> (usize, String) {
        let parent = addition_in(value).filter(|number| *number < self.additions.len());
        let count = parent.map_or(0, |parent| self.additions[parent].count) + 1;
        let number = self.additions.len();
        self.additions.push(Addition {
            node: read.node,
            parent,
            count,
            read_version: version,
            read_ms: read.begin_ms..now_ms,
            written_ms: None,
            acknowledged: None,
        });
        self.newest = self.newest.max(version.map(|version| (version, parent)));
        if let Some((newer, missed)) = read.must_see
            && version < Some(newer)
        {
            self.totals.old += 1;
            self.second(now_ms).old += 1;
            self.totals.last_old =
                vec![self.additions[missed].write(), self.additions[number].read()];
        }
        (number, format!("{count} (addition {number})"))
    }

    pub(super) fn on_refused_read(&mut self, read: BegunRead, why: &str, now_ms: u64) {
        self.on_refused(read, (CountingOperationKind::Read, "read"), why, now_ms);
    }

    fn on_refused(
        &mut self,
        read: BegunRead,
        (kind, verb): (CountingOperationKind, &str),
        why: &str,
        now_ms: u64,
    ) {
        self.on_refusal(CountingOperation {
            node: read.node,
            kind,
            value: None,
            version: None,
            begin_ms: read.begin_ms,
            end_ms: now_ms,
            text: format!("n{} cannot {verb}: {why}", read.node),
        });
    }

    /// Takes the end of the write of an addition that [`Self::on_read`] has returned.
    pub(super) fn on_write(&mut self, number: usize, ending: WriteEnding, now_ms: u64) {
        let Some(addition) = self.additions.get_mut(number) else { return };
        addition.written_ms = Some(now_ms);
        let (why, outcome) = match ending {
            WriteEnding::Acknowledged(version) => {
                addition.acknowledged = Some(version);
                self.newest = self.newest.max(Some((version, Some(number))));
                self.newest_acknowledged = self.newest_acknowledged.max(Some((version, number)));
                self.totals.acknowledged += 1;
                self.second(now_ms).answered += 1;
                return;
            }
            WriteEnding::ConditionFalse => {
                self.totals.conflicts += 1;
                self.second(now_ms).answered += 1;
                return;
            }
            WriteEnding::NotApplied(why) => (why, "nothing was written"),
            WriteEnding::Unknown(why) => {
                self.totals.unknown += 1;
                (why, "the outcome is unknown")
            }
        };
        let Addition { node, count, .. } = *addition;
        let text = format!("n{node} cannot write {count}: {why}; {outcome}");
        let write = CountingOperation { text, ..addition.write() };
        self.on_refusal(write);
    }

    /// Takes the end of a request that lets the store add. Its addition is lost if another one got
    /// the same sum.
    pub(super) fn on_added(
        &mut self,
        begun: BegunRead,
        ending: WriteEnding,
        sum: Option<u64>,
        now_ms: u64,
    ) {
        if let WriteEnding::NotApplied(why) | WriteEnding::Unknown(why) = &ending {
            self.totals.unknown += u64::from(matches!(ending, WriteEnding::Unknown(_)));
            return self.on_refused(begun, (CountingOperationKind::Write, "add"), why, now_ms);
        }
        self.sums.extend(sum);
        self.totals.acknowledged += 1;
        self.second(now_ms).answered += 1;
    }

    fn on_refusal(&mut self, operation: CountingOperation) {
        self.totals.refused += 1;
        *self.refused_at.entry(operation.node).or_default() += 1;
        self.second(operation.end_ms).refused += 1;
        self.totals.last_refused = vec![operation];
    }

    fn second(&mut self, now_ms: u64) -> &mut SecondTotals {
        let second = (now_ms / 1000) as usize;
        if self.seconds.len() <= second {
            self.seconds.resize(second + 1, SecondTotals::default());
        }
        &mut self.seconds[second]
    }

    /// Returns the figures, with those of each of these seconds.
    pub(super) fn report(&self, seconds: Range<u64>) -> CounterReport {
        let newest = self.newest.and_then(|(_, addition)| addition);
        let mut path: Vec<usize> =
            std::iter::successors(newest, |number| self.additions[*number].parent).collect();
        // The addition that writes the count n is now at the index n - 1.
        path.reverse();
        let kept = path.iter().filter(|number| self.additions[**number].acknowledged.is_some());
        let lost = self.totals.acknowledged - (kept.count() + self.sums.len()) as u64;
        let each = |figure: fn(&SecondTotals) -> u32| -> Vec<u32> {
            let totals = seconds.clone().map(|second| self.seconds.get(second as usize));
            totals.map(|totals| totals.map_or(0, figure)).collect()
        };
        CounterReport {
            counter: self.sums.last().copied().unwrap_or(path.len() as u64),
            lost,
            last_lost: if lost == 0 { Vec::new() } else { self.last_lost(&path) },
            refused_at: self.refused_at.iter().map(|(node, count)| (*node, *count)).collect(),
            per_second: PerSecond {
                answered: each(|totals| totals.answered),
                refused: each(|totals| totals.refused),
                old: each(|totals| totals.old),
            },
            ..self.totals.clone()
        }
    }

    /// Returns the operations of the last lost addition, and of the one that the counter has in its
    /// place. If the counter has not reached that count, this is the counter's last addition.
    fn last_lost(&self, path: &[usize]) -> Vec<CountingOperation> {
        let in_place = |addition: &Addition| path.get(addition.count as usize - 1);
        let is_lost = |(number, addition): &(usize, &Addition)| {
            addition.acknowledged.is_some() && in_place(addition) != Some(number)
        };
        let Some((_, lost)) = self.additions.iter().enumerate().rev().find(is_lost) else {
            return Vec::new();
        };
        let mut write = lost.write();
        write.text.push_str(", which is lost");
        let mut operations = vec![lost.read(), write];
        if let Some(kept) = in_place(lost).or(path.last()).map(|number| &self.additions[*number]) {
            operations.extend([kept.read(), kept.write()]);
        }
        operations.sort_by_key(|operation| (operation.begin_ms, operation.end_ms));
        operations
    }
}

impl Addition {
    fn read(&self) -> CountingOperation {
        CountingOperation {
            node: self.node,
            kind: CountingOperationKind::Read,
            value: Some(self.count - 1),
            version: self.read_version.map(|version| version.to_string()),
            begin_ms: self.read_ms.start,
            end_ms: self.read_ms.end,
            text: format!("n{} reads {}", self.node, self.count - 1),
        }
    }

    fn write(&self) -> CountingOperation {
        let doubt = if self.acknowledged.is_some() { "" } else { ", without an acknowledgement" };
        CountingOperation {
            node: self.node,
            kind: CountingOperationKind::Write,
            value: Some(self.count),
            version: self.acknowledged.map(|version| version.to_string()),
            begin_ms: self.read_ms.end,
            end_ms: self.written_ms.unwrap_or(self.read_ms.end),
            text: format!("n{} writes {}{doubt}", self.node, self.count),
        }
    }
}

/// Returns the number of the addition that has written a value.
fn addition_in(value: &[u8]) -> Option<usize> {
    let (_, number) = std::str::from_utf8(value).ok()?.split_once(" (addition ")?;
    number.strip_suffix(')')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, Writer};

    use super::*;

    fn version(number: u64) -> Version {
        Version::plain(Hlc(number), Writer(1))
    }

    #[test]
    fn addition_of_the_store_is_lost_if_another_one_has_its_sum() {
        let mut judge = CounterJudge::new(CountingWay::Add, "k".into());
        for sum in [1, 3, 3] {
            let ending = WriteEnding::Acknowledged(version(sum));
            judge.on_added(judge.begin_read(1, 0), ending, Some(sum), 0);
        }
        let report = judge.report(0..1);
        assert_eq!((report.counter, report.acknowledged, report.lost), (3, 3, 1));
    }

    /// A judge with a clock that advances 100 ms with each event.
    struct History {
        judge: CounterJudge,
        now_ms: u64,
    }

    /// An addition, and the value that it writes.
    type Begun = (usize, String);

    impl History {
        fn new() -> Self {
            Self { judge: CounterJudge::new(CountingWay::One, "k".into()), now_ms: 0 }
        }

        fn tick(&mut self) -> u64 {
            self.now_ms += 100;
            self.now_ms
        }

        fn begin(&mut self, node: u16) -> BegunRead {
            let now_ms = self.tick();
            self.judge.begin_read(node, now_ms)
        }

        fn answer(&mut self, read: BegunRead, found: Option<(u64, &Begun)>) -> Begun {
            let value = found.map_or(&[][..], |(_, (_, value))| value.as_bytes());
            let now_ms = self.tick();
            self.judge.on_read(read, (found.map(|(number, _)| version(number)), value), now_ms)
        }

        /// Reads the value of an addition under a version, or nothing.
        fn read(&mut self, node: u16, found: Option<(u64, &Begun)>) -> Begun {
            let read = self.begin(node);
            self.answer(read, found)
        }

        fn end(&mut self, addition: &Begun, ending: WriteEnding) {
            let now_ms = self.tick();
            self.judge.on_write(addition.0, ending, now_ms);
        }

        fn acknowledge(&mut self, addition: &Begun, number: u64) {
            self.end(addition, WriteEnding::Acknowledged(version(number)));
        }

        /// Returns the counter, the acknowledged and the lost additions, and the stale reads.
        fn figures(&self) -> [u64; 4] {
            let report = self.judge.report(0..0);
            [report.counter, report.acknowledged, report.lost, report.old]
        }
    }

    fn texts(operations: &[CountingOperation]) -> Vec<&str> {
        operations.iter().map(|operation| operation.text.as_str()).collect()
    }

    #[test]
    fn additions_in_turn_lose_nothing() {
        let mut history = History::new();
        let first = history.read(1, None);
        history.acknowledge(&first, 1);
        let second = history.read(2, Some((1, &first)));
        history.acknowledge(&second, 2);
        assert_eq!((history.figures(), second.1.as_str()), ([2, 2, 0, 0], "2 (addition 1)"));
        assert!(history.judge.report(0..0).last_lost.is_empty());
    }

    #[test]
    fn one_of_two_concurrent_additions_is_lost() {
        let mut history = History::new();
        let (read_1, read_2) = (history.begin(1), history.begin(2));
        let (one, other) = (history.answer(read_1, None), history.answer(read_2, None));
        history.acknowledge(&other, 2);
        history.acknowledge(&one, 1);
        assert_eq!(history.figures(), [1, 2, 1, 0]);
        assert_eq!(
            texts(&history.judge.report(0..0).last_lost),
            ["n1 reads 0", "n2 reads 0", "n1 writes 1, which is lost", "n2 writes 1"]
        );
    }

    #[test]
    fn answer_is_old_only_if_the_write_was_acknowledged_before_the_read_began() {
        let mut history = History::new();
        let first = history.read(1, None);
        let concurrent = history.begin(2);
        history.acknowledge(&first, 1);
        history.answer(concurrent, None);
        assert_eq!(history.figures(), [1, 1, 0, 0]);
        history.read(3, None);
        assert_eq!(history.figures(), [1, 1, 0, 1]);
        assert_eq!(texts(&history.judge.report(0..0).last_old), ["n1 writes 1", "n3 reads 0"]);
    }

    #[test]
    fn unknown_write_is_never_lost_and_makes_no_answer_old() {
        let mut history = History::new();
        let unknown = history.read(1, None);
        history.end(&unknown, WriteEnding::Unknown("timed out".into()));
        let next = history.read(2, None);
        history.acknowledge(&next, 2);
        assert_eq!((history.figures(), history.judge.report(0..0).unknown), ([1, 1, 0, 0], 1));
    }

    #[test]
    fn applied_unknown_write_hides_no_loss() {
        let mut history = History::new();
        let (lost, unknown) = (history.read(1, None), history.read(2, None));
        history.acknowledge(&lost, 1);
        history.end(&unknown, WriteEnding::Unknown("timed out".into()));
        let next = history.read(3, Some((2, &unknown)));
        history.acknowledge(&next, 3);
        // The counter equals the acknowledged additions, and yet one of them is missing.
        assert_eq!(history.figures(), [2, 2, 1, 0]);
    }

    #[test]
    fn write_that_is_read_before_its_acknowledgement_is_not_lost() {
        let mut history = History::new();
        let slow = history.read(1, None);
        let next = history.read(2, Some((1, &slow)));
        history.acknowledge(&next, 2);
        assert_eq!(history.figures(), [2, 1, 0, 0]);
        history.acknowledge(&slow, 1);
        assert_eq!(history.figures(), [2, 2, 0, 0]);
    }

    #[test]
    fn value_of_another_program_loses_all_additions() {
        let mut history = History::new();
        let first = history.read(1, None);
        history.acknowledge(&first, 1);
        for value in ["blue", "5 (addition 99)"] {
            assert!(history.read(1, Some((2, &(0, value.into())))).1.starts_with("1 "));
        }
        assert_eq!(history.figures(), [0, 1, 1, 0]);
        assert_eq!(history.judge.report(0..0).last_lost.len(), 2);
    }

    #[test]
    fn refusals_are_counted_by_node_and_second_and_false_conditions_are_none() {
        let mut history = History::new();
        let beaten = history.read(1, None);
        history.end(&beaten, WriteEnding::ConditionFalse);
        let read = history.begin(3);
        history.judge.on_refused_read(read, "too few replicas", 1400);
        history.now_ms = 1500;
        let refused = history.read(3, None);
        history.end(&refused, WriteEnding::NotApplied("too few replicas".into()));
        let report = history.judge.report(0..3);
        assert_eq!((report.refused, report.conflicts, report.unknown), (2, 1, 0));
        assert_eq!(report.refused_at, [(3, 2)]);
        assert_eq!(report.per_second.answered, [1, 0, 0]);
        assert_eq!(report.per_second.refused, [0, 2, 0]);
        assert_eq!(
            texts(&report.last_refused),
            ["n3 cannot write 1: too few replicas; nothing was written"]
        );
    }
}
