//! `a3 import`: streams a file of any size to a node.
//!
//! A pause in the upload does not mean that the node is stuck. The network buffers hold several
//! megabytes, and the node reads only as fast as it can store the lines. Since the node enforces
//! its own timeouts for receiving and storing each line, this command keeps waiting while the
//! connection is alive, up to [`STALL_TIMEOUT`].

use std::fs::{File, Metadata};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_types::text::{escape_line, pluralize};
use a3_types::units::format_duration;
use bytes::{Bytes, BytesMut};
use clap::Args;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::Method;
use hyper::body::{Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, interval};

use super::lines::LineFormat;
use crate::rest::problem::{
    ImportBody, LABEL_COLUMN, LeftOutKeys, LinePreview, LineProblem, ProblemBody,
};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, key_parser};
use crate::toolkit::client::{
    Host, HostArgs, RESPONSE_TIMEOUT, RequestBody, block_on, send_streaming, with_timeout,
};
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output, from_json};

const READ_BUFFER_BYTES: usize = 64 * 1024;
/// How long the upload may stall on an open connection before the command fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How often progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How a node describes the format of `a3 export` files when it detects that format. The user is
/// told about the detected format only if it is something else.
const NATIVE_FORMAT: &str = "JSON lines, UTF-8";

const EXAMPLES: &str = "Examples:
  a3 import all.ndjson

Show what would be stored:
  a3 import sessions.csv --dry-run

Store each row as a JSON object:
  a3 import users.csv --key-column id";

/// Import CSV, JSON, or an export from a3, Consul or etcd.
///
/// The format, encoding, separator and columns are detected automatically. If a line is rejected,
/// the others are still stored and the command exits with code 1. It also does if it skips a key
/// that the cluster may never have had.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Import {
    /// File to read, or - for stdin [default: stdin].
    file: Option<PathBuf>,
    /// Store each line as a new version, overwriting current values and restoring deleted keys.
    #[arg(long)]
    restamp: bool,
    /// Store each line as a new version, but only if its key has no value.
    #[arg(long)]
    if_absent: bool,
    /// Prefix to add to every key, such as users/, so that rows from different tables do not
    /// collide.
    #[arg(long, value_parser = key_parser())]
    prefix: Option<KeyArg>,
    /// Validate the input and preview the first lines without storing anything.
    #[arg(long)]
    dry_run: bool,
    /// Column or JSON field to use as the key. The whole row becomes the value, as a JSON object.
    /// If you specify several, their values are joined with /.
    #[arg(long, value_name = "NAME,...")]
    key_column: Option<String>,
    /// File format [default: csv if FILE ends in .csv, otherwise detected from the content].
    #[arg(id = "lines", long = "format", value_enum, value_name = "FORMAT")]
    format: Option<LineFormat>,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Import {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let path = self.file.as_deref().filter(|path| *path != Path::new("-"));
        let file = open_input(path)?;

        // Without `--format` or a `.csv` extension, the node detects the format from the content.
        let has_csv_extension = LineFormat::from_file_name(path) == LineFormat::Csv;
        let format = self.format.or(has_csv_extension.then_some(LineFormat::Csv));

        block_on(self.import(file, format))
    }

    async fn import(&self, file: File, format: Option<LineFormat>) -> Result<(), CliError> {
        let content_type = match format {
            Some(LineFormat::Ndjson) => "application/x-ndjson",
            Some(LineFormat::Csv) => "text/csv",
            None => "application/octet-stream",
        };
        let headers =
            HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
        let (status, body) = self.send(&self.request_path(format), headers, file).await?;

        let document = parse_response(status, &body)?;
        let result: ImportBody = from_json(&document).unwrap_or_default();
        if self.output.is_json() {
            output::print_json(&document)?;
        } else {
            self.print_result(&result)?;
        }

        result.check_success()?;
        if result.lines == 0 {
            eprintln!("warning: the input has no records, so nothing was imported");
        }
        Ok(())
    }

    fn print_result(&self, result: &ImportBody) -> Result<(), CliError> {
        // Keep stderr quiet when an unattended import has stored everything.
        let may_be_incomplete = result.refused > 0 || result.read_as.contains(LABEL_COLUMN);
        let is_verbose = self.dry_run || may_be_incomplete || io::stderr().is_terminal();
        if is_verbose && !matches!(result.read_as.as_str(), "" | NATIVE_FORMAT) {
            output::print_note(&format!("read as {}", result.read_as));
        }

        output::print_escaped(&result.render())?;
        self.print_warnings(result);
        Ok(())
    }

    /// Warns about replaced values and skipped keys. The warnings go to stderr, because scripts
    /// expect the counts on the last line of stdout.
    fn print_warnings(&self, result: &ImportBody) {
        if !self.restamp
            && let Some(replaced) = result.replaced
        {
            output::print_note(&format!(
                "replaced {}; use --prefix to avoid key collisions, or --if-absent to keep \
                 existing \
                 values",
                pluralize(replaced, "existing value")
            ));
        }

        if self.dry_run
            && let Some(rows) = result.possible_duplicates
        {
            output::print_note(&format!(
                "the last {} could not be checked for duplicate keys, because the table has more \
                 keys than the node can remember",
                pluralize(rows, "row")
            ));
        }

        // With `--if-absent`, the user has asked to skip the keys that exist.
        if !self.if_absent
            && let Some(left_out) = &result.left_out
        {
            print_skipped_keys(left_out);
        }
    }

    fn request_path(&self, format: Option<LineFormat>) -> String {
        let mut query = Vec::new();
        if let Some(format) = format {
            query.push(format!("format={}", format.name()));
        }
        if self.restamp {
            query.push("restamp=true".to_owned());
        }
        if self.if_absent {
            query.push("if_absent=true".to_owned());
        }
        if let Some(prefix) = &self.prefix {
            query.push(format!("prefix={}", percent_encode(&prefix.0, NON_ALPHANUMERIC)));
        }
        if self.dry_run {
            query.push("dry_run=true".to_owned());
        }
        if let Some(names) = &self.key_column {
            query.push(format!("key_column={}", utf8_percent_encode(names, NON_ALPHANUMERIC)));
        }

        if query.is_empty() { "/import".to_owned() } else { format!("/import?{}", query.join("&")) }
    }

    /// Uploads the file while showing progress, and returns the response's status and body.
    async fn send(
        &self,
        path: &str,
        headers: HeaderMap,
        file: File,
    ) -> Result<(u16, Bytes), CliError> {
        let host = &self.target.host;
        // The total size is known only for a regular file, not for a pipe.
        let total = file.metadata().ok().filter(Metadata::is_file).map(|metadata| metadata.len());
        let progress = ProgressLine::bytes("sent", total);

        let bytes_sent = Arc::new(AtomicU64::new(0));
        let response = send_streaming(
            Method::POST,
            host,
            path,
            headers,
            streaming_body(file, Arc::clone(&bytes_sent)),
        );
        let (head, body) = with_progress(response, &bytes_sent, progress, host).await?.into_parts();
        Ok((head.status.as_u16(), read_body(body, host).await?))
    }
}

/// Names the keys whose values were not stored, and the option that would store them.
fn print_skipped_keys(LeftOutKeys { changed, deleted, purged }: &LeftOutKeys) {
    let for_missing_keys = "To store all missing keys, add --if-absent. To overwrite newer values \
        too, add --restamp instead";

    for (keys, reason, advice) in [
        (changed, "with a newer value", "To overwrite newer values, add --restamp"),
        (deleted, "deleted since the export", for_missing_keys),
        (purged, "that may have been deleted since the export", for_missing_keys),
    ] {
        if keys.count > 0 {
            let count = pluralize(keys.count, "key");
            let sample = keys.format_sample();
            output::print_note(&format!("skipped {count} {reason}: {sample}\n{advice}"));
        }
    }
}

/// Opens the file at `path`, or stdin if there is none.
fn open_input(path: Option<&Path>) -> Result<File, CliError> {
    let Some(path) = path else {
        let stdin = io::stdin().as_fd().try_clone_to_owned().map(File::from);
        return stdin.map_err(|e| CliError::Failed(format!("cannot read stdin: {e}")));
    };

    if path.is_dir() {
        let reason = "is a directory; to load a cluster backup, use `a3 restore`";
        return Err(CliError::for_path(path, reason));
    }
    File::open(path).map_err(|e| CliError::Usage(format!("{}: {e}", path.display())))
}

/// Extracts the import's result from the node's response.
fn parse_response(status: u16, body: &[u8]) -> Result<Value, CliError> {
    if (200..300).contains(&status) {
        return serde_json::from_slice(body)
            .map_err(|_| CliError::Failed("the response is not JSON: is this an a3 node?".into()));
    }

    let problem: Value = serde_json::from_slice(body).unwrap_or_default();
    match fully_rejected_result(&problem) {
        Some(result) => Ok(result.clone()),
        None => Err(report_failure(status, body)),
    }
}

/// Returns the result embedded in an error response, if the only error is that every line was
/// rejected.
fn fully_rejected_result(problem: &Value) -> Option<&Value> {
    let result = problem.get("import")?;
    (problem["code"] == "bad-line" && result["refused"] == result["lines"]).then_some(result)
}

/// Prints how far a failed import got, and returns its error.
fn report_failure(status: u16, body: &[u8]) -> CliError {
    let problem: ProblemBody = serde_json::from_slice(body).unwrap_or_default();
    if let Some(result) = problem.import.filter(|result| result.lines > 0 || status >= 500) {
        eprintln!("{}", result.counts_before_failure());
    }
    CliError::from_response(status, body)
}

/// Awaits the response while updating the progress line. Fails if the upload stalls for too long.
async fn with_progress<T>(
    response: impl Future<Output = Result<T, CliError>>,
    bytes_sent: &AtomicU64,
    progress: ProgressLine,
    host: &Host,
) -> Result<T, CliError> {
    tokio::pin!(response);
    let mut ticks = interval(POLL_INTERVAL);
    let mut last_bytes = 0;
    let mut last_progress_at = Instant::now();

    let response = loop {
        tokio::select! {
            biased;
            response = &mut response => break response,
            _ = ticks.tick() => {}
        }

        let bytes = bytes_sent.load(Ordering::Relaxed);
        progress.set_position(bytes);
        if bytes > last_bytes {
            last_bytes = bytes;
            last_progress_at = Instant::now();
        } else if last_progress_at.elapsed() > STALL_TIMEOUT {
            let timeout = format_duration(STALL_TIMEOUT);
            break Err(CliError::Unavailable(format!(
                "{host}: the upload has made no progress for {timeout}"
            )));
        }
    };

    progress.finish_and_clear();
    response
}

async fn read_body(body: Incoming, host: &Host) -> Result<Bytes, CliError> {
    let truncated = |e| CliError::Unavailable(format!("{host}: the response was truncated: {e}"));
    let collect = async { body.collect().await.map_err(truncated) };
    Ok(with_timeout(RESPONSE_TIMEOUT, host, collect).await?.to_bytes())
}

/// Streams the file as fast as the node reads it.
fn streaming_body(file: File, bytes_sent: Arc<AtomicU64>) -> RequestBody {
    let file = tokio::fs::File::from_std(file);
    let frames = stream::unfold((file, bytes_sent), |(mut file, bytes_sent)| async {
        let mut buffer = BytesMut::with_capacity(READ_BUFFER_BYTES);
        match file.read_buf(&mut buffer).await {
            Ok(0) => None,
            Ok(count) => {
                bytes_sent.fetch_add(count as u64, Ordering::Relaxed);
                Some((Ok(Frame::data(buffer.freeze())), (file, bytes_sent)))
            }
            Err(error) => Some((Err(error), (file, bytes_sent))),
        }
    });

    StreamBody::new(frames).boxed_unsync()
}

impl ImportBody {
    fn render_counts(&self) -> String {
        let numbers =
            [self.lines, self.stored, self.unchanged, self.older, self.expired, self.refused];
        let header = ["LINES", "STORED", "UNCHANGED", "OLDER", "EXPIRED", "REFUSED"];
        output::render_rows(&header, &[numbers.map(|number| number.to_string()).to_vec()])
    }

    fn render(&self) -> String {
        let mut text = match self.valid {
            Some(valid) => self.render_preview(valid),
            None => self.render_counts(),
        };

        // A file in the wrong format fails the same way on every line, so collapse duplicates.
        let runs = self.problems.chunk_by(|a, b| a.key == b.key && a.detail == b.detail);
        for (first, duplicates) in runs.filter_map(<[_]>::split_first) {
            let LineProblem { line, key, code, detail } = first;
            text += &format!("\nline {line}");
            if let Some(key) = key {
                text += &format!(" ({})", escape_line(key));
            }
            if let Some(last) = duplicates.last() {
                text += &format!(" and {} more up to line {}", duplicates.len(), last.line);
            }
            text += &format!(": {code}: {detail}");
        }

        let unlisted = self.refused.saturating_sub(self.problems.len() as u64);
        if unlisted > 0 {
            text += &format!("\nand {unlisted} more");
        }
        text
    }

    /// Shows what an import without `--dry-run` would store.
    fn render_preview(&self, valid: u64) -> String {
        let row = |LinePreview { line, key, value, bytes }: &LinePreview| {
            let value = value.as_deref().map_or("(deleted)".into(), escape_line);
            vec![line.to_string(), escape_line(key), bytes.to_string(), value]
        };
        let rows: Vec<Vec<String>> = self.preview.iter().map(row).collect();
        let table = output::render_rows(&["LINE", "KEY", "BYTES", "VALUE"], &rows);

        let more = valid.saturating_sub(rows.len() as u64);
        let more = if more > 0 { format!("\nand {more} more") } else { String::new() };
        format!("{table}{more}\nvalid lines: {valid} of {}; nothing was written", self.lines)
    }

    /// Describes what was done before an import failed.
    fn counts_before_failure(&self) -> String {
        let position = self
            .stopped_at
            .map(|line| format!("\nstopped at line {line}; you can run the import again"))
            .unwrap_or_default();
        format!("before the failure:\n{}{position}", self.render_counts())
    }

    /// Fails if any line was rejected or skipped without a certain reason, or if the input was
    /// truncated.
    fn check_success(&self) -> Result<(), CliError> {
        let mut failures = Vec::new();
        if self.refused > 0 {
            failures.push(format!("refused {} of {}", self.refused, pluralize(self.lines, "line")));
        }
        // Another cluster's export gets here too, because every purge makes its lines look outdated.
        if let Some(LeftOutKeys { purged, .. }) = &self.left_out
            && purged.count > 0
        {
            failures.push(format!(
                "skipped {} that the cluster lacks, and may have deleted; if the file is from \
                 another cluster, add --if-absent, which stores deleted keys too",
                pluralize(purged.count, "key")
            ));
        }
        if let Some(rows) = self.possible_duplicates
            && self.valid.is_none()
        {
            failures.push(format!(
                "{} may have repeated the key of an earlier row, because the key had a value \
                 and the table has more keys than the node can remember; to find out, import it \
                 under a new --prefix, or through a node with a larger MEMORY_BYTES_MAX",
                pluralize(rows, "row")
            ));
        }
        if !self.complete {
            failures.push(format!("the file is incomplete: {}", self.why_incomplete));
        }

        if failures.is_empty() { Ok(()) } else { Err(CliError::Failed(failures.join("\n  "))) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn possible_duplicates_fail_an_import_but_not_a_dry_run() {
        let result =
            ImportBody { complete: true, possible_duplicates: Some(1), ..ImportBody::default() };

        assert!(result.check_success().is_err());
        assert!(ImportBody { valid: Some(9), ..result }.check_success().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn import_times_out_only_without_progress() {
        let host = Host::from_address("n1:1".into());
        let bytes_sent = AtomicU64::new(0);
        let after = async |time: Duration| {
            sleep(time).await;
            Ok(7)
        };
        let progress = ProgressLine::hidden;

        let soon = after(Duration::from_secs(14 * 60));
        assert_eq!(with_progress(soon, &bytes_sent, progress(), &host).await, Ok(7));

        let never = after(Duration::from_secs(3600));
        let never = with_progress(never, &bytes_sent, progress(), &host).await;
        assert!(
            matches!(never, Err(CliError::Unavailable(reason)) if reason.contains("15m")),
            "it times out"
        );

        let slowly = async {
            for _ in 0..10 {
                sleep(Duration::from_secs(10 * 60)).await;
                bytes_sent.fetch_add(1, Ordering::Relaxed);
            }
            Ok(8)
        };
        assert_eq!(with_progress(slowly, &bytes_sent, progress(), &host).await, Ok(8));
    }

    #[test]
    fn import_counts_are_shown_and_decide_the_result() {
        let parse = |response: Value| from_json::<ImportBody>(&response).unwrap();

        let good =
            parse(json!({"lines": 5, "stored": 3, "unchanged": 2, "complete": true, "news": 1}));
        assert_eq!(good.check_success(), Ok(()));
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(words(&good.render())[6..], ["5", "3", "2", "0", "0", "0"]);

        let truncated = parse(json!({"lines": 5, "complete": false, "why_incomplete": "cut"}));
        assert_eq!(
            truncated.check_success(),
            Err(CliError::Failed("the file is incomplete: cut".into()))
        );

        let skipped = |reason: &str| {
            let left_out = json!({reason: {"count": 2, "keys": ["a", "b"]}});
            parse(json!({"lines": 2, "older": 2, "complete": true, "left_out": left_out}))
        };
        assert_eq!(skipped("changed").check_success(), Ok(()));
        assert_eq!(skipped("deleted").check_success(), Ok(()));
        assert!(skipped("purged").check_success().unwrap_err().to_string().contains("--if-absent"));

        let problem = json!({"line": 17, "key": "a\n", "code": "bad-line", "detail": "no"});
        let bad = parse(json!({"lines": 9, "refused": 3, "complete": true, "problems": [problem]}));
        assert!(bad.render().ends_with("\nline 17 (a\\n): bad-line: no\nand 2 more"));
        assert_eq!(bad.check_success(), Err(CliError::Failed("refused 3 of 9 lines".into())));

        let same = [1, 2, 5].map(|line| json!({"line": line, "code": "bad-line", "detail": "no"}));
        let same = parse(json!({"lines": 5, "refused": 3, "problems": same})).render();
        assert!(same.ends_with("\nline 1 and 2 more up to line 5: bad-line: no"), "{same}");

        let preview = json!([
            {"line": 2, "key": "a", "value": "x\ny", "bytes": 3},
            {"line": 3, "key": "b", "bytes": 0},
        ]);
        let dry = parse(json!({"lines": 3, "valid": 3, "complete": true, "preview": preview}));
        let text = dry.render();
        assert!(text.contains("x\\ny"), "{text}");
        assert!(text.contains("(deleted)"), "{text}");
        assert!(text.ends_with("and 1 more\nvalid lines: 3 of 3; nothing was written"), "{text}");

        assert!(
            parse(json!({"stopped_at": 4}))
                .counts_before_failure()
                .ends_with("stopped at line 4; you can run the import again")
        );
    }

    #[test]
    fn preview_shows_json_as_it_will_be_stored() {
        let value = r#"{"name":"O'Neil \"Jr\""}"#;
        let preview = json!([{"line": 2, "key": "o'neil", "value": value, "bytes": value.len()}]);
        let result: ImportBody = from_json(&json!({"valid": 1, "preview": preview})).unwrap();

        let text = result.render();

        assert!(text.contains(value), "{text}");
        assert!(text.contains("o'neil"), "{text}");
    }
}
