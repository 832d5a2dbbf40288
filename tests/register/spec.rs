//! The specification of one key: its operations take effect one after the other.

use stateright::semantics::SequentialSpec;

/// The condition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Precondition {
    Nothing,
    Absent,
    Present,
    /// The key has this value. Only one operation writes each value, so the value identifies its
    /// version.
    Is(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Op {
    Read,
    Write(u8),
    Propose(Conditional),
    /// The writes of two clients, which one node decides together.
    Both(Conditional, Conditional),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Conditional {
    pub(crate) precondition: Precondition,
    pub(crate) change: Change,
    /// The `Idempotency-Key`.
    pub(crate) key: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Change {
    Set(u8),
    Delete,
    /// Adds 1, unless the sum would be above this bound.
    AddUpTo(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Outcome {
    Found(Option<u8>),
    Written,
    Applied {
        created: bool,
    },
    Added {
        created: bool,
        sum: u8,
    },
    /// 409, with the counter.
    OutOfRange(u8),
    /// 412, with the current value.
    Failed(Option<u8>),
    /// A 412 that is replayed for an `Idempotency-Key`.
    FailedBefore,
    /// Certainly not applied: 409, 422 or 503.
    NotApplied,
}

/// The state of the key: its value, and the result of each `Idempotency-Key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Spec {
    pub(crate) value: Option<u8>,
    pub(crate) results: Vec<(u8, Outcome)>,
}

impl Spec {
    fn propose(&mut self, precondition: Precondition, change: Change) -> Outcome {
        let holds = match precondition {
            Precondition::Nothing => true,
            Precondition::Absent => self.value.is_none(),
            Precondition::Present => self.value.is_some(),
            Precondition::Is(value) => self.value == Some(value),
        };
        if !holds {
            return Outcome::Failed(self.value);
        }

        let created = self.value.is_none();
        let counter = self.value.unwrap_or(0);
        let (value, outcome) = match change {
            Change::Set(value) => (Some(value), Outcome::Applied { created }),
            Change::Delete => (None, Outcome::Applied { created }),
            Change::AddUpTo(max) if counter >= max => return Outcome::OutOfRange(counter),
            Change::AddUpTo(_) => (Some(counter + 1), Outcome::Added { created, sum: counter + 1 }),
        };
        self.value = value;
        outcome
    }
}

impl SequentialSpec for Spec {
    type Op = Op;
    type Ret = Outcome;

    fn invoke(&mut self, op: &Op) -> Outcome {
        match *op {
            Op::Read => Outcome::Found(self.value),
            Op::Write(value) => {
                self.value = Some(value);
                Outcome::Written
            }
            Op::Both(..) => panic!("the history records `Both` as two operations"),
            Op::Propose(Conditional { precondition, change, key }) => {
                let before = self.results.iter().find(|(k, _)| Some(*k) == key);
                if let Some((_, outcome)) = before {
                    return if matches!(outcome, Outcome::Failed(_)) {
                        Outcome::FailedBefore
                    } else {
                        *outcome
                    };
                }

                let outcome = self.propose(precondition, change);
                self.results.extend(key.map(|key| (key, outcome)));
                outcome
            }
        }
    }

    fn is_valid_step(&mut self, op: &Op, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::NotApplied => true,
            // An operation may also find its own earlier result.
            Outcome::FailedBefore => {
                matches!(self.invoke(op), Outcome::Failed(_) | Outcome::FailedBefore)
            }
            outcome => self.invoke(op) == *outcome,
        }
    }
}
