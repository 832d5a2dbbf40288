//! Converts the results of a batch to the same JSON documents that standalone requests return.

use a3_node::kv::batch::{BatchError, BatchResult};
use a3_node::kv::request::{Outcome, ReadResult};
use a3_types::Version;
use a3_types::text::pluralize;
use axum::http::StatusCode;

use super::operation::{ParsedOperation, Verb};
use crate::http::problem::{Code, Problem};
use crate::http::request::conditions::{ReadConditions, ReadDecision};
use crate::http::response::failure::{condition_failed, failure_problem};
use crate::http::response::no_value_problem;
use crate::http::response::operation::FailedOperation;
use crate::rest::records::{BatchBody, ReceiptBody, RecordBody, ResultBody};

impl<'a> BatchBody<'a> {
    /// Builds the response body. `node_results` must contain one result for each valid item, in the
    /// same order.
    pub(super) fn from_results(
        items: &'a [Result<ParsedOperation, Problem>],
        node_results: &'a [Result<BatchResult, BatchError>],
    ) -> Self {
        let mut node_results = node_results.iter();
        let result = |item: &'a Result<ParsedOperation, Problem>| match item {
            Err(problem) => ResultBody::from_problem(problem.clone(), None),
            Ok(item) => match node_results.next() {
                Some(node_result) => ResultBody::from_result(item, node_result),
                None => ResultBody::from_problem(
                    Problem::new(Code::Internal, "the operation returned no result"),
                    None,
                ),
            },
        };
        let results: Vec<ResultBody<'a>> = items.iter().map(result).collect();

        let failed = results.iter().filter(|result| result.status >= 400).count();
        let done = results.len() - failed;
        let message = format!(
            "{}: {done} succeeded, {failed} failed (a batch is not atomic)",
            pluralize(results.len(), "operation")
        );
        Self { ok: failed == 0, message, done, failed, results }
    }
}

impl<'a> ResultBody<'a> {
    fn from_result(item: &'a ParsedOperation, result: &'a Result<BatchResult, BatchError>) -> Self {
        match (result, &item.verb) {
            (Ok(BatchResult::Found(found)), Verb::Get(conditions)) => {
                Self::from_read(item, found, conditions)
            }
            (Ok(BatchResult::Wrote(receipt)), Verb::Write(kind)) => Self {
                receipt: Some(ReceiptBody::from_receipt(&item.key, receipt, kind.message())),
                ..Self::from_status(kind.status(receipt), None)
            },
            (Ok(_), _) => Self::from_problem(
                Problem::new(Code::Internal, "the result does not match the type of operation"),
                None,
            ),
            (Err(BatchError::Failed(failure)), Verb::Write(kind))
                if kind.is_touch_of_missing_key(failure) =>
            {
                Self::from_problem(
                    no_value_problem(&item.key, None).with_outcome(Outcome::NotApplied),
                    None,
                )
            }
            (Err(BatchError::ResponseFull), _) => {
                Self::from_problem(Problem::from_code(Code::BatchFull), None)
            }
            (Err(BatchError::DeadlinePassed), verb) => {
                let problem = Problem::new(
                    Code::TimedOut,
                    "the batch timed out before this operation started",
                );
                Self::from_problem(
                    if verb.is_write() {
                        problem.with_outcome(Outcome::NotApplied)
                    } else {
                        problem
                    },
                    None,
                )
            }
            (Err(BatchError::Failed(failure)), verb) => {
                let operation =
                    if verb.is_write() { FailedOperation::Write } else { FailedOperation::Read };
                let version = failure.failed_condition.as_ref().and_then(|current| current.version);
                Self::from_problem(failure_problem(operation, failure.clone(), None), version)
            }
        }
    }

    fn from_read(
        item: &'a ParsedOperation,
        found: &'a ReadResult,
        conditions: &ReadConditions,
    ) -> Self {
        let record = match &found.record {
            Some(record) if found.live => record,
            absent => {
                return Self::from_problem(
                    no_value_problem(&item.key, absent.as_ref()),
                    absent.as_ref().map(|record| record.version),
                );
            }
        };

        match conditions.evaluate(record) {
            ReadDecision::PreconditionFailed => {
                Self::from_problem(condition_failed(Some(&record.version)), Some(record.version))
            }
            ReadDecision::NotModified => {
                Self::from_status(StatusCode::NOT_MODIFIED, Some(record.version))
            }
            ReadDecision::SendValue => Self {
                record: RecordBody::from_record(&item.key, record, found),
                ..Self::from_status(StatusCode::OK, None)
            },
        }
    }

    fn from_problem(problem: Problem, version: Option<Version>) -> Self {
        let status = problem.code().kind().status;
        Self { problem: Some(problem.to_document(None)), ..Self::from_status(status, version) }
    }

    fn from_status(status: StatusCode, version: Option<Version>) -> Self {
        let version = version.map(|version| version.to_string());
        Self { status: status.as_u16(), receipt: None, record: None, problem: None, version }
    }
}
