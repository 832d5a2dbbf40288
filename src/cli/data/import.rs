//! `a3 import`: sends the lines of a file of any length while reading it.
//!
//! A pause in sending does not mean that the node has stopped. Buffers between this command and the
//! node take some megabytes, and the node reads only as fast as it writes lines. The node has its
//! own timeouts for each line and for the next one. This command therefore waits for as long as the
//! connection lives, up to a limit.

use std::fs::{File, Metadata};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_types::text::counted;
use a3_types::units::show_duration;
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
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, key};
use crate::cli::client::{Host, HostArgs, RESPONSE_TIMEOUT, RequestBody, block_on, open, within};
use crate::cli::output::transfer::TransferProgressLine;
use crate::cli::output::{self, Output, read};
use crate::rest::problem::{ImportBody, LinePreview, LineProblem, ProblemBody};

/// Bytes of the file that are read at a time.
const PIECE_BYTES: usize = 64 * 1024;
/// How long a live connection may make no progress before the command fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How often progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The format of `a3 export`, which needs no report.
const USUAL_FORMAT: &str = "JSON lines, UTF-8";

const EXAMPLES: &str = "Examples:
  a3 import all.ndjson

Show what would be stored:
  a3 import sessions.csv --dry-run

Store each row as a JSON object:
  a3 import users.csv --key-column id";

/// Import CSV, JSON, or an export from a3, Consul or etcd.
///
/// The format, encoding, separator and columns are detected automatically. If a line is rejected,
/// the others are still stored and the command exits with code 1.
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
    #[arg(long, value_parser = key())]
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
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Import {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let file = self.file.clone().filter(|file| file != Path::new("-"));
        let opened = match &file {
            Some(path) if path.is_dir() => {
                return Err(CliError::Failed(format!("{}: is a directory", path.display())));
            }
            Some(path) => {
                File::open(path).map_err(|e| CliError::Usage(format!("{}: {e}", path.display())))?
            }
            None => {
                let stdin = io::stdin().as_fd().try_clone_to_owned();
                File::from(stdin.map_err(|e| CliError::Failed(format!("cannot read stdin: {e}")))?)
            }
        };
        let named = LineFormat::of_name(file.as_deref());
        let format = self.format.or_else(|| (named == LineFormat::Csv).then_some(named));
        block_on(self.import(opened, format))
    }

    async fn import(&self, file: File, format: Option<LineFormat>) -> Result<(), CliError> {
        let kind = match format {
            Some(LineFormat::Ndjson) => "application/x-ndjson",
            Some(LineFormat::Csv) => "text/csv",
            None => "application/octet-stream",
        };
        let headers: HeaderMap =
            [(CONTENT_TYPE, HeaderValue::from_static(kind))].into_iter().collect();
        let (status, body) = self.send(&self.path(format), headers, file).await?;
        let not_json = |_| CliError::Failed("the response is not JSON: is this an a3 node?".into());
        let document: Value = if (200..300).contains(&status) {
            serde_json::from_slice(&body).map_err(not_json)?
        } else {
            let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
            match refused_import(&problem) {
                Some(result) => result.clone(),
                None => return Err(failure(status, &body)),
            }
        };
        let result: ImportBody = read(&document).unwrap_or_default();
        if self.output.is_json() {
            output::json(&document)
        } else {
            // A job whose import succeeds prints nothing here.
            let is_asked = self.dry_run || result.refused > 0 || io::stderr().is_terminal();
            if is_asked && !matches!(result.read_as.as_str(), "" | USUAL_FORMAT) {
                eprintln!("read as {}", result.read_as);
            }
            output::line(&result.render()).map(|()| self.warn(&result))
        }?;
        result.verdict()?;
        if result.lines == 0 {
            eprintln!("warning: the input has no records, so nothing was imported");
        }
        Ok(())
    }

    /// Uses stderr, as scripts read the last line of the table.
    fn warn(&self, result: &ImportBody) {
        if let Some(replaced) = result.replaced.filter(|_| !self.restamp) {
            output::note(&format!(
                "replaced {}; --prefix keeps tables apart, and --if-absent replaces nothing",
                counted(replaced, "existing value")
            ));
        }
        if let Some(keys) =
            result.left_out.as_ref().map(|keys| &keys.purged).filter(|keys| keys.count > 0)
        {
            output::note(&format!(
                "left out {} that may have been deleted since: {}\nTo store all missing keys, add --if-absent",
                counted(keys.count, "key"),
                keys.names()
            ));
        }
    }

    fn path(&self, format: Option<LineFormat>) -> String {
        let format = format.map(|format| format!("format={}", format.name()));
        let restamp = self.restamp.then(|| "restamp=true".to_owned());
        let dry_run = self.dry_run.then(|| "dry_run=true".to_owned());
        let encoded = |names| utf8_percent_encode(names, NON_ALPHANUMERIC);
        let key = self.key_column.as_deref().map(|names| format!("key_column={}", encoded(names)));
        let if_absent = self.if_absent.then(|| "if_absent=true".to_owned());
        let prefix = self
            .prefix
            .as_ref()
            .map(|prefix| format!("prefix={}", percent_encode(&prefix.0, NON_ALPHANUMERIC)));
        let query: Vec<String> =
            [format, restamp, if_absent, prefix, dry_run, key].into_iter().flatten().collect();
        if query.is_empty() { "/import".to_owned() } else { format!("/import?{}", query.join("&")) }
    }

    /// Sends the file and returns the whole response. Shows the progress meanwhile.
    async fn send(
        &self,
        path: &str,
        headers: HeaderMap,
        file: File,
    ) -> Result<(u16, Bytes), CliError> {
        let host = &self.asked.host;
        // A pipe has no length.
        let total = file.metadata().ok().filter(Metadata::is_file).map(|metadata| metadata.len());
        let progress = TransferProgressLine::new("sent").with_total(total);
        let sent = Arc::new(AtomicU64::new(0));
        let response = open(Method::POST, host, path, headers, body_of(file, Arc::clone(&sent)));
        let (head, body) = with_progress(response, &sent, progress, host).await?.into_parts();
        Ok((head.status.as_u16(), read_body(body, &self.asked).await?))
    }
}

/// Returns the result of an import whose lines were all refused. Its problem has no other cause.
fn refused_import(problem: &Value) -> Option<&Value> {
    let result = problem.get("import")?;
    (problem["code"] == "bad-line" && result["refused"] == result["lines"]).then_some(result)
}

/// Returns the error of an import that failed, and shows what was done before.
fn failure(status: u16, body: &[u8]) -> CliError {
    let problem: ProblemBody = serde_json::from_slice(body).unwrap_or_default();
    if let Some(result) = problem.import.filter(|result| result.lines > 0 || status >= 500) {
        eprintln!("{}", result.counts_before_failure());
    }
    CliError::from_response(status, body)
}

/// Returns the response. Fails if nothing is sent and nothing arrives for too long.
async fn with_progress<T>(
    response: impl Future<Output = Result<T, CliError>>,
    sent: &AtomicU64,
    mut progress: TransferProgressLine,
    host: &Host,
) -> Result<T, CliError> {
    tokio::pin!(response);
    let mut ticks = interval(POLL_INTERVAL);
    let (mut last, mut moved) = (0, Instant::now());
    let response = loop {
        tokio::select! {
            biased;
            response = &mut response => break response,
            _ = ticks.tick() => {
                let bytes = sent.load(Ordering::Relaxed);
                progress.show(bytes);
                if bytes > last {
                    (last, moved) = (bytes, Instant::now());
                } else if moved.elapsed() > STALL_TIMEOUT {
                    let timeout = show_duration(STALL_TIMEOUT);
                    break Err(CliError::Unavailable(format!("{host}: no progress and no response for {timeout}")));
                }
            }
        }
    };
    progress.clear();
    response
}

async fn read_body(body: Incoming, args: &HostArgs) -> Result<Bytes, CliError> {
    let broken = |e| CliError::Unavailable(format!("{}: the response ended early: {e}", args.host));
    let collected =
        within(RESPONSE_TIMEOUT, &args.host, async { body.collect().await.map_err(broken) });
    Ok(collected.await?.to_bytes())
}

/// Streams the file as fast as the node reads it.
fn body_of(file: File, sent: Arc<AtomicU64>) -> RequestBody {
    let file = tokio::fs::File::from_std(file);
    let pieces = stream::unfold((file, sent), |(mut file, sent)| async {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        match file.read_buf(&mut piece).await {
            Ok(0) => None,
            Ok(read) => {
                sent.fetch_add(read as u64, Ordering::Relaxed);
                Some((Ok(Frame::data(piece.freeze())), (file, sent)))
            }
            Err(error) => Some((Err(error), (file, sent))),
        }
    });
    StreamBody::new(pieces).boxed_unsync()
}

impl ImportBody {
    fn counts(&self) -> String {
        let numbers =
            [self.lines, self.stored, self.unchanged, self.older, self.expired, self.refused];
        let header = ["LINES", "STORED", "UNCHANGED", "OLDER", "EXPIRED", "REFUSED"];
        output::rows(&header, &[numbers.map(|number| number.to_string()).to_vec()])
    }

    fn render(&self) -> String {
        // A file in the wrong form has the same problem in each line.
        let same = self.problems.chunk_by(|a, b| (&a.key, &a.detail) == (&b.key, &b.detail));
        let named = same.filter_map(<[_]>::split_first).map(|(first, others)| {
            let LineProblem { line, key, code, detail } = first;
            let key =
                key.as_ref().map(|key| format!(" ({})", key.escape_debug())).unwrap_or_default();
            let others = match others.last() {
                Some(last) => format!(" and {} more up to line {}", others.len(), last.line),
                None => String::new(),
            };
            format!("\nline {line}{key}{others}: {code}: {detail}")
        });
        let more = self.refused.saturating_sub(self.problems.len() as u64);
        let more = if more > 0 { format!("\nand {more} more") } else { String::new() };
        let done = self.valid.map_or_else(|| self.counts(), |valid| self.dry_run(valid));
        done + &named.collect::<String>() + &more
    }

    /// Shows what an import without `--dry-run` would store.
    fn dry_run(&self, valid: u64) -> String {
        let row = |LinePreview { line, key, value, bytes }: &LinePreview| {
            let value = value.as_ref().map_or("(deleted)".into(), |v| v.escape_debug().to_string());
            vec![line.to_string(), key.escape_debug().to_string(), bytes.to_string(), value]
        };
        let rows: Vec<Vec<String>> = self.preview.iter().map(row).collect();
        let table = output::rows(&["LINE", "KEY", "BYTES", "VALUE"], &rows);
        let more = valid.saturating_sub(rows.len() as u64);
        let more = if more > 0 { format!("\nand {more} more") } else { String::new() };
        format!("{table}{more}\nvalid lines: {valid} of {}; nothing was written", self.lines)
    }

    /// Describes what was done before an import failed.
    fn counts_before_failure(&self) -> String {
        let at = self
            .stopped_at
            .map(|line| format!("\nstopped at line {line}; you can run the import again"))
            .unwrap_or_default();
        format!("before the failure:\n{}{at}", self.counts())
    }

    fn verdict(&self) -> Result<(), CliError> {
        let refused = (self.refused > 0)
            .then(|| format!("refused {} of {}", self.refused, counted(self.lines, "line")));
        let incomplete = (!self.complete).then(|| match self.why_incomplete.as_str() {
            // A node of release 0.2.0 gives no reason.
            "" => "the file may be incomplete".to_owned(),
            why => format!("the file is incomplete: {why}"),
        });
        let failures: Vec<String> = refused.into_iter().chain(incomplete).collect();
        if !failures.is_empty() {
            return Err(CliError::Failed(failures.join("\n  ")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn import_times_out_only_without_progress() {
        let (host, sent) = (Host::of("n1:1".into()), AtomicU64::new(0));
        let after = async |time: Duration| {
            sleep(time).await;
            Ok(7)
        };
        let progress = || TransferProgressLine::new("sent");
        let soon = after(Duration::from_secs(14 * 60));
        assert_eq!(with_progress(soon, &sent, progress(), &host).await, Ok(7));
        let never = after(Duration::from_secs(3600));
        let never = with_progress(never, &sent, progress(), &host).await;
        assert!(
            matches!(never, Err(CliError::Unavailable(why)) if why.contains("15m")),
            "it times out"
        );
        let slowly = async {
            for _ in 0..10 {
                sleep(Duration::from_secs(10 * 60)).await;
                sent.fetch_add(1, Ordering::Relaxed);
            }
            Ok(8)
        };
        assert_eq!(with_progress(slowly, &sent, progress(), &host).await, Ok(8));
    }

    #[test]
    fn import_counts_are_shown_and_decide_the_result() {
        let parse = |response: Value| read::<ImportBody>(&response).unwrap();
        let good =
            parse(json!({"lines": 5, "stored": 3, "unchanged": 2, "complete": true, "news": 1}));
        assert_eq!(good.verdict(), Ok(()));
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(words(&good.render())[6..], ["5", "3", "2", "0", "0", "0"]);
        let cut = parse(json!({"lines": 5, "stored": 5, "complete": false}));
        assert!(
            matches!(cut.verdict(), Err(CliError::Failed(why)) if why.contains("may be incomplete"))
        );
        let problem = json!({"line": 17, "key": "a\n", "code": "bad-line", "detail": "no"});
        let bad = parse(json!({"lines": 9, "refused": 3, "complete": true, "problems": [problem]}));
        assert!(bad.render().ends_with("\nline 17 (a\\n): bad-line: no\nand 2 more"));
        assert_eq!(bad.verdict(), Err(CliError::Failed("refused 3 of 9 lines".into())));
        let same = [1, 2, 5].map(|line| json!({"line": line, "code": "bad-line", "detail": "no"}));
        let same = parse(json!({"lines": 5, "refused": 3, "problems": same})).render();
        assert!(same.ends_with("\nline 1 and 2 more up to line 5: bad-line: no"), "{same}");
        let preview = json!([{"line": 2, "key": "a", "value": "x\ny", "bytes": 3}, {"line": 3, "key": "b", "bytes": 0}]);
        let dry = parse(json!({"lines": 3, "valid": 3, "complete": true, "preview": preview}));
        let shown = dry.render();
        assert!(shown.contains("x\\ny") && shown.contains("(deleted)"), "{shown}");
        assert!(shown.ends_with("and 1 more\nvalid lines: 3 of 3; nothing was written"), "{shown}");
        assert!(
            parse(json!({"stopped_at": 4}))
                .counts_before_failure()
                .ends_with("stopped at line 4; you can run the import again")
        );
    }
}
