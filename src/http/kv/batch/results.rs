//! The results of a batch. They use the JSON documents of single requests.

use a3_node::kv::batch::{BatchResult, NotExecuted};
use a3_node::kv::request::{Outcome, ReadResult};
use a3_types::Version;
use a3_types::text::counted;
use axum::http::StatusCode;

use super::operation::{ParsedOperation, Verb};
use crate::http::problem::{Code, Problem};
use crate::http::request::conditions::{ReadConditions, ReadDecision};
use crate::http::response::failure::{FailedOperation, problem_of, unmet};
use crate::http::response::no_value;
use crate::rest::records::{BatchBody, ReceiptBody, RecordBody, ResultBody};

impl<'a> BatchBody<'a> {
    /// `node_results` has the results of the valid items, in their order.
    pub(super) fn of(
        items: &'a [Result<ParsedOperation, Problem>],
        node_results: &'a [Result<BatchResult, NotExecuted>],
    ) -> Self {
        let mut node_results = node_results.iter();
        let result = |item: &'a Result<ParsedOperation, Problem>| match item {
            Err(problem) => ResultBody::refused(problem.clone(), None),
            // Each valid item has a result.
            Ok(item) => match node_results.next() {
                Some(node_result) => ResultBody::of(item, node_result),
                None => ResultBody::refused(
                    Problem::new(Code::Internal, "the operation has no result"),
                    None,
                ),
            },
        };
        let results: Vec<ResultBody<'a>> = items.iter().map(result).collect();
        let failed = results.iter().filter(|result| result.status >= 400).count();
        let (all, done) = (results.len(), results.len() - failed);
        let message = format!(
            "{}: {done} succeeded, {failed} failed (a batch is not atomic)",
            counted(all, "operation")
        );
        Self { ok: failed == 0, message, done, failed, results }
    }
}

impl<'a> ResultBody<'a> {
    fn of(item: &'a ParsedOperation, result: &'a Result<BatchResult, NotExecuted>) -> Self {
        match (result, &item.verb) {
            (Ok(BatchResult::Found(found)), Verb::Get(conditions)) => {
                Self::found(item, found, conditions)
            }
            (Ok(BatchResult::Wrote(receipt)), Verb::Write(kind)) => Self {
                receipt: Some(ReceiptBody::of(&item.key, receipt, kind.message())),
                ..Self::with(kind.status(receipt), None)
            },
            (Ok(_), _) => Self::refused(
                Problem::new(Code::Internal, "the operation has the result of another kind"),
                None,
            ),
            (Err(NotExecuted::Failed(failure)), Verb::Write(kind)) if kind.lacks_value(failure) => {
                Self::refused(no_value(&item.key, None).with_outcome(Outcome::NotApplied), None)
            }
            (Err(NotExecuted::Full), _) => Self::refused(Problem::of(Code::BatchFull), None),
            (Err(NotExecuted::Late), verb) => {
                let problem = Problem::new(
                    Code::TimedOut,
                    "the batch reached its timeout before this operation started",
                );
                Self::refused(
                    if verb.writes() { problem.with_outcome(Outcome::NotApplied) } else { problem },
                    None,
                )
            }
            (Err(NotExecuted::Failed(failure)), verb) => {
                let operation =
                    if verb.writes() { FailedOperation::Write } else { FailedOperation::Read };
                let failed_condition = failure
                    .failed_condition
                    .as_ref()
                    .and_then(|failed_condition| failed_condition.version);
                Self::refused(problem_of(operation, failure.clone()), failed_condition)
            }
        }
    }

    fn found(
        item: &'a ParsedOperation,
        found: &'a ReadResult,
        conditions: &ReadConditions,
    ) -> Self {
        let record = match &found.record {
            Some(record) if found.live => record,
            absent => {
                return Self::refused(
                    no_value(&item.key, absent.as_ref()),
                    absent.as_ref().map(|record| record.version),
                );
            }
        };
        match conditions.evaluate(record) {
            ReadDecision::Failed => {
                Self::refused(unmet(Some(&record.version)), Some(record.version))
            }
            ReadDecision::NotModified => Self::with(StatusCode::NOT_MODIFIED, Some(record.version)),
            ReadDecision::Send => Self {
                record: RecordBody::of(&item.key, record, found),
                ..Self::with(StatusCode::OK, None)
            },
        }
    }

    fn refused(problem: Problem, version: Option<Version>) -> Self {
        let status = problem.code().about().status;
        Self { problem: Some(problem.shown(None)), ..Self::with(status, version) }
    }

    fn with(status: StatusCode, version: Option<Version>) -> Self {
        let version = version.map(|version| version.to_string());
        Self { status: status.as_u16(), receipt: None, record: None, problem: None, version }
    }
}
