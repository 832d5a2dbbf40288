//! Wing and Gong's search for an order of operations that explains their results. It uses Lowe's
//! memoization, so a state reached with the same set of operations is never explored twice.

use std::collections::BTreeSet;

/// The maximum number of attempts to place an operation in the order.
const BUDGET: u64 = 300_000;

/// An operation that the search places between its request and its result.
pub(super) trait Placeable {
    type State: Copy + Ord;

    /// Returns when the operation started and finished. An operation that never finished can be
    /// placed at any later time, in any state.
    fn span(&self) -> (u64, Option<u64>);

    /// Returns the state after this operation, or `None` if it is impossible in this state.
    fn after(&self, state: Self::State) -> Option<Self::State>;
}

/// Whether some order explains every result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchResult {
    Found,
    Impossible,
    /// The search exceeded its budget.
    BudgetExceeded,
}

/// Searches for an order that begins in this state.
pub(super) fn search<P: Placeable>(operations: &[P], mut state: P::State) -> SearchResult {
    let mut timeline = Timeline::of(operations);
    let mut placed = Placed(vec![0; operations.len().div_ceil(64)]);
    let mut visited = BTreeSet::new();
    let mut path = Vec::new();
    let has_ended = |position: usize| usize::from(operations[position].span().1.is_some());
    let mut remaining: usize = (0..operations.len()).map(has_ended).sum();

    let mut position = timeline.first();
    for _ in 0..BUDGET {
        if remaining == 0 {
            return SearchResult::Found;
        }

        let operation = position / 2;
        if is_request(position) {
            // Every operation that was requested before the first result may be the next one.
            match operations[operation].after(state) {
                Some(after) if visited.insert((placed.flipped(operation), after)) => {
                    path.push((operation, state));
                    state = after;
                    placed = placed.flipped(operation);
                    remaining -= has_ended(operation);
                    timeline.remove(operation);
                    position = timeline.first();
                }
                _ => position = timeline.next[position],
            }
        } else {
            // No pending operation fits here, so backtrack and try the next candidate.
            let Some((last, before)) = path.pop() else { return SearchResult::Impossible };
            state = before;
            placed = placed.flipped(last);
            remaining += has_ended(last);
            timeline.reinsert(last);
            position = timeline.next[request(last)];
        }
    }
    SearchResult::BudgetExceeded
}

/// The set of placed operations: one bit each.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Placed(Vec<u64>);

impl Placed {
    fn flipped(&self, operation: usize) -> Self {
        let mut flipped = self.clone();
        flipped.0[operation / 64] ^= 1 << (operation % 64);
        flipped
    }
}

/// A doubly linked list of the requests and results that are not placed yet, ordered by time.
struct Timeline {
    next: Vec<usize>,
    previous: Vec<usize>,
}

fn request(operation: usize) -> usize {
    operation * 2
}

fn result(operation: usize) -> usize {
    operation * 2 + 1
}

fn is_request(entry: usize) -> bool {
    entry.is_multiple_of(2)
}

impl Timeline {
    fn of<P: Placeable>(operations: &[P]) -> Self {
        let end = operations.len() * 2;
        let position = |entry: &usize| {
            let (started_at, finished_at) = operations[entry / 2].span();
            (
                if is_request(*entry) { started_at } else { finished_at.unwrap_or(u64::MAX) },
                !is_request(*entry),
                *entry,
            )
        };
        let mut entries: Vec<usize> = (0..end).collect();
        entries.sort_unstable_by_key(position);

        // The list is circular, with `end` as its sentinel.
        let mut next = vec![end; end + 1];
        let mut previous = vec![end; end + 1];
        let mut last = end;
        for entry in entries {
            next[last] = entry;
            previous[entry] = last;
            last = entry;
        }
        previous[end] = last;
        Self { next, previous }
    }

    fn first(&self) -> usize {
        self.next[self.next.len() - 1]
    }

    fn remove(&mut self, operation: usize) {
        for entry in [request(operation), result(operation)] {
            let previous = self.previous[entry];
            let next = self.next[entry];
            self.next[previous] = next;
            self.previous[next] = previous;
        }
    }

    /// Undoes the last removal. This works because a removed entry still points to its neighbors.
    fn reinsert(&mut self, operation: usize) {
        for entry in [result(operation), request(operation)] {
            let previous = self.previous[entry];
            let next = self.next[entry];
            self.next[previous] = entry;
            self.previous[next] = entry;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A compare-and-swap on a number: `Swap(expected, new, start, finish)`.
    struct Swap(u8, u8, u64, Option<u64>);

    impl Placeable for Swap {
        type State = u8;

        fn span(&self) -> (u64, Option<u64>) {
            (self.2, self.3)
        }

        fn after(&self, state: u8) -> Option<u8> {
            if state == self.0 { Some(self.1) } else { self.3.is_none().then_some(state) }
        }
    }

    #[test]
    fn overlapping_operations_may_have_any_order() {
        let chain = [
            Swap(2, 3, 0, Some(9)),
            Swap(1, 2, 0, Some(9)),
            Swap(0, 1, 0, Some(9)),
            Swap(3, 3, 5, Some(6)),
        ];
        assert_eq!(search(&chain, 0), SearchResult::Found);

        let read_too_early = [Swap(0, 1, 4, Some(9)), Swap(1, 1, 0, Some(3))];
        assert_eq!(search(&read_too_early, 0), SearchResult::Impossible);
    }

    #[test]
    fn unfinished_operation_may_take_effect_late_or_never() {
        let late = [Swap(0, 1, 0, None), Swap(0, 0, 5, Some(6)), Swap(1, 1, 7, Some(8))];
        assert_eq!(search(&late, 0), SearchResult::Found);

        let never = [Swap(0, 1, 0, None), Swap(0, 0, 5, Some(6))];
        assert_eq!(search(&never, 0), SearchResult::Found);

        let undone = [Swap(0, 1, 0, None), Swap(1, 1, 5, Some(6)), Swap(0, 0, 7, Some(8))];
        assert_eq!(search(&undone, 0), SearchResult::Impossible);
    }

    #[test]
    fn search_gives_up_at_its_budget() {
        let mut hopeless: Vec<Swap> =
            (0..40).map(|n| Swap(0, 1, n % 2, Some(90))).chain([Swap(9, 9, 0, Some(99))]).collect();
        hopeless.extend((0..40).map(|n| Swap(1, 0, n % 2, Some(90))));
        assert_eq!(search(&hopeless, 0), SearchResult::BudgetExceeded);
    }
}
