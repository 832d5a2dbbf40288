//! The reason why a run fails: which guarantee was broken, when, and by which requests.

use std::fmt;

use tokio::time::Instant;

use crate::history::{History, Operation};

pub(crate) type Verdict = Result<(), Violation>;

#[derive(Clone, Debug)]
pub(crate) struct Violation {
    /// The standard name of the guarantee, if it has one.
    pub(crate) guarantee: Option<&'static str>,
    explanation: String,
    /// The operations whose responses show the violation.
    pub(crate) operations: Vec<Operation>,
    /// Further evidence, in the notation of the trace.
    details: Vec<String>,
    when: When,
    /// Whether the code panicked or hung, instead of failing a check.
    pub(crate) interrupts_run: bool,
}

/// When a violation happened. Most are only detected much later, by the final checks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum When {
    /// A logical time, as returned by [`History::tick`].
    Tick(u64),
    Time(Instant),
    EndOfRun,
}

impl Violation {
    pub(crate) fn new(guarantee: &'static str, explanation: impl Into<String>) -> Self {
        Self { guarantee: Some(guarantee), ..Self::from(explanation.into()) }
    }

    /// Names the offending operations, and dates the violation to the last of their responses.
    pub(crate) fn shown_by<'a>(self, operations: impl IntoIterator<Item = &'a Operation>) -> Self {
        let operations: Vec<_> = operations.into_iter().cloned().collect();
        let when = operations.iter().map(|op| op.finished_at).max().map_or(self.when, When::Tick);
        Self { operations, when, ..self }
    }

    pub(crate) fn with_details(mut self, details: String) -> Self {
        self.details.push(details);
        self
    }

    pub(crate) fn at(self, when: When) -> Self {
        Self { when, ..self }
    }

    pub(crate) fn happening_now(self) -> Self {
        self.at(When::Time(Instant::now()))
    }

    pub(crate) fn interrupting_run(self) -> Self {
        Self { interrupts_run: true, ..self }
    }

    /// Says what went wrong, without the evidence.
    pub(crate) fn summary(&self) -> String {
        match self.guarantee {
            Some(guarantee) => format!("{guarantee} violated: {}", self.explanation),
            None => self.explanation.clone(),
        }
    }

    /// Returns the first key that the violation mentions, as the trace spells it.
    pub(crate) fn key(&self) -> Option<String> {
        let text = self.to_string();
        let start = text.find("Key(")?;
        text[start..].split_inclusive(')').next().map(str::to_owned)
    }

    /// Returns when each offending operation finished, followed by the time of the violation
    /// itself. `None` stands for the end of the run.
    pub(crate) fn times(&self, history: &History) -> Vec<Option<Instant>> {
        let violated_at = match self.when {
            When::Tick(tick) => Some(history.time_of(tick)),
            When::Time(time) => Some(time),
            When::EndOfRun => None,
        };

        let responses = self.operations.iter().map(|op| Some(history.time_of(op.finished_at)));
        responses.chain([violated_at]).collect()
    }
}

impl From<String> for Violation {
    fn from(explanation: String) -> Self {
        Self {
            guarantee: None,
            explanation,
            operations: Vec::new(),
            details: Vec::new(),
            when: When::EndOfRun,
            interrupts_run: false,
        }
    }
}

impl From<&str> for Violation {
    fn from(explanation: &str) -> Self {
        explanation.to_owned().into()
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        for operation in &self.operations {
            write!(f, "\n  {operation}")?;
        }
        for details in &self.details {
            write!(f, "\n  {details}")?;
        }
        Ok(())
    }
}
