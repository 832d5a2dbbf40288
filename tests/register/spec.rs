//! The specification of one key: its operations take effect one after the other.

use stateright::semantics::SequentialSpec;

/// The condition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Asks {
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
    pub(crate) asks: Asks,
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
pub(crate) enum Said {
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
    /// 412, repeated for an `Idempotency-Key`.
    FailedBefore,
    /// Certainly not applied: 409, 422 or 503.
    Not,
}

/// The state of the key: its value, and the result of each `Idempotency-Key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Spec {
    pub(crate) value: Option<u8>,
    pub(crate) answered: Vec<(u8, Said)>,
}

impl Spec {
    fn propose(&mut self, asks: Asks, change: Change) -> Said {
        let holds = match asks {
            Asks::Nothing => true,
            Asks::Absent => self.value.is_none(),
            Asks::Present => self.value.is_some(),
            Asks::Is(value) => self.value == Some(value),
        };
        if !holds {
            return Said::Failed(self.value);
        }
        let (created, counter) = (self.value.is_none(), self.value.unwrap_or(0));
        let (value, said) = match change {
            Change::Set(value) => (Some(value), Said::Applied { created }),
            Change::Delete => (None, Said::Applied { created }),
            Change::AddUpTo(max) if counter >= max => return Said::OutOfRange(counter),
            Change::AddUpTo(_) => (Some(counter + 1), Said::Added { created, sum: counter + 1 }),
        };
        self.value = value;
        said
    }
}

impl SequentialSpec for Spec {
    type Op = Op;
    type Ret = Said;

    fn invoke(&mut self, op: &Op) -> Said {
        match *op {
            Op::Read => Said::Found(self.value),
            Op::Write(value) => {
                self.value = Some(value);
                Said::Written
            }
            Op::Both(..) => panic!("the history has them as two operations"),
            Op::Propose(Conditional { asks, change, key }) => {
                let before = self.answered.iter().find(|(k, _)| Some(*k) == key);
                if let Some((_, said)) = before {
                    return if matches!(said, Said::Failed(_)) {
                        Said::FailedBefore
                    } else {
                        *said
                    };
                }
                let said = self.propose(asks, change);
                self.answered.extend(key.map(|key| (key, said)));
                said
            }
        }
    }

    fn is_valid_step(&mut self, op: &Op, said: &Said) -> bool {
        match said {
            Said::Not => true,
            // An operation may also find its own earlier result.
            Said::FailedBefore => matches!(self.invoke(op), Said::Failed(_) | Said::FailedBefore),
            said => self.invoke(op) == *said,
        }
    }
}
