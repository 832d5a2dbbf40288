//! `POST /import`: imports any number of lines.
//!
//! Invariants:
//! - Only one partial line and a bounded backlog of lines are kept in memory (see
//!   `a3_node::kv::import`), so a fast client has to wait. This memory is reserved from the request
//!   body budget. The reservation grows while a line exceeds the current value size limit. With
//!   `key_column`, the import also keeps a limited number of hashes of keys.
//! - The body has no size limit and no overall deadline. Instead, the normal body timeout applies
//!   to each pause in the upload.
//! - If the node is stopping, it reports the progress so far without reading the rest of the body.
//! - An invalid line is listed in the result and does not affect the others.

use std::time::Duration;

use a3_node::Node;
use a3_node::kv::import::{
    BUFFERED_BYTES_MAX, ImportEntry, ImportError, ImportLine, LineResult, Options, WriteMode,
};
use a3_node::kv::request::Outcome;
use a3_types::{Content, Key, NewContent};
use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::line::{LineError, ParsedLine};
use super::long_line::LongLineMemory;
use super::result::ImportTally;
use super::{
    FORM, FORMAT, LINE_BYTES_MAX, TransferFormat, declared_format, line_bytes_max, media_type,
};
use crate::formats::{BodyRecordReader, FileError, KeyColumns, NumberedLine, ReadOptions};
use crate::http::problem::{Code, Problem};
use crate::http::request::parameter::{FLAG, PREFIX, ParameterKind, pattern_schema};
use crate::http::request::query::parameters;
use crate::http::request::sender::TokenHolder;
use crate::http::request::shares::Requester;
use crate::http::response::failure::failure_problem;
use crate::http::response::operation::FailedOperation;
use crate::http::{Api, ApiState};
use crate::rest::problem::ImportBody;

/// The maximum number of concurrent imports. Further requests get a 503.
pub(in crate::http) const IMPORTS_MAX: usize = 4;

/// How often to check whether the node is stopping while waiting for more of the body.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Many lines share the network, so on a slow link, shorter attempts would all expire together.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(8);

const KEY_COLUMNS: ParameterKind<KeyColumns> =
    ParameterKind::new("a column name, or several separated by commas", KeyColumns::parse, || {
        pattern_schema("^[^,]+(,[^,]+)*$")
    });

parameters! {
    ImportParameters {
        format: TransferFormat = FORMAT,
            "`ndjson`, its alias `jsonl`, or `csv`. By default, the format is detected from the \
             Content-Type and the start of the body.";
        dry_run: bool = FLAG,
            "Validates every line without writing anything. The result includes the number of \
             valid lines and a preview of the first ten.";
        key_column: KeyColumns = KEY_COLUMNS,
            "Imports an arbitrary CSV or JSON table, using this column as the key and storing each \
             row as a JSON object. If you list several comma-separated columns, their values are \
             joined with `/` to form the key. A row that repeats an earlier row's key is rejected.";
        restamp: bool = FLAG,
            "Gives every line a new version that supersedes the key's current one. Expiring values \
             keep their remaining time to live.";
        linearizable: bool = FLAG,
            "Uses `linearizable` consistency for lines that get a new version. Set this for keys \
             that clients modify with conditional writes.";
        if_absent: bool = FLAG,
            "Writes every line as a new version, but only if its key has no value.";
        prefix: Bytes = PREFIX, "A percent-encoded prefix to add to every key.";
    }
}

/// Import records
///
/// Imports JSON or CSV records from `GET /export` or from a file of your own. Each line is written
/// separately, so an import is not atomic.
///
/// The node detects the format from the start of the body and reports it in `read_as`. It accepts
/// JSON Lines, JSON arrays, Consul and etcd exports, and CSV with any common separator. The
/// encoding may be UTF-8 or UTF-16.
///
/// A line with a `version` keeps its original version, write time and expiration time. It is
/// written to a majority of the key's home replicas unless they already have that version or a
/// newer one, so importing it twice is safe. Keys deleted since the export stay deleted unless you
/// set `restamp=true`. If the key has the same version but a different value, the line is rejected
/// with `version-conflict`. A line without a `version` is treated as a new write every time you
/// import it. Only administrators can import future-dated versions or values larger than
/// `VALUE_BYTES_MAX`.
///
/// The body has no size limit, but each line is limited to the base64 size of a 64 MiB value plus
/// 16 KiB. Lines for the same key are written in order, and different keys are written in parallel.
/// Invalid lines are counted as `refused` and listed in `problems`, but do not stop the import. If
/// every line is rejected, the request returns 400 with the result in the `import` field.
///
/// If a line cannot be written within ten seconds, the import fails with 503, 504 or 507. The
/// error's `import` field contains the counts so far, and `stopped_at` identifies the first
/// unwritten line. Later lines may have been written. Large values get an extra second per 8 MB. A
/// node runs up to four imports at a time.
#[utoipa::path(
    post,
    path = "/import",
    operation_id = "importRecords",
    tag = "export-import",
    params(ImportParameters),
    request_body(
        content(
            (ImportLines = "application/x-ndjson"),
            (ImportLines = "application/jsonl"),
            (ImportLines = "text/csv")
        ),
        description = "One record per line, with these fields: `key` or `key_base64`; `value`, \
         `value_base64` or `deleted`; `content_type`; `expires_at_ms` or `ttl`; `version` and \
         `written`. A CSV file begins with a header row."
    ),
    responses((
        status = 200,
        description = "How many lines were stored, skipped or rejected.",
        body = ImportBody
    )),
)]
pub(super) async fn import(State(api): Api, request: Request) -> Result<Json<ImportBody>, Problem> {
    let (parts, body) = request.into_parts();
    let (params, query) = ImportParameters::read(parts.uri.query());
    query.finish()?;
    check_uncompressed(&parts.headers)?;
    let format = match params.format {
        Some(format) => Some(format),
        None => declared_format(&parts.headers)
            .map_err(|reason| Problem::new(Code::BadRequest, reason))?,
    };
    let content_type = parts.headers.get(CONTENT_TYPE);
    let may_lack_newlines = content_type.is_some_and(|found| media_type(found) == FORM);
    let read_options = ReadOptions {
        format,
        key_columns: params.key_column,
        table_keys_max: api.body_budget.table_keys_max(),
        may_lack_newlines,
    };

    let client = Requester::from_extensions(&parts.extensions);
    let permit = api.import_limit.try_take(&client, 1);
    let _permit =
        permit.ok_or_else(|| Problem::new(Code::Overloaded, "too many imports are running"))?;
    let normal_line_bytes = line_bytes_max(api.body_budget.largest_value_bytes());
    let _memory = api.body_budget.reserve(&client, 2 * normal_line_bytes + BUFFERED_BYTES_MAX)?;
    let longest_line_bytes =
        api.body_budget.affordable_line_bytes().max(normal_line_bytes).min(LINE_BYTES_MAX);

    let dry_run = params.dry_run.unwrap_or_default();
    let tally = Mutex::new(ImportTally::new(dry_run));
    let restamp = params.restamp == Some(true) || params.if_absent == Some(true);
    let token_holder = TokenHolder::from_extensions(&parts.extensions);
    let is_admin = token_holder.as_ref().is_none_or(|TokenHolder(token)| token.grants.admin);
    let mut source = ImportSource {
        body,
        records: BodyRecordReader::new(read_options, longest_line_bytes),
        assigns_new_versions: restamp,
        prefix: params.prefix.unwrap_or_default(),
        api: &api,
        token_holder: token_holder.as_ref(),
        is_admin,
        tally: &tally,
        at_eof: false,
        long_line_memory: LongLineMemory::new(&client, normal_line_bytes),
    };

    let new_writes = write_mode(params.if_absent, params.linearizable);
    let attempt = attempt_timeout(new_writes, api.request_timeout);
    let options = Options { restamp, new_writes, is_admin, attempt };

    let run = async {
        if dry_run {
            return source.preview(options).await;
        }

        let on_result = |line: ImportLine, line_result| {
            tally.lock().record_write_result(line.number, &line.key, line_result)
        };
        let lines = stream::unfold(source, async |mut source| {
            Some((source.next_line().await.transpose()?, source))
        });
        api.node.import(Box::pin(lines), options, on_result).await
    };

    // An invalid token also stops the lines that have already been read.
    let result = tokio::select! {
        biased;
        problem = wait_for_token_expiry(&api.node, token_holder.as_ref()) => {
            Err(ImportError::Source(problem))
        }
        result = Box::pin(run) => result,
    };
    import_response(result, tally.into_inner())
}

fn write_mode(if_absent: Option<bool>, linearizable: Option<bool>) -> WriteMode {
    match (if_absent, linearizable) {
        (Some(true), _) => WriteMode::IfAbsent,
        (_, Some(true)) => WriteMode::Linearizable,
        _ => WriteMode::Quorum,
    }
}

fn attempt_timeout(new_writes: WriteMode, request_timeout: Duration) -> Duration {
    match new_writes {
        // With two copies, only a retry takes a conditional write away from a proposer that hangs.
        WriteMode::IfAbsent => request_timeout,
        WriteMode::Quorum | WriteMode::Linearizable => request_timeout.max(ATTEMPT_TIMEOUT_MIN),
    }
}

fn check_uncompressed(headers: &HeaderMap) -> Result<(), Problem> {
    if let Some(encoding) = headers.get(CONTENT_ENCODING)
        && !encoding.as_bytes().eq_ignore_ascii_case(b"identity")
    {
        let detail = "imports do not support Content-Encoding; send the body uncompressed";
        return Err(Problem::new(Code::UnsupportedEncoding, detail));
    }
    Ok(())
}

/// Builds the response. An import that ran to completion succeeds unless every line was rejected.
fn import_response(
    result: Result<(), ImportError<Problem>>,
    tally: ImportTally,
) -> Result<Json<ImportBody>, Problem> {
    let outcome = if tally.may_have_written() { Outcome::Unknown } else { Outcome::NotApplied };
    let summary = tally.finish();

    let Err(error) = result else {
        let Some(reason) = summary.all_rejected_message() else { return Ok(Json(summary)) };
        let problem = Problem::new(Code::BadLine, reason);
        return Err(problem.with_outcome(Outcome::NotApplied).with_import(summary));
    };

    let (problem, stopped_at) = match error {
        ImportError::Source(problem) => (problem, None),
        ImportError::Line { number, failure, first_unwritten } => {
            let problem = failure_problem(FailedOperation::Import, failure, None)
                .with_context(&format!("failed to write line {number}"));
            (problem, Some(first_unwritten))
        }
    };
    let summary = ImportBody { complete: false, stopped_at, ..summary };
    Err(problem.with_outcome(outcome).with_import(summary))
}

/// Waits until the client's token expires or is revoked, which can happen during a long import.
async fn wait_for_token_expiry(node: &Node, holder: Option<&TokenHolder>) -> Problem {
    match holder {
        Some(holder) => holder.rejection_problem(node.access().wait_until_invalid(&holder.0).await),
        None => std::future::pending().await,
    }
}

async fn wait_for_stop(node: &Node) {
    while !node.is_stopping() {
        sleep(STOP_CHECK_INTERVAL).await;
    }
}

/// The records to import, in any supported format.
#[derive(Debug, utoipa::ToSchema)]
#[schema(value_type = String, format = Binary,
    example = "{\"key\":\"city\",\"value\":\"Fes\"}\n{\"key\":\"river\",\"value\":\"Sebou\"}\n")]
#[expect(dead_code, reason = "this type only exists to generate an OpenAPI schema")]
struct ImportLines(Vec<u8>);

/// Yields the valid lines of a request body, and records the invalid ones in the tally.
struct ImportSource<'a> {
    body: Body,
    records: BodyRecordReader,
    /// Whether the lines are written as new versions.
    assigns_new_versions: bool,
    prefix: Bytes,
    api: &'a ApiState,
    /// `None` if the cluster does not require tokens.
    token_holder: Option<&'a TokenHolder>,
    /// Whether the client is an administrator. Always true if the cluster does not require tokens.
    is_admin: bool,
    tally: &'a Mutex<ImportTally>,
    at_eof: bool,
    long_line_memory: LongLineMemory,
}

impl ImportSource<'_> {
    /// Returns the next valid line, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the rest of the body cannot be read.
    async fn next_line(&mut self) -> Result<Option<ImportLine>, Problem> {
        loop {
            let record = self.records.next_record(self.at_eof);
            self.tally.lock().set_format(self.records.format_description());

            if let Some(record) = record {
                if let Some(line) = self.parse_line(record) {
                    return Ok(Some(line));
                }
            } else if self.at_eof {
                if let Some(reason) = self.records.incomplete_reason() {
                    self.tally.lock().mark_incomplete(reason);
                }
                return Ok(None);
            } else {
                self.read_chunk().await?;
            }
        }
    }

    /// Performs a dry run: validates every line and records what it would store.
    ///
    /// # Errors
    /// Fails if the rest of the body cannot be read.
    async fn preview(&mut self, options: Options) -> Result<(), ImportError<Problem>> {
        while let Some(line) = self.next_line().await.map_err(ImportError::Source)? {
            match self.api.node.refusal_unless_admin(&line, options).map(LineResult::Refused) {
                Some(refusal) => {
                    self.tally.lock().record_write_result(line.number, &line.key, refusal)
                }
                None => self.tally.lock().record_preview(&self.as_written(line, options)),
            }
        }
        Ok(())
    }

    /// Replaces a new value that has already expired with the tombstone that it would leave.
    fn as_written(&self, mut line: ImportLine, options: Options) -> ImportLine {
        if let ImportEntry::New { content, expires_at_ms: Some(expires_at_ms) } = &mut line.entry
            && *expires_at_ms <= self.api.node.now_lower_bound_ms()
            && options.new_writes != WriteMode::IfAbsent
        {
            *content = NewContent::Tombstone;
        }
        line
    }

    /// Updates the tally for one line, and returns the line if there is something to write.
    fn parse_line(&self, (number, fields): NumberedLine) -> Option<ImportLine> {
        let parsed = fields.map_err(LineError::from).and_then(|fields| {
            fields.parse(&self.prefix, self.assigns_new_versions, &self.api.body_budget)
        });

        match parsed.and_then(|line| self.authorize(line)) {
            Ok(ParsedLine::Entry { key, entry }) => {
                let expects_end_line = self.records.format_has_end_line()
                    && matches!(entry, ImportEntry::Exact { .. });
                let mut tally = self.tally.lock();
                tally.record_valid_line(expects_end_line);
                tally.set_last_checked_line(self.records.last_checked_line());
                return Some(ImportLine { number, key, entry });
            }
            Ok(ParsedLine::ExportEnd) => self.tally.lock().mark_end_line(),
            Ok(ParsedLine::ExportError) => {
                self.tally.lock().mark_incomplete("the file was produced by a failed export")
            }
            Err(error) => self.tally.lock().record_rejection(number, error),
        }
        None
    }

    fn authorize(&self, line: ParsedLine) -> Result<ParsedLine, LineError> {
        if let ParsedLine::Entry { key, entry } = &line {
            self.check_access(key, entry)
                .map_err(|problem| LineError::from(problem).with_key(key))?;
        }
        Ok(line)
    }

    fn check_access(&self, key: &Key, entry: &ImportEntry) -> Result<(), Problem> {
        let Some(holder) = self.token_holder else { return Ok(()) };
        holder.check_key_access(key, true)?;

        // Only an administrator may restore a value that exceeds the current size limit.
        if !self.is_admin
            && let ImportEntry::Exact { content: Content::Value { bytes, .. }, .. } = entry
        {
            self.api.body_budget.check_value(key, bytes)?;
        }
        Ok(())
    }

    /// Waits for the next chunk of the body and feeds it to the parser.
    async fn read_chunk(&mut self) -> Result<(), Problem> {
        let budget = &self.api.body_budget;
        let partial_line_bytes = self.records.buffered_bytes();
        let next_chunk = async {
            let due_at = self.long_line_memory.cover(budget, partial_line_bytes).await?;
            budget.next_streamed_chunk(&mut self.body, due_at).await
        };

        let chunk = tokio::select! {
            biased;
            chunk = next_chunk => chunk?,
            () = wait_for_stop(&self.api.node) => {
                return Err(Problem::new(Code::NotReady, "the node is stopping"));
            }
        };

        self.at_eof = chunk.is_none();
        self.records.push(chunk.unwrap_or_default(), self.at_eof).map_err(|error| match error {
            FileError::Unsupported(reason) => Problem::new(Code::BadRequest, reason),
            FileError::BadHeader(columns) => Problem::bad_fields(columns),
        })
    }
}
