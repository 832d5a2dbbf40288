//! `a3 export`: writes all records as lines.
//!
//! A file gets its name only when it is complete. Until then it is `FILE.part`, next to the target
//! of a link if there is one. Other existing targets, such as a pipe or `/dev/null`, are written
//! directly.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use a3_storage::ExportError;
use a3_types::text::counted;
use a3_types::units::about_bytes;
use bytes::Bytes;
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use serde_json::json;

use super::lines::LineFormat;
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, key};
use crate::cli::client::{HostArgs, RESPONSE_TIMEOUT, block_on, download, piece_within};
use crate::cli::output::part_file::PartFile;
use crate::cli::output::transfer::TransferProgressLine;
use crate::cli::output::{self, Output};
use crate::rest::records::{ErrorLine, ExportEndBody, ExportEndLine};

/// Maximum length of the last line that is parsed, in bytes.
const LAST_BYTES_MAX: usize = 64 * 1024;

const EXAMPLES: &str = "Examples:
  a3 export all.ndjson

Export some keys for a spreadsheet:
  a3 export sessions.csv --prefix session/";

/// Export keys with their values, versions and expiry times.
///
/// Use `a3 import` to load the file.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Export {
    /// File to write, or - for stdout [default: stdout]. It is named FILE.part until the export is
    /// complete.
    file: Option<PathBuf>,
    /// Only keys with this prefix.
    #[arg(long, value_parser = key())]
    prefix: Option<KeyArg>,
    /// File format [default: csv if FILE ends in .csv, otherwise ndjson].
    #[arg(id = "lines", long = "format", value_enum, value_name = "FORMAT")]
    format: Option<LineFormat>,
    /// Export from this backup file instead of a cluster, including tombstones and hints. Also
    /// accepts the a3.db of a stopped node, or a database that was set aside.
    #[arg(long, value_name = "FILE", conflicts_with = "prefix")]
    backup: Option<PathBuf>,
    #[command(flatten)]
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// The destination of an export. Nothing is created yet.
enum ExportDestination {
    Stdout,
    /// Not a regular file, so it is written directly.
    Straight(File, PathBuf),
    File(PathBuf),
}

/// The output of `--output json` after an export to a file.
#[derive(Serialize)]
struct ExportReport<'a> {
    bytes: u64,
    #[serde(flatten)]
    end: Option<&'a ExportEndBody>,
}

/// The opened destination of an export.
enum ExportWriter {
    Stdout,
    Straight { file: File, path: PathBuf },
    File(PartFile),
}

impl Export {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        match &self.backup {
            Some(backup) => self.read(backup),
            None => block_on(self.export()),
        }
    }

    /// Exports the records of a backup.
    fn read(&self, backup: &Path) -> Result<(), CliError> {
        if self.format.unwrap_or_else(|| LineFormat::of_name(self.file.as_deref()))
            == LineFormat::Csv
        {
            return Err(CliError::Usage(
                "CSV cannot represent the tombstones of a backup: use --format ndjson".into(),
            ));
        }
        let mut target = ExportDestination::of(self.file.as_deref())?.target()?;
        let read = a3_storage::export(backup, &mut BufWriter::new(&mut target));
        let about = match read {
            Ok(about) => about,
            // The reader has closed the pipe, which is no error.
            Err(ExportError::Out(e)) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => return Err(target.cut(&error.to_string())),
        };
        target.finish()?;
        if matches!(target, ExportWriter::Stdout) {
            return Ok(());
        }
        let (records, node) = (about.rows.records, about.node);
        if self.output.is_json() {
            return output::json(&json!({ "records": records, "node": node }));
        }
        eprintln!("{} of {node}", counted(records, "record"));
        Ok(())
    }

    async fn export(self) -> Result<(), CliError> {
        let destination = ExportDestination::of(self.file.as_deref())?;
        let format = self.format.unwrap_or_else(|| LineFormat::of_name(self.file.as_deref()));
        let prefix = self.prefix.as_ref().map_or(&[][..], |prefix| &prefix.0);
        let prefix = percent_encode(prefix, NON_ALPHANUMERIC);
        let path = format!("/export?format={}&prefix={prefix}", format.name());
        let mut body = download(&self.asked.host, &path, HeaderMap::new()).await?;
        let mut target = destination.target()?;
        let (mut tail, mut bytes, mut progress) =
            (LastLine::default(), 0, TransferProgressLine::new("received"));
        if matches!(target, ExportWriter::Stdout) && io::stdout().is_terminal() {
            progress.hide();
        }
        loop {
            let part = match next(&mut body, &self.asked).await {
                Ok(part) => part,
                Err(error) => {
                    progress.clear();
                    return Err(target.cut(&error.to_string()));
                }
            };
            let Some(part) = part else { break };
            bytes += part.len() as u64;
            tail.push(&part);
            if !target.put(&part)? {
                return Ok(());
            }
            progress.show(bytes);
        }
        progress.clear();
        // CSV has no last line with counts.
        let is_csv = format == LineFormat::Csv;
        let end = if is_csv { None } else { Some(tail.end().map_err(|why| target.cut(&why))?) };
        if end.as_ref().is_none_or(|end| end.damaged == 0) {
            target.finish()?;
        }
        report(end.as_ref(), bytes, &target, self.output)
    }
}

/// Returns the next piece, or `None` at the regular end of the body.
async fn next(body: &mut Incoming, args: &HostArgs) -> Result<Option<Bytes>, CliError> {
    loop {
        let frame = piece_within(RESPONSE_TIMEOUT, &args.host, body.frame()).await?;
        match frame {
            None => return Ok(None),
            Some(Err(e)) => return Err(CliError::Failed(format!("the response ended early: {e}"))),
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    return Ok(Some(data));
                }
            }
        }
    }
}

/// Reports the length of an export, and what its last line says. stdout gets the report only if it
/// does not get the records.
fn report(
    end: Option<&ExportEndBody>,
    bytes: u64,
    target: &ExportWriter,
    output: Output,
) -> Result<(), CliError> {
    let is_stdout = matches!(target, ExportWriter::Stdout);
    if output.is_json() && !is_stdout {
        output::json(&ExportReport { bytes, end })?;
    }
    let Some(ExportEndBody { keys, damaged, strict, covered, .. }) = end else { return Ok(()) };
    if !output.is_json() {
        if !is_stdout {
            eprintln!("{}, {}", counted(keys, "key"), about_bytes(bytes));
        }
        if !covered.unwrap_or(*strict) {
            eprintln!("fallbacks answered for a home replica: strict writes may be missing");
        } else if !strict {
            eprintln!(
                "fallbacks answered for a home replica: writes from that outage may be missing"
            );
        }
    }
    if *damaged == 0 {
        return Ok(());
    }
    let left = target.left();
    Err(CliError::Failed(format!(
        "the export has {} without a value, because the value is damaged{left}",
        counted(damaged, "key")
    )))
}

impl io::Write for ExportWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            ExportWriter::Stdout => io::stdout().lock().write(bytes),
            ExportWriter::Straight { file, .. } => file.write(bytes),
            ExportWriter::File(part) => part.file().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            ExportWriter::Stdout => io::stdout().lock().flush(),
            ExportWriter::Straight { .. } | ExportWriter::File(_) => Ok(()),
        }
    }
}

impl ExportDestination {
    /// Checks the destination.
    ///
    /// # Errors
    /// If it cannot be written.
    fn of(path: Option<&Path>) -> Result<Self, CliError> {
        let Some(path) = path.filter(|path| *path != Path::new("-")) else {
            return Ok(ExportDestination::Stdout);
        };
        let failed = |e| CliError::of_file(path, e);
        match fs::metadata(path) {
            Ok(metadata) if metadata.is_dir() => {
                Err(CliError::Failed(format!("{}: is a directory", path.display())))
            }
            Ok(metadata) if !metadata.is_file() => {
                let file = File::options().write(true).open(path).map_err(failed)?;
                Ok(ExportDestination::Straight(file, path.to_owned()))
            }
            // A link stays a link.
            Ok(_) => Ok(ExportDestination::File(fs::canonicalize(path).map_err(failed)?)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => match fs::read_link(path) {
                Ok(to) => {
                    Ok(ExportDestination::File(path.parent().unwrap_or(Path::new("")).join(to)))
                }
                Err(_) => Ok(ExportDestination::File(path.to_owned())),
            },
            Err(e) => Err(failed(e)),
        }
    }

    fn target(self) -> Result<ExportWriter, CliError> {
        let path = match self {
            ExportDestination::Stdout => return Ok(ExportWriter::Stdout),
            ExportDestination::Straight(file, path) => {
                return Ok(ExportWriter::Straight { file, path });
            }
            ExportDestination::File(path) => path,
        };
        let part = PartFile::begin(&path)?.kept();
        // The mode of an existing file is the choice of its owner.
        if let Ok(existing) = fs::metadata(&path) {
            let mode = Permissions::from_mode(existing.permissions().mode() & 0o777);
            part.file().set_permissions(mode).map_err(|e| CliError::of_file(part.part(), e))?;
        }
        Ok(ExportWriter::File(part))
    }
}

impl ExportWriter {
    /// Writes bytes. Returns false if the reader has closed the pipe.
    fn put(&mut self, bytes: &[u8]) -> Result<bool, CliError> {
        match (self.write_all(bytes), self) {
            (Ok(()), _) => Ok(true),
            (Err(e), ExportWriter::Stdout | ExportWriter::Straight { .. })
                if e.kind() == io::ErrorKind::BrokenPipe =>
            {
                Ok(false)
            }
            (Err(e), ExportWriter::Stdout) => {
                Err(CliError::Failed(format!("cannot write to stdout: {e}")))
            }
            (Err(e), ExportWriter::Straight { path, .. }) => Err(CliError::of_file(path, e)),
            (Err(e), ExportWriter::File(part)) => Err(CliError::of_file(part.part(), e)),
        }
    }

    /// Completes the file: it gets its name once its content is on disk.
    fn finish(&mut self) -> Result<(), CliError> {
        match self {
            ExportWriter::Stdout => match io::stdout().flush() {
                Err(e) if e.kind() != io::ErrorKind::BrokenPipe => {
                    Err(CliError::Failed(format!("cannot write to stdout: {e}")))
                }
                _ => Ok(()),
            },
            ExportWriter::Straight { .. } => Ok(()),
            ExportWriter::File(part) => part.finish().map(drop),
        }
    }

    fn cut(&self, why: &str) -> CliError {
        CliError::Failed(format!("the export is incomplete: {why}{}", self.left()))
    }

    /// Names the file that remains after a failed export.
    fn left(&self) -> String {
        match self {
            ExportWriter::Stdout | ExportWriter::Straight { .. } => String::new(),
            ExportWriter::File(part) => {
                format!("; the received part is in {}", part.part().display())
            }
        }
    }
}

/// The last line of an export, unless it is too long.
#[derive(Debug, Default)]
struct LastLine {
    line: Vec<u8>,
    /// Whether the line is complete and the next byte begins another one.
    complete: bool,
}

impl LastLine {
    fn push(&mut self, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if std::mem::take(&mut self.complete) {
                self.line.clear();
            }
            let room = (LAST_BYTES_MAX + 1).saturating_sub(self.line.len());
            self.line.extend_from_slice(piece.get(..room).unwrap_or(piece));
            self.complete = piece.ends_with(b"\n");
        }
    }

    /// Returns the content of the `end` line.
    ///
    /// # Errors
    /// Returns the reason why there is none.
    fn end(&self) -> Result<ExportEndBody, String> {
        match (serde_json::from_slice(&self.line), serde_json::from_slice(&self.line)) {
            (Ok(ExportEndLine { end }), _) if self.complete => Ok(end),
            (_, Ok(ErrorLine { error })) => Err(format!("{}: {}", error.title, error.detail)),
            _ => Err("its last line is missing".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_part_file_is_emptied_made_private_and_locked() {
        let dir = tempfile::tempdir().unwrap();
        let (path, part) = (dir.path().join("kv"), dir.path().join("kv.part"));
        fs::write(&part, "of an earlier attempt").unwrap();
        fs::set_permissions(&part, Permissions::from_mode(0o644)).unwrap();
        let _target = ExportDestination::of(Some(&path))
            .and_then(ExportDestination::target)
            .map_err(|_| "no file")
            .unwrap();
        let part = fs::metadata(&part).unwrap();
        assert_eq!((part.permissions().mode() & 0o777, part.len()), (0o600, 0));
        let second = ExportDestination::of(Some(&path)).and_then(ExportDestination::target);
        assert!(second.err().unwrap().to_string().contains("another a3 is writing"));
    }

    #[test]
    fn last_line_decides_whether_an_export_is_complete() {
        let keys = |text: &str, piece: usize| {
            let mut tail = LastLine::default();
            text.as_bytes().chunks(piece).for_each(|piece| tail.push(piece));
            tail.end().map(|end| end.keys)
        };
        let long = format!("{{\"key\":\"{}\"}}\n", "x".repeat(2 * LAST_BYTES_MAX));
        for piece in [1, 7, 10_000, 1_000_000] {
            assert_eq!(keys(&format!("{long}{{\"end\":{{\"keys\":3}}}}\n"), piece), Ok(3));
            assert_eq!(
                keys(&format!("{{\"end\":{{\"keys\":3}}}}\n{long}"), piece),
                Err("its last line is missing".into())
            );
            assert_eq!(
                keys("{\"end\":{\"keys\":3}}", piece),
                Err("its last line is missing".into()),
                "the last line is incomplete"
            );
            let error = "{\"key\":\"a\"}\n{\"error\":{\"title\":\"Gone\",\"detail\":\"n2\"}}\n";
            assert_eq!(keys(error, piece), Err("Gone: n2".into()));
        }
        assert_eq!(keys("", 1), Err("its last line is missing".into()));
    }
}
